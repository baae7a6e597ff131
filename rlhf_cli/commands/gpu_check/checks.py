"""Checks of a finished run's results. A metric that is missing or not finite fails them."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor

from rlhf_cli.common.files import read_rows
from rlhf_cli.common.notices import FAILED_RESULT, stored_notices
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl import engine_check

MAX_GAP = 0.1  # nats per token between the engine and the policy; other weights are about 1 apart
FAILING_NOTICES = ("slow_path", FAILED_RESULT)


class Tolerance(NamedTuple):
    """The largest accepted relative differences between runs that compute the same in another way."""

    metric: float
    update: float


FP32 = Tolerance(metric=1e-4, update=0.01)
LOW_PRECISION = Tolerance(metric=0.03, update=0.25)


class FinishedRun(NamedTuple):
    """`start` is the model that it started from."""

    run_dir: Path
    start: Path
    tolerance: Tolerance


class Finding(NamedTuple):
    text: str
    passed: bool


Check = Callable[[FinishedRun], list[Finding]]


def series(run_dir: Path, name: str) -> list[float]:
    """A metric's logged values, with NaN for those that were not finite; a single NaN if there is none."""
    values = [line[name] for line in read_metrics(run_dir) if name in line]
    return [math.nan if value is None else value for value in values] or [math.nan]


def below(name: str, values: list[float], limit: float) -> Finding:
    worst = max(values, key=lambda value: math.inf if math.isnan(value) else value)
    return Finding(f"{name}: {worst:.1e}, allowed: below {limit:g}", worst < limit)


def positive(name: str, value: float) -> Finding:
    return Finding(f"{name}: {value:.3g}, allowed: above 0", 0 < value < math.inf)


def has_gradients(run: FinishedRun) -> list[Finding]:
    return [positive("mean gradient norm", _mean(series(run.run_dir, "grad_norm")))]


def engine_agrees(run: FinishedRun) -> list[Finding]:
    """The engine samples from the policy's current weights."""
    return [below("log-probability gap to the engine, nats", series(run.run_dir, engine_check.METRIC), MAX_GAP)]


def weights_are_mild(run: FinishedRun) -> list[Finding]:
    """Tokens from earlier weights were sampled with about the probabilities that the policy gives them now."""
    return [below("fraction of truncated importance weights", series(run.run_dir, "rollout/capped_weights"), 0.05)]


def same_metrics_as(baseline: str, *metrics: str) -> Check:
    """The check that a run has these metrics at every step of the run `baseline` beside it."""

    def check(run: FinishedRun) -> list[Finding]:
        findings = []
        for name in metrics:
            ours = series(run.run_dir, name)
            theirs = series(run.run_dir.with_name(baseline), name)
            errors = [abs(a - b) / abs(b) if b else math.nan for a, b in zip(ours, theirs, strict=False)]
            errors += [math.nan] * (len(ours) != len(theirs))
            findings.append(below(f"{name}, relative difference to {baseline}", errors, run.tolerance.metric))
        return findings

    return check


def same_as(baseline: str, *metrics: str) -> Check:
    """`same_metrics_as`, and the same weight update."""

    def check(run: FinishedRun) -> list[Finding]:
        error = update_difference(run, baseline)
        of_update = below(f"weight update, relative difference to {baseline}", [error], run.tolerance.update)
        return [*same_metrics_as(baseline, *metrics)(run), of_update]

    return check


def gain_of(baseline: str) -> Check:
    """Report how much faster `baseline` is than a run without one of its fast paths, after the warm-up."""

    def check(run: FinishedRun) -> list[Finding]:
        slow = series(run.run_dir, "perf/tokens_per_s")[-1]
        fast = series(run.run_dir.with_name(baseline), "perf/tokens_per_s")[-1]
        return [Finding(f"gain: {baseline} trains {fast / slow:.2f} times as fast", math.isfinite(fast / slow))]

    return check


