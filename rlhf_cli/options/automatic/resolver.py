"""Apply the table to a config, phase by phase. Runs, dry runs, resumes and branches all do so here."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from operator import attrgetter
from typing import Any

from rlhf_cli.options.automatic.block import Lines, from_json, to_json, visible
from rlhf_cli.options.automatic.facts import IS_MEASURED, NUM_PARAMETERS, NUM_RANKS, NUM_ROWS, WIDTH
from rlhf_cli.options.automatic.rule import (
    AutomaticRule,
    ChosenValues,
    Fact,
    Facts,
    Inputs,
    NotMeasured,
    Phase,
    is_automatic,
)
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import to_dict
from rlhf_cli.options.schema.edits import with_options, with_values
from rlhf_cli.options.schema.effects import without_call_options
from rlhf_cli.options.schema.options import AutoLength, Unset


@dataclass
class Record:
    """What a run has chosen, as its manifest holds it.

    Attributes:
        values: By `AutomaticRule.stored_in`, and then by option.
        measurements: The facts as they were first read, by `Fact.stored_as`.
    """

    values: dict[str, dict[str, Any]] = field(default_factory=lambda: {"derived": {}, "lengths": {}})
    lines: Lines = field(default_factory=dict)
    measurements: dict[str, Any] = field(default_factory=dict)

    @staticmethod
    def of(manifest: Mapping[str, Any]) -> Record:
        values = {entry: dict(manifest.get(entry) or {}) for entry in Record().values}
        return Record(values, from_json(manifest.get("automatic")), dict(manifest.get("measurements") or {}))

    @property
    def manifest_entries(self) -> dict[str, Any]:
        return {**self.values, "automatic": to_json(self.lines), "measurements": self.measurements}

    def values_of(self, rule: AutomaticRule) -> dict[str, Any]:
        stored = self.values[rule.stored_in] if rule.stored_in else {}
        return {key: stored[key] for key in rule.options if key in stored}

    def choice_of(self, rule: AutomaticRule, options: Collection[str]) -> ChosenValues | None:
        """Return the rule's earlier choice, if that has any of these options."""
        values = self.values_of(rule)
        if values.keys().isdisjoint(options):
            return None
        line = self.lines.get(rule.name, ChosenValues({}, "as when the run was started"))
        return line._replace(values=line.values | values)


@dataclass
class Parent:
    """The run that a branch continues.

    Attributes:
        config: Its nested plain values, before any rule of a run was applied.
        changed_files: The options whose files have other content for the branch.
    """

    config: dict[str, Any]
    record: Record
    changed_files: list[str]

    def differs(self, branch: Mapping[str, Any], options: Collection[str]) -> bool:
        """Return whether any of these options or sections has another value or content in the branch."""
        if any(key in changed for key in options for changed in self.changed_files):
            return True
        return any(_compared(self.config, key) != _compared(branch, key) for key in options)

    def before(self, rule: AutomaticRule) -> Parent:
        """Return the parent as this rule saw it, with the values of the earlier ones."""
        rules = rules_of(self.config["stage"])
        config = self.config
        for earlier in rules[: rules.index(rule)]:
            config = with_options(config, self.record.values_of(earlier))
        return Parent(config, self.record, self.changed_files)


def _compared(values: Mapping[str, Any], key: str) -> Any:
    value = without_call_options(values, key)
    if key == "ppo.critic" and value in ("reward", "policy"):  # a branch leaves it automatic, and continues that critic
        return "auto"
    return value


