"""The runs of `rlhf check-gpu`, each of which exercises another way of using the GPUs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.gpu_check import chain_checks, checks
from rlhf_cli.commands.gpu_check.checks import Check, has_gradients
from rlhf_cli.commands.gpu_check.inputs import LONG_PROMPT, LONG_ROW, PACKED_DOCUMENTS, SHORT_RESPONSE
from rlhf_cli.commands.gpu_check.sizes import SIZES, Size
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.training.run.commands import as_value

COMMON = ["data.template=none", "optim.lr=1e-4", "logging.tensorboard=false", "launch.launcher=local"]
COMMON.append("resume=keep")  # a run that fails with its result is still checked, and the report repeats the reason
# A run chooses the memory options that are unset. Runs that are compared or predicted start from these instead.
FIXED_MEMORY = ["deepspeed=zero2", "model.gradient_checkpointing=false", "model.tiled_mlp=false"]
VLLM = "generation.engine=vllm"
ZERO3 = "deepspeed=zero3"
CHECKPOINTING = "model.gradient_checkpointing=true"
DENSE_MASK = "model.varlen_attention=false"


class Case(NamedTuple):
    """One run.

    Attributes:
        name: Also its directory.
        baseline: An earlier case that it builds on, or that its checks compare it with.
        is_timed: Report its speed and memory beside the predictions.
        is_stopped: Stop it after its first steps, and resume it.
        is_large: It trains the timed model, so its weights are deleted at once.
        needs_fast_paths: It fails unless it takes a fast path, so fast_paths=false omits it.
    """

    name: str
    stage: str
    overrides: list[str]
    checks: Sequence[Check] = (has_gradients,)
    baseline: str | None = None
    is_timed: bool = False
    is_stopped: bool = False
    is_large: bool = False
    needs_fast_paths: bool = False

    def with_overrides(self, overrides: list[str]) -> Case:
        """Add the user's overrides, which are options of the training stages."""
        return self if self.stage == "merge-lora" else self._replace(overrides=self.overrides + overrides)


def all_cases(folder: Path, size: Size, num_ranks: int, has_vllm: bool, has_nf4: bool = False) -> list[Case]:
    """The cases that this node can run, on the files that `write_inputs` puts into `folder`."""
    return [
        *_chain_cases(folder, size, num_ranks),
        *_timed_cases(folder, size, num_ranks, has_vllm),
        *_gain_cases(folder, size, num_ranks),
        *_supervised_cases(folder, num_ranks, has_nf4),
        *_image_cases(folder, num_ranks),
        *_rl_cases(folder, num_ranks, has_vllm),
    ]


def quick_names(has_vllm: bool) -> list[str]:
    """The cases of --quick, without their baselines: the chain, packed rows under ZeRO-3, and ppo.lag."""
    return ["chain_ppo", "chain_raft", "packed", "tools_lag_vllm" if has_vllm else "lag"]


def select(cases: list[Case], names: Sequence[str]) -> list[Case]:
    """The cases with these names and their baselines; all if there are no names."""
    known = [case.name for case in cases]
    if unknown := [name for name in names if name not in known]:
        raise ConfigError(Problem("cases", f"got {unknown[0]!r}; allowed on this node: {', '.join(known)}"))
    wanted = {*(names or known)}
    for case in reversed(cases):
        if case.name in wanted and case.baseline:
            wanted.add(case.baseline)
    return [case for case in cases if case.name in wanted]


