"""The interface between the stages and whatever generates their responses: the built-in sampler or vLLM."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Literal, Protocol

from torch import nn

from rlhf_cli.distributed.ranks import Ranks, gather_objects
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.node.compilers import why_vllm_cannot_start
from rlhf_cli.node.vllm import why_other_release
from rlhf_cli.options.schema import EvaluateConfig, GenerateConfig, RlConfig, RolloutConfig
from rlhf_cli.options.schema.stages.rl import beyond_vllm
from rlhf_cli.rollout.builtin.sampler import open_slots
from rlhf_cli.rollout.generation import Demand, Generation
from rlhf_cli.rollout.vllm.images import check_images, why_no_images
from rlhf_cli.rollout.vllm.known_models import why_unknown

EngineName = Literal["own", "vllm"]


class RolloutEngine(Protocol):
    """Generates responses with the weights of one policy. All ranks call each method together."""

    def open(self, sampling: RolloutConfig, stop: Sequence[str], demand: Demand) -> AbstractContextManager[Generation]:
        """A context in which each rank generates at its own pace. The rank must pause before it leaves.

        Args:
            stop: The chat template's stop strings, in addition to `sampling.stop`.
        """

    def awake(self) -> AbstractContextManager[object]:
        """A context in which the weights stay loaded from one `open` to the next. No other model may run in it."""

    def sync_weights(self) -> None:
        """Take over the policy's current weights. Costs nothing if they have not changed."""

    def close(self) -> None:
        """Release the engine's processes and memory. No other method may be called afterwards."""


class BuiltinEngine:
    """The sampler of rollout/builtin/sampler.py, which computes with the policy's own modules.

    Args:
        open_model: Yields the policy in evaluation mode with unsharded weights, for one call of `open`.
    """

    def __init__(self, open_model: Callable[[], AbstractContextManager[nn.Module]], tokenizer: Any, seed: int):
        self.open_model = open_model
        self.tokenizer = tokenizer
        self.seed = seed

    @contextmanager
    def open(self, sampling: RolloutConfig, stop: Sequence[str], demand: Demand) -> Iterator[Generation]:
        with (
            self.open_model() as model,
            open_slots(model, self.tokenizer, sampling, stop, self.seed, demand) as slots,
        ):
            yield slots

    def awake(self) -> AbstractContextManager[object]:
        return nullcontext()

    def sync_weights(self) -> None:
        """The weights are the policy's own."""

    def close(self) -> None:
        """Nothing is held between calls."""


def choose_engine(
    config: RlConfig | GenerateConfig | EvaluateConfig, has_gpu: bool, processors: Sequence[Processor | None] = ()
) -> tuple[EngineName, str]:
    """The engine that generation.engine=auto selects on this node, and the reason.

    Args:
        processors: Of the policies; None for one whose prompts have no images.
    """
    python = config.generation.vllm.python_path
    if not has_gpu:
        return "own", "there is no GPU"
    if not config.fast_paths:
        return "own", "fast_paths=false"
    if unsupported := beyond_vllm(config):
        return "own", f"vLLM does not support {' and '.join(unsupported)}"
    if not python.is_file():
        return "own", f"vLLM is not installed: {python} does not exist (run `rlhf install-vllm`)"
    if why := why_other_release(python) or why_vllm_cannot_start(str(python)):
        return "own", why
    for processor in filter(None, processors):
        if why := why_no_images(config.generation.vllm, processor, has_gpu):
            return "own", why
    policies = [config.model.path] if isinstance(config, RlConfig) else config.frozen_policies.values()
    for path in policies:
        if why := why_unknown(python, str(path), getattr(config.model, "revision", None), any(processors)):
            return "own", why
    return "vllm", f"there is a GPU and vLLM is installed ({python})"


def agree_on_engine(
    config: RlConfig | GenerateConfig | EvaluateConfig,
    ranks: Ranks,
    report: Callable[[str], None],
    processors: Sequence[Processor | None] = (),
) -> EngineName:
    """The engine to use, the same on every rank.

    Args:
        report: Receives the choice if the setting is `auto`.
        processors: As for `choose_engine`.

    Raises:
        ConfigError: The setting is `vllm`, which cannot read the images of a policy.
    """
    has_gpu = ranks.device.type != "cpu"
    if config.generation.engine == "vllm":
        for processor in processors:
            check_images(config.generation.vllm, processor, has_gpu)
    if config.generation.engine != "auto":
        return config.generation.engine
    choice = choose_engine(config, has_gpu, processors)
    engine, why = min(gather_objects(choice))  # own, if any rank needs it
    report(f"generation.engine=auto: {engine}, since {why}")
    return engine
