"""Judge whether a column that no format reads may hold a row's prompt, or only describes the row."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Literal

PROMPT_WORDS = {"prompt", "question", "instruction", "query", "input"}
# Names of what describes a row. A long value may still be a prompt, such as the `source` of a translation.
LABEL_WORDS = {"source", "origin", "type", "kind", "label", "model", "policy", "name", "version"}
# Names of what is never a prompt. The last word decides: `prompt_id` is one of them.
OTHER_WORDS = {
    *("id", "uid", "uuid", "index", "idx", "hash", "url", "path", "date", "time", "timestamp", "at", "length"),
    *("score", "rating", "note", "comment", "reason", "rationale", "explanation", "critique", "feedback"),
    *("dataset", "subset", "split", "file", "category", "domain", "tag", "flag", "language", "lang", "license"),
    *("author", "annotator", "rater", "chosen", "rejected"),
}
MAX_LABEL_WORDS = 5
NAME_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\dA-Z_]+")  # of snake_case, camelCase and spaced names
IDENTIFIER = re.compile(r"[\w./:,@#-]*\w", re.ASCII)  # also numbers and dates in the cells of a table

NameKind = Literal["prompt", "label", "other", "unknown"]


@lru_cache(maxsize=1024)
def name_kind(column: str) -> NameKind:
    """Classify a column by its name alone."""
    words = [word.lower().removesuffix("s") for word in NAME_WORD.findall(column)]
    if words and words[-1] in OTHER_WORDS:
        return "other"
    if words and words[-1] in LABEL_WORDS:
        return "label"
    return "prompt" if PROMPT_WORDS.intersection(words) else "unknown"


def may_hold_prompt(column: str, value: Any, texts: tuple[str, ...] = ()) -> bool:
    """Whether a column has text, at any depth, that could be a prompt and that one of the row's `texts` lacks."""
    for kind, found in _strings(name_kind(column), value):
        if not found or (texts and all(found in text for text in texts)):
            continue
        if kind == "prompt" or (kind == "unknown" and not IDENTIFIER.fullmatch(found)):
            return True
        if kind == "label" and (len(found.split()) > MAX_LABEL_WORDS or found.endswith(tuple(".?!。？"))):
            return True
    return False


def has_text(value: Any) -> bool:
    """Whether a value has a string that is not blank, at any depth."""
    return any(found for _, found in _strings("unknown", value))


def _strings(kind: NameKind, value: Any) -> Iterator[tuple[NameKind, str]]:
    """Yield each string in a value, with the kind of the innermost name that is known."""
    pending = [(kind, value)]
    while pending:
        kind, value = pending.pop()
        if isinstance(value, str):
            yield kind, value.strip()
        elif isinstance(value, list):
            pending += [(kind, item) for item in value]
        elif isinstance(value, dict):
            for key, item in value.items():
                own = name_kind(str(key))
                pending.append((kind if own == "unknown" else own, item))
