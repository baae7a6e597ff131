"""Run directories as data. What is damaged or missing is named in `problems`; the rest is read all the same."""

from __future__ import annotations

import fnmatch
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from operator import itemgetter
from pathlib import Path
from typing import Any, Literal, cast

from rlhf_cli.commands.report.images import row_images
from rlhf_cli.commands.report.stored_responses import ResponseIndex, Responses, by_prompt
from rlhf_cli.common.lines import scan_lines
from rlhf_cli.common.notices import COLLAPSE, CORRECTED_REWARD, has_collapsed, stored_notices
from rlhf_cli.common.presence import is_dir, is_file
from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.kept_images import IMAGES
from rlhf_cli.distributed.process import FailureReport, read_failures
from rlhf_cli.errors import DataError, RlhfError, message
from rlhf_cli.options.schema import flatten, public
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.effects import is_among, neutral_options
from rlhf_cli.options.schema.reward import OWN_MOMENTS
from rlhf_cli.options.schema.source_types import type_of
from rlhf_cli.options.schema.stages.info import Panel
from rlhf_cli.reporting.analysis.stored import SOURCE_PREFIX, evaluation_files, numbered_files, step_files
from rlhf_cli.reporting.plots import Row, RunMetrics, as_number
from rlhf_cli.reporting.score_tables import (
    SUMMARY,
    benchmark_tables,
    best_of_n_charts,
    judge_remarks,
    score_remarks,
    score_tables,
)
from rlhf_cli.reporting.tables import Opinion, Table, comparison, opinion, short_names
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.manifest import entries, read_manifest, with_derived_values
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.run_files import read_run_config
from rlhf_cli.store.upgrade import upgrade_annotation, upgrade_metrics

DEPTH = 4  # folders below a named one that are looked into: runs/STAGE/SWEEP/RUN is three
MESSAGE_CHARS = 500

Group = Literal["supervised", "policies", "students", "others"]


