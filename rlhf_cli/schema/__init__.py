"""What a config may say: one dataclass per section, with defaults, meanings, allowed values and checks."""

from rlhf_cli.schema.alarms import *
from rlhf_cli.schema.data import *
from rlhf_cli.schema.environment import *
from rlhf_cli.schema.evaluation import *
from rlhf_cli.schema.export import *
from rlhf_cli.schema.generation import *
from rlhf_cli.schema.model import *
from rlhf_cli.schema.options import *
from rlhf_cli.schema.reward import *
from rlhf_cli.schema.sections import *
from rlhf_cli.schema.stages import STAGES as STAGES
from rlhf_cli.schema.stages.base import *
from rlhf_cli.schema.stages.conversion import *
from rlhf_cli.schema.stages.distill import *
from rlhf_cli.schema.stages.dpo import *
from rlhf_cli.schema.stages.inference import *
from rlhf_cli.schema.stages.info import StageInfo as StageInfo
from rlhf_cli.schema.stages.kto import *
from rlhf_cli.schema.stages.ppo import *
from rlhf_cli.schema.stages.raft import *
from rlhf_cli.schema.stages.rl import *
from rlhf_cli.schema.stages.rl_maximizing import *
from rlhf_cli.schema.stages.rm import *
from rlhf_cli.schema.stages.sft import *
from rlhf_cli.schema.stages.supervised import *
