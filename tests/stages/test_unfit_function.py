"""Every stage rejects a reward function that fits no calling convention before it loads any weights."""

from unittest import mock

import pytest
from transformers import PreTrainedModel

from rlhf_cli.common.files import write_rows
from tests.support.ppo_models import write_policy_run, write_reward_run
from tests.support.stage_cases import run_stage


def run_without_weights(ranks, stage, run_dir, words):
    with mock.patch.object(PreTrainedModel, "from_pretrained", side_effect=AssertionError("weights were loaded")):
        return run_stage(stage, ranks, run_dir, words, refused=True)


@pytest.mark.parametrize("command", ["ppo", "ppo method=grpo", "raft", "evaluate", "score"])
def test_no_weights_are_loaded(run_on_ranks, tmp_path, command):
    stage, *words = command.split()
    policy = write_policy_run(tmp_path / "policy")
    reward = write_reward_run(tmp_path / "reward")
    (tmp_path / "mine.py").write_text("def f(items): return []")
    write_rows(tmp_path / "rows.jsonl", [{"prompt": f"say {n}", "response": "no"} for n in range(40)])
    words.append(f"data.path={tmp_path}/rows.jsonl")
    words.append(f"reward.sources=[{{path: {reward}}}, {{type: function, path: {tmp_path}/mine.py, function: f}}]")
    if stage != "score":
        words.append(f"evaluate.policies=[{policy}]" if stage == "evaluate" else f"model.path={policy}")
        words.append("generation.max_new_tokens=8")
    (error,) = run_on_ranks(1, f"{__name__}:run_without_weights", stage=stage, run_dir=f"{tmp_path}/run", words=words)
    assert "reward.sources[1].convention" in str(error)
