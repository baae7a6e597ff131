"""Options: how a dataclass declares them, how plain values become a typed config with every problem collected."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import json
import operator
import os
import socket
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.files import read_yaml
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema.env_texts import (
    filled,
    variables,
)
from rlhf_cli.options.schema.removed import removal_of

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


# --- plain values to a typed config, and back


def build(cls: type, values: Mapping[str, Any]) -> Any:
    """Make a `cls` (a dataclass of this package) from nested plain values.

    Raises ConfigError with all problems: unknown keys (nearest known key named), wrong types, values out of range; if
    there is none, whatever the sections' own `check` finds.
    """
    config, unfit, unmet = collect(cls, values)
    if unfit or unmet:
        raise ConfigError(unfit or unmet)
    return config


def collect(cls: type, values: Mapping[str, Any]) -> tuple[Any, list[Problem], list[Problem]]:
    """Like build, but goes on: (config, what does not fit, what the sections' checks find in the rest).

    In the config an option that does not fit has its default.
    """
    unfit: list[Problem] = []
    config = _build(cls, values, "", unfit, cls)
    wrong = {problem.key for problem in unfit}
    return config, unfit, [problem for problem in _check(config, "") if problem.key not in wrong]


def check(config: Any) -> None:
    """Raise ConfigError with what the sections' own checks find in a config that was changed in code."""
    if problems := [problem for problem in _check(config, "") if not isinstance(problem, Unread)]:
        raise ConfigError(problems)


def from_file(cls: type, path: Path) -> Any:
    """Read a frozen config.yaml. Raises ConfigError when this process lacks a variable that it refers to."""
    unset = [name for name in variables(path) if name not in os.environ]
    if unset:
        refers = f"{path} refers to the environment variable"
        raise ConfigError([Problem("", f"{refers} {name}: not set on {socket.gethostname()}") for name in unset])
    return build(cls, filled(read_yaml(path)))


def to_dict(config: Any) -> dict[str, Any]:
    """A config as nested plain values; what is stored or shown of it goes through `written` or `public`."""

    def section_values(items: list[tuple[str, Any]]) -> dict[str, Any]:
        return {name: repr(value) if isinstance(value, Unset) else value for name, value in items}

    return dataclasses.asdict(config, dict_factory=section_values)


def flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """`{"a": {"b": 1}}` -> ("a.b", 1). An empty mapping is a value."""
    for key, value in values.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping) and value:
            yield from flatten(value, f"{name}.")
        else:
            yield name, value


