"""The calling conventions of reward functions: ours and those of other tools. See docs/topics/rewards.md."""

from __future__ import annotations

import difflib
import dis
import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping
from functools import partial
from types import CodeType
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.user_code import code_of, describe_error
from rlhf_cli.common.user_code.containment import ending_children
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.reward.columns import REFERENCE_COLUMNS

Convention = Literal["rlhf", "trl", "verl", "openrlhf", "easyr1"]

SIGNATURES: dict[Convention, str] = {
    "rlhf": "f(prompts, responses, **columns)",
    "trl": "f(completions, **kwargs)",
    "verl": "f(data_source, solution_str, ground_truth, extra_info)",
    "openrlhf": "f(queries, prompts, labels)",
    "easyr1": "f(reward_inputs)",
}
TRL_EXTRAS = ("completion_ids", "trainer_state", "log_extra", "log_metric")
IMAGE_ARGUMENTS = ("images", "image")
VERL_ARGUMENTS = ("data_source", "solution_str", "ground_truth", "extra_info")
VERL_BATCH_ARGUMENTS = ("data_sources", "solution_strs", "ground_truths", "extra_infos")
INPUTS = ("prompts", "responses", "completions", "queries", *TRL_EXTRAS, *VERL_ARGUMENTS, *VERL_BATCH_ARGUMENTS)


class Parameters(NamedTuple):
    """The signature of a function.

    Attributes:
        positional: Names of the parameters that can be passed by position.
        by_name: For each parameter that can be passed by name, whether it is required.
        takes_args: It has *args.
        takes_kwargs: It has **kwargs.
        bound: The names that the source's `kwargs` fill. A column of the same name is not passed.
        options: The names whose default or annotation shows that they take no list.
    """

    positional: list[str]
    by_name: dict[str, bool]
    takes_args: bool
    takes_kwargs: bool
    bound: Collection[str] = ()
    options: Collection[str] = ()

    @property
    def required(self) -> list[str]:
        return [name for name, is_required in self.by_name.items() if is_required]

    @property
    def names_solution(self) -> bool:
        return "solution_str" in self.by_name or "solution_strs" in self.by_name

    @property
    def names_input(self) -> bool:
        return any(name in INPUTS for name in self.by_name)

    def without_first(self, count: int) -> Parameters:
        """The parameters that remain when `count` arguments are passed by position."""
        by_name = {name: required for name, required in self.by_name.items() if name not in self.positional[:count]}
        return self._replace(positional=self.positional[count:], by_name=by_name)

    def takes(self, name: str) -> bool:
        return name not in self.bound and (self.takes_kwargs or name in self.by_name)

    def accepted(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """The keyword arguments that the function takes."""
        return {name: value for name, value in arguments.items() if self.takes(name)}


def read_parameters(function: Callable[..., Any]) -> Parameters:
    try:
        parameters = list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values())
    except ValueError:  # some built-in callables have no signature
        return Parameters([], {}, takes_args=True, takes_kwargs=False)
    return Parameters(
        positional=[p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)],
        by_name={
            p.name: p.default is p.empty for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)
        },
        takes_args=any(p.kind is p.VAR_POSITIONAL for p in parameters),
        takes_kwargs=any(p.kind is p.VAR_KEYWORD for p in parameters),
        options=[p.name for p in parameters if _is_option(p)],
    )


def _is_option(parameter: inspect.Parameter) -> bool:
    has_scalar_default = isinstance(parameter.default, int | float | str) and parameter.default != ""
    is_number = parameter.annotation in (int, float, bool, "int", "float", "bool")
    return parameter.name not in INPUTS and (has_scalar_default or is_number)


def is_factory(parameters: Parameters, kwargs: Mapping[str, Any]) -> bool:
    """Whether a function takes the source's `kwargs` but no responses, and so must return the reward function."""
    if parameters.takes_args or parameters.takes_kwargs or parameters.names_input:
        return False
    if not kwargs:
        return not parameters.positional and not parameters.by_name
    return not parameters.required or not kwargs.keys().isdisjoint(parameters.positional[:2] or parameters.by_name)


def call_factory(factory: Callable[..., Any], kwargs: Mapping[str, Any], key: str) -> Callable[..., Any]:
    """Return the reward function that a factory makes. Raises ConfigError."""
    _check_names(read_parameters(factory), kwargs, key)
    about = "the function takes no responses, so it was called as a factory, and"
    try:
        with ending_children():
            function: Callable[..., Any] = factory(**kwargs)
    except (Exception, SystemExit) as error:
        problem = f"{about} raised {describe_error(error, code_of(factory))}"
        raise ConfigError(Problem(f"{key}.kwargs", problem)) from error
    if not callable(function):
        raise ConfigError(Problem(f"{key}.function", f"{about} returned {function!r:.60} instead of a function"))
    return function


