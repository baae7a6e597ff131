"""Adapters: what is adapted; models that share weights. What is saved: test_merge.py."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.reward_head import enable_scores, load_reward_model, shared_classifier
from rlhf_cli.models.lora.adapter import add_lora, merged_copies, merged_copy_bytes
from rlhf_cli.models.lora.plan import plan_lora
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import LoadedModelConfig, LoraConfig
from tests.support.reward_models import random_rows, scores_of
from tests.support.tiny_models import noisy, tiny_model, tiny_tokenizer


def lora_targets(model, settings):
    return list(plan_lora(model, settings).modules)


def lora(targets: str | list[str] = "all-linear") -> LoraConfig:
    return LoraConfig(enabled=True, r=4, target_modules=targets)


def test_targets_by_name_end_and_pattern() -> None:
    model = tiny_model()
    both = [f"model.layers.{i}.self_attn.{n}_proj" for i in (0, 1) for n in ("q", "v")]
    assert lora_targets(model, lora(["q_proj", "v_proj"])) == both
    assert lora_targets(model, lora(r".*self_attn\.[qv]_proj")) == both
    assert lora_targets(model, lora("layers.1.mlp.up_proj")) == ["model.layers.1.mlp.up_proj"]
    assert len(lora_targets(model, lora())) == 14  # no lm_head
    assert lora_targets(model, lora("lm_head")) == ["lm_head"]
    for wrong, message in (
        ("query", "'query' .*LlamaForCausalLM; allowed: all-linear, down_"),
        ("(", r"'\('"),
    ):
        with pytest.raises(ModelError, match=message):
            lora_targets(model, lora(["q_proj", wrong]))


def test_the_adapter_has_its_seed_and_the_models_dtype() -> None:
    models = [add_lora(tiny_model().bfloat16(), lora(), seed=seed) for seed in (1, 1, 2)]
    first, second, other = (torch.cat([p.flatten() for p in model.parameters()]) for model in models)
    assert torch.equal(first, second)
    assert not torch.equal(first, other)
    assert first.dtype == torch.bfloat16


@pytest.mark.parametrize(("arch", "tie", "labels"), [("llama", False, None), ("gpt2", True, ["sad", "happy"])])
def test_a_shared_classifier_is_the_one_that_loads(
    tmp_path: Path, arch: str, tie: bool, labels: list[str] | None
) -> None:
    base = tiny_model(arch, tie)
    save_model(base.config, dict(base.state_dict()), tmp_path / "m", tiny_tokenizer())
    alone = load_reward_model(LoadedModelConfig(), tmp_path / "m", torch.float32, labels, seed=7).eval()
    shared = shared_classifier(base, labels, seed=7)
    assert type(shared) is type(alone)
    weights = {id(p) for p in base.parameters()}
    assert [n for n, p in shared.named_parameters() if id(p) not in weights] == ["score.weight"]
    buffers = {b.data_ptr() for b in base.buffers() if b.numel()}
    assert not buffers & {b.data_ptr() for b in shared.buffers() if b.numel()}
    for model in (alone, shared):
        enable_scores(model)
    assert torch.equal(scores_of(alone, random_rows(1)), scores_of(shared, random_rows(1)))
    assert shared.config.num_labels == (1 if labels is None else 2)
    assert base.config.architectures != shared.config.architectures


def test_merged_copies_compute_what_the_adapter_does_and_leave_the_weights_alone() -> None:
    model = noisy(add_lora(tiny_model("gpt2"), LoraConfig(enabled=True, r=4), seed=0))
    ids, layer = torch.arange(3, 12)[None], model.get_submodule("base_model.model.transformer.h.0.attn.c_attn")
    weight, before = layer.base_layer.weight, {name: (p, p.clone()) for name, p in model.named_parameters()}
    with torch.no_grad():
        wanted = model(ids).logits
        with merged_copies(model):
            assert layer.merged
            assert layer.base_layer.weight is not weight
            assert_close(model(ids).logits, wanted)
        with model.disable_adapter():
            plain = model(ids).logits
            with merged_copies(model):
                assert torch.equal(model(ids).logits, plain)
        assert not torch.allclose(plain, wanted)
        assert torch.equal(model(ids).logits, wanted)
    after = dict(model.named_parameters())
    assert all(after[name] is parameter and torch.equal(parameter, was) for name, (parameter, was) in before.items())
    assert merged_copy_bytes(model) > 0 == merged_copy_bytes(tiny_model("gpt2"))
