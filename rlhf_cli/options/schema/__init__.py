"""What a config may say: one dataclass per section, with defaults, meanings, allowed values and checks."""

from rlhf_cli.options.schema.alarms import *
from rlhf_cli.options.schema.building import *
from rlhf_cli.options.schema.data import *
from rlhf_cli.options.schema.env_texts import *
from rlhf_cli.options.schema.environment import *
from rlhf_cli.options.schema.evaluation import *
from rlhf_cli.options.schema.export import *
from rlhf_cli.options.schema.generation import *
from rlhf_cli.options.schema.model import *
from rlhf_cli.options.schema.options import *
from rlhf_cli.options.schema.reward import *
from rlhf_cli.options.schema.sections import *
from rlhf_cli.options.schema.stages import STAGES as STAGES
from rlhf_cli.options.schema.stages.base import *
from rlhf_cli.options.schema.stages.conversion import *
from rlhf_cli.options.schema.stages.distill import *
from rlhf_cli.options.schema.stages.dpo import *
from rlhf_cli.options.schema.stages.inference import *
from rlhf_cli.options.schema.stages.info import StageInfo as StageInfo
from rlhf_cli.options.schema.stages.kto import *
from rlhf_cli.options.schema.stages.ppo import *
from rlhf_cli.options.schema.stages.raft import *
from rlhf_cli.options.schema.stages.rl import *
from rlhf_cli.options.schema.stages.rl_maximizing import *
from rlhf_cli.options.schema.stages.rm import *
from rlhf_cli.options.schema.stages.sft import *
from rlhf_cli.options.schema.stages.supervised import *
