"""The files that docs/guides/configs.md shows."""

import re

from tests.support import ROOT


def write_guide_files(folder):
    """Write the YAML files and train.sh."""
    blocks = dict(re.findall(r"(?ms)^```(\w+)\n(.*?)^```$", (ROOT / "docs/guides/configs.md").read_text("utf-8")))
    for text in blocks["yaml"].split("\n\n"):
        (folder / text.splitlines()[0].removeprefix("# ")).write_text(f"{text.strip()}\n")
    (folder / "train.sh").write_text(blocks["bash"])
