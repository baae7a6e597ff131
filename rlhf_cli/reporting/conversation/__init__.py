"""One view of a conversation, for the annotation page, the report and `rlhf browse`.

turns.py reads stored messages, prose.py styles a text, and render.py joins them into HTML. A page includes
`stylesheet()` and `script()`, which assets.py describes.
"""

from rlhf_cli.reporting.conversation.assets import script, script_hash, stylesheet
from rlhf_cli.reporting.conversation.render import render_conversation, render_response

__all__ = ["render_conversation", "render_response", "script", "script_hash", "stylesheet"]
