"""Load the function that an option names, call it, and check what it returns."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

from torch import Tensor

from rlhf_cli.common.user_code import code_of, describe_error, import_name
from rlhf_cli.errors import ConfigError, Problem, RunFailed
from rlhf_cli.options.schema.options import split_function

METRIC_NAME = re.compile(r"\w+", re.ASCII)


class ObjectiveFailed(RunFailed):
    """A user's function raised an error or returned something unusable."""

    def __init__(self, problem: Problem):
        super().__init__(str(problem))
        self.problem = problem


class LossOutput(NamedTuple):
    """A loss and its metrics, each with one value per token or pair. The metrics are detached."""

    losses: Tensor
    metrics: dict[str, Tensor]


@dataclass(frozen=True)
class ObjectiveFunction:
    """An advantage estimator or a loss, built in or from a user's file.

    Attributes:
        key: The option that names it.
        name: The value of that option.
        kwargs: Passed to the function after its inputs.
    """

    key: str
    name: str
    function: Callable[..., Any]
    kwargs: Mapping[str, Any]

    @classmethod
    def load(cls, key: str, name: str, kwargs: Mapping[str, Any]) -> ObjectiveFunction:
        """Import the user's function `name`, given as FILE.py:FUNCTION. Raises ConfigError."""
        parts = split_function(name)
        assert parts is not None, name
        try:
            function = import_name(parts.file, parts.function, key, "function")
        except ConfigError as error:
            raise ConfigError([Problem(key, problem.message) for problem in error.problems]) from error
        return cls(key, name, function, kwargs)

    @property
    def is_builtin(self) -> bool:
        return split_function(self.name) is None

    def __call__(self, inputs: Any) -> Any:
        """Call the function on a record. A user's function gets copies, so that it may change them in place."""
        if self.is_builtin:
            return self.function(inputs, **self.kwargs)
        values = {field.name: getattr(inputs, field.name) for field in fields(inputs)}
        copies = {name: value.clone() if isinstance(value, Tensor) else copy(value) for name, value in values.items()}
        try:
            return self.function(replace(inputs, **copies), **self.kwargs)
        except (Exception, SystemExit) as error:
            raise self.failed(f"raised {describe_error(error, code_of(self.function))}") from error

    def losses(self, inputs: Any, size: int, unit: str) -> LossOutput:
        """Call a loss, which returns `losses` or `(losses, metrics)`.

        Args:
            size: The number of tokens or pairs in `inputs`.
            unit: "token" or "pair", for messages.

        Raises:
            ObjectiveFailed: The function raised an error, or did not return one value per unit.
        """
        result = self(inputs)
        has_metrics = isinstance(result, tuple) and len(result) == 2 and isinstance(result[1], Mapping)
        losses, metrics = result if has_metrics else (result, {})
        expected = f"one value per {unit}, shape ({size},)"
        if not isinstance(losses, Tensor) or losses.shape != (size,) or not losses.is_floating_point():
            raise self.failed(
                f"returned {describe_value(losses)}; return a float tensor with {expected}, or that tensor and a dict"
                " of metrics. Do not sum or average it"
            )
        for name, values in metrics.items():
            if not isinstance(name, str) or not METRIC_NAME.fullmatch(name):
                raise self.failed(f"returned a metric named {name!r}; use only letters, digits and underscores")
            if not isinstance(values, Tensor) or values.shape != (size,):
                raise self.failed(f"returned {describe_value(values)} as the metric {name}; return {expected}")
        return LossOutput(losses, {name: metrics[name].detach().to(losses) for name in sorted(metrics)})

    def check_metric_names(self, output: LossOutput, expected: tuple[str, ...]) -> None:
        """Raise ObjectiveFailed if the metrics are not those of the trial; the ranks sum them by position."""
        if tuple(output.metrics) != expected:
            raise self.failed(
                f"returned the metrics {list(output.metrics)} for one batch and {list(expected)} for another; return"
                " the same names in every call"
            )

    def failed(self, what: str) -> ObjectiveFailed:
        return ObjectiveFailed(Problem(self.key, f"{self.name} {what}"))


def describe_value(value: object) -> str:
    if isinstance(value, Tensor):
        return f"a {str(value.dtype).removeprefix('torch.')} tensor of shape {tuple(value.shape)}"
    return "None" if value is None else f"a {type(value).__name__}"
