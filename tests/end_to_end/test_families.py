"""Every stage on tiny models of many families, against transformers and PEFT.

The suite runs one family of each kind; scripts/model_matrix.py runs them all.
"""

from __future__ import annotations

import json
import math
import os
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers.models.auto.modeling_auto import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.process import STORE_VARIABLE, rank_log
from rlhf_cli.launch import worker
from rlhf_cli.models.classes import classifier_name
from rlhf_cli.models.load import meta_model, read_config
from rlhf_cli.models.lora.adapter import adapter_size
from rlhf_cli.options.schema import LoraConfig
from rlhf_cli.runs.directory import freeze
from tests.support import simulated_gpu
from tests.support.families import FAMILIES, NOT_PACKED, family_config
from tests.support.family_runs import (
    DOCS,
    ROWS,
    ZERO3,
    FamilyRuns,
    documented_reward_model,
    logged,
    saved_config,
    tensors,
)
from tests.support.ranks import fork_context
from tests.support.stage_cases import quick

pytestmark = [pytest.mark.distributed, pytest.mark.filterwarnings("ignore::UserWarning")]

MATRIX = os.environ.get("RLHF_TEST_FAMILIES", "").split()
ONE_OF_EACH_KIND = (pytest.param("qwen3", marks=pytest.mark.exhaustive), "gemma4", "glm4_moe", "granitemoehybrid")
SHARDED = ("gemma4", "glm4_moe")
TOWERS = re.compile("vision|visual|multi_modal")


@pytest.fixture(scope="module", params=MATRIX or ONE_OF_EACH_KIND)
def runs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> FamilyRuns:
    return FamilyRuns(request.param, tmp_path_factory.mktemp(request.param), run_on_ranks)


@pytest.fixture(scope="module", params=MATRIX or SHARDED)
def sharded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> FamilyRuns:
    return FamilyRuns(request.param, tmp_path_factory.mktemp(request.param), run_on_ranks)


def assert_trained_in_full(runs: FamilyRuns, run_dir: Path) -> None:
    for name, expected in runs.first_step.items():
        assert logged(run_dir, name)[0] == pytest.approx(expected, rel=2e-4)
    assert runs.loss(runs.load(run_dir / "model")).item() == pytest.approx(logged(run_dir, "eval_loss")[-1], rel=2e-4)
    assert_published_layout(runs, run_dir / "model")


def assert_published_layout(runs: FamilyRuns, folder: Path) -> None:
    """Class, tensor names, towers and processor files are those of the source."""
    before, after = tensors(runs.source), tensors(folder)
    assert saved_config(folder)["architectures"] == saved_config(runs.source)["architectures"]
    assert after.keys() == before.keys()
    assert all(torch.equal(before[name], after[name]) for name in filter(TOWERS.search, before))
    assert (folder / "preprocessor_config.json").exists() == (runs.source / "preprocessor_config.json").exists()


def assert_on_policy(run_dir: Path) -> None:
    assert logged(run_dir, "val/ratio")[0] == pytest.approx(1, abs=1e-4)
    assert logged(run_dir, "objective/kl")[0] == pytest.approx(0, abs=1e-4)
    assert logged(run_dir, "grad_norm")[0] > 0


def test_sft(runs: FamilyRuns) -> None:
    run_dir = runs.run("sft", "sft", "optim.weight_decay=0.1", "model.gradient_checkpointing=true")
    assert_trained_in_full(runs, run_dir)


def test_lora(runs: FamilyRuns) -> None:
    """PEFT loads the adapter on the published class; it has the planned size, reaches experts, and all of it learns."""
    run_dir = runs.adapter_run()
    model = runs.with_adapter(run_dir / "model")
    assert runs.loss(model).item() == pytest.approx(logged(run_dir, "eval_loss")[-1], rel=2e-4)
    assert logged(run_dir, "eval_loss")[-1] < runs.first_step["loss"] - 0.01
    adapter = {name: parameter for name, parameter in model.named_parameters() if ".lora_" in name}
    assert all(parameter.any() for parameter in adapter.values())
    assert any(".experts." in name for name in adapter) == any(".experts." in name for name in model.state_dict())
    planned = adapter_size(meta_model(read_config(runs.source)), LoraConfig(r=16))
    assert sum(parameter.numel() for parameter in adapter.values()) == planned