class Resolver:
    """Chooses the automatic values of one run. Given the same facts, it chooses alike on all ranks.

    Args:
        requested: The config as it was composed.
        composed: The lines of `Phase.CONFIG`, whose values that config has already.
        resumed: What the run has chosen at an earlier start.
        is_unset: Tells which options the user has left to the table. By default their values do.

    Attributes:
        config: The requested config with the values that are chosen so far.
        record: The same values with their reasons, and the resumed ones of the phases that are still to come.
    """

    def __init__(
        self,
        requested: Any,
        composed: Lines | None = None,
        resumed: Record | None = None,
        parent: Parent | None = None,
        is_unset: Callable[[str], bool] | None = None,
    ):
        self.requested = requested
        self.config = requested
        self.record = resumed or Record()
        self.record.lines |= composed or {}
        self.parent = parent
        self._composed = {key for choice in (composed or {}).values() for key in choice.values}
        self._is_unset = is_unset or self._has_automatic_value
        self._done = {Phase.CONFIG}
        self._facts: dict[Fact, Callable[[], Any]] = {}
        self._facts[IS_MEASURED] = lambda: isinstance(requested.generation.max_new_tokens, Unset)

    def _has_automatic_value(self, key: str) -> bool:
        return key in self._composed or is_automatic(key, attrgetter(key)(self.requested))

    def resolve(self, phase: Phase, facts: Facts) -> dict[str, Any]:
        """Apply the rules of a phase, and return the values that they have put into the config.

        Args:
            facts: Each is computed at most once, when a rule of this or a later phase reads it.
        """
        self.supply(facts)
        self._done.add(phase)
        applied: dict[str, Any] = {}
        for rule in rules_of(self.config.stage, phase):
            applied |= self._apply(rule, self._choose(rule))
        for rule in rules_of(self.config.stage):
            if phase is Phase.START and rule.may_start_early:
                with suppress(NotMeasured):
                    applied |= self._apply(rule, self._choose(rule))
        return applied

    def supply(self, facts: Facts) -> None:
        """Add facts for the phases to come."""
        self._facts |= {fact: cache(partial(self._measure, fact, supply)) for fact, supply in facts.items()}

    def fact(self, fact: Fact) -> Any:
        """Return a fact that has been supplied."""
        return self._facts[fact]()

    def _measure(self, fact: Fact, supply: Callable[[], Any]) -> Any:
        value = supply()
        if fact.stored_as:
            self.record.measurements.setdefault(fact.stored_as, value)
        return value

    def measure_sizes(self) -> None:
        """Record the sizes that no rule has read because its options were set. A later command may omit those."""
        for fact in (WIDTH, NUM_PARAMETERS, NUM_ROWS, NUM_RANKS):
            if fact in self._facts:
                self._facts[fact]()

    def block(self) -> Lines:
        """Return the lines to show. Those of the phases to come have their values unless they need a measurement."""
        preview = copy.copy(self)
        preview.record = copy.deepcopy(self.record)
        pending: list[str] = []
        for rule in rules_of(self.config.stage):
            if rule.phase in self._done or rule.phase not in (Phase.POLICY, Phase.REWARD):
                continue
            try:
                preview._apply(rule, preview._choose(rule, pending))
            except NotMeasured:
                pending += rule.options
                preview._set_line(rule, self.record.lines.get(rule.name) or self._announcement(rule))
        return visible(preview.record.lines)

    def default_of(self, key: str) -> Any:
        """Return the value that an option would have had if the user had left it unset."""
        rule = next(rule for rule in rules_of(self.config.stage) if key in rule.options)
        unset = with_values(self.config, {key: attrgetter(key)(type(self.config)())})
        choice = rule.choose(Inputs(rule, unset, self._facts, lambda other: other == key or self._is_unset(other)))
        assert choice is not None
        return choice.values[key]

    def _announcement(self, rule: AutomaticRule) -> ChosenValues:
        """Return the line of a rule that still has to measure, with the other values of the line that it refines."""
        values: dict[str, Any] = {}
        reason = f"measured later, {rule.phase.value}"
        for earlier in visible(self.record.lines).values():
            if not rule.restates and not earlier.values.keys().isdisjoint(rule.options):
                values |= earlier.values
        return ChosenValues(values | dict.fromkeys(rule.options, ...), reason)

    def _choose(self, rule: AutomaticRule, pending: Collection[str] = ()) -> ChosenValues | None:
        unset = [key for key in rule.options if self._is_unset(key)]
        if rule.options and not unset:
            return None
        choice = self.record.choice_of(rule, unset) or self._inherit(rule, unset)
        if choice is None or not choice.values.keys() >= set(unset):  # the record may lack some options
            new = rule.choose(Inputs(rule, self.config, self._facts, self._is_unset, pending))
            choice = choice._replace(values=new.values | choice.values) if choice and new else choice or new
        if choice is None or not rule.options:
            return choice
        values = {key: value for key, value in choice.values.items() if self._is_unset(key)}
        return choice._replace(values=values) if values else None

    def _inherit(self, rule: AutomaticRule, unset: list[str]) -> ChosenValues | None:
        """Return the parent's choice, if all that the rule reads is unchanged."""
        if self.parent is None or rule.stored_in is None:
            return None
        has_changed = self.parent.before(rule).differs(to_dict(self.config), [*rule.options, *rule.dependencies])
        has_other_spelling = self.parent.differs(to_dict(self.requested), rule.options)
        return None if has_changed or has_other_spelling else self.parent.record.choice_of(rule, unset)

    def _apply(self, rule: AutomaticRule, choice: ChosenValues | None) -> dict[str, Any]:
        self._set_line(rule, choice)
        values = {}
        if choice is not None and not rule.restates:
            values = {key: value for key, value in choice.values.items() if key in rule.options}
        if rule.stored_in:
            stored = self.record.values[rule.stored_in]
            self.record.values[rule.stored_in] = {
                key: stored[key] for key in stored if key not in rule.options
            } | values
        if rule.stored_in == "lengths":
            values = {key: AutoLength(length) for key, length in values.items()}
        self.config = with_values(self.config, values)
        return values

    def _set_line(self, rule: AutomaticRule, choice: ChosenValues | None) -> None:
        lines: dict[str, ChosenValues | None] = {**self.record.lines, rule.name: choice}
        ordered = ((each.name, lines.get(each.name)) for each in rules_of(self.config.stage))
        self.record.lines = {name: line for name, line in ordered if line is not None}
