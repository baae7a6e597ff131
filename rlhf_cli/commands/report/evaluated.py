"""The evaluated rewards of a run's result, each as a paired gain over the model that the run started from."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import Source, content_key, content_of, reward_sources
from rlhf_cli.commands.report.gains import paired, prompt_means
from rlhf_cli.commands.report.outdated import Outdated
from rlhf_cli.commands.report.ranking import is_positive
from rlhf_cli.commands.report.runs import Prompt, RunRecord, attempt, read_run
from rlhf_cli.common.files import read_rows
from rlhf_cli.common.stats.means import Mean, mean_over_seeds
from rlhf_cli.reporting.plots import Row
from rlhf_cli.reporting.tables import JUDGE, REWARD
from rlhf_cli.store.layout import CHECKPOINTS
from rlhf_cli.store.locate import find_parent, run_of
from rlhf_cli.store.policies import Origin, origin_of

ENVIRONMENT = "environment"
# The digests, directories and origins of one model. Two models are the same if they have one in common.
Identity = set[str | Path | Origin]
Scores = Sequence[float | None]  # of each prompt


class EvaluatedGain(NamedTuple):
    """A gain in one reward. is_detail: it confirms nothing about the run, and matters only as a loss."""

    name: str
    gain: Mean
    is_higher_better: bool
    is_detail: bool

    @property
    def is_loss(self) -> bool:
        return self.is_higher_better and is_positive(self.gain._replace(mean=-self.gain.mean))


def evaluated_gains(run: RunRecord, runs: Sequence[RunRecord], outdated: Outdated) -> list[EvaluatedGain]:
    """Return the gains of a run's result in the evaluations among `runs`, and in its own. Adds to their problems."""
    models = _Models(outdated)

    def read(record: RunRecord, reader: Callable[[], Iterator[EvaluatedGain]]) -> list[EvaluatedGain]:
        return attempt(lambda: list(reader()), [], record.path, record.problems, "; the recommendation omits it")

    evaluations = [other for other in runs if other.comparison and other.status == "complete"]
    gains = [gain for other in evaluations for gain in read(other, partial(_of_evaluation, run, other, models))]
    gains += read(run, partial(_of_training, run))
    return [gain for gain in dict.fromkeys(gains) if gain.is_loss or not gain.is_detail]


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


def _of_evaluation(run: RunRecord, evaluation: RunRecord, models: _Models) -> Iterator[EvaluatedGain]:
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
    rows = read_rows(evaluation.path / "responses.jsonl", bool)[0]
    prompts = list(evaluation.answers[baseline])
    first = next(iter(stored["policies"]))

    def scores(column: str | None, policy: str) -> Scores:
        return prompt_means(rows, policy, column, len(prompts), stored["samples_per_prompt"])

    def verdicts(policy: str) -> Scores:  # the judge compares each policy with the first
        judged = [row.get(JUDGE) for row in rows if row["policy"] == policy and row["sample"] == 0]
        return [0.5] * len(judged) if policy == first else judged

    def gain_of(policy: str, read: Callable[[str], Scores], weight: float = 1) -> Mean | None:
        return _mean_gain(paired(prompts, read(policy), read(baseline)), weight)

    is_total = "by_source" not in rows[0]
    has_only_episodes = not evaluation.sources and any(row.get("score") is not None for row in rows)
    if has_only_episodes or ENVIRONMENT in rows[0].get("by_source", ()):
        evaluation = _with_environment(evaluation)
    sources = reward_sources(evaluation, is_total=True)
    is_plain = age == 0 and len(results) == 1 and not run.delivers_average
    for policy in results:
        pair = "" if is_plain else f"{policy} against {baseline}"
        for (name, source), options in zip(sources.items(), evaluation.sources, strict=True):
            weight = 1 if is_total else options.get("weight", 1)
            if gain := gain_of(policy, partial(scores, None if is_total else name), weight):
                yield EvaluatedGain(_name(source, options, pair), gain, source.is_higher_better, age > 0)
        if not is_total and REWARD in stored["policies"][policy] and (gain := gain_of(policy, partial(scores, None))):
            yield EvaluatedGain(_with_notes(f"the total reward of {evaluation.name}", pair), gain, True, True)
        rates = stored["win_rates"].get(baseline if policy == first else policy, {})
        if first in (policy, baseline) and JUDGE in rates and (gain := gain_of(policy, verdicts)):
            yield EvaluatedGain(_with_notes("the win rate by the judge", pair), gain, True, age > 0)


def _of_training(run: RunRecord) -> Iterator[EvaluatedGain]:
    """Compare an RL run's own evaluations. Its held-out gain already covers the sources that it optimizes."""
    samples = dict(run.samples)
    if not (run.is_rl and run.has_one_reward and {0, run.delivered} <= samples.keys()):
        return
    prompts = [prompt for prompt in samples[0] if prompt in samples[run.delivered]]
    if any(f"{REWARD}/{ENVIRONMENT}" in row for row in samples[0].values()):
        run = _with_environment(run)
    for (name, source), options in zip(reward_sources(run, is_total=True).items(), run.sources, strict=True):
        before = [samples[0][prompt].get(f"{REWARD}/{name}") for prompt in prompts]
        after = [samples[run.delivered][prompt].get(f"{REWARD}/{name}") for prompt in prompts]
        weight = options.get("weight", 1)
        is_optimized = bool(weight) or name == run.settings.get("eval.select_by")
        if gain := _mean_gain(paired(prompts, after, before), weight):
            yield EvaluatedGain(f"held-out {_name(source, options)}", gain, source.is_higher_better, is_optimized)


def _with_environment(run: RunRecord) -> RunRecord:
    """List the reward of episodes among a run's sources, since a run adds it without storing it in its config."""
    if ENVIRONMENT in reward_sources(run, is_total=True):
        return run
    return replace(run, sources=[*run.sources, {"type": ENVIRONMENT}])


def _mean_gain(gains: dict[Prompt, float], weight: float) -> Mean | None:
    """Average the gains in a source's own scores. A negative weight is applied, so that higher is better."""
    factor = weight if weight < 0 else 1
    return mean_over_seeds([{prompt: factor * gain for prompt, gain in gains.items()}])


def _name(source: Source, options: dict[str, str], pair: str = "") -> str:
    """Name a source. One without a name gets its path, since two functions may both be called `reward`."""
    path = "" if options.get("name") else options.get("path")
    return _with_notes(source.label, path, source.scale and f"{source.scale} scale", pair)


def _with_notes(name: str, *notes: str | None) -> str:
    return f"{name} ({', '.join(filter(None, notes))})" if any(notes) else name
