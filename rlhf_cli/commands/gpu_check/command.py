"""The command line of `rlhf check-gpu`. torch is imported only once the arguments are known to be right."""

from __future__ import annotations

import multiprocessing
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rlhf_cli.commands.gpu_check.sizes import SIZES, largest_size
from rlhf_cli.common.files import write_text
from rlhf_cli.common.messages import tell
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, ConfigError, Problem, install_hint, message, require_local
from rlhf_cli.node.gpus import visible_gpus
from rlhf_cli.options.schema.generation import VllmConfig

if TYPE_CHECKING:
    from rlhf_cli.training.plan.predict import Device

HELP = """\
rlhf check-gpu: test this node's GPUs, and compare their speed and memory with the estimates

usage: rlhf check-gpu [--quick] [size=auto] [cases=NAME,...] [run_dir=DIR] [key=value ...]

  --quick      run only the chain (at most size=0.6b), packed rows under ZeRO-3, and ppo.lag: an estimated 7 minutes
  size=SIZE    the model that is chained and timed: tiny, 0.6b, 1.7b or 8b (default: the largest that fits; CPU: tiny)
  cases=NAMES  run only these cases, named as in the report, and those that they depend on (default: all)
  run_dir=DIR  a new directory for the logs, the metrics and report.txt (default: runs/gpu_check/DATE_TIME)
  key=value    an override for every training run, such as launch.num_processes=4

It trains models with random weights on random text, so nothing is downloaded. It begins with the chain of sft, rm,
merge-lora, ppo and raft, whose runs choose their own memory options and generation engine. It times SFT with ZeRO-3,
GRPO with the built-in engine and, if vLLM is installed, GRPO with vLLM. It measures the gain of each fast path: varlen
attention, cuDNN for long rows, compilation, the token budget, partial recomputation and, on several GPUs, ZeRO-2's
overlap_comm. On small models, it then checks the results of a stop and resume, sliding windows, sequence parallelism,
offloading, QLoRA, experts with LoRA under ZeRO-3, images, DPO, KTO, distillation, shared prompts, tools and ppo.lag.
The estimated time on GPUs is an hour. The models are deleted afterwards; size=8b needs 120 GB of disk space meanwhile.
The exit code is 1 if a run or a check fails, or if a run finds that a fast path or its generation engine is wrong.
Attach report.txt to a bug report."""
FLAGS = ("--quick",)
# The folders of a run that hold weights.
WEIGHTS = ("model", "critic", "best_policy", "last_policy", "checkpoints")


class Arguments(NamedTuple):
    """The command line. `names` are those of the cases, and `overrides` are for the runs."""

    size_name: str
    names: list[str]
    folder: Path
    overrides: list[str]
    is_quick: bool


def main(words: list[str]) -> int:
    """Run every case, also after one has failed, and print the report. Returns the exit code."""
    arguments = _parse(words)
    composed = compose_stage("sft", arguments.overrides)
    if composed.problems:
        raise ConfigError(composed.problems)
    num_ranks = composed.config.launch.num_processes
    if num_ranks == "auto":
        num_ranks = max(1, visible_gpus())
    return _check_node(arguments, num_ranks, composed.config.fast_paths)


def _measured_device() -> Device:
    """Measure in another process, so that this one holds no GPU memory."""
    from rlhf_cli.training.plan.predict import measure_device

    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure_device).result()


def _omissions(is_quick: bool, has_vllm: bool, has_nf4: bool, num_ranks: int) -> Iterator[str]:
    """The report's lines about what is not checked."""
    if not has_vllm:
        yield "vLLM was not checked, because it is not installed (rlhf install-vllm)"
    if is_quick:
        yield "--quick omits the timed runs and most comparisons"
        return
    if not has_nf4:
        yield f"QLoRA was not checked, because it needs a GPU and bitsandbytes ({install_hint('qlora')})"
    if num_ranks % 2:
        yield "sequence and tensor parallelism were not checked, because they need an even number of ranks"


def _check_node(arguments: Arguments, num_ranks: int, has_fast_paths: bool) -> int:
    from rlhf_cli.commands.gpu_check import cases, inputs, report, runs

    size_name, names, folder, overrides, is_quick = arguments
    device = _measured_device()
    if size_name == "auto":
        size_name = largest_size(device.num_bytes, num_ranks, is_quick)
    size = SIZES[size_name]
    has_vllm = VllmConfig().python_path.is_file()
    has_nf4 = device.num_bytes is not None and find_spec("bitsandbytes") is not None
    available = cases.all_cases(folder, size, num_ranks, has_vllm, has_nf4)
    selected = cases.select(available, cases.quick_names(has_vllm) if is_quick and not names else names)
    selected = [case for case in selected if has_fast_paths or not case.needs_fast_paths]
    lines = report.describe_node(device, num_ranks, size_name, overrides)
    tell(lines[0])
    lines += _omissions(is_quick, has_vllm, has_nf4, num_ranks)
    failed: list[str] = []
    causes: dict[str, str] = {}  # for each failed or skipped case, the one that failed
    tails: list[str] = []
    folder.mkdir(parents=True)
    try:
        inputs.write_inputs(folder, size, num_ranks)
        for case in selected:
            tell(f"--- {case.name}")
            if case.baseline in causes:
                causes[case.name] = causes[case.baseline]
                lines += ["", f"{case.name}: skipped, because {causes[case.name]} failed"]
                continue
            # What stays if this run hangs and the command is killed.
            write_text(folder / "report.txt", report.redacted([*lines, "", f"{case.name}: did not finish", *tails]))
            result = runs.run_case(case.with_overrides(overrides), folder, size, num_ranks, device)
            lines += report.describe_result(case.name, result)
            if case.is_timed or case.is_large:
                _delete_weights(folder / case.name)
            if not result.passed:
                failed.append(case.name)
                causes[case.name] = case.name
                tails += report.log_tails(folder / case.name)
    finally:
        shutil.rmtree(folder / "models", ignore_errors=True)
        for case in selected:
            _delete_weights(folder / case.name)
    lines += ["", f"FAILED: {', '.join(failed)}" if failed else f"all {len(selected)} cases passed"]
    write_text(folder / "report.txt", report.redacted([*lines, *tails]))
    print("", report.redacted(lines), message(f"Report: {folder / 'report.txt'}"), sep="\n")
    return EXIT_FAILED if failed else EXIT_DONE


def _delete_weights(run_dir: Path) -> None:
    for name in WEIGHTS:
        shutil.rmtree(run_dir / name, ignore_errors=True)


def _parse(words: list[str]) -> Arguments:
    own = {"size": "auto", "cases": "", "run_dir": time.strftime("runs/gpu_check/%Y%m%d_%H%M%S")}
    overrides = []
    for word in words:
        key, _, value = word.partition("=")
        if key in own:
            own[key] = value
        elif word not in FLAGS:
            overrides.append(word)
    if own["size"] not in ("auto", *SIZES):
        raise ConfigError(Problem("size", f"got {own['size']!r}; allowed: auto, {', '.join(SIZES)}"))
    folder = Path(own["run_dir"]).expanduser()
    require_local("run_dir", folder)
    if folder.exists():
        raise ConfigError(Problem("run_dir", f"{folder} exists already; name a new directory"))
    names = [name for name in own["cases"].split(",") if name]
    return Arguments(own["size"], names, folder, overrides, is_quick="--quick" in words)
