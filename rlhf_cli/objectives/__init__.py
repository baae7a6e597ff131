"""The interface of replaceable advantage estimators and losses. See docs/objectives.md."""

from rlhf_cli.objectives.policy import AdvantageInputs, PolicyLossInputs, policy_loss

__all__ = ["AdvantageInputs", "PolicyLossInputs", "policy_loss"]
