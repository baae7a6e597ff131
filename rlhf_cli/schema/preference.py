"""The loss options of `rlhf dpo` and `rlhf kto`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.schema.options import FloatOrAuto, UnsetFloat, opt, unread

SHARING_HELP = "compute a prompt once for all its responses, if supported and faster"
STRENGTH_HELP = "strength of the KL constraint; smaller values let the policy move further from the reference"


@dataclass
class DpoMethodConfig:
    """Direct preference optimisation (arXiv 2305.18290), and its variants without a reference."""

    beta: FloatOrAuto = opt(
        UnsetFloat(0.1),
        f"{STRENGTH_HELP}; simpo: scale of the reward; orpo: weight of the odds-ratio loss; auto = 0.1, or 2 for simpo",
        gt=0,
    )
    loss: Literal["sigmoid", "ipo", "simpo", "orpo"] = opt(
        "sigmoid",
        "sigmoid: the DPO loss; ipo: regress to a fixed margin, for noise-free labels (arXiv 2310.12036); simpo (arXiv"
        " 2405.14734) and orpo (arXiv 2403.07691): on mean token log-probabilities, without a reference",
    )
    label_smoothing: float = opt(0.0, "sigmoid, simpo: assumed fraction of flipped preference labels", ge=0, lt=0.5)
    simpo_gamma: float = opt(0.5, "simpo: target margin between the rewards of a pair", ge=0)
    sft_coef: FloatOrAuto = opt(
        UnsetFloat(0.0),
        "weight of an added SFT loss on the chosen responses (arXiv 2404.19733); auto = up to 1 where optim.lr=auto"
        " raises the rate for few rows and the loss is sigmoid, otherwise 0",
        before=0.0,
        ge=0,
    )
    share_prompts: Literal["auto", "never"] = opt("auto", SHARING_HELP)
    num_worst: int = opt(20, "number of worst-ranked evaluation rows saved to samples/ at each evaluation", ge=0)

    def check(self) -> Iterator[Problem]:
        if self.loss in ("ipo", "orpo"):
            yield from unread(self, ("label_smoothing",), "dpo.loss=sigmoid or simpo")
        if self.loss != "simpo":
            yield from unread(self, ("simpo_gamma",), "dpo.loss=simpo")
        if self.loss == "orpo" and self.sft_coef:
            yield Problem("sft_coef", "orpo has its own SFT loss of weight 1; remove this option, and set dpo.beta")


@dataclass
class KtoMethodConfig:
    """Kahneman-Tversky optimization (arXiv 2402.01306)."""

    beta: float = opt(0.1, STRENGTH_HELP, gt=0)
    desirable_weight: float = opt(1.0, "weight of a desirable response's loss; raise it if these are rare", gt=0)
    undesirable_weight: float = opt(1.0, "weight of an undesirable response's loss; raise it if these are rare", gt=0)
    share_prompts: Literal["auto", "never"] = opt("auto", f"pairs: {SHARING_HELP}")
    num_worst: int = opt(20, "number of worst-scored evaluation responses saved to samples/ at each evaluation", ge=0)