def test_merge(runs: FamilyRuns) -> None:
    merged = runs.merge(runs.adapter_run())
    assert runs.loss(runs.load(merged)).item() == pytest.approx(logged(runs.adapter_run(), "eval_loss")[-1], rel=2e-4)
    assert_published_layout(runs, merged)


def test_rm(runs: FamilyRuns) -> None:
    """It starts from the source's backbone, and the code in the docs gives the scores of the run's evaluation."""
    if classifier_name(read_config(runs.source)) is None:
        assert "no reward model or critic" in runs.start("rm", "rm", refused=True)
        return
    run_dir = runs.run("rm", "rm", "optim.lr=1e-8")  # a larger step may send a token to another expert
    model = documented_reward_model(run_dir / "model")
    ids = runs.ids(*ROWS[0][:2])
    hidden = runs.load()(input_ids=ids, output_hidden_states=True).hidden_states[-1]
    torch.testing.assert_close(model.base_model(input_ids=ids).last_hidden_state, hidden, atol=1e-3, rtol=0)
    scores = max((run_dir / "evaluation").glob("scores_*.jsonl")).read_text().splitlines()
    for (prompt, chosen, _), line in zip(ROWS, scores, strict=True):
        expected = model(input_ids=runs.ids(prompt, chosen)).logits.item()
        assert json.loads(line)["chosen_score"] == pytest.approx(expected, abs=1e-4)


@pytest.mark.exhaustive_cases("gemma4", "granitemoehybrid")
def test_dpo(runs: FamilyRuns) -> None:
    run_dir = runs.run("dpo", "dpo", "optim.lr=auto", "dpo.sft_coef=0")
    model = runs.load()
    expected = sum(runs.logprobs(model, prompt, rejected).sum().item() for prompt, _, rejected in ROWS) / len(ROWS)
    assert logged(run_dir, "loss")[0] == pytest.approx(math.log(2), abs=1e-5)
    assert logged(run_dir, "logps/rejected")[0] == pytest.approx(expected, rel=2e-4)


def test_grpo(runs: FamilyRuns) -> None:
    run_dir = runs.run("grpo", "grpo")
    assert_on_policy(run_dir)
    assert_published_layout(runs, run_dir / "model")


@pytest.mark.exhaustive_cases("glm4_moe", "granitemoehybrid")
def test_ppo(runs: FamilyRuns) -> None:
    """With a critic on the policy's base; both continue the adapter of an SFT run."""
    words = [f"model.path={runs.adapter_run()}", "lora=r16", "ppo.sharing=hydra"]
    if classifier_name(read_config(runs.source)) is None:
        assert "no reward model or critic" in runs.start("ppo", "ppo", *words, refused=True)
    else:
        assert_on_policy(runs.run("ppo", "ppo", *words))


@pytest.mark.exhaustive_cases("glm4_moe")
def test_zero3(sharded: FamilyRuns) -> None:
    assert_trained_in_full(sharded, sharded.run("sft", "sft", *ZERO3, "optim.weight_decay=0.1", ranks=2))


@pytest.mark.exhaustive_cases("gemma4")
def test_zero3_lora(sharded: FamilyRuns) -> None:
    """Two ranks train the adapter of one rank, and GRPO continues it."""
    run_dir = sharded.run("sharded", "sft", "lora=r16", "optim.lr=0.02", *ZERO3, ranks=2)
    for name in ("grad_norm", "eval_loss"):
        assert logged(run_dir, name) == pytest.approx(logged(sharded.adapter_run(), name), rel=1e-3)
    assert_on_policy(sharded.run("grpo", "grpo", f"model.path={run_dir}", "lora=r16", *ZERO3, ranks=2))


