"""The config files that a command can name, and the repository through which Hydra reads their defaults lists."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml
from hydra.plugins.config_source import ConfigResult, ConfigSource
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlhf_cli.common.files import UTF16_MARKS, read_yaml
from rlhf_cli.config import recipes
from rlhf_cli.config.hydra_internals import Repository, header_package
from rlhf_cli.errors import DataError, Problem
from rlhf_cli.options.schema import STAGES

SUFFIXES = (".yaml", ".yml")


@dataclass
class ConfigFile:
    """A YAML file of the search path.

    Attributes:
        values: Its content without `defaults`.
        defaults: Its defaults list.
        package: The argument of its `# @package` header.
        is_frozen: As the root, it needs no default groups, like the complete config.yaml of a run.
    """

    path: Path
    text: str = ""
    values: dict[str, Any] = field(default_factory=dict)
    defaults: list[Any] = field(default_factory=list)
    package: str | None = None
    is_frozen: bool = False

    @classmethod
    def read(cls, path: Path) -> ConfigFile:
        """Raises DataError if the file is not a YAML mapping."""
        values = read_yaml(path) or {}
        if not isinstance(values, dict) or not all(isinstance(key, str) for key in values):
            raise DataError(f"{path} must be a mapping of sections, such as 'optim: {{lr: 1e-5}}'")
        content = path.read_bytes()
        file = cls(path, content.decode("utf-16" if content.startswith(UTF16_MARKS) else "utf-8-sig"), values)
        defaults = values.pop("defaults", None) or []
        file.defaults = defaults if isinstance(defaults, list) else [defaults]
        with suppress(ValueError):  # a comment that only resembles a header
            file.package = header_package(file.text)
        return file

    @cached_property
    def is_shipped(self) -> bool:
        """Whether it is a stage's file, a preset or a recipe. In a checkout, users put their own files beside these."""
        root = recipes.conf_dir().resolve()
        path = self.path.resolve()
        if path.parent == root:
            return any(path.stem == stage.key for stage in STAGES.values())
        return path.parent.parent == root / "recipe" or (
            path.parent.parent == root and is_shipped_group(path.parent.name)
        )

    @cached_property
    def is_recipe(self) -> bool:
        return self.is_shipped and self.path.resolve().parent.parent.name == "recipe"

    @cached_property
    def nodes(self) -> dict[str, tuple[int, yaml.Node]]:
        """The line and the node of each key, such as optim, optim.lr and reward.sources[0].path."""
        return dict(_walk(yaml.compose(self.text, yaml.SafeLoader), ""))

    @property
    def choices(self) -> list[tuple[str, Any, bool]]:
        """The key and the option of each group in its defaults list, and whether the entry is an override."""
        items = [item for entry in self.defaults if isinstance(entry, dict) for item in entry.items()]
        return [(re.sub(r"^(override )?\s*/?", "", str(key)), option, "override " in str(key)) for key, option in items]

    def place(self, *keys: str) -> str:
        """FILE:LINE of the first of these keys that the file has; only FILE if it has none."""
        return next((f"{self.path}:{self.nodes[key][0]}" for key in keys if key in self.nodes), str(self.path))


def is_shipped_group(group: str) -> bool:
    return any(group in recipes.default_choices(stage) for stage in STAGES.values())


def _walk(node: yaml.Node | None, prefix: str) -> Iterator[tuple[str, tuple[int, yaml.Node]]]:
    children = []
    if isinstance(node, yaml.MappingNode):
        children = [(f"{prefix}.{key.value}".lstrip("."), key, value) for key, value in node.value]
    elif isinstance(node, yaml.SequenceNode):
        children = [(f"{prefix}[{index}]", entry, entry) for index, entry in enumerate(node.value)]
    for name, start, child in children:
        yield name, (start.start_mark.line + 1, child)
        yield from _walk(child, name)


