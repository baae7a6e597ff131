"""The section on what each run's reward favors, and on what has changed in its responses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.reporting.analysis.findings import FINDINGS, Analysis, Finding, analyze_run, read_findings
from rlhf_cli.reporting.analysis.summary import (
    describe_basis,
    describe_change,
    describe_effect,
    describe_filters,
    describe_source,
    verb,
)


class FindingRow(NamedTuple):
    name: str
    reward: str | None
    change: str
    rule: str | None
    examples: list[str]


class FindingTable(NamedTuple):
    caption: str
    rows: list[FindingRow]


def finding_tables(runs: Sequence[RunRecord]) -> list[tuple[str, list[FindingTable]]]:
    """The tables of each run that has findings. A failure is added to the run's problems."""
    found = []
    for run in runs:
        try:
            tables = [
                table for analysis in _analyses(run) for table in _tables(analysis, run.source_titles) if table.rows
            ]
        except Exception as error:  # the rest of the page is still of use
            run.problems.append(f"{run.path}: {FINDINGS} or the stored responses cannot be analyzed ({error!r})")
            continue
        if tables:
            found.append((run.name, tables))
    return found


def _analyses(run: RunRecord) -> list[Analysis]:
    """Those that a finished run has stored. Any other RL run is analyzed now."""
    stored = read_findings(run.path) if run.status == "complete" else []
    return stored or (analyze_run(run.path) if run.is_rl else [])


def _tables(analysis: Analysis, titles: Mapping[str, str]) -> list[FindingTable]:
    note = f". {describe_filters(analysis)}" if analysis.filters else ""
    caption = f"Changed from {analysis.before} to {analysis.after}{note}"
    changed = FindingTable(caption, list(map(_row, analysis.changed)))
    if not analysis.favored:
        return [changed]
    favored = [_row(replace(each, source=titles.get(str(each.source), each.source))) for each in analysis.favored]
    return [FindingTable(f"Favored and penalized: {describe_basis(analysis)}{note}", favored), changed]


def _row(finding: Finding) -> FindingRow:
    reward = None
    if finding.source is not None:
        explained = f"{finding.explained:.0%} of its variance"
        reward = f"{describe_source(finding)} {verb(finding)} it: {describe_effect(finding)}, {explained}"
    return FindingRow(finding.name, reward, describe_change(finding), finding.rule, list(finding.examples))
