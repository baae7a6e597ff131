"""The options of `rlhf dpo`."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.schema.options import opt, section
from rlhf_cli.schema.preference import DpoMethodConfig
from rlhf_cli.schema.stages.info import (
    INPUT_OPTIONS,
    LEARNING_RATE_PANEL,
    PRETRAINING_OPTIONS,
    SUPERVISED_OPTIONS,
    Panel,
    StageInfo,
    When,
)
from rlhf_cli.schema.stages.supervised import PreferenceConfig


@dataclass
class DpoConfig(PreferenceConfig):
    stage: Literal["dpo"] = opt("dpo", "the stage this config is for")
    dpo: DpoMethodConfig = section(DpoMethodConfig, "DPO loss")

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        return self.dpo


DPO = StageInfo(
    "dpo",
    DpoConfig,
    "Direct Preference Optimization on pairs or rankings; also IPO, SimPO, ORPO",
    most_used=f"{INPUT_OPTIONS} dpo.beta dpo.loss {SUPERVISED_OPTIONS}",
    not_applicable=f"lora.dropout {PRETRAINING_OPTIONS}",
    method="DPO",
    variants=(When("IPO", "dpo.loss", "ipo"), When("SimPO", "dpo.loss", "simpo"), When("ORPO", "dpo.loss", "orpo")),
    card_settings=(
        "dpo.loss",
        "dpo.beta",
        When("dpo.simpo_gamma", "dpo.loss", "simpo"),
        When("dpo.sft_coef", "dpo.sft_coef"),
    ),
    panels=(
        Panel("DPO: loss", "loss", ("loss",), ("eval_loss",)),
        Panel("DPO: accuracy", "accuracy", ("rewards/accuracies",), ("eval_rewards/accuracies",)),
        Panel("DPO: margin", "chosen − rejected", ("rewards/margins",), ("eval_rewards/margins",)),
        Panel("DPO: chosen responses", "log-probability", ("logps/chosen",)),
        LEARNING_RATE_PANEL,
    ),
    accuracy="eval_rewards/accuracies",
)
