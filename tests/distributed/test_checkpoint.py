"""Checkpoints on disk: complete or not there, checked before use, pruned, and safe from kill -9."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import signal
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from rlhf_cli.common import notices
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.checkpoint import CheckpointPart, rng_state, seed_everything, set_rng_state
from rlhf_cli.distributed.ranks import Ranks, barrier
from rlhf_cli.distributed.zero_state import export_state
from rlhf_cli.errors import CheckpointError, RunFailed
from tests.support.dist_cases import make
from tests.support.ranks import fork_context

pytestmark = pytest.mark.distributed
HERE = "tests.distributed.test_checkpoint"


def save_steps(ranks: Ranks, run_dir: str, steps: list[int], keep: int = 3) -> list[str]:
    """Save small checkpoints; the names in the directory afterwards."""
    write = lambda directory: (directory / f"part-{ranks.rank}").write_bytes(bytes([ranks.rank]) * 1000)
    for step in steps:
        parts = {"engine": CheckpointPart(write, print, 2000)}
        checkpoint.save(Path(run_dir), step, ranks, parts, {"at": step}, keep)
    return sorted(path.name for path in (Path(run_dir) / "checkpoints").iterdir())


def load_newest(ranks: Ranks, run_dir: str) -> tuple[str, bool, list[str], float]:
    path = checkpoint.newest_valid(Path(run_dir))
    assert path is not None
    names: list[str] = []
    parts = {"engine": CheckpointPart(print, lambda directory: names.extend(os.listdir(directory)), 0)}
    restored = checkpoint.load(path, parts, ranks, seed=3)
    return path.name, restored, sorted(names), float(torch.rand(()))


def names(*steps: int) -> list[str]:
    return [f"step_{step:08d}" for step in steps]


def flip_a_bit(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def test_save_and_load(run_on_ranks: Any, tmp_path: Path) -> None:
    assert run_on_ranks(2, f"{HERE}:save_steps", run_dir=str(tmp_path), steps=[500]) == [names(500)] * 2
    files = ["engine/part-0", "engine/part-1", "rng-00000.json", "rng-00001.json"]
    assert sorted(json.loads((tmp_path / "checkpoints/step_00000500/checksums.json").read_text())) == files
    for result in run_on_ranks(2, f"{HERE}:load_newest", run_dir=str(tmp_path)):
        assert result[:3] == ("step_00000500", True, ["part-0", "part-1"])
    # On another number of ranks random numbers are seeded from (seed, rank, step).
    _, restored, _, drawn = run_on_ranks(1, f"{HERE}:load_newest", run_dir=str(tmp_path))[0]
    assert not restored
    before = rng_state()
    seed_everything(3, 0, 500)
    assert drawn == float(torch.rand(()))
    set_rng_state(before)
    (tmp_path / "loop_state.json").write_text('{"schema_version": 99}')
    with pytest.raises(CheckpointError, match="has format 99, this version of rlhf reads formats up to 3"):
        checkpoint.load(tmp_path, {}, Ranks(0, 1, 0, torch.device("cpu")), seed=0)


def test_old_ones_are_pruned_and_the_same_step_is_replaced(run_on_ranks: Any, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    save = partial(run_on_ranks, 1, f"{HERE}:save_steps", run_dir=str(tmp_path))
    assert save(steps=[1, 2, 3, 4], keep=2)[0] == names(3, 4)
    (root / "notes").mkdir()  # not ours
    (root / "step_5").mkdir()
    assert save(steps=[5], keep=2)[0] == ["notes", *names(4, 5), "step_5"]
    # A run that went back to step 4 (because 5 was damaged) leaves nothing of the abandoned future behind.
    flip_a_bit(root / "step_00000004" / "engine" / "part-0")
    assert save(steps=[4], keep=1)[0] == ["notes", *names(4), "step_5"]
    assert checkpoint.newest_valid(tmp_path) == root / "step_00000004"
    assert not notices.handler.notices


@pytest.mark.parametrize(
    ("file", "damage", "said"),
    [
        ("engine/part-0", flip_a_bit, "digest differs"),
        ("engine/part-0", Path.unlink, "missing"),
        ("loop_state.json", flip_a_bit, "digest differs"),
        ("checksums.json", lambda path: path.write_text("{}"), "digest differs"),
        ("digests.json", Path.unlink, "missing"),
        ("digests.json", lambda path: path.write_text('{"loop_state.json": "12'), "not readable"),
        ("digests.json", lambda path: path.write_text("{}"), "incomplete"),
    ],
)
def test_damaged_falls_back(
    run_on_ranks: Any, tmp_path: Path, file: str, damage: Callable[[Path], Any], said: str
) -> None:
    run_on_ranks(1, f"{HERE}:save_steps", run_dir=str(tmp_path), steps=[1, 2])
    newest, older = (tmp_path / "checkpoints" / name for name in names(2, 1))
    damage(newest / file)
    assert checkpoint.newest_valid(tmp_path) == older
    (notice,) = notices.handler.notices
    assert notice.message.endswith(f"step_00000002 is corrupt (file {file}: {said}); falling back to step_00000001")
    shutil.rmtree(older)
    assert checkpoint.newest_valid(tmp_path) is None
    assert notices.handler.notices[1].message.endswith("no older checkpoint")


def test_format_2_is_verified_with_sha256(tmp_path: Path) -> None:
    files = {"loop_state.json": b'{"schema_version": 2}', "weights": bytes(100)}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "digests.json").write_text(json.dumps({name: sha256(files[name]).hexdigest() for name in files}))
    assert checkpoint.find_damage(tmp_path) is None
    flip_a_bit(tmp_path / "weights")
    assert checkpoint.find_damage(tmp_path) == "file weights: digest differs"


@pytest.mark.parametrize("full", [False, True])
def test_no_rank_waits_for_one_that_cannot_write(ranks: Ranks, tmp_path: Path, full: bool) -> None:
    """The last one cannot write the files of the first engine; or there is no room at all."""
    root = tmp_path / "checkpoints"
    told = f"could not write a checkpoint: {root}/.tmp-step_00000001/policy: "
    if full:
        told = f"not enough disk space for a checkpoint in {root}: needs 3.07 GB, 1.00 GB are free"
    engine = make(ranks, 2)

    def write(directory: Path) -> None:
        if directory.name == "policy" and ranks.rank == ranks.world_size - 1:
            (directory / f"state-{ranks.rank:05d}-000.safetensors").mkdir()
        export_state(engine, directory)

    part = CheckpointPart(write, print, 15 * 10**8 if full else 1)  # two of them, with 64 MiB of headroom 3.067e9
    with (
        mock.patch.object(shutil, "disk_usage", return_value=SimpleNamespace(free=10**9)),
        pytest.raises(RunFailed, match=f"^{told}"),
    ):
        checkpoint.save(tmp_path, 1, ranks, {"policy": part, "critic": part}, {}, 1)
    engine.destroy()
    barrier()  # rank 0 removes what was written
    assert list(root.iterdir()) == []


# A save renames twice: an old one of the same step aside, where there is one, and the new one into place. From the
# second trial on, the first save of each has both, because it starts at the step that exists.
KILLS = [
    *("rename 2 after", "rename 1 before", "rename 1 after", "rename 2 before", "rename 2 after", "rename 4 after"),
    *("fsync 1 before", "fsync 8 after", "unlink 3 after", "rmdir 1 before"),
]
contents = lambda step: {f"part-{i}": f"{step} {i} ".encode() * 20_000 for i in range(5)}


def save_until_killed(run_dir: Path, progress: Path, step: int, kill: str) -> None:
    """Save from a step on. kill: when this process kills itself, such as "rename 2 after" that call of os.rename."""
    name, number, when = kill.split()
    original, calls = getattr(os, name), itertools.count(1)

    def deadly(*args: Any, **more: Any) -> None:
        is_last = next(calls) == int(number)
        if not is_last or when == "after":
            original(*args, **more)
        if is_last:
            os.kill(os.getpid(), signal.SIGKILL)

    setattr(os, name, deadly)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    write = lambda directory: [(directory / name).write_bytes(data) for name, data in contents(step).items()]
    parts = {"engine": CheckpointPart(write, print, 10**6)}
    while True:
        checkpoint.save(run_dir, step, Ranks(0, 1, 0, torch.device("cpu")), parts, {"step": step}, keep=1)
        with progress.open("a") as file:
            file.write(f"{step}\n")
        step += 1


def test_kill_minus_nine_during_saves(tmp_path: Path) -> None:
    root, progress, newest, leftovers = tmp_path / "checkpoints", tmp_path / "progress", 1, []
    for kill in KILLS:
        progress.write_text("")
        process = fork_context().Process(target=save_until_killed, args=(tmp_path, progress, newest, kill))
        process.start()
        process.join()
        assert process.exitcode == -signal.SIGKILL
        leftovers += root.glob(".*")
        path = checkpoint.newest_valid(tmp_path)  # nothing incomplete ever has its final name
        assert path is not None
        assert not notices.handler.notices
        assert not list(root.glob(".*"))
        found = json.loads((path / "loop_state.json").read_text())["loop"]["step"]
        assert {file.name: file.read_bytes() for file in (path / "engine").iterdir()} == contents(found)
        # With keep=1 there is only one other to fall back to, and it was never given up.
        newest = max(newest, *map(int, progress.read_text().split()), 0)
        assert newest <= found <= newest + 1
        newest = found  # as a run goes on that was killed right after a save
    assert leftovers, "some were killed in the middle"
