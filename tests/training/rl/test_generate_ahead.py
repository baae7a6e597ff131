"""Held-out responses are generated together with the next batch, with the same results and exact resumes."""

import re
import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import RewardMaximizingConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.rollout import driver
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.training.rl.evaluation.monitor import Monitor
from tests.support import rl_cases
from tests.support.rl_cases import Runs, assert_same_run, lines, rows
from tests.support.vllm_cases import python as python
from tests.support.vllm_cases import write_vllm_policy

COMMON = ["train.save_every=1", "logging.log_samples_every=1", "generation.stop=[a]"]
PPO = ["ppo.num_iterations=3", "ppo.rollout_batch_size=8", "ppo.ppo_epochs=1"]
GRPO = [*PPO, "method=grpo", "ppo.samples_per_prompt=4"]
LAG = [*GRPO, "ppo.lag=2", "generation.batch_size=10"]
DISCARD = "reward.rules=[{pattern: '^[a-f]', action: discard}]"
RUNNING = ["reward.normalize=true", "reward.moments=running"]
ALWAYS = "train.eval_every=1"


def run_observed(ranks, is_separate=False, is_sensitive=False, halts_at=None, **case):
    """Run a stage, and return the number of jobs in each generation.

    Args:
        is_sensitive: The noise depends on that number. This magnifies what rounding does in bf16.
        halts_at: The iteration whose evaluation stops the run.
    """
    run_jobs = driver.run_jobs
    check_evaluation = Monitor.check_evaluation
    sizes = []

    def observed(engine, workload, jobs, *args, **kwargs):
        sizes.append(len(jobs))
        if is_sensitive:
            jobs = {
                key: job._replace(request=replace(job.request, sample=job.request.sample + len(jobs)))
                for key, job in jobs.items()
            }
        return run_jobs(engine, workload, jobs, *args, **kwargs)

    def ask_for_evaluation(monitor, *_):
        monitor.state.history.needs_evaluation = monitor.config.evaluates_on_change

    def check_and_halt(monitor, *args):
        check_evaluation(monitor, *args)
        monitor.state.history.halted = monitor.state.iteration == halts_at

    with (
        mock.patch.object(driver, "run_jobs", observed),
        mock.patch.object(RewardMaximizingConfig, "generates_ahead", False) if is_separate else nullcontext(),
        mock.patch.object(Monitor, "check_iteration", ask_for_evaluation),
        mock.patch.object(Monitor, "check_evaluation", check_and_halt),
    ):
        (rl_cases.run_cut if "phase" in case else rl_cases.run)(ranks, **case)
    return sizes


def first_time_left(ranks, **case):
    """Return the first estimate on a clock by which a response takes a second, and scoring an evaluation an hour."""
    run_jobs = driver.run_jobs
    clock = mock.Mock(wraps=time)
    clock.monotonic.return_value = 0.0

    def generate(engine, workload, jobs, *args, **kwargs):
        clock.monotonic.return_value += len(jobs)
        return run_jobs(engine, workload, jobs, *args, **kwargs)

    def evaluate(*_):
        clock.monotonic.return_value += 3600

    with (
        mock.patch("rlhf_cli.reporting.display.time", clock),
        mock.patch("rlhf_cli.training.rl.metrics.time", clock),
        mock.patch("rlhf_cli.training.rl.loop.show_evaluation", evaluate),
        mock.patch.object(driver, "run_jobs", generate),
    ):
        run_observed(ranks, **case)
    return re.search(r"1/3 .* (\d+:\d\d:\d\d)", Path(f"{case['run_dir']}.said").read_text())[1]


@pytest.fixture
def run(stage, run_on_ranks, tmp_path):
    runs = Runs(stage, tmp_path, run_on_ranks, num_held_out=4)

    def start(name, *options, ranks=1, **how):
        case = {"stage": stage, "run_dir": str(tmp_path / name), "words": runs.words(*COMMON, *options)}
        return run_on_ranks(ranks, f"{__name__}:run_observed", **case, **how)[0]

    return start


def responses(run_dir):
    files = (run_dir / "samples").rglob("*.jsonl")
    return {file.relative_to(run_dir): [(row["prompt"], row["response"]) for row in rows(file)] for file in files}


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("stage", "options"),
    [("ppo", [*GRPO, *RUNNING, DISCARD, "ppo.drop_equal_groups=1"]), ("ppo", [*LAG, "optim.lr=1e-30"]), ("raft", [])],
    ids=["replacing", "lag", "raft"],
)
@pytest.mark.exhaustive_cases("replacing", "raft")
def test_two_ranks_get_the_results_of_separate_generations(run, options, tmp_path):
    separate = run("separate", *options, ALWAYS, is_separate=True)
    together = run("together", *options, ALWAYS, ranks=2)
    assert len(together) == len(separate) - 3
    assert responses(tmp_path / "together") == responses(tmp_path / "separate")
    for line, expected in zip(read_metrics(tmp_path / "together"), read_metrics(tmp_path / "separate"), strict=True):
        # With a lag, the slots decide whether a batch has any token of the current weights.
        assert line.keys() ^ expected.keys() <= ({"rollout/logprob_gap"} if line.get("rollout/max_lag") else set())
        for name in line.keys() & {
            "num_tokens",
            "samples",
            "train_reward",
            "objective/scores",
            "eval_reward",
            "eval_kl",
        }:
            assert line[name] == pytest.approx(expected[name], abs=1e-3), name
        assert line.get("rollout/max_lag", 0) <= 2
        assert line.get("rollout/prefilled_tokens", 1) > 0 or line["rollout/max_lag"]


