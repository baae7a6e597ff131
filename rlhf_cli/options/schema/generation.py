"""Options of the `generation` section: sampling and the rollout engine."""

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import (
    IntOrAuto,
    MeasuredLength,
    Options,
    ResponseLength,
    UnsetInt,
    known_length,
    opt,
    section,
    unread,
)

# Arguments of vllm.LLM that generation.vllm.arguments must not set.
OWNED_BY_OPTION = {
    "model": "model.path",
    "tokenizer": "model.path",
    "dtype": "model.dtype",
    "seed": "the stage's seed",
    "max_model_len": "the prompt length and generation.max_new_tokens",
    "max_num_seqs": "generation.batch_size",
    "tensor_parallel_size": "generation.vllm.tensor_parallel",
    "gpu_memory_utilization": "generation.vllm.memory",
}
OWNED = (
    "load_format",
    "logprobs_mode",
    "generation_config",
    "enable_sleep_mode",
    "scheduling_policy",
    "pipeline_parallel_size",
    "data_parallel_size",
    "trust_remote_code",
)
# Methods of speculative decoding in vLLM 0.32: those without weights, and those that honor `draft_load_config`.
WEIGHTLESS_DRAFTS = ("ngram", "[ngram]", "ngram_gpu", "suffix", "custom_class")
LOADABLE_DRAFTS = ("eagle", "eagle3", "dflash", "dspark", "mtp")


@dataclass
class SamplingConfig(Options):
    max_new_tokens: int = opt(128, "maximum response length in tokens", ge=1)
    temperature: float = opt(1.0, "sampling temperature; 0 = greedy decoding", ge=0)
    top_k: int = opt(0, "sample from the k most likely tokens; 0 = all", ge=0)
    top_p: float = opt(1.0, "nucleus sampling: the most likely tokens up to this total probability", gt=0, le=1)
    stop: list[str] = opt(
        [], "stop strings, in addition to the chat template's; only a closing tag such as </answer> stays in the text"
    )
    batch_size: int | Literal["auto"] = opt(
        "auto",
        "most concurrent responses per rank; auto = as many as fit in free GPU memory, or 64 on a CPU",
        ge=1,
        affects_result=False,
    )

    def check(self) -> Iterator[Problem]:
        if "" in self.stop:
            yield Problem("stop", "contains an empty string, which would match everywhere; remove it")


@dataclass
class GenerationConfig(SamplingConfig):
    temperature: float = opt(0.7, "sampling temperature, by default that of `rlhf chat`; 0 = greedy decoding", ge=0)
    prompts: list[str] = opt([], "prompts for the samples; empty = the first held-out, or else training, prompts")
    num_prompts: int = opt(4, "number of prompts taken from the data; 0 = no samples", ge=0)


def _keeps_responses(config: object) -> bool:
    """Return whether a stage keeps its responses, which vLLM's arguments can change."""
    return not hasattr(config, "train")


