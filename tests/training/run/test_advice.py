"""Advice and next commands can be pasted: they compose, and they do what they promise."""

import shlex
from pathlib import Path

import pytest

from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import STAGES, DpoConfig, RmConfig, SftConfig
from rlhf_cli.training.run.advice import few_steps, length_in_epochs, length_in_iterations, stronger_run
from rlhf_cli.training.run.commands import command_name, next_commands
from rlhf_cli.training.supervised.outcome import check_endings
from tests.support.notices import record_notices

REWARD = "reward.sources=[{type: math}]"
EXPLICIT = ["train.epochs=1", "train.global_batch_size=64", "train.micro_batch_size=8", "optim.lr=2e-5"]


def composed(stage, words):
    found = compose_stage(stage, ["model.path=org/model", "data.path=rows.jsonl", *words])
    assert not found.problems + found.unmet
    return found.config


def length(config, num_rows=1000, world_size=1):
    if STAGES[config.stage].iterates:
        return length_in_iterations(config, config)
    return length_in_epochs(config, num_rows, world_size)


def options_in(text):
    return [word.strip("(),") for word in text.split() if "=" in word]


def steps_by_hand(config, num_rows):
    if config.stage == "ppo":
        return config.ppo.num_iterations * config.ppo.ppo_epochs * config.ppo.num_mini_batches
    size = config.train.global_batch_size
    if config.stage == "raft":
        return config.raft.num_iterations * config.raft.epochs * len(range(0, config.raft.batch_size, size))
    return config.train.max_steps or config.train.epochs * len(range(0, num_rows, size))


@pytest.mark.parametrize(
    ("stage", "words", "num_rows", "world_size"),
    [
        ("sft", EXPLICIT, 20, 1),
        ("sft", EXPLICIT, 1, 2),
        ("sft", [*EXPLICIT, "train.epochs=0.01"], 50_000, 8),
        ("rm", [*EXPLICIT, "train.global_batch_size=72"], 300, 3),
        ("dpo", [*EXPLICIT, "train.max_steps=1"], 100_000, 1),
        ("ppo", [REWARD, "ppo.num_iterations=2"], 20, 1),
        ("grpo", [REWARD, "ppo.num_iterations=1"], 20, 1),
        ("raft", [REWARD, "raft.num_iterations=1", "train.global_batch_size=64"], 20, 1),
    ],
)
def test_the_advised_options_are_valid_and_give_enough_steps(stage, words, num_rows, world_size):
    lines = record_notices()
    few_steps(length(composed(stage, words), num_rows, world_size))
    config = composed(stage, [*words, *options_in(lines.pop())])
    assert steps_by_hand(config, num_rows) >= 40
    few_steps(length(config, num_rows, world_size))
    assert not lines
    assert not [problem for problem in check_request(config, world_size, True, False) if "batch" in problem.key]


def test_smaller_batches_are_preferred_to_more_epochs():
    # 1,000 rows: 16 steps of 64, 32 of 32, 63 of 16.
    lines = record_notices()
    few_steps(length(composed("sft", EXPLICIT)))
    assert options_in(lines[0]) == ["train.global_batch_size=16"]


@pytest.mark.parametrize(
    ("lr", "steps", "expected"),
    [
        (1e-9, 1, ["optim.lr=1e-4", "train.max_steps=40"]),
        (1e-4, 1, ["train.max_steps=40"]),
        (1e-4, 100, ["optim.lr=3e-4", "train.max_steps=200"]),
        (1e-2, 100, ["train.max_steps=200"]),
    ],
)
def test_a_higher_rate_is_advised_only_where_it_is_the_likely_remedy(lr, steps, expected):
    config = composed("sft", [*EXPLICIT, f"optim.lr={lr}", f"train.max_steps={steps}"])
    assert options_in(stronger_run(config, length(config), default_lr=1e-4)) == expected


@pytest.mark.parametrize(
    ("stage", "words", "is_extended", "more"),
    [
        ("grpo", [], True, []),
        ("grpo", ["ppo.keep_final_state=false", "train.save_every=5"], True, []),
        ("raft", [], True, []),
        ("raft", ["train.save_every=0"], False, []),
    ],
)
def test_a_short_rl_run_is_continued_where_that_works(stage, words, is_extended, more):
    short = f"{STAGES[stage].stage}.num_iterations=1"
    config = composed(stage, [REWARD, short, "optim.lr=1e-2", "run_dir=runs/a", *words])
    advice = stronger_run(config, length(config), default_lr=1e-4)
    assert ("same run_dir" in advice) == is_extended
    assert options_in(advice) == [*more, length(config).longer]


