"""Decode the arguments of a tool call and give them their types. Everything here raises ValueError for bad text."""

from __future__ import annotations

import ast
import json
import math
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

KEY = r"[\w.-]+"
JSON_STRING = r'"(?:[^"\\]|\\.)*"'
CONSTANTS = {"None": "null", "True": "true", "False": "false"}
BOOLEANS = {"true": True, "1": True, "false": False, "0": False}
TYPE_NAMES = {type(None): "null", bool: "boolean", int: "integer", float: "number", list: "array", dict: "object"}


class RepeatedKey(ValueError):
    """An argument, or a key of an object, has two values."""


class Unquoted(str):
    """A value in a format that does not mark strings, so that only the tool's schema tells `1` from `"1"`."""


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """`dict(pairs)`, but no value replaces another."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise RepeatedKey(f"{key!r} is given twice")
        values[key] = value
    return values


JSON = json.JSONDecoder(object_pairs_hook=unique)


def standard_json(text: str, delimiters: Sequence[Sequence[str]], has_bare_keys: bool) -> str:
    """Rewrite JSON that has other string delimiters, keys without quotes, or Python's constants."""
    strings = [f"{re.escape(opening)}(.*?){re.escape(closing)}" for opening, closing in delimiters]
    bare_key = r"(?<=[{,])\s*(?P<key>[\w$@][\w$@./ -]*):" if has_bare_keys else "(?P<key>(?!))"

    def rewritten(token: re.Match[str]) -> str:
        if token.lastindex is None:
            return CONSTANTS.get(token[0], token[0])
        return json.dumps(token[token.lastindex]) if token["key"] is None else json.dumps(token["key"].strip()) + ":"

    return re.sub("|".join([*strings, JSON_STRING, bare_key, *CONSTANTS]), rewritten, text, flags=re.DOTALL)


def checked_call(function: Any, tools: Sequence[Any]) -> dict[str, Any]:
    """A parsed name and its arguments as a call in OpenAI's layout."""
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        raise ValueError('expected an object with "name" and "arguments"')
    key = "arguments" if "arguments" in function else "parameters"
    if unexpected := function.keys() - {"name", key, "type", "id"}:
        raise ValueError(f'unexpected key {min(unexpected)!r} next to "name"')
    arguments = {} if function.get(key) is None else function[key]
    if isinstance(arguments, str):
        arguments = JSON.decode(arguments)
    if not isinstance(arguments, Mapping):
        raise ValueError("the arguments are not an object")
    properties = _properties(function["name"], tools)
    typed = {name: _typed(value, properties.get(name, {"type": "string"})) for name, value in arguments.items()}
    json.dumps([function["name"], typed], ensure_ascii=False).encode()  # half a surrogate pair is a ValueError
    return {"type": "function", "function": {"name": function["name"], "arguments": typed}}


def _properties(name: str, tools: Sequence[Any]) -> Mapping[str, Any]:
    for tool in tools:
        function = tool.get("function", tool)
        if function.get("name") == name:
            return (function.get("parameters") or {}).get("properties") or {}
    return {}


def _types(schema: Any) -> set[str]:
    """The JSON types that a schema allows; empty if it allows any."""
    if not isinstance(schema, Mapping):
        return set()
    declared = schema.get("type") or []
    types = {declared} if isinstance(declared, str) else set(declared)
    for choice in [*schema.get("anyOf", ()), *schema.get("oneOf", ())]:
        types |= _types(choice)
    if not types:
        types = {TYPE_NAMES.get(type(value), "string") for value in schema.get("enum", ())}
    if "number" in types:
        types.add("integer")
    return types | {"null"} if types and schema.get("nullable") else types


def _typed(value: Any, schema: Any) -> Any:
    """Decode text that stands for another type. A quoted string stays one wherever the schema allows strings."""
    if not isinstance(value, str):
        return value
    text = str(value)
    types = _types(schema)
    if types and "string" not in types:
        return _coerced(text, types)
    if isinstance(value, Unquoted) and types != {"string"}:
        return _literal_of_type(text, types or set(TYPE_NAMES.values()))
    return text


def _coerced(text: str, types: set[str]) -> Any:
    """Decode an argument that cannot be a string. Loose spellings such as `TRUE` and `007` are accepted."""
    spelling = text.strip().lower()
    if "boolean" in types and spelling in BOOLEANS:
        return BOOLEANS[spelling]
    if "integer" in types and re.fullmatch(r"\s*[+-]?\d+\s*", text):
        return int(text)
    return _literal_of_type(text, types | {"null"})  # as for `a: int = None`


def _literal_of_type(text: str, types: set[str]) -> Any:
    """Return the value that the text spells if it has one of these JSON types, or else the text."""
    decoded = literal(text)
    if isinstance(decoded, float):
        if not math.isfinite(decoded):
            return text
        if decoded.is_integer() and "number" not in types:
            decoded = int(decoded)
    kind = TYPE_NAMES.get(type(decoded))
    return decoded if kind is not None and kind in types else text


def literal(text: str) -> Any:
    """The value of JSON or of a Python literal, which is how Jinja prints one; `text` if it is neither."""
    with suppress(json.JSONDecodeError):
        return JSON.decode(text)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about escapes in the policy's strings
            tree = ast.parse(text.strip(), mode="eval")
        value = ast.literal_eval(tree)
        as_json = json.loads(json.dumps(value))
    except ValueError, SyntaxError, TypeError, MemoryError:  # the parser's stack overflow is a MemoryError
        return text
    for node in ast.walk(tree):
        if isinstance(node, ast.Dict):
            unique((ast.literal_eval(key), None) for key in node.keys if key is not None)
    return value if as_json == value else text  # not tuples, or keys that are not strings
