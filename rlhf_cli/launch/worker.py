"""One rank of a job, from the frozen YAML: `python -m rlhf_cli.launch.worker RUN_DIR/config.yaml`.

With `--dry-run N [RESUMED_RUN]` it is a single process that estimates steps and memory of a job of N ranks.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import logging
import sys
from pathlib import Path
from typing import Any

from rlhf_cli.common import notices
from rlhf_cli.common.files import read_yaml
from rlhf_cli.common.hidden_package import hidden_package
from rlhf_cli.common.messages import tell_error
from rlhf_cli.distributed.process import end_rank, report_failure, start_rank
from rlhf_cli.launch.exiting import exit_in_time
from rlhf_cli.options.automatic.composed import PlannedCommand, planning, read_chosen
from rlhf_cli.options.schema import STAGES, from_file


def main(argv: list[str]) -> int:
    """Entry point of a rank. Returns the exit code."""
    path = Path(argv[0])
    stage = STAGES[read_yaml(path)["stage"]]
    if argv[1:2] == ["--dry-run"]:
        logging.disable(logging.WARNING)  # there is no log for what libraries say
        try:
            _imported(stage.module)
            resumed = Path(argv[3]) if any(argv[3:]) else None
            with planning(PlannedCommand(read_chosen(path.parent), resumed)):
                plan_stage(stage.module, from_file(stage.config, path), int(argv[2]))
        except Exception as error:
            return tell_error(error)
        return 0
    # Before the slow imports: from here on output goes to the rank's log, and stop requests are answered.
    process = start_rank(path.parent)
    notices.install(notices.Handler(None, path.parent))  # on rank 0, until it has a manifest
    try:
        config = from_file(stage.config, path)
        _imported(stage.module).run(config, path.parent, process)
    except BaseException as error:  # whatever it is, the launcher has to show it
        process.watch.exit_if_stopped_early()  # the signal may have killed a program that the rank waited for
        end_rank(report_failure(path.parent, error))
    return 0


def plan_stage(module: str, config: Any, world_size: int) -> None:
    """Print the dry run of the stage in this module. Like its ranks, it fails on GPUs that torch cannot use."""
    from rlhf_cli.distributed.device import open_device

    if hasattr(config, "launch"):  # the other stages run on the CPU
        open_device(takes_memory=False)
    importlib.import_module(module).dry_run(config, world_size)


def _imported(module: str) -> Any:
    """Import a stage without its objects in the garbage collector: 400,000 that stay, a fifth of a second each time."""
    gc.disable()
    try:
        with hidden_package("mlflow"):  # DeepSpeed imports it if it is installed, for its autotuner only: over a second
            return importlib.import_module(module)
    finally:
        gc.freeze()
        atexit.register(gc.unfreeze)  # or Triton's bindings report the frozen objects as leaks
        gc.enable()


if __name__ == "__main__":
    exit_in_time(main(sys.argv[1:]))
