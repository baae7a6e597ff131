"""The process that plans a chain: `python -m rlhf_cli.commands.chain.worker STAGE... ARGUMENT...`."""

from __future__ import annotations

import logging
import sys

from huggingface_hub.utils.tqdm import disable_progress_bars

from rlhf_cli.launch.exiting import exit_in_time


def main(arguments: list[str]) -> int:
    logging.disable(logging.WARNING)  # there is no log for the output of libraries, which begins with their import
    disable_progress_bars()
    try:
        from rlhf_cli.commands.chain import planner

        return planner.main(arguments)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    exit_in_time(main(sys.argv[1:]))
