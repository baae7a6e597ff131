"""resume=edited accepts new learning rates, and a run that has diverged prints that command."""

import math
import shlex
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.cli import main
from rlhf_cli.commands.chain.command import split_stages
from rlhf_cli.common.files import write_json
from rlhf_cli.config.choices import record_choices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import RunFailed
from rlhf_cli.launch.job import plan_for
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.runs.directory import acquire
from rlhf_cli.runs.plan import Step
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.finite import check_finite
from tests.support.rl_cases import Runs

INPUTS = ["model.path=org/model", "data.path=org/data", "run_dir=run"]
LOSS = """
from pathlib import Path

def loss(batch):
    diverges = Path("unstable").exists() and Path("run/checkpoints/step_00000001").exists()
    return -batch.logprobs * (1e38 if diverges else 1)
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def start(stage, *words, chain=()):
    """Execute a command's plan without ranks, as if the run had then failed after a checkpoint."""
    plan = plan_for(compose_stage(stage, list(words), chain=chain))
    assert plan.step in (Step.START, Step.RESUME), plan.error or plan.reasons
    is_new = plan.step is Step.START
    acquire(plan.run, plan.values, is_new).close()
    record_choices(plan.run.path, plan.command.origin, is_new)
    if is_new:
        (plan.run.path / "checkpoints/step_00000001").mkdir(parents=True)
        write_json(plan.run.path / "manifest.json", {"status": "running", "started_by": "0.9.0"})
    return plan


def advised(text):
    return next(shlex.split(line)[1:] for line in text.splitlines() if line.startswith("  rlhf "))


@pytest.mark.parametrize("first", [[], ["optim.lr=1e-3"]], ids=["automatic", "typed"])
@pytest.mark.parametrize("stage", ["dpo", "grpo"])
@pytest.mark.exhaustive_cases("dpo-typed", "grpo-automatic")
def test_the_first_command_keeps_the_run_and_its_new_rate(stage, first):
    start(stage, *INPUTS, *first)
    assert "resume=edited" in str(plan_for(compose_stage(stage, [*INPUTS, "optim.lr=1e-4"])).error)
    start(stage, *INPUTS, "optim.lr=1e-4", "resume=edited")
    for resume in ("auto", "redo"):
        plan = start(stage, *INPUTS, *first, f"resume={resume}")
        assert plan.values["optim"]["lr"] == 1e-4
        assert "optim.lr=0.0001" in str(plan.command.notes)
    start(stage, *INPUTS, "optim.lr=1e-4", "resume=redo")
    assert plan_for(compose_stage(stage, [*INPUTS, "optim.lr=2e-4", "resume=redo"])).step is Step.REDO
    start(stage, *INPUTS, "optim.lr=1e-3", "resume=edited")
    assert [change["after"] for change in read_manifest(Path("run"))["rate_changes"]] == [1e-4, 1e-3]


def test_an_edited_file_changes_the_rate_only_while_there_is_training_to_do():
    file = Path("own.yaml")
    words = [*INPUTS, "conf=own.yaml", "resume=edited"]
    for rate in (0.1, 0.01):
        file.write_text(f"optim: {{lr: {rate}}}\ntrain: {{epochs: 1}}")
        assert start("sft", *words).values["optim"]["lr"] == rate
    assert "train.seed" in str(plan_for(compose_stage("sft", [*words, "optim.lr=1", "train.seed=1"])).error)
    update_manifest(Path("run"), status="complete")
    rejection = str(plan_for(compose_stage("sft", [*words, "optim.lr=1"])).error)
    assert "resume=redo" in rejection
    assert "resume=edited" not in rejection
    assert plan_for(compose_stage("sft", [*words, "optim.lr=1", "train.epochs=2"])).step is Step.EXTEND


@pytest.mark.parametrize(
    ("losses", "norms", "rates"),
    [({"loss/policy_avg": math.nan}, {}, (1e-4, 6e-4)), ({}, {"critic_grad_norm": math.inf}, (3e-4, 2e-4))],
)
def test_the_advice_in_a_chain_lowers_only_the_rate_of_the_diverged_model(losses, norms, rates):
    words = [*INPUTS, "resume=redo", "optim.lr=3e-4", "stages.ppo.ppo.critic_lr=6e-4"]
    config = start("ppo", *words, chain=["sft", "ppo"]).command.config
    check_finite(config, 4, {}, norms, scales_loss=True, suspects="")
    with pytest.raises(RunFailed, match=f"step 4: {next(iter(losses | norms))} became") as failure:
        check_finite(config, 4, losses, norms, scales_loss=False, suspects="")
    chain, new_words = split_stages(advised(str(failure.value))[1:])
    values = start("ppo", *new_words, chain=chain).values
    assert (values["optim"]["lr"], values["ppo"]["critic_lr"]) == rates
    assert compose_stage("sft", new_words).values == compose_stage("sft", words).values


def test_the_advised_command_trains_at_the_new_rate(quick_rank, tmp_path, capfd):
    """With betas of 0, an Adam step moves each weight by the learning rate times the sign of its gradient."""
    Path("own.py").write_text(LOSS)
    words = ["ppo", *Runs("ppo", tmp_path, None).words(), "run_dir=run", "ppo.loss=own.py:loss", "ppo.num_iterations=2"]
    words += ["ppo.num_mini_batches=1", "ppo.ppo_epochs=1", "train.save_every=1", "train.keep_checkpoints=2"]
    words += ["optim.lr=3e-3", "optim.schedule=constant", "optim.betas=[0,0]", "optim.weight_decay=0"]
    words += ["optim.warmup_ratio=0", "optim.min_warmup_steps=0", "generation.max_new_tokens=3"]
    Path("unstable").touch()
    assert main(words) == 1
    Path("unstable").unlink()
    assert main([*advised(capfd.readouterr().err), "ppo.critic_lr=5e-4"]) == 0

    for model, rate in (("policy", 1e-3), ("critic", 5e-4)):
        before, after = map(load_file, sorted(Path("run/checkpoints").glob(f"step_*/{model}/*.safetensors")))
        moved = torch.cat([(after[name] - before[name]).abs().flatten() for name in before if "exp_avg" not in name])
        assert moved.max().item() == pytest.approx(rate, rel=1e-3)
    assert [line["learning_rate"] for line in read_metrics(Path("run")) if "learning_rate" in line] == [3e-3, 1e-3]
    assert "ppo.critic_lr went from 0.003 to 0.0005 after step 1" in Path("run/model/README.md").read_text()
    assert plan_for(compose_stage("ppo", [*words[1:], "resume=redo"])).step is Step.REUSE