def _chain_cases(folder: Path, size: Size, num_ranks: int) -> list[Case]:
    """The README's five stages on the timed model, with the engine of `size=gpus8` and without any memory option."""
    policy = folder / "chain_sft"
    adapter = folder / chain_checks.REWARD_RUN
    merged = folder / chain_checks.MERGE_RUN

    def training(model: Path, data: str) -> list[str]:
        return [
            *COMMON,
            f"model.path={quoted(model)}",
            f"data.path={quoted(folder / f'chain_{data}.jsonl')}",
            f"data.cache_dir={quoted(folder / 'cache')}",
            "data.validation_split_percentage=10",
            f"optim.lr={0.04 / size.shape['hidden_size']:.1e}",  # the effect of an Adam step grows with the width
        ]

    batch = f"train.global_batch_size={4 * num_ranks}"
    sft = [*training(folder / "models/timed", "demonstrations"), batch, "train.max_steps=6"]
    # Its samples exercise the built-in engine and its CUDA graphs, also if the later stages use vLLM.
    sft += ["generation.num_prompts=4", f"generation.max_new_tokens={SHORT_RESPONSE}"]
    # The best step could be step 0, whose adapter would leave nothing to merge.
    rm = [*training(policy, "pairs"), batch, "train.max_steps=3", "lora=r16", "rm.result=last"]
    rl = [
        *training(policy, "prompts"),
        f"reward.sources=[{{path: {quoted(merged)}}}]",
        f"generation.max_new_tokens={size.response_length // 8}",
        "generation.engine=auto",
        "train.save_every=0",
    ]
    ppo = [*rl, "ppo.num_iterations=2", f"ppo.rollout_batch_size={size.responses // 2 * num_ranks}"]
    ppo.append("ppo.keep_final_state=false")
    raft = [*rl, batch, "raft.num_iterations=2", f"raft.batch_size={4 * num_ranks}"]
    rl_checks = (
        has_gradients,
        checks.engine_agrees,
        chain_checks.evaluates_each_prompt,
        chain_checks.rewards_match_transformers,
        chain_checks.policy_leaves_reference,
    )
    merge = [f"merge.adapter={quoted(adapter)}"]
    return [
        Case(policy.name, "sft", sft, (has_gradients, chain_checks.sft_learns)),
        Case(adapter.name, "rm", rm, (has_gradients, chain_checks.reward_model_ranks), policy.name),
        Case(merged.name, "merge-lora", merge, (chain_checks.merge_keeps_scores,), adapter.name),
        Case("chain_ppo", "ppo", ppo, (*rl_checks, chain_checks.critic_has_gradients), merged.name, is_large=True),
        Case("chain_raft", "raft", raft, (*rl_checks, chain_checks.raft_keeps_the_best), merged.name, is_large=True),
    ]


def _timed_cases(folder: Path, size: Size, num_ranks: int, has_vllm: bool) -> list[Case]:
    common = [CHECKPOINTING, "train.micro_batch_size=4"]
    sft = [
        *_supervised(folder, "timed", "text", size.prompt_length + size.response_length + 1),
        *common,
        f"train.global_batch_size={8 * num_ranks}",
        "train.max_steps=10",
        "train.log_every=5",
    ]
    grpo = [
        *_grpo(folder, "timed", "prompts", 2 * size.prompt_length, size.response_length),
        *common,
        f"ppo.rollout_batch_size={size.responses * num_ranks}",
        "ppo.num_mini_batches=2",
        "ppo.num_iterations=3",
        "ppo.keep_final_state=false",
    ]
    agrees = (has_gradients, checks.engine_agrees)
    cases = [Case("sft_zero3", "sft", [*sft, ZERO3]), Case("grpo_lora", "grpo", [*grpo, "lora=r16"], agrees)]
    if has_vllm:
        offload = [VLLM, "generation.vllm.tensor_parallel=1", "generation.vllm.offload_trainer=true"]
        cases.append(Case("grpo_vllm_offload", "grpo", [*grpo, *offload], agrees))
        if num_ranks % 2 == 0:
            split = [VLLM, "lora=r16", ZERO3, "generation.vllm.tensor_parallel=2"]
            cases.append(Case("grpo_lora_vllm_split", "grpo", [*grpo, *split], agrees))
    return [case._replace(is_timed=True) for case in cases]


