"""Speculative decoding in vLLM is rejected if its draft model would have random weights."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch.job import request_problems

EAGLE = "speculative_config:{method:eagle3,model:org/draft,draft_load_config:{load_format:auto}}"


@pytest.mark.parametrize(
    ("stage", "arguments", "rejected"),
    [
        ("grpo", "speculative_config:{model:org/draft,num_speculative_tokens:3}", "speculative_config"),
        ("generate", "speculative_config:{method:qwen3_5_mtp}", "speculative_config"),
        ("generate", "spec_method:mtp,spec_tokens:2", "spec_method"),
        ("generate", EAGLE.replace("eagle3", "draft_model"), "speculative_config"),
        ("generate", EAGLE, None),
        ("grpo", EAGLE, "speculative_config"),
        ("grpo", f"{EAGLE},sleep_preserve_parameter_names:['draft.*']", None),
        ("grpo", "speculative_config:{method:ngram}", "speculative_config"),
        ("generate", "spec_model:ngram", None),
        ("generate", "speculative_config:null", None),
    ],
)
def test_a_draft_needs_its_weights(stage, arguments, rejected):
    composed = compose_stage(stage, ["generation.engine=auto", f"generation.vllm.arguments={{{arguments}}}"])
    assert composed.config.generation.vllm.arguments
    keys = [problem.key for problem in request_problems(composed.config, weights_needed=False) if "vllm" in problem.key]
    assert keys == [f"generation.vllm.arguments.{rejected}"] * bool(rejected)
