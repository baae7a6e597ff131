"""The note that suggests ppo.lag."""

import pytest
from transformers import DeepseekV32Config, LlamaConfig, Qwen3NextConfig

from rlhf_cli import api
from rlhf_cli.stages.ppo.lag_advice import suggest_lag

WAITING = {"step": 2, "rollout/slot_use": 0.3, "perf/generate_s": 16, "perf/score_s": 1, "perf/train_s": 3}


@pytest.mark.parametrize("policy", [LlamaConfig, Qwen3NextConfig])
def test_the_note_gives_the_measurements(notice_handler, policy):
    suggest_lag(api.compose("grpo", []), policy(), WAITING, on_gpu=True)
    (notice,) = notice_handler.notices
    assert "80% of iteration 2, with 70% of its slots idle" in notice.message


@pytest.mark.parametrize(
    ("words", "policy", "metrics"),
    [
        (["ppo.lag=1"], LlamaConfig, {}),
        (["generation.refill=false"], LlamaConfig, {}),
        ([], DeepseekV32Config, {}),  # sparse attention
        ([], LlamaConfig, {"step": 3}),
        ([], LlamaConfig, {"rollout/slot_use": 0.6}),
        ([], LlamaConfig, {"rollout/slot_use": None}),
        ([], LlamaConfig, {"perf/train_s": 40}),
    ],
)
def test_no_note_where_lag_is_rejected_or_gains_little(notice_handler, words, policy, metrics):
    suggest_lag(api.compose("grpo", words), policy(), WAITING | metrics, on_gpu=True)
    assert not notice_handler.notices
