"""A prompt or response as HTML."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from markupsafe import Markup

from rlhf_cli.data.reasoning import Stretch, stretches
from rlhf_cli.data.shown_images import name_mark
from rlhf_cli.reporting.conversation.prose import literal, render_prose, shown_text
from rlhf_cli.reporting.conversation.turns import Part, Turn, read_turns

EMPTY = Markup('<p class="empty">empty</p>')

ShowImage = Callable[[str], str]


def render_conversation(value: Any, search: str = "", show_image: ShowImage = name_mark) -> Markup:
    """Render a prompt, or a whole conversation. Turns show their roles, unless there is only one user turn.

    Args:
        value: A text, or messages as `Message.as_dict` writes them.
        search: A text whose occurrences are marked.
        show_image: Gives the text or the `Markup` that stands for an image's path.
    """
    return _render(read_turns(value, "user"), "user", search, show_image)


def render_response(value: Any, search: str = "", show_image: ShowImage = name_mark) -> Markup:
    """Render a response: a text, or the messages of an episode. The arguments are those of `render_conversation`."""
    return _render(read_turns(value, "assistant"), "assistant", search, show_image)


def _render(turns: list[Turn], implied_role: str, search: str, show_image: ShowImage) -> Markup:
    is_labeled = [turn.role for turn in turns] != [implied_role]
    shown = []
    for turn in turns:
        label = Markup('<span class="label role">{}</span>').format(literal(turn.label)) if is_labeled else ""
        parts = Markup().join(_part(part, turn.role, search, show_image) for part in turn.parts)
        shown.append(Markup('<div class="turn">{}{}</div>').format(label, parts or EMPTY))
    return Markup('<div class="conversation"><div class="window"><div>{}</div></div></div>').format(
        Markup().join(shown) or EMPTY
    )


def _part(part: Part, role: str, search: str, show_image: ShowImage) -> Markup:
    if part.kind == "image":
        return Markup('<div class="image">{}</div>').format(show_image(part.text))
    if part.kind in ("call", "result"):
        label = Markup('<span class="label">tool call</span>' if part.kind == "call" else "")
        return Markup('<div class="{}">{}<samp>{}</samp></div>').format(part.kind, label, literal(part.text, search))
    text = shown_text(part.text)
    is_reasoning = part.kind == "reasoning"
    found = stretches(text) if role == "assistant" and not is_reasoning else [Stretch(text, is_reasoning)]
    return Markup('<div class="formatted">{}</div>').format(render_prose(text, search, found) or EMPTY)
