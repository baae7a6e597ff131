"""Each advised override takes effect when it is appended to the user's own command, however that spells its options."""

from pathlib import Path

import pytest
import yaml

from rlhf_cli.common import notices
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.request import owners_in
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.training.plan.rl.epochs import describe_epochs, with_epochs
from rlhf_cli.training.rl.evaluation.outcome import choose_outcome
from rlhf_cli.training.rl.evaluation.verdict import find_failure
from rlhf_cli.training.rl.state import History, RlState
from rlhf_cli.training.run.advice import few_steps, length_in_epochs, length_in_iterations, stronger_run
from rlhf_cli.training.supervised.outcome import check_endings

NUM_PROMPTS = 10_000
INPUTS = ["model.path=org/model", "data.path=rows.jsonl"]
GRPO = {"num_iterations": 3, "alarms.overlap_rise": 0.7, "alarms.blank_rise": 0.3, "alarms.kl_budget": 20}
SHARED = {"optim.lr": 1e-6, "resume": "redo"}


def typed(prefix, options):
    return [f"{prefix}{key}={value}" for key, value in options.items()]


def in_file(values):
    Path("own.yaml").write_text(yaml.safe_dump(values))
    return ["conf=own.yaml"]


GRPO_COMMANDS = {
    "ppo": lambda: [*typed("ppo.", GRPO), *typed("", SHARED)],
    "grpo": lambda: [*typed("grpo.", GRPO), *typed("", SHARED)],
    "mapping": lambda: ["grpo={num_iterations: 3, alarms: {blank_rise: 0.3}}", *typed("", SHARED)],
    "prefix": lambda: [*typed("stages.grpo.grpo.", GRPO), *typed("stages.grpo.", SHARED)],
    "file": lambda: in_file({"grpo": GRPO} | SHARED),
    "project": lambda: in_file({"stages": {"sft": {}, "grpo": {"grpo": GRPO} | SHARED}}),
    "epochs": lambda: ["train.epochs=0.001", *typed("", SHARED)],
    "a limit that is reached": lambda: ["train.epochs=0.5", "grpo.num_iterations=3", *typed("", SHARED)],
    "a limit that is near": lambda: ["train.epochs=0.001", "grpo.num_iterations=3", *typed("", SHARED)],
}


def ended(config, rewards, signs=None, kl=0.0, episodes=0, **entries):
    """The state and outcome after evaluations with these rewards, of which the last has these signs and this KL."""
    history = History(best_step=0, eligible_step=len(rewards) - 2, **entries)
    state = RlState("", iteration=len(rewards) - 1, steps=1, episodes=episodes, history=history)
    for iteration, reward in enumerate(rewards):
        values = {config.selection.measure: [reward] * 64}
        state.history.evaluations.append({"iteration": iteration, "values": values, "tiers": {}, "scale": [0, 1]})
    state.history.evaluations[-1] |= {"signs": signs or {}, "kl": kl}
    return state, choose_outcome(config, state)


def failure(config, *arguments, **entries):
    planned = with_epochs(config, NUM_PROMPTS)
    return find_failure(planned, *ended(planned, *arguments, **entries), requested=config)


def rl_length(config):
    return length_in_iterations(with_epochs(config, NUM_PROMPTS), config)


def notice_of(warn, *arguments):
    warn(*arguments)
    return notices.handler.notices[-1].message


RL_MESSAGES = {
    "few steps": lambda config: notice_of(few_steps, rl_length(config)),
    "a part of the prompts": lambda config: describe_epochs(with_epochs(config, NUM_PROMPTS), NUM_PROMPTS),
    "a low rate": lambda config: stronger_run(config, rl_length(config), default_lr=1e-4),
    "a short run": lambda config: stronger_run(config, rl_length(config), default_lr=1e-6),
    "no gradient": lambda config: failure(config, [0, 0], symptoms=["equal_rewards"], episodes=1000),
    "a fall": lambda config: failure(config, [1, 0]),
    "a shared phrase": lambda config: failure(config, [0, 1], {"overlap_rise": 1}),
    "no eligible policy": lambda config: failure(config, [0, 1], {"blank_rise": 1}, kl=99),
    "an earlier policy": lambda config: ended(config, [0, 1, 2], {"blank_rise": 1}, kl=99)[1].advice,
    "a stop": lambda config: ended(config, [0, 1, 2], halted=True)[1].advice,
}
RUNS_ON = [({"ending": "eos"}, {"ending": "length", "runs_on": True})] * 4
SUPERVISED_MESSAGES = {
    "few steps": lambda config: notice_of(few_steps, length_in_epochs(config, 100, 1)),
    "a low rate": lambda config: stronger_run(config, length_in_epochs(config, 100, 1), default_lr=1e-4),
    "a short run": lambda config: stronger_run(config, length_in_epochs(config, 100, 1), default_lr=1e-6),
    "no end": lambda config: notice_of(check_endings, config, RUNS_ON, 1),
}


def composed(stage, words):
    found = compose_stage(stage, words)
    assert not found.problems + found.unmet
    return found


def follow(stage, words, message):
    """Append the overrides of a message to a command, and check that each has its value. Returns the new config."""
    shown = with_stage(message, owners_in(stage, words))
    overrides = [word.strip("(),.") for word in shown.split() if "=" in word]
    assert overrides, shown
    result = composed(stage, [*words, *overrides])
    for override in overrides:
        key, _, text = override.removeprefix(f"stages.{stage}.").partition("=")
        value = option_in(result.values, key)
        assert value == (float(text) if isinstance(value, float) else yaml.safe_load(text)), override
    return result.config


@pytest.mark.parametrize("command", GRPO_COMMANDS)
@pytest.mark.exhaustive_cases("ppo", "prefix", "project")
def test_the_advice_of_an_rl_run(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = [*INPUTS, "reward.sources=[{path: org/rm}]", "ppo.rollout_batch_size=64", *GRPO_COMMANDS[command]()]
    requested = composed("grpo", words).config
    config = with_epochs(requested, NUM_PROMPTS)
    for name, message in RL_MESSAGES.items():
        advised = with_epochs(follow("grpo", words, message(requested)), NUM_PROMPTS)
        if name in ("few steps", "a short run", "no gradient"):
            assert advised.ppo.num_iterations >= 2 * config.ppo.num_iterations, name
        if name == "a part of the prompts":
            assert advised.ppo.num_iterations * advised.iterations.num_prompts >= NUM_PROMPTS


@pytest.mark.parametrize("prefix", ["", "stages.dpo."])
@pytest.mark.parametrize("length", [{"train.epochs": 1}, {"train.max_steps": 2}], ids=str)
def test_the_advice_of_a_supervised_run(length, prefix):
    options = SHARED | length | {"train.global_batch_size": 64, "train.micro_batch_size": 16, "dpo.sft_coef": 0.1}
    words = [*INPUTS, *typed(prefix, options)]
    for message in SUPERVISED_MESSAGES.values():
        follow("dpo", words, message(composed("dpo", words).config))
