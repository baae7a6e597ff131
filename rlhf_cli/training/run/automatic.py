"""Connect the table of automatic values to a run or a dry run: what is stored, and the facts of `Phase.START`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.environment.toolbox import with_environment_reward
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import context_length, hidden_size
from rlhf_cli.models.load import read_config
from rlhf_cli.options import schema
from rlhf_cli.options.automatic.block import format_block
from rlhf_cli.options.automatic.composed import Chosen, PlannedCommand, planned_command
from rlhf_cli.options.automatic.facts import CONTEXT, LACKS_MOMENTS, REWARD_CONTEXT, REWARD_WIDTH
from rlhf_cli.options.automatic.lengths import RESPONSE, SEQUENCE
from rlhf_cli.options.automatic.optimization import ROLLOUT_BATCH
from rlhf_cli.options.automatic.resolver import Parent, Record, Resolver
from rlhf_cli.options.automatic.rule import Facts, Phase
from rlhf_cli.options.schema.building import check
from rlhf_cli.options.schema.edits import option_in, with_values
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.info import inspect_model
from rlhf_cli.reward.model.reader import reader_without_weights
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store import artifacts, compatibility
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.stored_heads import stored_moments

TITLE = "automatic values"
NEW_MODEL_CONTEXT = 1024  # of model.init=scratch without model.arch.max_positions


def read_history(config: Any, chosen: Chosen | None, resumed: Path | None) -> dict[str, Any]:
    """Return the arguments of `Resolver` that come from a run's earlier starts and from its parent."""
    record = Record()
    if resumed is not None:
        with suppress(ModelError):  # the run replaces a corrupt manifest
            record = Record.of(read_manifest(resumed))
    if not schema.STAGES[config.stage].trains:  # it may be given other models
        record.values["lengths"] = {}
    return {"composed": chosen.lines if chosen else {}, "resumed": record, "parent": read_parent(config)}


def read_parent(config: Any) -> Parent | None:
    """Return the run that a config branches from, if there is one."""
    if not isinstance(config, schema.RlConfig) or config.models.continued_run is None:
        return None
    parent = StoredRun.open(Path(config.models.continued_run).expanduser()).intact()
    values = schema.to_dict(config)
    changed = [named.option for named, state in parent.compare_inputs(values) if state == "changed"]
    return Parent(parent.located_config(values), Record.of(parent.manifest), changed)


def apply_phase[ConfigT: schema.StageConfig](
    resolver: Resolver, phase: Phase, config: ConfigT, facts: Facts
) -> ConfigT:
    """Return the config with the values of a phase. Raises ConfigError if other options contradict them."""
    values = resolver.resolve(phase, facts)
    for key in values.keys() & {RESPONSE, ROLLOUT_BATCH}:  # they limit generation.min_new_tokens and ppo.kl_horizon
        check(with_values(resolver.requested, {key: values[key]}))
    return with_values(config, values)


def start_dry_run[ConfigT: schema.StageConfig](config: ConfigT) -> tuple[ConfigT, Resolver]:
    """Apply `Phase.START` as a run would, without writing anything."""
    command = planned_command.get(PlannedCommand())
    resumed = command.resumed if schema.STAGES[config.stage].trains else None  # the others measure a new input again
    resolver = Resolver(config, **read_history(config, command.chosen, resumed))
    check_given_length(config)
    config = with_all_rewards(config)
    return apply_phase(resolver, Phase.START, config, start_facts(config)), resolver


def show_block(resolver: Resolver, say: Callable[[str], None] = print) -> None:
    if lines := resolver.block():
        say(format_block(TITLE, lines, with_stage))


def with_all_rewards(config: Any) -> Any:
    """Add an environment's own reward to the sources, if the stage has both."""
    return with_environment_reward(config) if hasattr(config, "environment") and hasattr(config, "reward") else config


def start_facts(config: Any) -> Facts:
    return {
        CONTEXT: partial(_shortest_context, config),
        REWARD_CONTEXT: partial(_reward_context, config),
        LACKS_MOMENTS: partial(_lacks_moments, config),
        REWARD_WIDTH: partial(_reward_width, config),
    }


def check_given_length(config: Any) -> None:
    """Raise ModelError for a data.max_length that the model cannot read, before any data is tokenized."""
    length = option_in(schema.to_dict(config), SEQUENCE)
    if isinstance(length, int) and config.context_models and length > (context := _shortest_context(config)):
        raise ModelError(f"{SEQUENCE}: {length} exceeds the model's context length of {context}; lower it")


def _lacks_moments(config: schema.RlConfig) -> bool:
    source = config.reward.lone_model
    if source is None:
        return False
    info = inspect_model(source, f"reward.sources[{config.reward.sources.index(source)}]", normalize=False)
    stored = info.found.info or stored_moments(vars(info.architecture))
    return stored.get("mean") is None and not stored.get("by_label")


def _reward_width(config: schema.RlConfig) -> int | None:
    widths = (
        hidden_size(inspect_model(source, f"reward.sources[{number}]", normalize=False).architecture)
        for number, source in enumerate(config.reward.sources)
        if source.is_model and source.weight
    )
    return min(widths, default=None)


def _shortest_context(config: Any) -> int:
    """Return the shortest context length among the models that read whole sequences."""
    if not config.context_models:
        return int(config.model.arch.max_positions or NEW_MODEL_CONTEXT)
    return min(
        context_of(model.path, model.revision, model.trust_remote_code)
        for model in config.context_models
        if not model.needs_same_tokenizer or _shares_tokenizer(model.path, config)
    )


def _reward_context(config: Any) -> int:
    """A source for only some rows does not shorten the responses to all others; `check_response_limit` rejects it."""
    sources = config.reward.sources if hasattr(config, "reward") else []
    selecting = config.eval.select_by if isinstance(config, schema.RlConfig) else None
    lengths = [sys.maxsize]
    for number, (name, source) in enumerate(zip(source_names(sources), sources, strict=True)):
        if source.reads_whole_response and (source.weight or name == selecting) and not source.where:
            with suppress(ModelError):  # as in `context_of`
                lengths.append(reader_without_weights(source, source.type, number).max_length)
    return min(lengths)


def _shares_tokenizer(reward_model: str, config: schema.RlConfig) -> bool:
    try:
        policy = artifacts.find(str(config.model.path), "policy")
        return not compatibility.token_mismatch(policy, artifacts.find(reward_model, "reward"))
    except ModelError:
        return False


def context_of(path: str, revision: str | None, trust_remote_code: bool) -> int:
    """Return the context length of a model or a run."""
    try:
        found = artifacts.find(path, "policy", "reward")
        return context_length(read_config(*found.weights(revision), trust_remote_code))
    except ModelError:
        return sys.maxsize  # loading the model fails next, with the option's name in the message
