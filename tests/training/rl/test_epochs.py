"""train.epochs in the stages that generate responses."""

from collections import Counter

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.upgrade import MANIFEST_VERSION, upgrade_config
from rlhf_cli.training.plan.rl.epochs import describe_epochs, with_epochs
from rlhf_cli.training.run.advice import length_in_iterations
from tests.support.rl_cases import Runs, rows, said

CHAIN = "train: {epochs: 3}\nstages:\n  sft: {}\n  grpo: {}\n  raft: {train: {epochs: 2}}\n"


def config_of(stage, words, **more):
    composed = compose_stage(stage, words.split(), **more)
    assert not composed.problems
    return composed.config


@pytest.mark.parametrize(
    ("stage", "words", "num_prompts", "expected"),
    [
        ("grpo", "train.epochs=1 grpo.rollout_batch_size=128 grpo.samples_per_prompt=8", 20_000, 1250),
        ("grpo", "conf=qwen3_8b train.epochs=2 grpo.rollout_batch_size=64 grpo.samples_per_prompt=8", 100, 25),
        ("ppo", "train.epochs=1 ppo.rollout_batch_size=16", 17, 2),
        ("ppo", "train.epochs=0.1 ppo.rollout_batch_size=1", 30, 3),
        ("raft", "train.epochs=2 raft.batch_size=8 raft.top_fraction=0.25", 40, 10),
        ("raft", "train.epochs=2 raft.batch_size=8 raft.top_fraction=0.25 raft.strategy=top", 48, 3),
        ("distill", "train.epochs=0.5 distill.batch_size=10", 100, 5),
        ("ppo", "ppo.num_iterations=7", 1000, 7),
        ("grpo", "train.epochs=1 grpo.num_iterations=2 grpo.rollout_batch_size=8 grpo.samples_per_prompt=8", 6, 2),
        ("ppo", "ppo.num_iterations=100 stages.ppo.train.epochs=1 ppo.rollout_batch_size=1", 500, 100),
        ("ppo", "ppo.num_iterations=100 train.epochs=1 ppo.rollout_batch_size=1", 50, 50),
        ("grpo", "conf=qwen3_8b train.epochs=1 grpo.rollout_batch_size=64 grpo.samples_per_prompt=8", 8000, 1000),
    ],
)
def test_epochs_become_iterations(stage, words, num_prompts, expected):
    assert with_epochs(config_of(stage, words), num_prompts).iterations.num_iterations == expected


def test_a_run_says_how_many_prompts_it_takes():
    config = config_of("grpo", "grpo.num_iterations=100 grpo.rollout_batch_size=128 grpo.samples_per_prompt=8")
    assert "8.0% of 20,000; train.epochs=1" in describe_epochs(config, 20_000)
    assert "2.5 epochs of 640" in describe_epochs(config, 640)


def test_advice_lengthens_a_run_by_the_option_that_decides():
    config = config_of("grpo", "train.epochs=1.5")
    assert length_in_iterations(with_epochs(config, 100_000), config).longer == "train.epochs=3"
    config = config_of("grpo", "train.epochs=1.5 grpo.num_iterations=50")
    assert length_in_iterations(with_epochs(config, 100_000), config).longer == "train.epochs=3 ppo.num_iterations=100"


@pytest.mark.parametrize(
    ("stage", "words", "chain", "expected"),
    [
        ("sft", "", (), 3),
        ("grpo", "", (), None),
        ("raft", "", (), 2),
        ("grpo", "train.epochs=4", (), 4),
        ("grpo", "train.epochs=4", ("sft", "grpo"), None),
        ("raft", "train.epochs=4", ("sft", "raft"), 2),
        ("grpo", "train.epochs=4", ("raft", "grpo"), 4),
        ("grpo", "stages.grpo.train.epochs=4", ("sft", "grpo"), 4),
    ],
)
def test_epochs_that_are_shared_with_a_supervised_stage_are_its_own(tmp_path, stage, words, chain, expected):
    (tmp_path / "chain.yaml").write_text(CHAIN)
    assert config_of(stage, f"conf={tmp_path}/chain.yaml {words}", chain=chain).train.epochs == expected


@pytest.mark.parametrize(
    ("text", "words", "expected"),
    [
        ("train: {epochs: 3}", "ppo.num_iterations=5", 5),
        ("{train: {epochs: 3}, ppo: {num_iterations: 5}}", "", 5),
        ("ppo: {num_iterations: 5}", "train.epochs=3", 300),
    ],
)
def test_iterations_are_a_limit_unless_they_come_before_the_epochs(tmp_path, text, words, expected):
    (tmp_path / "run.yaml").write_text(text)
    config = config_of("ppo", f"conf={tmp_path}/run.yaml ppo.rollout_batch_size=1 {words}")
    assert with_epochs(config, 100).iterations.num_iterations == expected


@pytest.mark.parametrize(("version", "expected"), [(3, "auto"), (MANIFEST_VERSION, 100)])
def test_iterations_that_a_stored_run_has_ignored_do_not_limit_it(tmp_path, version, expected):
    stored = compose_stage("ppo", ["train.epochs=1", "ppo.num_iterations=100"]).values
    assert upgrade_config(stored, {"schema_version": version}, tmp_path)["ppo"]["num_iterations"] == expected


def test_each_epoch_takes_every_prompt_once_and_more_epochs_extend_the_run(tmp_path, run_on_ranks):
    ppo = Runs("ppo", tmp_path, run_on_ranks)  # 32 training prompts
    run_dir = tmp_path / "run"
    words = ["ppo.rollout_batch_size=16", "generation.max_new_tokens=2", "train.save_every=1"]
    words += ["ppo.ppo_epochs=1", "ppo.num_mini_batches=1", "train.micro_batch_size=16"]
    for epochs in (1, 2):
        assert ppo.run(run_dir, *words, f"train.epochs={epochs}")["iterations"] == 2 * epochs
        taken = Counter(row["prompt_row"] for path in (run_dir / "rollouts").glob("*.jsonl") for row in rows(path))
        assert list(taken.values()) == [epochs] * 32
    assert [line["epoch"] for line in read_metrics(run_dir)] == [0, 0.5, 1, 1.5, 2]
    assert "4 x 16 prompts, which is 2.0 epochs of 32" in said(run_dir)
