"""Apply the rules to a command as in a new directory, with a stored run's measurements instead of data and models."""

from __future__ import annotations

from functools import partial
from operator import attrgetter
from typing import Any

from rlhf_cli.errors import ConfigError
from rlhf_cli.options.automatic.facts import CRITIC, IS_MEASURED
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.automatic.resolver import Record
from rlhf_cli.options.automatic.rule import AutomaticRule, Fact, Facts, Inputs, NotMeasured, is_automatic
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema.edits import with_values
from rlhf_cli.options.schema.options import Unset


def resolve_afresh(requested: Any, record: Record) -> dict[str, Any]:
    """Return the automatic values that a new run of a composed config would store.

    A rule whose facts were not stored, such as the initial policy's responses, repeats its stored choice. Without one,
    its options are omitted.
    """

    def is_unset(key: str) -> bool:
        return is_automatic(key, attrgetter(key)(requested))

    values: dict[str, Any] = {}
    unknown: list[str] = []
    for rule in rules_of(requested.stage):
        unset = list(filter(is_unset, rule.options))
        if not (unset and rule.stored_in):
            continue
        inputs = Inputs(rule, with_values(requested, values), _facts(rule, requested, record), is_unset, unknown)
        try:
            choice = rule.choose(inputs)
            chosen = choice.values if choice else {}
        except NotMeasured, ConfigError:  # a new run would report that error
            chosen = record.values_of(rule)
            unknown += [key for key in unset if key not in chosen]
        values |= {key: chosen[key] for key in unset if key in chosen}
    return {key: value for key, value in values.items() if key not in unknown}


def _facts(rule: AutomaticRule, requested: Any, record: Record) -> Facts:
    def read(fact: Fact) -> Any:
        if fact == IS_MEASURED:
            return isinstance(requested.generation.max_new_tokens, Unset)
        if fact.stored_as not in record.measurements:
            raise NotMeasured(fact.name)
        value = record.measurements[fact.stored_as]
        return CriticStart(*value) if fact == CRITIC else value

    return {fact: partial(read, fact) for fact in rule.reads if isinstance(fact, Fact)}
