"""The options of `rlhf dpo`."""

from dataclasses import dataclass
from typing import Literal

from rlhf_cli.schema.options import opt, section
from rlhf_cli.schema.preference import DpoMethodConfig
from rlhf_cli.schema.stages.supervised import PreferenceConfig


@dataclass
class DpoConfig(PreferenceConfig):
    stage: Literal["dpo"] = opt("dpo", "the stage this config is for")
    dpo: DpoMethodConfig = section(DpoMethodConfig, "DPO loss")

    @property
    def implicit_reward(self) -> DpoMethodConfig:
        return self.dpo