def _gain_cases(folder: Path, size: Size, num_ranks: int) -> list[Case]:
    """SFT with all fast paths, and without each. The rate is so low that the runs' metrics cannot drift apart."""
    steps = [ZERO3, "model.gradient_checkpointing=auto", "optim.lr=1e-8", "train.max_steps=6", "train.log_every=3"]
    packed = [
        *_supervised(folder, "timed", "documents", 4 * (size.prompt_length + size.response_length)),
        *steps,
        "data.packing=true",
        f"train.global_batch_size={PACKED_DOCUMENTS * num_ranks}",
    ]
    long = [*_supervised(folder, "timed", "long_text", LONG_ROW + 1), *steps, f"train.global_batch_size={num_ranks}"]

    def without(path: str, baseline: Case, override: str) -> Case:
        same = checks.same_metrics_as(baseline.name, "loss", "grad_norm")
        overrides = [*baseline.overrides, override]
        return Case(f"without_{path}", "sft", overrides, (same, checks.gain_of(baseline.name)), baseline.name)

    fast = Case("fast_paths", "sft", packed)
    cases = [
        fast,
        without("varlen", fast, DENSE_MASK),
        without("compile", fast, "model.compile=false"),
        without("token_budget", fast, "train.micro_batch_size=1"),
        without("partial_recomputation", fast, CHECKPOINTING),
    ]
    if num_ranks > 1:
        overlap = "deepspeed.json.zero_optimization.overlap_comm"
        overlapped = Case("zero2_overlap", "sft", [*_with_layout(packed, "zero2"), f"{overlap}=true"])
        cases += [overlapped, without("overlap", overlapped, f"{overlap}=false")]
    if size != SIZES["tiny"]:  # a CPU would take minutes
        long_rows = Case("long_rows", "sft", long)
        cases += [long_rows, without("cudnn", long_rows, DENSE_MASK)]
    return [case._replace(is_large=True) for case in cases]


def _supervised_cases(folder: Path, num_ranks: int, has_nf4: bool) -> list[Case]:
    batch = [f"train.global_batch_size={4 * num_ranks}", "train.micro_batch_size=2"]
    # Enough steps that the stop arrives before the end.
    dense = [*_supervised(folder, "small", "uneven_text", 63), *batch, ZERO3, "data.packing=true", "train.max_steps=30"]
    moe = [*_supervised(folder, "moe", "uneven_text", 63), *batch, "lora=r16", "train.max_steps=4"]
    dpo = [*_supervised(folder, "small", "pairs", 63), *batch, ZERO3, CHECKPOINTING, "train.max_steps=4"]
    same = (checks.same_as("packed", "loss", "grad_norm"),)
    cases = [Case("packed", "sft", dense), Case("resume", "sft", dense, same, "packed", is_stopped=True)]
    if num_ranks % 2 == 0:
        cases.append(Case("sequence_parallel", "sft", [*dense, "train.sequence_parallel=2"], same, "packed"))
    cases.append(Case("tiled_mlp", "sft", [*dense, "model.tiled_mlp=true", CHECKPOINTING], same, "packed"))
    windows = [*dense, f"model.path={quoted(folder / 'models/windows')}", "train.max_steps=4"]
    same_windows = (checks.same_as("windows", "loss", "grad_norm"),)
    rebuilt = (checks.same_as("experts_zero2", "loss", "grad_norm"), checks.gain_of("experts_zero2"))
    same_experts = (checks.same_as("experts_zero2", "loss", "grad_norm"), checks.experts_are_trained)
    plain_dpo = [*dpo, "dpo.sft_coef=0"]  # so few rows would get an SFT term, and the first loss would not be ln 2
    if has_nf4:
        qlora = [*_with_layout(plain_dpo, "zero2"), "lora=r16", "model.quantization=nf4", "optim.lr=1e-3"]
        cases.append(Case("qlora", "dpo", qlora, (has_gradients, checks.dpo_learns)))
    return [
        *cases,
        Case("windows", "sft", windows),
        Case("windows_dense_mask", "sft", [*windows, DENSE_MASK], same_windows, "windows"),
        Case("zero2_offload", "sft", _with_layout(windows, "zero2_offload"), same_windows, "windows"),
        Case("zero3_offload", "sft", _with_layout(windows, "zero3_offload"), same_windows, "windows"),
        Case("experts_zero2", "sft", moe),
        Case("experts_zero3", "sft", [*moe, ZERO3], same_experts, "experts_zero2"),
        Case("without_factored_experts", "sft", [*moe, "lora.factored_experts=false"], rebuilt, "experts_zero2"),
        Case("dpo", "dpo", plain_dpo, (checks.dpo_learns,)),
        Case("kto", "kto", dpo, (checks.kto_learns,)),
    ]


