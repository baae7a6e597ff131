"""A merge is rejected exactly if another program's adapter does not change its base's outputs."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

from rlhf_cli.cli import main
from rlhf_cli.models.lora import load_adapter
from rlhf_cli.models.lora.merge import merge_adapter
from rlhf_cli.models.lora.rounding import KeptChange
from rlhf_cli.store.manifest import read_manifest
from tests.support.tiny_models import tiny_tokenizer


@torch.no_grad()
def save(folder, trained, model_class=LlamaForCausalLM, **options):
    """Write base/ and adapter/, with random values in the tensors named `trained`. True if it is idle in PEFT."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model_class(LlamaConfig(vocab_size=256, attention_bias=True, num_labels=1, **sizes)).save_pretrained(
        folder / "base"
    )
    base = model_class.from_pretrained(str(folder / "base"))
    ids = torch.arange(8)[None]
    before = base(ids).logits
    model = get_peft_model(base, LoraConfig(r=2, target_modules=["v_proj"], **options))
    for name, weight in model.named_parameters():
        if trained and trained in name:
            weight.normal_()
    model.save_pretrained(folder / "adapter", save_embedding_layers="trainable_token_indices" not in options)
    return torch.allclose(model(ids).logits, before, atol=1e-6)


@pytest.mark.parametrize(
    ("trained", "options", "is_idle"),
    [
        ("", {}, True),
        ("lora_B", {"lora_alpha": 0}, True),
        ("", {"use_dora": True}, True),
        ("", {"modules_to_save": ["norm"]}, True),
        ("", {"task_type": "SEQ_CLS"}, True),
        ("lora_B", {}, False),
        ("magnitude", {"use_dora": True}, False),
        ("lora_B.default.bias", {"lora_bias": True}, False),
        ("embed_tokens", {}, False),
        ("trainable_tokens_delta", {"trainable_token_indices": [3]}, False),
        ("modules_to_save", {"modules_to_save": ["norm"]}, False),
        ("modules_to_save", {"task_type": "SEQ_CLS"}, False),
    ],
)
def test_only_an_adapter_without_effect_is_idle(trained, options, is_idle, tmp_path):
    model_class = LlamaForSequenceClassification if "task_type" in options else LlamaForCausalLM
    assert save(tmp_path, trained, model_class, **options) == is_idle
    base = model_class.from_pretrained(str(tmp_path / "base"))
    kept = KeptChange()
    merge_adapter(load_adapter(base, tmp_path / "adapter", full_precision=True), kept=kept)
    assert kept.is_idle == is_idle


@pytest.mark.parametrize(
    ("command", "trained"),
    [
        ("merge-lora merge.adapter=", ""),
        ("merge-lora merge.adapter=", "embed_tokens"),
        ("export export.format=hf model.path=", ""),
    ],
)
def test_an_adapter_without_effect_is_neither_merged_nor_exported(command, trained, tmp_path, quick_rank, capsys):
    is_idle = save(tmp_path, trained, task_type="CAUSAL_LM")
    tiny_tokenizer().save_pretrained(tmp_path / "base")
    assert main([*f"{command}{tmp_path}/adapter".split(), f"run_dir={tmp_path}/run"]) == (2 if is_idle else 0)
    assert ("lora_alpha" in capsys.readouterr().err) == is_idle
    assert read_manifest(tmp_path / "run")["metrics"].get("kept_fraction") == (None if is_idle else 1)
