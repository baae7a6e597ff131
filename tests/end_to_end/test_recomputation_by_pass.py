"""Whole runs on two ZeRO-3 ranks train alike whether their passes recompute no blocks or varying numbers of them."""

from unittest import mock

import pytest

from rlhf_cli.distributed import recomputation
from tests.support.by_pass import recomputing_only_above
from tests.support.family_runs import ZERO3, FamilyRuns, logged, run_words

ONE_ROW = ("train.micro_batch_size=1",)
CASES = {
    "packed": ("llama", "sft", ("data.packing=true", "train.micro_batch_tokens=1")),
    "experts": ("qwen3_moe", "sft", (*ONE_ROW, "lora=r16", "lora.dropout=0", "model.router_aux_loss_coef=0.1")),
    "tiled": ("gemma4", "sft", (*ONE_ROW, "model.tiled_mlp=true")),
    "lisa": (
        "llama",
        "sft",
        (*ONE_ROW, "model.trainable.mode=lisa", "model.trainable.lisa_layers=1", "model.trainable.lisa_interval=1"),
    ),
    "split": ("llama", "sft", (*ONE_ROW, "train.sequence_parallel=2")),
    "hydra": ("llama", "ppo", (*ONE_ROW, "lora=r16", "ppo.sharing=hydra")),
}


def run_by_pass(ranks, **arguments):
    """Return the numbers of blocks that its passes have recomputed."""
    choose = recomputation.recompute_first_blocks
    limit = 18 if arguments["stage"] == "ppo" else 26  # between the lengths of its passes
    with (
        recomputing_only_above(limit),
        mock.patch.object(recomputation, "recompute_first_blocks", wraps=choose) as chosen,
    ):
        run_words(ranks, **arguments)
    return [call.args[1] for call in chosen.call_args_list]


@pytest.mark.distributed
@pytest.mark.exhaustive_cases("experts", "tiled", "lisa", "split", "hydra")
@pytest.mark.parametrize("case", CASES)
def test_a_run_equals_one_without_recomputation(tmp_path, run_on_ranks, case):
    family, stage, words = CASES[case]
    runs = FamilyRuns(family, tmp_path, run_on_ranks)
    by_pass = {"stage": stage, "words": runs.words(stage, *words, *ZERO3, "model.gradient_checkpointing=true")}
    counts = run_on_ranks(2, f"{__name__}:run_by_pass", run_dir=str(tmp_path / "by_pass"), **by_pass)
    assert counts[0] == counts[1]
    assert len(set(counts[0])) == 2
    plain = runs.run("plain", stage, *words, *ZERO3, ranks=2)
    for name in ("grad_norm", "critic_grad_norm" if stage == "ppo" else "eval_loss"):
        assert logged(plain, name)
        assert logged(tmp_path / "by_pass", name) == pytest.approx(logged(plain, name), rel=1e-6)