def bind_kwargs(
    function: Callable[..., Any], convention: Convention, kwargs: Mapping[str, Any], key: str
) -> tuple[Callable[..., Any], Parameters]:
    """Return the function with the source's `kwargs`, and the parameters that remain. Raises ConfigError."""
    parameters = read_parameters(function)
    if not kwargs:
        return function, parameters
    _check_names(parameters.without_first(_num_positional(parameters, convention)), kwargs, key)
    by_name = {name: is_required for name, is_required in parameters.by_name.items() if name not in kwargs}
    return partial(function, **kwargs), parameters._replace(by_name=by_name, bound=tuple(kwargs))


def _num_positional(parameters: Parameters, convention: Convention) -> int:
    if convention == "verl":
        return 0 if parameters.names_solution or len(parameters.positional) < 2 else 2
    return {"rlhf": 2, "trl": 0, "openrlhf": 3, "easyr1": 1}[convention]


def check_call(function: Callable[..., Any], parameters: Parameters, convention: Convention, key: str) -> None:
    """Raise ConfigError if the convention's arguments cannot fill the parameters, whatever columns the data has."""
    num_positional = _num_positional(parameters, convention)
    remaining = parameters.without_first(num_positional).by_name
    offered: Collection[str] = remaining if convention in ("rlhf", "trl") else IMAGE_ARGUMENTS
    if convention == "verl" and not num_positional:
        offered = (*offered, *(VERL_BATCH_ARGUMENTS if "solution_strs" in remaining else VERL_ARGUMENTS))
    if hasattr(getattr(function, "func", function), "__wrapped__"):  # a decorator may add or drop arguments
        return
    try:
        signature = inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)
    except ValueError:  # some built-in callables have no signature
        return
    try:
        signature.bind(*[None] * num_positional, **{name: None for name in remaining if name in offered})
    except TypeError as error:
        advice = f"Give its options in {key}.kwargs, or set {key}.convention"
        if convention == "verl" and num_positional and any(map(remaining.get, VERL_ARGUMENTS)):
            advice = "Name the response's parameter solution_str; otherwise, only the response and reference are passed"
        problem = f"cannot be called in the {convention} convention, as {SIGNATURES[convention]}: {error}. {advice}"
        raise ConfigError(Problem(f"{key}.function", problem)) from None


def _check_names(parameters: Parameters, kwargs: Mapping[str, Any], key: str) -> None:
    """Reject unknown names. **kwargs would swallow a misspelled one, so near misses are rejected even then."""
    free = [name for name in parameters.by_name if name not in INPUTS]
    for name in map(str, kwargs):
        close = difflib.get_close_matches(name, [other for other in free if other not in kwargs], n=1, cutoff=0.8)
        if name in INPUTS or (name not in free and (close or not parameters.takes_kwargs)):
            advice = f"did you mean {close[0]}?" if close else f"allowed: {', '.join(free) or '(none)'}"
            raise ConfigError(Problem(f"{key}.kwargs.{name}", f"is not a free parameter of the function; {advice}"))


def detect_convention(parameters: Parameters, function: str, key: str) -> Convention:
    """The convention that the parameter names show. Raises ConfigError if they fit none, or contradict ours.

    `f(prompts, completions, ...)` fits both ours and TRL's, and is ours unless it names an argument that only TRL has.
    """
    first, second = [*parameters.positional, "", ""][:2]
    names = parameters.by_name
    if second == "responses" and first != "completions":
        return "rlhf"
    if parameters.names_solution:
        return "verl"
    if (first, second) == ("queries", "prompts"):
        return "openrlhf"
    if any(name in names for name in TRL_EXTRAS) or first == "environments":
        return "trl"
    if "completions" in names and (second != "completions" or first in (*REFERENCE_COLUMNS, *IMAGE_ARGUMENTS)):
        return "trl"
    if second == "ground_truth" and first not in ("prompts", "responses"):
        return "verl"
    if _takes_prompts_and_responses(parameters):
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


def _takes_prompts_and_responses(parameters: Parameters) -> bool:
    first, second = [*parameters.positional, "", ""][:2]
    if first == "responses" or second == "ground_truths" or second in parameters.options:
        return False
    return bool(second) or parameters.takes_args


def needs_reference(code: CodeType | None, parameters: Parameters, convention: Convention) -> bool:
    """Whether a function reads the reference that its convention passes. Many only accept it, or give it a default."""
    if code is None:
        return False
    if convention == "easyr1":
        return _has_constant(code, "ground_truth")
    names = {"verl": ["ground_truth", "ground_truths"], "openrlhf": parameters.positional[2:3]}.get(convention, [])
    read = set(code.co_cellvars)
    for instruction in dis.get_instructions(code):
        if "LOAD_FAST" in instruction.opname:  # since Python 3.13, one instruction may load two variables
            read.update(instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval])
    return any(name in read and name in parameters.required for name in names)


def _has_constant(code: CodeType, text: str) -> bool:
    return any(_has_constant(each, text) if isinstance(each, CodeType) else each == text for each in code.co_consts)


def expected_trl_argument(error: BaseException | None, columns: Collection[str]) -> bool:
    """Whether a function looked in its **kwargs for an argument or a column that the trl convention would pass."""
    return isinstance(error, KeyError) and bool(error.args) and error.args[0] in (*TRL_EXTRAS, *columns)
