"""The evaluated rewards of a run's result, each as a paired gain over the model that the run started from."""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import Source, content_key, content_of, reward_sources, sampling_options
from rlhf_cli.commands.report.gains import is_undecided
from rlhf_cli.commands.report.ranking import is_positive
from rlhf_cli.commands.report.runs import RunRecord, attempt, read_run
from rlhf_cli.commands.report.stored_responses import Prompt
from rlhf_cli.common.stats.means import Mean, mean_over_seeds
from rlhf_cli.reporting.plots import Row, as_number
from rlhf_cli.reporting.tables import JUDGE, REWARD
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.layout import CHECKPOINTS
from rlhf_cli.store.locate import find_parent, run_of
from rlhf_cli.store.policies import Origin, origin_of

ENVIRONMENT = "environment"
# The digests, directories and origins of one model. Two models are the same if they have one in common.
Identity = set[str | Path | Origin]


class EvaluatedGain(NamedTuple):
    """A gain in one reward.

    Attributes:
        is_detail: It confirms nothing about the run, and matters only if it fell.
        is_repeated: An evaluation has measured a source that trained or selected the model.
    """

    name: str
    gain: Mean
    is_higher_better: bool
    is_detail: bool
    is_repeated: bool = False

    @property
    def has_fallen(self) -> bool:
        return is_positive(self.gain._replace(mean=-self.gain.mean))

    @property
    def is_loss(self) -> bool:
        return self.is_higher_better and self.has_fallen


class Measure(NamedTuple):
    """A reward. The scores of two policies can be paired if its conditions are equal, whatever its name."""

    name: str
    is_higher_better: bool
    conditions: Hashable


class _Reward(NamedTuple):
    """A source of `rlhf evaluate`, its total or its judge.

    Attributes:
        conditions: Equal for rewards whose scores can be paired.
        scores: Reads those of a policy. A negative weight is applied, so that higher is better.
        opponent: The policy with which the judge compared all others.
        scorer: See `Source`.
    """

    label: str
    conditions: Hashable
    scores: Callable[[str], dict[Prompt, float]]
    notes: Sequence[str | None] = ()
    is_higher_better: bool = True
    is_total: bool = False
    opponent: str | None = None
    scorer: str | None = None


def evaluated_gains(run: RunRecord, runs: Sequence[RunRecord], outdated: Outdated) -> list[EvaluatedGain]:
    """Return the gains of a run's result in the evaluations among `runs`, and in its own. Adds to their problems."""
    gains = _read_all(runs, partial(_of_evaluation, run, _Models(outdated))) + _read(run, _of_training)
    return [gain for gain in dict.fromkeys(gains) if gain.has_fallen or not gain.is_detail]


def evaluated_scores(
    run: RunRecord, runs: Sequence[RunRecord], outdated: Outdated
) -> list[tuple[Measure, dict[Prompt, float]]]:
    """Return the scores of a run's result in the evaluations among `runs`, and in the sources that it only logs."""
    return _read_all(runs, partial(_scores_in_evaluation, run, _Models(outdated))) + _read(run, _logged_scores)


def _read[T](run: RunRecord, reader: Callable[[RunRecord], Iterator[T]]) -> list[T]:
    return attempt(lambda: list(reader(run)), [], run.path, run.problems, "; the recommendation omits it")


def _read_all[T](runs: Sequence[RunRecord], reader: Callable[[RunRecord], Iterator[T]]) -> list[T]:
    """Read every finished evaluation."""
    return [each for run in runs if run.comparison and run.status == "complete" for each in _read(run, reader)]


