"""Unset batch sizes, epochs and learning rates: the rules, and how runs store and keep their choice."""

from __future__ import annotations

import copy
import json
import pickle

import pytest
import yaml

from rlhf_cli import api
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.config.recipes import recipes
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.automatic.composed import planning
from rlhf_cli.options.automatic.facts import NUM_RANKS, NUM_ROWS, WIDTH
from rlhf_cli.options.schema import STAGES, flatten, to_dict
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.overrides import with_micro_batch
from rlhf_cli.training.plan.supervised import dry_run, with_rows_per_pass
from tests.support import automatic
from tests.support.run_files import write_config
from tests.support.stage_cases import write_pairs
from tests.support.stored_runs import accepted_plan

RUN = "tests.support.stage_cases:run_sft"
KEYS = ("train.global_batch_size", "train.epochs", "optim.lr")


def config_of(command):
    stage, *words = command.split()
    composed = compose_stage(stage, words)
    assert not composed.problems
    return composed.config


def resolved(command, num_rows, hidden_size=576, world_size=1):
    facts = {NUM_ROWS: num_rows, WIDTH: hidden_size, NUM_RANKS: world_size}
    return with_rows_per_pass(automatic.resolved(config_of(command), facts).config, world_size)


def chosen(*arguments, **options):
    config = resolved(*arguments, **options)
    return config.train.global_batch_size, config.train.epochs, config.optim.lr


# --- the rules


@pytest.mark.parametrize("hidden_size", [576, 4096, 8192])
@pytest.mark.parametrize("num_rows", [10_000, 10**6])
def test_large_datasets_get_the_usual_values(num_rows, hidden_size):
    dpo_rate = 5e-7 * 4096 / hidden_size
    rates = {"sft": 2e-5, "rm": min(2e-5, 5e-6 * 4096 / hidden_size), "dpo": dpo_rate}
    for stage, rate in rates.items():
        assert chosen(stage, num_rows, hidden_size) == (64, 1, rate)
        assert chosen(f"{stage} lora=r16", num_rows, hidden_size) == (64, 1, pytest.approx(10 * rate))
        assert chosen(f"{stage} train.max_steps=3", num_rows, hidden_size) == (64, 1, rate)


@pytest.mark.parametrize(
    ("command", "num_rows", "batch_size", "epochs"),
    [
        ("sft", 1, 8, 8),
        ("sft", 20, 8, 8),
        ("dpo", 20, 8, 8),
        ("rm", 20, 8, 4),
        ("sft", 200, 8, 2),
        ("sft", 2000, 16, 1),
        ("sft", 6399, 32, 1),
        ("sft train.global_batch_size=64", 1000, 64, 2),
        ("sft train.epochs=1", 20, 8, 1),
        ("sft train.micro_batch_size=2", 200, 8, 2),
        ("sft train.micro_batch_size=32", 200, 32, 5),
        ("sft model.init=scratch", 20, 64, 1),
    ],
)
def test_batch_size_and_epochs(command, num_rows, batch_size, epochs):
    assert chosen(command, num_rows)[:2] == (batch_size, epochs)


def test_the_rate_rises_for_few_rows_and_small_models_only():
    rates = [chosen("sft", num_rows)[2] for num_rows in (20, 200, 2000, 10_000)]
    assert rates[0] > rates[1] > rates[2] > rates[3]
    assert chosen("sft train.epochs=500", 20)[2] == 2e-5
    assert chosen("sft", 20, hidden_size=4096)[2] == chosen("sft", 20, hidden_size=8192)[2] == 2e-5
    assert chosen("sft", 20, hidden_size=32)[2] == rates[0]
    assert chosen("sft model.init=scratch", 20)[2] == 2e-5


def test_explicit_values_win_even_if_they_are_the_usual_ones():
    assert chosen("sft lora=r16 train.global_batch_size=64 train.epochs=1 optim.lr=2e-5", 20) == (64, 1, 2e-5)
    assert chosen("sft lora=r16 optim=adamw", 20)[2] == 2e-5


@pytest.mark.parametrize(
    ("command", "num_rows", "weight"),
    [
        ("dpo", 20, 1),
        ("dpo lora=r16", 2000, 0.4),
        ("dpo", 10_000, 0),
        ("dpo dpo.sft_coef=0", 20, 0),
        ("dpo optim.lr=1e-7", 20, 0),
        ("dpo optim.lr=1e-2", 20, 1),
        ("dpo dpo.loss=ipo", 20, 0),
    ],
)
def test_dpo_adds_the_sft_loss_only_on_few_rows_at_a_raised_rate(command, num_rows, weight):
    assert to_dict(resolved(command, num_rows))["dpo"]["sft_coef"] == weight


def test_a_resumed_run_keeps_its_sft_loss_when_the_rate_is_typed():
    started = automatic.resolved(config_of("dpo"), {NUM_ROWS: 20})
    typed = config_of(f"dpo optim.lr={started.config.optim.lr}")
    assert automatic.resolved(typed, resumed=started.record).config.dpo.sft_coef == 1


@pytest.mark.parametrize("stage", ["sft", "rm"])
def test_recipes_leave_nothing_to_the_data(stage):
    for recipe in recipes(STAGES[stage]):
        values = dict(flatten(to_dict(config_of(f"{stage} conf={recipe.name}"))))
        assert "auto" not in [values[key] for key in KEYS], recipe.name


@pytest.mark.parametrize("options", ["", "train.micro_batch_size=1", "train.micro_batch_size=8"])
def test_the_choice_is_the_same_on_up_to_eight_ranks(options):
    command = f"sft {options}"
    for world_size in range(1, 9):
        assert chosen(command, 20, world_size=world_size) == chosen("sft", 20)
        assert not check_request(config_of(command), world_size, True, False)
    assert resolved(command, 20, world_size=8).train.micro_batch_size == 1
    assert chosen(command, 20, world_size=16)[0] == 16


