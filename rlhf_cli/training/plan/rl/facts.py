"""The facts of `Phase.DATA` for the stages that generate responses. They need the models' configs, but no weights."""

from __future__ import annotations

from functools import partial

from rlhf_cli.models.architecture import hidden_size
from rlhf_cli.models.heads.reward_head import load_reward_config
from rlhf_cli.options.automatic.facts import CRITIC, TEMPLATE, WIDTH
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.automatic.rule import Facts
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.plan.rl.sources import find_critic
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import find_start, policy_config


def model_facts(config: RlConfig, template: str, bundle: TokenizerBundle | None) -> Facts:
    """`bundle` is the policy's, with which a critic must agree; None to assume that it does."""
    return {TEMPLATE: lambda: template, WIDTH: partial(_width, config), CRITIC: partial(_critic, config, bundle)}


def _width(config: RlConfig) -> int:
    return hidden_size(policy_config(find_start(config.model.path, config.model.revision), config.model))


def _critic(config: RlConfig, bundle: TokenizerBundle | None) -> CriticStart:
    origin = find_critic(config, bundle, find_start(config.model.path, None).path)
    assert origin is not None
    architecture = load_reward_config(origin.path, origin.revision, config.model.trust_remote_code)
    return CriticStart(hidden_size(architecture), origin.why_not_reward)
