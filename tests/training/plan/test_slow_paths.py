"""A plan names its offloading and the fast paths that its model lacks, each with a cost."""

import pytest
from transformers import Gemma2Config, GptOssConfig, Qwen3Config, Qwen3NextConfig

from rlhf_cli.models.load import meta_model
from rlhf_cli.training.plan import cost
from rlhf_cli.training.plan.overrides import with_overrides
from rlhf_cli.training.plan.slow_paths import report_missing_paths, report_offloading
from tests.support.current_models import NODE, open_search

DENSE = Qwen3Config(num_hidden_layers=2)
HYBRID = Qwen3NextConfig(num_hidden_layers=4)


def messages(handler, code):
    return [notice.message for notice in handler.notices if notice.name == code]


@pytest.mark.parametrize(
    ("model", "command", "expected"),
    [
        (DENSE, "grpo", None),
        (GptOssConfig(num_hidden_layers=2), "sft", None),
        (DENSE, "sft model.attn_implementation=eager", "fused attention"),
        (Gemma2Config(num_hidden_layers=2), "sft", "fused attention"),
        (HYBRID, "dpo", " 14% "),  # 2 x 4096 tokens instead of 1024 + 2 x 3072
        (HYBRID, "dpo dpo.share_prompts=never", None),
        (HYBRID, "grpo generation.max_new_tokens=512", " 78% "),  # 8 x (512 + 512) instead of 512 + 8 x 512
    ],
)
def test_a_missing_fast_path_has_one_line(model, command, expected, tmp_path, notice_handler):
    open_search(tmp_path, model, *command.split())
    assert [expected in line for line in messages(notice_handler, "slow_model")] == [True] * bool(expected)
    assert ["%" in line for line in messages(notice_handler, "slow_setup")] == [True] * (model is HYBRID)


def test_a_tiny_model_is_compared_with_the_time_to_launch_its_operations(notice_handler):
    """Three of four blocks launch a quarter more for every 64 tokens."""
    size = cost.ModelSize(1000, 1000, 4, True, 8, 8)
    report_missing_paths(meta_model(HYBRID), size, 256, lambda: 0.2)
    assert " 75% " in messages(notice_handler, "slow_setup")[0]
    report_missing_paths(meta_model(HYBRID), size, 128, lambda: 0.4)  # as after a run has measured its limit
    assert len(messages(notice_handler, "slow_setup")) == len(messages(notice_handler, "slow_model")) == 1


def test_the_cost_of_offloading_is_the_difference_to_the_same_plan_without_it(tmp_path, notice_handler):
    search = open_search(tmp_path, DENSE, "sft", "train.micro_batch_size=1", "model.gradient_checkpointing=true")
    seconds = []
    for group in ("zero3", "zero3_offload"):
        config = with_overrides(search.config, {"deepspeed": group})
        needs = search.workload.needs(config, NODE.gpu_bytes)
        report_offloading(config, needs)
        seconds.append(needs.total_seconds)
    (line,) = messages(notice_handler, "offloading")
    assert f"{seconds[1] - seconds[0]:.1f} of the {seconds[1]:.1f} seconds" in line


def test_an_iteration_counts_attention_sampling_and_the_host(tmp_path):
    """Each rank has 128 responses of 4,100 tokens to prompts of 512. Two layers have heads of 4,096 features in all."""
    words = ["generation.engine=own", "generation.max_new_tokens=4100", "model.gradient_checkpointing=false"]
    search = open_search(tmp_path, DENSE, "grpo", *words, "ppo.kl_coef=0.1")
    attention = (3.5 + 1) * 2 * 4 * 4096 * sum(range(4613)) / 300e12  # in the update and in the reference
    decoding = 4100 * (2 * 4 * 4096 * (512 + 2050) + 24 * DENSE.vocab_size) / 2.7e12
    needs = search.workload.needs(search.config, NODE.gpu_bytes)
    assert needs.total_seconds - needs.seconds == pytest.approx(128 * (attention + decoding) + cost.HOST_GRPO, rel=1e-3)
