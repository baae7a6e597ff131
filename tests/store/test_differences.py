"""With resume=redo, a command keeps a stored run only if a new directory would get the same values."""

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch.job import plan_for
from rlhf_cli.options import defaults
from rlhf_cli.options.automatic.block import as_typed, shown_values
from rlhf_cli.options.automatic.facts import WIDTH
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import STAGES, flatten, to_dict
from rlhf_cli.options.schema.effects import neutral_options
from rlhf_cli.runs.plan import Step
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.manifest import update_manifest
from tests.support.automatic import resolved
from tests.support.stored_runs import take_directory

PPO = "ppo reward.sources=[{path:org/rm}]"
RAFT = "raft reward.sources=[{path:org/rm}]"


def compose(command, run_dir, resume="redo"):
    stage, *words = command.split()
    return compose_stage(
        stage, [*words, "model.path=org/m", "data.path=org/d", f"run_dir={run_dir}", f"resume={resume}"]
    )


def resolve(composed):
    resolver = resolved(composed.config, {WIDTH: 4096}, composed=composed.origin.chosen.lines)
    resolver.measure_sizes()
    return resolver


def store(command, run_dir):
    composed = compose(command, run_dir)
    take_directory(run_dir, "new", composed.values, composed.origin).close()
    (run_dir / "checkpoints/step_00000001").mkdir(parents=True)
    resolver = resolve(composed)
    update_manifest(run_dir, **resolver.record.manifest_entries)
    return resolver


@pytest.mark.parametrize("resume", ["auto", "redo"])
def test_the_run_of_another_stage_is_rejected_without_a_list_of_options(tmp_path, resume):
    store(PPO, tmp_path)
    (problem,) = plan_for(compose(PPO.replace("ppo", "raft"), tmp_path, resume)).error.problems
    assert (problem.key, len(problem.message.splitlines())) == ("run_dir", 1)
    assert "ppo" in problem.message.replace(str(tmp_path), "")


@pytest.mark.parametrize("command", ["dpo", "rm", PPO], ids=["dpo", "rm", "ppo"])
@pytest.mark.exhaustive_cases("dpo")
def test_each_shown_value_is_typed_alone(tmp_path, command):
    first = store(command, tmp_path)
    used = {key: as_typed(value) for key, value in flatten(to_dict(first.config))}
    for key in first.record.values["derived"].keys() - {"ppo.kl_coef"}:
        keys = [key, "data.max_prompt_length"] if key == "generation.max_new_tokens" else [key]  # one context
        plan = plan_for(compose(" ".join([command, *(f"{each}={used[each]}" for each in keys)]), tmp_path))
        assert plan.step is Step.RESUME, key
        assert plan.values == StoredRun.open(tmp_path).config, "its first command must still match"


@pytest.mark.parametrize(
    ("first", "second", "step"),
    [
        ("sft train.global_batch_size=8", "sft", Step.RESUME),  # which 20 rows get
        ("sft train.global_batch_size=16", "sft", Step.REDO),
        ("sft", "sft train.micro_batch_size=4 train.log_every=5 train.eval_every=5", Step.RESUME),
        ("sft train.micro_batch_size=32", "sft train.micro_batch_size=16", Step.RESUME),
        ("sft train.global_batch_size=32 train.micro_batch_size=32", "sft", Step.REDO),
        ("sft train.global_batch_size=32 train.micro_batch_size=4", "sft train.micro_batch_size=32", Step.RESUME),
        ("sft data.max_length=8192", "sft", Step.REDO),
        ("rm", "rm train.eval_every=5", Step.REDO),  # which has other candidates for the best step
        # 0.2 is 0.05 times a standard deviation of 4.
        (PPO, f"{PPO} ppo.kl_coef=0.2 ppo.kl_controller=proportional", Step.RESUME),
        (PPO, f"{PPO} ppo.kl_coef=0.2", Step.REDO),
        (PPO, f"{PPO} ppo.kl_coef=0.2 reward.normalize=true reward.moments=initial", Step.REDO),
        (PPO, f"{PPO} ppo.kl_coef=0.05", Step.REDO),
        (f"{PPO} ppo.kl_coef=1 ppo.kl_controller=proportional reward.clip=9", f"{PPO} reward.clip=9", Step.REDO),
        (f"{RAFT} raft.kl_coef=5 raft.kl_controller=proportional", RAFT, Step.REDO),
        (f"{PPO} reward.normalize=true", f"{PPO} ppo.kl_coef=0.05", Step.REDO),
    ],
)
def test_a_second_command(tmp_path, first, second, step):
    store(first, tmp_path)
    assert plan_for(compose(second, tmp_path)).step is step


def test_a_run_without_measurements_is_compared_too(tmp_path):
    rate = shown_values(store("dpo", tmp_path).record.lines)["optim.lr"]
    update_manifest(tmp_path, measurements=None)
    assert plan_for(compose("dpo", tmp_path)).step is Step.RESUME
    assert plan_for(compose(f"dpo optim.lr={rate:g}", tmp_path, "auto")).step is Step.RESUME
    assert plan_for(compose(f"dpo optim.lr={rate:g}", tmp_path)).step is Step.RESUME


def test_a_rule_that_has_changed_since_replaces_no_run(tmp_path, monkeypatch):
    store("dpo", tmp_path)
    monkeypatch.setattr(defaults, "learning_rate_for", lambda *_: 0.123)
    assert plan_for(compose("dpo", tmp_path)).step is Step.RESUME
    assert plan_for(compose("dpo optim.lr=0.123 dpo.sft_coef=1", tmp_path)).step is Step.REDO


def test_no_further_rule_reads_an_option_that_may_change():
    """The manual names this one."""
    found = set()
    for stage in STAGES.values():
        neutral = set(neutral_options(stage.config()))
        found |= {(rule.name, key) for rule in rules_of(stage.stage) for key in neutral & {*rule.dependencies}}
    assert found == {("batch_size", "train.micro_batch_size")}
