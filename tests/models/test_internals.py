"""What we assume about the private names of transformers, PEFT and torch: a failure says what an upgrade changed.

The patches and `has_loaded_adapter` are tested through their callers: row layouts, image processors and loading.
"""

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.attention import varlen  # noqa: F401 (registers the operations)
from transformers.core_model_loading import revert_weight_conversion

from rlhf_cli.models.internals import of_peft, of_torch, of_transformers
from tests.support.families import family_config, family_model
from tests.support.tiny_models import tiny_config, tiny_model

# --- transformers


def test_a_commit_reaches_the_model_but_not_its_files(tmp_path):
    config = tiny_config()
    assert of_transformers.commit_hash(config) is None
    of_transformers.set_commit_hash(config, "c0ffee")
    model = of_transformers.build_model(transformers.LlamaForCausalLM, config, dtype=torch.bfloat16)
    assert (of_transformers.commit_hash(model.config), model.dtype) == ("c0ffee", torch.bfloat16)
    model.save_pretrained(tmp_path)
    assert "c0ffee" not in (tmp_path / "config.json").read_text()


def test_the_attention_implementation_is_the_one_that_layers_call():
    assert of_transformers.attention_implementation(family_config("gemma3")) is None
    model = family_model("gemma3")
    model.set_attn_implementation("eager")
    assert of_transformers.attention_implementation(model.config) == "eager"
    calls = []

    def attention(module, query, key, value, mask, **options):
        calls.append(mask)
        return query.transpose(1, 2), None

    of_transformers.register_attention("recorded", attention, lambda **options: "our mask")
    of_transformers.set_attention_implementation(model.config, "recorded")  # reaches the language model's config
    model(torch.arange(4)[None])
    assert calls == ["our mask"] * 2


@pytest.mark.parametrize(
    "ask",
    [
        of_transformers.declares_attention_interface,
        of_transformers.can_switch_attention,
        of_transformers.supports_sdpa,
        of_transformers.supports_flash_attention,
    ],
)
def test_llama_has_the_attention_that_bloom_lacks(ask):
    bloom = transformers.BloomForCausalLM(transformers.BloomConfig(vocab_size=8, hidden_size=8, n_layer=1, n_head=2))
    assert ask(tiny_model())
    assert not ask(bloom)


def test_the_gate_is_the_activation_that_experts_call():
    experts = family_model("qwen3_moe").model.layers[0].mlp.experts
    gate, up = torch.randn(2, 3, experts.down_proj.shape[-1])
    assert torch.equal(of_transformers.apply_gate(experts, torch.cat([gate, up], -1)), nn.functional.silu(gate) * up)
    setattr(experts, of_transformers.GATE_METHOD, lambda both: torch.zeros_like(both).chunk(2, -1)[0])
    states = torch.randn(3, experts.down_proj.shape[1])
    assert not experts(states, torch.zeros(3, 1, dtype=torch.long), torch.ones(3, 1)).any()


def test_ignored_tensors_are_not_reported(tmp_path):
    tiny_model().save_pretrained(tmp_path)
    file = tmp_path / "model.safetensors"
    save_file(load_file(file) | {"draft.weight": torch.ones(1), "other.weight": torch.ones(1)}, file)
    drafting = type("Drafting", (transformers.LlamaForCausalLM,), {of_transformers.IGNORED_TENSORS: ["draft"]})
    model, report = drafting.from_pretrained(tmp_path, output_loading_info=True)
    assert set(report["unexpected_keys"]) == {"other.weight"}
    assert "draft" in of_transformers.ignored_tensors(model)


def test_weight_conversions_are_recorded_and_decide_the_saved_names(tmp_path):
    model = family_model("mixtral")
    model.save_pretrained(tmp_path)
    stored = load_file(tmp_path / "model.safetensors").keys()
    assert stored != model.state_dict().keys()
    transforms = of_transformers.weight_conversions(type(model).from_pretrained(tmp_path))
    assert transforms
    with of_transformers.using_weight_conversions(model, transforms):
        assert revert_weight_conversion(model, model.state_dict()).keys() == stored
    with of_transformers.using_weight_conversions(model, []):
        assert revert_weight_conversion(model, model.state_dict()).keys() == model.state_dict().keys()
    assert of_transformers.weight_conversions(model) is None


