"""Recognize secrets among the keyword arguments that a config passes to the user's code or to a library."""

from __future__ import annotations

import re

from rlhf_cli.errors import masked

HIDDEN = "***"
ARGUMENT = re.compile(r"(?:kwargs|\.arguments|\.json)\.(.*)")
SECRET_WORD = r"(?:key|token|secret|pass|passwd|password|credentials?|auth|authorization)(?![a-z])"
SECRET_NAME = re.compile(SECRET_WORD, re.IGNORECASE)
# In a word of a command line: where such arguments or the variables for them begin, and one's name with its value.
ARGUMENTS_START = re.compile(r"kwargs|\barguments\b|\.json(?=[.=])|\bvars\b|$")
ASSIGNMENT = re.compile(
    rf"""({SECRET_WORD}[\w.-]*['"]?\s*[:=]\s*)('(?:\\.|[^'])*'|"(?:\\.|[^"])*"|\$\{{[^}}]*}}|[\[{{].*|[^,}}\]]+)""",
    re.IGNORECASE | re.DOTALL,
)
NOT_SECRET = re.compile(r"""['"]?\$\{[^}]*}['"]?|true|false|null""", re.IGNORECASE)
NUMBER = re.compile(r"[-+]?[\d.]+(e[-+]?\d+)?", re.IGNORECASE)
PIN_NAME = re.compile(r"(pass(word|wd)?|secret|api.?key)\W*$", re.IGNORECASE)
PIN = re.compile(r"\d{4,}")


def is_secret(key: str) -> bool:
    """Return whether a string under this full key is a secret, as in `reward.sources.kwargs.api_key`."""
    argument = ARGUMENT.search(key)
    return bool(argument and SECRET_NAME.search(argument[1]))


def is_pin(name: str, number: str) -> bool:
    """Return whether a number is a secret too, unlike pad_token_id=151643 or min_pass=3."""
    return bool(PIN_NAME.search(name) and PIN.fullmatch(number))


def masked_word(word: str) -> str:
    """Return a word of a command line without the secrets of its URLs and keyword arguments."""

    def hide(found: re.Match[str]) -> str:
        value = found[2].strip()
        is_plain_number = NUMBER.fullmatch(value) and not is_pin(found.string[: found.end(1)], value)
        return found[0] if is_plain_number or NOT_SECRET.fullmatch(value) else found[1] + HIDDEN

    start = next(ARGUMENTS_START.finditer(word)).end()
    return masked(word[:start] + ASSIGNMENT.sub(hide, word[start:]))