def _image_cases(folder: Path, num_ranks: int) -> list[Case]:
    """Every fourth row has no image, so the ranks' micro-batches differ in whether they need the vision tower."""
    template = "data.template=auto"
    sft = [*_supervised(folder, "vision", "image_text", 128), template, "model.train_vision=all", "train.max_steps=4"]
    sft += [f"train.global_batch_size={4 * num_ranks}", "train.micro_batch_size=1"]
    grpo = [*_grpo(folder, "vision", "image_text", 128, SHORT_RESPONSE), template, ZERO3, "ppo.num_iterations=2"]
    grpo += [f"ppo.rollout_batch_size={16 * num_ranks}", "ppo.num_mini_batches=1", "ppo.frozen=shard"]
    return [
        Case("images_zero2", "sft", sft),
        Case(
            "images_zero3", "sft", [*sft, ZERO3], (checks.same_as("images_zero2", "loss", "grad_norm"),), "images_zero2"
        ),
        Case("images_grpo", "grpo", grpo),
    ]


def _rl_cases(folder: Path, num_ranks: int, has_vllm: bool) -> list[Case]:
    batch = [f"ppo.rollout_batch_size={16 * num_ranks}", "ppo.num_mini_batches=1"]
    # One iteration: after an update, rounding could change which tokens are sampled.
    long = [*_grpo(folder, "small", "long_prompts", 2 * LONG_PROMPT, SHORT_RESPONSE), *batch, "ppo.num_iterations=1"]
    long += [CHECKPOINTING, "optim.lr=1e-3", "optim.warmup_ratio=0"]
    same = (checks.same_as("unshared_prompts", "grad_norm"), checks.rounds_otherwise_than("unshared_prompts"))
    agent = [*_grpo(folder, "agent", "prompts", 256, 64), *batch]
    tools = [
        "data.template=chatml_tools",
        f"environment.tools=[{{path: {quoted(folder / 'functions.py')}, function: square}}]",
        "logging.log_samples_every=1",
        "ppo.num_iterations=1",
    ]
    lag = ["ppo.lag=1", "ppo.num_iterations=3", "optim.lr=3e-5"]
    lag_checks = (has_gradients, checks.tokens_lag, checks.weights_are_mild, checks.engine_agrees)
    cases = [
        Case("unshared_prompts", "grpo", [*long, "train.share_prompts=never"]),
        Case("shared_prompts", "grpo", long, same, "unshared_prompts", needs_fast_paths=True),
        Case("tools", "grpo", [*agent, *tools], (has_gradients, checks.tools_answer)),
        Case("lag", "grpo", [*agent, *lag], lag_checks),
        *_distill_cases(folder, num_ranks),
    ]
    if has_vllm:
        all_checks = (*lag_checks, checks.tools_answer)
        cases.append(Case("tools_lag_vllm", "grpo", [*agent, *tools, *lag, VLLM], all_checks))
    return cases


def _distill_cases(folder: Path, num_ranks: int) -> list[Case]:
    student = [*_inputs(folder, "small", "long_prompts"), ZERO3, f"generation.max_new_tokens={SHORT_RESPONSE}"]
    student += [f"distill.batch_size={4 * num_ranks}", "distill.num_iterations=2", "distill.frozen=shard"]

    def taught_by(teacher: str) -> list[str]:
        return [*student, f"distill.teacher={quoted(folder / 'models' / teacher)}"]

    return [
        Case("distill", "distill", taught_by("moe")),
        Case("distill_itself", "distill", taught_by("small"), (checks.teacher_is_student,)),
    ]


def _inputs(folder: Path, model: str, data: str) -> list[str]:
    paths = [f"model.path={quoted(folder / 'models' / model)}", f"data.path={quoted(folder / f'{data}.jsonl')}"]
    return [*COMMON, *FIXED_MEMORY, *paths]


def _with_layout(overrides: list[str], layout: str) -> list[str]:
    return [f"deepspeed={layout}" if word == ZERO3 else word for word in overrides]


def _supervised(folder: Path, model: str, data: str, length: int) -> list[str]:
    cache = f"data.cache_dir={quoted(folder / 'cache')}"
    return [*_inputs(folder, model, data), f"data.max_length={length}", cache, "generation.num_prompts=0"]


def _grpo(folder: Path, model: str, data: str, prompt_length: int, response_length: int) -> list[str]:
    return [
        *_inputs(folder, model, data),
        "train.micro_batch_size=8",
        "train.micro_batch_tokens=null",
        "ppo.frozen=offload",
        f"data.max_prompt_length={prompt_length}",
        f"generation.max_new_tokens={response_length}",
        f"reward.sources=[{{type: function, path: {quoted(folder / 'functions.py')}, function: score}}]",
    ]


def quoted(path: Path) -> str:
    return as_value(str(path))
