"""The reward models of stored runs still read the reasoning, although their configs say `show_reasoning: false`."""

import shutil
from pathlib import Path

import pytest

from rlhf_cli import __version__
from rlhf_cli.commands.report.conditions import reward_sources
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import _announce, plan_for
from rlhf_cli.runs.directory import freeze
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.manifest import update_manifest
from tests.releases import read_json, unpack
from tests.support.stored_runs import accepted_plan

RUN = Path("runs/ppo")


@pytest.fixture(params=["0.2.0", "0.6.0"])
def command(request, tmp_path, monkeypatch):
    """Return the overrides of a stored PPO run, whose sources are a reward model and a function."""
    unpack(request.param, tmp_path)
    monkeypatch.chdir(tmp_path)
    return read_json(request.param, "commands.json")["ppo"][1:]


def shown(values):
    return [source["show_reasoning"] for source in values["reward"]["sources"]]


def test_every_use_of_a_stored_reward_shows_the_reasoning(command):
    for stage, words in (
        ("ppo", command),
        ("ppo", [*command, "run_dir=new"]),
        ("ppo", [f"conf={RUN}/config.yaml"]),
        ("ppo", [f"ppo.continue_from={RUN}"]),
        ("evaluate", [f"reward.run={RUN}"]),
    ):
        assert shown(compose_stage(stage, words).values) == [True, False], words
    assert accepted_plan(RUN, compose_stage("ppo", [*command, "resume=redo"]).values, "redo").state == "finished"


@pytest.mark.parametrize("show_reasoning", [True, False])
def test_a_config_that_this_release_wrote_again_means_what_it_says(command, show_reasoning):
    before = reward_sources(read_run(RUN, "ppo"))
    values = StoredRun.open(RUN).config
    values["reward"]["sources"][0]["show_reasoning"] = show_reasoning
    freeze(RUN, values)
    update_manifest(RUN, versions={"rlhf-cli": __version__})
    assert shown(StoredRun.open(RUN).config) == [show_reasoning, False]
    assert (reward_sources(read_run(RUN, "ppo")) == before) is show_reasoning


@pytest.mark.parametrize("place", ["copy.yaml", "config.yaml", None])
def test_a_config_outside_its_run_warns_that_it_hides_the_reasoning(place, tmp_path, monkeypatch, capsys):
    unpack("0.6.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    file = shutil.copy(RUN / "config.yaml", place) if place else RUN / "config.yaml"
    _announce(plan_for(compose_stage("ppo", [f"conf={file}", "run_dir=new"])))
    assert ("reward.sources[0].show_reasoning" in capsys.readouterr().err) is bool(place)


def test_a_command_that_set_the_ignored_option_is_told_what_to_do(command):
    words = [word.replace("reward.sources=[{", "reward.sources=[{show_reasoning: false, ") for word in command]
    with pytest.raises(ConfigError, match=r"show_reasoning: releases before 0\.7\.0.*Remove the option"):
        accepted_plan(RUN, compose_stage("ppo", words).values, "auto")