def nested(cls: Any, values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Normalize the values of a hand-written file for the config class `cls`.

    A dotted key ("optim.lr") is nested, as on the command line. A section, mapping or list whose entries are all
    commented out is removed. Raises ConfigError if a key has different values in dotted and in nested form.
    """
    hints = {field.name: field.type for field in dataclasses.fields(cls)}
    result: dict[str, Any] = {}
    for key, value in values.items():
        name, *inner = key.split(".") if isinstance(key, str) else [key]
        for part in reversed(inner):
            value = {part: value}
        hint = hints.get(name)
        is_section = dataclasses.is_dataclass(hint)
        if value is None and (is_section or typing.get_origin(hint) in (dict, list)):
            continue
        if is_section and isinstance(value, Mapping):
            value = nested(hint, value, f"{prefix}{name}.")
        result = united(result, {name: value}, prefix)
    return result


def united(first: Mapping[str, Any], second: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return two nested mappings as one. Raises ConfigError where they disagree."""
    result = dict(first)
    for key, value in second.items():
        if key not in first:
            result[key] = value
        elif isinstance(first[key], Mapping) and isinstance(value, Mapping):
            result[key] = united(first[key], value, f"{prefix}{key}.")
        elif first[key] != value:
            raise ConfigError(Problem(f"{prefix}{key}", f"is set twice, to {first[key]!r} and {value!r}; keep one"))
    return result


def type_defaults(cls: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of a section that depend on its option `type`."""
    return cls.type_defaults(values) if hasattr(cls, "type_defaults") else {}


def _build(cls: Any, values: Any, prefix: str, problems: list[Problem], root: type) -> Any:
    """None for what is no section at all. root: the class in which a misspelt key is looked for."""
    if not isinstance(values, Mapping):
        problems.append(Problem(prefix.rstrip("."), f"must be a section of options, got {values!r}"))
        return None
    fields = {field.name: field for field in dataclasses.fields(cls)}
    fitting: dict[str, Any] = type_defaults(cls, values)
    for name, value in values.items():
        key = f"{prefix}{name}"
        if name not in fields:
            problems.append(Problem(key, f"is not an option{suggest(key, root)}"))
            continue
        hint: Any = fields[name].type
        item = item_class(hint)
        if dataclasses.is_dataclass(hint):
            if (built := _build(hint, value, f"{key}.", problems, root)) is not None:
                fitting[name] = built
        elif item and isinstance(value, list | tuple):
            entries = [_build(item, entry, f"{key}[{i}].", problems, item) for i, entry in enumerate(value)]
            fitting[name] = [entry for entry in entries if entry is not None]
        elif is_unset(fields[name], value) or (isinstance(value, Unset) and isinstance(fields[name].default, Unset)):
            continue  # the default
        elif fields[name].metadata["auto"] is not None and (value == AUTO or isinstance(value, Unset)):
            fitting[name] = fields[name].metadata["auto"]
        elif value is None and fields[name].default is None:
            continue  # the default, which may depend on the type
        else:
            limits = fields[name].metadata["limits"]
            try:
                fitting[name] = _convert(value, hint, limits)
            except ValueError, OverflowError:
                allowed = f"got {value!r}; allowed: {describe_type(hint, limits)}"
                problems.append(Problem(key, removal_of(key, value) or allowed))
    return cls(**fitting)


def _convert(value: Any, hint: Any, limits: Mapping[str, float]) -> Any:
    """Convert a value to the hinted type without loss: 1 -> 1.0, 1e3 -> 1000, "1e-5" -> 0.00001, "true" -> True.

    Raises ValueError when it is of another type, and for a number beyond the limits; NaN always is.
    """
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if hint is Any and isinstance(value, dict | list):  # it may hold paths
        hint = dict[str, Any] if isinstance(value, dict) else list[Any]
    origin = typing.get_origin(hint)
    args = typing.get_args(hint)
    if origin in UNIONS:
        for kind in sorted(args, key=lambda kind: kind is float):  # 1 stays an integer where one is allowed
            with contextlib.suppress(ValueError):
                return _convert(value, kind, limits)
    if origin is Literal:
        choice = "none" if value is None else value  # as YAML reads a bare null
        if choice not in args:
            raise ValueError(f"{value!r} is not one of {args}")
        return args[args.index(choice)]  # the schema's string, since a choice from the environment is not a secret
    if origin is list and isinstance(value, list | tuple):
        return [_convert(entry, args[0], limits) for entry in value]
    if origin is dict and isinstance(value, Mapping):
        return {key: _convert(entry, args[1], limits) for key, entry in value.items()}
    return _convert_scalar(value, hint, limits)


def _convert_scalar(value: Any, hint: Any, limits: Mapping[str, float]) -> Any:
    if hint in (int, float):
        return _convert_number(value, hint, limits)
    if hint is bool and value in ("true", "false"):
        return value == "true"
    if hint is Any or (hint in (str, bool, type(None)) and isinstance(value, hint)):
        return value
    if hint is FunctionName and isinstance(value, str) and split_function(value):
        return value
    raise ValueError(f"{value!r} is not of type {hint}")


def _convert_number(value: Any, kind: type, limits: Mapping[str, float]) -> float:
    """Convert a number or a string: YAML 1.1 reads 1e-5 as a string, and an environment variable is always one."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise ValueError(f"{value!r} is not a number")
    if kind is int and isinstance(value, float) and not value.is_integer():
        raise ValueError(f"{value!r} is not an integer")
    number = kind(value)
    if number != number or not all(LIMITS[name][1](number, limit) for name, limit in limits.items()):
        raise ValueError(f"{value!r} is NaN or out of range")
    return number


def _check(config: Any, prefix: str) -> Iterator[Problem]:
    """What the `check` of each section finds, the innermost first."""
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from _check(value, f"{prefix}{field.name}.")
        elif item_class(field.type):
            for i, entry in enumerate(value):
                yield from _check(entry, f"{prefix}{field.name}[{i}].")
    if hasattr(config, "check"):
        for problem in config.check():
            yield type(problem)(f"{prefix}{problem.key}", problem.message)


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
