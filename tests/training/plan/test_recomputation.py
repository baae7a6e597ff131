"""Passes that recompute fewer blocks than the largest one stay within its memory."""

import copy
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

import pytest
import torch
from transformers import LlamaConfig

from rlhf_cli.common.files import write_json
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.ranks import TRAINING, TRIAL
from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, ModelConfig
from rlhf_cli.store.layout import OUT_OF_MEMORY
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.choice import choose
from rlhf_cli.training.plan.overrides import with_micro_batch, with_overrides
from rlhf_cli.training.plan.recomputation import LargestPass, plan_recomputation
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.plan.search import Hardware
from rlhf_cli.training.rl import startup
from rlhf_cli.training.run.model import trial
from rlhf_cli.training.run.out_of_memory import read_failures
from rlhf_cli.training.supervised import train as supervised
from tests.support import simulated_plans
from tests.support.dry_run_inputs import BUNDLE, write_model
from tests.support.ranks import fork_context
from tests.support.simulated_gpu import held
from tests.support.simulated_runs import GIB, LLAMA3_1_8B, USABLE, Finished


def largest_pass(num_blocks):
    """Of 8,192 tokens, with a head that takes next to nothing."""
    config = LlamaConfig(hidden_size=4096, num_hidden_layers=num_blocks, vocab_size=8)
    settings = (ModelConfig(), LoraConfig(), DeepspeedConfig(), torch.bfloat16)
    return LargestPass(TrainingMemory(config, *settings, world_size=8, length=1024, on_cpu=False), 8, 1024)


def test_half_the_tokens_keep_about_twice_the_blocks():
    planned = plan_recomputation([largest_pass(32)], 24 / 32, 32)
    kept = [32 - 32 * planned.fraction_for(tokens) for tokens in (1, 2048, 4096, 8192, 50_000)]
    assert kept == pytest.approx([32, 32, 18, 8, 8], abs=1)
    assert kept[3:] == [8, 8]


def test_the_limits_hold_for_all_trained_models():
    models = [largest_pass(5), largest_pass(32)]
    both, *own = (plan_recomputation(passes, 1.0, 32).limits for passes in (models, models[:1], models[1:]))
    assert both == tuple(map(min, *own, strict=True))
    assert both != own[0]


def plan_ppo(folder, gib, *words, failed=()):
    """Return the choice for an 8B model on 8 GPUs, after its runs have run out of memory in these phases."""
    usual = [f"model.path={write_model(folder / 'model', copy.deepcopy(LLAMA3_1_8B))}", "data.path=x"]
    usual += ["reward.sources=[{type: rouge}]", "data.max_prompt_length=1024", "generation.max_new_tokens=8192"]
    requested = compose_stage("ppo", [*usual, *words]).config
    config = with_micro_batch(requested, 8)
    conditions = read_failures(None, requested, 8, USABLE[gib]).conditions
    write_json(folder / OUT_OF_MEMORY, {"version": 1, "conditions": conditions, "phases": list(failed)})
    return choose(RlWorkload(config, BUNDLE, 1024, 8, for_gpu=True), config, requested, Hardware(USABLE[gib]), folder)


def recomputation_of(choice):
    return choice.passes.recomputation


@pytest.mark.parametrize(("value", "is_by_pass"), [("null", True), ("auto", True), ("true", False), ("0.5", False)])
@pytest.mark.exhaustive_cases("null-*", "true-*")
def test_only_a_chosen_value_varies_by_pass(tmp_path, value, is_by_pass):
    choice = plan_ppo(tmp_path, 80, f"model.gradient_checkpointing={value}")
    planned = recomputation_of(choice)
    assert (planned is not None) == is_by_pass
    assert ("shorter passes" in choice.line.reason) == is_by_pass
    if is_by_pass:
        assert planned.fraction_for(600) == 0 < planned.fraction_for(9216)


@pytest.mark.exhaustive
def test_short_passes_fit_the_gpu_even_if_the_largest_does_not(tmp_path):
    """Such a run only warns, because its responses may never get that long."""
    choice = plan_ppo(tmp_path, 40, "generation.max_new_tokens=16384", "train.micro_batch_size=8")
    phase = choice.plan.needs.phases[TRAINING]
    assert sum(phase.values()) > USABLE[40]
    config = with_overrides(choice.search.config, choice.overrides)
    memory, _, length = choice.search.workload.largest_passes(config)[0]
    limits = recomputation_of(choice).limits
    assert limits
    for tokens, fraction in limits:
        sizes = memory.estimate(tokens / length, fraction).device
        assert fit.with_margin(phase | {name: sizes[name] for name in ("activations", "head")}) <= 0.9 * USABLE[40]


@pytest.mark.parametrize("phase", [TRAINING, TRIAL])
@pytest.mark.exhaustive_cases("training")
def test_the_last_plan_recomputes_alike_in_every_pass(tmp_path, phase):
    fixed = ["train.micro_batch_size=8", "deepspeed=zero3", "model.tiled_mlp=true", "ppo.frozen=offload"]
    fixed += ["lora=r16", "generation.max_new_tokens=16384"]
    first, second = (plan_ppo(tmp_path, 40, *fixed, failed=[phase] * count) for count in range(2))
    assert first.options == second.options
    assert recomputation_of(first) is not None
    assert recomputation_of(second) is None
    assert not second.has_failed_trial


def simulate_passes(stage, gib, *overrides):
    """Return the planned bytes, the trial's peak, and by their tokens the peaks of passes at each limit."""
    peaks = {}

    def measure(engines, size, run, per_token):
        trial.try_largest_pass(engines, size, run, per_token)
        peaks["trial"] = held.peak
        num_rows, length = size
        limits = engines[0].recomputation.planned.limits
        for num_tokens in (1, *(limit.tokens for limit in limits), round(num_rows * length)):
            held.peak = held.now
            for _ in range(2):  # with the summed gradients, and with prefetching
                output = trial._summed_output(engines[0], trial._shape_of(num_tokens / length, length), per_token)
                engines[0].backward(output)
            peaks[num_tokens] = held.peak
            zero_state.step_without_update(engines[0])
        raise Finished

    model = copy.deepcopy(LLAMA3_1_8B)
    model.num_hidden_layers = 4
    with mock.patch.object(supervised if stage == "sft" else startup, "try_largest_pass", measure):
        planned, _ = simulated_plans.simulate(stage, gib * GIB, 7000, model, *overrides)
    return planned["train, with its margin"], peaks.pop("trial"), peaks


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("stage", "gib", "overrides"),
    [
        ("sft", 24, ["deepspeed=zero2", "train.micro_batch_tokens=32000", "data.max_length=8192"]),
        ("ppo", 32, ["deepspeed=zero3", "train.micro_batch_tokens=32000"]),
    ],
)
@pytest.mark.exhaustive_cases("ppo-*")
def test_simulated_passes_of_every_length_stay_within_the_plan(stage, gib, overrides):
    with ProcessPoolExecutor(1, fork_context()) as pool:
        planned, of_trial, peaks = pool.submit(
            simulate_passes, stage, gib, "model.tiled_mlp=false", *overrides
        ).result()
    assert len(peaks) >= 4
    assert max(peaks.values()) <= planned
    assert min(list(peaks.values())[1:]) > 0.85 * planned, "a pass recomputes no more than it must"
    assert max(peaks.values()) <= 1.02 * of_trial
