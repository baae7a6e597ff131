"""Plans that cannot fit on the GPUs are rejected with what to change; those of the large recipes fit as planned."""

import copy
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.ranks import Ranks, out_of_memory
from rlhf_cli.errors import ConfigError
from rlhf_cli.models.memory.estimate import TrainingMemory, cache_bytes
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, ModelConfig, ReadModelConfig, WritingConfig
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.rollout.vllm.memory import VllmNeeds, gpu_arguments
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.inference import PolicyPlan
from rlhf_cli.training.plan.rl.workload import RlWorkload
from tests.support import simulated_plans
from tests.support.dry_run_inputs import BUNDLE, write_model
from tests.support.families import FAMILIES, family_config, family_model
from tests.support.ranks import fork_context
from tests.support.simulated_runs import (
    GIB,
    LLAMA3_1_8B,
    LLAMA3_70B,
    QWEN3_8B,
    QWEN3_32B,
    RECIPES,
    UNCOMPILED,
    USABLE,
    VARIANTS,
    simulate,
)


def check(folder, model, recipe, gpu, *words):
    """The warnings of a GRPO recipe on 8 GPUs of this size."""
    given = [f"conf={recipe}", f"model.path={write_model(folder, model)}", "data.path=x", *words]
    notices.install(notices.Handler())
    config = compose_stage("grpo", given).config
    needs = RlWorkload(config, BUNDLE, 1024, 8, for_gpu=True).needs(config, USABLE[gpu])
    fit.check_fit(needs.phases, USABLE[gpu], config, lambda: None, needs.problem)
    return [notice.message for notice in notices.handler.notices]


@pytest.mark.parametrize(
    ("model", "recipe", "gpu", "words", "key", "advice"),
    [
        (
            QWEN3_8B,
            "qwen3_8b_lora",
            40,
            ["generation.vllm.memory=0.4", "generation.vllm.tensor_parallel=1"],
            "generation.vllm.memory",
            "auto",
        ),
        (
            QWEN3_8B,
            "qwen3_8b",
            80,
            ["generation.vllm.offload_trainer=false", "generation.vllm.memory=0.7"],
            "generation.vllm.memory",
            "auto",
        ),
        (
            QWEN3_32B,
            "qwen3_32b_lora",
            80,
            ["generation.vllm.tensor_parallel=1"],
            "generation.vllm.tensor_parallel",
            "more GPUs",
        ),
        (
            QWEN3_32B,
            "qwen3_32b_lora",
            80,
            ["generation.vllm.tensor_parallel=3"],
            "generation.vllm.tensor_parallel",
            "does not divide",
        ),
        (QWEN3_32B, "qwen3_8b", 80, [], "deepspeed", "deepspeed=zero3, lora=r16"),
        (
            QWEN3_32B,
            "qwen3_8b_lora",
            40,
            ["generation.engine=own", "ppo.importance_cap=null"],
            "deepspeed",
            "generation.engine=vllm",
        ),
    ],
)
@pytest.mark.exhaustive_cases("model1-*", "model3-*")
def test_a_plan_that_cannot_fit_is_rejected(tmp_path, model, recipe, gpu, words, key, advice):
    with pytest.raises(ConfigError) as raised:
        check(tmp_path, model, recipe, gpu, *words)
    (problem,) = raised.value.problems
    assert problem.key == key
    assert advice in problem.message


def test_a_plan_that_fits_only_with_short_responses_gets_a_warning(tmp_path):
    assert check(tmp_path, QWEN3_8B, "qwen3_8b_lora", 40) == []
    (warning,) = check(tmp_path, QWEN3_8B, "qwen3_8b_lora", 40, "model.gradient_checkpointing=false")
    assert "model.gradient_checkpointing=true" in warning


def test_a_70b_generates_only_with_tensor_parallelism(tmp_path):
    model = ReadModelConfig(path=str(write_model(tmp_path, LLAMA3_70B)))

    def plan(**generation):
        return PolicyPlan(model, WritingConfig(**generation), 2048, 8, for_gpu=True)

    plan(engine="vllm", vllm=VllmConfig(tensor_parallel=2)).check_fit(80 * GIB)
    for engine in ("own", "vllm"):
        with pytest.raises(ConfigError, match=r"generation\.vllm\.tensor_parallel"):
            plan(engine=engine).check_fit(80 * GIB)


