"""The tools and environments of a config, checked and described as chat templates take them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from types import MethodType
from typing import Any, NamedTuple

from transformers.utils.chat_template_utils import get_json_schema

from rlhf_cli.common.user_code import code_of, describe_error
from rlhf_cli.data.parse.cells import as_written
from rlhf_cli.data.parse.messages import template_inputs
from rlhf_cli.data.prepare.prompts import ToolsOfRow
from rlhf_cli.environment.definitions import UNNAMED, Tool, load_factories, load_functions, method_names
from rlhf_cli.environment.python_tool import check_sandbox
from rlhf_cli.errors import ConfigError, DataError, Problem
from rlhf_cli.options.schema import EnvironmentConfig, EvaluateConfig, RewardSourceConfig, RlConfig

SELECTOR = "environment"  # the column that selects from a dict of factories

Schema = dict[str, Any]


class Environment(NamedTuple):
    """What the rank knows of an environment.

    Attributes:
        name: Its key in a dict of factories, else UNNAMED.
        tools: The JSON schemas of the standalone functions, then of its methods.
        class_name: None if there are only functions.
    """

    name: str
    tools: list[Schema]
    class_name: str | None = None
    has_reward: bool = False

    @property
    def tool_names(self) -> list[str]:
        return [tool["function"]["name"] for tool in self.tools]


class Toolbox:
    """All environments of a config."""

    def __init__(self, config: EnvironmentConfig):
        """Import the user's code. Raises ConfigError for a tool that cannot be described to the policy."""
        self.config = config
        for number, tool in enumerate(config.tools):
            if tool.type == "python":
                check_sandbox(tool, f"environment.tools[{number}].sandbox")
        functions = [
            _schema(function, f"environment.tools[{number}].function")
            for number, function in enumerate(load_functions(config))
        ]
        self.environments = {
            name: _describe(name, factory, functions) for name, factory in load_factories(config).items()
        } or {UNNAMED: Environment(UNNAMED, functions)}
        for environment in self.environments.values():
            names = environment.tool_names
            if repeated := [name for name in names if names.count(name) > 1]:
                raise ConfigError(Problem("environment.tools", f"two tools are named {repeated[0]!r}; rename one"))

    def environment_of(self, columns: Mapping[str, Any], source: str) -> Environment:
        """The environment of a row. Raises DataError if the row selects none."""
        if UNNAMED in self.environments:
            return self.environments[UNNAMED]
        name = as_written(columns, SELECTOR, columns.get(SELECTOR))
        if not isinstance(name, str) or name not in self.environments:
            raise DataError(
                f"{source}: the column {SELECTOR!r} is {name!r}, but {self.config.factory} has only"
                f" {', '.join(self.environments)}"
            )
        return self.environments[name]

    @property
    def tools_of(self) -> ToolsOfRow:
        return ToolsOfRow(self._definitions, repr((bool(self.config.agent), self.environments)))

    def _definitions(self, columns: Mapping[str, Any], source: str) -> list[Schema]:
        """The definitions in a row's prompt. An agent sends its own, so the row keeps those that it has."""
        if self.config.agent:
            own = template_inputs(columns, source)[0] or []
            return [tool if "function" in tool else {"type": "function", "function": tool} for tool in own]
        return self.environment_of(columns, source).tools

    def describe(self, call_format: str) -> str:
        """A line for the log."""
        names = dict.fromkeys(name for environment in self.environments.values() for name in environment.tool_names)
        return f"tools: {', '.join(names) or '(none)'}; calls are parsed as {call_format}"


def open_toolbox(config: EnvironmentConfig) -> Toolbox | None:
    """None if the config has no tools."""
    return Toolbox(config) if config.is_enabled else None


def with_environment_reward[ConfigT: RlConfig | EvaluateConfig](config: ConfigT) -> ConfigT:
    """Add a source for the environments' own `get_reward`, as TRL does, unless `reward.sources` lists one.

    An agent's result is not known before it runs, so it is added only if nothing else scores the responses.

    Raises:
        ConfigError: The source is listed but no environment has a reward, or PPO is left without any reward.
    """
    sources = config.reward.sources
    environments = Toolbox(config.environment).environments.values() if config.environment.factory else ()
    has_reward = any(environment.has_reward for environment in environments)
    is_listed = any(source.type == "environment" for source in sources)
    if config.environment.agent:
        has_reward = is_listed or not (sources or config.has_other_signal)
    if is_listed and not has_reward:
        raise ConfigError(Problem("reward.sources", "type environment needs environment.factory with get_reward()"))
    if has_reward and not is_listed:
        reward: Any = replace(config.reward, sources=[*sources, RewardSourceConfig(type="environment")])
        return replace(config, reward=reward)
    if not sources and isinstance(config, RlConfig) and config.requires_reward:
        raise ConfigError(Problem("reward.sources", f"is required: {config.environment.factory} has no get_reward()"))
    return config


def _describe(name: str, factory: Callable[[], Any], functions: Sequence[Schema]) -> Environment:
    key = "environment.factory"
    try:
        # A class is not instantiated here: its constructor may open connections or start programs.
        environment_class = factory if inspect.isclass(factory) else type(factory())
    except Exception as error:
        raise ConfigError(Problem(key, f"raised {describe_error(error, code_of(factory))}")) from error
    if not callable(getattr(environment_class, "reset", None)):
        raise ConfigError(Problem(key, f"{environment_class.__name__} has no method reset(self, **row); add one"))
    methods = []
    for method in method_names(environment_class):
        function = getattr(environment_class, method)
        is_static = isinstance(inspect.getattr_static(environment_class, method), staticmethod)
        schema = _schema(function if is_static else MethodType(function, environment_class), key)
        schema["function"]["name"] = method
        methods.append(schema)
    has_reward = hasattr(environment_class, "get_reward")
    return Environment(name, [*functions, *methods], environment_class.__name__, has_reward)


def _schema(function: Tool, key: str) -> Schema:
    try:
        return dict(get_json_schema(function))
    except Exception as error:  # transformers raises several kinds for a docstring or a hint that it cannot read
        raise ConfigError(
            Problem(
                key,
                f"{getattr(function, '__qualname__', function)} cannot be a tool: {error}. A tool needs type hints and"
                " a Google-style docstring that describes every argument under `Args:`. A method whose name starts"
                " with _ is not a tool",
            )
        ) from error
