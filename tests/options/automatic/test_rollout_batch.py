"""The automatic batch of PPO and GRPO follows the model's size."""

import copy
import json
from unittest import mock

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, UnknownStructure
from rlhf_cli.options import defaults
from rlhf_cli.options.automatic.facts import NUM_PARAMETERS, NUM_RANKS, NUM_ROWS
from rlhf_cli.options.automatic.resolver import Parent, Resolver
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.rl import facts as rl_facts
from rlhf_cli.training.run.automatic import apply_phase
from tests.support.automatic import invented_facts, resolved
from tests.support.dry_run_inputs import write_model
from tests.support.ppo_models import write_policy_run
from tests.support.rl_cases import function
from tests.support.simulated_runs import QWEN3_30B_A3B
from tests.support.stage_cases import run_stage, write_rows
from tests.support.stored_runs import take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl", "reward.sources=[{type:math}]"]
JUDGE = "{type:judge,url:'https://host/v1',model:some,rubric:good"
LARGE = {NUM_PARAMETERS: 8_000_000_000, NUM_ROWS: 10_000}


def compose(command):
    stage, *arguments = command.split()
    composed = compose_stage(stage, [*INPUTS, *arguments])
    assert composed.problems + composed.unmet == []
    return composed


def batch_of(command, facts, **history):
    return resolved(compose(command).config, LARGE | facts, **history).config.ppo.rollout_batch_size


@pytest.mark.parametrize(
    ("command", "facts", "expected"),
    [
        ("ppo", {}, 1024),
        ("grpo", {}, 1024),
        ("grpo method=dapo", {NUM_RANKS: 64}, 1024),
        ("grpo", {NUM_PARAMETERS: 6_740_000_000}, 1024),
        ("grpo", {NUM_PARAMETERS: 4_000_000_000, NUM_RANKS: 64}, 128),
        ("ppo", {NUM_ROWS: 1023}, 512),
        ("ppo", {NUM_ROWS: 20}, 128),
        ("grpo", {NUM_ROWS: 128}, 1024),
        ("grpo", {NUM_ROWS: 63}, 256),
        ("grpo grpo.samples_per_prompt=32", {NUM_ROWS: 63}, 1024),
        (f"grpo reward.sources=[{JUDGE}}}]", {}, 128),
        (f"grpo reward.sources=[{{type:math}},{JUDGE},weight:0,held_out_only:true}}] data.num_held_out=8", {}, 1024),
        ("grpo grpo.rollout_batch_size=128", {}, 128),
        ("ppo conf=instructgpt_ptx ppo.ptx.data.path=text.jsonl", {}, 512),
    ],
)
def test_the_batch_of_a_new_run(command, facts, expected):
    assert batch_of(command, facts) == expected


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
def test_a_large_batch_changes_neither_the_steps_nor_the_rate(stage):
    large, usual = (
        resolved(compose(each).config, LARGE).config for each in (stage, f"{stage} ppo.rollout_batch_size=128")
    )
    assert (large.ppo.total_steps, large.optim.lr) == (400, usual.optim.lr)


def test_a_kl_horizon_is_checked_against_the_chosen_batch():
    config = compose("ppo ppo.kl_controller=adaptive ppo.kl_horizon=100").config
    with pytest.raises(ConfigError, match=r"ppo\.kl_horizon: 100: .* 1024 responses"):
        apply_phase(Resolver(config), Phase.DATA, config, invented_facts(LARGE))


@pytest.mark.parametrize("arguments", ["run_dir={}", "resume=redo run_dir={}", "ppo.continue_from={}"])
def test_a_run_of_an_earlier_release_keeps_its_batch(tmp_path, arguments):
    started = compose(f"grpo ppo.rollout_batch_size=128 run_dir={tmp_path}")
    take_directory(tmp_path, "new", started.values, started.origin).close()
    (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    choices = json.loads((tmp_path / "choices.json").read_bytes())
    choices["given"].remove("ppo.rollout_batch_size")
    (tmp_path / "choices.json").write_text(json.dumps(choices))
    assert batch_of(f"grpo {arguments.format(tmp_path)}", {}) == 128


@pytest.mark.parametrize(("arguments", "expected"), [("optim.lr=1e-7", 1024), ("data.limit=40", 256)])
def test_a_branch_keeps_the_batch_unless_it_has_other_prompts(arguments, expected):
    started = compose("grpo")
    parent = Parent(started.values, resolved(started.config, LARGE).record, [])
    assert batch_of(f"grpo {arguments}", {NUM_ROWS: 40}, parent=parent) == expected


def test_all_experts_count_and_a_model_without_a_known_structure_is_small(tmp_path):
    """The model card of Qwen3-30B-A3B has 30.5B parameters. Its hidden size is that of a 1B model."""
    config = compose(f"grpo model.path={write_model(tmp_path, copy.deepcopy(QWEN3_30B_A3B))}").config
    count = rl_facts.data_facts(config, "none", None, 1)[NUM_PARAMETERS]
    assert count() == pytest.approx(30.5e9, rel=0.002)
    with mock.patch.object(rl_facts, "meta_model", side_effect=UnknownStructure("unknown")):
        assert count() == 0


def train_on_rank(ranks, run_dir, words, billions):
    with mock.patch.object(defaults, "LARGE_MODEL_BILLIONS", billions):
        run_stage("grpo", ranks, run_dir, words)


@pytest.mark.distributed
def test_epochs_count_the_chosen_batch_and_an_extension_keeps_it(tmp_path, run_on_ranks):
    prompts = write_rows(tmp_path / "prompts.jsonl", [{"prompt": f"number {n}"} for n in range(32)])
    letters = function(tmp_path / "letters.py", "response.count('e')")
    words = [
        f"model.path={write_policy_run(tmp_path / 'policy')}",
        f"data.path={prompts}",
        f"reward.sources=[{letters}]",
    ]
    words += ["generation.max_new_tokens=2", "logging.tensorboard=false"]
    run_dir = tmp_path / "run"
    for epochs, billions in ((1, 0), (2, 6)):  # the tiny model counts as large only at the first start
        case = {"run_dir": str(run_dir), "words": [*words, f"train.epochs={epochs}"], "billions": billions}
        run_on_ranks(1, f"{__name__}:train_on_rank", **case)
    assert read_manifest(run_dir)["derived"]["ppo.rollout_batch_size"] == 256
    assert [line["epoch"] for line in read_metrics(run_dir) if line["step"]] == [1, 2]
