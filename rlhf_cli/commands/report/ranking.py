"""Which setting won: the paired held-out gain of each over its seeds, for a sweep's table and the top of the report.

A setting is a group of runs that differ only in their seed.

The intervals use the standard error that gains.py describes, with Satterthwaite's degrees of freedom. With two seeds
that differ widely, they miss in about 12% of simulated cases instead of 5%.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import cycle, islice
from statistics import fmean
from string import ascii_uppercase
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import GainConditions, gain_conditions, group_by_seed
from rlhf_cli.commands.report.reward_names import measure_title
from rlhf_cli.commands.report.runs import RunRecord, attempt
from rlhf_cli.commands.report.settings import differing_options
from rlhf_cli.commands.report.stored_responses import Prompt, Responses
from rlhf_cli.common.notices import affecting_result, stored_notices
from rlhf_cli.common.stats.means import Z_95, Mean, mean_over_seeds, t_quantile
from rlhf_cli.reporting.plots import as_number
from rlhf_cli.reporting.tables import Cell, Table, truncated, with_error, with_interval
from rlhf_cli.store.history import history_of


@dataclass(eq=False)
class Setting:
    """gains: of the delivered policy on each prompt, by the seed of each run that has them."""

    label: str
    runs: Sequence[RunRecord]
    gains: dict[object, dict[Prompt, float]] = field(default_factory=dict)

    @cached_property
    def gain(self) -> Mean | None:
        return mean_over_seeds(list(self.gains.values()))

    @property
    def broken_runs(self) -> list[RunRecord]:
        return [run for run in self.runs if run.has_collapsed or run.status == "failed"]

    @property
    def is_sound(self) -> bool:
        return not (self.broken_runs or any(run.collapse_alarms for run in self.runs))

    @property
    def best_run(self) -> RunRecord:
        """The seed whose model stands for the setting."""

        def merit(run: RunRecord) -> tuple[bool, bool, float]:
            is_sound = not (run.has_collapsed or run.collapse_alarms)
            return is_sound, run.has_weights, fmean(self.gains[run.seed].values())

        return max((run for run in self.runs if self.gains.get(run.seed)), key=merit)


class RankedGroup(NamedTuple):
    """Settings whose gains can be compared, the best first.

    Attributes:
        letter: Tells it from the other groups; "" if there are none.
        verdict: Says whether the first setting is the best; "" if it is the only one.
        winner: The first setting, if it clearly is.
        is_disputed: Whether another reward contradicts the first setting's lead or gain; see rivals.py.
        alternative: The setting to consider in that case.
    """

    letter: str
    conditions: GainConditions
    settings: list[Setting]
    verdict: str
    winner: Setting | None
    is_disputed: bool = False
    alternative: Setting | None = None

    @property
    def name(self) -> str:
        return self.letter and f"Group {self.letter}"


class Ranking(NamedTuple):
    """unranked: the settings without a gain."""

    groups: list[RankedGroup]
    unranked: list[Setting]

    @property
    def settings(self) -> list[Setting]:
        """All settings, in the order of the table's rows."""
        return [*(setting for group in self.groups for setting in group.settings), *self.unranked]

    @property
    def winners(self) -> list[Setting]:
        return [group.winner for group in self.groups if group.winner]

    @property
    def table(self) -> Table:
        """One table of all groups, for the terminal."""
        prefixes = {
            setting: f"[{group.letter}] " for group in self.groups if group.letter for setting in group.settings
        }
        return ranking_table(self.settings, prefixes)

    @property
    def verdicts(self) -> list[str]:
        """The sentences that say which setting is best."""
        verdicts = [f"{group.name}: {group.verdict}".removeprefix(": ") for group in self.groups if group.verdict]
        if len(self.groups) > 1:
            verdicts.append(describe_differences(self.groups))
        if self.unranked:
            verdicts.append(f"Not ranked, for lack of a gain: {', '.join(each.label for each in self.unranked)}.")
        return verdicts


def labeled_settings(runs: Sequence[RunRecord]) -> dict[str, list[RunRecord]]:
    """Group runs by setting, under labels that name the options and the histories in which the settings differ."""
    groups = group_by_seed(runs)
    options = differing_options([group[0] for group in groups])
    histories = [", ".join(dict.fromkeys(change.label for change in history_of(group[0].manifest))) for group in groups]
    marks = [f" ({history})" if history and len(set(histories)) > 1 else "" for history in histories]
    counts = Counter(zip(options, marks, strict=True))
    return {
        (label if label and counts[label, mark] == 1 else group[0].name) + mark: group
        for label, mark, group in zip(options, marks, groups, strict=True)
    }


