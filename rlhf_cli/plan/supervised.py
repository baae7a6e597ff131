"""The dry run of a supervised stage: batches, steps, bytes per rank, and the first row as the model reads it."""

from __future__ import annotations

import math
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.data import batches
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.feedback import DESIRABLE
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.errors import message
from rlhf_cli.models.architecture import context_length, hidden_size, num_layers
from rlhf_cli.models.kernels import slow_kernel_warnings
from rlhf_cli.models.layout.sequence_shard import check_split, why_not_split
from rlhf_cli.models.load import meta_model, resolve_dtype
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.estimate import MemoryEstimate, TrainingMemory
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.ops.schedule import warmup_steps
from rlhf_cli.plan import budget, fit, overrides
from rlhf_cli.run.advice import few_steps, length_in_epochs
from rlhf_cli.run.data.images import describe_images, for_data, has_images, most_image_tokens
from rlhf_cli.run.data.inputs import (
    Dataset,
    TokenizerBundle,
    describe_template,
    load_tokenizer_bundle,
    prepare_rows,
    shown_text,
)
from rlhf_cli.run.data.leakage import eval_rows_seen
from rlhf_cli.run.data.tax_text import describe_tax_text, load_tax_text
from rlhf_cli.run.derived import BATCH, SupervisedT, resolve_options
from rlhf_cli.run.lengths import resolve_lengths
from rlhf_cli.run.model.build import check_rows, model_config
from rlhf_cli.run.model.start import Start, describe_adapter, find_start
from rlhf_cli.run.model.untrained_tokens import describe_check
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.output.metrics import Display
from rlhf_cli.schema import ModelLoadingConfig, SupervisedConfig, TextDataConfig
from rlhf_cli.schema.options import AUTO
from rlhf_cli.schema.sections import ParallelConfig

EXAMPLE_CHARS = 600  # of each part of the example
TOKENS = "train.micro_batch_tokens"
Rows = list[tuple[str, str]]


def dry_run(config: SupervisedConfig, world_size: int, describe_data: Callable[[Any], None] | None = None) -> None:
    """Open data and model for a job of `world_size` ranks and print what it would do. Weights are not loaded.

    Args:
        describe_data: Prints the stage's own lines about the prepared data.
    """
    config = resolve_lengths(config)
    with tempfile.TemporaryDirectory() as scratch:
        bundle = load_tokenizer_bundle(config, Path(scratch), None)
        data: Dataset = prepare_rows(config.data, bundle, print)
        _, warnings = eval_rows_seen(Path(scratch), data)
    bundle = for_data(bundle, data, config)
    print(describe_template(bundle, data), *warnings, sep="\n")
    if describe_data is not None:
        describe_data(data)
    labels = data.labels or None if isinstance(data, PreparedComparisons) else None
    architecture = model_config(config, bundle, labels)
    check_rows(architecture, config.data, config.model.attn_implementation)
    if config.train.sequence_parallel > 1:
        check_split(attention_shell(architecture, config.model))
    num_rows = int(data.train.repeats.sum())
    memo = fit.Memo()
    search = override_search(config, data, architecture, world_size, memo)
    config = resolve_options(config, num_rows, hidden_size(architecture), world_size)
    # Several ranks are several GPUs, also when they are planned on a machine without.
    for_gpu = torch.cuda.is_available() or world_size > 1
    planned_gpu = fit.planned_gpu_bytes(for_gpu)
    choices = choose_memory_options(config, data, architecture, world_size, planned_gpu, memo)
    chosen = describe_choices(config, choices, architecture, planned_gpu)
    config = overrides.with_overrides(config, choices)
    rows = describe_run(config, data, architecture, world_size, for_gpu, memo)
    rows += describe_images(bundle, config.model)
    rows += describe_tax_text(load_tax_text(config.tax, config.data, bundle, context_length(architecture), None, data))
    rows += describe_check(config, data.train, bundle.tokenizer)
    display = Display(sys.stdout, "none", config.stage)
    display.table(f"rlhf {config.stage} --dry-run: nothing was started", rows)
    display.table("the first row to train on, as the model reads it", first_example(data, partial(shown_text, bundle)))
    if chosen:
        print(chosen)
    if alarm := few_steps(length_in_epochs(config.train, num_rows, world_size)):
        print(alarm.text)
    for warning in slow_kernel_warnings(architecture) if for_gpu else []:
        print(warning)
    if (gpu_bytes := fit.gpu_bytes()) is not None:
        fit.check_fit(_phases(config, data, architecture, world_size, memo), gpu_bytes, config, print, search)
    elif world_size > 1:
        print(*fit.describe_planned_gpus(search), sep="\n")


