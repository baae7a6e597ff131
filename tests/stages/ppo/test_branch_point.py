"""A branch from a checkpoint, named directly or by its interrupted run."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.cli import main
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.checkpoint import saved_state, step_dir
from rlhf_cli.runs.checkpoint_models import prepare_checkpoint
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import model_files
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.releases import rewind, unpack
from tests.support.conversion import forked_conversion  # noqa: F401
from tests.support.family_runs import ZERO3
from tests.support.rl_cases import Runs, assert_same_run, function, lines, rows, said, weights

SMALL = ("ppo.rollout_batch_size=4", "ppo.ppo_epochs=1", "generation.max_new_tokens=6", "train.micro_batch_size=1")
CONSTANT = ("optim.schedule=constant", "optim.warmup_ratio=0", "optim.lr=0.01")
ADAPTIVE = ("ppo.kl_controller=adaptive", "ppo.kl_horizon=20", "reward.normalize=true", "reward.moments=running")
COMMON = (*SMALL, *CONSTANT, *ADAPTIVE)
LORA = ("lora.enabled=true", "lora.r=4", "lora.target_modules=[q_proj,v_proj]")
GRPO = ("method=grpo", "ppo.samples_per_prompt=2", "ppo.num_mini_batches=1")
FROZEN = ("ppo.num_iterations=1", "optim.lr=1e-30")
SCORE = "sum(map(ord, response)) % 97 / 97"  # no batch is tied

pytestmark = pytest.mark.slow


@pytest.fixture
def ppo(tmp_path, run_on_ranks):
    runs = Runs("ppo", tmp_path / "given", run_on_ranks)
    runs.letters = function(tmp_path / "given/codes.py", SCORE)
    return runs


def interrupted(ppo, run_dir, *words, ranks=1):
    """Stop a run after 2 of its 4 iterations, and return that checkpoint."""
    ppo.run(run_dir, *words, ranks=ranks, phase="update", iteration=1)
    assert read_manifest(run_dir)["status"] == "interrupted"
    return step_dir(run_dir, 2)


def problems(*words):
    composed = compose_stage("ppo", list(words))
    return [*composed.problems, *check_request(composed.config, 1, False, True)]


def masters(checkpoint, part):
    """The trained weights, read without the code under test."""
    stored = [load_file(file) for file in (checkpoint / part).glob("*.safetensors")]
    return {name: tensor for tensors in stored for name, tensor in tensors.items() if name.startswith("master/")}


def assert_same_masters(ours, theirs, part):
    ours, theirs = masters(ours, part), masters(theirs, part)
    assert ours.keys() == theirs.keys() != set()
    for name in theirs:
        if "modules_to_save" not in name:  # a saved adapter's head includes the scale of the values
            torch.testing.assert_close(ours[name], theirs[name], atol=1e-20, rtol=0)


def settings(folder):
    return {name: file.read_bytes() for name, file in model_files(folder).items() if file.suffix != ".safetensors"}


def prompts(run_dir):
    return [row["prompt"] for path in sorted(run_dir.glob("rollouts/*.jsonl")) for row in rows(path)]


@pytest.mark.exhaustive_cases("hydra", "lora_reward", "to_zero3", "lora", "grpo", "from_zero3")
@pytest.mark.parametrize(
    "kind",
    [
        *("reward", "lora", "lora_reward", "hydra", "grpo"),
        *(pytest.param(kind, marks=pytest.mark.distributed) for kind in ("from_zero3", "to_zero3")),
    ],
)
def test_a_branch_starts_from_the_weights_and_state_of_the_checkpoint(ppo, tmp_path, kind):
    model = f"reward.sources=[{{path: {ppo.adapter if kind == 'hydra' else ppo.reward}}}]"
    by_kind = {"reward": [model], "lora": LORA, "lora_reward": [*LORA, model], "grpo": GRPO}
    words = [*COMMON, *(by_kind | {"hydra": [*LORA, model, "ppo.sharing=hydra"]}).get(kind, ())]
    parent, branch, short = (tmp_path / name for name in ("parent", "branch", "short"))
    sharded, ranks = (ZERO3, 2) if kind == "from_zero3" else ((), 1)
    checkpoint = interrupted(ppo, parent, *words, *sharded, ranks=ranks)
    ppo.run(short, *words, *sharded, "ppo.num_iterations=2", ranks=ranks)
    sharded, ranks = (ZERO3, 2) if kind == "to_zero3" else (["deepspeed=zero0"], 1)
    assert not problems(f"ppo.continue_from={parent}", f"run_dir={branch}")
    ppo.run(branch, *words, f"ppo.continue_from={parent}", *FROZEN, *sharded, ranks=ranks)

    for part in ("policy",) if kind == "grpo" else ("policy", "critic"):
        assert_same_masters(step_dir(branch, 1), checkpoint, part)
    if kind != "grpo":
        torch.testing.assert_close(weights(checkpoint, "branch/critic"), weights(short, "critic"), rtol=1e-6, atol=0)
        assert settings(checkpoint / "branch/critic") == settings(short / "critic")
    before, after = saved_state(checkpoint), saved_state(step_dir(branch, 1))
    assert lines(branch)[0]["objective/kl_coef"] == before["kl_coef"]
    assert after["moments"]["count"] == 12
    assert after["cursor"] == before["cursor"] * 3 // 2
    assert "continues an earlier run" in (branch / "model/README.md").read_text()


def test_the_parent_may_resume_rotate_and_finish_while_its_branch_is_interrupted(ppo, tmp_path):
    parent, whole, cut = (tmp_path / name for name in ("parent", "whole", "cut"))
    words = [*COMMON, "train.save_every=1", "train.keep_checkpoints=1"]
    checkpoint = interrupted(ppo, parent, *words)
    own = [*words, f"ppo.continue_from={parent}", "reward.rules=[{pattern: 'e'}]"]
    assert not problems(*ppo.words(*own), f"run_dir={cut}")
    ppo.run(whole, *own)
    interrupted(ppo, cut, *own)
    ppo.run(parent, *words, "optim.lr=0.5", "ppo.num_iterations=5", "resume=edited")
    assert sorted(parent.glob("checkpoints/step_*")) == [checkpoint, step_dir(parent, 5)]
    assert prompts(whole)[:12] == prompts(parent)[8:]

    assert compose_stage("ppo", [*ppo.words(*own), f"run_dir={cut}"]).config.ppo.continue_from == str(checkpoint)
    assert compose_stage("ppo", [f"ppo.continue_from={checkpoint}"]).config.optim.lr == 0.01
    assert compose_stage("ppo", ppo.words(*own)).config.ppo.continue_from == str(parent)
    assert main(["clean", str(tmp_path), "--delete"]) == 0
    ppo.run(cut, *own, f"ppo.continue_from={checkpoint}")
    assert_same_run(whole, cut, "model", "critic")
    assert {state for _, state in StoredRun.open(cut).input_states()} == {"same"}


def test_a_running_parent_stands_for_no_checkpoint(ppo, tmp_path):
    checkpoint = interrupted(ppo, tmp_path / "parent", *COMMON)
    update_manifest(tmp_path / "parent", status="running")
    (problem,) = problems(f"ppo.continue_from={tmp_path / 'parent'}")
    assert str(checkpoint) in problem.message
    prepare_checkpoint(str(checkpoint))  # as an earlier release may have done
    assert not problems(f"ppo.continue_from={checkpoint}")


@pytest.mark.exhaustive
def test_a_branch_of_a_branch_and_of_a_replaced_reward_model(ppo, tmp_path):
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    words = [*COMMON, f"reward.sources=[{{path: {ppo.reward}}}]"]
    interrupted(ppo, parent, *words)
    original = shutil.copytree(ppo.reward, tmp_path / "original")
    (Path(ppo.reward) / "model/model.safetensors").write_text("other weights")
    own = [*COMMON, f"ppo.continue_from={parent}"]
    assert "reward.sources[0].path" in problems(*ppo.words(*own))[0].message
    shutil.move(original, tmp_path / "given/.replaced/reward.1")
    assert not problems(*ppo.words(*own))
    checkpoint = interrupted(ppo, branch, *own)
    assert not problems(f"ppo.continue_from={branch}")
    critic = weights(checkpoint, "branch/critic")
    assert all(torch.equal(critic[name[7:]].flatten(), value) for name, value in masters(checkpoint, "critic").items())


@pytest.mark.exhaustive
def test_scores_from_before_an_edit_are_not_inherited(ppo, tmp_path):
    parent, branch = tmp_path / "parent", tmp_path / "branch"
    words = [*COMMON, "train.save_every=2", "train.keep_checkpoints=2"]
    checkpoint = interrupted(ppo, parent, *words)
    function(tmp_path / "given/codes.py", f"100 + {SCORE}")
    ppo.run(parent, *words, "resume=edited")
    assert not problems(f"ppo.continue_from={checkpoint}")
    ppo.run(branch, *words, f"ppo.continue_from={checkpoint}", *FROZEN)
    assert saved_state(step_dir(branch, 1))["moments"]["count"] == 4
    assert "statistics start again" in said(branch)


@pytest.mark.exhaustive
def test_the_card_of_a_checkpoint_names_the_rate_from_before_an_edit(ppo, quick_rank, tmp_path):
    parent = tmp_path / "parent"
    words = [*COMMON, "train.save_every=2", "train.keep_checkpoints=2"]
    checkpoint = interrupted(ppo, parent, *words)
    assert main(["ppo", *ppo.words(*words), f"run_dir={parent}", "optim.lr=0.02", "resume=edited"]) == 0
    assert not problems(f"ppo.continue_from={checkpoint}")
    assert "optim.lr went from 0.01 to 0.02 after step 2" in (checkpoint / "model/README.md").read_text()


@pytest.mark.exhaustive_cases("0.5.0-*", "0.6.0-*", "*-grpo")
@pytest.mark.parametrize("name", ["ppo", "grpo"])
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0", "0.9.0"])
def test_a_checkpoint_of_a_release(release, name, quick_rank, tmp_path, monkeypatch):
    unpack(release, tmp_path)
    monkeypatch.chdir(tmp_path)
    parent = Path("runs", name)
    rewind(parent)
    update_manifest(parent, status="interrupted")
    (checkpoint,) = parent.glob("checkpoints/step_*")
    frozen = [*FROZEN, "train.save_every=1", *(["ppo.critic_lr=1e-30"] if name == "ppo" else [])]
    assert main(["ppo", f"ppo.continue_from={parent}", "run_dir=branch", *frozen]) == 0
    for part in ("policy", "critic") if name == "ppo" else ("policy",):
        assert_same_masters(step_dir(Path("branch"), 1), checkpoint, part)
