"""Frozen models that are sharded compute what unsharded ones do, and hold one block at a time."""

from unittest import mock

import pytest
import torch

from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.distributed.frozen import FrozenModel, load_frozen
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models.lora.adapter import add_lora, shared_copy
from rlhf_cli.node.host_memory import available_host_bytes
from rlhf_cli.options.schema import LoraConfig
from rlhf_cli.reward.distributed import gather_results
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
def test_a_collective_may_follow_unequal_numbers_of_calls(ranks):
    collectives = [
        (distributed.barrier, None),
        (lambda: distributed.any_rank(ranks.is_main), True),
        (lambda: distributed.broadcast_object(ranks.rank), 0),
        (lambda: distributed.gather_objects(ranks.rank), [0, 1]),
        (lambda: distributed.from_main(lambda: 7), 7),
    ]
    first, second = (FrozenModel(tiny_llama(), "shard", ranks) for _ in range(2))
    with first.gathered(), second.gathered():
        for collective, expected in collectives:
            for frozen in (second, first) * ranks.rank:
                frozen.module(input_ids=TOKENS)
            assert collective() == expected


@pytest.mark.parametrize("error", [RunFailed, StopRequested])
@torch.no_grad()
def test_a_rank_that_fails_inside_a_block_lets_the_other_finish(ranks, error):
    frozen = FrozenModel(tiny_llama(), "shard", ranks)

    def fail(*_):
        raise error("on one rank")

    if ranks.is_main:
        frozen.module.model.layers[0].mlp.register_forward_pre_hook(fail)
    with pytest.raises(error), frozen.gathered() as module:
        gather_results(lambda: [module(input_ids=TOKENS).logits.shape for _ in range(2)])
    assert distributed.gather_objects(blocks_with_weights(frozen.module)) == [0, 0]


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


def loading_turn(ranks, copies):
    """Return the turn in which this rank loads, if the last rank sees CPU memory for so many copies."""
    model = torch.nn.Linear(16, 16, bias=False)
    torch.nn.init.ones_(model.weight)
    available = copies * 1024 if ranks.rank == ranks.world_size - 1 else 10**9
    turns = []

    def load(device):
        turns.append(work.call_count)
        return model

    with (
        mock.patch("rlhf_cli.distributed.frozen.available_host_bytes", return_value=available),
        mock.patch("rlhf_cli.distributed.frozen.long_work", wraps=distributed.long_work) as work,
        load_frozen(load, "shard", ranks).gathered() as module,
    ):
        assert module.weight.sum() == 256
    (turn,) = turns
    return turn


def loading_turns(ranks):
    return [loading_turn(ranks, copies) for copies in (0, 7, 100)]


@pytest.mark.distributed
def test_as_many_ranks_load_at_a_time_as_the_fullest_node_allows(run_on_ranks):
    by_rank = run_on_ranks(4, f"{__name__}:loading_turns")
    assert list(zip(*by_rank, strict=True)) == [(1, 2, 3, 4), (1, 2, 2, 3), (1, 2, 2, 2)]


@pytest.mark.parametrize(
    ("line", "folder", "limit", "usage", "prefix"),
    [
        ("0::/job/step", "job", "max", "current", ""),
        ("4:memory:/1f", "memory", "limit_in_bytes", "usage_in_bytes", "total_"),
    ],
)
def test_available_memory_is_a_containers_limit_less_what_it_cannot_drop(tmp_path, line, folder, limit, usage, prefix):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(line)
    assert available_host_bytes(tmp_path) > 5000
    group = tmp_path / "sys/fs/cgroup" / folder
    group.mkdir(parents=True)
    (group / f"memory.{limit}").write_text("5000\n")
    assert available_host_bytes(tmp_path) == 0
    (group / f"memory.{usage}").write_text("4000\n")
    (group / "memory.stat").write_text(f"shmem 900\n{prefix}active_file 200\n{prefix}inactive_file 30\n")
    assert available_host_bytes(tmp_path) == 1230
