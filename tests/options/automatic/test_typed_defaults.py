"""Typing the value that an option would get anyway changes no other value."""

import json
import math
from itertools import product

import pytest
import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.switches import LAST_LAYERS
from rlhf_cli.options.automatic import facts
from rlhf_cli.options.automatic.lengths import PROMPT, RESPONSE
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.automatic.optimization import LABEL_WEIGHTS
from rlhf_cli.options.automatic.penalty import ESTIMATOR, KL_IN
from rlhf_cli.options.automatic.rewards import CONTROLLER, KL_COEF, NORMALIZED
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import STAGES, flatten, to_dict
from tests.support.automatic import resolved

MODEL = "reward.sources=[{path:org/rm}]"
FACTS = {facts.WIDTH: 2048, facts.CRITIC: CriticStart(1024, ""), facts.NUM_ROWS: 500}
# A typed ppo.kl_coef is fixed and on the reward's raw scale, unlike `auto`. These options act together with it.
KL_PENALTY = {*NORMALIZED, KL_COEF, KL_IN, ESTIMATOR, CONTROLLER, "raft.kl_coef", "raft.kl_controller"}
# If one of KTO's weights is typed, the other is 1, as in TRL.
TOGETHER = (KL_PENALTY, {*LABEL_WEIGHTS})
# Commands that take other branches of the rules than a bare one.
VARIANTS = [
    f"ppo {MODEL}",
    f"ppo {MODEL} lora=r16 ppo.rollout_batch_size=6",
    f"ppo {MODEL} ppo.kl_coef=0.3 ppo.ppo_epochs=2 optim.lr=0.001",
    f"grpo {MODEL}",
    f"raft {MODEL} reward.normalize=true",
    "dpo dpo.loss=simpo",
    "dpo lora=r16",
    "sft model.init=scratch",
]


def values_of(stage, arguments):
    """Return the values as composed, and as the run uses them."""
    composed = compose_stage(stage, arguments)
    assert composed.problems == [], arguments
    lines = composed.origin.chosen and composed.origin.chosen.lines
    used = resolved(composed.config, FACTS, composed=lines).config
    return dict(flatten(composed.values)), json.loads(json.dumps(dict(flatten(to_dict(used)))))


def changes_by_typing(command, groups_of):
    """Type groups of options with the values that they would get, and return the other values that change."""
    stage, *arguments = command.split()
    composed, used = values_of(stage, arguments)
    keys = STAGES[stage].options.keys() & used.keys() - {argument.partition("=")[0] for argument in arguments}
    if not used.get("lora.enabled"):  # its options have no value then, and ask for LoRA
        keys = {key for key in keys if not key.startswith("lora.")}
    keys.discard(LAST_LAYERS)  # which is rejected without its mode
    changes = {}
    for group in groups_of(sorted(keys)):
        compared = set(used).difference(*(keys for keys in TOGETHER if keys.intersection(group)))
        if RESPONSE in group:  # a typed limit leaves the rest of the context to the prompts
            compared.discard(PROMPT)
        for typed in {tuple(f"{key}={as_yaml(values[key])}" for key in group) for values in (composed, used)}:
            _, now = values_of(stage, [*arguments, *typed])
            changes |= {key: (used[key], now[key]) for key in compared if now[key] != used[key]}
    return changes


def as_yaml(value):
    return yaml.safe_dump([value], default_flow_style=True, width=math.inf).strip()[1:-1]


def halves(keys):
    """For any two options, one of these groups has the first without the second."""
    for bit, side in product(range(len(keys).bit_length()), (0, 1)):
        yield [key for index, key in enumerate(keys) if index >> bit & 1 == side]


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.exhaustive_cases("rm", "dpo", "kto", "grpo", "distill")
def test_every_option_of_a_stage(stage):
    assert changes_by_typing(stage, halves) == {}


@pytest.mark.parametrize("command", VARIANTS)
@pytest.mark.exhaustive_cases("ppo * lora=*", "ppo * ppo.kl_coef=*", "grpo *", "raft *", "dpo *", "sft *")
def test_each_option_of_the_rules_in_other_commands(command):
    rules = rules_of(STAGES[command.split()[0]].stage)
    read = {key for rule in rules for key in (*rule.options, *rule.dependencies)}
    assert changes_by_typing(command, lambda keys: ([key] for key in keys if key in read)) == {}
