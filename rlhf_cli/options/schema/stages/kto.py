"""The options of `rlhf kto`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import FeedbackDataConfig
from rlhf_cli.options.schema.options import FloatOrAuto, Options, UnsetFloat, opt, section
from rlhf_cli.options.schema.stages.info import (
    INPUT_OPTIONS,
    LEARNING_RATE_PANEL,
    PRETRAINING_OPTIONS,
    SUPERVISED_OPTIONS,
    TAX_PANEL,
    Panel,
    StageInfo,
)
from rlhf_cli.options.schema.stages.supervised import SHARING_HELP, STRENGTH_HELP, PreferenceConfig


@dataclass
class KtoMethodConfig(Options):
    """Kahneman-Tversky optimization (arXiv 2402.01306)."""

    beta: float = opt(0.1, STRENGTH_HELP, gt=0)
    desirable_weight: FloatOrAuto = opt(UnsetFloat(1.0), "weight of a desirable response's loss", gt=0)
    undesirable_weight: FloatOrAuto = opt(UnsetFloat(1.0), "weight of an undesirable response's loss", gt=0)
    share_prompts: Literal["auto", "never"] = opt("auto", f"pairs: {SHARING_HELP}")
    num_worst: int = opt(20, "number of worst-scored evaluation responses saved to samples/ at each evaluation", ge=0)


@dataclass
class KtoConfig(PreferenceConfig):
    stage: Literal["kto"] = opt("kto", "the stage this config is for")
    data: FeedbackDataConfig = section(FeedbackDataConfig, "responses labeled desirable or undesirable, or pairs")
    kto: KtoMethodConfig = section(KtoMethodConfig, "KTO loss")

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
    most_used=f"{INPUT_OPTIONS} kto.beta {SUPERVISED_OPTIONS}",
    not_applicable=f"lora.dropout {PRETRAINING_OPTIONS} data.allow_missing_prompt",
    method="KTO",
    card_settings=("kto.beta", "kto.desirable_weight", "kto.undesirable_weight"),
    panels=(
        Panel("KTO: loss", "loss", ("loss",), ("eval_loss",)),
        Panel("KTO: margin", "desirable − undesirable", ("rewards/margins",), ("eval_rewards/margins",)),
        Panel("KTO: separation of the labels", "AUC", held_out=("eval_rewards/auc",)),
        Panel("KTO: desirable responses", "implicit reward", ("rewards/chosen",), ("eval_rewards/chosen",)),
        Panel("KTO: KL estimate", "nats per response", ("kl",), ("eval_kl",)),
        TAX_PANEL,
        LEARNING_RATE_PANEL,
    ),
    accuracy="eval_rewards/accuracies",
)
