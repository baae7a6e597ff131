"""The conditions under which a run measured a reward. Gains share a chart only if all of them are equal."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from rlhf_cli.commands.report.runs import RunRecord, attempt
from rlhf_cli.commands.report.stored_responses import Prompt
from rlhf_cli.options.schema import RewardSourceConfig, to_dict
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.effects import CALL_OPTIONS
from rlhf_cli.options.schema.source_types import readers_of, type_of
from rlhf_cli.runs.input_files import code_digests, recorded_inputs
from rlhf_cli.store.history import history_of

SAMPLING = (
    "generation.top_k",
    "generation.top_p",
    "generation.stop",
    "generation.min_new_tokens",
    "data.template",
    "data.system_prompt",
    "environment.factory",
    "environment.tools",
)
# The options of a reward source that do not affect its own scores. Its path counts by its content.
NOT_SCORING = ("name", "weight", "path", "held_out_only", *CALL_OPTIONS)


class Conditions(NamedTuple):
    initial_policy: str
    prompts: frozenset[Prompt]
    sampling_options: str
    reward_source: str


class GainConditions(NamedTuple):
    """measure: see `SelectionPlan`."""

    initial_policy: str
    prompts: frozenset[Prompt]
    sampling_options: str
    reward: str
    measure: str


class Source(NamedTuple):
    """A reward source.

    Attributes:
        label: Its name on the page.
        identity: Equal for sources that give the same scores.
        scale: As `RunRecord.reward_scale` for a reward model, and otherwise "".
        is_higher_better: Whether a higher score is known to be better.
        scorer: Equal for sources whose scores differ at most in their scale.
    """

    label: str
    identity: str
    scale: str
    is_higher_better: bool
    scorer: str


def content_of(run: RunRecord, option: str, path: object) -> str:
    """Identify what an option named: by the digests of the files that the run read, or else by its name and commit."""
    records = recorded_inputs(run.path, run.manifest)
    if option in records:
        digests = code_digests(records, option).values() or [
            stamp["digest"] for stamp in records[option].files.values()
        ]
        return content_key(digests)
    commits = run.manifest.get("commits") or {}
    return _as_key([path, *(commit for name, commit in commits.items() if name.startswith(f"{path}@"))])


def content_key(digests: Iterable[str]) -> str:
    return _as_key(sorted(digests))


def initial_policy(run: RunRecord) -> str:
    """Identify the model that a run started from, generated with, or used as its baseline."""
    if policies := run.settings.get("evaluate.policies"):
        return content_of(run, "evaluate.policies[0]", policies[0])
    return content_of(run, "model.path", run.settings.get("model.path"))


def sampling_options(run: RunRecord) -> str:
    """Identify how a run sampled its held-out responses."""
    settings = run.settings | (run.manifest.get("lengths") or {}) | (run.manifest.get("derived") or {})
    temperature = settings.get("eval.temperature")
    if temperature is None:
        temperature = settings.get("generation.temperature")
    template_options = {key: value for key, value in settings.items() if key.startswith("data.chat_template_kwargs.")}
    others = [settings.get(key) or None for key in SAMPLING]
    if settings.get("environment.factory") or settings.get("environment.tools"):
        others += [settings.get("environment.max_turns"), content_of(run, "environment.path", None)]
    if agent := settings.get("environment.agent"):
        function = agent.rpartition(":")[2]
        others += [settings.get("environment.max_turns"), function, content_of(run, "environment.agent", agent)]
    return _as_key([temperature, settings.get("generation.max_new_tokens"), others, template_options])


def reward_sources(run: RunRecord, is_total: bool = False) -> dict[str, Source]:
    """A run's sources by name. is_total: the stored scores include the weight and the clipping."""
    sources = {}
    for number, (name, label) in enumerate(run.source_titles.items()):
        kind = type_of(run.sources[number])
        source = to_dict(RewardSourceConfig()) | run.sources[number]  # that of an environment is not stored
        read = [key for key in source if kind.reads(key) or not readers_of(key)]
        options = {key: source[key] for key in read if key not in NOT_SCORING}
        options["content"] = content_of(run, f"reward.sources[{number}].path", source["path"])
        scorer = _as_key(options)
        options["normalized"] = run.normalizes_models and kind.is_model
        if is_total and (source["weight"] != 1 or run.settings.get("reward.clip")):
            options["total"] = [source["weight"], run.settings.get("reward.clip")]
        scale = run.reward_scale if kind.is_model else ""
        is_negated = is_total and source["weight"] < 0
        shown = f"{source['weight']:g} × {label}" if is_negated else label
        sources[name] = Source(shown, _as_key(options), scale, is_negated or _is_higher_better(source), scorer)
    return sources


