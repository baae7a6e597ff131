"""The rank of the `forked_rank` fixture, without the slow plots and the measurement of the CPU."""

from pathlib import Path

from tests.support.ranks import _be_only_rank
from tests.support.stage_cases import quick


def be_quick_rank(run_dir: Path, folder: str, environment: dict[str, str]) -> None:
    with quick(plots=False):
        _be_only_rank(run_dir, folder, environment)