def plan_memory(config: SupervisedT, bundle: TokenizerBundle, data: Dataset, run: Run) -> SupervisedT:
    """Before any weights are loaded, name missing GPU kernels and reject a run that cannot fit. All ranks call it.

    Returns:
        The config with the result of `choose_memory_options`.

    Raises:
        ConfigError: On all ranks; see `fit.check_fit`.
    """

    def plan(gpu_bytes: int | None = None) -> overrides.Overrides:
        labels = data.labels or None if isinstance(data, PreparedComparisons) else None
        architecture = model_config(config, bundle, labels)
        world_size = run.ranks.world_size
        memo = fit.Memo()
        choices = choose_memory_options(config, data, architecture, world_size, gpu_bytes, memo)
        if gpu_bytes is None:
            return choices
        for warning in slow_kernel_warnings(architecture):
            run.say(warning)
        if chosen := describe_choices(config, choices, architecture, gpu_bytes):
            run.say(chosen)
        planned = overrides.with_overrides(config, choices)
        search = override_search(overrides.as_requested(config, run.run_dir), data, architecture, world_size, memo)
        fit.check_fit(_phases(planned, data, architecture, world_size, memo), gpu_bytes, planned, run.say, search)
        return choices

    on_all_ranks = fit.check_on_all_ranks if run.ranks.device.type == "cuda" else fit.plan_on_main
    choices = on_all_ranks(plan, run.ranks)
    if choices is None:  # the model cannot be estimated
        tokens = config.train.micro_batch_tokens
        choices = {TOKENS: TokenBudget(tokens, round(budget.GPU_PASS.weights)) if isinstance(tokens, int) else None}
    return overrides.with_overrides(config, choices)


