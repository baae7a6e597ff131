"""Saving, loading, growing embeddings, new models, training without dropout, and the models that are refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig as PeftLoraConfig
from peft import get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    BertConfig,
    LlamaForSequenceClassification,
    T5Config,
)

from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import grow_embeddings, load_config, load_policy, new_model, resolve_dtype, turn_off_dropout
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import LoraConfig, ModelConfig
from tests.support.families import family_config, write_family
from tests.support.tiny_models import ARCHS, noisy, small_config, tiny_config, tiny_model, tiny_tokenizer

FP32 = torch.float32
IDS = torch.tensor([[5, 6, 7, 8, 9, 10]])

# Architectures keep their dropout in different places; kernels for attention take it from elsewhere than eager code.
ATTENTION = {"attention_dropout": 0.5}
KINDS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("sdpa", ATTENTION),
    "gpt2": ("eager", {"resid_pdrop": 0.5, "embd_pdrop": 0.5, "attn_pdrop": 0.5}),
    "gpt_neox": ("sdpa", {**ATTENTION, "hidden_dropout": 0.5}),
    "opt": ("sdpa", {**ATTENTION, "dropout": 0.5, "layerdrop": 0.5}),
    "bloom": ("eager", {**ATTENTION, "hidden_dropout": 0.5}),
    "falcon": ("sdpa", {**ATTENTION, "hidden_dropout": 0.5}),
    "phi": ("eager", {**ATTENTION, "resid_pdrop": 0.5, "embd_pdrop": 0.5}),
    "mixtral": ("eager", {**ATTENTION, "router_jitter_noise": 0.5}),
}


def saved(folder: Path) -> Path:
    model = tiny_model()
    save_model(model.config, dict(model.state_dict()), folder, tiny_tokenizer())
    return folder


def load(folder: Path) -> Any:
    return load_policy(ModelConfig(), folder, FP32)


@pytest.mark.parametrize(("arch", "tie"), zip(ARCHS, [False, True, False, True], strict=True))
def test_saved_model_loads_and_generates_the_same(arch: str, tie: bool, tmp_path: Path) -> None:
    model, tokenizer = tiny_model(arch, tie), tiny_tokenizer()
    target = tmp_path / "run" / "model"
    model.config.use_cache = False  # as it is while training
    model.config.eos_token_id = model.config.pad_token_id = None  # as with a tokenizer that was not the model's own
    weights = {n: t.clone() for n, t in model.state_dict().items()}  # tied names as two tensors, as some gathers give
    tokenizer.chat_template = "{{ messages }}"
    save_model(model.config, weights, target, tokenizer, max_shard_size="20KB")
    assert len(list(target.glob("model-*.safetensors"))) > 1
    assert [p.name for p in target.parent.iterdir()] == ["model"]  # nothing left beside it
    loaded = AutoModelForCausalLM.from_pretrained(target)
    assert torch.equal(loaded(IDS).logits, model(IDS).logits)
    assert (loaded.config.use_cache, loaded.config.architectures) == (True, [type(model).__name__])
    for config in (loaded.config, loaded.generation_config):
        assert (config.eos_token_id, config.pad_token_id) == (tokenizer.eos_token_id, tokenizer.pad_token_id)
    assert AutoTokenizer.from_pretrained(target).chat_template == "{{ messages }}"
    expected = model.generate(IDS, max_new_tokens=8, do_sample=False, generation_config=loaded.generation_config)
    assert torch.equal(loaded.generate(IDS, max_new_tokens=8, do_sample=False), expected)
    again = load_policy(ModelConfig(), target, FP32, num_tokens=len(tokenizer))
    assert torch.equal(again(IDS).logits, model(IDS).logits)
    assert not again.config.use_cache
    again(torch.tensor([[tokenizer.pad_token_id, 5]])).logits.square().sum().backward()
    assert again.get_input_embeddings().weight.grad[tokenizer.pad_token_id].any()  # it is often what ends a turn, too


def test_dtype_is_kept_and_rotary_frequencies_are_not_rounded(tmp_path: Path) -> None:
    model = new_model(tiny_config(), torch.bfloat16, 0)
    save_model(model.config, dict(model.state_dict()), tmp_path / "m", tiny_tokenizer())
    loaded = load_policy(ModelConfig(), tmp_path / "m", torch.bfloat16)
    assert {p.dtype for p in loaded.parameters()} == {torch.bfloat16}
    assert torch.equal(loaded.model.rotary_emb.inv_freq, tiny_model().model.rotary_emb.inv_freq)
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "m").dtype == torch.bfloat16
    assert load(tmp_path / "m").dtype == FP32
    names, cpu = ("auto", "bf16", "fp32", "fp16"), torch.device("cpu")
    assert [resolve_dtype(n, cpu) for n in names] == [FP32, torch.bfloat16, FP32, torch.float16]  # type: ignore[arg-type]


@pytest.mark.parametrize(("kind", "tie"), [("llama", False), ("gpt2", True), ("gptj", False), ("gptj", True)])
def test_new_rows_are_the_mean_of_the_old(kind: str, tie: bool) -> None:
    """GPT-J's head has a bias."""
    model: Any = noisy(new_model(small_config(kind, tie_word_embeddings=tie), FP32, 0))
    parts = lambda: [model.get_input_embeddings().weight, *model.get_output_embeddings().parameters()]
    old, before, logits = model.config.vocab_size, [p.detach().clone() for p in parts()], model(IDS).logits
    for num_tokens in (old, old - 3, old + 2):
        grow_embeddings(model, num_tokens)
    assert model.config.vocab_size == old + 2
    for grown, was in zip(parts(), before, strict=True):
        assert torch.equal(grown, torch.cat([was, was.mean(0, keepdim=True).expand(2, *was.shape[1:])]))
    assert (model.get_input_embeddings().weight is model.get_output_embeddings().weight) == tie
    torch.testing.assert_close(model(IDS).logits[..., :old], logits)