@dataclass(frozen=True)
class RunRecord(RunMetrics):
    """config, manifest: {} where there is none; samples: the first ones and the result's, with the step of the policy
    that wrote them; evaluation: the newest one of a reward model; comparison: of an evaluate run; opinion: of people,
    in a run of annotate; cases: the opinion's, in full and with their images; problems: what could not be read;
    failure: the message of the rank that failed first; requested: the config without the values that the run derived.
    """

    path: Path
    manifest: Row
    config: Row
    problems: list[str]
    samples: Sequence[tuple[int, Responses]] = ()
    evaluation: Row = field(default_factory=dict)
    comparison: Table | None = None
    opinion: Opinion | None = None
    failure: str = ""
    cases: Sequence[Row] = ()
    score_summary: Row = field(default_factory=dict)
    requested: Row = field(default_factory=dict)
    accuracy_tables: Sequence[Table] = ()  # of an evaluate run
    reward_names: Mapping[str, str] = field(default_factory=dict)  # of its sources on a page; see reward_names.py

    @property
    def source_titles(self) -> dict[str, str]:
        return super().source_titles | dict(self.reward_names)

    @cached_property
    def responses(self) -> ResponseIndex:
        """Those of a run of generate, evaluate or score. The first use reads them, and may add a problem."""
        index = ResponseIndex(self.path)
        _scan(index.file.path, self.problems, lambda line: bool(index.file.rows(line)), index.add)
        return index

    @cached_property
    def settings(self) -> Row:
        """The config by full key."""
        return dict(flatten(self.config))

    @cached_property
    def defining_options(self) -> Row:
        """The requested options that affect the result, by full key, without the seed."""
        others = [*neutral_options(collect(self.info.config, self.requested)[0]), "train.seed"]
        return {key: value for key, value in flatten(self.requested) if not is_among(key, others)}

    @property
    def algorithm(self) -> str:
        """The stage, or which of its algorithms the run uses, and the parts that the user has replaced."""
        return self.info.qualified(self.info.algorithm(self.settings), self.settings)

    @cached_property
    def panels(self) -> tuple[Panel, ...]:
        """The stage's charts, and one for each other metric that a user's function may have logged."""
        if not self.info.custom_functions(self.settings):
            return self.info.panels
        logged = fnmatch.filter({name for line in self.lines for name in line}, self.info.custom_metrics)
        drawn = {name for panel in self.info.panels for name in panel.training}
        custom = [Panel(name, "value", (name,), (f"eval_{name}",)) for name in sorted(set(logged) - drawn)]
        return (*self.info.panels, *custom)

    @property
    def group(self) -> Group:
        """The runs with which this one shares its table and its charts."""
        if self.info.iterates:
            return "students" if self.info.has_teacher else "policies"
        return "supervised" if self.info.trains else "others"

    @cached_property
    def stored(self) -> StoredRun:
        return StoredRun(self.path, cast(Manifest, self.manifest))

    @property
    def status(self) -> str:
        return str(self.stored.live.status or ("unknown" if self.problems else "not started"))

    @property
    def is_rl(self) -> bool:
        return self.info.iterates

    @property
    def final_metrics(self) -> dict[str, float]:
        """Those that a finished run left in its manifest."""
        metrics = self.manifest.get("metrics")
        numbers = {k: as_number(v) for k, v in metrics.items()} if isinstance(metrics, dict) else {}
        return {k: v for k, v in numbers.items() if v is not None}

    @property
    def earlier_result(self) -> int | None:
        """The iteration of a finished run's model/, if that is not its last one."""
        best = self.final_metrics.get("best_iteration")
        return None if best is None or best == self.final_metrics.get("iterations") else int(best)

    @property
    def num_iterations(self) -> int:
        return int(self.final_metrics.get("iterations", self.lines[-1]["step"] if self.lines else 0))

    @property
    def delivered(self) -> int:
        """The iteration of a finished run's model/."""
        return self.num_iterations if self.earlier_result is None else self.earlier_result

    @property
    def delivers_average(self) -> bool:
        """Whether model/ is the moving average of ppo.ema, which is not evaluated."""
        is_elsewhere = self.earlier_result is not None or is_dir(self.path / "averaged_policy")
        return bool(self.settings.get("ppo.ema")) and not is_elsewhere

    @property
    def model_folder(self) -> str:
        """The folder of the weights that were evaluated, if they were saved."""
        return "last_policy" if self.delivers_average and is_dir(self.path / "last_policy") else "model"

    @property
    def has_weights(self) -> bool:
        folder = self.model_folder
        return is_dir(self.path / folder) and (folder != "model" or self.stored.missing_result is None)

    @property
    def seed(self) -> str:
        """train.seed as a key, whatever the config holds."""
        return repr(self.settings.get("train.seed"))

    @cached_property
    def comparable_from(self) -> int | None:
        """The first step that was evaluated since code was edited or a reward was corrected; None if neither was."""
        edits = [change.get("step") for change in entries(self.manifest, "code_changes")]
        corrections = [notice.step for notice in stored_notices(self.manifest) if notice.subject == CORRECTED_REWARD]
        steps = [step + 1 if step else 0 for step in edits] + [step for step in corrections if step]
        return max(steps, default=None)

    @property
    def has_one_reward(self) -> bool:
        """Whether one reward has scored all evaluations, so that their differences are gains."""
        return self.comparable_from is None

    @property
    def has_gains(self) -> bool:
        """Whether its evaluations measure a gain. If every source has the weight 0, the reward is a constant."""
        options = ("eval.select_by", "environment.factory", "environment.agent")
        is_constant = bool(self.sources) and not any(source.get("weight", 1) for source in self.sources)
        return self.has_one_reward and (not is_constant or any(map(self.settings.get, options)))

    @property
    def normalizes_models(self) -> bool:
        return bool(self.settings.get("reward.normalize")) and self.settings.get("reward.moments") not in OWN_MOMENTS

    @property
    def reward_scale(self) -> str:
        """The scale of its reward models' scores; "" without a reward model."""
        if not any(type_of(source).is_model for source in self.sources):
            return ""
        return "normalized" if self.normalizes_models else "raw"

    @property
    def has_collapsed(self) -> bool:
        return has_collapsed(self.manifest)

    @property
    def collapse_alarms(self) -> list[str]:
        """The signs of collapse that raised an alarm. Only under a learned reward do they rule out a policy."""
        return [notice.name for notice in stored_notices(self.manifest) if notice.name in COLLAPSE]

    @property
    def selection(self) -> str | None:
        """Which policy model/ is, and why."""
        stored = self.manifest.get("selection")
        return f"model/ is {stored.get('reason')}" if isinstance(stored, dict) else None

    @property
    def is_selection_routine(self) -> bool:
        """Whether model/ is known to be the last policy, without a caveat."""
        return bool(option_in(self.manifest, "selection.routine"))

    def last(self, *names: str) -> float | None:
        """That of the model which a finished run has made, and which need not be the last one; else the newest."""
        final = [self.final_metrics[name] for name in names if name in self.final_metrics]
        return next(iter(final or [point.y for point in self.series(*names)[-1:]]), None)


