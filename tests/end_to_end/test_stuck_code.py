"""A stop request or a deadline ends the user's stuck code, names its place, and keeps the finished iterations."""

import re

import pytest

from rlhf_cli.common import notices
from rlhf_cli.distributed import process
from rlhf_cli.distributed.checkpoint import newest_first, saved_state
from rlhf_cli.store.manifest import read_manifest
from tests.support import forked_job
from tests.support.rl_cases import Runs
from tests.support.tool_cases import call, functions, play

REWARD = """import os, pathlib, time

def score(completions, trainer_state, stops, **columns):
    while trainer_state.global_step == 2 and os.environ["RANK"] == "1":
        try:
            if stops:
                pathlib.Path(stops).touch()
            time.sleep(600)
        except Exception:
            pass
    return [float(len(text)) for text in completions]
"""
EPISODES = '''import asyncio, pathlib, time

def hang(*arguments):
    """Never return."""
    pathlib.Path(__file__).with_name("stuck").touch()
    time.sleep(600)

async def wait():
    """Never return."""
    pathlib.Path(__file__).with_name("stuck").touch()
    await asyncio.sleep(600)

def tool():
    """Never return."""
    hang()

class Game:
    def reset(self, **row):
        hang()

    def get_reward(self):
        return 0.0
'''


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("cause", ["stop", "timeout"])
def test_a_function_that_is_stuck_on_one_rank_costs_no_finished_iteration(cause, tmp_path):
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    (tmp_path / "stuck.py").write_text(REWARD)
    stop_file = run_dir / f"{process.STOP_PREFIX}15"
    own = f"kwargs: {{stops: {stop_file}}}" if cause == "stop" else "kwargs: {stops: ''}, timeout: 1"
    source = f"{{type: function, path: {tmp_path}/stuck.py, function: score, responses_per_call: 2, {own}}}"
    small = ["ppo.rollout_batch_size=4", "ppo.ppo_epochs=1", "train.micro_batch_size=1", "generation.max_new_tokens=3"]
    words = Runs("ppo", tmp_path, None).words(f"reward.sources=[{source}]", *small)

    failure = forked_job.start(run_dir, "ppo", words, 2)

    assert [saved_state(path)["iteration"] for path in newest_first(run_dir)] == [2]
    if cause == "stop":
        assert (failure, read_manifest(run_dir)["status"]) == (None, "interrupted")
    told = failure.message if failure else process.rank_log(run_dir, 0).read_text()
    assert "stuck.py:8 in score" in told


@pytest.mark.parametrize(
    ("kind", "place"), [("tool", "6 in hang"), ("wait", "11 in wait"), ("factory", "6 in hang"), ("agent", "6 in hang")]
)
def test_a_stop_interrupts_an_episode(kind, place, tmp_path, monkeypatch):
    class Listener:
        requested = is_overdue = property(lambda self: (tmp_path / "stuck").exists())

    said = []
    monkeypatch.setattr(process, "_listener", Listener())
    monkeypatch.setattr(notices, "handler", notices.Handler(said.append))
    file = tmp_path / "episodes.py"
    file.write_text(EPISODES)
    others = {"factory": {"path": str(file), "factory": "Game"}, "agent": {"agent": f"{file}:hang"}}
    with pytest.raises(process.StopRequested):
        play(others.get(kind) or functions(file, kind), [[call(kind), "Done."]])
    (note,) = said
    assert re.search(rf"^  {file}:{place}$", note, re.MULTILINE)