def own_comparisons(run_dir: Path) -> list[Finding]:
    """A run's notices about its fast paths and its engine, also if it did not finish."""
    notices = stored_notices(read_manifest(run_dir))
    return [Finding(notice.message, False) for notice in notices if notice.name in FAILING_NOTICES]


def rounds_otherwise_than(baseline: str) -> Check:
    """The check that a run took another path than `baseline`, instead of falling back to the same one."""

    def check(run: FinishedRun) -> list[Finding]:
        return [positive("the same difference, which shows another computation", update_difference(run, baseline))]

    return check


def update_difference(run: FinishedRun, baseline: str) -> float:
    """|update - baseline's update| / |baseline's update|. Equal losses and gradient norms can hide wrong gradients."""
    ours = _update(run.run_dir / "model", run.start)
    theirs = _update(run.run_dir.with_name(baseline) / "model", run.start)
    return float((ours - theirs).norm() / theirs.norm())


def _update(model: Path, start: Path) -> Tensor:
    """What training added to the weights, as one vector. Of an adapter, its B matrices, which start at zero."""
    trained = _tensors(model)
    if (model / "adapter_config.json").is_file():
        return torch.cat([tensor for name, tensor in trained.items() if "lora_B" in name])
    initial = _tensors(start)
    return torch.cat([tensor - initial[name] for name, tensor in trained.items()])


def _tensors(model: Path) -> dict[str, Tensor]:
    tensors = {name: tensor for path in model.glob("*.safetensors") for name, tensor in load_file(path).items()}
    return {name: tensors[name].double().flatten() for name in sorted(tensors)}


def experts_are_trained(run: FinishedRun) -> list[Finding]:
    adapter = _tensors(run.run_dir / "model")
    norms = [float(tensor.norm()) for name, tensor in adapter.items() if "lora_B" in name and "experts" in name]
    return [positive("smallest update of an adapter on experts", min(norms, default=math.nan))]


def dpo_learns(run: FinishedRun) -> list[Finding]:
    """The policy starts as its reference, so the first loss is ln 2. It then falls, since the pairs repeat."""
    return _falls_from(math.log(2), "ln 2", run)


def kto_learns(run: FinishedRun) -> list[Finding]:
    """As `dpo_learns`; the first loss is 1 - sigmoid(0)."""
    return _falls_from(0.5, "1/2", run)


def _falls_from(start: float, name: str, run: FinishedRun) -> list[Finding]:
    losses = series(run.run_dir, "loss")
    return [
        below(f"first loss, relative difference to {name}", [abs(losses[0] / start - 1)], run.tolerance.metric),
        positive("decrease of the loss", losses[0] - losses[-1]),
    ]


def teacher_is_student(run: FinishedRun) -> list[Finding]:
    """A student with its teacher's weights starts without a divergence."""
    return [below("first KL to the teacher, nats", [abs(series(run.run_dir, "loss")[0])], run.tolerance.metric)]


def tools_answer(run: FinishedRun) -> list[Finding]:
    """The policy calls the tool `square`, and each call is followed by its own result."""
    is_right = []
    for path in (run.run_dir / "samples").glob("iteration_*.jsonl"):
        for row in read_rows(path, lambda row: "response" in row)[0]:
            is_right += _results_are_right(row["response"])
    return [
        positive("tool results", len(is_right)),
        Finding(f"wrong tool results: {is_right.count(False)}", all(is_right)),
    ]


def _results_are_right(messages: list[dict[str, Any]]) -> list[bool]:
    calls = [call["function"] for message in messages for call in message.get("tool_calls") or []]
    results = [message["content"] for message in messages if message["role"] == "tool"]
    return [result == str(call["arguments"]["x"] ** 2) for call, result in zip(calls, results, strict=False)]


def tokens_lag(run: FinishedRun) -> list[Finding]:
    """With ppo.lag=1, some tokens are one iteration old, and none is older."""
    oldest = max(series(run.run_dir, "rollout/max_lag"))
    return [Finding(f"age of the oldest token, iterations: {oldest:g}, allowed: 1", oldest == 1)]


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)