def rank_settings(groups: Mapping[str, Sequence[RunRecord]]) -> Ranking | None:
    """Rank the settings whose gains can be compared; None if no run has a gain. Unsound settings come last."""
    settings = [Setting(label, runs) for label, runs in groups.items()]
    ranked = _comparable_groups(settings)
    if not ranked:
        return None

    ranked_groups = []
    for number, (conditions, members) in enumerate(ranked.items()):
        rounds, index = divmod(number, len(ascii_uppercase))
        letter = ascii_uppercase[index] * (rounds + 1) if len(ranked) > 1 else ""
        measure = measure_title(members[0].runs[0], conditions.measure)
        verdict, winner = _verdict(members, measure) if len(members) > 1 else ("", None)
        ranked_groups.append(RankedGroup(letter, conditions, members, verdict, winner))
    unranked = [setting for setting in settings if not any(setting in members for members in ranked.values())]
    return Ranking(ranked_groups, unranked)


def ranking_table(settings: Sequence[Setting], prefixes: Mapping[Setting, str] | None = None) -> Table:
    """Return a row for each setting. prefixes: of their labels."""
    caption = "Held-out gain of model/ ± standard error, and of the last policy; KL in nats"
    head = ["setting", "seeds", "gain", "truncated", "last", "KL", "max KL", "model/", "notices"]
    return Table(caption, head, [_row((prefixes or {}).get(setting, ""), setting) for setting in settings])


def describe_notices(runs: Sequence[RunRecord]) -> str:
    """The state of a setting's runs and the codes of their notices. A collapse stands for its symptoms."""
    counts = Counter[str]()
    for run in runs:
        codes = [notice.name for notice in affecting_result(stored_notices(run.manifest))]
        state = [] if run.status == "complete" else [run.status]
        state += [change.label for change in history_of(run.manifest)]
        state += ["average not evaluated"] if run.delivers_average else []
        counts.update(dict.fromkeys([*state, *(["COLLAPSED"] if run.has_collapsed else codes)], 1))
    return ", ".join(name if number == len(runs) else f"{name} ({number})" for name, number in counts.items())


# --- gains


def _comparable_groups(settings: Sequence[Setting]) -> dict[GainConditions, list[Setting]]:
    """Group the settings that have a gain by its conditions. The largest group and the best setting come first."""
    groups: dict[GainConditions, list[Setting]] = {}
    for setting in settings:
        if (conditions := _read_gains(setting)) and setting.gain:
            groups.setdefault(conditions, []).append(setting)
    by_size = sorted(groups, key=lambda conditions: -len(groups[conditions]))
    return {conditions: sorted(groups[conditions], key=_merit, reverse=True) for conditions in by_size}


def _read_gains(setting: Setting) -> GainConditions | None:
    """Fill in the gains of the finished runs that one reward has scored throughout, and return their conditions."""
    conditions = None
    for run in setting.runs:
        samples = dict(run.samples)
        is_scored = samples.get(0) and samples.get(run.delivered) and "eval_gain" in run.final_metrics
        if run.status != "complete" or not run.has_gains or not is_scored:
            continue
        own = attempt(partial(gain_conditions, run), None, run.path, run.problems, "; it is not ranked")
        conditions = conditions or own
        if own is not None and own == conditions:
            setting.gains[run.seed] = prompt_gains(samples[run.delivered])
    return conditions


def prompt_gains(responses: Responses) -> dict[Prompt, float]:
    """The gains that a run has stored."""
    return {prompt: gain for prompt, row in responses.items() if (gain := as_number(row.get("gain"))) is not None}


def _last_gain(run: RunRecord) -> float | None:
    """The gain of a finished run's last policy."""
    return run.final_metrics.get("eval_gain" if run.earlier_result is None else "last_policy_gain")


def paired_lead(first: Setting, second: Setting) -> Mean | None:
    """The difference of two gains, prompt by prompt. Equal seeds are paired; a setting with fewer repeats its runs."""
    shared = [seed for seed in first.gains if seed in second.gains]
    runs = [[each.gains[seed] for seed in dict.fromkeys([*shared, *each.gains])] for each in (first, second)]
    pairs = islice(zip(*map(cycle, runs), strict=False), max(map(len, runs)))
    return mean_over_seeds([{prompt: a[prompt] - b[prompt] for prompt in a if prompt in b} for a, b in pairs])


# --- words