def test_a_higher_dpo_rate_keeps_the_sft_loss():
    config = composed("dpo", [*EXPLICIT, "dpo.sft_coef=0.5", "train.max_steps=100"])
    assert options_in(stronger_run(config, length(config), 2e-5))[:2] == ["optim.lr=6e-5", "dpo.sft_coef=0.5"]


@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [
        ("eeee", "RRee", True),
        ("e", "R", True),
        ("eeee", "Reee", False),
        ("llll", "llll", False),  # longer than the limit from the start
        ("eeee", "llll", False),  # longer than they were, but they end when given room
        ("eell", "RRee", False),  # as many end as before
        ("", "", False),
    ],
)
def test_when_responses_have_stopped_ending(before, after, warns, notice_handler):
    rows = {"e": {"ending": "eos"}, "l": {"ending": "length"}, "R": {"ending": "length", "runs_on": True}}
    pairs = [(rows[old], rows[new]) for old, new in zip(before, after, strict=True)]
    check_endings(DpoConfig(), pairs, 1)
    assert [notice.name for notice in notice_handler.notices] == ["stopped_ending"] * warns


# --- commands


def manifest(kind, task, **more):
    return {"output": {"kind": kind, "task": task}, "template": "tokenizer", **more}


@pytest.mark.parametrize(
    "name", ["runs/a", "my runs/it's, [a]", "sweep/optim.lr=1e-5", "1e5", 'a\\"b\\', "$HOME/${x}", "é"]
)
def test_next_commands_survive_the_shell_and_hydra(name):
    config = RmConfig()
    config.data.path = [f"{name}.jsonl", "more.jsonl"]
    config.data.columns = {"text": "my text"}
    result = manifest("adapter", "sequence_classification", reward={"labels": ["sad", "1"]})
    merge, score, report = map(shlex.split, next_commands(config, Path(name), result))
    scoring, merging = (compose_stage(words[1], words[2:]) for words in (score, merge))
    assert not scoring.problems + scoring.unmet + merging.problems + merging.unmet
    (source,) = scoring.config.reward.sources
    assert (source.type, source.path, source.label) == ("classifier", name, "1")
    assert (scoring.config.data.path, scoring.config.data.columns) == (config.data.path, config.data.columns)
    assert (merging.config.merge.adapter, merging.config.run_dir) == (name, f"{name}_merged")
    assert report == ["rlhf", "report", name]


def test_the_first_command_is_the_next_stage():
    policy = manifest("policy", "causal_lm")
    assert next_commands(SftConfig(), Path("-run"), policy) == [
        "rlhf rm model.path=./-run data.path=PAIRS.jsonl",
        "rlhf chat ./-run",
        "rlhf report ./-run",
    ]
    words = shlex.split(next_commands(RmConfig(), Path("a b"), manifest("reward", "sequence_classification"))[0])
    assert words[1] == "ppo"
    assert compose_stage("ppo", words[2:]).config.reward.sources[0].path == "a b"
    classifier = manifest("reward", "sequence_classification", reward={"labels": ["harmless", "toxic"]})
    assert "toxic" not in next_commands(RmConfig(), Path("rm"), classifier)[0]
    dpo = DpoConfig()
    dpo.model.path = "runs/sft"
    words = shlex.split(next_commands(dpo, Path("a b"), policy)[0])
    assert compose_stage(words[1], words[2:]).config.evaluate.policies == ["runs/sft", "a b"]
    ppo = next_commands(composed("ppo", [REWARD]), Path("runs/ppo"), policy)[0]
    assert ppo.startswith("rlhf evaluate ")
    assert ppo.endswith(" reward.run=runs/ppo")
    judged = composed("grpo", ["reward.sources=[{type: judge, url: 'http://localhost/v1', model: m, mode: rank}]"])
    assert "reward.run" not in next_commands(judged, Path("runs/grpo"), policy)[0]


def test_grpo_has_its_own_name_but_is_stored_as_ppo():
    configs = [composed(stage, [REWARD]) for stage in ("grpo", "ppo", "raft")]
    assert [command_name(config) for config in configs] == ["grpo", "ppo", "raft"]
    assert configs[0].stage == "ppo"
