"""Describe the public interface of whichever rlhf_cli is importable. As a script it prints JSON."""

import dataclasses
import importlib
import inspect
import json
import re
import sys
import typing
from pathlib import Path

import rlhf_cli
from rlhf_cli import api
from rlhf_cli.options import schema

TREE = Path(rlhf_cli.__file__).parent.parent
ERRORS = ("RlhfError", "ConfigError", "DataError", "RunFailed")


def options():
    """ "stage key" -> the types and literal values that the option accepts."""
    return {
        f"{name} {key}": sorted(accepted)
        for name, stage in schema.STAGES.items()
        for key, accepted in _options(stage.config)
    }


def _options(cls, prefix=""):
    hints = typing.get_type_hints(cls)
    for field in dataclasses.fields(cls):
        hint = hints[field.name]
        if dataclasses.is_dataclass(hint):
            yield from _options(hint, f"{prefix}{field.name}.")
        elif typing.get_origin(hint) is list and dataclasses.is_dataclass(typing.get_args(hint)[0]):
            yield from _options(typing.get_args(hint)[0], f"{prefix}{field.name}[].")
        else:
            yield (
                f"{prefix}{field.name}",
                _accepted(hint) | ({"'auto'"} if field.metadata.get("auto") is not None else set()),
            )


def _accepted(hint):
    origin = typing.get_origin(hint)
    if origin is typing.Literal:
        return {repr(value) for value in typing.get_args(hint)}
    if origin in (list, dict) or not typing.get_args(hint):
        return {(origin or hint).__name__}
    return set().union(*map(_accepted, typing.get_args(hint)))


def choices():
    """[stage, override] for every recipe and every choice of a group."""
    conf = TREE / "conf"
    found = [[path.parent.name, f"conf={path.stem}"] for path in conf.glob("recipe/*/*.yaml")]
    for stage in conf.glob("*.yaml"):
        for group in re.findall(r"(?m)^ *- (\w+): ", stage.read_text()):
            found += [[stage.stem, f"{group}={path.stem}"] for path in conf.glob(f"{group}/*.yaml")]
    return sorted(choice for choice in found if _composes(*choice))


def _composes(stage, override):
    try:
        api.compose(stage.replace("_", "-"), [override])
    except rlhf_cli.errors.ConfigError:
        return False
    return True


def manual():
    """The text of the user manual. design.md describes internals."""
    pages = [TREE / "README.md", *TREE.glob("docs/**/*.md")]
    return "\n".join(page.read_text() for page in pages if page.name != "design.md")


def programs():
    """The modules that the user manual runs with `python -m`."""
    return sorted(set(re.findall(r"-m (rlhf_cli(?:\.\w+)*)", manual())))


def python_names():
    """ "module:name" -> parameters, for rlhf_cli.api, the errors, and what the user manual imports or names."""
    names = [
        ("rlhf_cli.api", name)
        for name, value in vars(api).items()
        if inspect.isfunction(value) and value.__module__ == api.__name__ and not name.startswith("_")
    ]
    names += [("rlhf_cli.errors", name) for name in ERRORS]
    names += re.findall(r"from (rlhf_cli\.[\w.]+) import (\w+)", manual())
    dotted = re.findall(r"(rlhf_cli(?:\.\w+)*)\.(\w+)", manual())
    names += [(module, name) for module, name in dotted if not _is_module(f"{module}.{name}")]
    return {f"{module}:{name}": parameters(f"{module}:{name}") for module, name in sorted(set(names))}


def _is_module(name):
    path = TREE / name.replace(".", "/")
    return path.is_dir() or path.with_suffix(".py").is_file()


def parameters(qualified_name):
    module, name = qualified_name.split(":")
    value = getattr(importlib.import_module(module), name)
    return list(inspect.signature(value).parameters) if inspect.isfunction(value) else []


if __name__ == "__main__":
    json.dump(
        {"options": options(), "choices": choices(), "python": python_names(), "programs": programs()}, sys.stdout
    )
