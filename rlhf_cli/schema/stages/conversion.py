"""The options of the stages that convert a model: merge-lora and export."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.schema.export import ExportedModelConfig, ExportTargetConfig
from rlhf_cli.schema.model import (
    MergeConfig,
)
from rlhf_cli.schema.options import opt, section
from rlhf_cli.schema.sections import (
    ProgressConfig,
)
from rlhf_cli.schema.stages.base import StageConfig


@dataclass
class MergeLoraConfig(StageConfig):
    stage: Literal["merge-lora"] = opt("merge-lora", "the stage this config is for")
    merge: MergeConfig = section(MergeConfig, "adapter, base model and output format")
    logging: ProgressConfig = section(ProgressConfig, "progress display")


@dataclass
class ExportConfig(StageConfig):
    stage: Literal["export"] = opt("export", "the stage this config is for")
    model: ExportedModelConfig = section(ExportedModelConfig, "the policy: a full model or a LoRA adapter")
    export: ExportTargetConfig = section(ExportTargetConfig, "output format, llama.cpp and upload")
    logging: ProgressConfig = section(ProgressConfig, "progress display")
