"""What PPO, GRPO and RAFT choose when a learned reward is trained on, and what keeps them from it."""

import shutil
from pathlib import Path

import pytest

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.options.automatic.block import format_block
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.store.manifest import update_manifest
from tests.releases import read_json, unpack
from tests.support import ROOT
from tests.support.automatic import resolved
from tests.support.stored_runs import accepted_plan, take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl"]
MODEL = "reward.sources=[{path:org/rm}]"
JUDGE = "reward.sources=[{type:judge,url:'http://localhost/v1',model:m}]"


def shown(composed):
    return " ".join(format_block("", composed.origin.chosen.lines).split())


def protections(config):
    """Held-out prompts, the statistics of normalization, and the KL coefficient."""
    moments = config.reward.moments if config.reward.normalize else None
    kl_coef = config.algorithm.kl_coef
    return config.data.num_held_out, moments, "auto" if isinstance(kl_coef, Unset) else kl_coef


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("ppo", (64, "initial", "auto")),
        ("grpo", (64, "initial", "auto")),
        ("ppo method=grpo eval.num_prompts=200", (200, "initial", "auto")),
        ("raft", (64, None, "auto")),
        ("raft reward.sources=[{type:math}]", (0, None, 0)),
        ("raft conf=hh_rlhf_llama_7b", (0, None, 0)),
        ("grpo reward.sources=[{type:math},{path:org/rm,weight:0}]", (0, None, 0)),
        ("grpo reward.sources=[{type:math},{path:org/rm}]", (64, "initial", "auto")),
        ("grpo reward.sources=[{type:classifier,path:org/mood,label:happy}]", (64, None, "auto")),
        ("grpo reward.sources=[{type:classifier,path:org/mood,label:angry,weight:-1}]", (64, None, "auto")),
        (f"ppo {JUDGE}", (64, "initial", "auto")),
        (f"grpo {JUDGE}", (64, "initial", "auto")),
        (f"raft {JUDGE}", (64, None, "auto")),
        (f"ppo {JUDGE} ppo.kl_coef=0.05", (64, None, 0.05)),
        (f"grpo {JUDGE} method=dapo", (64, None, 0)),
        ("grpo reward.sources=[{type:math},{type:judge,url:'http://localhost/v1',model:m,weight:0}]", (0, None, 0)),
        ("grpo method=dapo", (64, None, 0)),
        ("ppo data.validation_split_percentage=0", (0, "initial", "auto")),
        ("ppo data.eval_path=other.jsonl", (0, "initial", "auto")),
        ("ppo data.num_held_out=0 reward.normalize=false", (0, None, "auto")),
        ("ppo reward=sum", (64, None, "auto")),
        ("ppo reward.normalize=true", (64, "auto", "auto")),
        ("ppo ppo.kl_coef=0.05", (64, None, 0.05)),
        ("grpo grpo.kl_coef=0", (64, None, 0)),
        ("ppo ppo.kl_controller=adaptive", (64, None, "auto")),
        ("grpo reward.sources=[{path:org/rm,weight:0.1}]", (64, None, "auto")),
        ("grpo reward.sources=[{path:org/rm,weight:0.1}] ppo.group_std=false", (64, None, "auto")),
        ("ppo reward=hh", (64, None, "auto")),
        ("ppo reward.rules=[{pattern:x,action:discard}]", (64, "initial", "auto")),
        ("ppo reward.clip=10", (64, None, "auto")),
        ("ppo ppo.missing_eos=set:-1", (64, None, "auto")),
        ("ppo ppo.overlong_tokens=8", (64, None, "auto")),
        ("ppo ppo.critic=runs/ppo/critic", (64, None, "auto")),
        ("grpo ppo.advantage=own.py:f", (64, None, "auto")),
    ],
)
def test_the_choice(command, expected):
    stage, *words = command.split()
    composed = compose_stage(stage, [*INPUTS, *([] if "sources" in command else [MODEL]), *words])
    assert composed.problems + composed.unmet == []
    assert protections(composed.config) == expected


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("ppo", "proportional"),
        ("ppo ppo.advantage=rloo", "proportional"),
        ("ppo reward.sources=[{type:classifier,path:org/mood,label:happy}]", "proportional"),
        ("ppo ppo.kl_coef=0.2 ppo.kl_controller=proportional", "proportional"),
        ("ppo reward.sources=[{type:math},{path:org/rm,weight:0}]", "fixed"),
        ("ppo ppo.kl_controller=fixed", "fixed"),
        ("ppo ppo.kl_coef=0.05", "fixed"),
        ("ppo ppo.ref=org/teacher", "fixed"),
        ("ppo conf=instructgpt_ptx ppo.ptx.data.path=text.jsonl", "fixed"),
        ("grpo", "proportional"),
        (f"ppo {JUDGE}", "proportional"),
        (f"grpo {JUDGE}", "proportional"),
        (f"ppo {JUDGE} ppo.kl_coef=0.05", "fixed"),
        ("grpo reward.sources=[{type:math}]", "fixed"),
        ("grpo ppo.kl_coef=0.04", "fixed"),
        ("ppo method=dapo", "fixed"),
        ("raft", "proportional"),
        ("raft raft.kl_coef=0.1", "fixed"),
        ("raft reward.sources=[{type:math}]", "fixed"),
    ],
)
def test_the_kl_controller(command, expected):
    stage, *words = command.split()
    composed = compose_stage(stage, [*INPUTS, *([] if "sources" in command else [MODEL]), *words])
    assert composed.problems + composed.unmet == []
    assert composed.config.algorithm.kl_controller == expected