def choose_memory_options(
    config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, gpu_bytes: int | None, memo: fit.Memo
) -> overrides.Overrides:
    """Return the values that replace `auto` in train.micro_batch_tokens and model.gradient_checkpointing.

    Args:
        config: After `resolve_options`.
        gpu_bytes: The size of the GPUs. None for a CPU, whose memory is shared with other programs: there a pass holds
            no more than with train.micro_batch_tokens=null.
    """
    train = config.train
    chooses_blocks = config.model.gradient_checkpointing == AUTO and gpu_bytes is not None
    if train.micro_batch_tokens is None and not chooses_blocks:
        return {}
    training = _training_memory(config, data, architecture, world_size, gpu_bytes is not None, memo)
    fixed_tokens = budget.pass_tokens(training.shell, gpu_bytes is None) * train.sequence_parallel
    if gpu_bytes is None:
        if isinstance(train.micro_batch_tokens, int):
            return {TOKENS: TokenBudget(train.micro_batch_tokens, fixed_tokens)}
        sequences = train.micro_batch_size * _sequences_per_row(data)
        return {TOKENS: TokenBudget(sequences * _longest_row(config, data), fixed_tokens, sequences)}

    def fits(choice: budget.Choice) -> bool:
        tokens = train.micro_batch_tokens and choice.tokens
        sizes = _estimate(
            training, overrides.with_overrides(config, {TOKENS: tokens}), data, choice.recomputed_fraction
        )
        return fit.fits_with_margin(sizes.device, gpu_bytes)

    def reference_fits(tokens: int) -> bool:
        changed = overrides.with_overrides(config, {TOKENS: tokens})
        return fit.fits_with_margin(reference_memory(changed, data, architecture, world_size, True, memo), gpu_bytes)

    least = most = round(_pass_rows(config, data) * _longest_row(config, data))
    rows_per_rank = math.ceil(train.global_batch_size / train.data_size(world_size))
    if train.micro_batch_tokens == AUTO:
        most = max(least, rows_per_rank * _largest_row(data))
        # With offloaded weights, the reference can need more than training does.
        while config.loads_reference and most > least and not reference_fits(most):
            most = max(least, most // 2)
    candidates = range(least, most + budget.TOKEN_STEP, budget.TOKEN_STEP)
    fractions = budget.block_fractions(training.num_blocks) if chooses_blocks else [config.model.recomputed_fraction]
    step_tokens = rows_per_rank * int(data.train.lengths.sum()) / len(data.train)
    choice = budget.fastest_choice(fits, candidates, fractions, step_tokens, fixed_tokens)
    choices: overrides.Overrides = {budget.CHECKPOINTING: choice.recomputed_fraction} if chooses_blocks else {}
    if train.micro_batch_tokens is not None:
        tokens = train.micro_batch_tokens if isinstance(train.micro_batch_tokens, int) else choice.tokens
        choices[TOKENS] = TokenBudget(tokens, fixed_tokens)
    return choices


def describe_choices(
    config: SupervisedConfig, choices: overrides.Overrides, architecture: Any, gpu_bytes: int | None
) -> str:
    """The line about the options of `config` that were `auto`; empty if there are none."""
    parts = [f"{TOKENS}={choices[TOKENS]}"] if config.train.micro_batch_tokens == AUTO else []
    if config.model.gradient_checkpointing == AUTO:
        parts.append(budget.describe_recomputation(choices.get(budget.CHECKPOINTING, 1.0), num_layers(architecture)))
    return budget.describe_choices(parts, gpu_bytes)


def override_search(
    config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, memo: fit.Memo
) -> fit.Search:
    """The search for overrides that make a plan fit, for a config whose derived options are still unset.

    Options that the plan chooses count with the values that need the least memory.
    """
    num_rows = int(data.train.repeats.sum())

    def resolved(changed: SupervisedConfig) -> SupervisedConfig:
        return resolve_options(changed, num_rows, hidden_size(architecture), world_size, lambda line: None)

    def changes() -> list[overrides.Change]:
        batch_size = resolved(config).train.global_batch_size
        smallest = resolved(overrides.with_overrides(config, {"train.micro_batch_size": 1}))
        # A derived batch is at least one micro-batch, and would shrink with it.
        pinned = {} if smallest.train.global_batch_size == batch_size else {BATCH: batch_size}
        can_split = not has_images(data) and memo.call(why_unsplittable, architecture, config.model) is None
        tokens = resolved(config).train.micro_batch_tokens
        smaller = overrides.smaller_micro_batches(config, batch_size, pinned) if tokens is None else []
        if isinstance(tokens, int):
            smaller = overrides.halved(TOKENS, tokens, _longest_row(config, data))
        return [
            *smaller,
            *overrides.recomputation(config),
            *overrides.deepspeed_groups(config, "zero2", "zero3"),
            *overrides.sequence_splits(config, world_size if can_split else 1),
            *overrides.deepspeed_groups(config, "zero2_offload", "zero3_offload"),
        ]

    def search(gpu_bytes: int) -> overrides.Suggestion | None:
        def plan(changed: SupervisedConfig) -> int | None:
            arguments = (resolved(changed), data, architecture, world_size)
            if not fit.fits(_phases(*arguments, memo), gpu_bytes):
                return None
            return planned_memory(*arguments, True, memo).host

        return overrides.suggest(config, changes(), world_size, plan)

    return search


def planned_memory(
    config: SupervisedConfig,
    data: Dataset,
    architecture: Any,
    world_size: int,
    for_gpu: bool,
    memo: fit.Memo | None = None,
) -> MemoryEstimate:
    """What a rank needs for a micro-batch of the longest rows."""
    training = _training_memory(config, data, architecture, world_size, for_gpu, memo or fit.Memo())
    return _estimate(training, config, data, config.model.recomputed_fraction)


def _training_memory(
    config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, for_gpu: bool, memo: fit.Memo
) -> TrainingMemory:
    return memo.call(
        TrainingMemory,
        architecture,
        replace(config.model, gradient_checkpointing=False),  # unread, so that all values share the result
        config.lora,
        config.deepspeed,
        planned_dtype(config.model, for_gpu),
        world_size,
        _longest_row(config, data),
        on_cpu=not for_gpu,
        sequence_parallel=config.train.sequence_parallel,
        is_packed=_is_packed(config),
        image_tokens=most_image_tokens(data, architecture.image_token_id) if has_images(data) else 0,
    )


def _estimate(training: TrainingMemory, config: SupervisedConfig, data: Dataset, fraction: float) -> MemoryEstimate:
    num_rows = _pass_rows(config, data)
    image_rows = None
    if config.train.micro_batch_tokens is not None and training.image_tokens:  # all tokens may be those of images
        image_rows = num_rows * _longest_row(config, data) / training.image_tokens
    return training.estimate(num_rows, fraction, image_rows)


def reference_memory(
    config: SupervisedConfig,
    data: Dataset,
    architecture: Any,
    world_size: int,
    for_gpu: bool,
    memo: fit.Memo | None = None,
) -> dict[str, int]:
    """A rank's bytes by purpose while DPO's reference reads the data, before the policy is loaded."""
    assert isinstance(data, PreparedComparisons)
    memo = memo or fit.Memo()
    dtype = planned_dtype(config.model, for_gpu)
    total, live = memo.call(frozen_parameters, architecture)
    width = memory.NF4_BYTES if config.model.quantization == "nf4" else dtype.itemsize
    sizes = {"weights": round(width * total)}
    if config.deepspeed.zero_stage == 3 and world_size > 1:
        sizes = {"weights": sizes["weights"] // world_size, "gathered": dtype.itemsize * live}
    shape = (math.ceil(_pass_rows(config, data)), _longest_row(config, data))
    split = config.train.sequence_parallel
    return sizes | {"activations": memo.call(memory.reading_bytes, architecture, dtype, *shape, not for_gpu, split)}


def _phases(
    config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, memo: fit.Memo | None = None
) -> dict[str, dict[str, int]]:
    """The bytes of each phase on a GPU, for `fit.check_fit`."""
    phases = {"training": planned_memory(config, data, architecture, world_size, True, memo).device}
    if config.loads_reference:
        phases["the reference"] = reference_memory(config, data, architecture, world_size, True, memo)
    return phases


def _is_packed(config: SupervisedConfig) -> bool:
    return isinstance(config.data, TextDataConfig) and config.data.packing


def _longest_row(config: SupervisedConfig, data: Dataset) -> int:
    capacity = batches.pack_length(config.data, data.train.lengths) if isinstance(config.data, TextDataConfig) else None
    return capacity or int(data.train.lengths.max())


def _sequences_per_row(data: Dataset) -> int:
    return 1 if isinstance(data, PreparedText) else data.sequences_per_row


def _largest_row(data: Dataset) -> int:
    """The most tokens that all sequences of a row take when they are padded."""
    rows = data.train
    return int((rows.lengths if isinstance(rows, TokenRows) else rows.counts * rows.longest).max())


def _pass_rows(config: SupervisedConfig, data: Dataset) -> float:
    """The tokens of the largest micro-batch, in sequences of `_longest_row`. `auto` counts as the smallest budget."""
    tokens = config.train.micro_batch_tokens
    if tokens is None:
        return _sequences_per_row(data) * config.train.micro_batch_size
    length = _longest_row(config, data)
    return max(tokens if isinstance(tokens, int) else 0, length, _largest_row(data)) / length


def describe_run(
    config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, for_gpu: bool, memo: fit.Memo
) -> Rows:
    """The table of a dry run. for_gpu: model.dtype=auto then means bf16."""
    settings = config.train
    rows = int(data.train.repeats.sum())
    steps = batches.num_steps(rows, settings.global_batch_size, settings.epochs, settings.max_steps)
    dtype = planned_dtype(config.model, for_gpu)
    packing = _is_packed(config)
    length = _longest_row(config, data)
    needs = planned_memory(config, data, architecture, world_size, for_gpu, memo)
    checkpoint = 12 * needs.trainable_params
    if config.model.trainable.mode == "lisa":
        checkpoint += dtype.itemsize * needs.total_params
    data_size = settings.data_size(world_size)
    accumulation = math.ceil(settings.global_batch_size / (settings.micro_batch_size * data_size))
    per_epoch = batches.steps_per_epoch(rows, settings.global_batch_size)
    what = "sequences" if isinstance(data, PreparedText) else data.kind
    kept = f"{len(data.train)} {what} to train on" + (
        f" ({rows} per epoch with weights)" if rows != len(data.train) else ""
    )
    held_out = f"{len(data.eval)} to evaluate on" if data.eval is not None else "none to evaluate on"
    is_exact = accumulation * settings.micro_batch_size * data_size == settings.global_batch_size
    batch = f"{settings.global_batch_size} rows per step {'=' if is_exact else '<='} {settings.micro_batch_size} {what}"
    batch += f" x {describe_data_ranks(settings, world_size)} x {accumulation} accumulation"
    if settings.micro_batch_tokens is not None:
        batch = f"{settings.global_batch_size} rows per step on {describe_data_ranks(settings, world_size)}"
        batch += f", in passes of at most {settings.micro_batch_tokens:,} tokens"
    reference: Rows = []
    if config.loads_reference:
        sizes = reference_memory(config, data, architecture, world_size, for_gpu)
        reference = [("reference pass", f"{gib(sum(sizes.values()))} per rank ({describe_sizes(sizes)})")]
    precision = str(dtype).removeprefix("torch.")
    return [
        ("data", f"{kept}, {held_out}, mean {data.train.lengths.mean():.0f} tokens"),
        ("batch", batch + (", packed into fewer sequences" if packing else "")),
        ("steps", f"{steps} ({per_epoch} per epoch), {warmup_steps(config.optim, steps)} of them warm-up"),
        ("model", f"{needs.total_params:,} parameters, {needs.trainable_params:,} trained, {precision}"),
        *describe_lora(config, architecture),
        ("longest row", f"{length} tokens"),
        *reference,
        ("memory per rank", f"{gib(sum(needs.device.values()))} ({describe_sizes(needs.device)})"),
        *describe_storage(needs.host, checkpoint, settings),
    ]


def describe_lora(config: SupervisedConfig, architecture: Any) -> Rows:
    if not config.lora.enabled:
        return []
    start = Start("", None, None)
    if config.model.path is not None:
        start = find_start(config.model.path, config.model.revision, "policy", "reward")
    return [("LoRA", describe_adapter(architecture, config, start))]


def first_example(data: Dataset, decode: Callable[[Any], str]) -> Rows:
    """The first row that is trained on, to see whether template and mask are what was meant.

    Of text: stretches that are trained, or context only. Of comparisons and labels: each side with its place.
    """
    rows = data.train
    if isinstance(rows, TokenRows):
        ids, trained = rows.row(0)
        cuts = np.flatnonzero(np.diff(trained)) + 1
        stretches = zip(np.split(ids, cuts), np.split(trained, cuts), strict=True)
        return [("trained" if mask[0] else "context", _on_one_line(decode(part))) for part, mask in stretches]
    assert isinstance(data, PreparedComparisons)
    names: dict[str, tuple[str, ...]] = {
        "pairs": ("chosen", "rejected"),
        "labels": (data.labels[rows.labels[0]],) if data.labels else (),
    }
    names["responses"] = tuple("desirable" if rows.ranks[s] == DESIRABLE else "undesirable" for s in rows.sequences(0))
    ranks = tuple(f"rank {rows.ranks[s]:g}" for s in rows.sequences(0))
    sides = zip(names.get(data.kind, ranks), rows.sequences(0), strict=True)
    return [(name, _on_one_line(decode(rows.ids(sequence)))) for name, sequence in sides]


def _on_one_line(text: str) -> str:
    """A text on one line: line breaks and unusual blanks are shown as escapes."""
    return message("".join(c if c.isprintable() else repr(c)[1:-1] for c in text), EXAMPLE_CHARS)


# --- what the dry runs of all stages use


def planned_dtype(model: ModelLoadingConfig, for_gpu: bool) -> torch.dtype:
    """The precision of weights on another machine than this one."""
    return resolve_dtype("bf16" if for_gpu and model.dtype == "auto" else model.dtype, torch.device("cpu"))


def attention_shell(architecture: PretrainedConfig, model: ModelLoadingConfig) -> PreTrainedModel:
    """The model without weights, with the attention implementation that the run would use."""
    kernel = None if model.attn_implementation == "auto" else model.attn_implementation
    return meta_model(architecture, attn_implementation=kernel)


def why_unsplittable(architecture: PretrainedConfig, model: ModelLoadingConfig) -> str | None:
    """Why train.sequence_parallel would reject this model, or None."""
    return why_not_split(attention_shell(architecture, model))


def frozen_parameters(architecture: PretrainedConfig) -> tuple[int, int]:
    """The parameters of a model, and those that are gathered at a time if it is frozen and sharded."""
    shell = meta_model(architecture)
    return count_parameters(shell).total, memory.frozen_live(shell)


def describe_data_ranks(train: ParallelConfig, world_size: int) -> str:
    """The ranks, or the groups of ranks, that each take a micro-batch of their own."""
    if train.sequence_parallel == 1:
        return num_ranks(world_size)
    count = train.data_size(world_size)
    return f"{count} {'group' if count == 1 else 'groups'} of {train.sequence_parallel} ranks"


def describe_sizes(sizes: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {'-' * (count < 0)}{gib(abs(count))}" for name, count in sizes.items() if count)


def describe_storage(host: int, checkpoint: int, train: Any, for_vllm: int = 0) -> Rows:
    """The dry run's lines about CPU memory and disk space.

    Args:
        host: Bytes that each rank offloads to CPU memory.
        train: Settings with `save_every` and `keep_checkpoints`.
        for_vllm: Bytes of the weights that each node keeps for vLLM.
    """
    saved = f"{train.keep_checkpoints} kept" if train.save_every else "written every half hour (train.save_every=0)"
    offloaded = f"{gib(host)} per rank, offloaded" if host else "nothing offloaded"
    if for_vllm:
        offloaded += f"; {gib(for_vllm)} per node for vLLM's weights"
    return [("CPU memory", offloaded), ("one checkpoint", f"{gib(checkpoint)}, {saved}")]


def num_ranks(count: int) -> str:
    return "1 rank" if count == 1 else f"{count} ranks"


def gib(count: int) -> str:
    return f"{count / 2**30:.2f} GiB" if count >= 2**27 else f"{count / 2**20:.1f} MiB"
