"""The options of `rlhf kto`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.schema.data import (
    FeedbackDataConfig,
)
from rlhf_cli.schema.options import opt, section
from rlhf_cli.schema.preference import DpoMethodConfig, KtoMethodConfig
from rlhf_cli.schema.stages.info import (
    INPUT_OPTIONS,
    LEARNING_RATE_PANEL,
    PRETRAINING_OPTIONS,
    SUPERVISED_OPTIONS,
    Panel,
    StageInfo,
)
from rlhf_cli.schema.stages.supervised import PreferenceConfig


@dataclass
class KtoConfig(PreferenceConfig):
    stage: Literal["kto"] = opt("kto", "the stage this config is for")
    data: FeedbackDataConfig = section(FeedbackDataConfig, "responses labeled desirable or undesirable, or pairs")
    kto: KtoMethodConfig = section(KtoMethodConfig, "KTO loss")

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        return DpoMethodConfig(self.kto.beta, share_prompts=self.kto.share_prompts)

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.train.global_batch_size == 1:
            yield Problem(
                "train.global_batch_size", "must be at least 2: KTO estimates the KL from a step's other rows"
            )


KTO = StageInfo(
    "kto",
    KtoConfig,
    "Kahneman-Tversky Optimization on single responses labeled good or bad",
    most_used=f"{INPUT_OPTIONS} kto.beta kto.desirable_weight kto.undesirable_weight {SUPERVISED_OPTIONS}",
    not_applicable=f"lora.dropout {PRETRAINING_OPTIONS} data.allow_missing_prompt",
    method="KTO",
    card_settings=("kto.beta", "kto.desirable_weight", "kto.undesirable_weight"),
    panels=(
        Panel("KTO: loss", "loss", ("loss",), ("eval_loss",)),
        Panel("KTO: margin", "desirable − undesirable", ("rewards/margins",), ("eval_rewards/margins",)),
        Panel("KTO: separation of the labels", "AUC", held_out=("eval_rewards/auc",)),
        Panel("KTO: desirable responses", "implicit reward", ("rewards/chosen",), ("eval_rewards/chosen",)),
        Panel("KTO: KL estimate", "nats per response", ("kl",), ("eval_kl",)),
        LEARNING_RATE_PANEL,
    ),
    accuracy="eval_rewards/accuracies",
)
