"""The memory options that a plan chooses, and that runs train alike with any choice."""

import copy
import math
import re
from itertools import pairwise, product
from unittest import mock

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

from rlhf_cli.common.files import write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import GENERATION, PHASE, REFERENCE, SCORING, TRAINING, VLLM
from rlhf_cli.errors import ConfigError, ModelError, RunFailed
from rlhf_cli.launch import agent
from rlhf_cli.models.heads.reward_head import reward_config
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.models.trainable import find_blocks
from rlhf_cli.options.schema import SftConfig, to_dict
from rlhf_cli.store.upgrade import with_newer_options
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.choice import check, choose
from rlhf_cli.training.plan.overrides import memory_options, with_micro_batch, with_overrides
from rlhf_cli.training.plan.rl.sources import check_lengths
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.plan.search import Hardware
from rlhf_cli.training.plan.supervised import dry_run
from rlhf_cli.training.rl.micro_batches import Batching, plan_padded
from rlhf_cli.training.run.out_of_memory import MAX_RESTARTS, record_failure
from tests.support.dist_cases import rows, token_loss_sum
from tests.support.dry_run_inputs import BUNDLE, adapter_only, write_model
from tests.support.families import family_model
from tests.support.family_runs import ZERO3, FamilyRuns, logged, run_words
from tests.support.gradient_cases import assert_same_gradients
from tests.support.simulated_runs import GIB, LLAMA3_1_8B, USABLE


@pytest.fixture(scope="module")
def plan_8b(tmp_path_factory):
    """The choice for an RL command with an 8B policy and reward model, on 8 GPUs of a size in GiB."""
    folder = tmp_path_factory.mktemp("8b")
    policy = write_model(folder / "policy", copy.deepcopy(LLAMA3_1_8B))
    reward = write_model(folder / "reward", reward_config(LLAMA3_1_8B, None), "ForSequenceClassification")
    usual = [f"model.path={policy}", f"reward.sources=[{{path: {reward}}}]", "data.path=x"]
    usual += ["data.max_prompt_length=1024", "generation.max_new_tokens=128"]
    workloads = {}

    def plan(command, gib, host_gib=math.inf, run_dir=None):
        stage, *words = command.split()
        requested = compose_stage(stage, [*usual, *words]).config
        config = with_micro_batch(requested, 8)
        key = (stage, config.generation.max_new_tokens, repr(config.reward.sources), repr(config.model.trainable))
        if key not in workloads:
            workloads[key] = RlWorkload(config, BUNDLE, 1024, 8, for_gpu=True)
        return choose(workloads[key], config, requested, Hardware(USABLE[gib], host_gib * GIB), run_dir)

    return plan


def peak(choice, phase=None):
    return max(sum(sizes.values()) for name, sizes in choice.plan.needs.phases.items() if phase in (None, name))


@pytest.mark.parametrize("command", ["ppo", "raft", "grpo generation.max_new_tokens=2048"])
@pytest.mark.exhaustive_cases("raft", "grpo*")
def test_an_8b_model_fits_without_options_and_offloads_only_on_small_gpus(plan_8b, command):
    for gib in (80, 40):
        choice = plan_8b(command, gib)
        assert peak(choice) < 0.9 * USABLE[gib]
        assert ("offload" in choice.arguments) == (gib == 40)


def test_no_plan_on_a_grid_is_faster(plan_8b):
    choice = plan_8b("ppo ppo.num_mini_batches=1", 80)  # 16 rows per rank and step
    grid = {
        "deepspeed": ["zero2", "zero3"],
        "ppo.frozen": ["auto", "shard"],
        "model.gradient_checkpointing": [0, 0.25, 0.5, 0.75, 1],
        "train.micro_batch_tokens": [1152 * rows for rows in (1, 2, 4, 8, 16)],
    }
    times = []
    for values in product(*grid.values()):
        config = with_overrides(choice.search.config, dict(zip(grid, values, strict=True)))
        needs = choice.search.workload.needs(config, USABLE[80])
        if max(map(fit.with_margin, needs.phases.values())) <= fit.usable_bytes(USABLE[80]):
            times.append(needs.seconds)
    assert choice.plan.needs.seconds <= min(times)
    assert choice.options["train.micro_batch_tokens"] >= 8 * 1152, "it recomputes instead of taking many small passes"


def test_values_that_are_set_are_not_chosen_even_if_nothing_fits(plan_8b):
    fixed = "ppo.frozen=keep train.micro_batch_size=8 reward.batch_size=16 model.gradient_checkpointing=false"
    for group in ("deepspeed=zero2", "deepspeed.json.zero_optimization.stage=2"):
        assert plan_8b(f"ppo {fixed} model.tiled_mlp=false {group}", 40).options == {}