def test_new_models_depend_on_the_seed_alone() -> None:
    models = []
    for global_seed, seed in ((5, 1), (6, 1), (6, 2)):
        state = torch.manual_seed(global_seed).get_state()
        models.append(torch.cat([p.flatten() for p in new_model(tiny_config(), FP32, seed).parameters()]))
        assert torch.equal(torch.get_rng_state(), state)
    assert torch.equal(models[0], models[1])
    assert not torch.equal(models[0], models[2])


def test_new_models_have_the_dropout_that_is_asked_for() -> None:
    configs = [tiny_config(arch, dropout=0.25) for arch in ARCHS]
    assert [getattr(c, "attn_pdrop", None) or c.attention_dropout for c in configs] == [0.25] * len(ARCHS)


def test_refused_configs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    LlamaForSequenceClassification(tiny_config()).save_pretrained(tmp_path / "reward")
    T5Config(architectures=["T5ForConditionalGeneration"]).save_pretrained(tmp_path / "t5")
    BertConfig(architectures=["BertForMaskedLM"]).save_pretrained(tmp_path / "bert")
    monkeypatch.setattr("rlhf_cli.models.load.is_offline_mode", lambda: True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    for path, message in (
        ("nobody/no-such-model", "HF_HUB_OFFLINE"),
        (tmp_path / "reward", r"LlamaForSequenceClassification.*reward model"),
        (tmp_path / "t5", "type t5"),
        (tmp_path / "bert", "BertForMaskedLM"),
    ):
        with pytest.raises(ModelError, match=message):
            load_config(path)


@pytest.mark.parametrize("file", ["weights.bin", "../weights.safetensors", "/tmp/weights.safetensors", 3])
def test_an_index_leads_to_nothing_but_safetensors_beside_it(tmp_path: Path, file: object) -> None:
    """transformers unpickles what an index names otherwise."""
    folder = saved(tmp_path / "m")
    (folder / "model.safetensors").rename(folder / "other.safetensors")
    index = {"metadata": {}, "weight_map": dict.fromkeys(tiny_model().state_dict(), file)}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(ModelError, match=r"index\.json names .*; allowed: safetensors files in the same directory"):
        load(folder)


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("config.json", b": 48", b": 7", r"down_proj\.weight has the shape .*\(32, 7\)"),
        ("model.safetensors", b"layers.1.mlp", b"layers.9.mlp", r"lack 3 of .* \(model\.layers\.1\.mlp"),
        ("model.safetensors", b"__metadata__", b"__", "the model cannot be loaded: "),
    ],
)
def test_refused_weights(tmp_path: Path, file: str, old: bytes, new: bytes, message: str) -> None:
    path = saved(tmp_path / "m") / file
    path.write_bytes(path.read_bytes().replace(old, new))
    with pytest.raises(ModelError, match=message):
        load(tmp_path / "m")


