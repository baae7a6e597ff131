"""The dry run of a supervised stage: batches, steps, bytes per rank, and the first row as the model reads it."""

from __future__ import annotations

import math
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch

from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data import batches
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.feedback import label_totals
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.ranks import GENERATION, LOADING, REFERENCE, TRAINING
from rlhf_cli.models.architecture import context_length, hidden_size
from rlhf_cli.models.kernels import warn_of_missing_kernels
from rlhf_cli.models.layout.packing import check_packing
from rlhf_cli.models.layout.sequence_shard import check_split
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.models.memory.estimate import MemoryEstimate, TrainingMemory
from rlhf_cli.options import schedule
from rlhf_cli.options.automatic.facts import LABEL_TOTALS, LONGEST_ROW, NUM_RANKS, NUM_ROWS, TEMPLATE, WIDTH
from rlhf_cli.options.automatic.rule import Facts, Phase
from rlhf_cli.options.schedule import warmup_steps
from rlhf_cli.options.schema import SupervisedConfig, TextDataConfig
from rlhf_cli.options.schema.options import AUTO, Unset
from rlhf_cli.reporting.display import Display
from rlhf_cli.training.plan import cost, fit, overrides
from rlhf_cli.training.plan.choice import details_stream, finish_dry_run, plan_dry_run, plan_run
from rlhf_cli.training.plan.disk import DiskNeeds, describe_disk
from rlhf_cli.training.plan.fit import gib
from rlhf_cli.training.plan.overrides import GENERATION_BATCH, Overrides
from rlhf_cli.training.plan.recomputation import LargestPass
from rlhf_cli.training.plan.search import Needs, PassOptions
from rlhf_cli.training.plan.shells import attention_shell, frozen_parameters, planned_dtype, why_unsplittable
from rlhf_cli.training.plan.tables import Rows, describe_passes, describe_sizes, describe_storage
from rlhf_cli.training.run.advice import few_steps, length_in_epochs
from rlhf_cli.training.run.automatic import apply_phase, start_dry_run
from rlhf_cli.training.run.data.images import describe_images, for_data, has_images, most_image_tokens
from rlhf_cli.training.run.data.inputs import (
    AddRows,
    Dataset,
    TokenizerBundle,
    describe_template,
    load_tokenizer_bundle,
    prepare_rows,
)
from rlhf_cli.training.run.data.leakage import trained_digests
from rlhf_cli.training.run.data.shown_inputs import FIRST_ROW, show_inputs, training_inputs
from rlhf_cli.training.run.data.tax_text import describe_tax_text, load_tax_text
from rlhf_cli.training.run.model.build import check_rows, model_config, model_start
from rlhf_cli.training.run.model.start import Start, describe_adapter, find_start, loads_unsharded
from rlhf_cli.training.run.model.untrained_tokens import describe_check
from rlhf_cli.training.run.session import Run


def dry_run(
    config: SupervisedConfig,
    world_size: int,
    describe_data: Callable[[Any], None] | None = None,
    add_rows: AddRows | None = None,
) -> None:
    """Open data and model for a job of `world_size` ranks and print what it would do. Weights are not loaded.

    Args:
        describe_data: Prints the stage's own lines about the prepared data.
    """
    config, resolver = start_dry_run(config)
    with tempfile.TemporaryDirectory() as scratch:
        bundle = load_tokenizer_bundle(config, Path(scratch), None)
        data: Dataset = prepare_rows(config.data, bundle, print_wrapped)
    bundle = for_data(bundle.as_applied(config, data), data, config)
    print_wrapped(describe_template(bundle, data))
    data = data if add_rows is None else add_rows(data, bundle)
    if describe_data is not None:
        describe_data(data)
    labels = data.labels or None if isinstance(data, PreparedComparisons) else None
    architecture = model_config(config, bundle, labels)
    check_rows(architecture, config.data)
    if config.packs_rows:
        check_packing(attention_shell(architecture, config.model), "data.packing")
    if config.train.sequence_parallel > 1:
        check_split(attention_shell(architecture, config.model))
    num_rows = int(data.train.repeats.sum())
    requested = config
    config = apply_phase(resolver, Phase.DATA, config, data_facts(config, bundle, data, world_size))
    unplanned = with_rows_per_pass(config, world_size)
    # Several ranks are several GPUs, also when they are planned on a machine without.
    for_gpu = torch.cuda.is_available() or world_size > 1
    workload = SupervisedWorkload(unplanned, data, architecture, world_size, for_gpu)
    choice = plan_dry_run(workload, unplanned, requested, for_gpu)
    config = overrides.with_overrides(unplanned, choice.overrides)
    rows = describe_run(config, workload)
    rows += describe_images(bundle, config.model)
    trained = trained_digests(data.train)
    tax_text = load_tax_text(config.tax, config.data, bundle, context_length(architecture), None, trained)
    rows += describe_tax_text(tax_text)
    rows += describe_check(config, data.train, bundle.tokenizer)
    Display(details_stream(), "none", config.stage).table(f"rlhf {config.stage} --dry-run: nothing was started", rows)
    display = Display(sys.stdout, "none", config.stage)
    show_inputs(display, FIRST_ROW, training_inputs(data, bundle.tokenizer, config.HAS_SCORE_HEAD))
    few_steps(length_in_epochs(config, num_rows, world_size))
    finish_dry_run(choice, unplanned, requested, resolver, workload.dtype)


