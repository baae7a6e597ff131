"""`rlhf init`: write a first project, which is `examples/chain` with the quickstart data."""

from __future__ import annotations

import argparse
import os
import shlex
from pathlib import Path

from rlhf_cli.common.bundled import QUICKSTART_DATA, project_dir, quickstart_dir
from rlhf_cli.common.files import write_text
from rlhf_cli.errors import EXIT_DONE, RlhfError, message, require_local

DESCRIPTION = """Write a project that runs SFT, a reward model, its merge, PPO and RAFT: configs for a CPU and for
8 GPUs, a reward function, run.sh and sample data. If one of these files exists, nothing is written."""
NEXT_STEPS = """\
Wrote a project to {directory}. Next:

  cd {directory}
  ./run.sh --dry-run                  # check all stages, and plan their memory
  ./run.sh                            # five stages on a toy model and a CPU
  rlhf evaluate conf=conf/chain.yaml  # compare the policies
  ./run.sh +experiment=brief          # PPO with the function in reward.py

Name your own data in conf/chain.yaml. Then ./run.sh size=smollm2 trains
SmolLM2-135M on a CPU, and ./run.sh size=gpus8 trains Qwen3-8B on 8 GPUs."""


def main(words: list[str]) -> int:
    """Write the project and print the next commands. Raises RlhfError if a file exists or DIR is not writable."""
    parser = argparse.ArgumentParser("rlhf init", description=DESCRIPTION, allow_abbrev=False)
    parser.add_argument("directory", metavar="DIR", type=Path, help="a new or existing directory")
    directory = parser.parse_args(words).directory.expanduser()
    require_local("DIR", directory)
    # By pattern, since __pycache__ and runs can appear beside these files.
    files = {
        target / source.relative_to(folder): source
        for folder, target in ((project_dir(), directory), (quickstart_dir(), directory / QUICKSTART_DATA))
        for pattern in ("*.sh", "*.py", "*.jsonl", "conf/**/*.yaml")
        for source in sorted(folder.glob(pattern))
    }
    for target in files:
        if obstacle := _obstacle(target):
            raise RlhfError(f"{obstacle}, so nothing was written; choose another directory")
    for target, source in files.items():
        write_text(target, source.read_text(encoding="utf-8"))
        if target.suffix == ".sh":  # a wheel may lose the executable bit
            mode = target.stat().st_mode
            target.chmod(mode | (mode & 0o444) >> 2)
    print(message(NEXT_STEPS.format(directory=shlex.quote(str(directory)))))
    return EXIT_DONE


def _obstacle(target: Path) -> str | None:
    """Return the reason why `target` cannot be a new file, if there is one."""
    if os.path.lexists(target):
        return f"{target} already exists"
    parent = next(path for path in target.absolute().parents if os.path.lexists(path))
    if not parent.is_dir():
        return f"{parent} is not a directory"
    return None if os.access(parent, os.W_OK | os.X_OK) else f"{parent} is not writable"
