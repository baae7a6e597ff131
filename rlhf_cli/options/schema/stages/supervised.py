"""The options of the stages that train on a fixed dataset."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import PreferenceDataConfig, TrainingSourceConfig
from rlhf_cli.options.schema.generation import GenerationConfig
from rlhf_cli.options.schema.model import ModelConfig, PolicyModelConfig
from rlhf_cli.options.schema.options import Options, section
from rlhf_cli.options.schema.sections import PolicyOptimConfig, SupervisedOptimConfig, TaxConfig, TrainConfig
from rlhf_cli.options.schema.stages.base import BatchPlan, ContextModel, TrainingStageConfig

SHARING_HELP = "compute a prompt once for all its responses, if supported and faster"
STRENGTH_HELP = "strength of the KL constraint; smaller values let the policy move further from the reference"


class Tuning(NamedTuple):
    """The usual learning rates and epochs of a loss, from which options/defaults.py derives unset options.

    Small datasets get more epochs and a higher rate. With these, SFT taught a style from 20 rows, which DPO did not.

    Attributes:
        long_rate: The peak learning rate of a long run of a 7B model.
        short_rate: The same for a short run. It always grows as the model gets narrower.
        scales_long_rate: Whether `long_rate` does too.
        max_epochs: The most epochs that a small dataset gets.
        min_long_width: The hidden size below which `long_rate` grows no further.
    """

    long_rate: float
    short_rate: float
    scales_long_rate: bool = False
    max_epochs: int = 8
    min_long_width: int = 0


SFT_TUNING = Tuning(long_rate=2e-5, short_rate=2e-5)  # Llama 2, arXiv 2307.09288
# The long rate is Zephyr's (Tunstall et al., arXiv 2310.16944). The short one was chosen in trials on few pairs.
IMPLICIT_REWARD_TUNING = Tuning(long_rate=5e-7, short_rate=4e-6, scales_long_rate=True)


@dataclass
class SupervisedConfig(TrainingStageConfig, Options):
    """What a stage has that trains by the supervised loop."""

    model: ModelConfig = section(ModelConfig, "the model to start from")
    optim: SupervisedOptimConfig = section(SupervisedOptimConfig, "optimizer (AdamW) and learning rate schedule")
    data: TrainingSourceConfig = section(TrainingSourceConfig, "training data and tokenization")
    train: TrainConfig = section(TrainConfig, "batch sizes, training length, evaluation and checkpoint intervals")

    # Whether the model maps a sequence to scores, instead of predicting tokens.
    HAS_SCORE_HEAD: ClassVar[bool] = False
    # Whether the stage can teach a chat template to a model that has none.
    TEACHES_TEMPLATE: ClassVar[bool] = False

    @property
    def start_kinds(self) -> tuple[str, ...]:
        """The kinds of model that `model.path` may name."""
        return ("policy", "reward") if self.HAS_SCORE_HEAD else ("policy",)

    @property
    def batch(self) -> BatchPlan:
        return BatchPlan("train.global_batch_size", self.train.global_batch_size)

    @property
    def loads_reference(self) -> bool:
        """Whether a reference model reads the data before training."""
        return False

    @property
    def disables_dropout(self) -> bool:
        """Whether the model's own dropout is off in training. `lora.dropout` still applies."""
        return self.HAS_REFERENCE

    @property
    def has_pooled_head(self) -> bool:
        return False

    @property
    def keeps_best(self) -> bool:
        """Whether the result is the step with the lowest held-out loss, if there is evaluation data."""
        return self.train.early_stopping.patience > 0

    @property
    def tax(self) -> TaxConfig:
        """The text on which the alignment tax is measured; none for a model that does not predict tokens."""
        return TaxConfig()

    @property
    def options_for_last_step(self) -> str:
        """The overrides that turn `keeps_best` off."""
        return "train.early_stopping.patience=0"

    @property
    def tuning(self) -> Tuning:
        return SFT_TUNING

    @property
    def options_against_drift(self) -> dict[str, float]:
        """Values, besides a lower learning rate, that would keep the policy closer to the text of the data."""
        return {}

    @property
    def context_models(self) -> list[ContextModel]:
        if self.model.init == "scratch":
            return []
        return [ContextModel(str(self.model.path), self.model.revision, self.model.trust_remote_code)]

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.enabled and self.model.init == "scratch":
            yield Problem("lora.enabled", "needs a pretrained model; drop either this option or model.init=scratch")
        has_held_out = self.data.eval_path or self.data.eval_split or self.data.splits_rows
        if self.train.early_stopping.patience and not has_held_out:
            yield Problem(
                "train.early_stopping.patience",
                "needs evaluation data: set data.validation_split_percentage or data.eval_path",
            )


@dataclass
class LanguageModelConfig(SupervisedConfig):
    """What SFT, DPO and KTO share: the model predicts tokens, so it has a loss on any text."""

    eval: TaxConfig = section(TaxConfig, "the alignment tax")

    @property
    def tax(self) -> TaxConfig:
        return self.eval


@dataclass
class PreferenceConfig(LanguageModelConfig):
    """What DPO and KTO share: a policy is trained on the implicit rewards of given responses."""

    model: PolicyModelConfig = section(PolicyModelConfig, "the policy to start from, which is also the reference")
    data: PreferenceDataConfig = section(PreferenceDataConfig, "pairs or rankings")
    optim: PolicyOptimConfig = section(PolicyOptimConfig, "optimizer (AdamW) and learning rate schedule")
    generation: GenerationConfig = section(
        GenerationConfig, "samples generated before and after training", affects_result=False
    )

    HAS_REFERENCE = True

    @property
    def loads_reference(self) -> bool:
        return True

    @property
    def tuning(self) -> Tuning:
        return IMPLICIT_REWARD_TUNING

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.lora.dropout:
            yield Problem("lora.dropout", "must be 0: dropout would add noise to the implicit rewards")
