"""Check the leader of a ranking against the rewards that did not rank it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import product

from rlhf_cli.commands.report.evaluated import EvaluatedGain, Measure, evaluated_gains, evaluated_scores
from rlhf_cli.commands.report.ranking import RankedGroup, Ranking, Setting, comparison_limits, is_positive, paired_lead
from rlhf_cli.commands.report.reward_names import measure_title
from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.common.stats.means import Mean
from rlhf_cli.reporting.tables import with_interval
from rlhf_cli.runs.outdated import Outdated

UNLESS_LOWER = " (where lower may be better)"
# Each measure, and the setting with its scores in place of its gains. Two evaluations may have the same measure.
Measured = Sequence[tuple[Measure, Setting]]


def cross_checked(ranking: Ranking | None, runs: Sequence[RunRecord], outdated: Outdated) -> Ranking | None:
    """Name no winner that another reward puts clearly behind a stable rival, or behind its own start.

    A winner that such a reward cannot separate from them is not clear.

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
    measured = {rival: _measured(rival, runs, outdated) for rival in rivals if own}
    leads = {rival: _clear_leads(theirs, own) for rival, theirs in measured.items()}
    ahead = [rival for rival in leads if leads[rival]]
    objections = [f"{rival.label} leads it by {leads[rival]}" for rival in ahead]
    if fallen := falls(best):
        objections.append(f"it is clearly below its initial policy in {', '.join(fallen)}")
    gain = f"{best.label} gains {with_interval(best.gain)} in {measure_title(best.runs[0], group.conditions.measure)}"
    if not objections:
        doubts = {f"its lead over {rival.label}": _noise(_leads(own, theirs)) for rival, theirs in measured.items()}
        doubts["its gain"] = _noise((each, each.gain) for each in evaluated_gains(best.best_run, runs, outdated))
        noise = "; ".join(f"{what} may be noise: {numbers}" for what, numbers in doubts.items() if numbers)
        verdict = f"No clear winner: {gain}, but {noise}. {comparison_limits(group.settings)}"
        return group._replace(verdict=verdict, winner=None) if group.winner and noise else group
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
        repeats = Counter[Hashable]()
        for measure, scores in evaluated_scores(run, runs, outdated):
            if scores:
                repeats[measure.conditions] += 1
                key = (measure.conditions, repeats[measure.conditions])
                _, scored = measured.setdefault(key, (measure, Setting(setting.label, setting.runs)))
                scored.gains[run.seed] = scores
    return list(measured.values())


def _leads(first: Measured, second: Measured) -> Iterator[tuple[Measure, Mean]]:
    """Yield the lead of one setting over another in each measure that they share."""
    for (measure, own), (other, theirs) in product(first, second):
        if measure.conditions == other.conditions and (lead := paired_lead(own, theirs)):
            yield measure, lead


def _clear_leads(rival: Measured, best: Measured) -> str:
    return _listed((measure, lead) for measure, lead in _leads(rival, best) if is_positive(lead))


def _noise(leads: Iterable[tuple[Measure | EvaluatedGain, Mean]]) -> str:
    """List the leads that may be noise. A measure such as a length need not separate a winner."""
    return _listed((measure, lead) for measure, lead in leads if measure.is_higher_better and not is_positive(lead))


def _listed(leads: Iterable[tuple[Measure | EvaluatedGain, Mean]]) -> str:
    texts = (f"{with_interval(lead)} in {_named(measure.name, measure.is_higher_better)}" for measure, lead in leads)
    return " and ".join(dict.fromkeys(texts))


def _named(name: str, is_higher_better: bool) -> str:
    return name if is_higher_better else name + UNLESS_LOWER
