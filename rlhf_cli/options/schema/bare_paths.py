"""Paths that Hydra's grammar accepts only in quotes, such as a sweep's `runs/sweep/optim.lr=0.001`."""

from __future__ import annotations

import re

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

# A quoted text, an escaped character, or a whole unquoted element that consists of the characters of a path.
TOKEN = re.compile(
    r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\\."""
    r"|(?:^|(?<=[\[,:(]))\s*(?P<path>(?:\$\{[^{}'\"]*\}|[\w./~=+@%-])+)\s*(?=$|[,\]})])"
)
NEEDS_QUOTES = re.compile(r"[=~]|[^\x00-\x7f]")


def quote_paths(text: str) -> str:
    """Put quotes around the elements of a value that contain `=`, `~` or letters outside ASCII."""

    def quoted(token: re.Match[str]) -> str:
        return f"'{token['path']}'" if NEEDS_QUOTES.search(token["path"] or "") else token[0]

    return TOKEN.sub(quoted, text)


def with_quoted_paths(text: str) -> str:
    """Make a list or a mapping with such paths readable for Hydra. Every other value is returned unchanged."""
    quoted = quote_paths(text)
    if quoted == text or not text.startswith(("[", "{")) or _is_one_value(text):
        return text
    return quoted if _is_one_value(quoted) else text


def _is_one_value(text: str) -> bool:
    try:
        return not OverridesParser.create().parse_override(f"key={text}").is_sweep_override()
    except HydraException:
        return False
