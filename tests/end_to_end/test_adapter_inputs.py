"""Adapters as inputs: inference gives PEFT's outputs, and every training stage continues from one."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, PromptTuningConfig, get_peft_model
from torch.testing import assert_close
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from rlhf_cli.errors import ModelError
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.manifest import read_manifest
from tests.support.families import write_family
from tests.support.family_runs import ROWS, ZERO3, FamilyRuns, logged, tensors
from tests.support.tiny_models import tiny_tokenizer

pytestmark = [pytest.mark.distributed, pytest.mark.filterwarnings("ignore::UserWarning")]

IDS = torch.arange(3, 14)[None]
CUT = len(tiny_tokenizer())  # fewer rows than the models have


def save_peft(folder: Path, base: Any, rows: int | None = None, **settings: Any) -> PeftModel:
    """A random adapter as PEFT saves it, without a tokenizer. rows: resize the embeddings first."""
    torch.manual_seed(1)
    if rows is not None:
        base.resize_token_embeddings(rows, mean_resizing=False)
        base.get_input_embeddings().weight.data.mul_(1.5)  # so that the base's own rows do not do
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=2, **settings)).eval()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.05 * parameter.requires_grad * torch.randn_like(parameter)
    model.save_pretrained(folder)
    return model


def opened(path: Path) -> Any:
    return open_policy(ReadModelConfig(path=str(path)), "auto", torch.device("cpu")).model


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("qwen3", {"target_modules": ["q_proj", "lm_head"]}),
        ("qwen3", {"target_modules": ["embed_tokens"], "use_dora": True}),
        ("qwen3", {"target_modules": ["q_proj"], "modules_to_save": ["lm_head"]}),
        ("qwen3", {"target_modules": ["q_proj"], "trainable_token_indices": [4, 5]}),
        ("qwen3", {"target_modules": ["embed_tokens", "lm_head"], "rows": CUT}),
        ("llama", {"target_modules": ["q_proj"], "modules_to_save": ["embed_tokens", "lm_head"], "rows": CUT}),
        ("llama", {"target_modules": ["q_proj"], "rows": 64}),
        ("llama", {"target_modules": ["q_proj"], "layer_replication": [(0, 2), (1, 2)]}),
        ("qwen3_moe", {"target_modules": "all-linear"}),
        (
            "qwen3_5",
            {"target_modules": r"model\.layers\.1\..*_proj", "rank_pattern": {"model.layers.1.mlp.up_proj": 3}},
        ),
    ],
)
def test_inference_gives_pefts_outputs(name: str, settings: dict[str, Any], tmp_path: Path) -> None:
    base = write_family(tmp_path / "base", name)
    model = save_peft(tmp_path / "adapter", AutoModelForCausalLM.from_pretrained(base), **settings)
    assert_close(opened(tmp_path / "adapter")(input_ids=IDS).logits, model(input_ids=IDS).logits, atol=1e-4, rtol=1e-4)


def test_prompt_tuning_is_rejected(tmp_path: Path) -> None:
    base = AutoModelForCausalLM.from_pretrained(write_family(tmp_path / "base", "llama"))
    get_peft_model(base, PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)).save_pretrained(
        tmp_path / "a"
    )
    with pytest.raises(ModelError, match="PROMPT_TUNING"):
        opened(tmp_path / "a")


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> FamilyRuns:
    """With folder/adapter: of another rank than lora=r16, on a tied head, with embeddings of its own."""
    made = FamilyRuns("qwen3", tmp_path_factory.mktemp("continued"), run_on_ranks)
    save_peft(made.folder / "adapter", made.load(), CUT, target_modules=["q_proj", "down_proj", "lm_head"])
    return made


def with_adapter(runs: FamilyRuns, folder: Path) -> PeftModel:
    base = runs.load()
    base.resize_token_embeddings(CUT, mean_resizing=False)
    return PeftModel.from_pretrained(base, folder)


@pytest.mark.parametrize(("words", "ranks"), [((), 1), (ZERO3, 2)], ids=["one_rank", "zero3"])
@pytest.mark.parametrize("lora", ["r16", "none"])
def test_sft_starts_from_base_plus_adapter(runs: FamilyRuns, lora: str, words: tuple[str, ...], ranks: int) -> None:
    start = runs.folder / "adapter"
    enabled = ["lora=r16"] if lora == "r16" else []
    run_dir = runs.run(f"sft_{lora}_{ranks}", "sft", f"model.path={start}", *enabled, *words, ranks=ranks)
    assert logged(run_dir, "loss")[0] == pytest.approx(runs.loss(with_adapter(runs, start)).item(), rel=1e-4)
    result = with_adapter(runs, run_dir / "model") if enabled else runs.load(run_dir / "model")
    assert runs.loss(result).item() == pytest.approx(logged(run_dir, "eval_loss")[-1], rel=1e-4)
    assert logged(run_dir, "eval_loss")[-1] < logged(run_dir, "loss")[0]


@pytest.mark.parametrize("lora", [["lora=r16"], []], ids=["continued", "merged"])
def test_the_reference_is_base_plus_adapter(runs: FamilyRuns, lora: list[str]) -> None:
    """It does not learn with the policy, and DPO's cache keeps it apart from the base's."""
    words = [f"model.path={runs.folder / 'adapter'}", *lora]
    runs.run("dpo_of_base", "dpo", "lora=r16")
    dpo = runs.run(f"dpo_{len(lora)}", "dpo", *words, "dpo.sft_coef=0")
    assert logged(dpo, "loss")[0] == pytest.approx(math.log(2), abs=1e-5)
    ppo = runs.run(f"ppo_{len(lora)}", "ppo", *words, "ppo.num_iterations=2")
    first, second = logged(ppo, "objective/kl")
    assert first == pytest.approx(0, abs=1e-5)
    assert abs(second) > 1e-4


def test_a_continued_adapter_belongs_to_the_original_base(runs: FamilyRuns) -> None:
    first = runs.adapter_run()
    second = runs.run("second", "sft", f"model.path={first}", "lora=r16")
    assert json.loads((second / "model" / "adapter_config.json").read_text())["base_model_name_or_path"] == str(
        runs.source
    )
    assert read_manifest(second)["base_digest"] == read_manifest(first)["base_digest"]
    assert runs.loss(runs.load(runs.merge(second))).item() == pytest.approx(logged(second, "eval_loss")[-1], rel=1e-4)


def test_a_reward_model_starts_from_a_policys_adapter_and_continues_its_own(runs: FamilyRuns) -> None:
    first = runs.run("rm", "rm", f"model.path={runs.adapter_run()}", "lora=r16", "optim.lr=1e-9")
    base = AutoModelForSequenceClassification.from_pretrained(runs.source, num_labels=1)
    scorer = PeftModel.from_pretrained(base, first / "model")
    policy = runs.with_adapter(runs.adapter_run() / "model")
    ids = runs.ids(*ROWS[0][:2])
    hidden = [model(input_ids=ids, output_hidden_states=True).hidden_states[-1] for model in (scorer, policy)]
    assert_close(*hidden, atol=1e-4, rtol=1e-4)
    for name, lora in (("rm_continued", ["lora=r16"]), ("rm_merged", [])):
        second = runs.run(name, "rm", f"model.path={first}", "train.seed=7", *lora)
        assert logged(second, "loss")[0] == pytest.approx(logged(first, "eval_loss")[-1], rel=1e-4)


def test_a_continued_adapter_cannot_learn_new_tokens(runs: FamilyRuns) -> None:
    words = [f"model.path={runs.adapter_run()}", "lora=r16", "model.tokenizer.extra_tokens=[crowns]"]
    assert "rlhf merge-lora" in runs.start("new_tokens", "sft", *words, refused=True)


def test_adapters_in_the_towers_are_kept_but_not_trained(tmp_path: Path, run_on_ranks: Any) -> None:
    runs = FamilyRuns("gemma3", tmp_path, run_on_ranks)
    save_peft(tmp_path / "adapter", runs.load(), target_modules=["q_proj"])
    run_dir = runs.run("sft", "sft", f"model.path={tmp_path / 'adapter'}", "lora=r16", "optim.weight_decay=0.1")
    before, after = tensors(tmp_path / "adapter"), tensors(run_dir / "model")
    assert after.keys() == before.keys()
    assert {name for name in before if torch.equal(before[name], after[name])} == {n for n in before if "vision" in n}