class _Models:
    """Identifies the models that runs have read. A copy, a merge or an export is the model that it was made from."""

    def __init__(self, outdated: Outdated):
        self._outdated = outdated
        self._read_run = cache(lambda path: read_run(path, path.name))

    def starts(self, run: RunRecord) -> list[Identity]:
        """Return the model that a run started from, followed by the ancestors of that model."""
        options = (run.info.branch_option, "merge.adapter", "model.path")
        paths = {option: path for option in filter(None, options) if (path := run.settings.get(option))}
        return [model for option, path in paths.items() for model in self._lineage(run, option, path)]

    def policies(self, run: RunRecord, stored: Row) -> dict[str, Identity]:
        """Identify the policies in evaluation.json by its names, which the config may have as variables."""
        listed = run.settings["evaluate.policies"]
        names = list(stored["policies"])
        if len(names) > len(listed):  # only `origins` has those that evaluate.checkpoints added
            names = [name for name in names if name in listed or Path(name).parent.name != CHECKPOINTS]
        policies = {name: self._lineage(run, f"evaluate.policies[{i}]", listed[i])[0] for i, name in enumerate(names)}
        changed = [named.place.resolve() for named, state in self._outdated.inputs(run.path) if state == "changed"]
        for policy, origin in stored.get("origins", {}).items():
            run_dir = find_parent(run.path, run.manifest, origin).resolve()
            if not any(place.is_relative_to(run_dir) for place in changed):
                policies.setdefault(policy, set()).add(Origin(run_dir, int(origin["step"])))
        return policies

    def _lineage(self, run: RunRecord, option: str, path: str) -> list[Identity]:
        """Return the model that an option named, followed by its ancestors."""
        model: Identity = {content_of(run, option, path)}
        inputs = self._outdated.inputs(run.path)
        place = next((named.place for named, state in inputs if named.option == option and state != "changed"), None)
        if place is None:
            return [model]
        model.add(origin_of(place) or place.resolve())
        if (run_dir := run_of(place)) is None:
            return [model]
        maker = self._read_run(run_dir)
        earlier = self.starts(maker)
        return [model, *earlier] if maker.info.trains or not earlier else [model | earlier[0], *earlier[1:]]


def _result(run: RunRecord) -> Identity:
    """Identify a run's model/, and its last policy if model/ is a moving average."""
    model: Identity = {origin_of(run.path) or run.path}
    if files := run.manifest.get("output_files"):
        model.add(content_key(stamp["digest"] for stamp in files.values()))
    return model | {run.path / "last_policy"} if run.delivers_average else model


def _of_evaluation(run: RunRecord, models: _Models, evaluation: RunRecord) -> Iterator[EvaluatedGain]:
    """Compare the result with the run's start, or else with the nearest ancestor that was evaluated."""
    stored = json.loads((evaluation.path / "evaluation.json").read_bytes())
    policies = models.policies(evaluation, stored)
    result = _result(run)
    results = [policy for policy, model in policies.items() if model & result]
    others = {policy: model for policy, model in policies.items() if policy not in results}
    starts = models.starts(run)
    baselines = [(age, policy) for age, start in enumerate(starts) for policy in others if others[policy] & start]
    if not (results and baselines):
        return
    age, baseline = baselines[0]
    is_plain = age == 0 and len(results) == 1 and not run.delivers_average
    rewards = list(_rewards(evaluation, stored))
    optimized = _optimized_scorers(run)
    for policy in results:
        pair = "" if is_plain else f"{policy} against {baseline}"
        for reward in (each for each in rewards if each.opponent in (None, policy, baseline)):
            if gain := _mean_gain(reward.scores(policy), reward.scores(baseline)):
                name = _with_notes(reward.label, *reward.notes, pair)
                is_detail = reward.is_total or age > 0
                yield EvaluatedGain(name, gain, reward.is_higher_better, is_detail, reward.scorer in optimized)


def _optimized_scorers(run: RunRecord) -> set[str]:
    pairs = zip(reward_sources(run).items(), run.sources, strict=True)
    return {source.scorer for (name, source), options in pairs if _is_optimized(run, name, options)}


def _is_optimized(run: RunRecord, name: str, options: Row) -> bool:
    return bool(options.get("weight", 1)) or name == run.settings.get("eval.select_by")


def _scores_in_evaluation(
    run: RunRecord, models: _Models, evaluation: RunRecord
) -> Iterator[tuple[Measure, dict[Prompt, float]]]:
    stored = json.loads((evaluation.path / "evaluation.json").read_bytes())
    result = _result(run)
    for policy, model in models.policies(evaluation, stored).items():
        for reward in _rewards(evaluation, stored) if model & result else ():
            name = _with_notes(reward.label, *reward.notes)
            yield Measure(name, reward.is_higher_better, reward.conditions), reward.scores(policy)


