"""From responses to rewards: reward models, functions, judges, servers, and the verifiers of math and code.

`open_reward` opens a source from Python. Start at source.py for the interface, and at shaping.py for how sources are
combined.
"""

from rlhf_cli.data.reasoning import split_reasoning
from rlhf_cli.reward.rewards import Scorer, open_reward

__all__ = ["Scorer", "open_reward", "split_reasoning"]
