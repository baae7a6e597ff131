r"""Read `\n` in stop strings and row formats as a line break. Hydra's grammar and YAML's single quotes do not."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rlhf_cli.config.layers import Source
from rlhf_cli.config.merge import Merged
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.env_texts import FromEnv

OPTIONS = ("generation.stop", "data.row_format")
ESCAPES = {r"\n": "\n", r"\\n": r"\n"}  # the second one is for text such as LaTeX's \newline
ESCAPE = re.compile(r"\\\\?n")


def with_line_breaks(merged: Merged, stored: Mapping[str, Any]) -> Merged:
    """Decode the values of files and arguments, except those that the resumed run has stored as they are written."""
    keys = [key for key in merged.options_from(Source.FILE, Source.ARGUMENT) if key.endswith(OPTIONS)]
    texts = {key: option_in(merged.values, key) for key in keys}
    escaped = {key: text for key, text in texts.items() if text not in (_decoded(text), option_in(stored, key))}
    return merged.with_options({key: _decoded(text) for key, text in escaped.items()})


def _decoded(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_decoded, value))
    is_written = isinstance(value, str) and not isinstance(value, FromEnv)  # a run stores only the variable's name
    return ESCAPE.sub(lambda found: ESCAPES[found[0]], value) if is_written else value
