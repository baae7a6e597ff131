"""The top of the page: which model to use, how much better it is, and its responses before and after training.

A model is recommended only among runs whose gains can be compared, so each such group has its own recommendation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rlhf_cli.commands.report.chain import ChainBox
from rlhf_cli.commands.report.curves import list_names
from rlhf_cli.commands.report.evaluated import EvaluatedGain, evaluated_gains
from rlhf_cli.commands.report.ranking import RankedGroup, Ranking, Setting, describe_differences, is_positive
from rlhf_cli.commands.report.responses import ResponseTable, before_and_after
from rlhf_cli.commands.report.results import key_change
from rlhf_cli.commands.report.reward_names import measure_title
from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.common.notices import affecting_result, stored_notices
from rlhf_cli.common.stats.means import mean_over_seeds
from rlhf_cli.options.schema.stages.info import CONTINUED
from rlhf_cli.reporting.tables import with_interval
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.needed import shown

WEIGHT_ROLES = ("policy", "base", "adapter", CONTINUED)  # of the parents whose weights a run starts from
USE = "Use"


class Recommendation(NamedTuple):
    """One answer to the question which model to use.

    Attributes:
        scope: The runs that it is about, if the page has several recommendations.
        advice: The words before the model's path.
        result: How much better the model is.
        is_clear: Whether its gain is beyond the noise, and there is no caveat.
    """

    scope: str
    advice: str
    model: str
    result: str
    remarks: list[str]
    responses: ResponseTable | None = None
    is_clear: bool = False


def recommend(
    runs: Sequence[RunRecord], ranking: Ranking | None, chain: Sequence[Sequence[ChainBox]], outdated: Outdated
) -> tuple[list[Recommendation], list[str]]:
    """Return the recommendations, and the sentences that say which models they do not compare."""
    final = _final_runs(runs, chain)
    unfinished = [f"{run.name} ({run.status})" for run in runs if run.info.trains and run.status != "complete"]
    notes = [f"Not finished: {', '.join(unfinished)}."] if unfinished else []
    if ranking is None:
        if len(final) > 1:
            return [], [f"No model is recommended, since none has a held-out gain. {_not_compared(final)}", *notes]
        return [_of_only_model(run, runs, outdated) for run in final], notes
    limits = []
    if len(ranking.groups) > 1:
        limits.append(f"No model is best overall. {describe_differences(ranking.groups)}")
    ranked = {run.name for group in ranking.groups for setting in group.settings for run in setting.runs}
    if others := [run for run in final if run.name not in ranked]:
        limits.append(_not_compared(others))
    offered = [(group, setting) for group in ranking.groups for setting in (group.settings[0], group.alternative)]
    return [_of_setting(setting, group, runs, outdated) for group, setting in offered if setting], [*limits, *notes]


def _not_compared(runs: Sequence[RunRecord]) -> str:
    advice = "`rlhf evaluate` compares models on the same prompts."
    if all(run.manifest.get("reward") for run in runs):
        advice = "`rlhf score` measures reward models on the same data."
    return f"Not compared: {', '.join(run.name for run in runs)}. {advice}"


def _final_runs(runs: Sequence[RunRecord], chain: Sequence[Sequence[ChainBox]]) -> list[RunRecord]:
    """Return the finished models that no other one was trained from. Reward models count only without a policy."""
    trained = [run for run in runs if run.info.trains and run.status == "complete"]
    models = [run for run in trained if not run.manifest.get("reward")] or trained
    keys = {str(run.path) for run in models}
    unvisited = [box for step in chain for box in step if box.key in keys]
    ancestors = set()
    while unvisited:
        for role, parent in unvisited.pop().parents:
            if role in WEIGHT_ROLES and parent.key not in ancestors:
                ancestors.add(parent.key)
                unvisited.append(parent)
    return [run for run in models if str(run.path) not in ancestors]


def _of_only_model(run: RunRecord, runs: Sequence[RunRecord], outdated: Outdated) -> Recommendation:
    result = key_change(run) or "It has no metrics."
    fallen = [each for each in evaluated_gains(run, runs, outdated) if each.has_fallen]
    is_last = all(other.status in ("complete", "failed") for other in runs if other.info.trains)
    neutral = "The final model is" if is_last else "The latest finished model is"
    advice = _objection(Setting(run.name, [run]), fallen) or neutral
    remarks = [
        f"There is a clear loss of {with_interval(each.gain)} in {each.name}." if each.is_loss else _change(each)
        for each in fallen
    ]
    remarks += _caveats(run, outdated)
    return Recommendation("", advice, _model_path(run), result, remarks, before_and_after(run))


def _of_setting(best: Setting, group: RankedGroup, runs: Sequence[RunRecord], outdated: Outdated) -> Recommendation:
    """Describe the first setting of a group, or its alternative."""
    assert best.gain is not None
    run = best.best_run
    is_alternative = best is group.alternative
    members = [member for setting in group.settings for member in setting.runs]
    scope = f"{group.name}: {list_names(members)}; reward: {_reward_name(run)}" if group.name else ""
    measure = measure_title(run, group.conditions.measure)
    verdict = [group.verdict] if group.verdict and not is_alternative else []
    if best.gain.mean <= 0:
        result = f"No gain in held-out {measure}: {best.label} has {with_interval(best.gain)}"
        remarks = [*verdict, *_doubts(run, outdated)]
        return Recommendation(scope, "Keep the initial model,", _initial_model(run), result, remarks)
    caveats = list(_caveats(run, outdated))
    measured = evaluated_gains(run, runs, outdated)
    rewards = [each for each in measured if each.is_higher_better]
    if lost := [each.name for each in rewards if each.is_loss]:
        caveats.insert(0, f"There is a clear loss in {', '.join(lost)}.")
    elif unconfirmed := [each.name for each in rewards if not is_positive(each.gain)]:
        caveats.insert(0, f"There is no clear gain in {', '.join(unconfirmed)}.")
    if broken := [other.name for other in best.broken_runs]:
        caveats.insert(0, f"Of the runs with this setting, these collapsed or failed: {', '.join(broken)}.")
    elif alarmed := [f"{each.name} ({', '.join(each.collapse_alarms)})" for each in best.runs if each.collapse_alarms]:
        caveats.insert(0, f"Of the runs with this setting, these raised an alarm of collapse: {', '.join(alarmed)}.")
    advice = USE if is_positive(best.gain) else "No clear gain; the best candidate is"
    if group.is_disputed:
        advice = "Another candidate is" if is_alternative else "The rewards disagree; one candidate is"
    advice = _objection(best, measured) or advice
    if best.is_sound and not run.has_weights:
        advice = f"The weights are missing; {'another candidate' if is_alternative else 'the best run'} was"
    repeated = [each for each in rewards if each.is_repeated and not each.is_loss]
    others = [each for each in rewards if each not in repeated]
    gains = [f"{with_interval(each.gain)} in {each.name}" for each in others]
    gains.append(f"{with_interval(best.gain)} in held-out {measure}")
    result = f"{' and '.join(gains)} over {_initial_model(run)}"
    changes = [f"An evaluation measures it again: {with_interval(each.gain)} in {each.name}." for each in repeated]
    changes += [_change(each) for each in measured if not each.is_higher_better]
    remarks = [_describe_reward(run, others), *changes, _describe_interval(best, run, measure), *verdict, *caveats]
    responses = before_and_after(run)
    return Recommendation(scope, advice, _model_path(run), result, remarks, responses, advice == USE and not caveats)


def _objection(setting: Setting, measured: Sequence[EvaluatedGain]) -> str | None:
    """Return the advice for a model that must be checked before anyone uses it."""
    if setting.broken_runs:
        return "Training collapsed or failed; check"
    if not setting.is_sound:
        return "Training raised an alarm of collapse; check"
    if any(each.is_loss for each in measured):
        return "An evaluated reward fell; check"
    if any(each.has_fallen for each in measured):
        return "A source of weight 0 fell; unless lower is better, check"
    return None


def _change(measured: EvaluatedGain) -> str:
    return f"The score of {measured.name} changed by {with_interval(measured.gain)}, which may be better or worse."


def _describe_interval(setting: Setting, run: RunRecord, measure: str) -> str:
    num_prompts = len(set.intersection(*map(set, setting.gains.values())))
    text = f"Ranges are 95% intervals; {measure} is measured on {num_prompts:,} held-out prompts."
    own = mean_over_seeds([setting.gains[run.seed]])
    if len(setting.gains) > 1 and own is not None:
        text += f" Its gain is the mean of {len(setting.gains)} seeds, with this run at {own.mean:+.3f}."
    return text


def _describe_reward(run: RunRecord, evaluated: Sequence[EvaluatedGain]) -> str:
    select_by = run.settings.get("eval.select_by")
    scale = f", on the {run.reward_scale} scale" if run.reward_scale else ""
    reward = (
        f"{_reward_name(run)} (eval.select_by)" if select_by else f"the training reward ({_reward_name(run)}){scale}"
    )
    text = f"The held-out gain is measured by {reward}."
    if evaluated:
        return f"{text} Only a reward that neither trained nor selected the model can confirm it."
    return text if select_by else f"{text} Check it with an independent reward."


def _caveats(run: RunRecord, outdated: Outdated) -> Iterator[str]:
    """Yield what a user of the run's model must know."""
    if run.earlier_result is not None:
        yield f"It is from iteration {run.delivered} of {run.num_iterations}, which the same prompts chose."
    if run.final_metrics.get("best_step") == 0:
        yield "It is the model before training, which had the lowest held-out loss."
    if not run.has_weights:
        yield "Its weights are no longer there."
    yield from _doubts(run, outdated)


def _doubts(run: RunRecord, outdated: Outdated) -> Iterator[str]:
    """Yield what limits any conclusion from the run's results."""
    if run.delivers_average:
        yield "model/ is a moving average that was not evaluated in training. The held-out gain is the last policy's."
    if outdated.reasons(run.path):
        yield "The run is outdated, because its inputs have changed."
    codes = ["collapsed"] if run.has_collapsed else []
    codes += dict.fromkeys(notice.name for notice in affecting_result(stored_notices(run.manifest)))
    if codes:
        yield f"See its warnings below: {', '.join(codes)}."


def _model_path(run: RunRecord) -> str:
    return str(shown(run.path / run.model_folder))


def _initial_model(run: RunRecord) -> str:
    return str(run.settings.get(run.info.branch_option or "") or run.settings.get("model.path"))


def _reward_name(run: RunRecord) -> str:
    """Name the sources in which a run's gain is measured."""
    if source := run.settings.get("eval.select_by"):
        return run.source_titles.get(source, str(source))
    names = []
    for name, source in zip(run.source_titles.values(), run.sources, strict=True):
        if weight := source.get("weight", 1):
            names.append(name if weight == 1 else f"{weight} × {name}")
    return " + ".join(names) or "from the episodes"
