"""Estimates against hand arithmetic (LLaMA-7B), and against what autograd really keeps."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
import yaml
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import LlamaConfig, PretrainedConfig, Qwen3Config

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.tiled_mlp import enable_tiled_mlp
from rlhf_cli.errors import ModelError
from rlhf_cli.models.layout.documents import Documents
from rlhf_cli.models.layout.row_layout import enable_layouts
from rlhf_cli.models.load import make_config, new_model
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory.estimate import MemoryEstimate, TrainingMemory, rows_at_once
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options.schema import ArchConfig, DeepspeedConfig, LoraConfig, ModelConfig, TrainableConfig
from tests.support import ROOT
from tests.support.families import family_config, family_model
from tests.support.saved_bytes import saved_bytes
from tests.support.tiny_models import ARCHS, tiny_config, tiny_model, tiny_tokenizer

BLOCK = 4 * 4096**2 + 3 * 4096 * 11008 + 2 * 4096
EDGE = 32000 * 4096
PARAMS = 32 * BLOCK + 2 * EDGE + 4096


def estimate(config: PretrainedConfig | None = None, zero: dict[str, Any] | None = None, **more: Any) -> MemoryEstimate:
    """Of LLaMA-7B in bf16 under ZeRO-3 on 8 ranks, one row of 512 tokens each, but for what is given."""
    usual = {"model": ModelConfig(), "lora": LoraConfig(), "dtype": torch.bfloat16, "world_size": 8, "on_cpu": False}
    usual |= {"micro_batch_size": 1, "length": 512}
    deepspeed = DeepspeedConfig(json={"zero_optimization": zero or {"stage": 3}})
    settings = usual | more
    num_rows = settings.pop("micro_batch_size")
    training = TrainingMemory(config or LlamaConfig(), deepspeed=deepspeed, **settings)
    return training.estimate(num_rows, settings["model"].recomputed_fraction)


def test_llama_7b_by_hand() -> None:
    assert PARAMS == 6_738_415_616, "the published number"
    found = estimate()
    assert (found.total_params, found.trainable_params) == (PARAMS, PARAMS)
    # ZeRO-3 on 8 ranks: (2 + 4 + 12) P / 8
    assert found.device["weights"] + found.device["gradients"] + found.device["optimizer"] == 18 * PARAMS // 8
    assert found.device["gathered"] == 2 * (10**9 + EDGE)  # DeepSpeed's stage3_max_reuse_distance
    assert found.device["buckets"] == 2 * 500_000_000  # DeepSpeed's reduce_bucket_size, less than P
    # per position: 8h + (2 + 2) h + 4 I
    assert found.device["activations"] == 2 * 512 * 32 * (12 * 4096 + 4 * 11008)
    eager = estimate(model=ModelConfig(attn_implementation="eager"))
    assert eager.device["activations"] - found.device["activations"] == 2 * 512 * 32 * 3 * 32 * 512
    # logits of a chunk three times, hidden states twice; a frozen head has no gradient
    last = estimate(model=ModelConfig(trainable=TrainableConfig(mode="last_layers", last_layers=1)))
    assert (last.trainable_params, last.device["head"]) == (BLOCK + 4096, 12 * 512 * 32000 + 2 * 2 * 512 * 4096)
    assert found.device["head"] - last.device["head"] == 4 * EDGE


@pytest.mark.parametrize(("size", "kv_heads"), [(2, 8), (16, 16)])
def test_sequence_parallelism_by_hand(size: int, kv_heads: int) -> None:
    """Sixteen ranks repeat each of the 8 key/value heads. Attention's output is kept twice."""
    found = estimate(LlamaConfig(num_key_value_heads=8), world_size=16, sequence_parallel=size)
    per_position = 8 * 4096 + (3 * 32 + 2 * kv_heads) * 128 + 4 * 11008
    assert found.device["activations"] == 2 * (512 // size) * 32 * per_position


@pytest.mark.parametrize(
    ("stage", "world_size", "optimizer", "buckets"), [(2, 1, 8, 0), (2, 2, 8 / 2, 4), (3, 1, 12, 4)]
)
def test_fp32_has_no_second_copies(stage: int, world_size: int, optimizer: float, buckets: int) -> None:
    found = estimate(zero={"stage": stage}, dtype=torch.float32, world_size=world_size)
    assert found.device["optimizer"] == optimizer * PARAMS
    assert found.device["buckets"] == buckets * 500_000_000


def test_the_documented_table_by_zero_stage() -> None:
    """docs/topics/gpus.md: GiB of a GPU, and of the host where it is used."""
    page = (ROOT / "docs/topics/gpus.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `deepspeed=(\w+)`.*?\|.*?\| (.*) \|$", page, re.M)
    assert len(rows) == 5
    more = {"model": ModelConfig(gradient_checkpointing=True), "micro_batch_size": 4}
    for group, cells in rows:
        zero = yaml.safe_load((ROOT / f"conf/deepspeed/{group}.yaml").read_text())["json"]["zero_optimization"]
        found = estimate(zero=zero, lora=LoraConfig(), world_size=8, **more)
        assert cells == f"{sum(found.device.values()) / 2**30:.1f} | {found.host / 2**30:.1f}", group


@pytest.mark.parametrize(
    ("size", "hidden_size", "layers", "heads", "intermediate_size", "is_tied"),
    [
        ("0.6B", 1024, 28, 16, 3072, True),
        ("1.7B", 2048, 28, 16, 6144, True),
        ("4B", 2560, 36, 32, 9728, True),
        ("8B", 4096, 36, 32, 12288, False),
        ("32B", 5120, 64, 64, 25600, False),
    ],
)
def test_the_documented_table_for_one_gpu(size, hidden_size, layers, heads, intermediate_size, is_tied) -> None:
    config = Qwen3Config(
        hidden_size=hidden_size,
        num_hidden_layers=layers,
        num_attention_heads=heads,
        num_key_value_heads=8,
        head_dim=128,
        intermediate_size=intermediate_size,
        tie_word_embeddings=is_tied,
    )
    zero = yaml.safe_load((ROOT / "conf/deepspeed/zero2.yaml").read_text())["json"]["zero_optimization"]
    cells = []
    for group in ("none", "r16", "qlora"):
        settings = compose_stage("sft", [f"lora={group}", "model.gradient_checkpointing=true"]).config
        found = estimate(config, zero, model=settings.model, lora=settings.lora, world_size=1, length=2048)
        cells.append(f"{sum(found.device.values()) / 2**30:.0f}")
    page = (ROOT / "docs/topics/gpus.md").read_text(encoding="utf-8")
    assert re.findall(rf"^\| Qwen3-{size} \| (\d.*) \|$", page, re.M) == [" | ".join(cells)]


def test_lora_and_nf4() -> None:
    more = {"lora": LoraConfig(enabled=True, r=8), "zero": {"stage": 2}, "world_size": 1}
    found, quantised = estimate(**more), estimate(model=ModelConfig(quantization="nf4"), **more)
    adapter = 32 * 8 * (4 * 8192 + 3 * (4096 + 11008))
    assert (found.trainable_params, found.device["weights"]) == (adapter, 2 * (PARAMS + adapter))
    assert found.device["gradients"] + found.device["optimizer"] == 16 * adapter
    assert quantised.device["weights"] == pytest.approx(
        found.device["weights"] - 32 * (BLOCK - 2 * 4096) * (2 - 4.127 / 8), abs=2
    )
    tiny = LoraConfig(enabled=True, r=4)
    assert (
        estimate(tiny_config(), lora=tiny).trainable_params == count_parameters(add_lora(tiny_model(), tiny)).trainable
    )


@pytest.mark.parametrize(
    ("arch", "dropout", "tiled"),
    [
        *((arch, None, False) for arch in ARCHS),
        *(("llama", 0.0, False), ("llama", 0.1, False), ("llama", 0.1, True), ("gpt2", None, True)),
    ],
)
def test_activations_are_near_what_autograd_keeps(arch: str, dropout: float | None, tiled: bool) -> None:
    """dropout: in front of adapters; None: all weights are trained."""
    shape = ArchConfig(type=arch, hidden_size=128, num_layers=3, num_heads=4)  # type: ignore[arg-type]
    config = make_config(shape, tiny_tokenizer(), 128)
    config.vocab_size = 1024  # the head then exceeds the backward pass's gradients, which autograd does not save
    model, lora = new_model(config, torch.float32, 0), LoraConfig(enabled=dropout is not None, dropout=dropout or 0.0)
    if lora.enabled:
        add_lora(model, lora)
    if tiled:
        enable_tiled_mlp(model)
    model.train()
    weights = {p.untyped_storage().data_ptr() for p in model.parameters()}
    kept: dict[int, Tensor] = {}

    def keep(tensor: Tensor) -> Tensor:
        if tensor.untyped_storage().data_ptr() not in weights:
            kept[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    ids = torch.randint(3, config.vocab_size, (2, 128))
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda t: t):
        assert model.get_decoder()(input_ids=ids, use_cache=False).last_hidden_state.requires_grad
    measured = sum(t.untyped_storage().nbytes() for t in kept.values())
    sizes = {"dtype": torch.float32, "world_size": 1, "micro_batch_size": 2, "length": 128, "on_cpu": True}
    planned = estimate(config, lora=lora, model=ModelConfig(tiled_mlp=tiled), **sizes).device["activations"]
    assert 0.75 < planned / measured < 1.25


@pytest.mark.parametrize(("name", "is_packed"), [("llama", True), ("mistral", False), ("olmo3", False)])
def test_a_dense_mask_over_a_long_row_is_in_the_plan(name, is_packed):
    model = family_model(name, max_position_embeddings=1024).train()
    ids = torch.full((1, 1024), 5)
    positions = torch.arange(1024)[None] % (300 if is_packed else 1024)
    with saved_bytes(without=model.parameters()) as sizes:
        assert model.model(input_ids=ids, position_ids=positions, use_cache=False).last_hidden_state.requires_grad
    settings = {"dtype": torch.float32, "length": 1024, "on_cpu": True, "is_packed": is_packed}
    plan = estimate(model.config, model=ModelConfig(varlen_attention=False), **settings)
    assert plan.device["activations"] == pytest.approx(sum(sizes.values()), rel=0.2)
    enable_layouts(model)
    with saved_bytes(without=model.parameters()) as sizes:
        model.model(input_ids=ids, position_ids=positions, use_cache=False, **Documents(positions).model_inputs("cpu"))
    assert estimate(model.config, **settings).device["activations"] == pytest.approx(sum(sizes.values()), rel=0.3)


def test_dora_is_in_the_plan():
    model = family_model("llama").train()
    lora = LoraConfig(enabled=True, r=2, dropout=0.0, use_dora=True)
    add_lora(model, lora)
    with saved_bytes(without=model.parameters()) as sizes:
        assert model.model(input_ids=torch.full((16, 64), 5), use_cache=False).last_hidden_state.requires_grad
    plan = estimate(model.config, lora=lora, dtype=torch.float32, micro_batch_size=16, length=64, on_cpu=True)
    assert plan.device["activations"] == pytest.approx(sum(sizes.values()), rel=0.2)


def test_the_scores_of_grouped_heads_without_flash_attention_are_in_the_plan():
    model = family_model("llama", max_position_embeddings=1024).train()
    with saved_bytes(without=model.parameters()) as sizes, sdpa_kernel(SDPBackend.MATH):
        assert model.model(input_ids=torch.full((1, 1024), 5), use_cache=False).last_hidden_state.requires_grad
    plan = estimate(model.config, model=ModelConfig(varlen_attention=False), dtype=torch.float32, length=1024)
    assert 1 <= plan.device["activations"] / sum(sizes.values()) < 2.2  # in fp16, they are kept in fp32


def test_a_head_that_holds_all_logits_is_in_the_plan():
    def per_token(name):
        config = family_config(name, vocab_size=200_000, max_position_embeddings=8192)
        heads = [estimate(config, length=length).device["head"] for length in (4096, 8192)]
        return (heads[1] - heads[0]) / 4096

    assert per_token("llama") < 1000
    assert per_token("llama4") > 3 * 2 * 200_000


def test_a_plan_rejects_tiles_without_a_dense_mlp() -> None:
    with pytest.raises(ModelError, match=r"model\.tiled_mlp: Qwen3MoeForCausalLM"):
        estimate(family_config("qwen3_moe"), model=ModelConfig(tiled_mlp=True))


def test_how_many_responses_fit_at_the_same_time() -> None:
    """LLaMA-7B in bf16: half a MiB of keys and values a token, 12 bytes of logits for each of 32,000 tokens."""
    row = 2**19 * 300 + 12 * 32000
    fitting = lambda free, top_p=1.0: rows_at_once(LlamaConfig(), torch.bfloat16, free, 300, top_p)
    assert [fitting(free) for free in (100 * row, 100 * row - 1, -row)] == [100, 99, 1]
    assert fitting(10**12, top_p=0.9) == 10**12 // (2**19 * 300 + 20 * 32000)
