"""Import the user's tools and environment classes, in the rank and in its tool processes. Imports no torch."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from rlhf_cli.common.user_code import import_name
from rlhf_cli.environment.python_tool import python_tool
from rlhf_cli.errors import ConfigError, Problem

if TYPE_CHECKING:
    from rlhf_cli.options.schema import EnvironmentConfig

UNNAMED = ""  # the only environment, or none, of a config that has no dict of factories
NOT_TOOLS = ("reset", "get_reward")

Tool = Callable[..., Any]


def load_functions(config: EnvironmentConfig) -> list[Tool]:
    """The tools of `environment.tools`. Raises ConfigError."""
    return [
        python_tool(tool)
        if tool.type == "python"
        else import_name(tool.path, str(tool.function), f"environment.tools[{number}]", "function")
        for number, tool in enumerate(config.tools)
    ]


def load_factories(config: EnvironmentConfig) -> dict[str, Callable[[], Any]]:
    """The environment factories by name; empty if there are only functions. Raises ConfigError."""
    if config.factory is None:
        return {}
    found = import_name(config.path, config.factory, "environment", "factory", allows_mapping=True)
    factories = dict(found) if isinstance(found, Mapping) else {UNNAMED: found}
    if not factories or not all(isinstance(name, str) and callable(value) for name, value in factories.items()):
        raise ConfigError(Problem("environment.factory", f"{config.factory} must map names to environment classes"))
    return factories


def method_names(environment_class: type) -> list[str]:
    """The methods that are tools, in TRL's order."""
    members = inspect.getmembers(environment_class, inspect.isfunction)
    return [name for name, _ in members if not name.startswith("_") and name not in NOT_TOOLS]
