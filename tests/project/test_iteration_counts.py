"""The counts behind the estimated times of 8B runs, against calculations by hand."""

from functools import partial

import numpy as np
import pytest

from rlhf_cli import api
from rlhf_cli.data.prepare.prompts import Prompt
from tests.support import ROOT

LENGTHS = [8, 8, 8, 40]  # of the responses in every batch, and of the held-out ones
PROMPTS = [Prompt(np.full(11, row, np.int32), None, "", {}, "", row) for row in range(12)]


@pytest.fixture(autouse=True)
def benchmarks(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "scripts" / "benchmarks"))


def tallies(engine, *words):
    """For each generation of two iterations on two ranks, the tally of the rank with the long responses."""
    from harness.counted_engines import CountedBuiltin, CountedVllm, Script, stubbed_sampler
    from harness.counted_run import generate_run

    sizes = ["ppo.num_iterations=2", "ppo.rollout_batch_size=4", "generation.max_new_tokens=64", "train.eval_every=0"]
    config = api.compose("ppo", [*sizes, "data.eval_path=held_out.jsonl", *words])
    engines = {"own": CountedBuiltin, "vllm": partial(CountedVllm, max_rows=4, max_tokens=1000, offloaded_bytes=10**10)}
    length = lambda sample: LENGTHS[sample % 4]
    new_engine = partial(engines[engine], Script(length, 0) if engine == "own" else length)
    with stubbed_sampler(40 * 2**30, 80 * 2**30):
        periods = generate_run(config, PROMPTS[:8], PROMPTS[8:], new_engine, 2)
    assert [[sample.num_sampled for sample in period.batch] for period in periods] == [LENGTHS, LENGTHS, []]
    return [ranks[1] for period in periods for ranks in period.generations]


@pytest.mark.parametrize(
    ("engine", "step", "fixed", "idle"), [("own", 8.03e-3, 0.016 + 2 * 0.07, 4), ("vllm", 6.18e-3, 3.212 + 2, 0)]
)
def test_a_batch_by_hand(engine, step, fixed, idle):
    """The fixed costs are a prefill pass and graphs of two rows and of one, or the weights' and trainer's transfers.

    The built-in engine has queued one more round of steps when it sees that a row has ended.
    """
    with_held_out, batch, last_evaluation = tallies(engine)
    cached = sum(range(11, 11 + 8)) + sum(range(11, 11 + 40))
    assert (batch.steps, batch.rows, batch.prefilled, batch.cached) == (40 + idle, 48 + 2 * idle, 20, cached)
    assert batch.seconds == pytest.approx((40 + idle) * step + 20 * 4e-5 + cached * 2**17 / 2.7e12 + fixed, abs=3e-4)
    assert batch.sampled == 48
    assert batch.prefill_attention_seconds == pytest.approx(2 * sum(range(11)) * 4 * 4096 * 32 / 300e12)
    assert (with_held_out.steps, with_held_out.rows) == (40 + idle, 96 + 4 * idle)
    assert last_evaluation == batch


@pytest.mark.parametrize(("engine", "idle"), [("own", 4), ("vllm", 0)])
def test_a_paused_response_is_prefilled_again(engine, idle):
    """The second batch starts in the two rows that are free after 8 steps, so its long response pauses at 32 tokens."""
    first, second, _ = tallies(engine, "ppo.lag=1", "generation.batch_size=4")
    assert (first.steps, first.prefilled) == (40 + idle, 6 * 10)
    assert (second.steps, second.prefilled) == (8 + 2 * idle, 10 + 32 - idle)


@pytest.mark.parametrize("has_settled", [False, True])
def test_the_simulated_iterations_stand_for_all(has_settled):
    from harness.counted_run import iteration_weights

    weights = iteration_weights(200, 20, has_settled)
    assert sum(weights) == pytest.approx(200)
    assert sum(weights[::20]) == pytest.approx(10, abs=1)  # the evaluations


def test_the_invented_lengths_have_a_long_tail():
    from iteration_counts import MEAN_RESPONSE, response_length

    lengths = np.array([response_length(MEAN_RESPONSE, sample) for sample in range(4000)])
    assert lengths.mean() == pytest.approx(450, rel=0.03)
    assert (lengths > 1800).mean() == pytest.approx(0.01, abs=0.004)