def test_the_users_own_deepspeed_settings_join_the_chosen_group(plan_8b):
    choice = plan_8b("ppo deepspeed.json.zero_optimization.overlap_comm=false", 40)
    pasted = compose_stage("ppo", [*choice.arguments.split(), "deepspeed.json.zero_optimization.overlap_comm=false"])
    assert with_overrides(choice.search.config, choice.overrides).deepspeed == pasted.config.deepspeed
    assert not pasted.problems


@pytest.mark.exhaustive
def test_offloading_needs_enough_cpu_memory(plan_8b):
    choice = plan_8b("ppo", 40, host_gib=8)
    assert choice.plan.needs.host <= 8 * GIB
    with pytest.raises(ConfigError, match=r"only 8\.0 GiB"):
        check(choice, compose_stage("ppo", []).config)


@pytest.mark.exhaustive
def test_each_failure_frees_memory_until_no_plan_is_left(plan_8b, tmp_path):
    peaks = []

    def fail_repeatedly():
        for _ in range(MAX_RESTARTS + 2):
            choice = plan_8b("raft", 80, run_dir=tmp_path)
            peaks.append(peak(choice, "training") / GIB)
            record_failure(tmp_path, choice.failures, torch.OutOfMemoryError(), rank=0)

    with pytest.raises(RunFailed, match="lora=r16"):
        fail_repeatedly()
    assert len(peaks) == MAX_RESTARTS + 1
    assert all(after < before - 4 for before, after in pairwise(peaks))
    assert peaks[-1] < 10, "the last attempt is the smallest plan"
    assert not plan_8b("raft", 40, run_dir=tmp_path).failures.phases, "other GPUs choose again"
    assert not plan_8b("raft deepspeed=zero3", 80, run_dir=tmp_path).failures.phases


def fail_in(phases, choice, run_dir):
    """Store that the run has failed in these further phases."""
    *earlier, last = phases
    error = torch.OutOfMemoryError()
    setattr(error, PHASE, last)
    record_failure(run_dir, choice.failures._replace(phases=choice.failures.phases + earlier), error, rank=0)


@pytest.mark.parametrize(
    ("command", "phase", "option"),
    [
        ("ppo", GENERATION, "generation.batch_size"),
        ("grpo ppo.lag=1", GENERATION, "generation.batch_size"),
        ("ppo", SCORING, "reward.batch_size"),
        ("ppo", REFERENCE, "train.micro_batch_tokens"),
    ],
)
@pytest.mark.exhaustive_cases("grpo*", "ppo-scoring-*")
def test_a_failure_outside_of_training_only_halves_its_batch(plan_8b, tmp_path, command, phase, option):
    before = plan_8b(command, 80, run_dir=tmp_path)
    fail_in([phase], before, tmp_path)
    after = plan_8b(command, 80, run_dir=tmp_path)
    size = before.options[option] if phase == REFERENCE else before.plan.needs.batches[phase][1]
    assert after.options[option] == size // 2
    assert "offload" not in after.arguments
    assert after.plan.needs.seconds < 2 * before.plan.needs.seconds


@pytest.mark.parametrize(("memory", "num_starts"), [("auto", 2), ("auto", 5), ("0.3", 2)])
@pytest.mark.exhaustive_cases("auto-5")
def test_each_failure_of_vllm_leaves_more_of_the_gpu_unused(plan_8b, tmp_path, memory, num_starts):
    used = []
    for _ in range(num_starts):
        choice = plan_8b(f"grpo generation.engine=vllm generation.vllm.memory={memory}", 80, run_dir=tmp_path)
        config = with_overrides(choice.search.config, choice.overrides)
        estimate = choice.search.workload.estimate(config, USABLE[80])
        assert estimate.vllm_problem() is None
        used.append(estimate.total("generate") / USABLE[80])
        fail_in([VLLM], choice, tmp_path)
    assert all(after < before - 0.075 for before, after in pairwise(used)), used


@pytest.mark.exhaustive
def test_each_phase_has_its_own_restarts(plan_8b, tmp_path):
    phases = [GENERATION] * 4 + [SCORING] * 3 + [TRAINING]
    fail_in(phases, plan_8b("raft", 80, run_dir=tmp_path), tmp_path)
    choice = plan_8b("raft", 80, run_dir=tmp_path)
    assert choice.options["reward.batch_size"] == 16 // 2**3
    assert agent.MAX_RESTARTS > 7 * (MAX_RESTARTS + 1), "seven phases"