def test_a_processor_has_the_settings_that_it_passes_in_each_call():
    assert transformers.Idefics3Processor.images_kwargs["return_row_col_info"]


# --- PEFT


def test_peft_forbids_only_what_mambas_kernels_read():
    mamba = family_model("falcon_h1")
    assert of_peft.is_forbidden_target(mamba, "out_proj")
    assert not of_peft.is_forbidden_target(mamba, "in_proj")
    assert not of_peft.is_forbidden_target(family_model("opt"), "out_proj")


@pytest.mark.parametrize("is_tied", [False, True])
def test_peft_finds_a_tied_head(is_tied):
    assert of_peft.finds_tied_layers(tiny_model(tie=is_tied)) == is_tied


# --- torch


def test_kinds_of_layers_and_of_their_tensors():
    assert all(map(of_torch.is_dropout, [nn.Dropout(), nn.Dropout2d(), nn.AlphaDropout()]))
    layer = nn.Linear(2, 2)
    layer.register_buffer("saved", torch.ones(1))
    layer.register_buffer("unsaved", torch.ones(1), persistent=False)
    names = ["weight", "saved", "unsaved"]
    assert not of_torch.is_dropout(layer)
    assert [of_torch.has_own_parameter(layer, name) for name in names] == [True, False, False]
    assert [of_torch.is_unsaved_buffer(layer, name) for name in names] == [False, False, True]


def test_hooks_are_removed_by_name_and_a_copy_has_none():
    def double(module, inputs, output):
        return 2 * output

    model = nn.Sequential(nn.Identity())
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] - 4)
    model.register_forward_hook(double)
    model.register_forward_hook(lambda module, inputs, output: output + 1)
    assert of_torch.copy_without_hooks(model, {"0": nn.ReLU()})(torch.tensor(-1)) == 0
    assert model(torch.tensor(1)) == 2 * (1 - 4) + 1
    of_torch.remove_forward_hooks(model, "double")
    assert model(torch.tensor(1)) == (1 - 4) + 1


def test_a_view_has_the_base_and_the_version_of_its_tensor():
    tensor = torch.ones(2, 2)
    view = tensor.T[0]
    assert of_torch.view_base(view) is of_torch.view_base(tensor) is tensor
    before = of_torch.tensor_version(view)
    tensor.add_(1)
    assert of_torch.tensor_version(view) > before


def test_nested_tensors_are_mapped_in_pairs():
    one = torch.tensor(1)
    assert of_torch.map_tensors(torch.add, (one, {"a": one}), (one, {"a": 2 * one})) == (2, {"a": 3})


def test_amx_is_found_only_where_linux_lists_it():
    with open("/proc/cpuinfo", encoding="utf-8") as file:
        assert of_torch.cpu_has_amx() in (False, "amx_tile" in file.read())


def test_the_varlen_operations_take_our_arguments():
    """On tensors without values, since they need a GPU. There, a failure would only select a slower kernel."""
    query = torch.empty(6, 4, 8, dtype=torch.bfloat16, device="meta")
    key = value = torch.empty_like(query[:, :2])
    starts = torch.empty(3, dtype=torch.int32, device="meta")
    spans = (starts, starts, 4, 4)
    options = {"is_causal": True, "scale": None, "window_size": [-1, 0]}
    output, log_sums, state = of_torch.varlen_forward(query, key, value, *spans, enable_gqa=True, **options)
    assert (output.shape, log_sums.shape) == (query.shape, (4, 6))
    found = of_torch.varlen_backward(output, query, key, value, output, log_sums, *spans, rng_state=state, **options)
    assert [gradient.shape for gradient in found] == [query.shape, key.shape, value.shape]
