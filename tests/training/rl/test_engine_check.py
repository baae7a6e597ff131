"""Every RL stage compares its generation engine with the policy."""

import io
import math
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, TopKLogitsWarper, TopPLogitsWarper

from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import sampler
from rlhf_cli.stages.raft.store import ENGINE_GAP, logprob_columns, with_logprobs
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.engine_check import METRIC, EngineCheck, checked_rows, filter_allowance
from tests.support import rl_cases
from tests.support.rl_cases import Runs, lines
from tests.support.stage_cases import run_stage
from tests.support.vllm_cases import python as python
from tests.support.vllm_cases import write_vllm_policy

ITERATION = 3
TEMPERATURE = 0.7


# --- the rule


def sample_of(logprobs, versions=None):
    sample = Sample.from_tokens(np.array([1]), np.ones(len(logprobs), np.int32))
    versions = np.array(versions or [ITERATION] * len(logprobs))
    return replace(sample, logprobs=np.array(logprobs, np.float32), versions=versions)


def passes_of(engine="own", entropy=1.0, **sampling):
    """Those of a policy that gives every token the log-probability −3."""

    def read(samples):
        shape = len(samples), max(sample.num_sampled for sample in samples)
        return torch.full(shape, -3.0), torch.full(shape, entropy)

    return SimpleNamespace(
        models=SimpleNamespace(engine_name=engine),
        config=SimpleNamespace(generation=RolloutConfig(**sampling)),
        logprobs_and_entropy=mock.Mock(side_effect=read),
    )


def gap_of(samples, **options):
    return EngineCheck(passes_of(**options), samples, ITERATION).result()


def test_the_gap_is_the_mean_over_the_tokens_of_the_current_weights():
    stale = sample_of([-9.0, -9.0, -2.5], [ITERATION - 1, ITERATION - 1, ITERATION])
    from_data = Sample.from_tokens(np.array([1]), np.ones(7, np.int32))
    with_tool = replace(sample_of([-3.25, -3.0, -2.75]), response_ids=np.ones(5), loss_mask=np.arange(5) % 2 == 0)
    gap = gap_of([stale, from_data, with_tool])
    assert gap.metrics == {METRIC: (0.5 + 0.25 + 0 + 0.25) / 4}
    assert not gap.fault
    assert gap_of([from_data, sample_of([-9.0], [ITERATION - 1])]) is None


@pytest.mark.parametrize(
    ("logprobs", "options", "is_wrong"),
    [
        ([-2.51] * 40, {}, False),
        ([-2.49] * 40, {}, True),
        ([-3.51] * 40, {}, True),
        ([-1.0] * 3, {}, False),  # 6 nats, of the 16 × 0.5 that are always allowed
        ([-0.3] * 3, {}, True),
        ([-2.4] * 40, {"temperature": 0.1}, True),
        ([-7.0] * 40, {"temperature": 0.01}, False),
        ([-9.0] * 40, {"temperature": 0.01}, True),
        ([-2.0] * 40, {"engine": "vllm", "top_p": 0.5}, False),  # 1 − ln 2 is left
        ([-1.7] * 40, {"engine": "vllm", "top_p": 0.5}, True),
        ([-3.6] * 40, {"engine": "vllm", "top_p": 0.5}, True),  # a filter lowers no probability of a sampled token
        ([-2.0] * 40, {"engine": "vllm", "top_k": 1}, False),
        ([-2.0] * 40, {"engine": "vllm", "top_k": 50}, True),
        ([-2.0] * 40, {"engine": "own", "top_k": 1}, True),
    ],
)
def test_the_alarm_allows_for_rounding_and_for_the_filters_of_vllm(logprobs, options, is_wrong):
    gap = gap_of([sample_of(logprobs)], **options)
    assert gap.metrics[METRIC] == pytest.approx(abs(logprobs[0] + 3))
    assert bool(gap.fault) == is_wrong


@pytest.mark.parametrize("value", [math.nan, -math.inf])
def test_a_log_probability_that_is_not_finite_raises_the_alarm(value):
    gap = gap_of([sample_of([-3.0, value])])
    assert not gap.metrics
    assert "not finite" in gap.fault


def test_known_log_probabilities_save_the_pass():
    passes = passes_of()
    samples = [sample_of([-9.0] * 3), sample_of([-1.0, -2.0])]
    gap = EngineCheck(passes, samples, ITERATION, gets_logprobs=True).result(torch.tensor([[-1.5, -2.0]]), [1])
    assert gap.mean == 0.25
    passes.logprobs_and_entropy.assert_not_called()


def test_the_sample_is_bounded_and_has_the_longest_response():
    assert checked_rows(np.array([0, 2, 0, 5])) == [3, 1]
    assert checked_rows(np.arange(1, 9)) == [7, 5, 3, 1]
    assert len(checked_rows(np.ones(128))) == 8
    assert len(checked_rows(np.ones(8192))) == 16


