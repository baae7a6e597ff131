"""Apply the rules of `Phase.CONFIG` to a new run or a branch."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path
from typing import Any

from rlhf_cli.config.choices import Origin
from rlhf_cli.errors import ModelError
from rlhf_cli.options.automatic.block import Lines, from_json
from rlhf_cli.options.automatic.composed import Chosen, read_chosen
from rlhf_cli.options.automatic.facts import IS_GRPO, PARENT
from rlhf_cli.options.automatic.optimization import PPO_STEPS
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rewards import KL_COEF
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.automatic.table import composed_options, rules_of
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.options import Unset, collect
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.runs.stored_run import StoredRun


def choose(config: Any, fixed: set[str], is_grpo: bool, parent: Lines | None = None) -> tuple[dict[str, Any], Chosen]:
    """Return the config's plain values with those of the rules, and the record of that choice.

    Args:
        fixed: The options that are not left to the rules, unless their value is `auto`.
    """

    def is_unset(key: str) -> bool:
        return isinstance(attrgetter(key)(config), Unset) or key not in fixed

    resolver = Resolver(config, is_unset=is_unset)
    chosen = resolver.resolve(Phase.CONFIG, {IS_GRPO: lambda: is_grpo, PARENT: lambda: parent or {}})
    values = to_dict(config)
    read = {key for rule in rules_of(config.stage, Phase.CONFIG) for key in (*rule.options, *rule.dependencies)}
    replaced = {key: option_in(values, key) for key in chosen}
    set_options = sorted(key for key in read if not is_unset(key))
    return with_options(values, chosen), Chosen(resolver.record.lines, replaced, set_options, is_grpo)


def choose_again(config: Any, earlier: Chosen, fixed: set[str], parent: Path | None) -> tuple[dict[str, Any], Chosen]:
    """Take back an earlier choice, as far as the user has not set its options since, and choose for the config.

    Args:
        parent: The run that the config branches from.
    """
    unchosen = {key: value for key, value in earlier.replaced.items() if key not in fixed}
    if parent and (earlier.is_grpo or fixed & PPO_STEPS.options.keys()):
        # The rule no longer applies, so the schema's defaults would replace the values of the parent or of GRPO.
        unchosen = {key: value for key, value in unchosen.items() if key not in PPO_STEPS.options}
    config = collect(type(config), with_options(to_dict(config), unchosen))[0]
    lines = stored_lines(parent) if parent else {}
    return choose(config, fixed | {*earlier.set_options}, earlier.is_grpo, lines)


def choose_for_branch(
    config: Any, requested: Any, fixed: set[str], is_grpo: bool, origin: Origin, parent: Path
) -> tuple[dict[str, Any], Chosen]:
    """`config` has the parent's values, and `requested` has the defaults in their place."""
    if earlier := read_chosen(parent):
        earlier = earlier._replace(is_grpo=is_grpo) if "method" in origin.groups else earlier
        return choose_again(config, earlier, fixed, parent)
    # Without a record, the values of a parent count as set if it had a learned reward, or if they are not the default.
    stored = StoredRun.open(parent).config
    sources = collect(type(config), stored)[0].reward.sources if stored["stage"] == config.stage else []
    options = STAGES[config.stage].options
    if any(source.is_model and source.weight for source in sources):
        return choose(config, set(options), is_grpo)
    defaults = {key: 0.0 if key == KL_COEF and is_grpo else attrgetter(key)(requested) for key in options}
    changed = {key for key, default in defaults.items() if attrgetter(key)(config) != default}
    return choose(config, fixed | changed | {*PPO_STEPS.options}, is_grpo)


def choose_for_repeat(config: Any, origin: Origin, fixed: set[str]) -> tuple[dict[str, Any], Chosen] | None:
    """For conf=RUN/config.yaml with another KL coefficient, which is on the scale that the run has shown.

    Returns:
        None for any other command. The stored config then sets every option.
    """
    earlier = read_chosen(origin.repeated) if origin.repeated else None
    if earlier is None or KL_COEF not in composed_options(config.stage) or KL_COEF not in fixed:
        return None
    return choose_again(config, earlier, fixed, origin.repeated)


def stored_lines(run_dir: Path) -> Lines:
    """Return the automatic values of a run, also if it has only been composed."""
    chosen = read_chosen(run_dir)
    lines = chosen.lines if chosen else {}
    try:
        return lines | from_json(read_manifest(run_dir).get("automatic"))
    except ModelError:
        return lines
