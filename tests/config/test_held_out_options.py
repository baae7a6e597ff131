"""Options that need held-out rows accept every way of naming them."""

import pytest

from rlhf_cli.config.compose import compose_stage


@pytest.mark.parametrize(
    ("stage", "option"), [("sft", "train.early_stopping.patience=2"), ("grpo", "eval.num_prompts=8")]
)
def test_an_evaluation_split_alone_gives_held_out_rows(stage, option):
    def unmet(*more):
        return {problem.key for problem in compose_stage(stage, [option, "train.eval_every=5", *more]).unmet}

    key = option.partition("=")[0]
    assert key in unmet()
    assert key not in unmet("data.eval_split=test")