@pytest.mark.parametrize(("top_k", "top_p"), [(1, 1.0), (5, 1.0), (50, 1.0), (0, 0.5), (0, 0.01), (20, 0.8)])
def test_the_allowance_covers_the_filters_of_transformers(top_k, top_p):
    logits = torch.randn(400, 1000, generator=torch.Generator().manual_seed(0)) * torch.linspace(0.01, 12, 400)[:, None]
    kept = TopKLogitsWarper(top_k)(None, logits) if top_k else logits
    kept = TopPLogitsWarper(top_p)(None, kept)
    rise = logits.logsumexp(1) - kept.logsumexp(1)
    slack = filter_allowance(torch.distributions.Categorical(logits=logits).entropy(), top_k, top_p) - rise
    assert slack.min() > -1e-4
    assert slack.mean() < 1.1, "it is loosest for top_k=1, where it equals the entropy"


def test_stored_log_probabilities_count_only_for_their_engine():
    sample = sample_of([-0.1, -2.0])
    bare = replace(sample, logprobs=None, versions=None)
    row = logprob_columns(sample, "vllm")
    assert gap_of([with_logprobs(bare, row, "vllm", ITERATION)]) == gap_of([sample])
    assert with_logprobs(bare, row, "own", ITERATION).logprobs is None
    assert with_logprobs(bare, {}, "own", ITERATION).logprobs is None, "a line of an earlier release"


# --- runs

# Four responses in each iteration, so that all of them are compared.
STAGES = {
    "ppo": "ppo.num_iterations=2 ppo.rollout_batch_size=4 ppo.num_mini_batches=2 ppo.kl_coef=0.1",
    "grpo": "ppo.num_iterations=2 ppo.rollout_batch_size=4 ppo.samples_per_prompt=2 ppo.kl_coef=0.1",
    "raft": "raft.num_iterations=2 raft.batch_size=2 raft.top_fraction=0.5 train.global_batch_size=2",
    "distill": "distill.num_iterations=2 distill.batch_size=4",
}


@pytest.fixture(scope="module")
def runs(tmp_path_factory, run_on_ranks):
    runs = Runs("raft", tmp_path_factory.mktemp("runs"), run_on_ranks)
    runs.policy = write_vllm_policy(tmp_path_factory.mktemp("policy"), noise=0.15)
    return runs


@pytest.fixture
def run(runs, run_on_ranks, tmp_path):
    def start(stage, *more, ranks=1, is_broken=False):
        signal = f"distill.teacher={runs.policy}" if stage == "distill" else f"reward.sources=[{runs.letters}]"
        options = [f"model.path={runs.policy}", f"data.path={runs.prompts}", signal, *STAGES[stage].split()]
        options += [*rl_cases.COMMON, "data.validation_split_percentage=0", "optim.lr=0.01"]
        options += ["generation.max_new_tokens=12", f"generation.temperature={TEMPERATURE}", *more]
        case = {"stage": stage, "run_dir": str(tmp_path / "run"), "options": options, "is_broken": is_broken}
        return run_on_ranks(ranks, f"{__name__}:run_and_record", **case)[0]

    return start


def with_shifted_logits():
    """The built-in engine gives each token the logit of its neighbor."""
    open_decoder = sampler.open_decoder

    def open_broken(*args, **kwargs):
        decoder = open_decoder(*args, **kwargs)
        step = decoder.step
        decoder.step = lambda *args: step(*args).roll(1, -1)
        return decoder

    return mock.patch.object(sampler, "open_decoder", open_broken)


def run_and_record(ranks, stage, run_dir, options, is_broken):
    """Return the prompts and responses of the first iteration, and the output."""
    exchanges = []
    create = EngineCheck.__init__

    def record(check, passes, samples, iteration, **more):
        if iteration == 0:
            exchanges.extend((sample.prompt_ids.tolist(), sample.response_ids.tolist()) for sample in samples)
        create(check, passes, samples, iteration, **more)

    terminal = io.StringIO()
    with mock.patch.object(EngineCheck, "__init__", record), with_shifted_logits() if is_broken else nullcontext():
        run_stage(stage, ranks, run_dir, options, terminal=terminal)
    return exchanges, terminal.getvalue()


@torch.no_grad()
def expected_gap(policy, exchanges, engine_logits):
    model = AutoModelForCausalLM.from_pretrained(policy / "model")
    differences = []
    for prompt, response in exchanges:
        logits = model(torch.tensor([prompt + response])).logits[0, len(prompt) - 1 : -1] / TEMPERATURE
        difference = engine_logits(logits).log_softmax(-1) - logits.log_softmax(-1)
        differences += difference[range(len(response)), response].abs().tolist()
    return np.mean(differences)


