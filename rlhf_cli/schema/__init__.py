"""What a config may say: one dataclass per section, with defaults, meanings, allowed values and checks."""

from rlhf_cli.schema.data import *
from rlhf_cli.schema.distill import *
from rlhf_cli.schema.environment import *
from rlhf_cli.schema.evaluation import *
from rlhf_cli.schema.export import *
from rlhf_cli.schema.generation import *
from rlhf_cli.schema.model import *
from rlhf_cli.schema.options import *
from rlhf_cli.schema.preference import *
from rlhf_cli.schema.reward import *
from rlhf_cli.schema.rl import *
from rlhf_cli.schema.sections import *
from rlhf_cli.schema.stages import *
