"""Alarms for a run that has had nothing to learn from since its first iteration.

A symptom counts only if it has been present in every iteration so far. One that appears later is ordinary: a format
reward saturates, or the policy solves all of its prompts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby

from rlhf_cli.data.sample import Sample
from rlhf_cli.ops.ranking import equal_groups
from rlhf_cli.options.schema import RewardMaximizingConfig, RewardSourceConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.shaping import RunningMoments, Scores, Tier, weighted_sum
from rlhf_cli.training.rl.state import RlState

# A symptom is reported after this many iterations or responses, whichever comes first. If 5% of the responses are
# correct, 128 independent ones are all wrong with a probability of 0.1%.
ENOUGH_ITERATIONS = 3
ENOUGH_RESPONSES = 128


def find_symptoms(config: RewardMaximizingConfig, samples: Sequence[Sample], scores: Scores) -> dict[str, str]:
    """Return a message for each thing that keeps one iteration from learning, by ALARM or ALARM/SOURCE."""
    found = {}
    truncated = sum(not sample.is_finished for sample in samples) / len(samples)
    limit = config.alarms.truncated
    # With a length sampler, truncation is the intended way to end a response.
    if limit and truncated >= limit and config.generation.length_sampler is None:
        advice = f"If this is intended, set {config.stage}.alarms.truncated=0"
        found["truncated"] = f"{_describe_unfinished(config, samples)}. {advice}"
    if len(samples) < 2 or not scores.by_source:
        return found
    sources = config.reward.sources
    for number, (name, source) in enumerate(zip(source_names(sources), sources, strict=True)):
        values = scores.by_source[name]
        values = values[~values.isnan()]  # a source may abstain
        if source.weight != 0 and not source.where and len(values) > 1 and values.min() == values.max():
            found[f"constant_source/{name}"] = _describe_constant(name, number, source, values[0].item())
    groups = scores.groups
    if equal_groups(scores.score, groups).all() and len(groups.unique()) < len(groups):
        found["equal_rewards"] = _describe_equal(config, samples, scores, truncated)
    return found


def due_alarms(symptoms: Mapping[str, str], state: RlState, num_iterations: int) -> dict[str, str]:
    """Keep the symptoms that every iteration has had in the state, and return their alarms once there is evidence."""
    state.history.symptoms = [key for key in symptoms if state.iteration == 1 or key in state.history.symptoms]
    if state.iteration < min(ENOUGH_ITERATIONS, num_iterations) and state.episodes < ENOUGH_RESPONSES:
        return {}
    by_alarm = groupby(state.history.symptoms, lambda key: key.partition("/")[0])
    return {alarm: "; ".join(symptoms[key] for key in keys) for alarm, keys in by_alarm}


def with_constant_tasks(
    alarms: dict[str, str], config: RewardMaximizingConfig, scores: Scores, state: RlState
) -> dict[str, str]:
    """Add the constant sources with a `where`. A batch may have few of their rows, so the state collects the scores."""
    messages = [alarms["constant_source"]] if "constant_source" in alarms else []
    enough = min(ENOUGH_RESPONSES, ENOUGH_ITERATIONS * len(scores.score))
    sources = config.reward.sources
    for number, (name, source) in enumerate(zip(source_names(sources), sources, strict=True)):
        if source.weight and source.where:
            seen = RunningMoments(**state.history.task_moments.get(name, {})).updated(scores.by_source[name])
            state.history.task_moments[name] = seen._asdict()
            if seen.count >= enough and not seen.has_spread:
                messages.append(_describe_constant(name, number, source, seen.mean))
    return alarms | {"constant_source": "; ".join(messages)} if messages else alarms


def _describe_unfinished(config: RewardMaximizingConfig, samples: Sequence[Sample]) -> str:
    """Each reason why responses do not finish, the most frequent first, with its remedy."""
    problems = {
        "length": (
            f"are truncated at generation.max_new_tokens={config.generation.max_new_tokens}, so rewards see unfinished"
            " text. Raise generation.max_new_tokens; if the model never ends a response, check data.template and"
            " generation.stop"
        ),
        "turns": f"reach environment.max_turns={config.environment.max_turns} without a final response. Raise it",
        "crash": "end because their environment or agent crashed or hung. Fix it, or raise environment.timeout",
    }
    counts = Counter(sample.ending for sample in samples if not sample.is_finished)
    return ". ".join(
        f"{count / len(samples):.0%} of the responses {problems[ending]}" for ending, count in counts.most_common()
    )


def _describe_constant(name: str, number: int, source: RewardSourceConfig, value: float) -> str:
    key = f"reward.sources[{number}]"
    if source.kind.is_grader and source.kind.reads("reference"):
        advice = f"Check that {key}.reference={source.reference} names the column with the ground truth"
    else:
        advice = f"Check {key} on the responses in samples/ with `rlhf score`"
    return (
        f"reward source {name} gives every response the same score ({value:g}), so it teaches nothing. {advice}; the"
        " task may also be too hard or too easy for this model"
    )


def _describe_clipping(config: RewardMaximizingConfig, scores: Scores) -> str | None:
    """The cause and its remedy if reward.clip has erased the differences between compared rewards, else None."""
    reward = config.reward
    if reward.clip is None:
        return None
    is_clipped = (scores.task_score.abs() == reward.clip) & (scores.task_tiers == Tier.ORDINARY)
    raw = weighted_sum(config.scoring, scores.by_source, scores.excluded, len(is_clipped))[is_clipped]
    if equal_groups(raw, scores.groups[is_clipped]).all():
        return None
    advice = "Raise reward.clip or set it to null, or scale the sources"
    if reward.normalizes_models and not all(source.is_model for source in reward.sources):
        advice += "; reward.normalize scales only reward models, unless reward.moments=running (PPO and GRPO)"
    return (
        f"The sources give different rewards ({raw.min().item():g} to {raw.max().item():g}), but"
        f" reward.clip={reward.clip:g} clips them to the same value. {advice}"
    )


def _describe_equal(config: RewardMaximizingConfig, samples: Sequence[Sample], scores: Scores, truncated: float) -> str:
    larger_groups = config.larger_groups
    which = "all responses to each prompt" if larger_groups else "all responses"
    num_prompts = len({sample.group for sample in samples})
    num_distinct = len({(sample.group, sample.text) for sample in samples})
    if num_distinct == num_prompts < len(samples):
        cause = (
            f"The responses are identical: raise generation.temperature (now {config.generation.temperature:g}),"
            " generation.top_p or generation.top_k"
        )
    elif all(scores.rules_of(i) for i in range(len(samples))):
        cause = "A rule overrides the score of every response: loosen reward.rules"
    elif clipping := _describe_clipping(config, scores):
        cause = clipping
    elif truncated > 0.5:
        cause = _describe_unfinished(config, samples)
    else:
        cause = (
            "The prompts are too hard or too easy for this model, or the reward does not recognize its answer format:"
            " read samples/, then change reward.sources or data.path"
        )
        cause += f", or {larger_groups}" if larger_groups else ""
    return f"{which} have had the same reward in every iteration, so there is nothing to learn from it. {cause}"