@pytest.mark.parametrize(
    ("command", "gib"), [("ppo ppo.ptx.coef=0.1 ppo.ptx.data.path=x ppo.ptx.data.max_length=8192", 80), ("raft", 40)]
)
@pytest.mark.exhaustive_cases("raft*")
def test_a_pasted_plan_gives_the_same_passes(plan_8b, command, gib):
    chosen = plan_8b(command, gib)
    pasted = plan_8b(f"{command} {chosen.arguments}", gib)
    first, second = (with_overrides(choice.search.config, choice.overrides) for choice in (chosen, pasted))
    assert first == second
    assert chosen.passes.budget == pasted.passes.budget


def test_zero3_needs_cpu_memory_for_a_base_that_an_adapter_is_merged_into(tmp_path):
    adapter = adapter_only(tmp_path / "adapter", write_model(tmp_path / "base", LlamaConfig(pad_token_id=0)))
    settings = adapter / "adapter_config.json"
    settings.write_text(settings.read_text().replace("SEQ_CLS", "CAUSAL_LM"))
    save_file({}, adapter / "adapter_model.safetensors")
    words = [f"model.path={adapter}", "reward.sources=[{type: rouge}]", "data.path=x", "data.max_prompt_length=256"]
    config = with_micro_batch(compose_stage("grpo", [*words, "generation.max_new_tokens=128"]).config, 8)
    workload = RlWorkload(config, BUNDLE, 256, 8, for_gpu=True)
    hosts = [workload.needs(with_overrides(config, {"deepspeed": name}), 80 * GIB).host for name in ("zero2", "zero3")]
    assert hosts[1] - hosts[0] == pytest.approx(2 * 6_738_415_616, rel=1e-6), "LLaMA-7B in bf16"


@pytest.mark.parametrize("quantized", ["policy", "critic"])
def test_zero3_needs_cpu_memory_for_a_model_that_is_dequantized(quantized, tmp_path):
    words = ["reward.sources=[{type: rouge}]", "data.path=x", "data.max_prompt_length=256"]
    for name, key in {"policy": "model.path", "critic": "ppo.critic"}.items():
        settings = {"quantization_config": {"quant_method": "fp8"}} if name == quantized else {}
        words.append(f"{key}={write_model(tmp_path / name, LlamaConfig(pad_token_id=0, **settings))}")
    config = with_micro_batch(compose_stage("ppo", [*words, "generation.max_new_tokens=128"]).config, 8)
    workload = RlWorkload(config, BUNDLE, 256, 8, for_gpu=True)
    hosts = [workload.needs(with_overrides(config, {"deepspeed": name}), 80 * GIB).host for name in ("zero2", "zero3")]
    head = 4096 * 32000 if quantized == "critic" else 0
    assert hosts[1] - hosts[0] == pytest.approx(2 * (6_738_415_616 - head), rel=1e-6), "LLaMA-7B in bf16"


@pytest.mark.exhaustive
def test_a_critic_is_estimated_without_the_patterns_of_the_policys_head(plan_8b):
    assert plan_8b("ppo model.trainable.mode=patterns model.trainable.patterns=[lm_head,norm]", 80).search.can_fit()


def test_only_a_model_of_unknown_structure_runs_without_a_plan(ranks):
    config = LlamaConfig(num_hidden_layers=2, hidden_size=64)
    shell = meta_model(config)
    del shell.model.layers[0]
    assert fit.plan_on_main(lambda: find_blocks(shell), ranks) is None
    assert fit.plan_on_main(lambda: meta_model(config, attn_implementation="unknown"), ranks) is None
    too_long = compose_stage("grpo", ["data.max_prompt_length=100", "generation.max_new_tokens=100"]).config
    with pytest.raises(ModelError, match=r"generation\.max_new_tokens"):
        fit.plan_on_main(lambda: check_lengths(too_long, config, 128), ranks)


def test_a_batch_size_that_affects_the_result_is_never_changed():
    def options(*words):
        return memory_options(compose_stage("grpo", ["reward.sources=[{path: rm}]", *words]).config)

    assert options("generation.batch_size=8").keys() >= {"generation.batch_size", "reward.batch_size"}
    assert "generation.batch_size" not in options("generation.batch_size=8", "ppo.lag=1")
    assert "reward.batch_size" not in options("reward.sources=[{path: rm}, {type: http, url: 'http://127.0.0.1'}]")


def test_a_large_budget_does_not_pad_short_responses_to_the_longest():
    lengths = np.array([1000] + [10] * 31)
    (passes,) = plan_padded(lengths, list(range(32)), Batching(8, TokenBudget(32_000, pass_tokens=100)), 1)
    assert sorted(map(len, passes)) == [1, 31]


