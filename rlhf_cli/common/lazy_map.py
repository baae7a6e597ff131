"""A sequence that computes its items when they are read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, overload


@dataclass(frozen=True, eq=False)
class LazyMap[T](Sequence[T]):
    """Like `map`, for any number of passes and for random access. It keeps no result."""

    function: Callable[[Any], T]
    items: Sequence[Any]

    def __len__(self) -> int:
        return len(self.items)

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> LazyMap[T]: ...

    def __getitem__(self, index: int | slice) -> T | LazyMap[T]:
        if isinstance(index, slice):
            return LazyMap(self.function, self.items[index])
        return self.function(self.items[index])

    def __iter__(self) -> Iterator[T]:
        return map(self.function, self.items)
