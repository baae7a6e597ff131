"""Read and replace the contents of the mutable containers that the tests and the response share."""

from __future__ import annotations

import operator
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

# Subclasses come before their bases.
CONTAINERS: tuple[type, ...] = (OrderedDict, defaultdict, Counter, dict, list, set, deque, bytearray)


def container_base(value: Any) -> Any:
    """The class in CONTAINERS that the value is an instance of, or None."""
    kind = type(value)
    return kind if kind in CONTAINERS else next((base for base in CONTAINERS if issubclass(kind, base)), None)


def contents(container: Any) -> list[Any]:
    """The items; for a dict, the keys and then the values; for a NumPy array, its bytes."""
    base = container_base(container)
    if base is None:
        return [container.tobytes()]
    if issubclass(base, dict):
        plain: Any = OrderedDict if base is OrderedDict else dict
        pairs = list(dict.items(container))
        if plain is OrderedDict:
            pairs = [(key, dict.__getitem__(container, key)) for key in plain.__iter__(container)]
        return [key for key, _ in pairs] + [value for _, value in pairs]
    return list(base.__iter__(container))


def has_changed(container: Any, earlier: list[Any]) -> bool:
    items = contents(container)
    if container_base(container) is None:
        return items != earlier
    return len(items) != len(earlier) or not all(map(operator.is_, items, earlier, strict=True))


def fill(container: Any, items: list[Any]) -> None:
    """Replace the contents in place, without calling any method that a subclass overrides."""
    base = container_base(container)
    if base is None:
        import numpy

        container[...] = numpy.frombuffer(items[0], container.dtype).reshape(container.shape)
        return
    base.clear(container)
    if issubclass(base, dict):
        half = len(items) // 2
        for key, value in zip(items[:half], items[half:], strict=True):
            base.__setitem__(container, key, value)
    elif base is set:
        set.update(container, items)
    else:
        base.extend(container, items)
