"""How a plan splits vLLM over GPUs, and that no setting by hand is much faster for current models."""

import copy
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import product
from unittest import mock

import pytest
import torch
from transformers import LlamaConfig, Qwen3_5TextConfig, Qwen3Config, Qwen3MoeConfig

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.options import schema
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.rollout import policy_loader
from rlhf_cli.rollout.policy_loader import PolicyLoader
from rlhf_cli.rollout.vllm.memory import VllmNeeds
from rlhf_cli.rollout.vllm.split import usable_sizes
from rlhf_cli.training.plan import cost, fit, tensor_parallel
from rlhf_cli.training.plan.choice import choose
from rlhf_cli.training.plan.inference import plan_generation
from rlhf_cli.training.plan.overrides import CHECKPOINTING, OFFLOAD_TRAINER, TENSOR_PARALLEL, TOKENS, with_overrides
from tests.support import ROOT, simulated_gpu, simulated_runs
from tests.support.current_models import (
    COMMANDS,
    GEMMA4_31B,
    MODELS,
    NODE,
    open_search,
    plan_stage,
    table_row,
    write_inputs,
)
from tests.support.dry_run_inputs import write_model
from tests.support.ranks import fork_context
from tests.support.simulated_runs import GIB

# 15B parameters in few blocks, which are quick to plan.
WIDE = LlamaConfig(
    num_hidden_layers=4,
    hidden_size=16384,
    intermediate_size=49152,
    num_attention_heads=128,
    max_position_embeddings=16384,
)
QUICK = (f"{CHECKPOINTING}=true", "model.tiled_mlp=false")


def fits(needs):
    has_room = max(map(fit.with_margin, needs.phases.values())) <= fit.usable_bytes(NODE.gpu_bytes)
    return has_room and needs.problem is None and needs.host <= NODE.host_bytes


def seconds_by_hand(search, planned_split):
    """Yield the time of each setting on a grid that is valid and fits. A larger split has to gain a quarter."""
    grid = {
        "deepspeed": ["zero2", "zero3", "zero2_offload", "zero3_offload"],
        CHECKPOINTING: [False, 0.5, True],
        TOKENS: [rows * search.workload.row_tokens for rows in (1, 4, 16)],
    }
    if isinstance(search.config, schema.RlConfig):
        grid |= {TENSOR_PARALLEL: [1, 2, 4, 8], OFFLOAD_TRAINER: [False, True]}
        if any(source.is_model for source in search.config.reward.sources):
            grid |= {f"{search.config.stage}.frozen": ["auto", "offload"], "reward.batch_size": [4]}
    for values in product(*grid.values()):
        config = with_overrides(search.config, dict(zip(grid, values, strict=True)))
        try:
            schema.check(config)
            needs = search.workload.needs(config, NODE.gpu_bytes)
        except ConfigError, ModelError:
            continue
        if fits(needs):
            is_larger = planned_split and config.generation.vllm.tensor_parallel > planned_split
            margin = search.workload.estimate(config, NODE.gpu_bytes).vllm_seconds() / 4 if is_larger else 0
            yield needs.seconds + margin


@pytest.mark.slow
@pytest.mark.parametrize(("model", "stage"), list(product(MODELS, COMMANDS)))
@pytest.mark.exhaustive
def test_the_plan_is_as_documented_and_no_setting_by_hand_is_a_tenth_faster(model, stage, tmp_path):
    search, plan = plan_stage(tmp_path, MODELS[model], stage)
    assert fits(plan.needs)
    assert plan.needs.seconds <= 1.1 * min(seconds_by_hand(search, plan.options.get(TENSOR_PARALLEL)))
    page = (ROOT / "docs/topics/gpus.md").read_text(encoding="utf-8")
    assert table_row(model, stage, search, plan) in page, "run python scripts/what_fits.py"


@pytest.mark.parametrize(
    ("config", "ranks", "sizes"),
    [
        (Qwen3MoeConfig(num_key_value_heads=4), 8, [1, 2, 4, 8]),
        (Qwen3MoeConfig(), 6, [1, 2]),
        (Qwen3Config(num_attention_heads=28, num_key_value_heads=4), 8, [1, 2, 4]),
        (Qwen3Config(num_attention_heads=40, num_key_value_heads=10), 8, [1, 2]),
        (Qwen3_5TextConfig(linear_num_key_heads=4), 8, [1, 2, 4]),
        (Qwen3MoeConfig(moe_intermediate_size=48), 8, [1, 2]),
        (Qwen3MoeConfig(num_experts=4), 8, [1, 2, 4]),
    ],
)
def test_only_sizes_that_vllm_accepts_are_tried(config, ranks, sizes):
    assert usable_sizes(config, ranks, has_images=False) == sizes


def test_the_cache_of_a_gpu_by_hand():
    """50 layers have a window and 16 heads of width 256. The other 10 have 4 heads of 512, each on two GPUs."""
    needs = VllmNeeds(VllmConfig(tensor_parallel=8), GEMMA4_31B, torch.bfloat16, 9000)
    assert needs.sequence == 2 * 2 * (50 * 1024 * 2 * 256 + 10 * 9000 * 512)


def test_communication_makes_a_split_slower_for_a_small_model():
    qwen3_06b = cost.ModelSize(600_000_000, 600_000_000, 28, True, 1024, 151936)
    assert cost.vllm_step_seconds(qwen3_06b, 2, 8, 0) > 1.3 * cost.vllm_step_seconds(qwen3_06b, 1, 4, 0)