def test_a_gpu_that_is_too_full_for_vllm_counts_as_out_of_memory():
    with (
        mock.patch("torch.cuda.mem_get_info", return_value=(20 * GIB, 80 * GIB)),
        mock.patch("rlhf_cli.rollout.vllm.memory.gather_objects", lambda value: [value]),
        pytest.raises(ConfigError, match=r"generation\.vllm\.tensor_parallel") as raised,
    ):
        gpu_arguments(VllmConfig(), QWEN3_8B, torch.bfloat16, 1000, 8, Ranks(0, 1, 0, torch.device("cuda")))
    assert out_of_memory(raised.value)


def test_vllms_share_by_hand():
    needs = VllmNeeds(VllmConfig(tensor_parallel=2), QWEN3_8B, torch.bfloat16, 1000)
    assert needs.weights == 8_190_735_360, "the published number of parameters, two bytes each, on two GPUs"
    assert needs.sequence == 1000 * 144 * 1024 // 2
    assert needs.share(free=50 * GIB, total=80 * GIB) == pytest.approx(50 / 80 - 0.1, abs=0.001)


@pytest.mark.parametrize("name", FAMILIES)
def test_every_family_can_be_estimated(name):
    config = family_config(name)
    config.architectures = [FAMILIES[name].architecture]
    training = TrainingMemory(config, ModelConfig(), LoraConfig(), DeepspeedConfig(), torch.float32, 1, 32, True)
    found = training.estimate(1, 0.0)
    assert found.total_params == sum(parameter.numel() for parameter in family_model(name).parameters())
    assert 0 < VllmNeeds(VllmConfig(), config, torch.float32, 32).weights < 2 * 4 * found.total_params


@pytest.mark.parametrize("name", ["llama", "qwen3_moe", "qwen3_5", "lfm2"])
@torch.no_grad()
def test_the_cache_grows_as_transformers_does(name):
    model = family_model(name)

    def measured(length):
        cache = model(input_ids=torch.full((1, length), 5), use_cache=True).past_key_values
        return sum(2 * layer.keys.nbytes for layer in cache.layers if getattr(layer, "keys", None) is not None)

    planned = [cache_bytes(model.config, torch.float32, 1, length) for length in (4, 9)]
    assert planned[1] - planned[0] == measured(9) - measured(4)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("recipe", "num_blocks", "overrides"),
    [
        ("grpo/qwen3_8b", 4, ("train.micro_batch_size=2",)),  # with larger passes, the plan overestimates scoring
        ("dpo/llama3_70b_lora", 4, ("model.gradient_checkpointing=0.5",)),
        ("sft/qwen3_30b_a3b_lora", 2, ("model.gradient_checkpointing=true", "lora.factored_experts=false")),
        ("sft/qwen3_30b_a3b_lora", 2, VARIANTS["sft/qwen3_30b_a3b_lora"][0]),
        ("sft/llama3_8b_128k", 2, (*VARIANTS["sft/llama3_8b_128k"][0], "model.gradient_checkpointing=true")),
    ],
)
@pytest.mark.exhaustive_cases("dpo/*", "sft/*")
def test_each_phase_takes_what_the_dry_run_says(recipe, num_blocks, overrides):
    """With the first blocks; `python -m tests.support.simulated_runs` runs all of them."""
    model, size = RECIPES[recipe]
    model = copy.deepcopy(model)
    model.num_hidden_layers = num_blocks
    if hasattr(model, "layer_types"):
        model.layer_types = model.layer_types[:num_blocks]
    with ProcessPoolExecutor(1, fork_context()) as pool:
        phases = pool.submit(simulate, recipe, model, USABLE[size], (*overrides, UNCOMPILED)).result()
    assert len(phases) >= (2 if recipe.startswith("sft") else 3)
    for name, (simulated, planned) in phases.items():
        assert name == "load" or planned == pytest.approx(simulated, rel=0.1), name


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(("gib", "group"), [(24, "zero2"), (20, "zero3_offload")])
@pytest.mark.exhaustive_cases("24-*")
def test_ppo_stays_within_the_gpu_that_it_was_planned_for(gib, group):
    """With two blocks; `python -m tests.support.simulated_plans` runs all of them, in every stage."""
    model = copy.deepcopy(LLAMA3_1_8B)
    model.num_hidden_layers = 2
    overrides = [f"deepspeed={group}", "ppo.num_mini_batches=1"]  # so that a step has enough rows to fill the GPU
    with ProcessPoolExecutor(1, fork_context()) as pool:
        planned, peaks = pool.submit(simulated_plans.simulate, "ppo", gib * GIB, 128, model, *overrides).result()
    assert peaks["train"] < planned["train"] + 2 * GIB
    assert 0.7 * gib < max(peaks.values()) / GIB < gib - 1
    assert peaks["train"] <= 1.01 * peaks["trial"], "the trial is the largest pass, and scoring leaves nothing behind"
