"""Resolve `${...}` in the layers of a command. The values of stored runs and of programs are never resolved."""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from omegaconf import DictConfig, ListConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
from omegaconf.resolvers import oc

from rlhf_cli.config.applicable import has_option
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.hydra_internals import using_resolvers
from rlhf_cli.config.layers import BY_STAGE, VARS, Layer, listed_stages
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.owners import training_owners
from rlhf_cli.errors import ConfigError, Problem, within
from rlhf_cli.options.schema import flatten
from rlhf_cli.options.schema.edits import Keys, Whole, dotted, from_leaves, leaves
from rlhf_cli.options.schema.env_texts import filled

SLOWEST = 20.0  # seconds in which each pass must resolve ${...}; a pass takes about 0.25 s


def resolve(origin: Origin, hydra: Mapping[str, str], now: datetime) -> tuple[Origin, list[Problem]]:
    """Return the layers without `vars`, `stages` and `${...}`, and the problems with the values that were dropped.

    Strings remember the environment variables that they come from (FromEnv). `hydra` has the values of `${hydra:KEY}`.
    Raises ConfigError if a value is malformed, or if resolving does not end.
    """
    context = origin.merged
    stage = context.stage
    layers = context.layers
    try:
        config = OmegaConf.create(context.raw)
    except (OmegaConfBaseException, RecursionError) as error:
        raise ConfigError(_problem(context, str(getattr(error, "full_key", None) or ""), error)) from None
    if stage.alias:  # for ${grpo.NAME}
        config[stage.alias] = f"${{{stage.stage}}}"
    unresolved: list[Problem] = []
    patterns = []

    def time(pattern: object) -> str:
        patterns.append(str(pattern))
        return now.strftime(str(pattern))

    def hydra_value(key: str, available: Mapping[str, str] = hydra) -> str:
        if key not in available:
            raise KeyError(f"${{hydra:{key}}} is not available; allowed: {', '.join(available)}")
        return available[key]

    def shared_hydra_value(key: str) -> str:
        return hydra_value(key, {name: value for name, value in hydra.items() if name != "job.name"})

    # Set and restore the resolvers in this thread: the worker thread keeps running after a timeout.
    try:
        if BY_STAGE in config:
            with using_resolvers({"oc.env": _as_reference, "now": _not_shared, "hydra": shared_hydra_value}):
                within(SLOWEST, lambda: _guard_other_stages(context, config))
        with using_resolvers({"oc.env": _as_reference, "now": time, "hydra": hydra_value, "not_shared": _not_shared}):
            resolved = within(SLOWEST, lambda: [_resolved(layer, context, config, unresolved) for layer in layers])
            num_patterns = len(patterns)
            if patterns and not unresolved:
                OmegaConf.select(config, "run_dir")  # which adds its patterns once more
    except TimeoutError as error:
        reason = f"{error}; check for circular or deeply nested ${{...}} references"
        files = dict.fromkeys(str(layer.file.path) for layer in layers if layer.file and not layer.file.is_shipped)
        where = f" ({', '.join(files)})" if files else ""
        raise ConfigError(Problem("", f"the config cannot be composed{where}: {reason}")) from None
    timed = origin._replace(time=now if patterns else None, run_dir_time="".join(patterns[num_patterns:]))
    return timed._replace(merged=Merged(stage, resolved)), unresolved


def _resolved(layer: Layer, context: Merged, config: DictConfig, problems: list[Problem]) -> Layer:
    """Resolve one value after the other, so that every one that fails is reported."""
    values = {}
    for keys, value in leaves(layer.values):
        key = dotted(keys)
        if keys[0] in (VARS, BY_STAGE) or layer.is_skipped or _is_for_other_stages(key, layer, context):
            continue
        if "${" not in str(value):
            values[keys] = value
        elif context.winners.get(key) is layer:
            try:
                if key in context.unplaced:  # an entry of a stored run's list
                    config[key] = value
                values[keys] = _select(config, (key,) if key in context.unplaced else keys)
            except (OmegaConfBaseException, RecursionError) as error:
                problems.append(_problem(context, key, error))
    return layer._replace(values=from_leaves(values))


def _select(node: Any, keys: Keys) -> Any:
    for name in keys:
        node = node[int(name) if isinstance(node, ListConfig) else name]
    value = filled(OmegaConf.to_container(node, resolve=True) if OmegaConf.is_config(node) else node)
    return Whole(value) if isinstance(value, dict) else value


def _problem(context: Merged, key: str, error: Exception) -> Problem:
    reason = str(error).splitlines()[0].removeprefix("KeyError raised while resolving interpolation: ")
    place = context.place(key)
    return Problem(key, f"cannot be resolved: {reason}" + (f" (in {place})" if place else ""))


def _is_for_other_stages(key: str, layer: Layer, context: Merged) -> bool:
    """Return whether a file's top level sets a key that only other stages under `stages` have, or all trainers."""
    if layer.file is None or layer.section or has_option(context.stage, key):
        return False
    others = [*listed_stages(context.layers), *training_owners(context.stage, key)]
    return any(has_option(other, key) for other in others)


def _guard_other_stages(context: Merged, config: DictConfig) -> None:
    """Make `${stages.OTHER.KEY}` fail if that value depends on which stage is running, rather than give a wrong one."""
    shared = OmegaConf.create({name: context.raw[name] for name in (VARS, BY_STAGE) if name in config})
    for key, value in flatten(context.raw[BY_STAGE], f"{BY_STAGE}."):
        if "${" in str(value) and not key.startswith(f"{BY_STAGE}.{context.stage.name}."):
            try:
                selected = OmegaConf.select(shared, key)
                if OmegaConf.is_config(selected):
                    OmegaConf.to_container(selected, resolve=True)
            except OmegaConfBaseException, RecursionError:
                OmegaConf.update(config, key, f"${{not_shared:{key}}}", merge=False)


def _not_shared(key: str) -> None:
    raise KeyError(
        f"{key} can be read by another stage only if it depends on nothing but `{VARS}`, `{BY_STAGE}` and the"
        f" environment, and all of those exist; move what it needs to `{VARS}`"
    )


def _as_reference(name: str, *default: Any) -> Any:
    """`oc.env`, which leaves a variable that is set for `filled`, so that its value is never stored."""
    return f"${{oc.env:{name}}}" if name in os.environ else oc.env(name, *default)
