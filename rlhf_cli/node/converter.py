"""Run llama.cpp's converter and quantizer."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rlhf_cli.errors import ConfigError, Problem, RunFailed
from rlhf_cli.node.llama_cpp import CONVERTER, NEEDS_QUANTIZER, QUANTIZER, checkout, find_program, interpreter
from rlhf_cli.options.schema import ExportTargetConfig

NUM_LOG_LINES = 8
# Runs a script in the converter's interpreter. If an import fails, it writes the reason to a file.
RUNNER = """
import sys
sys.path = [folder for folder in sys.path if folder]  # without the working directory, as for a script
import pathlib, runpy
report = pathlib.Path(sys.argv[1])
sys.argv = sys.argv[2:]
sys.path.insert(0, str(pathlib.Path(sys.argv[0]).resolve().parent))
try:
    runpy.run_path(sys.argv[0], run_name="__main__")
except ImportError as error:
    report.write_text(str(error), encoding="utf-8")
    raise
"""


def convert(settings: ExportTargetConfig, model: Path, target: Path, logs: Path) -> None:
    """Convert a model directory to a GGUF file of the requested type. Raises ConfigError or RunFailed."""
    is_two_steps = settings.quantization in NEEDS_QUANTIZER
    converted = model.with_name("unquantized.gguf") if is_two_steps else target
    kind = "bf16" if is_two_steps else settings.quantization
    run_converter(settings, model, converted, ["--outtype", kind, "--model-name", target.stem], logs / "convert.log")
    if is_two_steps:
        command = [str(find_program(settings, QUANTIZER)), str(converted), str(target), settings.quantization.upper()]
        advice = "Use a llama.cpp build as recent as the checkout, or export.quantization=q8_0"
        _run(QUANTIZER, command, target, logs / "quantize.log", advice)
        converted.unlink()


def run_converter(settings: ExportTargetConfig, model: Path, target: Path, options: Sequence[str], log: Path) -> None:
    """Run the converter on a temporary model directory.

    Raises:
        ConfigError: Its interpreter lacks a package.
        RunFailed: It failed for another reason.
    """
    script = checkout(settings) / CONVERTER
    report = model / "import_error.txt"
    command = [str(script.absolute()), str(model), "--outfile", str(target), *options]
    advice = "If the architecture or the tokenizer is not supported, update the checkout or use export.format=hf"
    try:
        _run(CONVERTER, command, target, log, advice, runner=[interpreter(settings), "-c", RUNNER, str(report)])
    except RunFailed as error:
        if not report.is_file():
            raise
        reason = " ".join(report.read_text(encoding="utf-8").split())[:300]
        problem = (
            f"llama.cpp's converter needs a package that {interpreter(settings)} cannot import ({reason}). Install it"
            " there with pip, or name an interpreter that has the packages of"
            f" {script.parent / 'requirements' / 'requirements-convert_hf_to_gguf.txt'}"
        )
        raise ConfigError(Problem("export.python", problem)) from error


def try_converter(settings: ExportTargetConfig, trial: Path) -> None:
    """Raise ConfigError if the converter lacks a package for the config and tokenizer in a temporary directory.

    It imports some packages only for some tokenizers, so it is tried on the vocabulary. Other failures are left to the
    conversion itself, since they may come from the absence of weights.
    """
    with suppress(RunFailed):
        run_converter(settings, trial, trial / "vocabulary.gguf", ["--vocab-only"], trial / "convert.log")


def log_tail(log: Path) -> str:
    """The last lines of a program's output, indented for an error message."""
    lines = [line for line in log.read_text(encoding="utf-8", errors="replace").splitlines() if line.strip()]
    return "\n".join(f"  {line[:300]}" for line in lines[-NUM_LOG_LINES:])


def _run(name: str, command: Sequence[str], result: Path, log: Path, advice: str, runner: Sequence[str] = ()) -> None:
    # The converter loads some tokenizers with trust_remote_code=True. Offline, it cannot fetch any code.
    env = os.environ | {"HF_HUB_OFFLINE": "1"}
    log.parent.mkdir(exist_ok=True)
    with log.open("w", encoding="utf-8") as output:
        print(shlex.join(command), file=output, flush=True)
        done = subprocess.run(
            [*runner, *command], stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, check=False
        )
    if done.returncode or not result.is_file():
        outcome = f"failed with exit code {done.returncode}" if done.returncode else "wrote no file"
        raise RunFailed(f"llama.cpp's {name} {outcome}. The end of {log}:\n{log_tail(log)}\n{advice}")