class SearchPath(Repository):
    """The user's directories followed by the shipped configs. Hydra's own sources would parse YAML less strictly.

    Attributes:
        files: The files that were read, by Hydra's name for them. One that is added here is not looked for.
        problems: With files that cannot be read. Hydra sees these as empty, so that the others are still checked.
    """

    def __init__(self, own_directories: Sequence[Path]):
        self.own_directories = list(dict.fromkeys(own_directories))
        self.sources: list[ConfigSource] = []
        self.files: dict[str, ConfigFile] = {}
        self.problems: list[Problem] = []
        self._no_values = OmegaConf.create()  # Hydra needs only the lists, and asks for each file several times

    @property
    def directories(self) -> list[Path]:
        return [*self.own_directories, recipes.conf_dir()]

    def find(self, name: str) -> Path | None:
        names = [name] if name.endswith(SUFFIXES) else [name + suffix for suffix in SUFFIXES]
        paths = (directory / name for directory in self.directories for name in names)
        return next((path for path in paths if path.is_file()), None)

    def is_shipped(self, name: str) -> bool:
        path = self.find(name)
        return path is not None and ConfigFile(path).is_shipped

    def hiding_notes(self) -> list[str]:
        """Name the user's files that were read in place of a shipped preset."""
        own = {name: file.path for name, file in self.files.items() if file.text and not file.is_shipped}
        presets = (name for name in own if is_shipped_group(name.rpartition("/")[0]))
        hidden = [name for name in presets if (self.directories[-1] / f"{name}.yaml").is_file()]
        return [f"{own[name]} hides the shipped preset" for name in hidden]

    def own_options(self, group: str) -> list[str]:
        """The choices of a group in the user's directories."""
        return _options(self.own_directories, group)

    def read(self, name: str, path: Path) -> ConfigFile:
        try:
            self.files[name] = ConfigFile.read(path)
        except DataError as error:
            self.problems.append(Problem("conf", str(error)))
            self.files[name] = ConfigFile(path)
        return self.files[name]

    def place_of_entry(self, name: str) -> str | None:
        """FILE:LINE of the entry of a defaults list that chooses the config `name`."""
        last_part = name.rpartition("/")[2]
        for file in self.files.values():
            for index, entry in enumerate(file.defaults if file.text else []):
                choice = next(iter(entry.values()), None) if isinstance(entry, dict) else entry
                choices = choice if isinstance(choice, list) else [choice]
                if last_part in [str(choice).partition("@")[0].rpartition("/")[2] for choice in choices]:
                    return file.place(f"defaults[{index}]", "defaults")
        return None

    # Hydra's interface

    def load_config(self, config_path: str) -> ConfigResult | None:
        file = self.files.get(config_path)
        if file is None:
            if (path := self.find(config_path)) is None:
                return None
            file = self.read(config_path, path)
            if file.is_recipe:  # written as a primary config, and now part of another one
                file.package = "_global_"
                file.defaults = [{f"/{group}": option} for entry in file.defaults for group, option in entry.items()]
        entries = []
        try:
            if file.defaults:
                entries = self.parse_defaults(str(file.path), file.defaults)
        except ValueError, AssertionError, OmegaConfBaseException:
            wrong = "each entry must be the name of a file, `_self_`, `GROUP: OPTION` or `override GROUP: OPTION`"
            self.problems.append(Problem("defaults", f"{wrong}, with numbers in quotes (in {file.place('defaults')})"))
            file.defaults = []
        return ConfigResult("rlhf", str(file.path), self._no_values, {"package": file.package}, entries)

    def config_exists(self, config_path: str) -> bool:
        return config_path in self.files or self.find(config_path) is not None

    def group_exists(self, config_path: str) -> bool:
        return any((directory / config_path).is_dir() for directory in self.directories)

    def get_group_options(self, group_name: str, results_filter: object = None) -> list[str]:
        return _options(self.directories, group_name)


def _options(directories: Sequence[Path], group: str) -> list[str]:
    paths = (path for directory in directories for path in (directory / group).glob("*"))
    return sorted({path.stem for path in paths if path.suffix in SUFFIXES})
