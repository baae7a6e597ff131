"""The facts of `Phase.DATA` for the stages that generate responses. They need the models' configs, but no weights."""

from __future__ import annotations

from functools import partial

from transformers import PretrainedConfig

from rlhf_cli.errors import UnknownStructure
from rlhf_cli.models.architecture import hidden_size
from rlhf_cli.models.heads.reward_head import load_reward_config
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options.automatic.facts import CRITIC, NUM_PARAMETERS, NUM_ROWS, TEMPLATE, WIDTH
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.automatic.rule import Facts
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.training.plan.rl.sources import find_critic
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import find_start, policy_config


def data_facts(config: RlConfig, template: str, bundle: TokenizerBundle | None, num_prompts: int) -> Facts:
    """`bundle` is the policy's, with which a critic must agree; None to assume that it does."""
    return {
        TEMPLATE: lambda: template,
        NUM_ROWS: lambda: num_prompts,
        WIDTH: lambda: hidden_size(_policy(config)),
        NUM_PARAMETERS: partial(_num_parameters, config),
        CRITIC: partial(_critic, config, bundle),
    }


def _policy(config: RlConfig) -> PretrainedConfig:
    return policy_config(find_start(config.model.path, config.model.revision), config.model)


def _num_parameters(config: RlConfig) -> int:
    try:
        return count_parameters(meta_model(_policy(config))).total
    except UnknownStructure:  # it may still load and train
        return 0


def _critic(config: RlConfig, bundle: TokenizerBundle | None) -> CriticStart:
    origin = find_critic(config, bundle, find_start(config.model.path, None).path)
    assert origin is not None
    architecture = load_reward_config(origin.path, origin.revision, config.model.trust_remote_code)
    return CriticStart(hidden_size(architecture), origin.why_not_reward)
