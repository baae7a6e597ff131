"""Options: how a dataclass declares them, and how to find and describe the declared ones."""

from __future__ import annotations

import dataclasses
import difflib
import json
import operator
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from rlhf_cli.errors import ConfigError, Problem

# How a limit is written, and what it demands.
LIMITS = {"ge": (">=", operator.ge), "gt": (">", operator.gt), "le": ("<=", operator.le), "lt": ("<", operator.lt)}
UNIONS = (typing.Union, types.UnionType)


# --- declaring

AUTO = "auto"
MEASURED = "measured"
if typing.TYPE_CHECKING:
    Length = int  # stages see only numbers, since options/automatic/lengths.py replaces "auto" before they start
    ResponseLength = int
    IntOrAuto = int  # in a typed config, "auto" is an Unset number
    FloatOrAuto = float
    FunctionName = str  # FILE.py:FUNCTION
else:
    FunctionName = typing.NewType("FunctionName", str)
    Length = int | Literal["auto"]
    ResponseLength = int | Literal["auto", "measured"]
    IntOrAuto = int | Literal["auto"]
    FloatOrAuto = float | Literal["auto"]


class Unset:
    """Marks the default of an option that a rule chooses (options/automatic/table.py); it is written as "auto".

    It is a number, the one for large datasets, so that programs can compute with it. The result is a plain number,
    which counts as set.
    """

    def __repr__(self) -> str:
        return AUTO


class UnsetInt(Unset, int):
    pass


class UnsetFloat(Unset, float):
    pass


class MeasuredLength(Unset, int):
    """The default limit of a response. It has a word of its own, because "auto" is the upper limit."""

    def __repr__(self) -> str:
        return MEASURED


class AutoLength(int):
    """A number of tokens that was chosen for an option set to "auto"."""


def is_unset(field: dataclasses.Field[Any], value: object) -> bool:
    """Whether a plain value is the word for an option's `Unset` default."""
    return isinstance(field.default, Unset) and value == repr(field.default)


def known_length(length: object, otherwise: int) -> int:
    """Return the value of a length option, or `otherwise` while it is still "auto"."""
    return length if isinstance(length, int) and not isinstance(length, Unset) else otherwise


class UserFunction(NamedTuple):
    """A function in a user's Python file."""

    file: str
    function: str


def split_function(name: object) -> UserFunction | None:
    """Split FILE.py:FUNCTION. Returns None for any other value, such as the name of a built-in function."""
    file, _, function = str(name).rpartition(":")
    return UserFunction(file, function) if file.endswith(".py") and function.isidentifier() else None


InputKind = Literal["model", "base", "checkpoints", "tokenizer", "data", "code", "template", "file"]


class Names(NamedTuple):
    """What the paths in an option name. A run records these inputs, and is outdated when one of them changes.

    Attributes:
        kind: `file` is any file or folder that no other kind describes. A function decides it from the section's
            values. `base` and `checkpoints` follow from other inputs (runs/input_files.py).
        splits: Of data, the section's options that may name its split; the first one that is set applies.
        function: Of code, the section's option with a name in the file, or a dotted name if there is no path. Without
            it, the value is FILE.py:FUNCTION.
    """

    kind: InputKind | Callable[[Mapping[str, Any]], InputKind]
    splits: tuple[str, ...] = ()
    function: str = ""


class Unread(Problem):
    """An option was set although nothing would read it."""


class Options:
    """The base of configs and their sections. It rejects an assignment that nothing would read."""

    __slots__ = ("_assignments", "_is_frozen")  # which keeps them out of vars()

    @property
    def assignments(self) -> tuple[str, ...]:
        """The names that a program has assigned to. Like the arguments of a command, they become a layer."""
        return getattr(self, "_assignments", ())

    if not typing.TYPE_CHECKING:  # mypy would allow every attribute

        def __setattr__(self, name: str, value: Any) -> None:
            if name not in self.__dataclass_fields__ and not name.startswith("_"):
                _require_alias(type(self), name)
            if name in vars(self):
                if getattr(self, "_is_frozen", False):
                    raise dataclasses.FrozenInstanceError(f"cannot assign {name} after the automatic values are chosen")
                super().__setattr__("_assignments", (*self.assignments, name))
            super().__setattr__(name, value)


def _require_alias(cls: type, name: str) -> None:
    """Raise ConfigError, with a suggestion, unless `name` is a property that can be set."""
    if getattr(getattr(cls, name, None), "fset", None):
        return
    options = known_keys(cls)
    sections = [field.name for field in dataclasses.fields(cls) if field.name not in options]
    described = [key for key, field in options.items() if name.replace("_", " ") in field.metadata["help"]]
    if close := difflib.get_close_matches(name, sections, n=1, cutoff=0.75):
        advice = f"; did you mean {close[0]}?"
    elif described:  # learning_rate for lr
        advice = suggest(name, cls) or f"; did you mean {' or '.join(described[:3])}?"
    else:
        advice = suggest(name, cls) or f"; it has {', '.join(field.name for field in dataclasses.fields(cls))}"
    raise ConfigError(Problem(name, f"is not an option of {cls.__name__}{advice}"))


