"""The log-probabilities of DPO's and KTO's reference, the model that the policy starts from.

They are computed once and kept with the tokens, also for other runs from the same model on the same data, so that no
second model is in memory while the policy trains.
"""

from __future__ import annotations

import gc
import json
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

import numpy as np
import torch
import transformers
from torch import Tensor, nn
from transformers import PretrainedConfig

from rlhf_cli.common.files import digest_tree
from rlhf_cli.common.notices import was_raised
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.batches import WINDOW_MICRO_BATCHES
from rlhf_cli.data.mismatches import Mismatches
from rlhf_cli.data.prepare.cache import append_columns, cache_root, load_entry, new_entry
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.distributed.ranks import REFERENCE, broadcast_object, memory_phase
from rlhf_cli.errors import UnknownStructure
from rlhf_cli.models import long_rope
from rlhf_cli.models.architecture import text_config
from rlhf_cli.models.compiled.probe import wants_compiling
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.layout.sinks_and_caps import BLOCKWISE
from rlhf_cli.models.load import meta_model, resolve_dtype
from rlhf_cli.options.schema import PreferenceConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.build import model_start
from rlhf_cli.training.run.model.prepare import prepare_frozen
from rlhf_cli.training.run.model.start import load_reference, policy_config
from rlhf_cli.training.run.resumable_pass import measure_in_parts, remove_parts
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised.responses import policy_reader

Splits = Mapping[str, ComparisonRows | Mismatches]


def reference_logprobs(
    config: PreferenceConfig,
    data: PreparedComparisons,
    share_prompts: str,
    bundle: TokenizerBundle,
    run: Run[PreferenceConfig],
    mismatches: Mapping[str, Mismatches] = {},
) -> dict[str, Tensor]:
    """Compute log π_ref of every response, or read it from the cache. Must be called on all ranks.

    Args:
        share_prompts: As for `policy_reader`.
        mismatches: Further sequences to read, by the name of their split.

    Returns:
        For "train", "eval" and each name in `mismatches`, the sums over each response's tokens, shape (S,), fp32.
    """
    entry = _cache_entry(config, data, mismatches, run)
    cached = broadcast_object(load_entry(entry) if run.ranks.is_main else None)
    if cached is None:
        run.say(f"reference: computing the log-probabilities of {config.model.path} once")
        splits: Splits = {"train": data.train, **({} if data.eval is None else {"eval": data.eval}), **mismatches}
        logprobs = _measure_reference(config, data, splits, share_prompts, bundle, entry, run)
        gc.collect()  # the model's modules refer to each other
        if run.ranks.is_main:
            # After a fallback, these are rounded otherwise than the entry's name says.
            if not was_raised("slow_path"):
                with new_entry(entry) as (folder, _):
                    append_columns(folder / "reference", logprobs)
            remove_parts(entry)
    else:
        run.say(f"reference: log-probabilities from the cache {entry}")
        logprobs = {name: np.array(values) for name, values in cached[1]["reference"].items()}
    return {name: torch.from_numpy(values) for name, values in logprobs.items()}


def _cache_entry(
    config: PreferenceConfig, data: PreparedComparisons, mismatches: Mapping[str, Mismatches], run: Run
) -> Path:
    """Return the cache entry, whose name is a digest of the inputs that determine the log-probabilities."""
    settings = config.model
    dtype = resolve_dtype(settings.dtype, run.ranks.device)
    model_digest = broadcast_object(read_manifest(run.run_dir)["base_digest"] if run.ranks.is_main else None)
    model_name = model_digest or f"{settings.path}@{settings.revision}"
    tokens = data.entry.name if data.entry else data.digest  # the name also has the parser version
    content: list[object] = [tokens, model_name, str(dtype), settings.quantization]
    content.append(None if data.eval is None else data.eval.row_numbers.tolist())  # they depend on data.weights
    start = model_start(config)
    if start.adapter is not None:
        content += [digest_tree(Path(start.adapter)), not config.lora.enabled]
        if config.lora.enabled and config.lora.factored_experts:
            content.append("factored_experts")
    content += [rows.digest for rows in mismatches.values()]
    architecture = policy_config(start, settings)
    # Kernels round differently, which would count as a reward.
    content += [settings.attn_implementation, transformers.__version__]
    content += _own_computations(architecture, settings.attn_implementation)
    if wants_compiling(settings.compile, run.ranks.device):
        content.append("compiled")
    if settings.varlen_attention and dtype.itemsize < 4:
        content.append("varlen")
    if not config.fast_paths:
        content.append("plain")
    return cache_root(config.data.cache_dir) / blake2b(json.dumps(content).encode(), digest_size=16).hexdigest()


def _own_computations(architecture: PretrainedConfig, attention: str) -> list[str]:
    """The parts of a model that are not computed by transformers' code alone."""
    parts = [] if long_rope.switch_length(architecture) is None else ["LongRoPE by row"]
    with suppress(UnknownStructure):
        if attention == "auto" and attention_implementation(text_config(meta_model(architecture))) == BLOCKWISE:
            parts.append(BLOCKWISE)
    return parts


@memory_phase(REFERENCE)
def _measure_reference(
    config: PreferenceConfig,
    data: PreparedComparisons,
    splits: Splits,
    share_prompts: str,
    bundle: TokenizerBundle,
    entry: Path,
    run: Run[PreferenceConfig],
) -> dict[str, np.ndarray]:
    """Load the reference and read all splits. Partial results are kept beside the cache entry `entry`."""
    ranks = run.ranks
    start = model_start(config)
    dtype = resolve_dtype(config.model.dtype, ranks.device)

    def load(place: torch.device) -> nn.Module:
        return load_reference(start, config.model, dtype, place, len(bundle.tokenizer), not config.lora.enabled)

    is_sharded = config.deepspeed.zero_stage == 3 and ranks.world_size > 1
    compiles = wants_compiling(config.model.compile, ranks.device)
    with prepare_frozen(
        "reference", load, "shard" if is_sharded else "keep", compiles, bundle, run
    ).gathered() as model:
        quiet_run = replace(run, display=None)  # the policy's reader reports whether prompts are shared
        reader = policy_reader(model, data, config.train, share_prompts, bundle, quiet_run)

        def measure(name: str, numbers: np.ndarray) -> np.ndarray:
            split = splits[name]
            if isinstance(split, Mismatches):
                logprobs = reader.measure_logprobs(model, split.rows(numbers), stoppable=False)
            else:
                logprobs = reader.measure_logprobs(model, split, numbers, stoppable=False)
            return logprobs.astype(np.float32)

        counts = {name: len(part) for name, part in splits.items()}
        window = WINDOW_MICRO_BATCHES * config.train.micro_batch_size * ranks.data_size
        started = time.monotonic()
        logprobs = measure_in_parts(measure, counts, window, entry, "reference row", run)
        run.update_manifest(reference_seconds=round(time.monotonic() - started, 3))
        return logprobs
