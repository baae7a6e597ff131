"""Read lists and objects that were saved as text: as JSON, or as Python, pandas and NumPy print them."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from rlhf_cli.data.rows import is_too_deep

MAX_SOURCE_CHARS = 1 << 18  # for Python's own parser, which takes about 200 bytes of memory per character
TOKEN = re.compile(r"\s*(\.\.\.|[\w.+-]+|\S|\Z)")
STRING_ENDS = {quote: re.compile(rf"\\.|{quote}", re.DOTALL) for quote in "'\""}
CONSTANTS = {"None": None, "True": True, "False": False, "nan": None, "null": None, "true": True, "false": False}
CONSTANTS |= {"np.True_": True, "np.False_": False}
WRAPPER = re.compile(r"array|list|np\.(str_|u?int\d+|float\d+)")
WRAPPER_END = re.compile(r"(,\s*shape=\([\d, ]*\))?(,\s*dtype=[\w'<>|]+)?\s*\)")


class LostContent(ValueError):
    """The writer omitted a part of the value. The message says which."""


class TrailingText(ValueError):
    """A complete value is followed by other text."""


def parse_literal(text: str) -> Any:
    """Return the value of JSON text, or of a printed list or dict. Nothing is executed. Raises ValueError."""
    try:
        value = _literal(text)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    if is_too_deep(value):
        raise ValueError("nested too deeply")
    return value


def is_bracketed(value: Any) -> bool:
    return isinstance(value, str) and value.lstrip().startswith(("[", "{"))


def decoded(value: Any, parse: Callable[[str], Any] = parse_literal) -> Any:
    """Return the list or object that a string holds, and any other value unchanged."""
    if is_bracketed(value):
        with suppress(ValueError):
            return parse(value)
    return value


def without_nulls(value: Any) -> Any:
    """Remove the nulls that Arrow adds to give all objects of a column the same keys."""
    if isinstance(value, dict):
        return {key: without_nulls(item) for key, item in value.items() if item is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value


def _literal(text: str) -> Any:
    with suppress(ValueError):
        return json.loads(text)
    reader = _PrintedValue(text)
    try:
        return reader.read()
    except ValueError:
        # A literal that was typed may have comments, or triple-quoted or adjacent strings.
        with suppress(ValueError, SyntaxError, TypeError, MemoryError):
            if len(text) <= MAX_SOURCE_CHARS and not reader.is_numpy:
                value = ast.literal_eval(text.strip())
                json.dumps(value)
                return value
        raise


class _PrintedValue:
    """A parser for the output of `str`. NumPy separates items by whitespace, so Python would join its strings."""

    def __init__(self, text: str):
        self.is_numpy = False
        self._text = text
        self._position = 0
        self._is_abridged = False

    def read(self) -> Any:
        value = self._value(self._next())
        if self._text[self._position :].strip():
            raise TrailingText("text follows the value")
        if self._is_abridged:
            raise LostContent("its writer replaced items with '...', as NumPy does above 1,000")
        return without_nulls(value) if self.is_numpy else value  # the arrays in a table come from Arrow

    def _next(self) -> str:
        found = TOKEN.match(self._text, self._position)
        if found is None or not found[1]:
            raise LostContent("its end is missing")
        self._position = found.end()
        return found[1]

    def _value(self, token: str) -> Any:
        if token in STRING_ENDS:
            return self._string(token)
        if token == "[":
            return self._items("]")
        if token == "(":
            items = self._items(")")
            if len(items) == 1:
                raise ValueError("parentheses around one value")
            return tuple(items)
        if token == "{":
            return self._object()
        if token in CONSTANTS:
            return CONSTANTS[token]
        if WRAPPER.fullmatch(token) and self._next() == "(":
            return self._wrapped(token)
        return int(token) if token.lstrip("+-").isdecimal() else float(token)

    def _string(self, quote: str) -> str:
        start = self._position
        end = next((found for found in STRING_ENDS[quote].finditer(self._text, start) if found[0] == quote), None)
        if end is None:
            raise LostContent("its end is missing")
        self._position = end.end()
        body = self._text[start : end.start()]
        return body.encode("latin-1", "backslashreplace").decode("unicode_escape") if "\\" in body else body

    def _wrapped(self, name: str) -> Any:
        value = self._value(self._next())
        if (end := WRAPPER_END.match(self._text, self._position)) is None:
            self._next()
            raise ValueError(f"{name}( is not closed")
        self._position = end.end()
        self.is_numpy |= name == "array"
        return value

    def _items(self, closing: str) -> list[Any]:
        items = []
        separators = set()
        token = self._next()
        while token != closing:
            self._is_abridged |= token == "..."
            items.append(None if token == "..." else self._value(token))
            is_spaced = self._text[self._position : self._position + 1].isspace()
            token = self._next()
            if token == ",":
                separators.add(",")
                token = self._next()
            elif token != closing:
                separators.add(" " if is_spaced and closing == "]" else "")
            if len(separators) > 1 or "" in separators:
                raise ValueError("a comma is missing")
        self.is_numpy |= " " in separators
        return items

    def _object(self) -> dict[Any, Any]:
        entries = {}
        token = self._next()
        while token != "}":
            key = self._value(token)
            if not isinstance(key, str | int | float) or self._next() != ":":
                raise ValueError("an invalid key")
            entries[key] = self._value(self._next())
            token = self._next()
            if token == ",":
                token = self._next()
            elif token != "}":
                raise ValueError("a comma is missing")
        return entries
