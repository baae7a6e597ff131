"""A quantized checkpoint loads with the values that it stands for, or is rejected."""

import json
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from rlhf_cli.distributed.engine import sharded_loading
from rlhf_cli.distributed.ranks import barrier
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads.reward_head import load_reward_model
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import ModelConfig
from tests.support.dist_cases import zero_config
from tests.support.families import FAMILIES, write_family
from tests.support.family_runs import saved_config, tensors
from tests.support.quantized import quantize
from tests.support.tiny_models import tiny_tokenizer

ATTENTION = "model.layers.0.self_attn"
WITHOUT_PROJECTIONS = {"gpt2", "gpt_neox"}
IN_CI = {"llama", "qwen3_moe", "mistral3", "gpt_oss"}


def policy(folder):
    return load_policy(ModelConfig(), folder, torch.float32)


def reward_model(folder):
    return load_reward_model(ModelConfig(), folder, torch.float32, None, seed=0)


def checkpoint(folder, family="llama", method="fp8", **layout):
    return quantize(write_family(folder / "plain", family), folder / "quantized", method, **layout)


def edit_tensors(folder, edit):
    save_file(edit(load_file(folder / "model.safetensors")), folder / "model.safetensors", {"format": "pt"})


def set_quantization(folder, settings):
    config = saved_config(folder)
    del config["quantization_config"]
    (folder / "config.json").write_text(json.dumps(config | settings))


def assert_loads_as_plain(folder, loaders=(policy, reward_model)):
    for load in loaders:
        found, expected = (load(folder / name).state_dict() for name in ("quantized", "plain"))
        torch.testing.assert_close(found, expected, rtol=0, atol=0)


def assert_saves_as_plain(folder):
    for name in ("quantized", "plain"):
        model = policy(folder / name)
        save_model(model.config, dict(model.state_dict()), folder / f"saved_{name}", tiny_tokenizer())
    assert saved_config(folder / "saved_quantized") == saved_config(folder / "saved_plain")
    torch.testing.assert_close(tensors(folder / "saved_quantized"), tensors(folder / "saved_plain"), rtol=0, atol=0)


def assert_rejected(folder, reason):
    for load in (policy, reward_model):
        with pytest.raises(ModelError, match=reason):
            load(folder)


@pytest.mark.exhaustive_cases(*FAMILIES.keys() - IN_CI)
@pytest.mark.parametrize("family", [name for name in FAMILIES if name not in WITHOUT_PROJECTIONS])
def test_a_family_loads_and_saves_as_its_dequantized_copy(family, tmp_path):
    checkpoint(tmp_path, family, "mxfp4" if family == "gpt_oss" else "fp8", block=(2, 2))
    assert_loads_as_plain(tmp_path, [policy] if family == "llama4" else [policy, reward_model])
    assert_saves_as_plain(tmp_path)


@pytest.mark.parametrize("family", ["llama", "mixtral"])
@pytest.mark.parametrize("scale", ["weight_scale", "weight_scale_inv"])
def test_one_scale_per_tensor_with_scales_for_activations_and_the_kv_cache(family, scale, tmp_path):
    def add_scales(stored):
        names = [name.replace(scale, "input_scale") for name in stored if name.endswith(scale)]
        names += [f"{ATTENTION}.{name}" for name in ("kv_scale", "k_proj.k_scale", "q_proj.activation_scale")]
        return stored | {name: torch.tensor(3.0) for name in names}

    edit_tensors(checkpoint(tmp_path, family, block=None, scale=scale), add_scales)
    assert_loads_as_plain(tmp_path)


def test_parts_that_are_not_loaded_may_stay_unused(tmp_path):
    def add_parts(stored):
        block = {name.partition(".0.")[2]: tensor for name, tensor in stored.items() if ".layers.0." in name}
        parts = ("model.layers.2", "mtp.layers.0", "model.visual.blocks.0")
        stored |= {f"{part}.{name}": tensor.clone() for part in parts for name, tensor in block.items()}
        return stored | {f"{ATTENTION}.rotary_emb.inv_freq": torch.ones(4)}

    edit_tensors(checkpoint(tmp_path), add_parts)
    assert_loads_as_plain(tmp_path, [policy])


