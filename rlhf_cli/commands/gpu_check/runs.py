"""Run one case, and compare its speed and memory with the predictions."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

from rlhf_cli.commands.gpu_check import checks
from rlhf_cli.commands.gpu_check.cases import Case, quoted
from rlhf_cli.commands.gpu_check.checks import Finding
from rlhf_cli.commands.gpu_check.sizes import GIB, Size
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.process import request_stop
from rlhf_cli.errors import RlhfError
from rlhf_cli.launch import job
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.predict import Device, Prediction, predict_grpo, predict_sft
from rlhf_cli.training.plan.rl.dry_run import NO_ROOM_FOR_VLLM
from rlhf_cli.training.plan.shells import planned_dtype


class Result(NamedTuple):
    """`table` has the lines about speed and memory."""

    findings: list[Finding]
    table: tuple[str, ...] = ()

    @property
    def passed(self) -> bool:
        return all(finding.passed for finding in self.findings)


def run_case(case: Case, folder: Path, size: Size, num_ranks: int, device: Device) -> Result:
    """Run a case in a directory below `folder`, and check it. Raises KeyboardInterrupt if a signal ends the run."""
    run_dir = folder / case.name
    words = [*case.overrides, f"run_dir={quoted(run_dir)}"]
    findings = []
    try:
        config = job.checked(compose_stage(case.stage, words))
        predicted = _predict(case, config, size, num_ranks, device) if case.is_timed else None
        if case.is_stopped:
            findings.append(_run_until_stopped(case.stage, words, run_dir))
            if not findings[0].passed:
                return Result([*findings, *checks.own_comparisons(run_dir)])
        with watching_gpus() as used_bytes:
            exit_code = job.run(case.stage, words).exit_code
    except RlhfError as error:
        return Result([*findings, *checks.own_comparisons(run_dir), Finding(str(error), passed=False)])
    findings += checks.own_comparisons(run_dir)
    if exit_code:
        return Result([*findings, _failure(exit_code)])
    finished = _finished(case, config, run_dir, device)
    if isinstance(config, RlConfig) and config.generation.engine == "auto":
        findings.append(_chosen_engine(config, run_dir, device))
    findings += [finding for check in case.checks for finding in check(finished)]
    if predicted is None:
        return Result(findings)
    last = [row for row in read_metrics(run_dir) if "perf/train_s" in row][-1]
    return Result(findings, compare(case, last, predicted, max(used_bytes, default=None), size, num_ranks))


def _finished(case: Case, config: Any, run_dir: Path, device: Device) -> checks.FinishedRun:
    if case.stage == "merge-lora":  # it rounds to the dtype of its base
        return checks.FinishedRun(run_dir, Path(config.merge.adapter), checks.LOW_PRECISION)
    is_fp32 = planned_dtype(config.model, device.num_bytes is not None) == torch.float32
    return checks.FinishedRun(run_dir, Path(config.model.path), checks.FP32 if is_fp32 else checks.LOW_PRECISION)


def _chosen_engine(config: RlConfig, run_dir: Path, device: Device) -> Finding:
    engine, why = choose_engine(config, has_gpu=device.num_bytes is not None)
    planned = read_manifest(run_dir).get("memory_plan") or {}
    if engine == "vllm" and "generation.engine=own" in planned.get("arguments", "").split():
        return Finding(f"generation.engine=auto: {NO_ROOM_FOR_VLLM}", passed=True)
    return Finding(f"generation.engine=auto: {engine}, since {why}", passed=True)


def _predict(case: Case, config: Any, size: Size, num_ranks: int, device: Device) -> Prediction:
    if case.stage == "sft":
        return predict_sft(config, size.prompt_length + size.response_length, num_ranks, device)
    return predict_grpo(config, size.prompt_length, num_ranks, device)


def _failure(exit_code: int) -> Finding:
    if exit_code > 128:  # ended by a signal
        raise KeyboardInterrupt
    return Finding(f"the run ended with exit code {exit_code}", passed=False)


def _run_until_stopped(stage: str, words: list[str], run_dir: Path) -> Finding:
    """Start a run and, once it has logged a step, ask it to stop as SIGTERM does."""
    was_asked = threading.Event()

    def stop() -> None:
        metrics = run_dir / "metrics.jsonl"
        if not was_asked.is_set() and metrics.is_file() and b'"grad_norm"' in metrics.read_bytes():
            request_stop(run_dir, signal.SIGTERM)
            was_asked.set()

    with _repeating(stop, every_seconds=0.01):
        exit_code = job.run(stage, words).exit_code
    if exit_code == 0:
        return Finding("the run ended before it could be stopped", passed=False)
    if not was_asked.is_set() or exit_code != 128 + signal.SIGTERM:
        return _failure(exit_code)
    saved = sorted(path.name for path in run_dir.glob("checkpoints/step_*"))
    return Finding(f"checkpoint at the stop: {', '.join(saved) or 'none'}", bool(saved))


def compare(
    case: Case, last: dict[str, Any], predicted: Prediction, used: int | None, size: Size, num_ranks: int
) -> tuple[str, ...]:
    """The table of a finished run's speed and memory.

    Args:
        last: Its last line of metrics, which comes after all warm-up.
        used: The most bytes that nvidia-smi showed for a GPU.
    """
    trained = last["perf/tokens_per_s"]
    if case.stage == "grpo":
        trained = size.responses * num_ranks * (size.prompt_length + last["text/length"]) / last["perf/train_s"]
    rows = [("trainer memory, GiB", last["perf/peak_memory_gb"], predicted.trainer_bytes / GIB)]
    if used is not None and predicted.gpu_bytes is not None:
        rows.append(("whole GPU (nvidia-smi), GiB", used / GIB, predicted.gpu_bytes / GIB))
    rows.append(("training, tokens/s", trained, predicted.training_speed))
    if predicted.generation_speed is not None:
        rows.append(("generation, tokens/s", last["perf/rollout_tokens_per_s"], predicted.generation_speed))
    lines = [f"{name:<30}{ours:>12,.1f}{theirs:>12,.1f}{ours / theirs:>8.2f}" for name, ours, theirs in rows]
    return f"{'':<30}{'measured':>12}{'predicted':>12}{'ratio':>8}", *lines


@contextmanager
def watching_gpus() -> Iterator[list[int]]:
    """Yield a list that receives the bytes in use on each visible GPU, twice a second. Empty without nvidia-smi."""
    readings: list[int] = []
    command = ["nvidia-smi", "--query-gpu=memory.used", "--format=csv,noheader,nounits"]
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        command.append(f"--id={visible}")

    def read() -> None:
        with suppress(OSError, subprocess.SubprocessError):
            output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
            readings.extend(int(line) * 2**20 for line in output.splitlines() if line.strip().isdecimal())

    with _repeating(read, every_seconds=0.5):
        yield readings


@contextmanager
def _repeating(action: Callable[[], None], every_seconds: float) -> Iterator[None]:
    """Inside, a thread calls `action` again and again, and at least once."""
    done = threading.Event()

    def repeat() -> None:
        action()
        while not done.wait(every_seconds):
            action()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
