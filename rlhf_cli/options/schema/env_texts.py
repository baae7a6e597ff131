"""Texts from environment variables: used as they are now, stored as `${oc.env:NAME}`, and shown without secrets."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import read_yaml
from rlhf_cli.common.secrets import HIDDEN, is_pin, is_secret
from rlhf_cli.errors import masked

REFERENCE = re.compile(r"\$\{oc\.env:(\w+)\}")


class FromEnv(str):
    """A text with the values of variables in it. written: the same with their names, which is what files and messages
    may hold; `repr` gives that, too."""

    written: str

    def __new__(cls, text: str, written: str = "") -> FromEnv:
        made = super().__new__(cls, text)
        made.written = written
        return made

    def __repr__(self) -> str:
        return repr(self.written)


def filled(values: Any) -> Any:
    """Plain nested values, the references in their texts filled from the environment; one that is not set stays."""

    def fill(text: str) -> str:
        now = REFERENCE.sub(lambda found: os.environ.get(found[1], found[0]), text)
        return text if now == text else FromEnv(now, text)

    return _each_text(values, fill)


def written(values: Any) -> Any:
    """Plain nested values with references where texts come from the environment: for config.yaml."""
    return _each_text(values, lambda text: text.written if isinstance(text, FromEnv) else text)


def public(values: Any, key: str = "") -> Any:
    """`written` without secrets: for whatever is stored or shown beside config.yaml. `key` is that of `values`."""
    if isinstance(values, Mapping):
        return {name: public(value, f"{key}.{name}") for name, value in values.items()}
    if isinstance(values, list | tuple):
        return [public(value, key) for value in values]
    text = with_masked_urls(values)
    is_typed = isinstance(text, str) and text and not REFERENCE.search(text)
    is_numeric_secret = isinstance(text, int) and is_pin(key, str(text))
    return HIDDEN if (is_typed or is_numeric_secret) and is_secret(key) else text


def with_masked_urls(values: Any) -> Any:
    """`written`, and URLs masked: for digests, since a keyword such as `answer_key` only looks like a secret."""
    return _each_text(written(values), masked)


def variables(config_path: Path) -> list[str]:
    """The environment variables that the ranks need for a frozen config.yaml, on every machine."""
    values = read_yaml(config_path)
    servers = [*((values.get("reward") or {}).get("sources") or []), (values.get("evaluate") or {}).get("judge") or {}]
    headers = [name for server in servers for name in (server.get("headers_env") or {}).values()]
    return sorted({*REFERENCE.findall(json.dumps(values)), *headers})


def _each_text(values: Any, change: Callable[[str], str]) -> Any:
    """Plain nested values with all texts changed."""
    if isinstance(values, str):
        return change(values)
    if isinstance(values, Mapping):
        return {key: _each_text(value, change) for key, value in values.items()}
    return [_each_text(value, change) for value in values] if isinstance(values, list | tuple) else values
