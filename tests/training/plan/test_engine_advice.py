"""The dry run of a large policy with the built-in engine names a much faster plan with vLLM."""

import pytest
from transformers import LlamaConfig

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.stages.ppo.plan import dry_run
from rlhf_cli.training.plan import fit
from tests.support.current_models import write_inputs

# 29B parameters in few blocks, which are quick to plan.
LARGE = LlamaConfig(
    num_hidden_layers=8,
    hidden_size=16384,
    intermediate_size=49152,
    num_attention_heads=128,
    max_position_embeddings=16384,
)
OWN = "generation.engine=own lora=r16 model.gradient_checkpointing=true model.tiled_mlp=false train.micro_batch_size=1"


@pytest.mark.parametrize(
    ("options", "is_suggested"),
    [("", True), ("generation.max_new_tokens=16", False), ("generation.min_new_tokens=4", False)],
)
def test_vllm_is_suggested_before_it_is_installed(options, is_suggested, tmp_path, monkeypatch, notice_handler):
    monkeypatch.setenv("RLHF_VLLM", str(tmp_path / "missing"))
    monkeypatch.setattr(fit, "PLANNED_GPUS", fit.PLANNED_GPUS[-1:])
    dry_run(compose_stage("grpo", [*write_inputs(tmp_path, LARGE, "grpo"), *OWN.split(), *options.split()]).config, 8)
    messages = [notice.message for notice in notice_handler.notices if notice.name == "faster_engine"]
    assert ["install-vllm" in text and "generation.engine=vllm" in text for text in messages] == [True] * is_suggested
