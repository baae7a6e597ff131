"""Apply the rules of `Phase.CONFIG` to a new run or a branch."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path
from typing import Any

from rlhf_cli.config.choices import Origin, set_options
from rlhf_cli.config.layers import USER, Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.errors import ModelError
from rlhf_cli.options.automatic.block import Lines, from_json
from rlhf_cli.options.automatic.composed import Chosen, read_chosen
from rlhf_cli.options.automatic.facts import IS_GRPO, PARENT
from rlhf_cli.options.automatic.optimization import PPO_STEPS
from rlhf_cli.options.automatic.penalty import is_grpo_preset
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rewards import KL_COEF
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.automatic.table import composed_inputs, composed_options
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import option_in, with_options, with_values
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.manifest import read_manifest


def choose(origin: Origin, merged: Merged, parent: Path | None) -> tuple[dict[str, Any], Chosen]:
    """Return the values of the options that are left to the rules, and the record of that choice.

    Args:
        merged: The layers of `origin`, over those of `parent` if it is a branch.
    """
    config = merged.checked[0]
    requested = origin.merged
    commanded = requested.options_from(Source.SHIPPED, *USER)
    fixed = commanded | requested.options_from(Source.INHERITED, Source.REPEATED)
    is_grpo = any(is_grpo_preset(layer.values, layer.file.is_shipped) for layer in requested.layers if layer.file)
    if origin.copied and (earlier := read_chosen(origin.copied)):
        return _choose_again(config, earlier, commanded, origin.copied)
    if parent:
        return _choose_for_branch(config, requested.checked[0], fixed, is_grpo, origin, parent)
    # With conf=RUN/config.yaml, another KL coefficient is on the scale that the run has shown.
    has_other_coefficient = KL_COEF in commanded and KL_COEF in composed_options(config.stage)
    if origin.repeated and has_other_coefficient and (earlier := read_chosen(origin.repeated)):
        return _choose_again(config, earlier, commanded, origin.repeated)
    return _choose(config, fixed, is_grpo)


def _choose(config: Any, fixed: set[str], is_grpo: bool, parent: Lines | None = None) -> tuple[dict[str, Any], Chosen]:
    """`fixed` has the options that are not left to the rules, unless their value is `auto` or null."""

    def is_unset(key: str) -> bool:
        return isinstance(attrgetter(key)(config), Unset | None) or key not in fixed

    resolver = Resolver(config, is_unset=is_unset)
    chosen = resolver.resolve(Phase.CONFIG, {IS_GRPO: lambda: is_grpo, PARENT: lambda: parent or {}})
    values = to_dict(config)
    inputs = composed_inputs(config.stage) & STAGES[config.stage].options.keys()
    unset = {key: option_in(values, key) for key in sorted(inputs) if is_unset(key)}
    replaced = {key: option_in(values, key) for key in chosen}
    return unset | chosen, Chosen(resolver.record.lines, replaced, is_grpo)


def _choose_again(config: Any, earlier: Chosen, fixed: set[str], run_dir: Path) -> tuple[dict[str, Any], Chosen]:
    """Take back the choice of a run, as far as the user has not set its options since, and choose for the config."""
    options = set(composed_options(config.stage)) - fixed
    unchosen = {key: value for key, value in earlier.replaced.items() if key in options}
    config = collect(type(config), with_options(to_dict(config), unchosen))[0]
    fixed = fixed | set_options(run_dir) | (PPO_STEPS.options.keys() - earlier.replaced)
    return _choose(config, fixed, earlier.is_grpo, stored_lines(run_dir))


def _choose_for_branch(
    config: Any, requested: Any, fixed: set[str], is_grpo: bool, origin: Origin, parent: Path
) -> tuple[dict[str, Any], Chosen]:
    """`config` has the parent's values, and `requested` has the defaults in their place."""
    if earlier := read_chosen(parent):
        earlier = earlier._replace(is_grpo=is_grpo) if "method" in origin.groups else earlier
        return _choose_again(config, earlier, fixed, parent)
    # Without a record, the values of a parent count as set if it had a learned reward, or if they are not the default.
    stored = StoredRun.open(parent).config
    sources = collect(type(config), stored)[0].reward.sources if stored["stage"] == config.stage else []
    options = STAGES[config.stage].options
    if any(source.kind.is_learned and source.weight for source in sources):
        return _choose(config, set(options), is_grpo)
    defaults = {key: 0.0 if key == KL_COEF and is_grpo else attrgetter(key)(requested) for key in options}
    changed = {key for key, default in defaults.items() if attrgetter(key)(config) != default}
    if KL_COEF not in fixed | changed:
        config = with_values(config, {KL_COEF: requested.ppo.kl_coef})
    return _choose(config, fixed | changed | {*PPO_STEPS.options}, is_grpo)


def stored_lines(run_dir: Path) -> Lines:
    """Return the automatic values of a run, also if it has only been composed."""
    chosen = read_chosen(run_dir)
    lines = chosen.lines if chosen else {}
    try:
        return lines | from_json(read_manifest(run_dir).get("automatic"))
    except ModelError:
        return lines