def test_the_settings_may_be_those_of_the_language_model(tmp_path):
    folder = checkpoint(tmp_path, "mistral3")
    config = saved_config(folder)
    set_quantization(folder, {"text_config": config["text_config"] | {"quantization_config": {"quant_method": "fp8"}}})
    assert_loads_as_plain(tmp_path)
    assert_saves_as_plain(tmp_path)


@pytest.mark.parametrize("family", ["llama", "mixtral"])
def test_scales_of_another_name_are_rejected(family, tmp_path):
    assert_rejected(checkpoint(tmp_path, family, scale="scales_of_weight"), "scales_of_weight")


@pytest.mark.parametrize("name", [f"{ATTENTION}.q_proj.weight_zero_point", "lm_head.weight_scale_2"])
def test_a_further_tensor_of_a_loaded_layer_is_rejected(name, tmp_path):
    folder = checkpoint(tmp_path)
    edit_tensors(folder, lambda stored: stored | {name: torch.ones(1)})
    with pytest.raises(ModelError, match=name):
        policy(folder)


@pytest.mark.parametrize("settings", [{}, {"quantization_config": {"quant_method": "of_another_tool"}}])
def test_codes_are_rejected_if_the_config_names_no_known_method(settings, tmp_path):
    folder = checkpoint(tmp_path, block=None, scale="weight_scale")
    set_quantization(folder, settings)
    assert_rejected(folder, "weight_scale.*quantized")


@pytest.mark.distributed
def test_also_after_a_sharded_load(ranks, tmp_path):
    if ranks.is_main:
        set_quantization(checkpoint(tmp_path, block=None, scale="weight_scale"), {})
    barrier()
    with sharded_loading(zero_config(3), torch.float32):
        assert_rejected(tmp_path / "quantized", "weight_scale.*quantized")


def test_codes_without_a_scale_are_rejected(tmp_path):
    folder = checkpoint(tmp_path)
    edit_tensors(
        folder, lambda stored: {n: t for n, t in stored.items() if n != f"{ATTENTION}.v_proj.weight_scale_inv"}
    )
    assert_rejected(folder, f"{ATTENTION}.v_proj.weight ")


def test_incomplete_blocks_are_rejected(tmp_path):
    """transformers would take the 24 + 8 rows of these blocks for 16 + 16."""
    assert_rejected(checkpoint(tmp_path, block=(24, 8)), r"\[24, 8\]")


def test_a_block_may_be_larger_than_its_tensor(tmp_path):
    checkpoint(tmp_path, block=(128, 8))
    assert_loads_as_plain(tmp_path)


@pytest.mark.parametrize("method", ["mxfp4", "fp8", "mxfp8"])
def test_every_load_asks_transformers_to_dequantize(method, tmp_path, monkeypatch):
    """It does so by itself here, but would fetch kernels from the Hub on a GPU."""
    folder = checkpoint(tmp_path)
    set_quantization(folder, {"quantization_config": {"quant_method": method}})
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "plain", output_loading_info=True)
    from_pretrained = mock.Mock(return_value=loaded)
    monkeypatch.setattr(AutoModelForCausalLM, "from_pretrained", from_pretrained)
    policy(folder)
    assert from_pretrained.call_args.kwargs["config"].quantization_config["dequantize"]


@pytest.mark.parametrize("is_text_only", [False, True])
@pytest.mark.exhaustive_cases("False")
def test_stacked_experts_with_unread_scales_are_rejected(is_text_only, tmp_path):
    def quantize_experts(stored):
        (name, *_) = (name for name in stored if name.endswith("experts.down_proj"))
        return stored | {name: stored[name].to(torch.float8_e4m3fn), f"{name}_scale": torch.full((1,), 2.0)}

    folder = checkpoint(tmp_path, "llama4", block=None)
    edit_tensors(folder, quantize_experts)
    with pytest.raises(ModelError, match="down_proj_scale"):
        load_policy(ModelConfig(), folder, torch.float32, is_text_only=is_text_only)
