"""The options of the stages that convert a model: merge-lora and export."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.options.schema.export import ExportedModelConfig, ExportTargetConfig
from rlhf_cli.options.schema.model import MergeConfig
from rlhf_cli.options.schema.options import Options, opt, section
from rlhf_cli.options.schema.sections import ProgressConfig
from rlhf_cli.options.schema.stages.base import StageConfig
from rlhf_cli.options.schema.stages.info import StageInfo


@dataclass
class MergeLoraConfig(StageConfig, Options):
    stage: Literal["merge-lora"] = opt("merge-lora", "the stage this config is for")
    merge: MergeConfig = section(MergeConfig, "adapter, base model and output format")
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)


@dataclass
class ExportConfig(StageConfig, Options):
    stage: Literal["export"] = opt("export", "the stage this config is for")
    model: ExportedModelConfig = section(ExportedModelConfig, "the policy: a full model or a LoRA adapter")
    export: ExportTargetConfig = section(ExportTargetConfig, "output format, llama.cpp and upload")
    logging: ProgressConfig = section(ProgressConfig, "progress display", affects_result=False)

    @property
    def frozen_policies(self) -> dict[str, str | None]:
        return {"model.path": self.model.path}


MERGE_LORA = StageInfo(
    "merge-lora",
    MergeLoraConfig,
    "merge a LoRA adapter into its base model",
    most_used="merge.adapter merge.base run_dir",
    method="LoRA merge",
    skips_training_options=True,
)
EXPORT = StageInfo(
    "export",
    ExportConfig,
    "export a policy for llama.cpp, Ollama or vLLM, and upload it to the Hub",
    most_used="model.path run_dir export.format export.quantization export.llama_cpp export.push_to_hub",
    may_change=("export.push_to_hub", "export.private"),
    change_note="the exported files are reused",
    repeat_note="exported before; its files are reused if they are still current",
)
