"""Options of the `environment` section: the tools that a policy may call, and the limits of an episode."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import Names, Options, opt, split_function, unread


@dataclass
class ToolConfig(Options):
    type: Literal["function", "python"] = opt(
        "function", "function: your own Python function; python: the built-in tool that runs the policy's code"
    )
    path: str | None = opt(None, "function: the .py file (null = import it)", names=Names("code", function="function"))
    function: str | None = opt(None, "function: its name in the file at path, or a dotted name such as my_package.add")
    sandbox: Literal["bwrap", "none"] = opt(
        "bwrap",
        "python: bwrap = run in bubblewrap, without network or your files; none = generated code runs with your"
        " permissions",
    )
    time_limit: int = opt(5, "python: CPU seconds per call", ge=1)
    memory_limit: int = opt(1024, "python: MB of memory per call", ge=64)

    def check(self) -> Iterator[Problem]:
        if self.type == "python":
            yield from unread(self, ("path", "function"), "type: function")
            return
        yield from unread(self, ("sandbox", "time_limit", "memory_limit"), "type: python")
        yield from _check_name("function", self.function, self.path)


@dataclass
class EnvironmentConfig(Options):
    tools: list[ToolConfig] = opt([], "functions that the policy may call, e.g. [{path: tools.py, function: add}]")
    path: str | None = opt(
        None,
        "the .py file that defines environment.factory (null = import it)",
        names=Names("code", function="factory"),
    )
    factory: str | None = opt(
        None,
        "an environment class with reset(**row), methods that are its tools and optionally get_reward(); or a function"
        " that returns an instance; or a dict of these, from which the column `environment` selects",
    )
    agent: str | None = opt(
        None,
        "FILE.py:FUNCTION: a function of the row that runs your own agent, whose OpenAI client reaches the policy;"
        " it returns a number (the reward) or a string (the answer)",
        names="code",
    )
    extra_prompt_tokens: int = opt(
        1024, "agent: tokens that its instructions, tool definitions and rewritten history may add to a prompt", ge=0
    )
    max_turns: int = opt(8, "maximum number of the policy's messages in an episode", ge=1)
    timeout: float = opt(
        30.0,
        "seconds that one call of a tool, reset or get_reward may take, or an agent between two requests",
        gt=0,
        affects_result=False,
    )
    max_output_chars: int = opt(4000, "a tool's result is truncated to this many characters", ge=1)
    max_concurrent: int = opt(
        128, "episodes in progress on each rank; each has its own process for tools", ge=1, affects_result=False
    )

    @property
    def is_enabled(self) -> bool:
        return bool(self.tools or self.factory or self.agent)

    @property
    def may_have_reward(self) -> bool:
        """Whether the user's code can return a reward, which shows only when it is imported or run."""
        return bool(self.factory or self.agent)

    @property
    def num_extra_tokens(self) -> int:
        """By how many tokens a sequence may exceed its row's prompt and generation.max_new_tokens."""
        return self.extra_prompt_tokens if self.agent else 0

    @property
    def files(self) -> dict[str, str]:
        """The files of the user's code, by option."""
        agent = split_function(self.agent)
        paths = {"path": self.path, "agent": agent.file if agent else None}
        paths |= {f"tools[{number}].path": tool.path for number, tool in enumerate(self.tools)}
        return {option: path for option, path in paths.items() if path}

    def check(self) -> Iterator[Problem]:
        if self.agent:
            if split_function(self.agent) is None:
                yield Problem("agent", f"got {self.agent!r}; expected FILE.py:FUNCTION, such as agent.py:run")
            for name in ("tools", "path", "factory"):
                if getattr(self, name):
                    yield Problem(
                        name, "cannot be combined with environment.agent, which has its own tools; remove one"
                    )
            yield from unread(self, ("max_output_chars",), "environment.tools or environment.factory")
            return
        if self.is_enabled or self.path:
            yield from unread(self, ("extra_prompt_tokens",), "environment.agent")
        if self.factory or self.path:
            yield from _check_name("factory", self.factory, self.path)
        elif not self.tools:
            yield from unread(self, (), "environment.tools, environment.factory or environment.agent")


def _check_name(key: str, name: str | None, path: str | None) -> Iterator[Problem]:
    if not name:
        yield Problem(key, "is required: a name in the file at path, or a dotted name")
    elif not path and "." not in name:
        yield Problem(key, f"{name!r} is not a dotted name; set path to its file, or write module.{name}")
