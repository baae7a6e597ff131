"""The inputs of a stored run: where each is, and whether it has changed."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.files import Stamps
from rlhf_cli.options.schema import split_function
from rlhf_cli.options.schema.env_texts import FromEnv
from rlhf_cli.runs.input_files import Input, current_stamps, differs, files_of
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.locate import find_input
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.record import Manifest

# "upcoming" is an input that an earlier stage of a chain is about to replace.
State = Literal["same", "changed", "missing", "upcoming"]
# By resolved run directory: where its next content is now, or None if that has yet to be made.
Upcoming = Mapping[Path, Path | None]


class ComparedInput(NamedTuple):
    input: Input
    state: State

    @property
    def differs(self) -> bool:
        return self.state in ("changed", "upcoming")


@dataclass(frozen=True)
class StoredInput:
    """An input as the run in `run_dir` has read it."""

    run_dir: Path
    manifest: Manifest
    recorded: Input
    files: Stamps

    @cached_property
    def located(self) -> Input | None:
        """The input at its current path, which holds in any working directory; None if that is unknown."""

        def at(path: Path) -> Input:
            return self.recorded._replace(path=str(path))

        def is_same(path: Path) -> bool:
            return self.state_of(at(path)) == "same"

        def exists(path: Path) -> bool:  # it may be a glob or a sheet
            return os.path.exists(path) or bool(files_of(at(path)))

        return at(find_input(self.run_dir, self.manifest, self.recorded.path, is_same, exists))

    def state_of(self, now: Input) -> State:
        """Compare the content at a path with what the run has read."""
        stamps = current_stamps(now, self.files)
        is_gone = not stamps.keys() & self.files.keys()
        if differs(now.kind, self.files, stamps) or (is_gone and _is_being_replaced(self.manifest, now)):
            return "changed"
        return "same" if len(stamps) >= len(self.files) else "missing"

    def may_differ(self, now: Input, state: State) -> bool:
        """Return whether a model that has not certainly changed may still load differently."""
        return state == "missing" and bool(files_of(now))

    def future_state_of(self, now: Input, upcoming: Upcoming) -> State:
        """Return `state_of` as it will be when earlier stages have run."""
        place = now.place.resolve()
        owner = max(filter(place.is_relative_to, upcoming), default=None)  # the innermost one
        if owner is None:
            return self.state_of(now)
        content = upcoming[owner]
        state = self.state_of(now._replace(path=str(content / place.relative_to(owner)))) if content else "changed"
        return "upcoming" if state == "changed" else "same"  # missing files will be written again

    def is_named_by(self, now: Input) -> bool:
        """Return whether another path leads to the same place, or to the same content."""
        before = self.located
        if before is None:
            return False
        if before.place.resolve() == now.place.resolve():  # a change of its content is reported as such
            return True
        if now.kind == "data" and not self._is_read_alike(before, now):
            return False
        # Another model may have the same sizes and times, as in an image with fixed timestamps.
        digests = {name: {"digest": stamp["digest"]} for name, stamp in self.files.items()}
        return bool(digests) and replace(self, files=digests).state_of(now) == "same"

    def reached_from_here(self, typed: Input) -> Input:
        """Return the input as it was typed, unless that path now misses it. A variable is left to follow its input."""
        own = self.located
        if own is None or isinstance(typed.path, FromEnv) or own.place.resolve() == typed.place.resolve():
            return typed
        is_copy = typed.kind != "code" and self.is_named_by(typed)  # a copy of code may import other modules
        if is_copy or not files_of(own):
            return typed
        return own if os.path.isabs(typed.path) else own._replace(path=os.path.relpath(own.path))

    def _is_read_alike(self, before: Input, now: Input) -> bool:
        """The extension and a sheet's name decide how the same bytes are read, and the directory which images."""
        has_images = any(source.get("images_digest") for source in self.manifest.get("data", []))
        is_same_format = [Path(name).suffix for name in self.files] == [path.suffix for path in files_of(now).values()]
        is_same_part = before.place.name.partition(":")[2] == now.place.name.partition(":")[2]
        return is_same_format and is_same_part and not (has_images and files_of(before))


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


def _is_being_replaced(manifest: Mapping[str, Any], named: Input) -> bool:
    """Whether the input is gone because another run has taken the place of the one that made it."""
    owners = [folder.parent for folder in named.place.parents[:2] if folder.name == "checkpoints"]
    for owner in [*owners, named.run_dir or named.place]:
        parent = read_manifest(owner)
        if not parent and is_run(owner):  # it ended before it wrote its manifest
            return True
        if (
            parent
            and _is_other_version(manifest, named, parent)
            and (owner in owners or parent.get("status") != "complete")
        ):
            return True
    return False


def _is_other_version(manifest: Mapping[str, Any], named: Input, parent: Mapping[str, Any]) -> bool:
    """Return whether `parent` is not the run that made an input. If none is recorded, the times decide."""
    if started := (manifest.get("input_runs") or {}).get(named.option):
        return bool(parent.get("started") != started)
    return str(parent.get("restored") or parent.get("started") or "") > str(manifest.get("started"))
