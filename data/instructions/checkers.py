"""Checkers of the verifiable constraints, and a reward function for `rlhf score`, `evaluate` and `grpo`.

A constraint is a dict with its `kind` and the arguments of that kind's checker.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

Constraint = dict[str, Any]
MIN_WORDS = 8
MAX_REPEATED = 0.2  # fraction of a response's word trigrams that occur earlier in it


def words_of(text: str) -> list[str]:
    return re.findall(r"\w+(?:['’-]\w+)*", text)


def trigrams_of(text: str) -> list[tuple[str, ...]]:
    words = words_of(text.lower())
    return list(zip(words, words[1:], words[2:], strict=False))


def count_sentences(text: str) -> int:
    return sum(bool(words_of(part)) for part in re.split(r"(?<=[.!?])[\"*]*\s+", text))


def has_word(text: str, word: str) -> bool:
    return re.search(rf"\b{re.escape(word)}\b", text, re.IGNORECASE) is not None


def has_parts(text: str, divider: str, n: int) -> bool:
    """Whether the divider splits the text into n different parts, each with words."""
    parts = [part.strip() for part in text.split(divider)]
    return len(parts) == len(set(parts)) == n and all(words_of(part) for part in parts)


def is_json(text: str) -> bool:
    try:
        return isinstance(json.loads(re.sub(r"^```(?:json)?|```$", "", text)), dict | list)
    except ValueError:
        return False


CHECKERS: dict[str, Callable[..., object]] = {
    "keywords": lambda text, words: all(has_word(text, word) for word in words),
    "forbidden": lambda text, words: not any(has_word(text, word) for word in words),
    "max_words": lambda text, n: len(words_of(text)) < n,
    "min_words": lambda text, n: len(words_of(text)) > n,
    "max_sentences": lambda text, n: count_sentences(text) < n,
    "min_sentences": lambda text, n: count_sentences(text) >= n,
    "paragraphs": has_parts,
    "bullets": lambda text, n, marker: len(re.findall(rf"^{re.escape(marker)} +\S", text, re.MULTILINE)) == n,
    "highlights": lambda text, n: len(re.findall(r"\*[^\s*][^\n*]*\*", text)) >= n,
    "placeholders": lambda text, n: len(re.findall(r"\[[^\[\]\n]+\]", text)) >= n,
    "title": lambda text, left, right: re.search(rf"{re.escape(left)}[^\n]*\w[^\n]*{re.escape(right)}", text),
    "postscript": lambda text, marker: re.search(rf"\n{re.escape(marker)} +\w", text, re.IGNORECASE),
    "ending": lambda text, phrase: text.rstrip('"').lower().endswith(phrase.lower()),
    "quotation": lambda text: re.fullmatch(r'".+"', text, re.DOTALL),
    "json": is_json,
    "two_versions": lambda text, divider: has_parts(text, divider, 2),
    "repeat_request": lambda text, request: text.lower().startswith(request.lower()) and len(text) > len(request),
    "uppercase": str.isupper,
    "lowercase": str.islower,
    "no_commas": lambda text: "," not in text,
}


def satisfies(response: str, constraint: Constraint) -> bool:
    arguments = {name: value for name, value in constraint.items() if name != "kind"}
    return bool(CHECKERS[constraint["kind"]](response.strip(), **arguments))


def is_degenerate(response: str) -> bool:
    """Whether a response is nearly empty or repeats itself. Such text satisfies many constraints."""
    if len(words_of(response.lower())) < MIN_WORDS:
        return True
    trigrams = trigrams_of(response)
    return 1 - len(set(trigrams)) / len(trigrams) > MAX_REPEATED


def verdicts_on(response: str, constraints: list[Constraint]) -> list[bool]:
    """Check each constraint. A repeated request names the others' dividers and words, so they see only what follows."""
    rest = response.strip()
    for constraint in constraints:
        if "request" in constraint and satisfies(response, constraint):
            rest = rest[len(constraint["request"]) :]
    return [satisfies(response if "request" in constraint else rest, constraint) for constraint in constraints]


def followed(prompts: list[str], responses: list[str], constraints: list[str]) -> list[float]:
    """The fraction of its constraints that each response satisfies, or 0 if it is degenerate.

    Args:
        constraints: For each response, a JSON list of constraints.
    """
    rewards = []
    for response, stored in zip(responses, constraints, strict=True):
        verdicts = verdicts_on(response, json.loads(stored))
        fraction = sum(verdicts) / len(verdicts) if verdicts else 1.0
        rewards.append(0.0 if is_degenerate(response) else fraction)
    return rewards