@pytest.mark.parametrize(
    ("seconds", "size"),
    [
        ([124, 110, 100], 1),
        ([126, 100, 90], 2),
        ([130, 120, 100], 4),
        ([None, 110, 100], 2),
        ([103, 101.5, 100], 1),
        ([None, None, None], 4),
    ],
)
def test_a_split_needs_a_gain_of_a_quarter_or_a_model_that_does_not_fit(seconds, size):
    splits = [mock.Mock(size=2**index, seconds=time) for index, time in enumerate(seconds)]
    for needs in splits:
        needs.problem.return_value = None if needs.seconds else "too large"
    work = mock.Mock(seconds=lambda needs, *_: needs.seconds)
    assert tensor_parallel.VllmWork.fastest(work, splits, 0, 0).size == size


def test_an_engine_stays_on_its_node_and_a_set_value_stays(tmp_path):
    def options(*words):
        return open_search(tmp_path, WIDE, "grpo", *QUICK, "deepspeed=zero3", *words).fastest().options

    assert options()[TENSOR_PARALLEL] > 2
    assert options("launch.num_processes=2").items() >= {TENSOR_PARALLEL: 2, OFFLOAD_TRAINER: True}.items()
    assert (
        options(f"{TENSOR_PARALLEL}=1", f"{OFFLOAD_TRAINER}=false")
        .keys()
        .isdisjoint({TENSOR_PARALLEL, OFFLOAD_TRAINER})
    )
    with mock.patch.object(tensor_parallel, "gather_objects", return_value=["a"] * 6 + ["b"] * 2):
        assert tensor_parallel.count_node_ranks() == 2


def test_a_small_gain_with_full_length_responses_does_not_move_the_update_to_the_cpu(tmp_path):
    words = [*QUICK, "generation.engine=own", "train.micro_batch_size=2", "generation.max_new_tokens=12288"]
    search = open_search(tmp_path, MODELS["Qwen3-8B"], "grpo", *words)
    plan = search.fastest()
    by_hand = with_overrides(search.config, search.completed(plan.options | {"deepspeed": "zero2_offload"}))
    assert 1.08 < plan.needs.seconds / search.workload.needs(by_hand, NODE.gpu_bytes).seconds < 2


def test_a_small_gain_offloads_only_with_ample_cpu_memory(tmp_path):
    words = [*QUICK, "train.micro_batch_size=2", "generation.max_new_tokens=16384", f"{TENSOR_PARALLEL}=2"]
    search = open_search(tmp_path, MODELS["gpt-oss-20b"], "grpo", *words)
    small = NODE._replace(host_bytes=48 * GIB)
    for node, is_offloaded in ((NODE, True), (small, False)):
        choice = choose(search.workload, search.config, search.config, node, tmp_path)
        assert ("offload" in choice.arguments) == is_offloaded


def test_generate_and_evaluate_split_a_policy_that_fills_a_gpu(tmp_path, monkeypatch):
    model = schema.ReadModelConfig(path=str(write_model(tmp_path, copy.deepcopy(WIDE))), dtype="bf16")
    gpus = Ranks(0, 2, 0, torch.device("cuda"))
    for module in (tensor_parallel, fit, policy_loader):
        monkeypatch.setattr(module, "gather_objects", lambda value: [value] * 2)
    monkeypatch.setattr(fit, "broadcast_object", lambda value: value)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
    sampling = schema.WritingConfig(engine="vllm", max_new_tokens=2000)
    for gib, is_sharded in ((24, True), (80, False)):
        monkeypatch.setattr(torch.cuda, "mem_get_info", mock.Mock(return_value=(0, gib * GIB)))
        assert plan_generation(model, sampling, 2048, gpus, False, 1000).vllm.tensor_parallel == 2
        assert PolicyLoader(model, "none", sampling, gpus).is_sharded == is_sharded
    fixed = replace(sampling, vllm=VllmConfig(tensor_parallel=1))
    assert plan_generation(model, fixed, 2048, gpus, False, 1000) == fixed


def start_simulated_run(folder):
    """Return the plan, the size of a group of ranks, and the arguments of its vLLM."""
    simulated_gpu.install_shapes(8, 79 * GIB, 80 * GIB)
    planned = {}
    words = [*write_inputs(folder, WIDE, "grpo"), *QUICK, simulated_runs.UNCOMPILED]
    words += ["deepspeed=zero3", "ppo.frozen=offload", f"{OFFLOAD_TRAINER}=false"]  # which would take real memory
    with (
        simulated_runs.without_values(),
        simulated_runs.noting_plan(planned),
        mock.patch("rlhf_cli.training.rl.startup.try_largest_pass"),
        mock.patch("rlhf_cli.rollout.vllm.client.VllmProcess") as process,
        suppress(simulated_runs.Finished),
    ):
        process.return_value.call.side_effect = simulated_runs.Finished
        simulated_runs.run_stage("grpo", Ranks(0, 8, 0, simulated_gpu.GPU), f"{folder}/run", words)
    return planned, process.call_args.args[2], process.return_value.call.call_args.kwargs


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.exhaustive
def test_vllm_starts_as_planned(tmp_path):
    with ProcessPoolExecutor(1, fork_context()) as pool:
        planned, group_size, arguments = pool.submit(start_simulated_run, tmp_path).result()
    assert f"{TENSOR_PARALLEL}={group_size}" in planned["options"]
    assert arguments["tensor_parallel_size"] == group_size > 1
    assert arguments["gpu_memory_utilization"] * 80 * GIB == pytest.approx(planned["vLLM's share"], rel=0.1)
