"""Fonts for the characters that matplotlib's own font lacks, such as those of a run with a Chinese name."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

from rlhf_cli.common.notices import notify

NUM_SHOWN = 8  # characters in the warning
MISSING_GLYPH = r"Glyph \d+ .*missing from|Matplotlib currently does not support"


def choose_fonts(figure: Any) -> None:
    """Add the installed fonts that a figure needs to its `font.family`, and warn of characters that no font has."""
    from matplotlib.font_manager import FontProperties, findfont, get_font
    from matplotlib.text import Text

    known = get_font(findfont(FontProperties())).get_charmap()
    texts = figure.findobj(Text)
    chars = frozenset(char for text in texts for char in "".join(text.get_text().split()) if ord(char) not in known)
    if not chars:
        return
    families = _families_with(chars)
    for text in texts:  # matplotlib takes each character from the first family that has it
        text.set_fontfamily([*text.get_fontfamily(), *sorted(families, key=lambda name: -len(families[name]))])
    if missing := chars.difference(*families.values()):
        problem = f"plots show boxes for characters that no installed font has ({''.join(sorted(missing)[:NUM_SHOWN])})"
        notify("installation", f"{problem}; install one, such as fonts-noto-cjk on Debian and Ubuntu", subject="font")


@contextmanager
def without_glyph_warnings() -> Iterator[None]:
    """Silence matplotlib's warnings about each character that it cannot draw, and about fonts without a bold face."""
    logger = logging.getLogger("matplotlib.font_manager")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", MISSING_GLYPH)
            yield
    finally:
        logger.setLevel(level)


@cache
def _families_with(chars: frozenset[str]) -> dict[str, set[str]]:
    """Register the fonts that have some of these characters. Returns the characters of each family."""
    from matplotlib import font_manager

    families = {}
    # matplotlib's cached list lacks the fonts that were installed after its first use.
    for path in sorted(font_manager.findSystemFonts()):
        with suppress(OSError, RuntimeError, ValueError):  # a corrupt file, or a font of bitmaps
            font = font_manager.get_font(path)
            if found := {char for char in chars if font.get_char_index(ord(char))}:
                font_manager.fontManager.addfont(path)
                families[font_manager.ttfFontProperty(font).name] = found
    return families