def data_facts(config: SupervisedConfig, bundle: TokenizerBundle, data: Dataset, world_size: int) -> Facts:
    """Return the facts of `Phase.DATA`. A ranking is one row, and so is a window of text."""
    sides = [data.train] if data.eval is None or config.packs_rows else [data.train, data.eval]
    return {
        TEMPLATE: lambda: bundle.template.name,
        WIDTH: lambda: hidden_size(model_config(config, bundle)),
        NUM_ROWS: lambda: int(data.train.repeats.sum()),
        LABEL_TOTALS: lambda: label_totals(cast(PreparedComparisons, data).train),
        LONGEST_ROW: lambda: max(int(rows.lengths.max()) for rows in sides),
        NUM_RANKS: lambda: world_size,
    }


def with_rows_per_pass[SupervisedT: SupervisedConfig](config: SupervisedT, world_size: int) -> SupervisedT:
    """Return the config from which a plan starts. Only an unset micro-batch size leaves the tokens to the plan."""
    train = config.train
    if isinstance(train.micro_batch_size, Unset):
        return overrides.with_micro_batch(config, world_size)
    tokens = None if train.micro_batch_tokens == AUTO else train.micro_batch_tokens
    rows_per_rank = math.ceil(train.global_batch_size / train.data_size(world_size))  # fewer with an automatic batch
    rows = min(train.micro_batch_size, rows_per_rank)
    return overrides.with_overrides(config, {overrides.TOKENS: tokens, overrides.ROWS: rows})


def plan_memory[SupervisedT: SupervisedConfig](
    config: SupervisedT, bundle: TokenizerBundle, data: Dataset, run: Run[SupervisedT]
) -> SupervisedT:
    """Return the config with its memory plan, and name missing GPU kernels; see `plan_run`."""
    config = with_rows_per_pass(config, run.ranks.world_size)

    def open_workload(has_gpu: bool) -> SupervisedWorkload:
        labels = data.labels or None if isinstance(data, PreparedComparisons) else None
        architecture = model_config(config, bundle, labels)
        describe_lora(config, architecture)  # rejects wrong targets before the weights are loaded
        return SupervisedWorkload(config, data, architecture, run.ranks.world_size, has_gpu)

    return plan_run(config, run, open_workload)


