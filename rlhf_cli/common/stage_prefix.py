"""Name the stage of each option in a message, when one config serves several stages.

There, `optim.lr=1e-4` would change every stage, so advice must read `stages.ppo.optim.lr=1e-4`. Messages are written in
the plain form, and notices, closing lines and errors pass through `with_stage`. Standard library only.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

VARIABLE = "RLHF_OPTION_STAGES"  # the environment reaches every rank and node

SHELL_WORD = r"\w+\.[\w.]+=[\[{]"  # the start of an override that needs quotes in a shell
BEFORE_QUOTE = r"(?<![\w\]}])"  # neither an apostrophe nor the end of such an override opens a quotation
VERBATIM = (
    r"^[ \t]+(?![ \t]|- ).*",  # an indented sample or traceback, but not an item of a list
    r"\brlhf [a-z-]+ [^\s=]+=[^;)`\n]*",  # a complete command
    r"\b\w*(?:Error|Exception): .*?(?=[;.] |$)",  # the text of a foreign exception
    rf"{BEFORE_QUOTE}'(?!{SHELL_WORD})(?:\\.|'(?=\w)|[^'\\\n])*'",
    rf'{BEFORE_QUOTE}"(?!{SHELL_WORD})(?:\\.|[^"\\\n])*"',
    r"“[^”\n]*”",
)
# A word that is not part of a path, a URL, a value or a reference.
WORD = r"(?<![^\s(`'\"])(?P<key>[a-z_]+(?:\.\w+)*)(?![\w/-])(?=(?P<equals>=?))"
PARTS = re.compile("|".join([*VERBATIM, WORD]), re.MULTILINE)


@contextmanager
def naming_stages(owners: Mapping[str, str]) -> Iterator[None]:
    """Make `with_stage` use these owners, in this process and in those that it starts."""
    before = os.environ.get(VARIABLE)
    os.environ[VARIABLE] = json.dumps(owners)
    try:
        yield
    finally:
        del os.environ[VARIABLE]
        if before is not None:
            os.environ[VARIABLE] = before


def with_stage(text: str, owners: Mapping[str, str] | None = None) -> str:
    """Put `stages.NAME.` before each option in a message. Quoted text, indented lines and commands stay unchanged.

    Args:
        owners: The stage of each option; by default, those of `naming_stages`. A key that ends in `=` matches only
            where it has a value, and one that ends in `.` matches the entries of a list or mapping.
    """
    stages = json.loads(os.environ.get(VARIABLE, "{}")) if owners is None else owners

    def prefixed(found: re.Match[str]) -> str:
        key = found["key"]
        if key is None:
            return found[0]
        containers = [key[: dot.end()] for dot in re.finditer(r"\.", key)]
        for name in (key, key + found["equals"], *containers):
            if name in stages:
                return f"stages.{stages[name]}.{key}"
        return key

    return PARTS.sub(prefixed, text) if stages else text