def _rewards(evaluation: RunRecord, stored: Row) -> Iterator[_Reward]:
    """Yield everything that an evaluation has scored. stored: its evaluation.json."""
    responses = evaluation.responses
    first = next(iter(stored["policies"]))
    prompts = list(responses.offsets[first])

    def scores(column: str | None, weight: float, policy: str) -> dict[Prompt, float]:
        if is_undecided(stored, policy, column):
            return {}
        means = responses.prompt_means(policy, column, len(prompts), stored["samples_per_prompt"])
        return _known(prompts, means, weight)

    def totals(policy: str) -> dict[Prompt, float]:
        return scores(None, 1, policy) if REWARD in stored["policies"][policy] else {}

    def verdicts(policy: str) -> dict[Prompt, float]:
        if policy == first:
            return dict.fromkeys(prompts, 0.5)
        return _known(prompts, responses.verdicts[policy]) if JUDGE in stored["win_rates"].get(policy, {}) else {}

    is_total = not responses.sources
    has_only_episodes = not evaluation.sources and responses.has_scores
    if has_only_episodes or ENVIRONMENT in responses.sources:
        evaluation = _with_environment(evaluation)
    sources = reward_sources(evaluation, is_total=True)
    for (name, source), options in zip(sources.items(), evaluation.sources, strict=True):
        read = partial(scores, None, 1) if is_total else partial(scores, name, options.get("weight", 1))
        conditions = (source.identity, is_total, sampling_options(evaluation), frozenset(prompts))
        notes = _notes(source, options)
        yield _Reward(source.label, conditions, read, notes, source.is_higher_better, scorer=source.scorer)
    if not is_total:
        yield _Reward(f"the total reward of {evaluation.name}", (evaluation.path, REWARD), totals, is_total=True)
    yield _Reward("the win rate by the judge", (evaluation.path, JUDGE), verdicts, opponent=first)


def _of_training(run: RunRecord) -> Iterator[EvaluatedGain]:
    """Compare an RL run's own evaluations. Its held-out gain already covers the sources that it optimizes."""
    for measure, is_optimized, before, after in _own_sources(run):
        if gain := _mean_gain(after, before):
            yield EvaluatedGain(measure.name, gain, measure.is_higher_better, is_optimized)


def _logged_scores(run: RunRecord) -> Iterator[tuple[Measure, dict[Prompt, float]]]:
    return ((measure, after) for measure, is_optimized, _, after in _own_sources(run) if not is_optimized)


def _own_sources(run: RunRecord) -> Iterator[tuple[Measure, bool, dict[Prompt, float], dict[Prompt, float]]]:
    """Yield each source of an RL run, whether it is optimized, and its held-out scores of the start and the result."""
    samples = dict(run.samples)
    if not (run.is_rl and run.has_one_reward and {0, run.delivered} <= samples.keys()):
        return
    if any(f"{REWARD}/{ENVIRONMENT}" in row for row in samples[0].values()):
        run = _with_environment(run)
    for (name, source), options in zip(reward_sources(run, is_total=True).items(), run.sources, strict=True):
        weight = options.get("weight", 1)
        before, after = (
            _known(list(samples[step]), [row.get(f"{REWARD}/{name}") for row in samples[step].values()], weight)
            for step in (0, run.delivered)
        )
        label = _with_notes(f"held-out {source.label}", *_notes(source, options))
        is_optimized = _is_optimized(run, name, options)
        yield Measure(label, source.is_higher_better, source.identity), is_optimized, before, after


def _with_environment(run: RunRecord) -> RunRecord:
    """List the reward of episodes among a run's sources, since a run adds it without storing it in its config."""
    if ENVIRONMENT in reward_sources(run, is_total=True):
        return run
    return replace(run, sources=[*run.sources, {"type": ENVIRONMENT}])


def _known(prompts: Sequence[Prompt], scores: Sequence[object], weight: float = 1) -> dict[Prompt, float]:
    """Return the scores that are not missing. A negative weight is applied, so that higher is better."""
    factor = weight if weight < 0 else 1
    pairs = zip(prompts, map(as_number, scores), strict=True)
    return {prompt: factor * score for prompt, score in pairs if score is not None}


def _mean_gain(after: dict[Prompt, float], before: dict[Prompt, float]) -> Mean | None:
    return mean_over_seeds([{prompt: after[prompt] - before[prompt] for prompt in before if prompt in after}])


def _notes(source: Source, options: dict[str, str]) -> list[str | None]:
    """Describe a source. A function without a name gets its path, since two may both be called `reward`."""
    return [
        "" if options.get("name") or source.scale else options.get("path"),
        source.scale and f"{source.scale} scale",
    ]


def _with_notes(name: str, *notes: str | None) -> str:
    return f"{name} ({', '.join(filter(None, notes))})" if any(notes) else name
