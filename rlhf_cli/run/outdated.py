"""Compare the inputs of a stored run with what is at their paths now."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.artifacts import read_manifest
from rlhf_cli.compat import old_inputs
from rlhf_cli.runtime.inputs import (
    Input,
    current_stamps,
    differs,
    files_of,
    named_inputs,
    recorded_inputs,
    variable_names,
)

State = Literal["same", "changed", "missing"]


class ComparedInput(NamedTuple):
    input: Input
    state: State


def compare_request(run_dir: Path, manifest: Mapping[str, Any], config: Mapping[str, Any]) -> list[ComparedInput]:
    """Compare a run's inputs with those of a command, whose paths start at the working directory."""
    named = {entry.option: entry for entry in named_inputs(config)}
    if "made_from" not in manifest:
        return [_compare_old(run_dir, manifest, entry.path, entry) for entry in named.values()]
    compared = {}
    for option, (recorded, files) in recorded_inputs(run_dir, manifest).items():
        # An adapter names its base by an absolute path, which in a copied project is still the original's.
        now = relocated(recorded, run_dir, manifest) if recorded.kind == "base" else named.get(option)
        if now is not None:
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
    for recorded, files in recorded_inputs(run_dir, manifest).values():
        if recorded.option.startswith(options):
            yield _compare(manifest, relocated(recorded, run_dir, manifest), files)
    if "made_from" in manifest or not config:
        return
    written_root, root = _roots(Path(config.get("run_dir") or "/"), run_dir.resolve())
    for named in named_inputs(config):
        path = Path(named.path).expanduser()
        # The working directory is known only if the run is still at the end of its relative run_dir.
        is_located = path.is_absolute() or written_root == Path()
        if named.kind != "base" and named.option.startswith(options) and is_located:
            yield _compare_old(run_dir, manifest, named.path, named._replace(path=str(root / path)))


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
    """Whether the input is gone because a later run has taken the place of the one that made it."""
    owners = [folder.parent for folder in named.place.parents[:2] if folder.name == "checkpoints"]
    for owner in [*owners, named.run_dir or named.place]:
        parent = read_manifest(owner)
        if not parent and (owner / "config.yaml").is_file():  # it ended before it wrote its manifest
            return True
        is_later = str(parent.get("started") or "") > str(manifest.get("started"))
        if is_later and (owner in owners or parent.get("status") != "complete"):
            return True
    return False


def relocated(named: Input, run_dir: Path, manifest: Mapping[str, Any]) -> Input:
    """The input at its new path if it was moved or copied together with the run, and otherwise as it is."""
    old_root, new_root = _roots(Path(str(manifest["made_from"].get("run_dir"))), run_dir.resolve())
    if old_root == new_root or not named.place.is_relative_to(old_root):
        return named
    moved = named._replace(path=str(new_root / named.place.relative_to(old_root)))
    return moved if moved.place.exists() or files_of(moved) else named


def _roots(old: Path, new: Path) -> tuple[Path, Path]:
    """Two paths without their common end."""
    while old.name and old.name == new.name:
        old = old.parent
        new = new.parent
    return old, new
