"""Where each value of a config comes from. Composition records it, so that nothing has to infer it later."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from rlhf_cli.config.choices import Origin
from rlhf_cli.config.layers import Layer
from rlhf_cli.config.merge import Sources
from rlhf_cli.options.schema.edits import option_in


class Source(Enum):
    DEFAULT = "default"
    RECIPE = "recipe"  # or a preset that the user chose
    USER = "user"
    RULE = "rule"
    STORED = "stored run"


@dataclass(frozen=True)
class Provenance:
    """The source of each option, by full key."""

    by_option: Mapping[str, Source]

    @staticmethod
    def of_layers(sources: Sources, origin: Origin) -> Provenance:
        return Provenance({key: _source_of(sources.layer(key), key, origin) for key in sources.stage.options})

    def options_from(self, *sources: Source) -> set[str]:
        return {key for key, source in self.by_option.items() if source in sources}

    @property
    def commanded(self) -> set[str]:
        """The options that the command sets itself."""
        return self.options_from(Source.USER, Source.RECIPE)

    def with_source(self, keys: Iterable[str], source: Source) -> Provenance:
        return Provenance({**self.by_option, **dict.fromkeys(keys, source)})

    def with_changes(self, before: Mapping[str, Any], after: Mapping[str, Any], source: Source) -> Provenance:
        """Give a source to the options in which two nested configs differ."""
        changed = [key for key in self.by_option if option_in(before, key) != option_in(after, key)]
        return self.with_source(changed, source)

    def with_assignments(self, config: Any) -> Provenance:
        """Add the options that a program has assigned, if only their old values."""
        assigned = []
        for key in self.by_option:
            *sections, name = key.split(".")
            holder = config
            for section in sections:
                holder = getattr(holder, section, None)  # a program may have put a dict in a section's place
            if hasattr(holder, "is_assigned") and holder.is_assigned(name):
                assigned.append(key)
        return self.with_source(assigned, Source.USER)


def _source_of(layer: Layer | None, key: str, origin: Origin) -> Source:
    if layer is None or layer.values == {key: None}:  # ~key or key=null
        return Source.DEFAULT
    if layer.file is None:
        return Source.DEFAULT if layer.is_preset else Source.USER  # such a preset has an earlier release's defaults
    # `rlhf grpo` is no choice of options, and neither is the default of this group.
    if layer.preset_name == "method/grpo" or (layer.preset_name == "reward/sum" and "reward" not in origin.groups):
        return Source.DEFAULT
    if layer.file.path.parent == origin.repeated:
        return Source.STORED
    return Source.RECIPE if layer.file.is_shipped else Source.USER
