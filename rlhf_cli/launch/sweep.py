"""`-m optim.lr=1e-5,3e-5`: a run for every combination of values, and a table of their results."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from rlhf_cli.artifacts import read_manifest
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.run_dir import default_run_dir
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, ConfigError, Problem, RlhfError, masked, tell
from rlhf_cli.files import write_rows
from rlhf_cli.launch import job
from rlhf_cli.schema import STAGES, StageInfo

LONGEST_NAME = 200  # bytes; file systems take 255
TABLE_METRICS = ("eval_reward", "objective/kl", "eval_loss", "loss", "eval_accuracy", "eval_perplexity")


def run_sweep(stage: str, words: list[str]) -> int:
    """Run every combination. A failed run does not stop the others; the exit code is that of the worst.

    All combinations are checked before the first one starts. The table is also written to sweep.jsonl.
    """
    named = [word.removeprefix("run_dir=") for word in words if word.startswith("run_dir=")]
    runs = split([word for word in words if not word.startswith("run_dir=")])
    problems: dict[Problem, None] = {}  # each once, in order
    for run_words in runs:
        try:
            job.checked(compose_stage(stage, run_words))
        except ConfigError as error:
            problems |= dict.fromkeys(error.problems)
    if problems:
        raise ConfigError(list(problems))
    base = Path(named[0]) if named else default_run_dir(stage, "sweep")
    swept = [i for i, values in enumerate(zip(*runs, strict=True)) if len(set(values)) > 1]
    labels = [masked(" ".join(run_words[i] for i in swept)) for run_words in runs]
    directories = _directories(STAGES[stage], base, [[run_words[i] for i in swept] for run_words in runs])
    rows: list[dict[str, Any]] = []
    for number, (run_words, label, where) in enumerate(zip(runs, labels, directories, strict=True), start=1):
        tell(f"sweep {number}/{len(runs)}: {label}")
        try:
            code = job.run(stage, run_words, where).exit_code
        except RlhfError as error:
            tell(f"error: {error}")
            code = error.exit_code
        metrics = read_manifest(where).get("metrics") or {}
        numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
        rows.append({"run": label, "run_dir": str(where), "exit_code": code, "metrics": numbers})
        write_rows(base / "sweep.jsonl", rows)
        if code > 128:
            return code
    for line in table(rows):  # each a message, whose length has a limit
        tell(line)
    return EXIT_FAILED if any(row["exit_code"] for row in rows) else EXIT_DONE


def preview_sweep(stage: str, words: list[str], preview: Callable[[str, list[str]], int]) -> int:
    """Apply --dry-run, --cfg or --info to every combination, and start none. Returns the worst exit code."""
    return max(preview(stage, run_words) for run_words in split(words))


def _directories(stage: StageInfo, base: Path, runs: list[list[str]]) -> list[Path]:
    """The run directories of a sweep, from each run's swept words.

    They say grpo.* or ppo.* as the user does, but a run that was started under the other spelling keeps its directory.
    """

    def named(spelled: Callable[[StageInfo, str], str]) -> list[Path]:
        names = [_directory_name([spelled(stage, word) for word in words]) for words in runs]
        return [
            base / (name if name and names.count(name) == 1 else f"{name or 'run'}_{number}")
            for number, name in enumerate(names, start=1)
        ]

    uses_alias = any(canonical(stage, word) != word for words in runs for word in words)
    spellings = (aliased, canonical) if uses_alias else (canonical, aliased)
    pairs = zip(*map(named, spellings), strict=True)
    return [other if other.exists() and not own.exists() else own for own, other in pairs]


def _directory_name(swept: list[str]) -> str:
    label = masked(" ".join(swept))
    return re.sub(r"[^\w.=-]+", "_", label).encode()[:LONGEST_NAME].decode(errors="ignore")


def split(words: list[str]) -> list[list[str]]:
    """Every combination of the swept values, each as the words of one run. Other words stay as they are."""
    parser = OverridesParser.create()
    fixed, swept = [], []
    for word in words:
        try:
            override = parser.parse_override(word)
            is_swept = override.is_sweep_override() and not word.startswith("conf=")
        except HydraException:  # row_format={a} {b}, say, is checked later
            is_swept = False
        if is_swept:
            swept.append([f"{override.key_or_group}={value}" for value in override.sweep_string_iterator()])
        else:
            fixed.append(word)
    return [[*fixed, *combination] for combination in itertools.product(*swept)]


def table(rows: list[dict[str, Any]]) -> list[str]:
    """A line for each run, with the metrics that some run has; before them their names."""
    names = [name for name in TABLE_METRICS if any(name in row["metrics"] for row in rows)]
    width = max(len(row["run"]) for row in rows)
    lines = [" ".join([f"{'run':<{width}}", *(f"{name:>16}" for name in names), "  exit"])]
    for row in rows:
        cells = [f"{row['metrics'][name]:>16.4f}" if name in row["metrics"] else f"{'-':>16}" for name in names]
        lines.append(" ".join([f"{row['run']:<{width}}", *cells, f"{row['exit_code']:>6}"]))
    return lines