@pytest.mark.parametrize(
    ("command", "world_size", "size"),
    [
        ("sft train.global_batch_size=4", 1, 4),
        ("dpo train.global_batch_size=4", 2, 2),
        ("sft train.global_batch_size=11", 1, 6),
        ("rm train.global_batch_size=128", 8, 8),
        ("sft train.global_batch_size=4 train.micro_batch_size=2", 1, 2),
        ("raft train.global_batch_size=36", 3, 6),
        ("ppo ppo.rollout_batch_size=8 ppo.num_mini_batches=2", 2, 2),
        ("grpo", 1, 8),
        ("sft train.global_batch_size=8 train.sequence_parallel=4", 8, 1),
        ("sft train.global_batch_size=8 train.sequence_parallel=4 train.micro_batch_size=4", 8, 4),
    ],
)
def test_an_unset_micro_batch_follows_the_batch(command, world_size, size):
    config = config_of(command)
    assert not check_request(config, world_size, True, False)
    assert to_dict(with_micro_batch(config, world_size))["train"]["micro_batch_size"] == size


def test_an_explicit_batch_must_suit_the_ranks_only_with_a_fixed_micro_batch():
    assert not check_request(config_of("sft train.global_batch_size=4"), 3, True, False)
    (problem,) = check_request(config_of("sft train.global_batch_size=4 train.micro_batch_size=1"), 3, True, False)
    assert problem.key == "train.global_batch_size"
    assert problem.message.endswith("3 or 6")


def test_programs_can_compute_with_unset_options():
    config = pickle.loads(pickle.dumps(copy.deepcopy(api.compose("sft", []))))
    config.optim.lr *= 2
    config.train.global_batch_size = 64
    values = compose_edited("sft", config, None).values
    assert (values["optim"]["lr"], values["train"]["global_batch_size"]) == (4e-5, 64)
    assert values["train"]["epochs"] == "auto"


# --- runs


@pytest.fixture
def words(policy, tmp_path):
    data = write_pairs(tmp_path / "few.jsonl", rows=10)
    quiet = ["generation.num_prompts=0", "logging.tensorboard=false", "logging.progress=none"]
    return [f"model.path={policy}", f"data.path={data}", "train.save_every=100", *quiet]


def test_a_run_stores_its_choice_and_keeps_it_when_it_grows(train, words, capsys):
    run_dir = train("run", words)
    derived = read_manifest(run_dir)["derived"]
    rate = derived["optim.lr"]
    assert derived == dict(zip(KEYS, chosen("sft", 10, hidden_size=32), strict=True))
    lines = read_metrics(run_dir)
    assert (lines[-1]["step"], lines[-1]["samples"]) == (16, 80)
    assert max(line["learning_rate"] for line in lines) == pytest.approx(rate)
    assert yaml.safe_load((run_dir / "config.yaml").read_text())["train"]["epochs"] == "auto"
    assert read_run(run_dir, "run").config["optim"]["lr"] == rate
    card = (run_dir / "model" / "README.md").read_text()
    assert all(f"`{key}={value}`" in card for key, value in derived.items())

    def status(*more):
        values = compose_stage("sft", [f"run_dir={run_dir}", *more]).values
        return accepted_plan(run_dir, values, "auto").state

    assert status() == status(*(f"{key}={value}" for key, value in derived.items())) == "finished"
    assert status("train.epochs=9") == "unfinished"
    for option in ("train.epochs=7", "train.global_batch_size=64", "optim.lr=2e-5"):
        with pytest.raises(ConfigError, match=option.partition("=")[0]):
            status(option)

    longer = [*words, "train.epochs=9", "train.micro_batch_size=16"]  # a new run would have batches of 16
    composed = compose_stage("sft", [*longer, f"run_dir={run_dir}"])
    with planning(composed.planned):
        dry_run(composed.config, 2)
    assert {"train.global_batch_size=8", f"optim.lr={rate:g}"} <= set(capsys.readouterr().out.split())
    train("run", longer, world_size=2)
    assert read_metrics(run_dir)[-1]["step"] == 18
    assert read_manifest(run_dir)["derived"] == {"train.global_batch_size": 8, "optim.lr": rate}


def test_the_dry_run_shows_the_choice_and_plans_the_real_micro_batch(words, capsys):
    dry_run(config_of(" ".join(["sft", *words])), 4)
    shown = "".join(capsys.readouterr())
    assert "train.global_batch_size=8 for 10 training rows train.epochs=8" in " ".join(shown.split())
    assert "8 rows per step on 4 ranks, in passes of at most" in shown
    assert "only 16 optimizer steps" in shown


@pytest.mark.parametrize("options", [[], ["optim=dpo"], ["train.epochs=auto"]])
def test_a_run_that_stored_numbers_keeps_them(options, tmp_path):
    numbers = "train.global_batch_size=64 train.epochs=1 optim.lr=2e-6 train.micro_batch_size=8"
    stored = to_dict(config_of(f"dpo {numbers} run_dir={tmp_path}"))
    write_config(tmp_path, stored)
    (tmp_path / "metrics.jsonl").write_text('{"step": 1}\n')
    (tmp_path / "choices.json").write_text(json.dumps({"version": 1, "command": "dpo", "recipe": None, "groups": {}}))
    assert compose_stage("dpo", [f"run_dir={tmp_path}", *options]).values == stored
    assert chosen(f"dpo conf={tmp_path}/config.yaml", 20, hidden_size=1024) == (64, 1, 2e-6)
