"""Frozen models that are sharded compute what unsharded ones do, and hold one block at a time."""

import pytest
import torch

from rlhf_cli.errors import ModelError
from rlhf_cli.models.lora.adapter import add_lora, shared_copy
from rlhf_cli.runtime.frozen import FrozenModel, load_frozen
from rlhf_cli.schema import LoraConfig
from tests.support.dist_cases import make, one_step, tiny_llama
from tests.support.families import family_model

pytestmark = pytest.mark.distributed
TOKENS = torch.arange(3, 13)[None]


def blocks_with_weights(model):
    return sum(block.mlp.down_proj.weight.numel() > 0 for block in model.model.layers)


@pytest.mark.parametrize("placement", ["shard", "offload", "stream"])
@torch.no_grad()
def test_ranks_may_call_different_models_different_numbers_of_times(ranks, placement):
    names = ("llama", "qwen3_moe", "gemma4")
    expected = [family_model(name)(input_ids=TOKENS).logits for name in names]
    frozen = [load_frozen(lambda device, name=name: family_model(name), placement, ranks) for name in names]
    for calls in ([[0, 0, 1, 2], [2, 1]], [[], [1, 0]]):
        with frozen[0].gathered(), frozen[1].gathered(), frozen[2].gathered():
            for number in calls[ranks.rank]:
                assert torch.equal(frozen[number].module(input_ids=TOKENS).logits, expected[number])
        assert not any(parameter.numel() for model in frozen for parameter in model.module.parameters())


@torch.no_grad()
def test_only_the_running_block_is_gathered(ranks):
    frozen = FrozenModel(tiny_llama(), "shard", ranks)
    seen = []
    for block in frozen.module.model.layers:
        block.mlp.register_forward_pre_hook(lambda *_: seen.append(blocks_with_weights(frozen.module)))
    with frozen.gathered() as module:
        module(input_ids=TOKENS)
        assert blocks_with_weights(module) == 0
    assert set(seen) == {1}


def test_the_base_of_a_zero3_policy_stays_sharded(ranks):
    model = tiny_llama()
    expected = model(input_ids=TOKENS).logits.detach()
    base = shared_copy(model)
    engine = make(ranks, 3, model=add_lora(model, LoraConfig(enabled=True, r=2)))
    frozen = FrozenModel(base, "keep", ranks)
    for step in range(2):
        one_step(engine, step)
        with frozen.gathered() as module, torch.no_grad():
            assert blocks_with_weights(module) == 0
            for _ in range(1 + 2 * ranks.rank):
                assert torch.equal(module(input_ids=TOKENS).logits, expected)
    engine.destroy()


def test_every_rank_reports_a_model_that_cannot_be_loaded(ranks):
    def load(device):
        raise ModelError("no such model")

    with pytest.raises(ModelError, match="no such model"):
        load_frozen(load, "shard", ranks)