@dataclass
class VllmConfig(Options):
    """vLLM, which runs in a process and a Python environment of its own."""

    python: str | None = opt(
        None,
        "Python interpreter of an environment with vLLM; null = the one that `rlhf install-vllm` creates, in"
        " $RLHF_VLLM or ~/.cache/rlhf/vllm",
    )
    memory: float | Literal["auto"] = opt(
        "auto",
        "fraction of each GPU's memory for vLLM's weights and KV cache; auto = all that is free, less 10% of the GPU",
        gt=0,
        lt=1,
    )
    tensor_parallel: IntOrAuto = opt(
        UnsetInt(1),
        "GPUs that share one vLLM; must divide the ranks per node; auto = the fewest that fit, or more for an"
        " estimated gain of 25%",
        before=1,
        ge=1,
    )
    arguments: dict[str, Any] = opt(
        {}, "further arguments of vllm.LLM, e.g. {kv_cache_dtype: fp8}", affects_result=_keeps_responses
    )

    def check(self) -> Iterator[Problem]:
        for name in self.arguments:
            if name in OWNED_BY_OPTION:
                yield Problem(f"arguments.{name}", f"follows from {OWNED_BY_OPTION[name]}; set that instead")
            elif name in OWNED:
                yield Problem(f"arguments.{name}", "cannot be changed, because rlhf depends on its value; remove it")

    @property
    def draft_problem(self) -> str | None:
        """Why the drafts that `arguments` ask for would not work. rlhf loads only the policy's weights."""
        given = self.arguments.get("speculative_config")
        draft = {str(name).replace("-", "_"): given[name] for name in given} if isinstance(given, dict) else {}
        model = draft.get("model") or self.arguments.get("spec_model")
        method = draft.get("method") or self.arguments.get("spec_method") or model
        if "ngram" in str(method) and isinstance(self, RolloutVllmConfig):
            return "vLLM's n-gram drafts have made the loss NaN; set it to null"
        if method is None or method in WEIGHTLESS_DRAFTS:
            return None
        loading = draft.get("draft_load_config")
        is_loaded = isinstance(loading, dict) and loading.get("load_format") != "dummy"
        preserved = str(self.arguments.get("sleep_preserve_parameter_names"))
        is_discarded = isinstance(self, RolloutVllmConfig) and "draft.*" not in preserved  # when vLLM sleeps
        if model and is_loaded and method in LOADABLE_DRAFTS and not is_discarded:
            return None
        return (
            "the draft model would have random weights and slow generation down, because vLLM gets only the policy's;"
            " set it to null"
        )

    @property
    def python_path(self) -> Path:
        """Where its Python should be."""
        if self.python is not None:
            return Path(self.python).expanduser()
        return Path(os.environ.get("RLHF_VLLM") or "~/.cache/rlhf/vllm").expanduser() / "bin" / "python"


@dataclass
class RolloutVllmConfig(VllmConfig):
    """vLLM on the same GPUs as the models under training."""

    offload_trainer: bool | None = opt(
        None,
        "move optimizer state (with ZeRO-2 also the trained weights) to CPU memory while vLLM generates; null = the"
        " memory plan decides",
        before=False,
    )


@dataclass
class WritingConfig(SamplingConfig):
    max_new_tokens: ResponseLength = opt(
        MeasuredLength(128),
        "maximum response length in tokens",
        ge=1,
    )
    engine: Literal["own", "vllm", "auto"] = opt(
        "own",
        "own = the built-in engine; auto = vllm on a GPU if it is installed and supports the other options",
        affects_result=False,
    )
    vllm: VllmConfig = section(VllmConfig, "vLLM, with generation.engine=vllm", affects_result=False)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.engine == "own":
            yield from unread(self.vllm, (), "generation.engine=vllm", "vllm.")


@dataclass
class RolloutConfig(WritingConfig):
    """Responses that are scored and trained on."""

    vllm: RolloutVllmConfig = section(RolloutVllmConfig, "vLLM, with generation.engine=vllm", affects_result=False)
    min_new_tokens: int = opt(0, "minimum response length in tokens; above 0 it biases the KL estimate", ge=0)
    length_sampler: list[int] | None = opt(
        None, "[min, max]: sample each response's maximum length from this range; null = max_new_tokens", ge=1
    )
    refill: bool = opt(True, "start new responses as others end (continuous batching)", affects_result=False)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        sampler = self.length_sampler
        longest = known_length(self.max_new_tokens, sys.maxsize)
        if sampler is not None and (len(sampler) != 2 or sampler[0] > sampler[1]):
            yield Problem("length_sampler", f"got {sampler}; allowed: [min, max] with min <= max")
        elif sampler is not None and sampler[1] > longest:
            yield Problem(
                "length_sampler", f"goes up to {sampler[1]}, but generation.max_new_tokens is {self.max_new_tokens}"
            )
        shortest = min(sampler) if sampler else longest
        if self.engine == "vllm":
            yield from unread(self, ("refill",), "generation.engine=own")
        if self.min_new_tokens > shortest:
            yield Problem("min_new_tokens", f"{self.min_new_tokens} is more than the shortest limit, {shortest}")

    @property
    def filters(self) -> list[str]:
        """Options that make the sampler another distribution than softmax(logits / temperature)."""
        changed = {"top_k": self.top_k > 0, "top_p": self.top_p < 1, "min_new_tokens": self.min_new_tokens > 0}
        return [f"generation.{name}" for name, is_set in changed.items() if is_set]
