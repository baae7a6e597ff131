"""The interface of replaceable advantage estimators and losses. See docs/guides/objectives.md."""

from rlhf_cli.objectives.policy import AdvantageInputs, PolicyLossInputs, policy_loss
from rlhf_cli.objectives.preference import PreferenceLossInputs

__all__ = ["AdvantageInputs", "PolicyLossInputs", "PreferenceLossInputs", "policy_loss"]
