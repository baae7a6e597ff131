"""The options of `rlhf rm`."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.options.schema.data import ComparisonDataConfig
from rlhf_cli.options.schema.model import LoraConfig, ModelConfig
from rlhf_cli.options.schema.options import Options, opt, section
from rlhf_cli.options.schema.stages.info import INPUT_OPTIONS, LEARNING_RATE_PANEL, SUPERVISED_OPTIONS, Panel, StageInfo
from rlhf_cli.options.schema.stages.supervised import SFT_TUNING, SupervisedConfig, Tuning

# Reward models overfit sooner than policies. The long rate is RLHFlow's 5e-6; it has also used 2e-6, Tulu 3 3e-6 and
# OpenRLHF 9e-6. At a hidden size of 1024 and below, and in short runs, the rates are those of SFT.
RM_TUNING = SFT_TUNING._replace(long_rate=5e-6, scales_long_rate=True, min_long_width=1024, max_epochs=4)


@dataclass
class ComparisonConfig(Options):
    head: Literal["fit", "random"] = opt(
        "fit",
        "how a new score head on a pretrained model starts: fit = fitted to the frozen model, whose own dropout is then"
        " off; random = with random weights",
        before="random",
    )
    pooled_head: bool = opt(
        False,
        "the head also reads the response's mean state in a middle layer, which can save labels; only rlhf can load the"
        " result",
    )
    result: Literal["best", "last"] = opt(
        "best",
        "the step that model/ holds: best = the lowest held-out loss, with up to ten evaluations if train.eval_every"
        " is 0; early stopping always keeps the best",
        before="last",
    )
    # On by default, since it raised the accuracy on the human-labelled ETHICS pairs.
    calibrate: bool = opt(
        True,
        "where the best step is kept: fit one factor for the scores at each evaluation, so that an overconfident step"
        " can win, and multiply the saved head by it",
        before=False,
    )
    augment: float = opt(
        0.0,
        "pairs and rankings: fraction of the training rows whose best response is also trained to beat a repeated, cut"
        " off, empty, padded or swapped one; typically 0.5",
        ge=0,
        le=1,
    )
    center_coef: float = opt(
        0.0,
        "pairs and rankings: weight of the penalty (r_chosen + r_rejected)^2 that centers scores on 0; typically 0.01",
        ge=0,
    )
    share_prompts: Literal["auto", "never"] = opt(
        "auto", "pairs and rankings: compute a prompt once for all its responses, if supported and faster"
    )
    class_weights: Literal["none", "balanced"] = opt(
        "none", "labels: balanced = give every class the same total weight"
    )
    reference: Literal["chosen", "rejected", "all"] = opt(
        "chosen", "evaluation responses whose score mean and std are stored for reward.normalize"
    )
    num_worst: int = opt(20, "number of worst-ranked evaluation rows saved to samples/ at each evaluation", ge=0)


@dataclass
class RmConfig(SupervisedConfig):
    stage: Literal["rm"] = opt("rm", "the stage this config is for")
    model: ModelConfig = section(ModelConfig, "the model to start from; a score head is added")
    lora: LoraConfig = section(LoraConfig, "LoRA adapters; the score head is trained in full")
    data: ComparisonDataConfig = section(ComparisonDataConfig, "pairs, rankings or labelled texts")
    rm: ComparisonConfig = section(ComparisonConfig, "reward model loss and evaluation")

    HAS_SCORE_HEAD = True
    TEACHES_TEMPLATE = True

    @property
    def disables_dropout(self) -> bool:
        """A fitted head reads small differences of the hidden states, which the noise of dropout would drown."""
        return self.rm.head == "fit" and self.model.init != "scratch"

    @property
    def has_pooled_head(self) -> bool:
        return self.rm.pooled_head

    @property
    def keeps_best(self) -> bool:
        return super().keeps_best or self.rm.result == "best"

    @property
    def options_for_last_step(self) -> str:
        return f"rm.result=last {super().options_for_last_step}"

    @property
    def tuning(self) -> Tuning:
        if self.model.init == "scratch":
            return SFT_TUNING._replace(max_epochs=RM_TUNING.max_epochs)
        return RM_TUNING


RM = StageInfo(
    "rm",
    RmConfig,
    "train a reward model on preference pairs, rankings or class labels",
    most_used=f"{INPUT_OPTIONS} {SUPERVISED_OPTIONS}",
    method="reward modeling",
    card_settings=(),
    panels=(
        Panel("Reward model: loss", "loss", ("loss",), ("eval_loss",)),
        Panel("Reward model: accuracy", "accuracy", ("accuracy",), ("eval_accuracy",)),
        Panel("Reward model: margin", "chosen − rejected", ("margin",), ("eval_margin",)),
        LEARNING_RATE_PANEL,
    ),
)
