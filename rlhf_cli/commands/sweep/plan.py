"""The runs of a sweep before any of them starts: their command lines, directories and composed configs."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from hydra.core.override_parser.types import Quote, QuotedString

from rlhf_cli.commands.sweep.dirs import name_runs
from rlhf_cli.commands.sweep.results import earlier_rows
from rlhf_cli.commands.sweep.words import Combination, combinations
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import exists
from rlhf_cli.config.compose import Composed, compose_stage
from rlhf_cli.config.owners import key_of
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.launch.places import require_common_run_dir
from rlhf_cli.launch.resume_command import has_timed_run_dir
from rlhf_cli.options.schema import STAGES, RlConfig, StageInfo
from rlhf_cli.runs.directory import default_run_dir
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.policies import SWEEP_NAMES, SWEEP_TABLE


class Run(NamedTuple):
    """number: its place in the sweep, from 1; words: its command line, which ends with its run_dir."""

    number: int
    label: str
    words: list[str]
    run_dir: Path
    composed: Composed


class Plan(NamedTuple):
    """A sweep that is composed but not checked.

    Attributes:
        labels: Of all runs.
        runs: Those whose config can be composed.
        problems: Why the others cannot, by the run's number.
        table: The file for the results.
        records: The files of `sweep_dirs` to write before the first run, with their content.
        has_run_dir: Whether the config of every run names a directory.
        is_timed: Whether the same command would choose other directories next time.
    """

    labels: list[str]
    runs: list[Run]
    problems: dict[int, list[Problem]]
    table: Path
    records: dict[Path, dict[str, str]]
    has_run_dir: bool
    is_timed: bool

    def title(self, run: Run) -> str:
        return f"sweep {run.number}/{len(self.labels)}: {run.label}"


def plan_sweep(stage: str, words: list[str]) -> Plan:
    """Compose every run, first to learn its run_dir and then in its own directory. Nothing is written."""
    runs = dict(enumerate(combinations(words), start=1))
    problems: dict[int, list[Problem]] = {}
    now = datetime.now()  # one time for ${now:...} in all runs, as in Hydra
    default = default_run_dir(stage, "sweep")
    bases: dict[int, Path] = {}
    is_timed = False
    for number, run in runs.items():
        try:
            composed = compose_stage(stage, run.words, now=now, resumes=False)
            if named := composed.config.run_dir:
                require_common_run_dir(composed)
        except ConfigError as error:
            problems[number] = error.problems
        else:
            is_timed |= has_timed_run_dir(composed)
            bases[number] = Path(named).expanduser() if named else default
    first = next(iter(bases.values()), default)
    has_one_base = len(set(bases.values())) == 1
    table = (first if has_one_base else first.parent) / SWEEP_TABLE
    if has_one_base and (keys := _swept_keys(STAGES[stage], table)):
        runs = dict(enumerate(combinations(words, keys), start=1))
    directories, records = _directories(stage, runs, bases, default)
    planned = []
    for number, where in sorted(directories.items()):
        run_words = [*runs[number].words, _run_dir_word(stage, runs[number].words, where)]
        try:
            composed = compose_stage(stage, run_words, where, now=now)
        except ConfigError as error:
            problems[number] = error.problems
        else:
            planned.append(Run(number, runs[number].label, run_words, where, composed))
    _note_equal_runs(planned)
    configs = [run.composed.config for run in planned if not (run.composed.problems or run.composed.unmet)]
    if any(isinstance(config, RlConfig) and config.selection and not config.has_held_out for config in configs):
        notify("sweep", "no prompts are held out, so the settings cannot be ranked; set data.num_held_out=128")
    labels = [run.label for run in runs.values()]
    return Plan(labels, planned, problems, table, records, default not in bases.values(), is_timed)


def _swept_keys(stage: StageInfo, table: Path) -> set[str]:
    """Return the keys that name a sweep's earlier runs, in both spellings. One more value is then named like those."""
    words = [word for row in earlier_rows(table).values() for word in row["run"].split()]
    return {spelled(stage, word).partition("=")[0] for word in words for spelled in (canonical, aliased)}


def _directories(
    stage: str, runs: dict[int, Combination], bases: dict[int, Path], default: Path
) -> tuple[dict[int, Path], dict[Path, dict[str, str]]]:
    """Runs with the same run_dir get subdirectories of it. One whose run_dir differs from all others uses it as is."""
    groups: dict[str, list[int]] = {}
    for number, base in bases.items():
        groups.setdefault(os.path.realpath(base), []).append(number)
    directories: dict[int, Path] = {}
    records: dict[Path, dict[str, str]] = {}
    for numbers in groups.values():
        base = bases[numbers[0]]
        if len(numbers) == 1 and len(runs) > 1 and base != default and not exists(base / SWEEP_NAMES):
            directories[numbers[0]] = base
        else:
            if is_run(base):
                notify(
                    "sweep", f"{base} holds a run, which hides the sweep's runs from reports; consider another run_dir"
                )
            named, records[base / SWEEP_NAMES] = name_runs(STAGES[stage], base, [runs[number] for number in numbers])
            directories |= zip(numbers, named, strict=True)
    return directories, records


def _run_dir_word(stage: str, words: list[str], run_dir: Path) -> str:
    of_stage = f"stages.{stage}.run_dir"  # which a shared argument would not override
    key = of_stage if of_stage in map(key_of, words) else "run_dir"
    text = str(run_dir).replace("${", r"\${")
    return f"++{key}={QuotedString(text, Quote.single).with_quotes()}"


def _note_equal_runs(runs: list[Run]) -> None:
    """A swept value that something else overrides would look like one without an effect."""
    seen: dict[str, Run] = {}
    for run in runs:
        first = seen.setdefault(repr(run.composed.values | {"run_dir": None}), run)
        if first is not run and not run.composed.problems:
            notify("sweep", f"runs {first.number} ({first.label}) and {run.number} ({run.label}) have the same config")
