"""The load-balancing loss of mixtures of experts: transformers' value for each sequence, however a step is split."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from rlhf_cli.errors import ModelError
from rlhf_cli.models.router import router_loss_coef
from tests.support.families import family_config
from tests.support.family_runs import ROWS, ZERO3, FamilyRuns, gradient_norm, logged, saved_config

pytestmark = pytest.mark.distributed

COEF = 0.5


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> FamilyRuns:
    """A model whose config asks for the loss."""
    folder = tmp_path_factory.mktemp("router")
    return FamilyRuns("qwen3_moe", folder, run_on_ranks, output_router_logits=True, router_aux_loss_coef=COEF)


def mean_aux_loss(runs: FamilyRuns, model: Any, columns: tuple[int, ...]) -> torch.Tensor:
    sequences = [runs.ids(row[0], row[column]) for row in ROWS for column in columns]
    return torch.stack([model(input_ids=ids).aux_loss for ids in sequences]).mean()


@pytest.mark.parametrize(
    ("words", "ranks"),
    [
        ((), 1),
        (("data.packing=true", "train.micro_batch_size=4", "model.gradient_checkpointing=true"), 1),
        (("data.packing=true", "data.max_length=128", "model.gradient_checkpointing=true", *ZERO3), 2),
    ],
    ids=["padded", "packed", "sharded"],
)
@pytest.mark.exhaustive_cases("sharded")
def test_sft_adds_the_mean_of_transformers_losses(runs: FamilyRuns, words: tuple[str, ...], ranks: int) -> None:
    run_dir = runs.run(f"sft_{len(words)}", "sft", *words, ranks=ranks)
    model = runs.load()
    loss, aux_loss = runs.loss(model), mean_aux_loss(runs, model, (1,))
    assert logged(run_dir, "loss")[0] == pytest.approx(loss.item(), rel=1e-4)
    assert logged(run_dir, "router_aux_loss")[0] == pytest.approx(aux_loss.item(), rel=1e-4)
    expected = gradient_norm(loss + COEF * aux_loss, model)
    assert logged(run_dir, "grad_norm")[0] == pytest.approx(expected, rel=1e-4)
    assert expected != pytest.approx(runs.first_step["grad_norm"], rel=1e-3)
    assert saved_config(run_dir / "model").items() >= saved_config(runs.source).items()
    assert "requests_router_loss" not in saved_config(run_dir / "model")


@pytest.mark.parametrize("stage", ["rm", "dpo"])
@pytest.mark.exhaustive_cases("dpo")
def test_comparisons_count_every_sequence(runs: FamilyRuns, stage: str) -> None:
    expected = mean_aux_loss(runs, runs.load(), (1, 2)).item()
    assert logged(runs.run(stage, stage), "router_aux_loss")[0] == pytest.approx(expected, rel=1e-4)


@pytest.mark.exhaustive
def test_grpo_does_not_depend_on_micro_batches(runs: FamilyRuns) -> None:
    small, large = (runs.run(f"grpo_{size}", "grpo", f"train.micro_batch_size={size}") for size in (1, 8))
    without = runs.run("grpo_without", "grpo", "model.router_aux_loss_coef=0")
    for name in ("router_aux_loss", "grad_norm"):
        assert logged(small, name)[0] == pytest.approx(logged(large, name)[0], rel=1e-4)
    assert logged(small, "grad_norm")[0] != pytest.approx(logged(without, "grad_norm")[0], rel=1e-3)
    assert not logged(without, "router_aux_loss")


def test_the_option_asks_for_it_in_a_wrapper(tmp_path: Path, run_on_ranks: Any) -> None:
    runs = FamilyRuns("qwen3_5_moe", tmp_path, run_on_ranks)
    run_dir = runs.run("sft", "sft", "model.router_aux_loss_coef=0.1", "lora=r16", "train.max_steps=1")
    model = runs.load()
    losses = [model(input_ids=runs.ids(*row[:2]), output_router_logits=True).aux_loss.item() for row in ROWS]
    assert logged(run_dir, "router_aux_loss")[0] == pytest.approx(sum(losses) / len(losses), rel=1e-4)


def test_a_coefficient_alone_does_not_ask_for_it_and_other_models_reject_the_option() -> None:
    assert router_loss_coef(family_config("qwen3_moe", router_aux_loss_coef=COEF), None) == 0
    for name in ("llama", "deepseek_v3"):
        assert router_loss_coef(family_config(name), 0.0) == 0
        with pytest.raises(ModelError, match=rf"model.router_aux_loss_coef: got 0.1.*{name}"):
            router_loss_coef(family_config(name), 0.1)