def with_scale(text: str, runs: Iterable[RunRecord]) -> str:
    """Add the scale of the runs' reward models to a caption, since one gain has different numbers on the two scales."""
    scales = " or ".join(sorted({run.reward_scale for run in runs} - {""}))
    return f"{text}; reward models on their {scales} scale" if scales else text


def find_runs(places: Sequence[Path]) -> list[Path]:
    """Every run directory that is named or lies below a named folder, resolved, each once.

    Raises DataError for what does not exist and for a folder without a run.
    """
    found: list[Path] = []
    for place in places:
        if not is_dir(place):
            raise DataError(f"{place}: no such directory; give run directories, or a directory that contains some")
        below = [path.resolve() for path in _runs_below(place, DEPTH)]
        if not below:
            raise DataError(
                f"{place} holds no run (no manifest.json of `rlhf` in or below it);"
                " give run directories, or a directory that contains some"
            )
        found += below
    return list(dict.fromkeys(found))


def _runs_below(place: Path, depth: int) -> Iterator[Path]:
    """Links are followed; one that leads back ends at the depth."""
    try:
        if is_run(place):
            yield place  # what lies in a run belongs to it
        elif depth:
            for folder in sorted(p for p in place.iterdir() if p.is_dir() and not p.name.startswith(".")):
                yield from _runs_below(folder, depth - 1)
    except OSError:
        return  # a folder of somebody else


def by_start(paths: Iterable[Path]) -> list[Path]:
    """The runs in the order in which they were started; those without a known start come last."""
    return sorted(paths, key=lambda path: str(manifest_of(path, []).get("started") or "~"))


def read_runs(paths: Sequence[Path]) -> list[RunRecord]:
    """Read the runs, in the order of `by_start`."""
    paths = by_start(paths)
    return list(map(read_run, paths, short_names(paths), strict=True))


def read_settings(path: Path, name: str) -> RunRecord:
    """Read only a run's manifest and config. Never raises for what lies in the directory."""
    problems: list[str] = []
    manifest = manifest_of(path, problems)
    config: Row = attempt(
        lambda: public(read_run_config(path)), {}, path / "config.yaml", problems, "; no settings are shown"
    )
    reward = config.get("reward")
    return RunRecord(
        name=name,
        stage=str(manifest.get("stage") or config.get("stage") or "unknown"),
        lines=[],
        sources=entries(reward, "sources") if isinstance(reward, dict) else [],
        path=path,
        manifest=manifest,
        config=with_derived_values(config, manifest),
        requested=config,
        problems=problems,
    )


def read_run(path: Path, name: str) -> RunRecord:
    """Never raises for what lies in the directory."""
    run = read_settings(path, name)
    manifest = run.manifest
    problems = run.problems

    def content[T](file: Path, parse: Callable[[Row], T], default: T) -> T:
        """What `parse` makes of a JSON file; `default` where it is missing or damaged."""
        read = lambda: parse(_mapping(json.loads(file.read_text("utf-8"))))
        return attempt(read, default, file, problems) if is_file(file) else default

    # Of ppo and raft the responses to held-out prompts, of sft and dpo those at evaluations.
    files = list((evaluation_files(path) or step_files(path)).items())
    evaluations = numbered_files(path / "evaluation", r"step_([0-9]+)\.json")
    of_model = run.final_metrics.get("best_step", run.final_metrics.get("best_iteration"))
    delivered = files[-1:] if of_model is None else [file for file in files if file[0] == of_model]
    ends = dict.fromkeys([*files[:1], *delivered])
    evaluation = evaluations.get(-1 if of_model is None else int(of_model)) or next(
        reversed(evaluations.values()), None
    )

    def annotated(annotation: Row) -> tuple[Opinion | None, list[Row]]:
        cases = annotation.get("disagreements", [])
        return opinion(upgrade_annotation(annotation)), [case | {IMAGES: row_images(case, path)} for case in cases]

    unannotated: tuple[Opinion | None, list[Row]] = (None, [])
    of_raters, cases = content(path / "annotation.json", annotated, unannotated)
    failures: list[FailureReport] = []
    if manifest.get("status") != "complete":
        failures = attempt(lambda: read_failures(path), [], path / "logs", problems)
    of_rank = f"rank {failures[0].rank}: {message(str(failures[0].message), MESSAGE_CHARS)}" if failures else ""
    compared = content(path / "evaluation.json", lambda e: comparison(e, f"{name}: policies compared"), None)
    return replace(
        run,
        lines=_read_metrics(path / "metrics.jsonl", problems),
        samples=[(step, read_samples(file, path, problems)) for step, file in ends],
        evaluation=content(evaluation, lambda found: found, {}) if evaluation else {},
        comparison=compared,
        accuracy_tables=content(path / "evaluation.json", benchmark_tables, []) if compared else [],
        opinion=of_raters,
        cases=cases,
        score_summary=content(path / SUMMARY, _checked_summary, {}),
        failure=message(manifest.get("failure") or "") or of_rank,
    )


