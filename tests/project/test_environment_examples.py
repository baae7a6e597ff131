"""The examples for Reasoning Gym and OpenEnv give the rewards of those packages."""

import json
import random
import runpy
import subprocess
import sys
from importlib.util import find_spec

import pytest

from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.score.rows import scorable_rows
from tests.support import ROOT
from tests.support.stage_cases import write_rows
from tests.support.tool_cases import play

EXAMPLES = ROOT / "examples/environments"


def rows_of(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.skipif(not find_spec("reasoning_gym"), reason="needs the extra test-environments")
def test_rewards_are_those_of_reasoning_gym(tmp_path, monkeypatch):
    """`spell_backward` gives partial credit, and the scorer of `rearc` compares tuples."""
    import reasoning_gym  # here, since it slows down the collection of all tests

    tasks = ["chain_sum", "spell_backward", "rearc"]
    monkeypatch.setattr(sys, "argv", ["", str(tmp_path / "gym.jsonl"), *tasks, "--size=2"])
    runpy.run_path(str(EXAMPLES / "gym_tasks.py"), run_name="__main__")
    rows = []
    expected = []
    for number, row in enumerate(rows_of(tmp_path / "gym.jsonl")):
        dataset = reasoning_gym.create_dataset(tasks[number % 3], seed=0, size=2)
        entry = dataset[number // 3]
        assert row["prompt"][-1]["content"] == entry["question"]
        right = entry["answer"]
        for answer in (right, right[:-1] + "x"):
            rows.append(row | {"response": f"So <answer>{answer}</answer>"})
            expected.append(dataset.score_answer(answer, entry))
        rows.append(row | {"response": f"<think>Perhaps <answer>{right}</answer>"})
        expected.append(dataset.score_answer(None, entry))
    assert {0, 1} < set(expected)

    scorer = open_reward(EXAMPLES / "gym_tasks.py", type="function", function="reward")
    data = SourceConfig(path=str(write_rows(tmp_path / "responses.jsonl", rows)))
    texts = [text for _, (text,) in scorable_rows(data)]
    assert scorer.rewards.score(texts).total.tolist() == expected
    with pytest.raises(RunFailed, match="problem 0 of chain_sum"):
        scorer.score(["Another question."], ["4"], {"task": ["chain_sum"], "index": [0]})


@pytest.fixture
def games(tmp_path, monkeypatch):
    """Start the example's server with its own command, and return the rows that it wrote."""
    command = [sys.executable, EXAMPLES / "openenv_server.py", tmp_path / "games.jsonl", "--size=4", "--port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            monkeypatch.setenv("OPENENV_URL", server.stdout.readline().split()[-1])
            yield rows_of(tmp_path / "games.jsonl")
        finally:
            server.kill()


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("openenv"), reason="needs the extra test-environments")
@pytest.mark.exhaustive
def test_rewards_are_those_of_the_openenv_server(games):
    secrets = [str(random.Random(row["seed"]).randint(1, 9)) for row in games]
    scripts = [[secrets[0]], ["0", "123456789", f"Is it {secrets[1]}?"], ["0"] * 4, ["Hm. " * 200]]
    samples, _ = play({"agent": f"{EXAMPLES}/openenv_agent.py:play"}, scripts, columns=games, limit=400)
    assert [sample.episode.reward for sample in samples] == pytest.approx([1, 0.6, 0, 0])
    assert [sample.ending for sample in samples] == ["stop", "stop", "stop", "length"]
    hints = [message.content for message in samples[1].episode.messages if message.role == "user"]
    assert hints == ["Pick a higher number.", "Reply with exactly one digit."]
