"""`StoredRun`: the result, live state, config and inputs of a run, in today's form whichever release wrote it."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_yaml
from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import ConfigError, DataError, ModelError, Problem, RlhfError
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.edits import contains
from rlhf_cli.options.schema.env_texts import REFERENCE, FromEnv, filled
from rlhf_cli.options.schema.unread import reset_unread
from rlhf_cli.runs.input_files import Input, files_of, named_inputs
from rlhf_cli.runs.inputs import ComparedInput, StoredInput, Upcoming, set_path
from rlhf_cli.runs.upgrade import stored_inputs
from rlhf_cli.runs.variables import strings, value_digest
from rlhf_cli.store.layout import RUN_CONFIG, has_checkpoint, has_iterations, has_parts, is_run
from rlhf_cli.store.live import LiveState, live_state
from rlhf_cli.store.manifest import has_finished, missing_result, read_manifest
from rlhf_cli.store.needed import Reader
from rlhf_cli.store.record import Manifest
from rlhf_cli.store.run_files import read_run_config


@dataclass(frozen=True)
class StoredRun:
    """A run directory, which may be empty or absent. Each part is read once, so open it again after a change.

    Attributes:
        manifest: Empty if it is missing or corrupt, which does not keep a run from resuming.
        damage: The error, if it is corrupt.
    """

    path: Path
    manifest: Manifest
    damage: ModelError | None = None

    @staticmethod
    def open(path: Path) -> StoredRun:
        try:
            return StoredRun(path, read_manifest(path))
        except ModelError as error:
            return StoredRun(path, {}, error)

    def intact(self) -> StoredRun:
        """Return this run, or raise ModelError if its manifest is corrupt."""
        if self.damage:
            raise self.damage
        return self

    # --- its result and its live state

    @property
    def has_config(self) -> bool:
        """Whether it has a config.yaml that a run wrote, rather than a user's file of that name."""
        return is_file(self.path / RUN_CONFIG) and is_run(self.path)

    @property
    def is_complete(self) -> bool:
        """Whether no work is left. It may have failed with its result."""
        return has_finished(self.manifest)

    @property
    def failure(self) -> str | None:
        """Why the result of a finished run is not usable."""
        return self.manifest.get("failure")

    @cached_property
    def missing_result(self) -> Path | None:
        return missing_result(self.path, self.manifest)

    @property
    def has_result(self) -> bool:
        return self.is_complete and self.missing_result is None

    @property
    def has_saved_work(self) -> bool:
        return has_checkpoint(self.path) or has_iterations(self.path) or has_parts(self.path)

    @property
    def has_progress(self) -> bool:
        """Whether the run is bound to its config.

        A first start that failed on its data or its model is not, so that the corrected command can take its place.
        """
        metrics = self.path / "metrics.jsonl"
        has_metrics = is_file(metrics) and metrics.stat().st_size > 0
        return self.has_config and (self.is_complete or has_metrics or self.has_saved_work)

    @cached_property
    def live(self) -> LiveState:
        return live_state(self.path, self.manifest.get("status"))

    # --- its config

    @cached_property
    def config(self) -> dict[str, Any]:
        """Its config.yaml in today's schema, with paths as they were typed. Raises ConfigError if it is corrupt."""
        try:
            values = read_run_config(self.path)
        except DataError:
            raise self._unreadable("is corrupt") from None
        stored = read_yaml(self.path / RUN_CONFIG)
        for key in self.manifest.get("dated_options", []):
            # A deleted line would get the value for runs that predate the option.
            if contains(values, key.split(".")) and not contains(stored, key.split(".")):
                raise self._unreadable(f"lacks {key}")
        return reset_unread(STAGES[values["stage"]].config, filled(values), given={})

    def _unreadable(self, problem: str) -> ConfigError:
        advice = "so the run cannot be resumed; restore the file, or use another run_dir"
        return ConfigError(Problem("run_dir", f"{self.path / RUN_CONFIG} {problem}, {advice}"))

    def located_config(self, command: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Return the config with paths that lead to the run's own inputs from this working directory.

        Args:
            command: A config of the same stage. Its paths are preferred where they name the same inputs.
        """
        result = copy.deepcopy(self.config)
        if command and command["stage"] != result["stage"]:
            return result
        requested = {named.option: named for named in named_inputs(command)} if command else {}
        accepts_edits = command is not None and command["resume"] == "edited"
        for typed in named_inputs(self.config):
            stored = self.inputs.get(typed.option)
            if stored is None or typed.is_derived:
                continue
            if now := requested.get(typed.option):
                if now.path != typed.path and stored.is_named_by(now) and self._has_same_base(now, requested):
                    set_path(result, now)
            elif not (accepts_edits and typed.kind == "code" and files_of(typed)):
                own = stored.reached_from_here(typed)
                if own != typed:
                    set_path(result, own)
        return result

    def _has_same_base(self, named: Input, requested: Mapping[str, Input]) -> bool:
        """Equal adapters in two places may be loaded on different bases."""
        option = f"the base of {named.option}"
        stored = self.inputs.get(option)
        return stored is None or option not in requested or stored.is_named_by(requested[option])

    # --- its inputs

    @cached_property
    def inputs(self) -> dict[str, StoredInput]:
        """Its local inputs by option. Raises ModelError or ConfigError if their record is corrupt."""
        return stored_inputs(self.path, self.manifest, lambda: self.config if self.has_config else None)

    def input_states(self, options: tuple[str, ...] = ("",), upcoming: Upcoming | None = None) -> list[ComparedInput]:
        """Compare the inputs with what is in their places now. `options` are prefixes of those that are wanted."""
        wanted = [stored for option, stored in self.inputs.items() if option.startswith(options)]
        return [
            ComparedInput(stored.located, stored.future_state_of(stored.located, upcoming or {}))
            for stored in wanted
            if stored.located
        ]

    def compare_inputs(self, command: Mapping[str, Any], upcoming: Upcoming | None = None) -> list[ComparedInput]:
        """Compare the inputs with those that a config names from this working directory."""
        named = {entry.option: entry for entry in named_inputs(command)}
        compared = {}
        for option, stored in self.inputs.items():
            if now := stored.located if stored.recorded.kind == "base" else named.get(option):  # no option names a base
                compared[option] = ComparedInput(now, stored.future_state_of(now, upcoming or {}))
        for option, is_same in self.compare_variables(command).items():
            if not is_same and option in named and isinstance(named[option].path, FromEnv):
                compared[option] = ComparedInput(named[option], "changed")
        return list(compared.values())

    def compare_variables(self, command: Mapping[str, Any]) -> dict[str, bool]:
        """Return whether a config has the values that the run took from the environment, by key.

        A path may differ if it leads to the same input. A reference to an unset variable is not compared.
        """
        digests = (self.manifest.get("made_from") or {}).get("names") or {}
        texts = {key: text for key, text in strings(command).items() if key in digests and not REFERENCE.search(text)}
        differing = {key: text for key, text in texts.items() if value_digest(text) != digests[key]}
        for now in named_inputs(command) if differing else ():
            stored = self.inputs.get(now.option) if differing.get(now.option) == now.path else None
            if stored and (stored.state_of(now) == "same" or stored.is_named_by(now)):
                del differing[now.option]
        return {key: key not in differing for key in texts}

    def as_reader(self) -> Reader:
        """Return what the run names as its inputs, even if one of its files is corrupt or it has not started."""
        paths: list[str | None] = []
        digests = []
        sizes = []
        with suppress(RlhfError, OSError):
            paths += [named.path for named in named_inputs(self.config)]
        with suppress(RlhfError, OSError):
            paths += [stored.recorded.path for stored in self.inputs.values()]
            digests += [stamp["digest"] for stored in self.inputs.values() for stamp in stored.files.values()]
            sizes += [stamp.get("size") for stored in self.inputs.values() for stamp in stored.files.values()]
        # Only these entries resolve links.
        paths += [*(self.manifest.get("inputs") or {}), self.manifest.get("base_model")]
        paths += [parent.get("run_dir") for parent in self.manifest.get("parents", [])]
        return Reader(self.path, {Path(path) for path in paths if path}, set(digests), set(sizes))
