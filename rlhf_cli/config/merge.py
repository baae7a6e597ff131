"""One ordered list of layers gives both the values of a config and their sources."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlhf_cli.config.layers import VARS, Layer, Source, split_unknown
from rlhf_cli.config.spelling import Spelling, aliased
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import StageInfo, to_dict
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import (
    ABSENT,
    Keys,
    Whole,
    contains,
    dotted,
    is_index,
    leaves,
    option_in,
    overlap,
    value_at,
)

OF_RUNS = (Source.INHERITED, Source.STORED)


class Merged:
    """Layers over the schema's defaults. Mappings are merged, and any other value replaces the earlier one.

    A run's value is replaced only from a higher source, so a shipped file that has changed does not reach the run.

    Attributes:
        raw: The nested values, before they are checked against the schema.
        winners: The layer of each value, by full key and in the order of merging.
        unplaced: The problem with each key that names a missing entry of a list.
    """

    def __init__(self, stage: StageInfo, layers: Iterable[Layer], has_defaults: bool = True):
        self.stage = stage
        self.layers = list(layers)
        self.raw = to_dict(stage.config()) if has_defaults else {}
        self.winners: dict[str, Layer] = {}
        self.unplaced: dict[str, str] = {}
        entries = [(keys, value, layer) for layer in self.layers for keys, value in leaves(layer.values)]
        for keys, value, layer in sorted(entries, key=lambda entry: entry[0][0] != VARS):  # others refer to `vars`
            self._merge(keys, value, layer)

    def with_options(self, options: Mapping[str, Any], source: Source | None = None) -> Merged:
        """Add values that follow from the earlier layers. By default, each option keeps its source."""
        added = [Layer.of({key: value}, source or self.source(key)) for key, value in options.items()]
        return Merged(self.stage, [*self.layers, *added]) if added else self

    def differences(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the options in which a nested config differs from this one."""
        others = {key: option_in(values, key) for key in self.stage.options}
        return {key: value for key, value in others.items() if value != option_in(self.values, key)}

    @cached_property
    def checked(self) -> tuple[Any, list[Problem], list[Problem]]:
        """The result of `collect`, without the unknown keys."""
        return collect(self.stage.config, split_unknown(self.stage.config, self.raw)[0])

    @cached_property
    def values(self) -> dict[str, Any]:
        """The complete config as plain values, with defaults where a value does not fit."""
        return to_dict(self.checked[0])

    @cached_property
    def own_values(self) -> dict[str, Any]:
        """The nested values that the user wrote. Entries that were set by index are a mapping."""
        own = [layer for layer in self.layers if layer.source >= Source.REPEATED and not layer.is_derived]
        return Merged(self.stage, own, has_defaults=False).raw

    def layer(self, key: str) -> Layer | None:
        """Return the last layer that sets `key`, a part of it or what contains it; None for a default."""
        name = key.partition("[")[0]
        return next((layer for other, layer in reversed(self.winners.items()) if overlap(other, name)), None)

    def source(self, key: str) -> Source:
        layer = self.layer(key)
        return layer.source if layer and not layer.is_deletion else Source.DEFAULT

    def position(self, key: str) -> float:
        """Return where the user gave an option its value, or deleted the preset of its section; 0 if nowhere."""
        keys = key.split(".")
        winner = self.layer(key)
        deletions = [layer.position for layer in self.layers if layer.is_deletion and layer.group == keys[0]]
        return max([winner.position if winner and contains(winner.values, keys) else 0, *deletions])

    def options_from(self, *sources: Source) -> set[str]:
        """Return the options whose value comes from one of these sources."""
        return {key for key in self.stage.options if self.source(key) in sources}

    @cached_property
    def spelling(self) -> Spelling:
        return Spelling(self.stage, tuple(key for layer in self.layers for key in layer.spelled))

    def place(self, key: str) -> str | None:
        """FILE:LINE if the value comes from a file."""
        layer = self.layer(key)
        return layer.place(key, aliased(self.stage, key)) if layer and layer.file else None

    def _merge(self, keys: Keys, value: Any, layer: Layer) -> None:
        key = dotted(keys)
        earlier = value_at(self.raw, keys)
        is_empty = type(value) is dict and isinstance(earlier, dict)
        is_placeholder = layer.source is Source.FILE and value == "???" and earlier is not ABSENT
        winner = self.layer(key) if layer.source < Source.STORED else None
        if is_empty or is_placeholder or (winner and winner.source in OF_RUNS and layer.source < winner.source):
            return
        for replaced in [other for other in self.winners if f"{other}.".startswith(f"{key}.")]:
            del self.winners[replaced]
            if not layer.is_derived:
                self.unplaced.pop(replaced, None)
        self.winners[key] = layer
        self._assign(keys, value)

    def _assign(self, keys: Keys, value: Any) -> None:
        holder: Any = self.raw
        name = keys[0]
        for depth, inner in enumerate(keys[1:], 1):
            section = self._content(keys[:depth])
            is_entry = is_index(inner) and section is not ABSENT and not isinstance(section, dict)
            if _is_reference(section) or (is_entry and value_at(section, [inner]) is ABSENT):
                reason = f"it has {len(section)}, counted from 0" if isinstance(section, list) else "it is not a list"
                self.unplaced[dotted(keys)] = f"{dotted(keys[:depth])} has no entry {inner}: {reason}"
                return
            holder[name] = section if is_entry or isinstance(section, dict) else {}
            holder = holder[name]
            name = int(inner) if is_entry else inner
        holder[name] = copy.deepcopy(dict(value) if isinstance(value, Whole) else value)
        if value is ABSENT:
            del holder[name]

    def _content(self, keys: Keys) -> Any:
        """Return a value, with the content of `optim: ${vars.optim}`, which setting one option must not discard."""
        value = value_at(self.raw, keys)
        if _is_reference(value):
            with suppress(OmegaConfBaseException, ValueError, RecursionError):  # reported when it is resolved
                return OmegaConf.to_container(OmegaConf.select(OmegaConf.create(self.raw), dotted(keys)))
        return value


def _is_reference(value: object) -> bool:
    return isinstance(value, str) and "${" in value
