#!/usr/bin/env python3
"""`rlhf download`. Datasets go next to this file unless --to names another directory."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from rlhf_cli.commands.download import command  # noqa: E402


def main(words: list[str]) -> int:
    return command.main(words, default_root=HERE)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
