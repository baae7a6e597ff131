"""The plan's estimates of time, against the measurements in docs/reference/benchmarks.md."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.training.plan import cost

QWEN3_8B = cost.ModelSize(8_190_735_360, 8_190_735_360, 36, True, 4096, 151936)
LORA_PARAMETERS = 43_646_976


def test_a_step_with_lora_takes_as_long_as_on_an_h200():
    """An H200 multiplies as fast as an H100."""
    words = ["model.path=x", "data.path=x", "deepspeed=zero2", "model.gradient_checkpointing=false"]
    config = compose_stage("sft", [*words, "model.tiled_mlp=false"]).config
    seconds = cost.step_seconds(QWEN3_8B, LORA_PARAMETERS, config, world_size=1, tokens=25_000, num_passes=2)
    assert 25_000 / seconds == pytest.approx(11_757, rel=0.1)
