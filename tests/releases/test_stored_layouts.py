"""A run resumes with every weight of its checkpoint, even if a new run would train other parameters.

The archive holds finished runs with their halfway checkpoints; see tests/releases/layouts.py.
"""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli import cli
from rlhf_cli.reporting.metrics import read_metrics
from tests.releases import LAYOUTS, read_json, rewind, unpack
from tests.support.conversion import forked_conversion  # noqa: F401
from tests.support.quick_rank import be_quick_rank

COMMANDS = read_json(LAYOUTS, "commands.json")
OUTSIDE_TARGETS = {"towers_lora": "fc1", "text_only_ppo": "model.layers.0.mlp.up_proj"}


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch, forked_rank):
    unpack(LAYOUTS, tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("tests.support.ranks._be_only_rank", be_quick_rank)


def weights(folder):
    return load_file(next(folder.glob("*model.safetensors")))


def parameters(checkpoint):
    """(part, name) -> shape and Adam's step."""
    return {
        (index.parent.name, name): (entry["shape"], entry["step"])
        for index in checkpoint.glob("*/index.json")
        for name, entry in json.loads(index.read_text())["parameters"].items()
    }


def losses(run_dir):
    """Not `eval_loss`: these runs have evaluated on their training rows, and so resume without evaluation."""
    return [line["loss"] for line in read_metrics(run_dir) if "loss" in line]


@pytest.mark.parametrize("name", [name for name, (stage, *_) in COMMANDS.items() if stage != "ppo"])
def test_a_supervised_run_ends_with_the_weights_of_the_uninterrupted_run(name):
    run_dir = Path("runs", name)
    expected_losses = losses(run_dir)
    expected = {key: tensor.clone() for key, tensor in weights(run_dir / "model").items()}
    halfway = parameters(run_dir / "checkpoints/step_00000002")
    rewind(run_dir)

    assert cli.main(COMMANDS[name]) == 0

    assert "resumed from step_00000002" in (run_dir / "logs/rank_0.log").read_text()
    assert parameters(run_dir / "checkpoints/step_00000004") == {key: (shape, 4) for key, (shape, _) in halfway.items()}
    assert losses(run_dir) == pytest.approx(expected_losses, rel=1e-4, abs=1e-4)
    found = weights(run_dir / "model")
    # A step moves a weight by up to 0.01.
    torch.testing.assert_close({key: found[key] for key in expected}, expected, rtol=0, atol=2e-4)


@pytest.mark.distributed
@pytest.mark.parametrize("name", ["text_only", "fused_experts"])
@pytest.mark.exhaustive_cases("text_only")
def test_a_run_resumes_under_zero_3(name):
    run_dir = Path("runs", name)
    expected = losses(run_dir)
    rewind(run_dir)
    config = run_dir / "config.yaml"
    config.write_text(config.read_text().replace("  stage: 2", "  stage: 3"))

    assert cli.main([*COMMANDS[name], "train.micro_batch_size=2", "launch.num_processes=2"]) == 0

    assert losses(run_dir) == pytest.approx(expected, rel=1e-4, abs=1e-4)


def test_ppo_resumes_with_its_policy_and_its_critic():
    run_dir = Path("runs/text_only_ppo")
    expected = read_metrics(run_dir)[-1]
    halfway = parameters(run_dir / "checkpoints/step_00000001")
    rewind(run_dir)

    assert cli.main(COMMANDS[run_dir.name]) == 0

    found = parameters(run_dir / "checkpoints/step_00000002")
    assert found == {key: (shape, 2 * step) for key, (shape, step) in halfway.items()}
    for metric in "objective/scores", "objective/kl", "val/explained_variance":  # measured before the update
        assert read_metrics(run_dir)[-1][metric] == pytest.approx(expected[metric], rel=1e-4, abs=1e-4), metric


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.exhaustive_cases("towers*", "*experts", "mamba", "*rows", "text_only_lora")
def test_a_checkpoint_becomes_a_model_with_all_its_tensors(name):
    (checkpoint,) = Path("runs", name).glob("checkpoints/step_*")
    stored = load_file(next(checkpoint.glob("[op]*/*.safetensors")))  # of the optimizer or the policy
    trained = {key: tensor for key, tensor in stored.items() if key.startswith("master/")}
    words = [f"model.path={checkpoint}", "data.path=prompts.jsonl", "generation.max_new_tokens=1"]
    if COMMANDS[name][0] == "rm":
        words = [f"reward.sources=[{{path:{checkpoint}}}]", "data.path=pairs.jsonl"]

    assert cli.main(["score" if COMMANDS[name][0] == "rm" else "generate", *words, "run_dir=runs/new"]) == 0

    saved = [tensor.flatten() for tensor in weights(checkpoint / "model").values()]
    assert trained
    assert [key for key, tensor in trained.items() if not any(tensor.equal(other) for other in saved)] == []


def with_outside_target(name):
    """Make a run an unfinished one whose LoRA target is outside the language model, and return its command."""
    run_dir = Path("runs", name)
    rewind(run_dir)
    targets = f"[{OUTSIDE_TARGETS[name]}]"
    config = run_dir / "config.yaml"
    config.write_text(config.read_text().replace("target_modules: all-linear", f"target_modules: {targets}"))
    return [*COMMANDS[name], f"lora.target_modules={targets}"]


@pytest.mark.parametrize("name", OUTSIDE_TARGETS)
@pytest.mark.exhaustive_cases("text_only_ppo")
def test_a_run_resumes_with_targets_outside_the_language_model(name):
    assert cli.main(with_outside_target(name)) == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", OUTSIDE_TARGETS)
def test_a_dry_run_rejects_only_a_new_run_for_targets_outside_the_language_model(name, capfd):
    command = with_outside_target(name)

    assert cli.main([*command, "--dry-run", "launch.num_processes=2", "train.micro_batch_size=2"]) == 0
    assert "on GPUs of" in capfd.readouterr().out
    new = [word for word in command if "eval_" not in word]
    assert cli.main([*new, "run_dir=runs/new", "--dry-run"]) == 2
    assert "lora.target_modules" in capfd.readouterr().err
