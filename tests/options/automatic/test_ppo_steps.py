"""PPO's automatic epochs and mini-batches, in new, repeated and branched runs."""

import json

import pytest

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from tests.support.stored_runs import take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl", "reward.sources=[{type:math}]"]


def steps(composed):
    assert composed.problems + composed.unmet == []
    return composed.config.ppo.ppo_epochs, composed.config.ppo.num_mini_batches


def compose(arguments):
    return compose_stage("ppo", [*INPUTS, *arguments.split()])


def store(run_dir, arguments):
    started = compose(f"{arguments} run_dir={run_dir}")
    take_directory(run_dir, "new", started.values, started.origin).close()
    (run_dir / "checkpoints/step_00000001").mkdir(parents=True)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", (1, 4)),
        ("method=ppo train.micro_batch_size=16", (1, 4)),
        ("ppo.ppo_epochs=2", (2, 4)),
        ("ppo.num_mini_batches=1", (1, 1)),
        ("ppo.rollout_batch_size=6", (1, 2)),
        ("ppo.rollout_batch_size=5", (1, 1)),
        ("conf=imdb_sentiment", (4, 1)),
        ("method=grpo ppo.ppo_epochs=2", (2, 4)),
    ],
)
def test_a_new_run(arguments, expected):
    assert steps(compose(arguments)) == expected


@pytest.mark.parametrize(("name", "value", "expected"), [("ppo_epochs", 2, (2, 4)), ("rollout_batch_size", 6, (1, 2))])
def test_an_assignment_acts_like_an_argument(name, value, expected):
    config = api.compose("ppo", INPUTS)
    setattr(config.ppo, name, value)
    assert steps(compose_edited("ppo", config, config._composed)) == expected


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [("", "", (1, 4)), ("ppo.ppo_epochs=1", "", (1, 4)), ("", "ppo.num_mini_batches=1", (1, 1))],
)
def test_a_repeated_command_chooses_as_a_new_one(tmp_path, before, now, expected):
    store(tmp_path, before)
    assert steps(compose(f"{now} run_dir={tmp_path} resume=redo")) == expected


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("ppo.continue_from={}", (1, 4)),
        ("ppo.continue_from={} method=grpo", (1, 4)),
        ("ppo.continue_from={} method=dapo", (1, 4)),
        ("ppo.continue_from={} ppo.num_mini_batches=8", (1, 8)),
        ("ppo.continue_from={} ppo.ppo_epochs=1", (1, 4)),
        ("ppo.continue_from={} ppo.rollout_batch_size=6", (1, 2)),
        ("conf={}/config.yaml ppo.num_mini_batches=8", (1, 8)),
        ("conf={}/config.yaml ppo.num_mini_batches=8 ppo.kl_coef=0.2", (1, 8)),
        ("conf={}/config.yaml ppo.kl_coef=0.2", (1, 4)),
    ],
)
def test_a_run_that_starts_from_stored_settings(tmp_path, arguments, expected):
    store(tmp_path / "parent", "")
    composed = compose(f"{arguments.format(tmp_path / 'parent')} run_dir={tmp_path / 'child'}")
    assert steps(composed) == expected


@pytest.mark.parametrize("arguments", ["run_dir={}", "resume=redo run_dir={}", "ppo.continue_from={}"])
def test_a_run_of_an_earlier_release_keeps_four_epochs(tmp_path, arguments):
    store(tmp_path, "ppo.ppo_epochs=4 ppo.num_mini_batches=1")
    choices = json.loads((tmp_path / "choices.json").read_bytes())
    del choices["automatic"]
    choices["given"].remove("ppo.ppo_epochs")
    choices["given"].remove("ppo.num_mini_batches")
    (tmp_path / "choices.json").write_text(json.dumps(choices))
    assert steps(compose(arguments.format(tmp_path))) == (4, 1)
