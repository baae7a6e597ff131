"""The limits that earlier releases stored as defaults are not taken for the user's own."""

import pytest

from rlhf_cli.compat.old_alarms import without_old_limits
from rlhf_cli.config.choices import record_choices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.training.rl.alarms import counted_signs
from tests.support.monitored import monitor_of


@pytest.mark.parametrize("command", ["ppo", "grpo", "raft"])
def test_only_a_limit_that_the_command_has_set_replaces_its_sign(command, tmp_path):
    stored = monitor_of(command.replace("grpo", "ppo"), alarms={"blank_rise": 0.2, "ended_drop": 0.5}).config
    assert "ended_drop" not in counted_signs(without_old_limits(stored, tmp_path).alarms), "there is no record"
    record_choices(tmp_path, compose_stage(command, [f"{command}.alarms.blank_rise=0.2"]).origin, is_new=True)
    signs = counted_signs(without_old_limits(stored, tmp_path).alarms)
    assert ("ended_drop" in signs, "blank_rise" in signs) == (True, False)


@pytest.mark.parametrize(("words", "has_limit"), [([], False), (["ppo.alarms.kl_budget=25"], True)])
def test_a_branch_keeps_a_limit_that_an_ancestors_command_has_set(words, has_limit, tmp_path):
    parent = tmp_path / "parent"
    for run_dir, given, origin in (tmp_path / "first", words, "null"), (parent, [], tmp_path / "first"):
        record_choices(run_dir, compose_stage("ppo", given).origin, is_new=True)
        (run_dir / "config.yaml").write_text(f"ppo: {{continue_from: {origin}}}")
    record_choices(tmp_path, compose_stage("ppo", []).origin, is_new=True)
    options = {"alarms": {"kl_budget": 25, "reward_gain": 2}, "continue_from": str(parent)}
    stored = monitor_of(more={"defaults_of": "0.5.0"}, **options).config
    assert without_old_limits(stored, tmp_path).alarms.has_gain_limit == has_limit
