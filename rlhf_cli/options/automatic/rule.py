"""What a rule consists of, and the only way in which it can read a config."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum
from operator import attrgetter
from types import UnionType
from typing import Any, Literal, NamedTuple

from rlhf_cli.options.schema.options import AUTO, MEASURED, Unset

# The options whose help gives another spelling of `auto`.
SYNONYMS = {"ppo.critic_lr": None}


class Phase(Enum):
    """When a rule is applied, in order. A dry run ends with PLAN."""

    CONFIG = "when the config is composed"
    START = "before the data is read"
    DATA = "after the data is read"
    PLAN = "at every start, for its hardware"
    POLICY = "on responses of the initial policy"
    REWARD = "on the first rewards"


class Fact(NamedTuple):
    """An input of rules that is not an option.

    Attributes:
        options: The options and sections on which it depends, so that a branch can tell whether it has changed.
        of_config: Computes it from the config. Otherwise the caller of a phase supplies it.
        stored_as: Its key among the manifest's `measurements`, if a run keeps it.
    """

    name: str
    options: tuple[str, ...] = ()
    of_config: Callable[[Any], Any] | None = None
    stored_as: str | None = None


Facts = Mapping[Fact, Callable[[], Any]]


class ChosenValues(NamedTuple):
    """Options that act together, which the user sees as one line to copy. A value of `...` is measured later."""

    values: dict[str, Any]
    reason: str


@dataclass(frozen=True)
class AutomaticRule:
    """How some options get their values if the user sets none.

    Attributes:
        name: Runs store its line under this name.
        config: The config class, or a union of them, to which it applies. Subclasses inherit it.
        options: Each with a sentence for the reference.
        reads: All that `choose` may read, beside whether its own options are unset.
        choose: Returns None if the rule does not apply. It may repeat other rules' values that act together with its
            own. Its line then replaces theirs.
        stored_in: The entry of the manifest from which a resumed run takes the values; None if they are chosen again.
        restates: The values are equivalent to what is in effect already, so they are shown but not applied.
        may_start_early: The rule is applied at the end of `Phase.START` already, if it then needs no measurement.
    """

    name: str
    config: type | UnionType
    phase: Phase
    options: dict[str, str]
    reads: tuple[str | Fact, ...]
    choose: Callable[[Inputs], ChosenValues | None]
    stored_in: Literal["derived", "lengths"] | None = "derived"
    restates: bool = False
    may_start_early: bool = False

    @property
    def dependencies(self) -> list[str]:
        """Return the options that the rule reads, directly or through a fact."""
        return [key for read in self.reads for key in ((read,) if isinstance(read, str) else read.options)]


class UndeclaredRead(LookupError):
    """A rule has read something that is not among its `reads`."""


class NotMeasured(Exception):
    """A rule has read something that only a later phase can supply."""


def is_automatic(key: str, value: object) -> bool:
    """Return whether a typed or plain value leaves an option to its rule."""
    return isinstance(value, Unset) or value in (AUTO, MEASURED, SYNONYMS.get(key, AUTO))


class Inputs:
    """A rule's view of a run: `inputs["train.epochs"]` is an option, and `inputs[NUM_ROWS]` a fact.

    Args:
        config: With the values of the earlier rules.
        is_unset: Tells whether the user has left an option to the table.
        pending: The options whose values are measured later.
    """

    def __init__(
        self,
        rule: AutomaticRule,
        config: Any,
        facts: Facts,
        is_unset: Callable[[str], bool],
        pending: Collection[str] = (),
    ):
        self._rule = rule
        self._config = config
        self._facts = facts
        self._is_unset = is_unset
        self._pending = pending

    def __getitem__(self, read: str | Fact) -> Any:
        self._require_declared(read)
        if isinstance(read, str):
            if read in self._pending:
                raise NotMeasured(read)
            return attrgetter(read)(self._config)
        if read.of_config is not None:
            return read.of_config(self._config)
        if read not in self._facts:
            raise NotMeasured(read.name)
        return self._facts[read]()

    def is_unset(self, key: str) -> bool:
        if key not in self._rule.options:
            self._require_declared(key)
        return self._is_unset(key)

    def unset_values(self, *keys: str) -> dict[str, Any]:
        """Return the values that earlier rules have chosen for any of these options."""
        return {key: self[key] for key in keys if self.is_unset(key)}

    def _require_declared(self, read: str | Fact) -> None:
        if read not in self._rule.reads:
            raise UndeclaredRead(f"the rule {self._rule.name} reads {read!r} without declaring it")
