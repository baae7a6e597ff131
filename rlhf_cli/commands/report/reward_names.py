"""One name for each reward on a page. Runs call an unnamed source by its type, such as `model`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from rlhf_cli.commands.report.conditions import Source, reward_sources
from rlhf_cli.commands.report.runs import RunRecord, attempt
from rlhf_cli.reporting.plots import Row
from rlhf_cli.reporting.tables import NAMES, REWARD, Table, measure_name, short_names


def with_reward_names(runs: Sequence[RunRecord]) -> list[RunRecord]:
    """Give an unnamed source the name that another run has for it. Failing that, a model is named by its path."""
    sources = [_sources(run) for run in runs]
    every = [pair for of_run in sources for pair in of_run.values()]
    paths = {source.scorer: _model_path(options) for source, options in every if source.scale}
    distinct = list(dict.fromkeys(paths.values()))
    short = dict(zip(distinct, short_names(distinct), strict=True))
    names = {scorer: short[path] for scorer, path in paths.items()}
    names |= {source.scorer: source.label for source, options in reversed(every) if options.get("name")}
    return [_renamed(run, of_run, names) for run, of_run in zip(runs, sources, strict=True)]


def measure_title(run: RunRecord, measure: str) -> str:
    """`measure_name`, with the name of the source if the measure is only one."""
    if measure.startswith(f"{REWARD}/"):
        return run.reward_names.get(measure_name(measure), measure_name(measure))
    weights = {name: source.get("weight", 1) for name, source in zip(run.reward_names, run.sources, strict=False)}
    weighted = [name for name, weight in weights.items() if weight]
    has_other_terms = any(map(run.settings.get, ("environment.factory", "environment.agent")))
    if len(weighted) != 1 or weights[weighted[0]] != 1 or has_other_terms:
        return measure_name(measure)
    return measure_name(measure).replace(REWARD, run.reward_names[weighted[0]], 1)


def _sources(run: RunRecord) -> dict[str, tuple[Source, Row]]:
    """Each source with its options; none if they are corrupt, which the sections that need them report."""
    unknown: dict[str, Source] = {}
    found = attempt(partial(reward_sources, run), unknown, run.path, [])
    return {name: (source, options) for (name, source), options in zip(found.items(), run.sources, strict=False)}


def _model_path(options: Row) -> Path:
    """The folder `model` of a run stands for the run."""
    path = Path(str(options.get("path")))
    return path.parent if path.name == "model" and path.parent.name else path


def _renamed(run: RunRecord, sources: Mapping[str, tuple[Source, Row]], names: Mapping[str, str]) -> RunRecord:
    """A name that the user gave stays, as do those of a run's sources that would become equal."""
    wanted = {
        name: source.label if options.get("name") else names.get(source.scorer, source.label)
        for name, (source, options) in sources.items()
    }
    counts = Counter(wanted.values())
    chosen = {name: title if counts[title] == 1 else sources[name][0].label for name, title in wanted.items()}
    run = replace(run, reward_names=chosen)
    return replace(run, comparison=run.comparison and _retitled(run.comparison, run))


def _retitled(table: Table, run: RunRecord) -> Table:
    """Rename the measures in the table of an evaluation: its rows, or its columns if it has a row for each policy."""
    titles = {REWARD: measure_title(run, REWARD), **run.reward_names}

    def title(measure: str) -> str:
        return re.sub(r"(?:^|(?<= in | by | of ))\S+$", lambda name: titles.get(name[0], name[0]), measure)

    if NAMES["length"] in table.head:  # every evaluation measures it
        return table._replace(head=[title(measure) for measure in table.head])
    return table._replace(rows=[[title(str(row[0])), *row[1:]] for row in table.rows])
