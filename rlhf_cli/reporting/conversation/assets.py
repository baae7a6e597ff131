"""The stylesheet and the script that a page with conversations includes.

The page defines the colors `--faint`, `--rule`, `--shade` and `--ground`. Where it sets `--conversation-height`, a
longer conversation gets a button that expands it. Conversations that are added to the page later behave the same.
The first `<mark>` of each `<article>` and `.prompt` is unfolded, and scrolled into its conversation's view.
"""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha256
from importlib.resources import files

from markupsafe import Markup


def stylesheet() -> Markup:
    """The content of a `<style>` element."""
    return Markup(files(__package__).joinpath("conversation.css").read_text(encoding="utf-8"))


def script() -> Markup:
    """The content of a `<script>` element at the end of the body. Like the stylesheet, it is valid in XML too."""
    return Markup(files(__package__).joinpath("conversation.js").read_text(encoding="utf-8"))


def script_hash() -> str:
    """The value of `script-src` that lets this script run, and no other."""
    return f"'sha256-{b64encode(sha256(script().encode()).digest()).decode()}'"
