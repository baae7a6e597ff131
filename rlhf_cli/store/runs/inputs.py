"""Compare the inputs of a stored run with what is at their paths now."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.compat import old_inputs
from rlhf_cli.files import Stamps
from rlhf_cli.runtime.inputs import (
    Input,
    RecordedInput,
    current_stamps,
    differs,
    files_of,
    named_inputs,
    recorded_inputs,
    variable_names,
)
from rlhf_cli.schema import split_function
from rlhf_cli.schema.options import FromEnv
from rlhf_cli.store.locate import find_input
from rlhf_cli.store.manifest import read_manifest

State = Literal["same", "changed", "missing"]


class ComparedInput(NamedTuple):
    input: Input
    state: State


def compare_request(
    run_dir: Path, manifest: Mapping[str, Any], config: Mapping[str, Any], stored: Mapping[str, Any] | None = None
) -> list[ComparedInput]:
    """Compare a run's inputs with those of a command, whose paths start at the working directory.

    Args:
        stored: The run's own config, if its paths may differ from the command's.
    """
    named = {entry.option: entry for entry in named_inputs(config)}
    if "made_from" not in manifest:
        written = named | {entry.option: entry for entry in named_inputs(stored or config)}
        return [_compare_old(run_dir, manifest, written[option].path, entry) for option, entry in named.items()]
    compared = {}
    for option, (recorded, files) in located_inputs(run_dir, manifest).items():
        if now := recorded if recorded.kind == "base" else named.get(option):  # no option names a base
            compared[option] = _compare(manifest, now, files)
    names = manifest["made_from"].get("names") or {}
    for option, name in variable_names(config).items():
        has_same_files = option in compared and compared[option].state == "same"
        if names.get(option, name) != name and option in named and not has_same_files:
            compared[option] = ComparedInput(named[option], "changed")
    return list(compared.values())


def compare_stored(
    run_dir: Path, manifest: Mapping[str, Any], config: Mapping[str, Any], options: tuple[str, ...] = ("",)
) -> Iterator[ComparedInput]:
    """Compare a run's inputs without its command, from any working directory.

    Args:
        config: Its config.yaml.
        options: Prefixes of the options whose inputs are compared.
    """
    for named, files in located_inputs(run_dir, manifest, options).values():
        yield _compare(manifest, named, files)
    for written, named in _located_old(run_dir, manifest, config):
        if named.option.startswith(options):
            yield _compare_old(run_dir, manifest, written, named)


def located_inputs(
    run_dir: Path, manifest: Mapping[str, Any], options: tuple[str, ...] = ("",)
) -> dict[str, RecordedInput]:
    """`recorded_inputs`, at their current paths. options: prefixes of those that are wanted."""

    def locate(named: Input, files: Stamps) -> RecordedInput:
        def is_same(path: Path) -> bool:
            return _compare(manifest, named._replace(path=str(path)), files).state == "same"

        def exists(path: Path) -> bool:  # it may be a glob or a sheet
            return os.path.exists(path) or bool(files_of(named._replace(path=str(path))))

        place = find_input(run_dir, manifest, named.path, is_same, exists)
        return RecordedInput(named._replace(path=str(place)), files)

    recorded = recorded_inputs(run_dir, manifest)
    return {option: locate(*record) for option, record in recorded.items() if option.startswith(options)}


def _located_old(run_dir: Path, manifest: Mapping[str, Any], config: Mapping[str, Any]) -> Iterator[tuple[str, Input]]:
    """For releases up to 0.4.0, which stored paths only as they were typed: each path, and the input as it is now."""
    if "made_from" in manifest or not config:
        return
    typed = config.get("run_dir") or "/"
    for named in named_inputs(config):
        path = os.path.expanduser(named.path)
        if named.kind == "base":
            continue
        if os.path.isabs(path):
            yield named.path, named._replace(path=str(find_input(run_dir, manifest, path, Path.exists)))
        elif not os.path.isabs(typed):  # otherwise the working directory is unknown
            yield named.path, named._replace(path=os.path.normpath(run_dir.resolve() / os.path.relpath(path, typed)))


def with_current_paths(
    run_dir: Path, manifest: Mapping[str, Any], stored: Mapping[str, Any], request: Mapping[str, Any]
) -> dict[str, Any]:
    """A run's config with the request's path for each input that is in the same place or has the same content.

    An input that the request does not name, and that is no longer at its stored path, gets the path where it is now.
    """
    result = copy.deepcopy(dict(stored))
    if stored["stage"] != request["stage"]:
        return result
    requested = {named.option: named for named in named_inputs(request)}
    located = {named.option: RecordedInput(named, {}) for _, named in _located_old(run_dir, manifest, stored)}
    located |= located_inputs(run_dir, manifest)
    for before in named_inputs(stored):
        if before.option not in located or before.is_derived:
            continue
        recorded = located[before.option]
        if now := requested.get(before.option):
            if now.path != before.path and _is_same_input(manifest, recorded, now):
                set_path(result, now)
        elif files_of(recorded.input) and not (files_of(before) or isinstance(before.path, FromEnv)):
            path = recorded.input.path
            set_path(result, before._replace(path=path if os.path.isabs(before.path) else os.path.relpath(path)))
    return result


def _is_same_input(manifest: Mapping[str, Any], recorded: RecordedInput, now: Input) -> bool:
    before, files = recorded
    if before.place.resolve() == now.place.resolve():  # a change of its content is reported as such
        return True
    if now.kind == "data":
        # The extension and a sheet's name decide how the same bytes are read, and the directory which images.
        has_images = any(source.get("images_digest") for source in manifest.get("data") or [])
        is_same_format = [Path(name).suffix for name in files] == [path.suffix for path in files_of(now).values()]
        is_same_part = before.place.name.partition(":")[2] == now.place.name.partition(":")[2]
        if not (is_same_format and is_same_part) or (has_images and files_of(before)):
            return False
    # Another model may have the same sizes and times, as in an image with fixed timestamps.
    digests = {name: {"digest": stamp["digest"]} for name, stamp in files.items()}
    return bool(files) and _compare(manifest, now, digests).state == "same"


def set_path(config: dict[str, Any], named: Input) -> None:
    """Put an input's path into a nested config, unless its option is unset, as for a function named by its module."""
    *sections, name = (int(key) if key.isdecimal() else key for key in re.findall(r"\w+", named.option))
    section: Any = config
    for key in sections:
        section = section[key]
    if function := split_function(section[name]):
        section[name] = f"{named.path}:{function.function}"
    elif section[name]:
        section[name] = named.path


