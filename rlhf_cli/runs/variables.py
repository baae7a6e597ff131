"""Record the values that options take from `${oc.env:NAME}` as digests, since config.yaml has only the references."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Any

from rlhf_cli.common.secrets import ARGUMENT, SECRET_NAME
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.effects import is_among, neutral_options
from rlhf_cli.options.schema.env_texts import REFERENCE, FromEnv
from rlhf_cli.options.schema.options import split_function

URL = re.compile(r"[\w+.-]+://")


def variable_digests(values: Mapping[str, Any]) -> dict[str, str]:
    """Return a digest of each string from the environment that affects the result and is not a secret, by its key."""
    texts = strings(values)
    found = {key: text for key, text in texts.items() if isinstance(text, FromEnv) and not _is_secret(key, text)}
    neutral = neutral_options(collect(STAGES[values["stage"]].config, values)[0]) if found else []
    return {key: value_digest(text) for key, text in found.items() if not is_among(key.partition("[")[0], neutral)}


def with_variable_values(part: Any, values: Mapping[str, Any]) -> Any:
    """Return a part of the config `values` in which `written` keeps the value of every variable that has a digest."""
    texts = strings(values)
    recorded = {texts[key] for key in variable_digests(values)}
    return map_strings(part, lambda _, text: str(text) if text in recorded else text)


def value_digest(text: str) -> str:
    """Return the digest of a value. The file in FILE.py:FUNCTION is omitted, because its content is compared."""
    function = split_function(text)
    return sha256(os.fsencode(f":{function.function}" if function else text)).hexdigest()


def map_strings(values: Any, change: Callable[[str, str], object], key: str = "") -> Any:
    """Replace each string of a nested config by `change(key, string)`. Keys look like `reward.sources[0].function`."""
    if isinstance(values, Mapping):
        return {name: map_strings(value, change, f"{key}.{name}") for name, value in values.items()}
    if isinstance(values, list):
        return [map_strings(value, change, f"{key}[{index}]") for index, value in enumerate(values)]
    return change(key.removeprefix("."), values) if isinstance(values, str) else values


def strings(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the strings of a nested config, by the keys of `map_strings`."""
    found: dict[str, str] = {}
    map_strings(values, found.setdefault)
    return found


def _is_secret(key: str, text: FromEnv) -> bool:
    argument = ARGUMENT.search(key)
    names = [argument[1], *REFERENCE.findall(text.written)] if argument else []
    return bool(URL.match(text)) or any(map(SECRET_NAME.search, names))
