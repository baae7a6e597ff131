"""The options of `rlhf sft`."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import DataConfig
from rlhf_cli.options.schema.generation import GenerationConfig
from rlhf_cli.options.schema.options import opt, section
from rlhf_cli.options.schema.stages.info import (
    INPUT_OPTIONS,
    LEARNING_RATE_PANEL,
    SUPERVISED_OPTIONS,
    TAX_PANEL,
    Panel,
    StageInfo,
)
from rlhf_cli.options.schema.stages.supervised import LanguageModelConfig


@dataclass
class SftConfig(LanguageModelConfig):
    stage: Literal["sft"] = opt("sft", "the stage this config is for")
    data: DataConfig = section(DataConfig, "training data and tokenization")
    generation: GenerationConfig = section(
        GenerationConfig, "samples generated at each evaluation", affects_result=False
    )

    TEACHES_TEMPLATE = True

    @property
    def packs_rows(self) -> bool:
        return self.data.packing

    def check(self) -> Iterator[Problem]:
        yield from super().check()
        if self.data.format in ("prompts", "labelled") and not self.data.row_format:
            yield Problem(
                "data.format",
                f"{self.data.format} has no text to train on; set data.row_format,"
                " or use text_only, text2text, conversation, paired, ranked or hh",
            )


SFT = StageInfo(
    "sft",
    SftConfig,
    "supervised fine-tuning (full, LoRA, QLoRA, LISA), or pretraining from scratch",
    most_used=f"{INPUT_OPTIONS} {SUPERVISED_OPTIONS} data.packing",
    method="supervised fine-tuning",
    card_settings=(),
    panels=(Panel("Fine-tuning: loss", "nats per token", ("loss",), ("eval_loss",)), TAX_PANEL, LEARNING_RATE_PANEL),
)
