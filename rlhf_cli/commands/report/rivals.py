"""Check the leader of a ranking against the rewards that did not rank it."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence

from rlhf_cli.commands.report.evaluated import Measure, evaluated_gains, evaluated_scores
from rlhf_cli.commands.report.ranking import RankedGroup, Ranking, Setting, comparison_limits, is_positive, paired_lead
from rlhf_cli.commands.report.reward_names import measure_title
from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.reporting.tables import with_interval
from rlhf_cli.runs.outdated import Outdated

UNLESS_LOWER = " (where lower may be better)"
# By the conditions of each measure: the measure, and the setting with its scores in place of its gains.
Measured = Mapping[Hashable, tuple[Measure, Setting]]


def cross_checked(ranking: Ranking | None, runs: Sequence[RunRecord], outdated: Outdated) -> Ranking | None:
    """Name no winner that another reward puts clearly behind a stable rival, or behind its own start.

    Args:
        runs: Their evaluations are read.
    """
    return ranking and ranking._replace(groups=[_checked(group, runs, outdated) for group in ranking.groups])


def _checked(group: RankedGroup, runs: Sequence[RunRecord], outdated: Outdated) -> RankedGroup:
    best, *others = group.settings
    assert best.gain is not None
    if not (others and best.is_sound and best.gain.mean > 0):
        return group

    def falls(setting: Setting) -> list[str]:
        gains = evaluated_gains(setting.best_run, runs, outdated)
        return [_named(each.name, each.is_higher_better) for each in gains if each.has_fallen]

    own = _measured(best, runs, outdated)
    rivals = [other for other in others if other.is_sound]
    leads = {rival: list(_leads(_measured(rival, runs, outdated), own)) for rival in rivals if own}
    ahead = [rival for rival in leads if leads[rival]]
    objections = [f"{rival.label} leads it by {' and '.join(leads[rival])}" for rival in ahead]
    if fallen := falls(best):
        objections.append(f"it is clearly below its initial policy in {', '.join(fallen)}")
    if not objections:
        return group
    gain = f"{best.label} gains {with_interval(best.gain)} in {measure_title(best.runs[0], group.conditions.measure)}"
    verdict = f"No winner: the rewards disagree. {gain}, but {'; '.join(objections)}."
    candidates = (rival for rival in ahead or rivals if is_positive(rival.gain) and not falls(rival))
    return group._replace(
        verdict=f"{verdict} {comparison_limits(group.settings)}",
        winner=None,
        is_disputed=True,
        alternative=next(candidates, None),
    )


def _measured(setting: Setting, runs: Sequence[RunRecord], outdated: Outdated) -> Measured:
    measured: dict[Hashable, tuple[Measure, Setting]] = {}
    for run in (run for run in setting.runs if run.seed in setting.gains):
        for measure, scores in evaluated_scores(run, runs, outdated).items():
            if scores:
                _, scored = measured.setdefault(measure.conditions, (measure, Setting(setting.label, setting.runs)))
                scored.gains[run.seed] = scores
    return measured


def _leads(rival: Measured, best: Measured) -> Iterator[str]:
    """Describe each clear lead of a rival."""
    for conditions, (measure, scored) in rival.items():
        lead = paired_lead(scored, best[conditions][1]) if conditions in best else None
        if lead is not None and is_positive(lead):
            yield f"{with_interval(lead)} in {_named(measure.name, measure.is_higher_better)}"


def _named(name: str, is_higher_better: bool) -> str:
    return name if is_higher_better else name + UNLESS_LOWER
