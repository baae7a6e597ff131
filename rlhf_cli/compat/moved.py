"""Keep the import paths that released examples and scripts used, for modules that have moved since.

An old name gives the module in MOVED, or a proxy if that is a package. Standard library only, since the package
imports this first.
"""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

# A package's entry covers its modules, unless they have their own.
MOVED = {
    "rlhf_cli.analysis": "rlhf_cli.reporting.analysis",
    "rlhf_cli.download": "rlhf_cli.commands.download",
    "rlhf_cli.install": "rlhf_cli.node",
    "rlhf_cli.install.vllm": "rlhf_cli.commands.install_vllm",
    "rlhf_cli.ops.defaults": "rlhf_cli.options.defaults",
    "rlhf_cli.ops.schedule": "rlhf_cli.options.schedule",
    "rlhf_cli.report": "rlhf_cli.commands.report",
    "rlhf_cli.report.gains": "rlhf_cli.commands.old_example",
    "rlhf_cli.rl": "rlhf_cli.training.rl",
    "rlhf_cli.rl.evaluation.gain_limit": "rlhf_cli.commands.old_example",
    "rlhf_cli.schema": "rlhf_cli.options.schema",
    "rlhf_cli.stats": "rlhf_cli.common.stats",
    "rlhf_cli.supervised": "rlhf_cli.training.supervised",
}


def new_name(name: str) -> str:
    """Return today's name of a module, which is `name` unless it has moved."""
    old = name
    while old and old not in MOVED:
        old = old.rpartition(".")[0]
    return MOVED[old] + name.removeprefix(old) if old else name


def _attribute(package: str, moved: ModuleType, name: str) -> Any:
    """Return an attribute of an old package. A module's own entry in MOVED comes before today's package."""
    module = f"{package}.{name}"
    return import_module(module) if module in MOVED else getattr(moved, name)


class MovedModules:
    """The finder and loader of the old names, for `sys.meta_path`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        new = new_name(name)
        spec = None if new == name else find_spec(new)
        if spec is None:
            return None
        loader: Any = self
        return ModuleSpec(name, loader, origin=spec.origin, is_package=spec.submodule_search_locations is not None)

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        moved = import_module(new_name(module.__name__))
        if hasattr(module, "__path__"):
            # Python binds each imported module in its package, which must not change today's package.
            vars(module)["__getattr__"] = partial(_attribute, module.__name__, moved)
            vars(module)["__all__"] = [name for name in vars(moved) if not name.startswith("_")]
        else:
            sys.modules[module.__name__] = moved

    def get_code(self, name: str) -> CodeType:
        """Return the program for `python -m`."""
        spec: Any = find_spec(new_name(name))
        code: CodeType = spec.loader.get_code(spec.name)
        return code
