"""Find the stored responses that stand for a training run in `data.path`."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.presence import is_dir
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema.stages.info import CONTINUED
from rlhf_cli.reporting.analysis.stored import evaluation_files, numbered_files
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.locate import find_parent
from rlhf_cli.store.policies import origin_of


def rows_of(path: str, paths: list[str]) -> str:
    """Return the file with the responses of a run's model/, or `path` itself if it has no samples.

    If another of `paths` was trained from that model, its first evaluation is used, since it has the same prompts as
    that run's own responses. An unfinished run has no model/ yet, and gives its newest samples.

    Raises:
        DataError: The run has samples, but none of its model/.
    """
    run_dir = Path(path).expanduser()
    for other in (Path(other).expanduser() for other in paths):
        before = evaluation_files(other).get(0)
        if before and _starts_from(StoredRun.open(other), run_dir):
            return str(before)
    files = evaluation_files(run_dir) or numbered_files(run_dir / "samples", r"step_([0-9]+)\.jsonl")
    if not files:
        return path
    origin = origin_of(run_dir)
    step = origin.step if origin else max(files)
    if step not in files or _delivers_average(StoredRun.open(run_dir)):
        advice = f"generate them with `rlhf generate model.path={path}`, or name a file in {run_dir / 'samples'}"
        raise DataError(f"data.path: {path} has stored no responses of its model/; {advice}")
    return str(files[step])


def _starts_from(run: StoredRun, parent: Path) -> bool:
    """Return whether a run's initial policy is the model that `parent` holds now."""
    by_role = {entry["role"]: entry for entry in run.manifest.get("parents", []) if "run_dir" in entry}
    is_branch = CONTINUED in by_role
    entry = by_role.get(CONTINUED if is_branch else "policy")
    if entry is None or find_parent(run.path, run.manifest, entry) != parent.resolve():
        return False
    return not any(start.differs for start in run.input_states(("ppo.continue_from" if is_branch else "model.path",)))


def _delivers_average(run: StoredRun) -> bool:
    """Return whether model/ is a moving average, which is never evaluated. Beside another result, it has a folder."""
    has_average = run.is_complete and run.has_config and run.config.get("ppo", {}).get("ema") is not None
    return has_average and not is_dir(run.path / "averaged_policy")