@pytest.mark.parametrize(
    ("before", "now", "expected"),
    [
        (MODEL, "", "proportional"),
        (MODEL, "ppo.kl_coef=0.4", "proportional"),
        (MODEL, "reward.sources=[{type:math}]", "fixed"),
        (MODEL, "method=grpo", "proportional"),
        ("reward.sources=[{type:math}]", MODEL, "proportional"),
        (f"{MODEL} ppo.kl_coef=0.4", "", "fixed"),
        (f"{MODEL} ppo.kl_controller=fixed", "", "fixed"),
    ],
)
def test_the_kl_controller_of_a_branch(tmp_path, before, now, expected):
    parent = stored_run(tmp_path, "ppo", *before.split())
    assert api.compose("ppo", [f"ppo.continue_from={parent}", *now.split()]).ppo.kl_controller == expected


@pytest.mark.parametrize("controller", ["fixed", "proportional"])
def test_grpo_keeps_its_penalty_with_a_chosen_controller(controller):
    ppo = api.compose("grpo", [*INPUTS, MODEL, f"ppo.kl_controller={controller}"]).ppo
    assert (ppo.kl_coef, ppo.kl_in, ppo.kl_controller) == (0.05, "reward", controller)


def test_a_run_of_an_earlier_release_keeps_its_fixed_coefficient(tmp_path, monkeypatch):
    unpack("0.9.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    stage, *words = read_json("0.9.0", "commands.json")["ppo_evaluated"]
    assert api.compose(stage, [*words, "run_dir=runs/new"]).ppo.kl_controller == "proportional"
    branch = ["ppo.continue_from=runs/ppo_evaluated"]
    for command in words, [*words, "resume=redo"], ["conf=runs/ppo_evaluated/config.yaml"], branch:
        assert api.compose(stage, command).ppo.kl_controller == "fixed", command
    again = compose_stage(stage, [*words, "resume=redo"])
    assert again.origin.chosen.lines.keys().isdisjoint({"kl_controller"})
    assert accepted_plan(Path("runs/ppo_evaluated"), again.values, "redo").state == "finished"
    assert again.fresh().config.ppo.kl_controller == "proportional"


def test_a_stored_run_on_a_judge_stays_without_a_penalty(tmp_path, monkeypatch):
    unpack("0.10.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    stage, *words = read_json("0.10.0", "commands.json")["grpo_judge"]
    assert protections(api.compose(stage, [*words, "run_dir=runs/new"]))[1:] == ("initial", "auto")
    for command in words, [*words, "resume=redo"], ["conf=runs/grpo_judge/config.yaml"]:
        config = api.compose(stage, command)
        assert (*protections(config)[1:], config.ppo.kl_controller) == (None, 0, "fixed"), command


def test_a_coefficient_on_another_scale_than_the_default_is_pointed_out():
    words = [*INPUTS, MODEL, "ppo.kl_coef=0.1", "data.validation_split_percentage=10"]
    for stage in "ppo", "grpo":
        assert "raw scale because of ppo.kl_coef" in shown(compose_stage(stage, words))


@pytest.mark.parametrize(("before", "now"), [(["ppo.kl_coef=0"], []), ([], ["ppo.kl_coef=0.04"]), ([], [])])
def test_a_repeated_command_chooses_as_a_new_one(tmp_path, before, now):
    started = compose_stage("grpo", [*INPUTS, MODEL, *before, f"run_dir={tmp_path}"])
    take_directory(tmp_path, "new", started.values, started.origin).close()
    (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    again = compose_stage("grpo", [*INPUTS, MODEL, *now, f"run_dir={tmp_path}", "resume=redo"])
    assert again.values == again.fresh().values


def test_a_program_gets_the_choice_for_its_edited_config():
    def edited(config):
        return protections(compose_edited("grpo", config, config._composed).config)

    config = api.compose("grpo", INPUTS)
    config.reward.sources = [{"path": "org/rm"}]
    assert edited(config) == (64, "initial", "auto")
    config.ppo.kl_coef = 0.0  # the value that it had
    assert edited(config) == (64, None, 0)

    config = api.compose("grpo", [*INPUTS, MODEL])
    config.reward.sources = [{"type": "math"}]
    assert edited(config) == (0, None, 0)

    config = api.compose("grpo", [*INPUTS, MODEL])
    config.reward.clip = 10.0
    config.data.eval_path = "other.jsonl"
    assert edited(config) == (0, None, "auto")


@pytest.mark.parametrize("words", [[], ["ppo.kl_coef=0.1"]])
def test_a_stored_run_keeps_its_choice(tmp_path, words):
    started = compose_stage("grpo", [*INPUTS, MODEL, *words, f"run_dir={tmp_path}"])
    take_directory(tmp_path, "new", started.values, started.origin).close()
    (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    for again in [*INPUTS, MODEL, *words], [f"conf={tmp_path}"]:
        resumed = compose_stage("grpo", [*again, f"run_dir={tmp_path}"])
        assert (resumed.values, shown(resumed)) == (started.values, shown(started))
        assert accepted_plan(tmp_path, resumed.values, "auto").state == "unfinished"
    assert protections(api.compose("grpo", [f"conf={tmp_path}"])) == protections(started.config)


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        (["reward.sources=[{type:math}]"], (64, "initial", "auto")),
        (["reward.sources=[{type:math}]", "ppo.kl_coef=0.1"], (64, None, 0.1)),
        ([MODEL, "ppo.kl_coef=0"], (64, None, 0)),
    ],
)
def test_a_branch_is_protected_from_a_learned_reward_that_its_parent_lacked(tmp_path, before, expected):
    parent = tmp_path / "parent"
    started = compose_stage("grpo", [*INPUTS, *before, f"run_dir={parent}"])
    take_directory(parent, "new", started.values, started.origin).close()
    (parent / "checkpoints/step_00000001").mkdir(parents=True)
    words = [f"ppo.continue_from={parent}", MODEL, f"run_dir={tmp_path}/branch"]
    branch = compose_stage("grpo", words)
    assert protections(branch.config) == expected
    take_directory(tmp_path / "branch", "new", branch.values, branch.origin).close()
    (tmp_path / "branch/checkpoints/step_00000001").mkdir(parents=True)
    for resume in ("auto", "redo"):
        assert protections(compose_stage("grpo", [*words, f"resume={resume}"]).config) == expected


def stored_run(run_dir, stage, *words):
    """A run whose first rewards had a standard deviation of 4."""
    started = compose_stage(stage, [*INPUTS, *words, f"run_dir={run_dir}"])
    take_directory(run_dir, "new", started.values, started.origin).close()
    (run_dir / "checkpoints/step_00000001").mkdir(parents=True)
    update_manifest(run_dir, **resolved(started.config, composed=started.origin.chosen.lines).record.manifest_entries)
    return run_dir


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
@pytest.mark.parametrize(
    ("before", "now"),
    [("", "ppo.kl_coef=0.1"), ("", "reward.normalize=false"), ("", "data.num_held_out=10"), ("ppo.kl_coef=0.1", "")],
)
def test_a_program_that_redoes_a_run_gets_the_values_of_a_new_one(tmp_path, stage, before, now):
    stored_run(tmp_path, stage, MODEL, *before.split())
    words = [*INPUTS, MODEL, *now.split(), f"run_dir={tmp_path}", "resume=redo"]
    config = api.compose(stage, words)
    assert compose_edited(stage, config, config._composed).fresh().values == compose_stage(stage, words).fresh().values


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
def test_a_repeated_config_takes_a_coefficient_on_the_scale_that_its_run_has_shown(tmp_path, stage):
    repeat = f"conf={stored_run(tmp_path, stage, MODEL)}"
    typed = api.compose(stage, [repeat, "ppo.kl_coef=0.2"])
    assigned = api.compose(stage, [repeat])
    assigned.ppo.kl_coef = 0.2
    for config in typed, *(compose_edited(stage, each, each._composed).config for each in (typed, assigned)):
        assert (*protections(config), config.ppo.kl_in) == (64, None, 0.2, "reward")
    assert api.compose(stage, [repeat, "ppo.kl_coef=0.2", "reward=normalized"]).reward.normalize


def test_grpo_has_no_penalty_under_a_function_however_it_is_selected(tmp_path):
    math = "reward.sources=[{type:math}]"
    parent = stored_run(tmp_path / "ppo", "ppo", math)
    assert api.compose("ppo", [f"ppo.continue_from={parent}", "method=grpo"]).ppo.kl_coef == 0
    shutil.copyfile(ROOT / "conf/method/grpo.yaml", tmp_path / "copy.yaml")
    assert api.compose("ppo", [f"conf={tmp_path}/copy.yaml", math]).ppo.kl_coef == 0
    with_ppos_penalty = stored_run(tmp_path / "advantage", "ppo", math, "ppo.advantage=grpo")
    assert api.compose("ppo", [f"conf={with_ppos_penalty}"]).ppo.kl_coef == 0.05


def test_a_branch_without_its_learned_reward_chooses_again_and_says_so(tmp_path):
    parent = stored_run(tmp_path, "grpo", MODEL)
    branch = compose_stage("grpo", [f"ppo.continue_from={parent}", "reward.sources=[{type:math}]"])
    assert protections(branch.config) == (64, None, 0)
    assert "reward.normalize=false reward.moments=auto ppo.kl_controller=fixed ppo.kl_coef=0" in branch.notes[-1]


def test_a_branch_that_clips_normalized_rewards_shows_the_normalized_coefficient(tmp_path):
    branch = compose_stage("ppo", [f"ppo.continue_from={stored_run(tmp_path, 'ppo', MODEL)}", "reward.clip=3"])
    line = resolved(branch.config, composed=branch.origin.chosen.lines).block()["kl_coef"]
    assert line.values == {
        "ppo.kl_coef": 0.05,
        "ppo.kl_controller": "proportional",
        "reward.normalize": True,
        "reward.moments": "initial",
    }


def test_an_assigned_coefficient_means_the_same_in_a_used_directory(tmp_path):
    """0.05 is also the stored run's coefficient, but on the normalized scale."""
    config = api.compose("ppo", [*INPUTS, MODEL, f"run_dir={stored_run(tmp_path, 'ppo', MODEL)}", "resume=redo"])
    config.ppo.kl_coef = 0.05
    assert protections(compose_edited("ppo", config, config._composed).config) == (64, None, 0.05)
