"""The public interface for a user's own advantage estimator or loss.

The built-in ones are in stages/. Start at policy.py, or at docs/guides/objectives.md.
"""

from rlhf_cli.objectives.policy import AdvantageInputs, PolicyLossInputs, policy_loss
from rlhf_cli.objectives.preference import PreferenceLossInputs

__all__ = ["AdvantageInputs", "PolicyLossInputs", "PreferenceLossInputs", "policy_loss"]