@pytest.fixture
def planned(tmp_path, monkeypatch, capsys):
    """The dry run of the packed 8B recipe on GPUs of a size in GiB."""
    write_rows(tmp_path / "rows.jsonl", [{"text": "a" * 1000}] * 4 + [{"text": "a" * 4000}])
    words = ["conf=llama3_8b", f"model.path={write_model(tmp_path / 'model', LLAMA3_1_8B)}", "data.template=none"]
    words += [f"data.path={tmp_path / 'rows.jsonl'}", f"data.cache_dir={tmp_path / 'cache'}"]

    def run(gib, *more):
        monkeypatch.setattr(fit, "gpu_bytes", lambda: gib * GIB)
        dry_run(compose_stage("sft", [*words, "data.validation_split_percentage=0", *more]).config, 8)
        return capsys.readouterr().out

    return run


def test_a_supervised_plan_counts_the_cpu_memory_of_a_dequantized_model(planned, tmp_path):
    config = copy.deepcopy(LLAMA3_1_8B)
    config.quantization_config = {"quant_method": "fp8"}
    write_model(tmp_path / "model", config)
    assert "14.96 GiB per rank while" in planned(80, "deepspeed=zero3"), "8.03e9 weights in bf16"
    assert "per rank while" not in planned(80, "deepspeed=zero2")


def number(pattern, shown):
    return float(re.search(pattern, shown)[1])


def test_the_choice_fills_the_gpu(planned):
    large = planned(80)
    assert number(r"checkpointing=([\d.]+)", large.replace("=false", "=0")) < 0.25
    assert number(r"micro_batch_tokens=(\d+)", large) > 4096
    assert 60 < number(r"memory per rank\D*([\d.]+)", large) < 70
    small = planned(40)
    assert number(r"checkpointing=([\d.]+)", small.replace("=true", "=1")) > 0.5
    assert 30 < number(r"memory per rank\D*([\d.]+)", small) < 35


def test_explicit_values_are_kept(planned):
    shown = planned(80, "train.micro_batch_size=2")
    assert "128 rows per step = 2 sequences x 8 ranks" in shown
    assert 0 < number(r"checkpointing=([\d.]+)", shown) < 0.5
    shown = planned(80, "train.micro_batch_tokens=9000", "model.gradient_checkpointing=true")
    assert re.search(r"at most\W+9,000\W+tokens", shown)
    assert "chosen for GPUs" not in shown


def test_older_runs_keep_their_micro_batches():
    stored = to_dict(SftConfig())
    del stored["train"]["micro_batch_tokens"]
    assert with_newer_options(SftConfig, stored)["train"]["micro_batch_tokens"] is None


@pytest.mark.parametrize("name", ["llama", "gemma4", "qwen3_moe", "lfm2"])
def test_only_the_first_blocks_are_recomputed(name):
    model = family_model(name, use_cache=False).train()
    enable_gradient_checkpointing(model, 0.5)
    blocks = find_blocks(model)
    calls = []
    for index, block in enumerate(blocks):
        norm = next(child for child in block.children() if "Norm" in type(child).__name__)
        norm.register_forward_pre_hook(lambda *_, index=index: calls.append(index))
    loss = token_loss_sum(model, rows(0)[:2])
    calls.clear()
    loss.backward()
    assert sorted(calls) == list(range((len(blocks) + 1) // 2))
    reference = family_model(name, use_cache=False).train()
    token_loss_sum(reference, rows(0)[:2]).backward()
    found, expected = ({n: p.grad for n, p in m.named_parameters() if p.grad is not None} for m in (model, reference))
    assert_same_gradients(found, expected)


def count_passes(ranks, **arguments):
    with mock.patch.object(Engine, "backward", autospec=True, side_effect=Engine.backward) as backward:
        run_words(ranks, **arguments)
    return backward.call_count


@pytest.mark.distributed
@pytest.mark.parametrize(("stage", "words"), [("sft", ["data.packing=true"]), ("dpo", [])])
@pytest.mark.exhaustive_cases("dpo-*")
def test_runs_train_alike_with_any_budget(tmp_path, run_on_ranks, stage, words):
    runs = FamilyRuns("llama", tmp_path, run_on_ranks)
    budget = runs.words(stage, *words, *ZERO3, "train.micro_batch_tokens=1", "model.gradient_checkpointing=0.5")
    counts = run_on_ranks(2, f"{__name__}:count_passes", stage=stage, run_dir=str(tmp_path / "budget"), words=budget)
    assert counts == [4, 4], "two steps of two passes, where train.micro_batch_size=2 makes one"
    usual = runs.run("usual", stage, *words)
    for name in ("loss", "grad_norm", "eval_loss"):
        assert logged(tmp_path / "budget", name) == pytest.approx(logged(usual, name), rel=1e-4, abs=1e-6)