class SupervisedWorkload:
    """A supervised stage, as training/plan/search.py sees it; see `Workload`."""

    def __init__(self, config: SupervisedConfig, data: Dataset, architecture: Any, world_size: int, for_gpu: bool):
        self.data = data
        self.architecture = architecture
        self.world_size = world_size
        self.for_gpu = for_gpu
        self.dtype = planned_dtype(config.model, for_gpu)
        self.rows = RowSizes.of(config, data)
        self.size = cost.model_size(architecture)
        self.num_blocks = self.size.num_blocks if self.size.can_recompute else 0
        self.row_tokens = self.rows.largest
        mean_length = float(data.train.lengths.mean())
        self._token_attention = cost.attention_seconds(architecture, mean_length) / mean_length
        self._image_tokens = most_image_tokens(data, architecture.image_token_id) if has_images(data) else 0
        is_new = config.model.init == "scratch"
        self._is_unsharded = not is_new and loads_unsharded(model_start(config), architecture, config.lora)
        self._memo = fit.Memo()
        self._shell = attention_shell(architecture, config.model)
        if for_gpu:
            warn_of_missing_kernels(self._shell)

    def placements(self, config: SupervisedConfig) -> Mapping[str, Sequence[Any]]:
        return {}

    def with_config(self, config: SupervisedConfig) -> SupervisedWorkload:
        return SupervisedWorkload(config, self.data, self.architecture, self.world_size, self.for_gpu)

    def largest_passes(self, config: SupervisedConfig) -> list[LargestPass]:
        num_rows, length = self.rows.largest_pass(config)
        training = self._memo.call(
            TrainingMemory,
            self.architecture,
            replace(config.model, gradient_checkpointing=False),  # unread, so that all values share the result
            config.lora,
            config.deepspeed,
            self.dtype,
            self.world_size,
            length,
            on_cpu=not self.for_gpu,
            sequence_parallel=config.train.sequence_parallel,
            is_packed=_is_packed(config),
            image_tokens=self._image_tokens,
            shell=self._shell,
        )
        return [LargestPass(training, num_rows, length)]

    def training_memory(self, config: SupervisedConfig) -> MemoryEstimate:
        """Estimate a micro-batch of the longest rows."""
        [(training, num_rows, length)] = self.largest_passes(config)
        image_rows = None
        if config.train.micro_batch_tokens is not None and self._image_tokens:  # all tokens may be those of images
            image_rows = num_rows * length / self._image_tokens
        return training.estimate(num_rows, config.model.recomputed_fraction, image_rows)

    def reference_memory(self, config: SupervisedConfig) -> dict[str, int]:
        """Estimate the bytes by purpose while the reference reads the data, before the policy is loaded."""
        total, live = self._memo.call(frozen_parameters, self.architecture)
        width = memory.NF4_BYTES if config.model.quantization == "nf4" else self.dtype.itemsize
        sizes = {"weights": round(width * total)}
        if config.deepspeed.zero_stage == 3 and self.world_size > 1:
            sizes = {"weights": sizes["weights"] // self.world_size, "gathered": self.dtype.itemsize * live}
        num_rows, length = self.rows.largest_pass(config)
        split = config.train.sequence_parallel
        reading = self._memo.call(memory.ReadingMemory, self.architecture, self.dtype, length, not self.for_gpu, split)
        return sizes | {"activations": reading.estimate(num_rows)}

    def loading_bytes(self, config: SupervisedConfig) -> int:
        """CPU memory for a model that ZeRO-3 cannot shard while it loads."""
        return self.dtype.itemsize * self.size.total if self._is_unsharded and config.deepspeed.zero_stage == 3 else 0

    def needs(self, config: SupervisedConfig, gpu_bytes: int | None) -> Needs:
        train = config.train
        training = self.training_memory(config)
        phases = {TRAINING: training.device}
        if config.loads_reference:
            phases[REFERENCE] = self.reference_memory(config)
        phases[LOADING] = {purpose: training.device[purpose] for purpose in ("weights", "optimizer")}
        num_rows = math.ceil(train.global_batch_size / train.data_size(self.world_size))
        tokens = num_rows * self.rows.mean
        num_passes = num_rows / train.micro_batch_size
        if train.micro_batch_tokens is not None:
            num_passes = tokens / math.prod(self.rows.largest_pass(config))
        work = (tokens / train.sequence_parallel, num_passes)
        seconds = cost.step_seconds(self.size, training.trainable_params, config, self.world_size, *work)
        batches = {}
        if samples := getattr(config, "generation", None):
            num_samples = math.ceil((len(samples.prompts) or samples.num_prompts) / self.world_size)
            batch_size = num_samples if samples.batch_size == AUTO else samples.batch_size
            batches[GENERATION] = (GENERATION_BATCH, batch_size)
        host = training.host + self.loading_bytes(config)
        attention = self._token_attention * cost.attention_passes(config) * tokens / train.sequence_parallel
        return Needs(phases, host, seconds, batches, common_seconds=attention)

    def disk_needs(self, config: SupervisedConfig) -> DiskNeeds:
        train = config.train
        estimate = self.training_memory(config)
        trained = self.dtype.itemsize * estimate.trainable_params
        model = trained if config.lora.enabled else self.dtype.itemsize * estimate.total_params
        checkpoint = 12 * estimate.trainable_params
        if config.model.trainable.mode == "lisa":  # every block may have been trained
            checkpoint += model
            trained = model
        num_rows = int(self.data.train.repeats.sum())
        num_steps = schedule.num_steps(num_rows, train.global_batch_size, train.epochs, train.max_steps)
        if not config.keeps_best or self.data.eval is None:
            return DiskNeeds(model, checkpoint, num_steps)
        last = model if config.HAS_SCORE_HEAD else 0
        return DiskNeeds(
            model, checkpoint, num_steps, alternative_models=last, kept_weights=trained, requires_kept=True
        )

    def pass_options(self, config: SupervisedConfig, unset: frozenset[str], on_cpu: bool) -> PassOptions:
        train = config.train
        fixed_tokens = cost.pass_tokens(self.size, on_cpu) * train.sequence_parallel
        if isinstance(train.micro_batch_tokens, int):
            return TokenBudget(train.micro_batch_tokens, fixed_tokens), {}
        if train.micro_batch_tokens is None:
            return None, {}
        # A CPU shares its memory with other programs, so a pass holds no more than train.micro_batch_size rows would.
        sequences = train.micro_batch_size * self.rows.num_sequences
        return TokenBudget(sequences * self.rows.length, fixed_tokens, sequences), {}

    def further_changes(self, config: SupervisedConfig) -> list[Overrides]:
        if self._image_tokens or why_unsplittable(self.architecture, config.model):
            return []
        return overrides.larger_groups("train.sequence_parallel", config.train.sequence_parallel, self.world_size)


def _is_packed(config: SupervisedConfig) -> bool:
    return isinstance(config.data, TextDataConfig) and config.data.packing


class RowSizes(NamedTuple):
    """The sizes of the training rows.

    Attributes:
        length: The tokens of the longest sequence, packed or not.
        num_sequences: What a row counts as in train.micro_batch_size.
        largest: The most tokens that all sequences of a row take when they are padded; at least `length`.
        mean: The tokens of an average row.
    """

    length: int
    num_sequences: int
    largest: int
    mean: float

    @classmethod
    def of(cls, config: SupervisedConfig, data: Dataset) -> RowSizes:
        rows = data.train
        capacity = batches.pack_length(config.data, rows.lengths) if isinstance(config.data, TextDataConfig) else None
        length = capacity or int(rows.lengths.max())
        largest = length if isinstance(rows, TokenRows) else int((rows.counts * rows.longest).max())
        num_sequences = 1 if isinstance(data, PreparedText) else data.sequences_per_row
        return cls(length, num_sequences, largest, int(rows.lengths.sum()) / len(rows))

    def largest_pass(self, config: SupervisedConfig) -> tuple[float, int]:
        """Return the tokens of the largest micro-batch in sequences of full length, and that length."""
        tokens = config.train.micro_batch_tokens
        if isinstance(tokens, int):
            return max(tokens, self.largest) / self.length, self.length
        return self.num_sequences * config.train.micro_batch_size, self.length


def describe_run(config: SupervisedConfig, workload: SupervisedWorkload) -> Rows:
    """The table of a dry run."""
    data = workload.data
    world_size = workload.world_size
    settings = config.train
    rows = int(data.train.repeats.sum())
    steps = schedule.num_steps(rows, settings.global_batch_size, settings.epochs, settings.max_steps)
    dtype = workload.dtype
    length = workload.rows.length
    needs = workload.training_memory(config)
    disk = workload.disk_needs(config)
    per_epoch = schedule.steps_per_epoch(rows, settings.global_batch_size)
    what = "sequences" if isinstance(data, PreparedText) else data.kind
    kept = f"{len(data.train)} {what} to train on" + (
        f" ({rows} per epoch with weights)" if rows != len(data.train) else ""
    )
    held_out = f"{len(data.eval)} to evaluate on" if data.eval is not None else "none to evaluate on"
    batch = describe_passes(settings, settings.global_batch_size, "rows", world_size, f" {what}")
    reference: Rows = []
    if config.loads_reference:
        sizes = workload.reference_memory(config)
        reference = [("reference pass", f"{gib(sum(sizes.values()))} per rank ({describe_sizes(sizes)})")]
    precision = str(dtype).removeprefix("torch.")
    return [
        ("data", f"{kept}, {held_out}, mean {data.train.lengths.mean():.0f} tokens"),
        ("batch", batch + (", packed into fewer sequences after a check of the model" if _is_packed(config) else "")),
        ("steps", f"{steps} ({per_epoch} per epoch), {warmup_steps(config.optim, steps)} of them warm-up"),
        ("model", f"{needs.total_params:,} parameters, {needs.trainable_params:,} trained, {precision}"),
        *describe_lora(config, workload.architecture),
        ("longest row", f"{length} tokens"),
        *reference,
        ("memory per rank", f"{gib(sum(needs.device.values()))} ({describe_sizes(needs.device)})"),
        *describe_storage(needs.host, workload.loading_bytes(config), disk.checkpoint, settings),
        describe_disk(disk, config),
    ]


def describe_lora(config: SupervisedConfig, architecture: Any) -> Rows:
    if not config.lora.enabled:
        return []
    start = Start("", None, None)
    if config.model.path is not None:
        start = find_start(config.model.path, config.model.revision, "policy", "reward")
    return [("LoRA", describe_adapter(architecture, config, start))]
