"""The options of the stages that train on a fixed dataset."""

from collections.abc import Iterator
from dataclasses import dataclass

from rlhf_cli.errors import Problem
from rlhf_cli.schema.data import (
    PreferenceDataConfig,
    TrainingSourceConfig,
)
from rlhf_cli.schema.generation import GenerationConfig
from rlhf_cli.schema.model import (
    ModelConfig,
    PolicyModelConfig,
)
from rlhf_cli.schema.options import FloatOrAuto, UnsetFloat, opt, section
from rlhf_cli.schema.sections import (
    SupervisedOptimConfig,
    TrainConfig,
)
from rlhf_cli.schema.stages.base import BatchPlan, TrainingStageConfig

SHARING_HELP = "compute a prompt once for all its responses, if supported and faster"
STRENGTH_HELP = "strength of the KL constraint; smaller values let the policy move further from the reference"


@dataclass
class SupervisedConfig(TrainingStageConfig):
    """What a stage has that trains by the supervised loop."""

    model: ModelConfig = section(ModelConfig, "the model to start from")
    optim: SupervisedOptimConfig = section(SupervisedOptimConfig, "optimizer (AdamW) and learning rate schedule")
    data: TrainingSourceConfig = section(TrainingSourceConfig, "training data and tokenization")
    train: TrainConfig = section(TrainConfig, "batch sizes, training length, evaluation and checkpoint intervals")

    @property
    def batch(self) -> BatchPlan:
        return BatchPlan("train.global_batch_size", self.train.global_batch_size)

    @property
    def loads_reference(self) -> bool:
        """Whether a reference model reads the data before training."""
        return False

    @property
    def tuned_as(self) -> str:
        """The stage whose usual learning rates and epochs apply; see ops/defaults.py."""
        return self.stage

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.enabled and self.model.init == "scratch":
            yield Problem("lora.enabled", "needs a pretrained model; drop either this option or model.init=scratch")
        has_held_out = self.data.eval_path or self.data.eval_split or self.data.validation_split_percentage
        if self.train.early_stopping.patience and not has_held_out:
            yield Problem(
                "train.early_stopping.patience",
                "needs evaluation data: set data.validation_split_percentage or data.eval_path",
            )


@dataclass
class DpoOptimConfig(SupervisedOptimConfig):
    lr: FloatOrAuto = opt(
        UnsetFloat(0.0),
        "peak learning rate; 0 = 0.002 / hidden size (5e-7 for 4096), ten times that with LoRA; auto = the same on"
        " large datasets, and more on few rows; dpo.loss=orpo gets the rates of SFT",
        ge=0,
    )


@dataclass
class PreferenceConfig(SupervisedConfig):
    """What DPO and KTO share: a policy is trained on the implicit rewards of given responses."""

    model: PolicyModelConfig = section(PolicyModelConfig, "the policy to start from, which is also the reference")
    data: PreferenceDataConfig = section(PreferenceDataConfig, "pairs or rankings")
    optim: DpoOptimConfig = section(DpoOptimConfig, "optimizer (AdamW) and learning rate schedule")
    generation: GenerationConfig = section(GenerationConfig, "samples generated before and after training")

    HAS_REFERENCE = True

    @property
    def loads_reference(self) -> bool:
        return True

    @property
    def tuned_as(self) -> str:
        return "dpo"

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.dropout:
            yield Problem("lora.dropout", "must be 0: dropout would add noise to the implicit rewards")