def has_step(row: Row) -> bool:
    return type(row.get("step")) is int and as_number(row["step"]) is not None


def _has_response(row: Row) -> bool:
    return isinstance(row.get("response"), str | list)


def _read_metrics(file: Path, problems: list[str]) -> list[Row]:
    lines: list[Row] = []

    def add(_: int, row: Row) -> None:
        lines.append({sys.intern(name): value for name, value in upgrade_metrics(row).items()})  # each name once

    _scan(file, problems, has_step, add)
    return sorted(lines, key=itemgetter("step"))


def read_samples(file: Path, run_dir: Path, problems: list[str]) -> Responses:
    """Read the first response to each prompt of an evaluation, with the mean gain and source scores of all of them."""
    groups: list[list[Row]] = []

    def add(_: int, row: Row) -> None:
        if groups and row.get("sample"):
            groups[-1].append({name: row[name] for name in _averaged(row)})
        else:
            groups.append([row])

    _scan(file, problems, lambda row: isinstance(row.get("prompt"), str) and _has_response(row), add)
    return by_prompt(map(_with_means, groups), run_dir)


def _averaged(row: Row) -> list[str]:
    return [name for name in row if name == "gain" or name.startswith(SOURCE_PREFIX)]


def _with_means(rows: Sequence[Row]) -> Row:
    names = _averaged(rows[0])
    return rows[0] | {name: as_number(mean_of(as_number(row.get(name)) for row in rows).mean) for name in names}


def _checked_summary(summary: Row) -> Row:
    """Raise now what showing a corrupt summary of `rlhf score` would raise later."""
    score_tables(summary)
    best_of_n_charts(summary, 0, "")
    list(score_remarks(summary))
    judge_remarks(summary)
    return summary


def manifest_of(path: Path, problems: list[str]) -> Row:
    """{} for one that is missing or damaged, which is added to the problems."""
    return attempt(lambda: dict(read_manifest(path)), {}, path / "manifest.json", problems)


def attempt[T](read: Callable[[], T], default: T, path: Path, problems: list[str], effect: str = "") -> T:
    """What `read` returns, or `default` when it fails, which is added to the problems. effect: what the page lacks."""
    try:
        return read()
    except RlhfError as error:  # names the file itself
        text = str(error)
    except (OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
        text = f"{path} cannot be read ({getattr(error, 'strerror', None) or error})"
    problem = message(" ".join(text.split()), MESSAGE_CHARS) + effect
    if problem not in problems:  # several sections may read the same file
        problems.append(problem)
    return default


def _mapping(value: Any) -> Row:
    if not isinstance(value, dict):
        raise ValueError("not a mapping")
    return value


def _scan(path: Path, problems: list[str], is_whole: Callable[[Row], bool], add: Callable[[int, Row], None]) -> None:
    """Pass the offset and the row of each whole line to `add`. The file may be missing, as in a new run."""
    damaged = []

    def read() -> None:
        for number, offset, row in scan_lines(path):
            if row is not None and is_whole(row):
                add(offset, row)
            else:
                damaged.append(number)

    if is_file(path):
        attempt(read, None, path, problems)
    if damaged:
        what = "line is" if len(damaged) == 1 else "lines are"
        problems.append(f"{path}:{damaged[0]} is corrupt; {len(damaged)} {what} skipped")
