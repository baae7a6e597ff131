"""What a new adapter adapts in wrappers, mixtures of experts and hybrids, and that PEFT loads it as it was trained."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig as PeftLoraConfig
from peft import PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from torch.testing import assert_close
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoModelForCausalLM

from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import grow_embeddings
from rlhf_cli.models.lora import adapter
from rlhf_cli.models.lora.plan import plan_lora, resumed_plan
from rlhf_cli.models.trainable import apply_trainable, count_parameters
from rlhf_cli.options.schema import LoraConfig, TrainableConfig
from tests.support.families import FAMILIES, family_model, write_family
from tests.support.tiny_models import noisy, small_config, tiny_tokenizer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

IDS = torch.arange(3, 14)[None]
MLP = ["gate_proj", "up_proj", "down_proj"]


def trained(name: str, **settings: Any) -> PeftModel:
    model = adapter.add_lora(family_model(name), LoraConfig(enabled=True, r=2, **settings)).eval()
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.05 * parameter.requires_grad * torch.randn(parameter.shape, generator=generator)
    return model


def targets(name: str, wanted: str | list[str] = "all-linear") -> set[str]:
    plan = plan_lora(family_model(name), LoraConfig(target_modules=wanted))
    return {target.partition("layers.")[2] for target in (*plan.modules, *plan.parameters)}


def test_mlp_names_reach_dense_layers_shared_experts_and_routed_experts() -> None:
    dense = {f"{mlp}.{name}.weight" for mlp in ("0.mlp", "1.mlp.shared_experts") for name in MLP}
    assert targets("glm4_moe", MLP) == dense | {"1.mlp.experts.gate_up_proj", "1.mlp.experts.down_proj"}


@pytest.mark.parametrize(
    ("name", "wanted", "expected"),
    [
        ("mixtral", ["w1", "w3"], {"0.mlp.experts.gate_up_proj", "1.mlp.experts.gate_up_proj"}),
        ("gpt_oss", "1.mlp.experts.down_proj", {"1.mlp.experts.down_proj"}),
        ("qwen3_moe", r".*\.0\.mlp\.experts\.\d+\.(gate|up)_proj", {"0.mlp.experts.gate_up_proj"}),
        ("gemma3", "q_proj", {"0.self_attn.q_proj", "1.self_attn.q_proj"}),
    ],
)
def test_named_targets(name: str, wanted: str | list[str], expected: set[str]) -> None:
    assert targets(name, wanted) == expected


@pytest.mark.parametrize("name", ["llama", "glm4_moe", "granitemoehybrid", "gemma3"])
def test_all_linear_means_the_same_in_a_list(name: str) -> None:
    model = family_model(name)
    for wanted in (["all-linear"], ["q_proj", "ALL-LINEAR"]):
        assert plan_lora(model, LoraConfig(target_modules=wanted)) == plan_lora(model, LoraConfig())
    with pytest.raises(ModelError, match="'lm_haed'"):
        plan_lora(model, LoraConfig(target_modules=["all-linear", "lm_haed"]))


def test_a_list_adds_the_head_to_all_linear() -> None:
    settings = {"target_modules": ["all-linear", "lm_head"]}
    names = {"q_proj", "k_proj", "v_proj", "o_proj", *MLP, "lm_head"}
    assert trained("llama", **settings).peft_config["default"].target_modules == names
    reference = get_peft_model(family_model("llama"), PeftLoraConfig(r=2, target_modules=list(names)))
    plan = plan_lora(family_model("llama"), LoraConfig(r=2, **settings))
    assert plan.num_parameters == reference.get_nb_trainable_parameters()[0]


def test_all_linear_skips_what_mambas_kernels_read_directly() -> None:
    plan = plan_lora(family_model("granitemoehybrid"), LoraConfig())
    assert list(plan.skipped) == ["model.layers.0.mamba.out_proj"]
    assert "model.layers.0.mamba.in_proj" in plan.modules
    assert "skips 1 x mamba.out_proj" in plan.summary()
    assert "0.linear_attn.out_proj" in targets("qwen3_5"), "a gated delta net calls it as a module"


def test_all_linear_skips_routers_that_are_linear_layers() -> None:
    model = family_model("llama4")
    routers = {name for name, module in model.named_modules() if name.endswith(".router")}
    assert len(routers) == 2
    assert all(isinstance(model.get_submodule(name), torch.nn.Linear) for name in routers)
    plan = plan_lora(model, LoraConfig())
    assert set(plan.skipped) == routers
    assert routers.isdisjoint(plan.modules)


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("qwen3_moe", {"target_modules": ["q_proj", "up_proj"]}, "lora.target_modules: 'up_proj'"),
        ("gemma3", {"target_modules": "fc1"}, "lora.target_modules: 'fc1'"),
        ("nemotron_h", {"target_modules": "out_proj"}, "lora.target_modules: .*mixer.out_proj"),
        ("qwen3_moe", {"use_dora": True}, r"lora.use_dora: .*target_modules=\[q_proj,k_proj,v_proj,o_proj\]"),
    ],
)
def test_rejected_targets(name: str, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ModelError, match=message):
        plan_lora(family_model(name), LoraConfig(**settings))


def test_a_deviation_from_the_plan_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "peft_targets", lambda *_: {"target_modules": ["q_proj"]})
    with pytest.raises(ModelError, match=r"lora.target_modules: .* 12 layers differ"):
        trained("llama")


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("llama", {"use_dora": True, "use_rslora": True}),
        ("glm4_moe", {"dropout": 0.1, "use_rslora": True}),
        ("gemma3", {"target_modules": ["layers.1.self_attn.q_proj", "v_proj"]}),
    ],
)
def test_peft_loads_the_adapter_and_merged_copies_equal_it(name: str, settings: dict[str, Any], tmp_path: Path) -> None:
    model = trained(name, **settings)
    assert (
        count_parameters(model).trainable == plan_lora(family_model(name), LoraConfig(r=2, **settings)).num_parameters
    )
    adapter.save_adapter(model, model.state_dict(), tmp_path / "adapter", tiny_tokenizer(), "base")
    loaded = PeftModel.from_pretrained(family_model(name), tmp_path / "adapter")
    assert adapter.adapted_names(loaded) == adapter.adapted_names(model)
    for variant in ("use_dora", "use_rslora"):
        assert getattr(loaded.peft_config["default"], variant) == settings.get(variant, False)
    expected = model(input_ids=IDS).logits
    assert_close(loaded(input_ids=IDS).logits, expected)
    with adapter.merged_copies(model):
        assert all(layer.merged for layer in adapter.adapted_layers(model))
        assert_close(model(input_ids=IDS).logits, expected, atol=1e-4, rtol=1e-4)
    assert torch.equal(model(input_ids=IDS).logits, expected)
    assert torch.equal(model.train()(input_ids=IDS).logits, expected) == ("dropout" not in settings)


def edit_settings(folder: Path, **changes: Any) -> None:
    file = folder / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def test_qwen2_moe_keeps_the_adapters_of_peft_0_21(tmp_path: Path) -> None:
    base = noisy(AutoModelForCausalLM.from_config(small_config("qwen2_moe")))
    model = adapter.add_lora(copy.deepcopy(base), LoraConfig(r=2, target_modules=MLP)).eval()
    experts = {"experts.gate_up_proj", "experts.down_proj"}
    found = {name.partition(".mlp.")[2] for name in adapter.adapted_names(model)}
    assert found == experts | {f"shared_expert.{name}" for name in MLP}
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.1)
    folder = tmp_path / "adapter"
    adapter.save_adapter(model, model.state_dict(), folder, tiny_tokenizer(), "base")
    expected = model(input_ids=IDS).logits
    assert_close(PeftModel.from_pretrained(copy.deepcopy(base), folder)(input_ids=IDS).logits, expected)
    edit_settings(folder, target_modules=MLP)  # as release 0.8.0 named them
    assert_close(adapter.load_adapter(base, folder)(input_ids=IDS).logits, expected)


def test_modules_that_peft_0_21_copied_by_a_suffix_do_not_overwrite_the_reference(tmp_path: Path) -> None:
    norms = ["norm", "input_layernorm", "post_attention_layernorm"]
    model = get_peft_model(family_model("llama"), PeftLoraConfig(target_modules=["q_proj"], modules_to_save=norms))
    for parameter in model.parameters():
        parameter.data += 0.1 * parameter.requires_grad
    model.save_pretrained(tmp_path)
    edit_settings(tmp_path, modules_to_save=["norm"])
    reference = family_model("llama")
    loaded = adapter.load_adapter(adapter.shared_copy(reference), tmp_path, trainable=True)
    assert_close(reference.state_dict(), family_model("llama").state_dict())
    assert_close(loaded(input_ids=IDS).logits, model(input_ids=IDS).logits)
    assert count_parameters(loaded) == count_parameters(model)


@pytest.mark.parametrize(
    ("name", "wanted"),
    [(name, "all-linear") for name, family in FAMILIES.items() if family.towers]
    + [("qwen3_5", ["q_proj", "lm_head"]), ("llama4", ["q_proj", "lm_head"])],
)
@pytest.mark.exhaustive_cases("qwen3_5_moe*", "qwen3_vl*", "gemma3*", "mistral3*", "llama4-all*")
def test_an_adapter_works_on_the_wrapper_and_on_the_text_only_class(name: str, wanted: Any, tmp_path: Path) -> None:
    model = trained(name, target_modules=wanted)
    base = write_family(tmp_path / "base", name)
    adapter.save_adapter(model, model.state_dict(), tmp_path / "adapter", tiny_tokenizer(), str(base))
    expected = model(input_ids=IDS).logits
    for load in (PeftModel.from_pretrained, adapter.load_adapter):
        plains = [family_model(name)]
        if type(model.config) in MODEL_FOR_CAUSAL_LM_MAPPING:
            plains.append(AutoModelForCausalLM.from_pretrained(base))
        for plain in plains:
            assert_close(load(plain, tmp_path / "adapter")(input_ids=IDS).logits, expected)


@pytest.mark.parametrize("name", ["qwen3_5", "llama4"])
@pytest.mark.exhaustive_cases("llama4")
def test_an_adapter_of_the_text_only_class_works_on_the_wrapper(name: str, tmp_path: Path) -> None:
    settings = PeftLoraConfig(r=2, target_modules=["q_proj", "lm_head"], init_lora_weights=False)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(write_family(tmp_path / "base", name)), settings)
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    loaded = adapter.load_adapter(family_model(name), tmp_path / "adapter")
    assert_close(loaded(input_ids=IDS).logits, model(input_ids=IDS).logits)


def test_an_adapter_of_llama4_with_the_second_names_of_the_third_release_opens(tmp_path: Path) -> None:
    model = trained("llama4", target_modules=["q_proj", "lm_head"])
    model.save_pretrained(tmp_path, save_embedding_layers=False)
    file = tmp_path / "adapter_model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
    save_file(tensors | {name.replace("language_model", "model"): t.clone() for name, t in tensors.items()}, file)
    loaded = adapter.load_adapter(family_model("llama4"), tmp_path)
    assert_close(loaded(input_ids=IDS).logits, model(input_ids=IDS).logits)


@pytest.mark.parametrize("name", FAMILIES)
def test_a_resumed_run_adapts_the_layers_of_its_checkpoint(name: str) -> None:
    def shapes(model: PeftModel) -> dict[str, list[int]]:
        return {key: list(p.shape) for key, p in model.get_base_model().named_parameters() if p.requires_grad}

    settings = LoraConfig(r=2)
    stored = shapes(adapter.add_lora(family_model(name), settings))
    model = family_model(name)
    assert resumed_plan(model, settings, "none", stored) == plan_lora(model, settings)
    other = LoraConfig(r=2, target_modules=["lm_head", "no_such_layer"])
    assert shapes(adapter.add_lora(model, other, trained=stored)) == stored


@pytest.mark.parametrize("mode", ["all", "last_layers", "patterns", "lisa"])
def test_no_mode_trains_the_towers(mode: str) -> None:
    model = family_model("gemma3")
    apply_trainable(model, TrainableConfig(mode, patterns=["q_proj"], lisa_layers=1))
    names = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    assert any(".layers." in name for name in names)
    assert all(name.startswith("model.language_model.") for name in names)


def test_per_layer_embeddings_grow_by_their_mean() -> None:
    model = family_model("gemma4")
    grow_embeddings(model, 63)
    weight = model.get_decoder().embed_tokens_per_layer.weight
    assert_close(weight[61:], weight[:61].mean(0).expand(2, -1))
