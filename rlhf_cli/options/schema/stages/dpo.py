"""The options of `rlhf dpo`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.options import (
    FloatOrAuto,
    FunctionName,
    Options,
    UnsetFloat,
    opt,
    section,
    split_function,
    unread,
)
from rlhf_cli.options.schema.stages.info import (
    INPUT_OPTIONS,
    LEARNING_RATE_PANEL,
    PRETRAINING_OPTIONS,
    SUPERVISED_OPTIONS,
    TAX_PANEL,
    Panel,
    StageInfo,
    When,
)
from rlhf_cli.options.schema.stages.supervised import SFT_TUNING, SHARING_HELP, STRENGTH_HELP, PreferenceConfig, Tuning


@dataclass
class DpoMethodConfig(Options):
    """Direct preference optimisation (arXiv 2305.18290), and its variants without a reference."""

    beta: FloatOrAuto = opt(
        UnsetFloat(0.1),
        f"{STRENGTH_HELP}; simpo: scale of the reward; orpo: weight of the odds-ratio loss",
        gt=0,
    )
    loss: Literal["sigmoid", "ipo", "simpo", "orpo"] | FunctionName = opt(
        "sigmoid",
        "sigmoid: the DPO loss; ipo: regress to a fixed margin, for noise-free labels (arXiv 2310.12036); simpo (arXiv"
        " 2405.14734) and orpo (arXiv 2403.07691): on mean token log-probabilities, without a reference;"
        " FILE.py:FUNCTION: your own loss of each pair",
    )
    loss_kwargs: dict[str, Any] = opt({}, "keyword arguments of your own dpo.loss")
    label_smoothing: float = opt(0.0, "sigmoid, simpo: assumed fraction of flipped preference labels", ge=0, lt=0.5)
    simpo_gamma: float = opt(0.5, "simpo: target margin between the rewards of a pair", ge=0)
    sft_coef: FloatOrAuto = opt(
        UnsetFloat(0.0),
        "weight of an added SFT loss on the chosen responses (arXiv 2404.19733)",
        before=0.0,
        ge=0,
    )
    share_prompts: Literal["auto", "never"] = opt("auto", SHARING_HELP)
    num_worst: int = opt(20, "number of worst-ranked evaluation rows saved to samples/ at each evaluation", ge=0)

    @property
    def has_user_loss(self) -> bool:
        return split_function(self.loss) is not None

    def check(self) -> Iterator[Problem]:
        if not self.has_user_loss:
            yield from unread(self, ("loss_kwargs",), "dpo.loss=FILE.py:FUNCTION")
        if self.loss not in ("sigmoid", "simpo"):
            yield from unread(self, ("label_smoothing",), "dpo.loss=sigmoid or simpo")
        if self.loss != "simpo":
            yield from unread(self, ("simpo_gamma",), "dpo.loss=simpo")
        if self.loss == "orpo" and self.sft_coef:
            yield Problem("sft_coef", "orpo has its own SFT loss of weight 1; remove this option, and set dpo.beta")


@dataclass
class DpoConfig(PreferenceConfig):
    stage: Literal["dpo"] = opt("dpo", "the stage this config is for")
    dpo: DpoMethodConfig = section(DpoMethodConfig, "DPO loss")

    @property
    def loads_reference(self) -> bool:
        return self.dpo.loss not in ("simpo", "orpo")

    @property
    def tuning(self) -> Tuning:
        return SFT_TUNING if self.dpo.loss == "orpo" else super().tuning

    @property
    def options_following_rate(self) -> dict[str, float]:
        return {"dpo.sft_coef": self.dpo.sft_coef}

    @property
    def options_against_drift(self) -> dict[str, float]:
        return {} if self.dpo.loss == "orpo" else {"dpo.sft_coef": max(1.0, 2 * self.dpo.sft_coef)}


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
        TAX_PANEL,
        LEARNING_RATE_PANEL,
    ),
    custom_metrics="loss/*",
    accuracy="eval_rewards/accuracies",
)