@pytest.mark.parametrize(
    ("stage", "options", "how"),
    [("ppo", GRPO, "stop"), ("ppo", [*LAG, ALWAYS], "stop"), ("raft", [], "kill")],
    ids=["on_change", "lag", "raft"],
)
@pytest.mark.exhaustive
def test_a_run_that_is_cut_after_an_evaluation_resumes_bitwise(run, options, how, stage, tmp_path):
    run("whole", *options, is_sensitive=True)
    assert "eval_reward" in lines(tmp_path / "whole")[0]
    run("cut", *options, is_sensitive=True, phase="score" if stage == "ppo" else "tune", iteration=1, how=how)
    run("cut", *options, is_sensitive=True)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    assert responses(tmp_path / "cut") == responses(tmp_path / "whole")


@pytest.mark.parametrize("stage", ["ppo"])
@pytest.mark.exhaustive
def test_an_extended_run_trains_as_if_it_had_not_ended_with_an_evaluation(run, tmp_path):
    options = [*GRPO, "train.eval_every=2", "optim.schedule=constant", "optim.warmup_ratio=0", "train.save_every=0"]
    options.append("ppo.keep_final_state=true")
    assert run("whole", *options, is_sensitive=True) == [12, 8, 12, 4]
    sizes = [run("extended", *options, f"ppo.num_iterations={n}", is_sensitive=True) for n in (1, 2, 3)]
    assert sizes == [[12, 4], [8, 4], [12, 4]]
    assert rl_cases.equal(rl_cases.weights(tmp_path / "whole"), rl_cases.weights(tmp_path / "extended"))


@pytest.mark.parametrize("is_separate", [False, True])
@pytest.mark.exhaustive
def test_the_time_left_omits_the_first_evaluation(is_separate, run_on_ranks, tmp_path):
    words = Runs("ppo", tmp_path, run_on_ranks, num_held_out=4).words(*GRPO, "logging.progress=lines")
    case = {"stage": "ppo", "run_dir": str(tmp_path / "run"), "words": words, "is_separate": is_separate}
    assert run_on_ranks(1, f"{__name__}:first_time_left", **case) == ["0:00:16"]  # two more batches of 8


@pytest.mark.exhaustive
@pytest.mark.parametrize("stage", ["ppo"])
def test_vllm_loads_the_weights_once_for_an_evaluation_and_its_batch(run, python, tmp_path):
    vllm = ["generation.engine=vllm", f"generation.vllm.python={python}"]
    vllm.append(f"model.path={write_vllm_policy(tmp_path / 'wide')}")
    assert len(run("run", *LAG, ALWAYS, *vllm)) == 4
    assert [line["rollout/weight_loads"] for line in lines(tmp_path / "run")] == [1, 1, 1]
    assert [len(rows(file)) for file in tmp_path.glob("run/samples/eval_*")] == [4, 4, 4, 4]


@pytest.mark.parametrize("stage", ["raft"])
def test_an_evaluation_that_stops_the_run_discards_the_batch(run, tmp_path):
    assert run("run", halts_at=1) == [20, 20]
    assert [line["step"] for line in lines(tmp_path / "run")] == [1]
    assert not list(tmp_path.glob("run/samples/*iteration_02"))


@pytest.mark.exhaustive
def test_a_reward_that_fails_in_the_first_evaluation_can_be_corrected(run_on_ranks, tmp_path):
    raft = Runs("raft", tmp_path, run_on_ranks, num_held_out=4)
    run_dir = tmp_path / "run"
    rl_cases.function(tmp_path / "letters.py", "1 / 0")
    assert "division by zero" in raft.run(run_dir, refused=True)
    assert not StoredRun.open(run_dir).has_progress
    rl_cases.function(tmp_path / "letters.py", "len(response)")
    assert "eval_reward" in raft.run(run_dir, "raft.num_iterations=1")


@pytest.mark.parametrize("phase", ["publish", "tune"])
@pytest.mark.exhaustive_cases("publish")
def test_a_failed_first_evaluation_keeps_the_responses_of_an_earlier_start(phase, run_on_ranks, tmp_path):
    raft = Runs("raft", tmp_path, run_on_ranks, num_held_out=4)
    run_dir = tmp_path / "run"
    weight = tmp_path / "weight"
    weight.write_text("1")
    rl_cases.function(tmp_path / "letters.py", f"len(response) / int(open('{weight}').read())")
    raft.run(run_dir, phase=phase, how="kill")
    stored = set(run_dir.glob("samples/*iteration_01/*"))
    weight.write_text("0")
    assert "division by zero" in raft.run(run_dir, refused=True)
    assert stored
    assert set(run_dir.glob("samples/*iteration_01/*")) == stored


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], True),
        (["generation.temperature=0.7"], False),
        (["generation.temperature=0.7", "eval.temperature=null"], True),
        (["reward.sources=[{type: code}]"], False),
        (["reward.sources=[{type: math}, {type: code, weight: 0, held_out_only: true}]"], True),
        (["environment.tools=[{path: tools.py, function: add}]"], False),
    ],
)
def test_which_runs_generate_ahead(options, expected):
    given = ["model.path=a", "data.path=a.jsonl", "data.num_held_out=8", "reward.sources=[{type: math}]"]
    assert compose_stage("grpo", [*given, *options]).config.generates_ahead == expected