def _merit(setting: Setting) -> tuple[bool, float]:
    assert setting.gain is not None
    return setting.is_sound, setting.gain.mean


def is_positive(mean: Mean | None) -> bool:
    """Whether the 95% interval of a mean lies above 0."""
    return mean is not None and mean.exceeds(t_quantile(Z_95, mean.num_values))


def _verdict(settings: Sequence[Setting], measure: str) -> tuple[str, Setting | None]:
    """Say whether the first of some ranked settings is the best. Also returns it, if it clearly is."""
    best, *others = settings
    assert best.gain is not None
    if not best.is_sound:
        return f"No winner: every setting has a run that {_faults(settings)}.", None
    higher = [other for other in others if _merit(other)[1] > max(best.gain.mean, 0.0)]
    labels = ", ".join(other.label for other in higher)
    passed_over = f" {labels} delivered more, but {_faults(higher)}." if higher else ""
    if best.gain.mean <= 0:
        return f"No winner: no stable setting has raised the held-out {measure}.{passed_over}", None
    gain = f"gains {with_interval(best.gain)} in {measure}"
    leads = {other.label: paired_lead(best, other) for other in others if other.is_sound}
    close = [label for label, lead in leads.items() if not is_positive(lead)]
    is_clear = not close and is_positive(best.gain)
    if close:
        verdict = f"No clear winner: {best.label} {gain}, but its lead over {', '.join(close)} may be noise."
    elif not is_clear:
        verdict = f"No clear winner: {best.label} {gain}, which may be noise."
    else:
        rivals = "is ahead of every other stable setting" if leads else "is the only stable setting"
        verdict = f"Clear winner: {best.label} {gain}, and {rivals}."
    return f"{verdict}{passed_over} {comparison_limits(settings)}", best if is_clear else None


def _faults(settings: Sequence[Setting]) -> str:
    """Say why these settings are not sound."""
    faults = {"collapsed or failed" if setting.broken_runs else "raised an alarm of collapse" for setting in settings}
    return ", or ".join(sorted(faults))


def comparison_limits(settings: Sequence[Setting]) -> str:
    """State the limits of a comparison of these settings."""
    has_seeds = all(len(setting.gains) > 1 for setting in settings if setting.is_sound)
    caveat = "Intervals are 95%" + ("." if has_seeds else "; with one seed, they omit the variation between seeds.")
    measured = {repr(_measured_limits(run)) for setting in settings for run in setting.runs if run.status == "complete"}
    if len(measured) > 1:
        caveat += " The runs measured different response limits or treat truncation differently."
    if len({tuple(history_of(run.manifest)) for setting in settings for run in setting.runs}) > 1:
        caveat += " The runs were extended or changed differently during training, which alone can decide the order."
    return caveat


def describe_differences(groups: Sequence[RankedGroup]) -> str:
    """Say why these groups are ranked separately."""
    columns = zip(GainConditions._fields, *(group.conditions for group in groups), strict=True)
    differing = " and ".join(name.replace("_", " ") for name, *values in columns if len(set(values)) > 1)
    letters = ", ".join(group.letter for group in groups[:-1])
    return (
        f"Groups {letters} and {groups[-1].letter} are not ranked against each other, because of a difference in the"
        f" {differing}. `rlhf evaluate` compares them under the same conditions."
    )


def _measured_limits(run: RunRecord) -> tuple[object, object]:
    return run.settings.get("generation.max_new_tokens"), run.settings.get(f"{run.stage}.missing_eos")


def _row(prefix: str, setting: Setting) -> list[Cell]:
    finished = [run for run in setting.runs if run.status == "complete"]

    def mean(values: Sequence[float | None]) -> float | None:
        known = [value for value in values if value is not None]
        return fmean(known) if known else None

    steps = ", ".join(dict.fromkeys(str(run.delivered) for run in finished))
    totals = "/".join(dict.fromkeys(str(run.num_iterations) for run in finished))
    return [
        prefix + setting.label,
        str(len(setting.gains)),
        setting.gain and with_error(setting.gain.mean, setting.gain.stderr),
        truncated(mean([run.final_metrics.get("eval_ended") for run in finished])),
        setting.gain and with_error(mean([_last_gain(run) for run in finished]), None),
        with_error(mean([run.final_metrics.get("eval_kl") for run in finished]), None, 2),
        with_error(max((point.y for run in setting.runs for point in run.series("eval_kl")), default=None), None, 2),
        f"{steps} of {totals}" if totals else None,
        describe_notices(setting.runs),
    ]
