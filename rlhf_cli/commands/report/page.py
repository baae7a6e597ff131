"""The page of `rlhf report`: collects its sections, which page.html lays out."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined, Template
from markupsafe import Markup

from rlhf_cli import __version__
from rlhf_cli.commands.report.chain import draw_chain, make_chain
from rlhf_cli.commands.report.comparison import comparison_blocks
from rlhf_cli.commands.report.curves import chart_groups
from rlhf_cli.commands.report.gains import gain_charts
from rlhf_cli.commands.report.images import Thumbnails
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.ranking import labeled_settings, rank_settings
from rlhf_cli.commands.report.recommendation import recommend
from rlhf_cli.commands.report.responses import answers, compare_responses
from rlhf_cli.commands.report.results import (
    duration,
    phases,
    provenance,
    results,
    time_and_memory,
    utc_words,
    without_empty_columns,
)
from rlhf_cli.commands.report.reward_names import with_reward_names
from rlhf_cli.commands.report.rivals import cross_checked
from rlhf_cli.commands.report.runs import RunRecord, find_runs, read_runs
from rlhf_cli.commands.report.settings import automatic_values, differences, settings
from rlhf_cli.commands.report.svg import as_svg
from rlhf_cli.common.files import write_text
from rlhf_cli.common.notices import RESULT, WARNING, stored_notices
from rlhf_cli.errors import DataError, require_local, visible
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.reward import unique_names
from rlhf_cli.reporting import conversation, plots
from rlhf_cli.reporting.analysis.stored import stored_prompt
from rlhf_cli.reporting.score_tables import judge_remarks, score_remarks
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.history import history_of
from rlhf_cli.store.manifest import utc_now

FIGURE_NAME_CHARS = 80


def write_report(places: Sequence[Path], out: Path, figures: Path | None = None) -> list[RunRecord]:
    """One page of all runs that are named or lie below what is named. Returns these runs.

    figures: a directory that also gets the charts as files.
    Raises DataError when there is no run, or when a file cannot be written.
    """
    require_local("out", out)
    require_local("figures", figures)
    if out.suffix not in (".html", ".htm"):
        raise DataError(f"out={out}: the report is an HTML page; use a name that ends in .html")
    runs = read_runs(find_runs(places))
    document = render(runs, figures)
    try:
        write_text(out, document)
    except OSError as error:
        raise DataError(f"out={out} cannot be written ({error.strerror}); choose another path") from None
    return runs


def render(runs: Sequence[RunRecord], figures: Path | None = None) -> str:
    """The HTML document. Its charts are also written to `figures`, if that is given."""
    from rlhf_cli.commands.report.findings import finding_tables  # other commands do not wait for numpy

    runs = with_reward_names(runs)
    times = {run.name: seconds for run in runs if (seconds := phases(run))}
    outdated = Outdated()
    legend = Legend(runs)  # this and the sections below may add problems
    generated = answers(runs)
    findings = finding_tables(runs)
    gains, gain_remarks = gain_charts(runs, outdated, legend)
    curves = chart_groups(runs, legend)
    policies = [run for run in runs if run.group == "policies"]
    ranking = cross_checked(rank_settings(labeled_settings(policies)), runs, outdated)
    blocks = comparison_blocks(ranking, policies, legend)
    chain = make_chain(runs, outdated)
    recommendations, limits = recommend(runs, ranking, chain, outdated)
    if figures is not None:
        others = [(block.heading, chart) for block in blocks for chart in block.charts]
        others += [(group.heading, chart) for group in curves for chart in group.charts]
        _write_figures([*(("", chart) for chart in gains), *others], figures)
    document = _template().render(
        title=f"rlhf report: {runs[0].name if len(runs) == 1 else f'{len(runs)} runs'}",
        version=__version__,
        now=utc_words(utc_now()),
        problems=list(_problems(runs)),
        legend=legend,
        recommendations=recommendations,
        limits=limits,
        blocks=blocks,
        winners=ranking.winners if ranking else [],
        chain=draw_chain(chain),
        results=results(runs),
        notes=_notes(runs, outdated),
        opinions=[(run.name, run.opinion, run.cases) for run in runs if run.opinion is not None],
        findings=findings,
        gains=gains,
        gain_remarks=gain_remarks,
        curves=curves,
        comparisons=[*compare_responses([run for run in runs if run.samples]), *generated],
        thumbnails=Thumbnails(),
        phases=times,
        longest=max((sum(seconds.values()) for seconds in times.values()), default=0.0),
        time=time_and_memory(runs),
        duration=duration,
        settings=[settings(command, group) for command, group in _by_command(runs)],
        automatic=list(filter(None, map(automatic_values, runs))),
        provenance=provenance(runs),
        as_number=plots.as_number,
        as_svg=as_svg,
        conversation=conversation,
        stored_prompt=stored_prompt,
        without_empty_columns=without_empty_columns,
    )
    return document.strip() + "\n"


def _write_figures(charts: Sequence[tuple[str, plots.Chart]], folder: Path) -> None:
    """Write each chart, given with the heading of its group, under its title. Raises DataError if that fails."""
    titles = (f"{heading} {chart.title}".lower() for heading, chart in charts)
    names = ["_".join(re.findall(r"\w+", title, re.ASCII))[:FIGURE_NAME_CHARS] for title in titles]
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, (_, chart) in zip(unique_names([None] * len(names), names), charts, strict=True):
            plots.write_png(chart, folder / f"{name}.png")
    except OSError as error:
        raise DataError(f"figures={folder} cannot be written ({error.strerror}); choose another directory") from None


def _problems(runs: Sequence[RunRecord]) -> Iterator[tuple[str, str]]:
    """Yield the unreadable files and the failures, each with the name of its run."""
    for run in runs:
        for problem in run.problems:
            yield run.name, problem
        if run.failure:
            yield run.name, f"failed with: {run.failure}"


def _notes(runs: Sequence[RunRecord], outdated: Outdated) -> dict[str, list[str]]:
    """Return the sentences that accompany the results, by heading."""

    def of_each_run(describe: Callable[[RunRecord], Iterable[str]]) -> list[str]:
        return [f"{run.name}: {text}" for run in runs for text in describe(run)]

    rl = [run for run in runs if run.is_rl]
    return {
        "Outdated": of_each_run(lambda run: outdated.reasons(run.path)),
        "Changes during training": of_each_run(lambda run: (change.text for change in history_of(run.manifest))),
        "Probes": of_each_run(lambda run: score_remarks(run.score_summary)),
        "Judges": of_each_run(lambda run: judge_remarks(run.score_summary)),
        "Saved policies": [f"{run.name}: {run.selection}" for run in rl if run.selection],
        "Reward models": [f"{run.name}: {text}" for run in runs if (text := _verdict(run))],
        "Not comparable": differences(rl),
        "Warnings that affect the result": [text for run in runs for text in describe_notices(run, RESULT)],
        "Other warnings": [text for run in runs for text in describe_notices(run, WARNING)],
    }


def _by_command(runs: Sequence[RunRecord]) -> Iterator[tuple[str, list[RunRecord]]]:
    """Group the runs that have a config by their command."""
    for command in STAGES:
        if group := [run for run in runs if _command(run) == command and run.config]:
            yield command, group


def _template() -> Template:
    environment = Environment(
        loader=PackageLoader("rlhf_cli.commands.report", "."),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=_shown,
    )
    return environment.get_template("page.html")


def _shown(value: object) -> object:
    """Everything that the template writes: control characters made visible, – for what is not known."""
    if isinstance(value, Markup):
        return value
    return "–" if value is None else visible(str(value))


def _command(run: RunRecord) -> str:
    algorithm = run.info.algorithm(run.settings)
    return algorithm if algorithm in STAGES else run.stage


def _verdict(run: RunRecord) -> object:
    return option_in(run.manifest, "reward.verdict.text") if run.info.trains else None


def describe_notices(run: RunRecord, severity: str) -> list[str]:
    """Describe a run's notices of one severity."""
    notices = stored_notices(run.manifest)
    return [f"{run.name}: {notice.details}" for notice in notices if notice.kind.severity == severity]
