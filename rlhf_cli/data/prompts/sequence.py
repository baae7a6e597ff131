"""A prompt, and sequences that build their prompts on demand."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, overload

import numpy as np

from rlhf_cli.data import rows
from rlhf_cli.data.images import Images


class Reply(str):
    """What the assistant says in a row that became a prompt: the column `reference`, unless the row has its own."""


class Prompt(NamedTuple):
    """token_ids (P,) int32, BOS and generation prompt included; messages: the dialogue, None = raw text that the
    response continues; text: the raw text, or the dialogue without a template; columns: the further columns of the row;
    source: where it stands; row_number: of the row among those that were read, which identifies the problem.
    draw: tells apart the times that training takes a row, at each of which an environment may make up another task.
    entry: the index of its file among those of data.path, followed by those of data.eval_path.

    A dialogue that lost its start (data.overlong=truncate) has all its messages here, and the tokens that are left.
    """

    token_ids: np.ndarray
    messages: tuple[rows.Message, ...] | None
    text: str
    columns: Mapping[str, Any]
    source: str
    row_number: int = 0
    draw: int = 0
    entry: int = 0

    @property
    def images(self) -> Images:
        """Those whose tokens are in `token_ids`, in order."""
        return rows.images_in(self.messages)


class PromptTable(Protocol):
    """Prompts by their `row_number`. lengths (N,): their tokens; has_images (N,): bool."""

    lengths: np.ndarray
    has_images: np.ndarray

    def prompt(self, row_number: int) -> Prompt: ...


@dataclass(frozen=True, eq=False)
class LazyPrompts(Sequence[Prompt]):
    """The prompts of a table that have these `row_numbers`, which may repeat.

    Iterating builds every prompt. The functions below avoid that, and also take lists.
    """

    table: PromptTable
    row_numbers: np.ndarray

    def __len__(self) -> int:
        return len(self.row_numbers)

    @overload
    def __getitem__(self, index: int) -> Prompt: ...

    @overload
    def __getitem__(self, index: slice) -> LazyPrompts: ...

    def __getitem__(self, index: int | slice) -> Prompt | LazyPrompts:
        if isinstance(index, slice):
            return LazyPrompts(self.table, self.row_numbers[index])
        return self.table.prompt(int(self.row_numbers[index]))

    def __iter__(self) -> Iterator[Prompt]:
        return map(self.table.prompt, map(int, self.row_numbers))

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy for another process holds all rows. Ranks use `run.data.shared_prompts` instead."""
        return list, (), None, iter(self)


@dataclass(frozen=True)
class PromptColumns:
    """The columns of each prompt, for any number of passes."""

    prompts: Sequence[Prompt]

    def __iter__(self) -> Iterator[Mapping[str, Any]]:
        return (prompt.columns for prompt in self.prompts)


def prompt_lengths(prompts: Sequence[Prompt]) -> np.ndarray:
    """The number of tokens in each prompt, shape (N,)."""
    if isinstance(prompts, LazyPrompts):
        return np.asarray(prompts.table.lengths[prompts.row_numbers])
    return np.array([len(prompt.token_ids) for prompt in prompts], np.int64)


def longest_prompt(prompts: Sequence[Prompt]) -> int:
    return int(prompt_lengths(prompts).max(initial=0))


def select_prompts(prompts: Sequence[Prompt], indices: np.ndarray) -> Sequence[Prompt]:
    if isinstance(prompts, LazyPrompts):
        return LazyPrompts(prompts.table, prompts.row_numbers[indices])
    return [prompts[index] for index in indices]


def image_prompts(prompts: Sequence[Prompt]) -> Sequence[Prompt]:
    """The prompts that have images."""
    if isinstance(prompts, LazyPrompts):
        return select_prompts(prompts, np.flatnonzero(prompts.table.has_images[prompts.row_numbers]))
    return [prompt for prompt in prompts if prompt.images]


def prompt_of_row(prompts: Sequence[Prompt], row_number: int) -> Prompt:
    if isinstance(prompts, LazyPrompts):
        return prompts.table.prompt(row_number)
    return next(prompt for prompt in prompts if prompt.row_number == row_number)
