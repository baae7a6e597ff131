"""The calling conventions of reward functions: ours, TRL's, verl's and OpenRLHF's. See docs/reference/rewards.md."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from typing import Any, Literal, NamedTuple

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.reward.columns import REFERENCE_COLUMNS

Convention = Literal["rlhf", "trl", "verl", "openrlhf"]

SIGNATURES: dict[Convention, str] = {
    "rlhf": "f(prompts, responses, **columns)",
    "trl": "f(completions, **kwargs)",
    "verl": "f(data_source, solution_str, ground_truth, extra_info)",
    "openrlhf": "f(queries, prompts, labels)",
}
TRL_EXTRAS = ("completion_ids", "trainer_state", "log_extra", "log_metric")
IMAGE_ARGUMENTS = ("images", "image")
VERL_ARGUMENTS = ("data_source", "solution_str", "ground_truth", "extra_info")
VERL_BATCH_ARGUMENTS = ("data_sources", "solution_strs", "ground_truths", "extra_infos")


class Parameters(NamedTuple):
    """The signature of a function.

    Attributes:
        positional: Names of the parameters that can be passed by position.
        by_name: For each parameter that can be passed by name, whether it is required.
        takes_args: It has *args.
        takes_kwargs: It has **kwargs.
    """

    positional: list[str]
    by_name: dict[str, bool]
    takes_args: bool
    takes_kwargs: bool

    @property
    def required(self) -> list[str]:
        return [name for name, is_required in self.by_name.items() if is_required]

    def without_first(self, count: int) -> Parameters:
        """The parameters that remain when `count` arguments are passed by position."""
        by_name = {name: required for name, required in self.by_name.items() if name not in self.positional[:count]}
        return self._replace(positional=self.positional[count:], by_name=by_name)

    def takes(self, name: str) -> bool:
        return self.takes_kwargs or name in self.by_name

    def accepted(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """The keyword arguments that the function takes."""
        return {name: value for name, value in arguments.items() if self.takes(name)}


def read_parameters(function: Callable[..., Any]) -> Parameters:
    try:
        parameters = list(inspect.signature(function).parameters.values())
    except ValueError:  # some built-in callables have no signature
        return Parameters([], {}, takes_args=True, takes_kwargs=False)
    return Parameters(
        positional=[p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)],
        by_name={
            p.name: p.default is p.empty for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
        },
        takes_args=any(p.kind is p.VAR_POSITIONAL for p in parameters),
        takes_kwargs=any(p.kind is p.VAR_KEYWORD for p in parameters),
    )


def detect_convention(parameters: Parameters, function: str, key: str) -> Convention:
    """The convention that the parameter names show. Raises ConfigError if they fit none, or contradict ours.

    `f(prompts, completions, ...)` fits both ours and TRL's, and is ours unless it names an argument that only TRL has.
    """
    first, second = [*parameters.positional, "", ""][:2]
    names = parameters.by_name
    if second == "responses" and first != "completions":
        return "rlhf"
    if "solution_str" in names or "solution_strs" in names:
        return "verl"
    if (first, second) == ("queries", "prompts"):
        return "openrlhf"
    if any(name in names for name in TRL_EXTRAS) or first == "environments":
        return "trl"
    if "completions" in names and (second != "completions" or first in (*REFERENCE_COLUMNS, *IMAGE_ARGUMENTS)):
        return "trl"
    if second == "ground_truth" and first not in ("prompts", "responses"):
        return "verl"
    is_ours = len(parameters.positional) >= 2 or parameters.takes_args
    if is_ours and first != "responses":
        return "rlhf"
    if parameters.takes_kwargs and first in ("", "prompts"):
        return "trl"
    allowed = "; ".join(f"{name}: {signature}" for name, signature in SIGNATURES.items())
    raise ConfigError(
        Problem(
            f"{key}.function",
            f"{function}({', '.join(parameters.positional)}) fits no calling convention ({allowed}). Rename its"
            f" parameters, or set {key}.convention",
        )
    )


def expected_trl_argument(error: BaseException | None, columns: Collection[str]) -> bool:
    """Whether a function looked in its **kwargs for an argument or a column that the trl convention would pass."""
    return isinstance(error, KeyError) and bool(error.args) and error.args[0] in (*TRL_EXTRAS, *columns)
