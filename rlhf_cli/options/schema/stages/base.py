"""The options that all stages have."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.model import FAST_PATHS_HELP, LoadedModelConfig, LoraConfig
from rlhf_cli.options.schema.options import opt, section
from rlhf_cli.options.schema.sections import DeepspeedConfig, LaunchConfig, LoggingConfig, OptimConfig


class BatchPlan(NamedTuple):
    """The batch that a training stage divides among its ranks.

    Attributes:
        key: The option that sets `size`.
        size: Rows of the batch, over all ranks. An `Unset` number is still to be derived from the data.
        num_mini_batches: Optimizer steps into which the batch is cut.
        group_size: Rows that belong together, of which `size` must be a multiple.
    """

    key: str
    size: int
    num_mini_batches: int = 1
    group_size: int = 1

    @property
    def rows_per_step(self) -> int:
        return self.size if self.num_mini_batches == 1 else self.size // self.num_mini_batches  # keeps `Unset`


class ContextModel(NamedTuple):
    """A model that reads whole sequences, so that its context length limits the lengths that are set to "auto".

    Attributes:
        needs_same_tokenizer: It reads them only if its tokenizer is the policy's.
    """

    path: str
    revision: str | None
    trust_remote_code: bool
    needs_same_tokenizer: bool = False


@dataclass
class StageConfig:
    """What every stage has."""

    stage: str = opt("", "the stage this config is for")
    run_dir: str | None = opt(
        None, "output directory; null = runs/<stage>/<recipe>-<UTC time>-<random suffix>", affects_result=False
    )
    resume: Literal["auto", "never", "redo", "keep", "edited"] = opt(
        "auto",
        "auto: resume an unfinished run and leave a finished one as it is, unless options or inputs have changed;"
        " never: fail if run_dir has a run; redo: set a changed run aside and run it again, or restore a matching"
        " one; keep: accept a finished run whose inputs have changed, or that fails with its result; edited: resume"
        " a run with new learning rates, or new reward, loss or tool code",
        affects_result=False,
    )
    fast_paths: bool = opt(True, FAST_PATHS_HELP, affects_result=False)

    # Whether the policy is compared with the model that it started from: then no dropout may tell the two apart, and
    # that model must not change while the run goes on.
    HAS_REFERENCE = False
    # Whether data.path may name a training run, whose latest samples are then the rows.
    READS_SAMPLES = False
    # Whether reward.batch_size has an effect with any source, as the size of the stored parts.
    BATCHES_ALL_REWARDS = False
    # The group of optional dependencies that the stage needs, and their modules.
    EXTRA: ClassVar[tuple[str, tuple[str, ...]] | None] = None

    @property
    def frozen_policies(self) -> dict[str, str | None]:
        """The policies that the stage reads without training any, by the option that names each."""
        return {}

    @property
    def context_models(self) -> list[ContextModel]:
        """The existing models that read whole sequences; none if the model is trained from scratch."""
        return []


@dataclass
class TrainingStageConfig(StageConfig):
    """What a stage has that trains a model."""

    model: LoadedModelConfig = section(LoadedModelConfig, "the model to start from")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters")
    optim: OptimConfig = section(OptimConfig, "optimizer (AdamW) and learning rate schedule")
    deepspeed: DeepspeedConfig = section(DeepspeedConfig, "ZeRO sharding and offloading", affects_result=False)
    launch: LaunchConfig = section(LaunchConfig, "processes and nodes", affects_result=False)
    logging: LoggingConfig = section(LoggingConfig, "progress display and experiment trackers", affects_result=False)

    # If the stage cannot train on images: what to do instead.
    INSTEAD_WITH_IMAGES: ClassVar[str | None] = None

    @property
    def batch(self) -> BatchPlan:
        raise NotImplementedError

    @property
    def packs_rows(self) -> bool:
        """Whether some of the trained model's forward passes have several documents in a row."""
        return False

    @property
    def options_following_rate(self) -> dict[str, float]:
        """The options that are derived together with the learning rate, so that setting `optim.lr` changes them."""
        return {}

    def check(self) -> Iterator[Problem]:
        """What LoRA, quantisation, selective training and ZeRO rule out in each other."""
        model = self.model
        if self.lora.enabled and model.trainable.mode != "all":
            yield Problem("model.trainable.mode", f"{model.trainable.mode} and lora.enabled=true exclude each other")
        if model.quantization == "nf4" and not self.lora.enabled:
            yield Problem("model.quantization", "nf4 weights cannot be trained; set lora.enabled=true (QLoRA)")
        if model.quantization == "nf4" and self.deepspeed.zero_stage == 3:
            yield Problem("deepspeed", "zero3 cannot shard nf4 weights; use deepspeed=zero2")
