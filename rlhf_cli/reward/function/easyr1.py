"""EasyR1's convention, as in its `verl/workers/reward/function.py`: a dict for each response, alone or in a list."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from rlhf_cli.data.parse.cells import as_written
from rlhf_cli.errors import DataError
from rlhf_cli.reward.columns import find_reference
from rlhf_cli.reward.function.arguments import completion_ids, ground_truth
from rlhf_cli.reward.function.conventions import read_parameters
from rlhf_cli.reward.source import ScoredText

FORMS = {"reward_inputs": "batch", "reward_input": "sequential"}  # by the name of the first parameter
LENGTH = "response_length"


def form_of(function: Callable[..., Any]) -> str | None:
    """Return the REWARD_TYPE of the function's file, else the form that its first parameter names, else None."""
    declared = getattr(inspect.unwrap(function), "__globals__", {}).get("REWARD_TYPE")
    first, *_ = [*read_parameters(function).positional, ""]
    return str(declared) if declared in FORMS.values() else FORMS.get(first)


def fits(function: Callable[..., Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a function is marked as EasyR1's, and takes one input besides its options."""
    parameters = read_parameters(function)
    first, second = [*parameters.positional, "", ""][:2]
    if form_of(function) is None or not first or first in kwargs or parameters.names_input:
        return False
    if first not in FORMS and (parameters.takes_args or parameters.takes_kwargs or first not in parameters.required):
        return False
    return second not in parameters.required or second in kwargs or second in parameters.options


class _WithoutLength(dict[str, Any]):
    """The input for a response without tokens. A default for its length would silently change the reward."""

    def __missing__(self, key: str) -> Any:
        if key == LENGTH:
            raise DataError(f"{LENGTH} counts tokens; for a response from a file, set the source's `tokenizer`")
        raise KeyError(key)

    def get(self, key: str, default: Any = None) -> Any:
        return self[key] if key == LENGTH else super().get(key, default)


def reward_input(text: ScoredText, reference: str, tokenizer: Any) -> dict[str, Any]:
    """Return the dict for a response. A reference that is not a string keeps its type, as in EasyR1."""
    name, truth = find_reference(text, reference) or ("", None)
    if isinstance(truth, str):
        truth = ground_truth(text, (), reference)
    item = {"response": text.transcript, "ground_truth": as_written(text.columns, name, truth)}
    ids = completion_ids(text, tokenizer)
    return _WithoutLength(item) if ids is None else item | {LENGTH: len(ids)}
