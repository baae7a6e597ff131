"""Which parameters train, and how many they are."""

from __future__ import annotations

import itertools
from collections import Counter

import pytest
from transformers import PreTrainedModel

from rlhf_cli.errors import ModelError
from rlhf_cli.models.trainable import apply_trainable, count_parameters, lisa_apply, lisa_draw
from rlhf_cli.options.schema import TrainableConfig
from tests.support.tiny_models import ARCHS, tiny_model

BLOCK = {"llama": "model.layers.", "qwen3": "model.layers.", "gpt2": "transformer.h.", "gpt_neox": "gpt_neox.layers."}
NORM = {"llama": "model.norm.", "qwen3": "model.norm.", "gpt2": "transformer.ln_f.", "gpt_neox": "gpt_neox.final_"}


def trained(model: PreTrainedModel) -> set[str]:
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


@pytest.mark.parametrize("arch", ARCHS)
def test_what_trains(arch: str) -> None:
    model = tiny_model(arch, tie=arch == "gpt2", layers=4)
    names = {n for n, _ in model.named_parameters()}
    block = lambda *numbers: {n for n in names if n.startswith(tuple(f"{BLOCK[arch]}{i}." for i in numbers))}
    norm = {n for n in names if n.startswith(NORM[arch])}
    assert norm
    drawn = lisa_draw(4, 2, seed=7, draw_index=0)
    for settings, expected in (
        (TrainableConfig(mode="last_layers", last_layers=0), norm),
        (TrainableConfig(mode="last_layers", last_layers=3), norm | block(1, 2, 3)),
        (TrainableConfig(mode="patterns", patterns=[r"\.[12]\..*mlp", NORM[arch]]),
         norm | {n for n in block(1, 2) if "mlp" in n}),
        (TrainableConfig(mode="lisa", lisa_layers=2), names - block(*{0, 1, 2, 3} - set(drawn))),
        (TrainableConfig(mode="all"), names),
    ):  # fmt: skip
        apply_trainable(model, settings, seed=7)
        assert trained(model) == expected, settings
    lisa_apply(model, [3])
    assert trained(model) == names - block(0, 1, 2)


def test_lisa_draws_are_repeatable_and_uniform() -> None:
    drawn = lambda seed, count: [tuple(lisa_draw(4, 2, seed, i)) for i in range(count)]
    draws = drawn(0, 3000)
    assert draws[:9] == drawn(0, 9) != drawn(1, 9)
    assert set(draws) == set(itertools.combinations(range(4), 2))
    # Each of the 6 pairs is expected 500 times, with a standard deviation of sqrt(3000 · 1/6 · 5/6) = 20.
    assert all(abs(n - 500) < 5 * 20.4 for n in Counter(draws).values())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"mode": "last_layers", "last_layers": 3}, r"last_layers: got 3; the model has 2"),
        ({"mode": "lisa", "lisa_layers": 3}, r"lisa_layers: got 3; the model has 2"),
        ({"mode": "patterns", "patterns": ["norm", "layer9"]},
         r"'layer9' matches no parameter.* model\.embed_tokens"),
        ({"mode": "patterns", "patterns": ["("]}, r"'\(' is not a regular expression"),
    ],
)  # fmt: skip
def test_impossible_requests(settings: dict[str, object], message: str) -> None:
    with pytest.raises(ModelError, match=message):
        apply_trainable(tiny_model(), TrainableConfig(**settings))  # type: ignore[arg-type]


def test_counts_by_hand() -> None:
    model = tiny_model(tie=True)
    # h 32, 4 heads of 8 with 2 kv heads, I 48: q and o 32·32, k and v 32·16, three of 32·48, two norms of 32
    block = 2 * 1024 + 2 * 512 + 3 * 1536 + 2 * 32
    assert count_parameters(model) == (model.config.vocab_size * 32 + 2 * block + 32,) * 2
    apply_trainable(model, TrainableConfig(mode="last_layers", last_layers=1))
    assert count_parameters(model).trainable == block + 32
