"""Name what slows a run on GPUs, with its estimated cost: fast paths that the model lacks, and offloading.

A fast path that fails its check after the model has loaded reports that itself.
"""

from __future__ import annotations

from collections.abc import Callable

from transformers import PreTrainedModel

from rlhf_cli.common.notices import notify
from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.kernels import slow_kernels
from rlhf_cli.models.layout.row_layout import why_no_layout
from rlhf_cli.models.layout.sinks_and_caps import BLOCKWISE
from rlhf_cli.models.memory.block_sizes import cached_layers
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.plan import cost
from rlhf_cli.training.plan.search import Needs
from rlhf_cli.training.run.session import TrainingConfig


def report_missing_paths(
    shell: PreTrainedModel, size: cost.ModelSize, length: float, repeated: Callable[[], float]
) -> None:
    """Give a line for each fast path that a model lacks.

    Args:
        shell: With the attention implementation of the run.
        length: The tokens of a typical sequence.
        repeated: Returns the tokens that shared prompts would save, for each one that they would compute.
    """
    name = shell.config.model_type
    token = cost.TOKEN * size.active + cost.BLOCK * size.num_blocks / length  # in a pass of one sequence
    packages, advice = slow_kernels(shell)
    if packages:
        per_layer = cost.PLAIN_CONVOLUTION if packages == ["causal_conv1d"] else cost.PLAIN_RECURRENCE
        num_layers = size.num_blocks - len(cached_layers(shell.config)) or size.num_blocks  # a block may have both
        slower = _adds(per_layer * num_layers / token)
        message = f"{name} lacks GPU kernels and uses a slow PyTorch fallback, {slower}; {advice}"
        notify("slow_setup", message, subject=name)
    if num_scores := _unfused_scores(shell, length):
        slower = _adds(cost.UNFUSED_SCORE * num_scores / token)
        message = f"{name} runs without a fused attention kernel, {slower} at {length:,.0f} tokens"
        notify("slow_model", message, subject="attention")
    if (reason := why_no_layout(shell)) is not None and (fraction := repeated()):
        message = f"{name} {reason}, so it computes a prompt again for each response, {_adds(fraction)}"
        notify("slow_model", message, subject="prompts")


def report_offloading(config: TrainingConfig, needs: Needs) -> None:
    """Give a line if a config, which has the values of its plan, offloads anything."""
    parts = {"optimizer": config.deepspeed.offloads("optimizer"), "weights": config.deepspeed.offloads("param")}
    unit = "step"
    if isinstance(config, RlConfig):
        generation = config.generation
        parts["frozen models"] = config.models.frozen == "offload"
        parts["trainer during generation"] = generation.engine == "vllm" and bool(generation.vllm.offload_trainer)
        unit = "iteration of full-length responses"
    if needs.offload_seconds and (offloaded := [name for name, is_offloaded in parts.items() if is_offloaded]):
        notify(
            "offloading",
            f"the plan offloads the {' and the '.join(offloaded)} to CPU memory ({needs.host / 2**30:.1f} GiB per"
            f" rank), which takes an estimated {needs.offload_seconds:,.1f} of the {needs.total_seconds:,.1f} seconds"
            f" of each {unit} on H100s",
        )


def _unfused_scores(shell: PreTrainedModel, length: float) -> float:
    """The attention scores per token that pass through GPU memory. Sinks have a fused kernel, unlike a soft cap."""
    text = architecture.text_config(shell)
    layers = cached_layers(shell.config)
    keys = 0.0
    if attention_implementation(text) == "eager":
        keys = length * len(layers)
    elif attention_implementation(text) == BLOCKWISE and architecture.caps_attention(shell):
        keys = sum(min(length / 2, layer.window) for layer in layers)
    return keys and keys * text.num_attention_heads


def _adds(fraction: float) -> str:
    return f"which adds an estimated {max(0.01, fraction):.0%} to the time of a training pass"
