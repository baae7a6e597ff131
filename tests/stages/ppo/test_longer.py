"""A finished run is extended in place, or continued in a branch."""

import shutil
from unittest import mock

import pytest

from rlhf_cli.cli import main
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.errors import ConfigError
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.ppo.branch import branch_state
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.automatic import start_dry_run
from tests.support.family_runs import ZERO3
from tests.support.rl_cases import Runs, equal, function, lines, rows, run, said, weights
from tests.support.stored_runs import accepted_plan

PEAK = """
def peak(completions, trainer_state, **columns):
    return [5 * (trainer_state.global_step == 2) + text.count("e") / 20 for text in completions]
"""
SMALL = ("ppo.rollout_batch_size=4", "ppo.ppo_epochs=1", "generation.max_new_tokens=6", "train.micro_batch_size=1")
ADAPTIVE = ("ppo.kl_controller=adaptive", "ppo.kl_horizon=20", "reward.normalize=true", "reward.moments=running")
LORA = ("lora.enabled=true", "lora.r=4", "lora.target_modules=[q_proj,v_proj]", "optim.lr=0.02")


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    root = tmp_path_factory.mktemp("given")
    runs = Runs("ppo", root, run_on_ranks)
    runs.letters = function(root / "codes.py", "sum(map(ord, response)) % 97 / 97")  # no batch is tied
    return runs


def prompts(run_dir):
    return [row["prompt"] for path in sorted(run_dir.glob("rollouts/*.jsonl")) for row in rows(path)]


def last_state(run_dir):
    return saved_state(max(run_dir.glob("checkpoints/step_*")))


def is_untrained_copy(branch, parent, model="model"):
    ours, theirs = weights(branch, model), weights(parent, model)
    return all((ours[name] - theirs[name]).abs().max() < 1e-20 for name in theirs)


def test_four_and_four_iterations_are_eight(ppo, tmp_path, capsys):
    """With the default warmup, and although the first part delivers the policy of iteration 2."""
    (tmp_path / "peak.py").write_text(PEAK)
    options = [*SMALL, *ADAPTIVE, "optim.schedule=constant", "ppo.result=best", "train.eval_every=2"]
    options.append(f"reward.sources=[{{type: function, path: {tmp_path}/peak.py, function: peak}}]")
    whole, parts = tmp_path / "whole", tmp_path / "parts"
    ppo.run(whole, *options, "ppo.num_iterations=8")
    assert ppo.run(parts, *options, "ppo.num_iterations=4")["best_iteration"] == 2
    ppo.run(parts, *options, "ppo.num_iterations=8")
    for model in ("model", "last_policy", "critic"):
        assert equal(weights(whole, model), weights(parts, model)), model
    assert [path.name for path in parts.glob("checkpoints/step_*")] == ["step_00000008"]
    assert "the learning rate goes from 0.001 to 0.001" in said(parts)

    assert main(["clean", str(parts), "--delete"]) == 0
    assert not list(parts.glob("checkpoints/*"))
    assert main(["ppo", f"run_dir={parts}", "ppo.num_iterations=9"]) == 2
    assert f"ppo.continue_from={parts}" in capsys.readouterr().err
    branch = tmp_path / "branch"
    ppo.run(branch, *options, f"ppo.continue_from={parts}", "ppo.num_iterations=1", "optim.lr=1e-30")
    assert is_untrained_copy(branch, parts)
    assert lines(branch)[0]["objective/kl_coef"] == lines(parts)[2]["objective/kl_coef"]
    assert "the critic is that of iteration 8" in said(branch)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["full", "lora", pytest.param("zero3", marks=pytest.mark.distributed)])
def test_a_branch_begins_where_its_parent_ended(ppo, tmp_path, kind):
    options = [*SMALL, *ADAPTIVE, "optim.schedule=constant", "optim.warmup_ratio=0", "optim.lr=0.01"]
    if kind != "full":  # the reference is an adapter too
        ppo.run(tmp_path / "start", *options, *LORA, "ppo.num_iterations=1")
        options += [*LORA, f"model.path={tmp_path / 'start'}"]
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    ppo.run(parent, *options, "ppo.num_iterations=2")
    frozen = [f"ppo.continue_from={parent}", "ppo.num_iterations=1", "optim.lr=1e-30"]
    ppo.run(branch, *options, *frozen, *(ZERO3 if kind == "zero3" else ()), ranks=2 if kind == "zero3" else 1)

    assert is_untrained_copy(branch, parent)
    assert is_untrained_copy(branch, parent, "critic")
    before, after = last_state(parent), last_state(branch)
    first_kl = after["history"]["first_eval"]["eval_kl"]
    assert first_kl == pytest.approx(before["history"]["last_eval"]["eval_kl"], abs=1e-4)
    assert abs(first_kl) > 1e-3
    assert after["moments"]["count"] == 12
    assert lines(branch)[0]["objective/kl_coef"] == before["kl_coef"] != 0.05
    assert "were trained on" not in said(branch)
    assert "continues an earlier run" in (branch / "model/README.md").read_text()
    assert {entry["role"]: entry["run_dir"] for entry in read_manifest(branch)["parents"]}["continued"] == str(parent)
    if kind != "zero3":
        ppo.run(parent, *options, "ppo.num_iterations=3")
        assert prompts(branch) == prompts(parent)[8:]


