"""A chart as inline SVG, in which every line, band and error bar has the classes of its run."""

from __future__ import annotations

import html
import io
import re
from collections.abc import Callable

from markupsafe import Markup

from rlhf_cli.errors import visible
from rlhf_cli.reporting.fonts import without_glyph_warnings
from rlhf_cli.reporting.plots import COLOURS, GRID, PART, STYLE, Chart, draw_chart

# In inches. The margins are fixed, because a constrained layout takes twice as long.
SIZES = {"small": (4.2, 2.8), "medium": (6.0, 2.8), "large": (7.0, 3.8)}
NARROW = 4.2  # the width at which labels can be read on a phone
LEFT = 0.72
BOTTOM = 0.45
TOP = 0.2


def as_svg(chart: Chart, classes: Callable[[str], str], size: str = "small") -> Markup:
    """Render a chart for a page that defines --s0 to --s7 and --rule.

    A wide chart comes twice, as `svg.on-desktop` and `svg.on-phone`, since its labels shrink with it.

    Args:
        classes: Returns the CSS classes for the name of a curve, or of an alarm's run.
        size: A key of SIZES.
    """
    width, height = SIZES[size]
    if width <= NARROW:
        return Markup(_render(chart, classes, width, height))
    wide = _render(chart, classes, width, height).replace("<svg", '<svg class="on-desktop"', 1)
    narrow = _render(chart, classes, NARROW, height).replace("<svg", '<svg class="on-phone"', 1)
    return Markup(wide + narrow)


def _render(chart: Chart, classes: Callable[[str], str], width: float, height: float) -> str:
    import matplotlib
    from matplotlib.figure import Figure

    out = io.StringIO()
    with matplotlib.rc_context(STYLE), without_glyph_warnings():  # the browser chooses the font
        figure = Figure(figsize=(width, height))
        figure.subplots_adjust(left=LEFT / width, right=0.98, bottom=BOTTOM / height, top=1 - TOP / height)
        parts = draw_chart(figure.subplots(), chart)
        metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
        figure.savefig(out, format="svg", transparent=True, metadata=metadata)

    def opening(match: re.Match[str]) -> str:
        part = parts[int(match[1])]
        return f'<g class="{classes(part.name)}"><title>{html.escape(visible(part.label))}</title>'

    return re.sub(rf'<g id="{PART}(\d+)">', opening, _in_page_style(out.getvalue()))


def _in_page_style(document: str) -> str:
    """Reduce an SVG file to its element, with the page's font and colors."""
    svg = re.sub(r"<defs>\s*<style.*?</defs>", "", document[document.index("<svg") :], count=1, flags=re.DOTALL)
    svg = re.sub(r"font-family: [^;\"]*", "font-family: inherit", svg).replace("#000000", "currentColor")
    for number, color in enumerate(COLOURS):
        svg = svg.replace(color, f"var(--s{number})")
    svg = svg.replace(GRID, "var(--rule)")
    return re.sub(r' id="[\w.]+_\d+"', "", svg)  # nothing refers to them, and each stands in every chart
