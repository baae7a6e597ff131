"""A row of weight 2 gives the gradient of that row twice, on two ranks and with several micro-batches."""

from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import barrier
from tests.support.dist_cases import first_moments
from tests.support.gradient_cases import assert_same_gradients
from tests.support.stage_cases import NOUNS, run_stage, write_rows

WEIGHTS = [2, 1, 0, 3, 1]
OPTIONS = (
    *("train.max_steps=1", "train.global_batch_size=8", "train.micro_batch_size=1", "optim.lr=0.001"),
    *("optim.betas=[0.0,0.9]", "optim.max_grad_norm=0", "data.validation_split_percentage=0"),
    *("logging.tensorboard=false", "logging.progress=none"),
)
CASES = {
    "sft": ("pair", "generation.num_prompts=0"),
    "sft-packed": ("pair", "generation.num_prompts=0", "data.packing=true", "data.max_length=40"),
    "rm": ("pair", "rm.head=random"),
    "rm-rankings": ("ranking", "rm.head=random"),
    "rm-labels": ("label", "rm.head=random", "rm.class_weights=balanced"),
    "dpo": ("ranking", "generation.num_prompts=0", "dpo.sft_coef=0.5"),
    "dpo-orpo": ("pair", "generation.num_prompts=0", "dpo.loss=orpo"),
    "kto": ("pair", "generation.num_prompts=0"),
}


def row(kind, number):
    prompt = f"the {NOUNS[number]} sees"
    responses = [" ".join(NOUNS[number + 1 : number + 2 + number % 3]), "the rose", "please"]
    return {
        "pair": {"prompt": prompt, "chosen": responses[0], "rejected": responses[1]},
        "ranking": {"prompt": prompt, "responses": responses, "ranks": [1, 2, 2 + number % 2]},
        "label": {"text": prompt, "label": number % 2},
    }[kind]


def gradient(ranks, stage, folder, rows, options):
    if ranks.is_main:
        folder.mkdir()
        write_rows(folder / "rows.jsonl", rows)
    barrier()
    found = {}
    step = Engine.step

    def recording_step(engine, lr):
        norm = step(engine, lr)
        found.update(first_moments(engine))
        return norm

    places = [f"data.path={folder / 'rows.jsonl'}", f"data.cache_dir={folder / 'cache'}"]
    with mock.patch.object(Engine, "step", recording_step):
        run_stage(stage, ranks, str(folder / "run"), [*OPTIONS, *places, *options])
    return found


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.exhaustive_cases("sft", "rm-*", "dpo-orpo", "dpo")
@pytest.mark.parametrize("case", CASES)
def test_a_weight_gives_the_gradient_of_repeating_the_row(ranks, policy, tmp_path, case):
    stage = case.partition("-")[0]
    kind, *options = CASES[case]
    options.append(f"model.path={policy}")
    rows = [row(kind, number) | {"weight": weight} for number, weight in enumerate(WEIGHTS)]
    repeated = [own for own in rows for _ in range(own["weight"])]  # unmapped, so the column has no effect
    expected = gradient(ranks, stage, Path(tmp_path) / "repeated", repeated, options)
    found = gradient(ranks, stage, Path(tmp_path) / "weighted", rows, [*options, "data.columns.weight=weight"])
    assert any(part.any() for part in expected.values())
    assert_same_gradients(found, expected)
