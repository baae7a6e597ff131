"""The stages by command, in the order of `rlhf --help`. Each is described at the end of its own file."""

from rlhf_cli.options.schema.stages.conversion import EXPORT, MERGE_LORA
from rlhf_cli.options.schema.stages.distill import DISTILL
from rlhf_cli.options.schema.stages.dpo import DPO
from rlhf_cli.options.schema.stages.inference import ANNOTATE, EVALUATE, GENERATE, SCORE
from rlhf_cli.options.schema.stages.kto import KTO
from rlhf_cli.options.schema.stages.ppo import GRPO, PPO
from rlhf_cli.options.schema.stages.raft import RAFT
from rlhf_cli.options.schema.stages.rm import RM
from rlhf_cli.options.schema.stages.sft import SFT

_STAGES = (SFT, RM, DPO, KTO, PPO, GRPO, RAFT, DISTILL, MERGE_LORA, SCORE, GENERATE, EVALUATE, ANNOTATE, EXPORT)
STAGES = {stage.name: stage for stage in _STAGES}