def assert_failure(run_dir, engine, policy, exchanges):
    (first,) = lines(run_dir)
    assert first[METRIC] == pytest.approx(expected_gap(policy, exchanges, lambda x: x.roll(1, -1)), abs=1e-3)
    failure = read_manifest(run_dir)["failure"]
    assert f"{engine}'s log-probabilities differ from the policy's by {first[METRIC]:.2f}" in failure


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.exhaustive_cases("grpo")
def test_a_wrong_built_in_engine_fails_the_run(run, runs, tmp_path, stage):
    exchanges, _ = run(stage, is_broken=True)
    assert_failure(tmp_path / "run", "the built-in engine", runs.policy, exchanges)


@pytest.mark.parametrize(
    ("stage", "options"),
    [
        ("ppo", "generation.top_k=2 generation.min_new_tokens=4"),
        ("grpo", "ppo.lag=1 ppo.num_iterations=4 generation.batch_size=6 model.dtype=bf16"),
        ("raft", "generation.top_p=0.3 lora=r16 model.dtype=bf16"),
        ("distill", "generation.top_k=1 distill.temperature=2"),
    ],
)
@pytest.mark.exhaustive_cases("raft-*", "distill-*")
def test_a_healthy_built_in_engine_raises_none(run, tmp_path, stage, options):
    run(stage, *options.split())
    gaps = [line[METRIC] for line in lines(tmp_path / "run") if METRIC in line]
    assert len(gaps) >= 2
    assert max(gaps) <= (0.1 if "bf16" in options else 0)
    assert read_manifest(tmp_path / "run")["status"] == "complete"


@pytest.mark.distributed
def test_a_rank_without_a_checked_response_takes_part(run, runs, tmp_path):
    exchanges, _ = run("distill", "distill.batch_size=1", "deepspeed=zero3", ranks=2, is_broken=True)
    assert_failure(tmp_path / "run", "the built-in engine", runs.policy, exchanges)


def cut_with_a_wrong_engine(ranks, **case):
    with with_shifted_logits():
        rl_cases.run_cut(ranks, "raft", **case)


@pytest.mark.parametrize("phase", ["score", "tune"])
@pytest.mark.exhaustive_cases("score")
def test_raft_judges_stored_responses_by_the_engine_that_generated_them(runs, run_on_ranks, tmp_path, phase):
    run_dir = tmp_path / "run"
    options = ["raft.num_iterations=2", "raft.min_reward=null", "data.validation_split_percentage=0"]
    case = {"run_dir": str(run_dir), "words": runs.words(*options), "phase": phase, "how": "kill"}
    run_on_ranks(1, f"{__name__}:cut_with_a_wrong_engine", **case)
    assert (run_dir / "samples/iteration_01" / ENGINE_GAP).is_file() == (phase == "tune")
    runs.run(run_dir, *options)
    assert [line[METRIC] > 0.5 for line in lines(run_dir)] == [True]
    assert read_manifest(run_dir)["status"] == "failed"


@pytest.mark.slow
def test_a_wrong_vllm_raises_the_alarm_despite_a_filter(run, runs, tmp_path):
    code = (
        f"import runpy, sys; sys.path.insert(0, {str(Path(__file__).parents[3])!r});"
        " import tests.support.stand_in_vllm as s; right = s.next_logits;"
        " s.next_logits = lambda *args: right(*args).roll(1); s.install(); sys.argv = sys.argv[2:];"
        " runpy.run_path(sys.argv[0], run_name='__main__')"
    )
    program = tmp_path / "python"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -c "{code}" "$@"\n')
    program.chmod(0o755)
    exchanges, _ = run("raft", "generation.engine=vllm", f"generation.vllm.python={program}", "generation.top_k=20")
    top_k = TopKLogitsWarper(20)
    expected = expected_gap(runs.policy, exchanges, lambda logits: top_k(None, logits.roll(1, -1)))
    assert lines(tmp_path / "run")[0][METRIC] == pytest.approx(expected, abs=1e-4)
    assert "vLLM's log-probabilities differ" in read_manifest(tmp_path / "run")["failure"]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_filters_of_a_healthy_vllm_raise_none(run, runs, python, tmp_path):
    exchanges, _ = run("grpo", "generation.engine=vllm", f"generation.vllm.python={python}", "generation.top_k=2")
    top_k = TopKLogitsWarper(2)
    expected = expected_gap(runs.policy, exchanges, lambda logits: top_k(None, logits))
    assert expected > 0.5
    assert lines(tmp_path / "run")[0][METRIC] == pytest.approx(expected, abs=1e-4)
    assert read_manifest(tmp_path / "run")["status"] == "complete"
