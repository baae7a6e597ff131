"""Findings in words, for the terminal, the report and the model card."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from rlhf_cli.common.notices import notify
from rlhf_cli.reporting.analysis.advice import rules_override
from rlhf_cli.reporting.analysis.findings import FINDINGS, Analysis, Finding, write_findings

NUM_FAVORED = 3  # in a summary, of each source
NUM_CHANGED = 3  # in a summary, of each kind
CLAUSES = ("starts ", "ends ", "is only ")  # the names of these traits are not nouns
COMPARISONS = {
    "groups": "within groups",
    "prompts": "among the responses to each prompt",
    "iterations": "across prompts, so a finding may reflect the prompt",
}


def record_findings(run_dir: Path, analyze: Callable[[], Sequence[Analysis]]) -> Sequence[Analysis]:
    """Analyze a run, and store and return its findings. Any failure is only a warning."""
    try:
        (run_dir / FINDINGS).unlink(missing_ok=True)  # of the run before it was extended
        analyses = analyze()
        if analyses:
            write_findings(run_dir, analyses)
        return analyses
    except Exception as error:  # the run's results are worth more than their analysis
        notify("write_failed", f"could not analyze the responses: {error!r}", subject=FINDINGS)
        return []


def brief_lines(analysis: Analysis, width: int) -> Iterator[str]:
    """Closing lines: each source's strongest finding, without rates, and one override if that needs no wrapping."""
    favored = strongest(analysis.favored, 1)
    yield from (f"finding: {describe_preference(finding)}" for finding in favored)
    first = next((finding for finding in favored if finding.rule), None)
    if first and 0 < len(override := rules_override([*analysis.rules, str(first.rule)])) <= width:
        yield f"rule for a new run, if this is unwanted: {_as_noun(first.name)}\n{override}"


def summary_lines(analysis: Analysis) -> Iterator[str]:
    favored = strongest(analysis.favored, NUM_FAVORED)
    if favored:
        yield f"\nWhat the reward teaches ({describe_basis(analysis)}). A sound reward favors some traits too."
    for finding in favored:
        yield f"  {describe_preference(finding)}: {describe_effect(finding)}; {describe_change(finding)}"
        yield from (f"      example: {' '.join(example.split())}" for example in finding.examples[:1])
        if finding.rule:
            yield f"      rule:    {finding.rule}  # matches {finding.after:.0%} of the last responses"
        elif finding.objection:
            yield f"      no rule: {finding.objection}"
    if rule := next((finding.rule for finding in favored if finding.rule), None):
        override = rules_override([*analysis.rules, rule])
        yield "  If a trait is unwanted, add its rule " + (f"in a new run: {override}" if override else "to a new run.")
    named = {finding.name for finding in favored}
    changed = _first_of_each([f for f in analysis.changed if f.name not in named], lambda f: f.kind, NUM_CHANGED)
    if changed:
        yield f"\n{'Also changed' if favored else 'Changed'} from {analysis.before} to {analysis.after}:"
    for finding in changed:
        yield f"  {finding.name}: {describe_change(finding)}"
    if analysis.filters and (favored or changed):
        yield f"  {describe_filters(analysis)}"


def publishable(analysis: Analysis, count: int) -> list[Finding]:
    """The strongest favored features and lengths of each source. Phrases could quote private data."""
    return strongest([finding for finding in analysis.favored if finding.kind != "phrase"], count)


def strongest(favored: Sequence[Finding], count: int) -> list[Finding]:
    """The first findings of each source."""
    return _first_of_each(favored, lambda finding: finding.source, count)


def describe_basis(analysis: Analysis) -> str:
    assert analysis.comparison is not None
    compared = f"{analysis.num_responses:,} distinct responses, compared {COMPARISONS[analysis.comparison]}"
    return f"{compared}; {analysis.before} → {analysis.after}"


def describe_filters(analysis: Analysis) -> str:
    """A caveat for the rates and means; empty if no responses were replaced."""
    if not analysis.filters:
        return ""
    filters = " and ".join(analysis.filters)
    return f"Rates and means omit the responses replaced by {filters}; those of the policy can be very different."


def describe_preference(finding: Finding) -> str:
    return f'the reward "{finding.source}"{_describe_weight(finding)} {verb(finding)} {_as_noun(finding.name)}'


def _as_noun(name: str) -> str:
    return f"a response that {name}" if name.startswith(CLAUSES) else name


def describe_source(finding: Finding) -> str:
    return f"{finding.source}{_describe_weight(finding)}"


def _describe_weight(finding: Finding) -> str:
    if finding.weight == 0:
        return " (weight 0, not trained on)"
    return "" if finding.weight == 1 else f" (weight {finding.weight:g})"


def verb(finding: Finding) -> str:
    return "favors" if finding.z > 0 else "penalizes"


def describe_effect(finding: Finding) -> str:
    return f"score {finding.effect:+.2g}" + (" each" if finding.kind == "feature" and finding.unit == "mean" else "")


def describe_change(finding: Finding) -> str:
    if finding.unit == "rate":
        return f"{finding.before:.0%} → {finding.after:.0%} of responses"
    if finding.kind == "length":
        return f"mean {finding.before:,.0f} → {finding.after:,.0f}" + (" characters" if finding.source else "")
    return f"mean {finding.before:,.1f} → {finding.after:,.1f}"


def _first_of_each(findings: Sequence[Finding], key: Callable[[Finding], object], count: int) -> list[Finding]:
    seen = Counter[object]()
    chosen = []
    for finding in findings:
        seen[key(finding)] += 1
        if seen[key(finding)] <= count:
            chosen.append(finding)
    return chosen
