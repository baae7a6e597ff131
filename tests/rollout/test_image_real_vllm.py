"""The real vLLM reads images as transformers does. These tests run only if RLHF_VLLM names its environment."""

import pytest

from tests.support.families import QWEN_ROPE
from tests.support.image_families import write_image_model
from tests.support.installed_vllm import REAL_VLLM

WIDE_HEADS = {"head_dim": 64, "num_attention_heads": 2}  # vLLM's CPU kernels have no narrower ones
QWEN = {"rope_parameters": QWEN_ROPE | {"mrope_section": [12, 10, 10], "mrope_interleaved": True}}
QWEN2 = {"hidden_size": 128, "rope_parameters": QWEN_ROPE | {"mrope_section": [12, 10, 10]}}
DELTA_NET = {"linear_key_head_dim": 128, "linear_value_head_dim": 128}
TEXT_CHANGES = {
    "idefics3": {},
    "llava": {},
    "mistral3": {},
    "glm4v": QWEN2 | {"rope_parameters": QWEN_ROPE | {"mrope_section": [4, 6, 6], "partial_rotary_factor": 0.5}},
    "qwen2_vl": QWEN2,
    "qwen2_5_vl": QWEN2,
    "gemma4": {"global_head_dim": 64, "use_bidirectional_attention": None, "num_experts": None},
    "qwen3_vl": QWEN,
    "qwen3_vl_moe": QWEN | {"moe_intermediate_size": 128},
    "qwen3_5": QWEN | DELTA_NET,
    # All experts are active, since rounding to bf16 would change which are chosen.
    "qwen3_5_moe": QWEN | DELTA_NET | {"moe_intermediate_size": 128, "num_experts_per_tok": 4},
}


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.vllm
@pytest.mark.skipif(not REAL_VLLM, reason="RLHF_VLLM does not name an environment with vLLM")
@pytest.mark.parametrize("family", TEXT_CHANGES)
def test_vllm_reads_images_as_transformers_does(family, run_on_ranks, tmp_path):
    path = str(write_image_model(tmp_path, family, **WIDE_HEADS, **TEXT_CHANGES[family]))
    # In bf16, transformers itself is up to 0.1 from its result in fp32.
    dtype, tolerance = ("bfloat16", 0.15) if "qwen3_5" in family else ("float32", 1e-4)
    size = 2 if family in ("qwen3_vl", "qwen3_5_moe") else 1
    case = {"path": path, "family": family, "dtype": dtype, "tensor_parallel": size}
    print(run_on_ranks(size, "tests.support.image_vllm:check_greedy_responses", tolerance=tolerance, **case))