def test_an_adapter_beside_a_model_of_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    get_peft_model(tiny_model(), PeftLoraConfig(target_modules=["q_proj"])).save_pretrained(saved(tmp_path / "m"))
    monkeypatch.setattr("rlhf_cli.models.load.check_weights", lambda _: None)  # there is none to look at
    with pytest.raises(ModelError, match=r"holds both a model and a LoRA adapter"):
        load(tmp_path / "m")


def test_nf4_needs_a_gpu(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"nf4 runs on CUDA GPUs only.*quantization=none"):
        load_policy(ModelConfig(quantization="nf4"), saved(tmp_path / "m"), FP32, torch.device("cpu"))


@pytest.mark.parametrize("kind", KINDS)
def test_training_passes_are_those_of_evaluation_mode(kind: str) -> None:
    """Also when the blocks are computed again in the backward."""
    attention, random = KINDS[kind]
    model: Any = new_model(small_config(kind, **random), FP32, 0, attention)
    enable_gradient_checkpointing(model)
    model = noisy(add_lora(model, LoraConfig(enabled=True, r=2, dropout=0.5)))  # type: ignore[arg-type]
    calls: list[int] = []
    inside = [
        module for name, module in model.named_modules() if name.endswith("lora_A.default") and "expert" not in name
    ][-1]
    inside.register_forward_pre_hook(lambda *_: calls.append(1))

    def compute() -> list[torch.Tensor]:
        """Logits and gradients."""
        model.zero_grad()
        logits = model(input_ids=torch.arange(3, 15)[None], use_cache=False).logits
        logits.square().sum().backward()
        return [logits, *(p.grad for p in model.parameters() if p.requires_grad)]

    expected = compute()
    assert len(calls) == 1
    model.train()
    assert not torch.equal(compute()[0], expected[0])
    before = turn_off_dropout(model)
    calls.clear()
    assert all(all(map(torch.equal, compute(), expected, strict=True)) for _ in range(3))
    assert len(calls) == 3 * 2
    assert {name: getattr(before, name) for name in random} == random


def test_the_default_attention_applies_a_soft_cap(tmp_path):
    folder = write_family(tmp_path, "gemma2", attn_logit_softcapping=0.01)
    reference = AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager")
    made = new_model(load_config(folder), FP32, seed=0)
    made.load_state_dict(reference.state_dict())
    for model in (load_policy(ModelConfig(), folder, FP32), made):
        torch.testing.assert_close(model(IDS).logits, reference(IDS).logits)


@pytest.mark.parametrize("name", ["qwen3_moe", "qwen3_5_moe"])
def test_experts_are_grouped_at_every_batch_size(name: str, tmp_path: Path) -> None:
    """The plan does not count the copy of the weights that `batched_mm` makes for each token."""
    folder = write_family(tmp_path, name)
    for model in load(folder), new_model(family_config(name), FP32, seed=0):
        experts = [module for name, module in model.named_modules() if name.endswith(".experts")]
        assert {module.config._experts_implementation for module in experts} == {"grouped_mm"}