@pytest.mark.exhaustive
def test_the_proportional_coefficient_follows_the_kl_through_an_extension_and_a_branch(ppo, tmp_path):
    options = [*SMALL, "ppo.kl_controller=proportional", "optim.schedule=constant", "optim.warmup_ratio=0"]
    options += ["optim.lr=0.1", "ppo.ppo_epochs=4", "generation.max_new_tokens=20"]
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    ppo.run(parent, *options, "ppo.num_iterations=2")
    ppo.run(parent, *options, "ppo.num_iterations=4")
    ppo.run(branch, *options, f"ppo.continue_from={parent}", "ppo.num_iterations=1")
    logged = [*lines(parent), *lines(branch)]
    expected = [0.05, *(0.05 * min(max(1, line["objective/kl"] / 6), 4) for line in logged[:-1])]
    assert [line["objective/kl_coef"] for line in logged] == pytest.approx(expected)
    assert min(expected[2], expected[4]) > 0.05, "at the extension and at the branch"


@pytest.mark.exhaustive
def test_a_branch_takes_the_settings_of_its_parent(ppo, tmp_path, capsys):
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    options = [*SMALL, "ppo.num_iterations=1", "ppo.kl_coef=0", "optim.lr=0.02", "data.validation_split_percentage=0"]
    ppo.run(parent, *options)

    def composed(*words):
        return compose_stage("ppo", [f"ppo.continue_from={parent}", f"run_dir={branch}", *words])

    def rejected(*words):
        return [problem.key for problem in check_request(composed(*words).config, 1, False, True)]

    config = composed("reward.sources.0.weight=2").config
    assert (config.model.path, config.optim.lr, config.reward.sources[0].weight) == (str(ppo.policy), 0.02, 2)
    assert rejected() == []
    assert rejected(f"model.path={parent}") == ["model.path"]
    assert rejected("lora.enabled=true") == ["lora.enabled"]
    dry_run(composed().config, 1)
    assert "after 4 prompts" in " ".join(capsys.readouterr().out.replace("│", "").split())  # the table wraps
    _, resolver = start_dry_run(composed(f"ppo.ref={parent}").config)
    assert f"reference is {parent}," in " ".join(branch_state(resolver, 8, None)[1])
    resumed = compose_stage("ppo", [f"run_dir={parent}", "reward.sources.0.timeout=7"])
    assert (resumed.problems, resumed.config.reward.sources[0].timeout) == ([], 7)
    with pytest.raises(ConfigError, match="weight"):
        accepted_plan(parent, compose_stage("ppo", [f"run_dir={parent}", "reward.sources.0.weight=2"]).values, "auto")
    assert accepted_plan(parent, resumed.values, "auto").state == "finished"

    split = "data.validation_split_percentage=25"
    ppo.run(branch, *options, f"ppo.continue_from={parent}", split)
    assert lines(branch)[0]["objective/kl"] != 0, "the reference is not the branch's first policy"
    assert f"evaluation rows were trained on in {parent}" in said(branch)
    assert accepted_plan(branch, composed("resume=redo", split).values, "redo").state == "finished"
    shutil.rmtree(parent / "critic")
    assert rejected() == ["ppo.continue_from"]


def run_with_little_room(ranks, **case):
    with mock.patch("shutil.disk_usage", return_value=mock.Mock(free=10**7)):
        return run(ranks, **case)


def test_a_full_disk_costs_only_the_final_state(ppo, tmp_path, run_on_ranks):
    run_dir = tmp_path / "run"
    words = ppo.words(*SMALL, "ppo.num_iterations=1", "ppo.result=best")
    run_on_ranks(1, f"{__name__}:run_with_little_room", stage="ppo", run_dir=str(run_dir), words=words)
    manifest = read_manifest(run_dir)
    assert manifest["status"] == "complete"
    assert "final state" in [alarm["subject"] for alarm in manifest["alarms"]]
    assert not list(run_dir.glob("checkpoints/*"))
    ppo.run(tmp_path / "off", *SMALL, "ppo.num_iterations=1", "ppo.keep_final_state=false")
    assert not list(tmp_path.glob("off/checkpoints/*"))
