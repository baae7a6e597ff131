"""Which options a reward source reads.

Any other option is rejected if it has another value than its default. If it is only named, with its default, it is
logged.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from typing import Any

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import Unread, unread
from rlhf_cli.options.schema.source_types import readers_of

# Only a copy of a stored config, which lists every option, names all of these in one source.
IN_STORED_CONFIGS = {"label", "function", "rouge", "url"}


def rejected_options(source: Any) -> Iterator[Problem]:
    """Yield the options that a RewardSourceConfig does not read, and that differ from their defaults."""
    default = type(source)()
    of_type = source.type_defaults({"type": source.type})
    for option, reason in _of_other_types(source).items():
        unset = getattr(default, option)
        if getattr(source, option) not in (unset, of_type.get(option, unset)):
            yield Unread(option, reason)
    for option, setting in _switched_off(source).items():
        yield from unread(source, (option,), setting)


def ignored_options(sources: Sequence[Any], given: Any) -> Iterator[Problem]:
    """Yield the options that the user has named, and that their source does not read.

    Args:
        given: `reward.sources` as the user wrote it: a list, a mapping of the entries that were set by index, or None.
    """
    by_index = dict(enumerate(given)) if isinstance(given, list) else given
    if not isinstance(by_index, Mapping):
        return
    for number, source in enumerate(sources):
        entry = by_index.get(number) or by_index.get(str(number))
        if not isinstance(entry, Mapping) or entry.keys() >= IN_STORED_CONFIGS:
            continue
        reasons = {option: f"is only used with {setting}" for option, setting in _switched_off(source).items()}
        for option, reason in (reasons | _of_other_types(source)).items():
            if entry.get(option) is not None:
                yield Problem(f"sources[{number}].{option}", reason)


def _of_other_types(source: Any) -> dict[str, str]:
    """Return a message for each option that the source's type never reads."""
    readers = {field.name: readers_of(field.name) for field in fields(source)}
    return {
        option: f"is not read by type {source.type}; it belongs to {' and '.join(types)}"
        for option, types in readers.items()
        if types and source.type not in types
    }


def _switched_off(source: Any) -> dict[str, str]:
    """Return the missing setting for each option that the source's type reads only with it."""
    missing: dict[str, str] = {}
    if source.is_model and source.sees == "response":
        missing |= dict.fromkeys(("images", "processor_kwargs"), "sees: dialogue")
    elif source.is_model and source.images == "ignore":
        missing["processor_kwargs"] = "images: read"
    if source.kind.reads("mode") and source.mode != "rank":
        missing |= dict.fromkeys(("opponents", "prompt"), "mode: rank")
    if source.kind.reads("use_reference") and not source.use_reference:
        missing["reference"] = "use_reference: true"
    return missing