def _compare(manifest: Mapping[str, Any], named: Input, recorded: Mapping[str, Any]) -> ComparedInput:
    now = current_stamps(named, recorded)
    is_gone = not now.keys() & recorded.keys()
    if differs(named.kind, recorded, now) or (is_gone and _is_being_replaced(manifest, named)):
        return ComparedInput(named, "changed")
    return ComparedInput(named, "same" if len(now) >= len(recorded) else "missing")


def _compare_old(run_dir: Path, manifest: Mapping[str, Any], written: str, named: Input) -> ComparedInput:
    if old_inputs.has_changed(run_dir, manifest, written, named):
        return ComparedInput(named, "changed")
    was_local = any(entry.get("run_dir") for entry in manifest.get("parents") or [])  # otherwise it may be a Hub id
    return ComparedInput(named, "missing" if was_local and not files_of(named) else "same")


def _is_being_replaced(manifest: Mapping[str, Any], named: Input) -> bool:
    """Whether the input is gone because another run has taken the place of the one that made it."""
    owners = [folder.parent for folder in named.place.parents[:2] if folder.name == "checkpoints"]
    for owner in [*owners, named.run_dir or named.place]:
        parent = read_manifest(owner)
        if not parent and (owner / "config.yaml").is_file():  # it ended before it wrote its manifest
            return True
        if (
            parent
            and _is_other_version(manifest, named, parent)
            and (owner in owners or parent.get("status") != "complete")
        ):
            return True
    return False


def _is_other_version(manifest: Mapping[str, Any], named: Input, parent: Mapping[str, Any]) -> bool:
    """Return whether `parent` is not the run that made an input. Up to release 0.6.0, only the times can tell."""
    if started := (manifest.get("input_runs") or {}).get(named.option):
        return bool(parent.get("started") != started)
    return str(parent.get("restored") or parent.get("started") or "") > str(manifest.get("started"))