def _is_higher_better(source: Mapping[str, Any]) -> bool:
    """With weight 0, a function, server or classifier may log anything, such as a length or toxicity."""
    weight: float = source.get("weight", 1)
    kind = type_of(source)
    return weight > 0 or (weight == 0 and (source["type"] == "model" or kind.is_verifier or kind.is_bounded))


def selected_measure(run: RunRecord) -> str:
    """The measure by which an RL run has chosen its policy; see `SelectionPlan.measure`."""
    select_by = run.settings.get("eval.select_by")
    measure = option_in(run.manifest, "selection.measure")
    is_penalized = run.status != "complete" and run.series("eval_score")  # only a finished run stores its measure
    return str(measure or (f"reward/{select_by}" if select_by else "score" if is_penalized else "reward"))


def _truncation_penalty(run: RunRecord) -> object:
    """The treatment of truncated responses, if it counts in a run's gain."""
    treatment = str(run.settings.get(f"{run.stage}.missing_eos"))
    return treatment if ":" in treatment else None


def _total_reward(run: RunRecord) -> list[object]:
    """Return everything that defines the sum of a run's sources, rules and penalties."""
    weights = [source.get("weight", 1) for source in run.sources]
    pairs = zip(reward_sources(run).values(), weights, strict=True)
    reward: list[object] = [(source.identity, float(weight)) for source, weight in pairs if weight]
    reward += [run.settings.get(key) or None for key in ("reward.rules", "reward.clip")]
    return [*reward, _truncation_penalty(run), run.settings.get(f"{run.stage}.overlong_tokens") or None]


def reward_scales(run: RunRecord) -> dict[str | None, str]:
    """Identify the rewards that an RL run logs: each source by its label, and the total under None."""
    run = _as_requested(run)
    scales: dict[str | None, object] = {source.label: source.identity for source in reward_sources(run).values()}
    scales[None] = _total_reward(run)
    options = ("environment.factory", "environment.agent")  # these may give rewards of their own
    episodes: list[object] = [
        (name, content_of(run, option, name)) for option in options if (name := run.settings.get(option))
    ]
    episodes += [content_of(run, "environment.path", None)] if episodes else []
    return {label: _as_key([scale, episodes]) for label, scale in scales.items()}


def gain_conditions(run: RunRecord) -> GainConditions:
    """The conditions of an RL run's own gain. Options count as requested, since derived ones depend on the seed."""
    run = _as_requested(run)
    settings = run.settings
    select_by = settings.get("eval.select_by")
    measure = selected_measure(run)
    sources = reward_sources(run)
    reward: list[object] = [sources[select_by].identity] if select_by in sources else []
    if not reward:
        reward = [*_total_reward(run), settings.get("reward.normalize") if measure == "score" else None]
    branch = run.info.branch_option
    parent = content_of(run, branch, settings[branch]) if branch and settings.get(branch) else ""
    prompts = frozenset(run.samples[0][1])
    return GainConditions(initial_policy(run) + parent, prompts, sampling_options(run), _as_key(reward), measure)


def group_by_seed(runs: Sequence[RunRecord]) -> list[list[RunRecord]]:
    """Group the runs that differ only in their seed. A repeated seed is not another sample, so it starts a group."""
    groups: dict[object, list[RunRecord]] = {}
    seen = Counter[object]()
    for run in runs:
        key = attempt(partial(without_seed, run), run.name, run.path, run.problems) if run.config else run.name
        groups.setdefault((key, seen[key, run.seed]), []).append(run)
        seen[key, run.seed] += 1
    return list(groups.values())


def _as_requested(run: RunRecord) -> RunRecord:
    return replace(run, config=run.requested, manifest=run.manifest | {"derived": None})


def without_seed(run: RunRecord) -> str:
    """Identify a training run apart from its seed, and from options such as run_dir that do not change its result."""
    inputs = [content_of(run, option, None) for option in recorded_inputs(run.path, run.manifest)]
    return _as_key([run.defining_options, inputs, history_of(run.manifest)])


def _as_key(value: object) -> str:
    return json.dumps(value, sort_keys=True, default=str)