@pytest.mark.parametrize(
    ("name", "settings"),
    [("qwen3", ["lora.use_dora=true", "lora.use_rslora=true"]), ("qwen3_moe", ["lora.target_modules=gate_up_proj"])],
)
def test_adapters_that_read_sharded_weights(name: str, settings: list[str], tmp_path: Path, run_on_ranks: Any) -> None:
    """DoRA and adapted parameters use weights outside of the call for which ZeRO-3 gathers them."""
    runs = FamilyRuns(name, tmp_path, run_on_ranks)
    words = ["lora=r16", *settings]
    alone, together = runs.run("alone", "sft", *words), runs.run("together", "sft", *words, *ZERO3, ranks=2)
    assert logged(together, "grad_norm") == pytest.approx(logged(alone, "grad_norm"), rel=1e-3)
    loss = runs.loss(runs.with_adapter(together / "model")).item()
    assert loss == pytest.approx(logged(alone, "eval_loss")[-1], rel=1e-3)


def run_on_simulated_gpu(run_dir: Path) -> None:
    os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", STORE_VARIABLE: str(run_dir / "store")}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    simulated_gpu.install()
    histogram = torch.histc  # transformers counts experts in integers on a GPU, which the CPU beneath cannot
    torch.histc = lambda values, *args, **kwargs: histogram(values.float(), *args, **kwargs).to(values.dtype)
    with quick(plots=False):
        worker.main([str(run_dir / "config.yaml")])


@pytest.mark.slow
@pytest.mark.parametrize("name", MATRIX or ["gemma4"])
@pytest.mark.exhaustive
def test_gpu(name: str, tmp_path: Path, run_on_ranks: Any) -> None:
    """On the simulated GPU, where an operation on tensors of two devices raises, and in its default precision."""
    runs = FamilyRuns(name, tmp_path, run_on_ranks)
    stages = {
        "sft": ["lora=r16", "train.max_steps=1"],
        "rm": ["train.max_steps=1"],
        "dpo": ["train.max_steps=1"],
        "grpo": [f"model.path={tmp_path / 'sft'}", "lora=r16", "generation.engine=own", "generation.max_new_tokens=3"],
    }
    for stage, words in stages.items():
        run_dir = tmp_path / stage
        words += [runs.held_out] * (stage != "grpo")
        freeze(run_dir, compose_stage(stage, runs.words(stage, *words)).values | {"run_dir": str(run_dir)})
        (run_dir / "logs").mkdir()
        rank = fork_context().Process(target=run_on_simulated_gpu, args=(run_dir,))
        rank.start()
        rank.join()
        assert rank.exitcode == 0, rank_log(run_dir, 0).read_text()[-3000:]
    assert logged(tmp_path / "sft", "loss")[0] == pytest.approx(runs.first_step["loss"], rel=0.02)
    assert logged(tmp_path / "grpo", "objective/kl")[0] == pytest.approx(0, abs=1e-4)
    assert "unknown way" not in rank_log(tmp_path / "sft", 0).read_text(), "the loss does not need all logits"


def test_the_table_in_the_docs_is_the_matrix() -> None:
    rows = []
    for name, family in FAMILIES.items():
        config = family_config(name)
        is_native = name in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES
        cells = [
            family.title,
            f"`{name}`",
            family.kind,
            "no" if name in NOT_PACKED else "yes",
            "yes" if hasattr(config.get_text_config(), "router_aux_loss_coef") else "no",
            "transformers" if is_native else "generic" if classifier_name(config) else "none",
        ]
        rows.append(f"| {' | '.join(cells)} |")
    table = "\n".join(rows)
    assert f"|\n{table}\n\n" in DOCS.read_text(), f"the table should be:\n{table}"
