"""The private names of Hydra and OmegaConf. tests/config/test_hydra.py fails when a new version changes them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hydra._internal.config_repository import ConfigRepository
from hydra._internal.defaults_list import Overrides, _create_defaults_list
from hydra.core.default_element import InputDefault, ResultDefault
from hydra.plugins.config_source import ConfigSource
from omegaconf import OmegaConf
from omegaconf.basecontainer import BaseContainer

__all__ = ["Overrides", "Repository", "expand_defaults", "header_package", "using_resolvers"]


class Repository(ConfigRepository):
    """The base of a class through which Hydra reads config files."""

    def parse_defaults(self, path: str, defaults: list[Any]) -> list[InputDefault]:
        return self._create_defaults_list(path, OmegaConf.create(defaults))


def expand_defaults(repository: Repository, name: str, overrides: Overrides) -> list[ResultDefault]:
    """The final defaults list of a config, without Hydra's own entries."""
    results, _ = _create_defaults_list(repository, name, overrides, prepend_hydra=False, skip_missing=False)
    return results


def header_package(text: str) -> str | None:
    """The argument of a file's `# @package` header. Raises ValueError if a header is malformed."""
    return ConfigSource._get_header_dict(text)["package"]


@contextmanager
def using_resolvers(functions: Mapping[str, Callable[..., Any]]) -> Iterator[None]:
    """Resolvers are global, and a program that calls the API may have its own."""
    before = dict(BaseContainer._resolvers)
    for name, function in functions.items():
        OmegaConf.register_new_resolver(name, function, replace=True)
    try:
        yield
    finally:
        BaseContainer._resolvers.clear()
        BaseContainer._resolvers.update(before)
