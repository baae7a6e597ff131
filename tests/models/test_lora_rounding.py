"""A small adapter on a bf16 base: what merging keeps of it, and what generation keeps."""

from contextlib import closing

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, LlamaConfig, LlamaForCausalLM

from rlhf_cli.cli import main
from rlhf_cli.models.lora import load_adapter, merged_copies
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import ModelConfig, ReadModelConfig
from rlhf_cli.rollout.vllm.weights import WeightFiles
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.model.start import find_start, load_reference
from tests.support.tiny_models import tiny_tokenizer


def load(path, dtype=torch.float32):
    return AutoModelForCausalLM.from_pretrained(str(path), dtype=dtype)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Holds base/ and adapter/, which changes weights of about 0.02 by about 2e-5."""
    folder = tmp_path_factory.mktemp("rounding")
    torch.manual_seed(0)
    sizes = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes)).bfloat16().save_pretrained(folder / "base")
    tiny_tokenizer().save_pretrained(folder / "base")
    settings = LoraConfig(r=16, lora_alpha=32, target_modules=["v_proj", "up_proj"], task_type="CAUSAL_LM")
    model = get_peft_model(load(folder / "base"), settings)
    for name, weight in model.named_parameters():
        if "lora_B" in name:
            weight.data.normal_(std=6e-5)
    model.save_pretrained(folder / "adapter")
    return folder


@torch.no_grad()
def kept_effect(folder, model):
    """The fraction of the adapter's effect on the logits that a model has, against PEFT in fp32."""
    ids = torch.arange(256).view(64, 4)
    base = load(folder / "base")
    before = base(ids).logits
    wanted = PeftModel.from_pretrained(base, folder / "adapter")(ids).logits - before
    found = model(ids).logits.float() - load(folder / "base", model.dtype)(ids).logits
    return float((found * wanted).sum() / wanted.square().sum())


@pytest.mark.parametrize(
    ("command", "is_lost"),
    [
        ("merge-lora merge.adapter=", False),
        ("merge-lora merge.output_dtype=bf16 merge.adapter=", True),
        ("export export.format=hf model.path=", False),
    ],
)
def test_a_merge_keeps_the_adapter_unless_it_must_write_bf16(command, is_lost, folder, tmp_path, quick_rank):
    assert main([*f"{command}{folder}/adapter".split(), f"run_dir={tmp_path}/run"]) == 0
    manifest = read_manifest(tmp_path / "run")
    kept = kept_effect(folder, load(tmp_path / "run/model"))
    assert kept < 0.6 if is_lost else kept > 0.9
    assert load(tmp_path / "run/model", "auto").dtype == (torch.bfloat16 if is_lost else torch.float16)
    assert manifest["metrics"]["kept_fraction"] == pytest.approx(kept, abs=0.05)
    assert ("rounded_adapter" in str(manifest.get("alarms"))) == is_lost
    assert ("evaluate it again" in str(manifest.get("alarms"))) == is_lost


def test_a_model_that_overflows_in_fp16_is_merged_in_fp32(folder, tmp_path, quick_rank):
    base = load(folder / "base", torch.bfloat16)
    base.model.layers[0].mlp.down_proj.weight.data *= 2e5
    base.model.layers[0].mlp.gate_proj.weight.data *= 10
    base.save_pretrained(tmp_path / "base")
    tiny_tokenizer().save_pretrained(tmp_path / "base")
    assert not base.half()(torch.arange(16)[None]).logits.isfinite().all()
    words = [f"merge.adapter={folder}/adapter", f"merge.base={tmp_path}/base", f"run_dir={tmp_path}/run"]
    assert main(["merge-lora", *words]) == 0
    assert load(tmp_path / "run/model", "auto").dtype == torch.float32


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_training_warns_if_its_merge_loses_the_adapter(dtype, folder, notice_handler):
    load_reference(find_start(str(folder / "adapter"), None), ModelConfig(), dtype, None, 0)
    assert ("rounded_adapter" in str(notice_handler.notices)) == (dtype == torch.bfloat16)


def test_merged_copies_generate_as_the_delivered_adapter_does_in_the_same_dtype(folder):
    delivered = PeftModel.from_pretrained(load(folder / "base", torch.bfloat16), folder / "adapter")
    expected = pytest.approx(kept_effect(folder, delivered), abs=0.1)
    trained = load_adapter(load(folder / "base", torch.bfloat16), folder / "adapter")
    assert kept_effect(folder, trained) == expected
    with merged_copies(trained):
        assert kept_effect(folder, trained) == expected

    for_vllm = load(folder / "base", torch.bfloat16)
    with closing(WeightFiles()) as files:
        paths = files.write_part(trained, 0, 1)
        for_vllm.load_state_dict({name: weight for path in paths for name, weight in load_file(path).items()})
    assert kept_effect(folder, for_vllm) == expected

    policy = open_policy(ReadModelConfig(path=str(folder / "adapter"), dtype="bf16"), "auto", torch.device("cpu"))
    assert kept_effect(folder, policy.model) == expected