def opt(
    default: Any,
    help: str,
    *,
    before: Any = dataclasses.MISSING,
    affects_result: bool | Callable[[Any], object] | None = None,
    extends: bool = False,
    names: InputKind | Names | None = None,
    auto: float | None = None,
    **limits: float,
) -> Any:
    """A config option. `default` may be a value, or a list/dict (copied for each config).

    Args:
        before: The value for runs that were started before this option existed, if the default would change their
            result.
        affects_result: If not, it may change when a run resumes. A function decides this from the stage's config.
            By default, the option follows its section.
        extends: It is the length of training, so raising it extends a run.
        names: The kind of input, if the value is the path of a file or a model that the run reads.
        auto: The value of "auto", for an option that has another default.
        limits: ge, gt, le, lt for numbers (each number of a list), checked when the config is built.
    """
    metadata = {
        "help": help,
        "limits": limits,
        "before": default if before is dataclasses.MISSING else before,
        "affects_result": affects_result,
        "extends": extends,
        "names": Names(names) if isinstance(names, str) else names,
        "auto": auto,
    }
    if isinstance(default, list | dict):
        return dataclasses.field(default_factory=default.copy, metadata=metadata)
    return dataclasses.field(default=default, metadata=metadata)


def section(cls: type, help: str, *, affects_result: bool = True) -> Any:
    """A nested section, always present (its options carry the defaults)."""
    return dataclasses.field(default_factory=cls, metadata={"help": help, "affects_result": affects_result})


def unread(config: Any, names: tuple[str, ...], reader: str, prefix: str = "") -> Iterator[Problem]:
    """Problems with options that were set although nothing would read them. names: () = all; reader: the setting with
    which it would."""
    default = type(config)()
    for name in names or vars(config):
        unset = getattr(default, name)
        if getattr(config, name) == unset:
            continue
        if dataclasses.is_dataclass(unset):
            leave = "drop it"
        else:  # as it is typed: null, false
            leave = f"leave it at {unset if isinstance(unset, str) else json.dumps(unset)}"
        yield Unread(f"{prefix}{name}", f"is only used with {reader}; set that, or {leave}")


def distinct(key: str, names: Sequence[str | None], what: str = "name") -> Iterator[Problem]:
    """Problems with names that are given twice; None is no name."""
    if twice := sorted({name for name in names if name and names.count(name) > 1}):
        yield Problem(key, f"has a {what} twice: {', '.join(twice)}")


# --- what there is to set


def known_keys(cls: Any, prefix: str = "") -> dict[str, dataclasses.Field[Any]]:
    """Every option below `cls` by its full key; sections themselves are not options."""
    keys: dict[str, dataclasses.Field[Any]] = {}
    for field in dataclasses.fields(cls):
        if dataclasses.is_dataclass(field.type):
            keys |= known_keys(field.type, f"{prefix}{field.name}.")
        else:
            keys[f"{prefix}{field.name}"] = field
    return keys


def item_class(hint: Any) -> type | None:
    """The section that each entry of a list is, or None for other types."""
    args = typing.get_args(hint)
    is_list = typing.get_origin(hint) is list and dataclasses.is_dataclass(args[0])
    return typing.cast(type, args[0]) if is_list else None


def fixed_choices(hint: Any) -> list[Any]:
    """The fixed values that a type allows, also as one alternative among others."""
    if typing.get_origin(hint) in UNIONS:
        return [choice for alternative in typing.get_args(hint) for choice in fixed_choices(alternative)]
    return list(typing.get_args(hint)) if typing.get_origin(hint) is Literal else []


def names_data(field: dataclasses.Field[Any]) -> bool:
    """Whether an option's value is a dataset, or a list of them."""
    names = field.metadata.get("names")
    return names is not None and names.kind == "data"


def takes_function(hint: Any) -> bool:
    """Whether an option of this type takes FILE.py:FUNCTION in addition to its built-in choices."""
    return FunctionName in typing.get_args(hint)


def describe_type(hint: Any, limits: Mapping[str, float]) -> str:
    """A type, and its limits, as a user would say it: "integer >= 1 or null", "one of a, b"."""
    origin, args, item = typing.get_origin(hint), typing.get_args(hint), item_class(hint)
    if origin is Literal:
        return str(args[0]) if len(args) == 1 else f"one of {', '.join(map(str, args))}"
    if hint is FunctionName:
        return "FILE.py:FUNCTION"
    if origin in UNIONS:
        return " or ".join(describe_type(arg, limits) for arg in args)
    if item:
        return f"a list of mappings with {', '.join(field.name for field in dataclasses.fields(item))}"
    within = " and".join(f" {LIMITS[name][0]} {limit:g}" for name, limit in limits.items())
    if origin is list:
        return f"a list of { {int: 'integers', float: 'numbers', str: 'strings'}[args[0]] }{within}"
    names = {
        int: f"integer{within}",
        float: f"number{within}",
        str: "string",
        bool: "true or false",
        type(None): "null",
    }
    return "a mapping" if origin is dict else names[hint]


def nearest(word: str, known: Iterable[str]) -> str:
    """ "did you mean sft? " for a misspelt word, or an empty string."""
    close = difflib.get_close_matches(word, list(known), n=1)
    return f"did you mean {close[0]}? " if close else ""


def suggest(key: str, cls: type) -> str:
    """ "; did you mean path?" for a misspelled option of `cls`, or an empty string. Stages use config/hints instead."""
    by_name = {known.rpartition(".")[2]: known for known in reversed(known_keys(cls))}
    close = difflib.get_close_matches(key.rpartition(".")[2], list(by_name), n=1, cutoff=0.75)
    return f"; did you mean {by_name[close[0]]}?" if close else ""
