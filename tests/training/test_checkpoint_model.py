"""A checkpoint that is named as a model has the files of a run that ended at its step."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli import cli
from rlhf_cli.errors import ModelError
from rlhf_cli.runs import checkpoint_models as checkpoints
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.layout import model_files
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.releases import RELEASES, rewind, unpack
from tests.support import image_runs, stage_cases
from tests.support.conversion import forked_conversion  # noqa: F401
from tests.support.family_runs import ZERO3
from tests.support.image_families import write_old_checkpoint
from tests.support.rl_cases import Runs, equal, function, lines, weights

SHORT = ["optim.schedule=constant", "optim.warmup_ratio=0", "optim.min_warmup_steps=0", "train.save_every=1"]
LORA = ["lora.enabled=true", "lora.r=2"]
FIRST = Path("checkpoints/step_00000001")


def comparable(path):
    """A verdict depends on how many evaluations its run chooses from."""
    if path.name != "config.json":
        return path.read_bytes()
    config = json.loads(path.read_text())
    config.get("reward", {}).pop("verdict", None)
    return config


def assert_same_model(checkpoint, run_dir):
    checkpoints.prepare_checkpoint(str(checkpoint))
    found = find(checkpoint)
    expected = find(run_dir)
    assert (found.kind, found.base, found.template) == (expected.kind, expected.base, expected.template)
    files = model_files(Path(found.path))
    assert files.keys() == model_files(Path(expected.path)).keys()
    targets = found.settings.get("target_modules", [])
    assert targets == sorted(targets), "in every process"
    for name in files:
        assert comparable(files[name]) == comparable(Path(expected.path, name)), name


@pytest.mark.parametrize(
    ("stage", "options"),
    [
        ("sft", None),
        ("sft", [*LORA, "model.dtype=bf16"]),
        ("sft", ["model.trainable.mode=lisa", "model.trainable.lisa_layers=1"]),
        ("rm", ["model.trainable.mode=last_layers"]),
        ("rm", LORA),
    ],
    ids=["scratch", "lora", "lisa", "reward", "reward_lora"],
)
@pytest.mark.exhaustive_cases("reward_lora", "scratch")
def test_supervised_checkpoints(stage, options, policy, pairs, run_on_ranks, tmp_path):
    words = stage_cases.rm_words(pairs) if stage == "rm" else stage_cases.words(pairs)
    if options is not None:
        words = [*stage_cases.words_from(policy, words), *options]
    for steps in (1, 2):
        overrides = [*words, *SHORT, f"train.max_steps={steps}", "train.eval_every=1", "data.limit=32"]
        overrides += ["data.validation_split_percentage=12.5", *(["rm.result=last"] if stage == "rm" else [])]
        run_on_ranks(1, f"tests.support.stage_cases:run_{stage}", run_dir=f"{tmp_path}/{steps}", overrides=overrides)
    assert_same_model(tmp_path / "2" / FIRST, tmp_path / "1")


@pytest.mark.parametrize("options", [LORA, ["ppo.ema=0.5"]], ids=["lora", "average"])
@pytest.mark.exhaustive_cases("lora")
def test_policy_checkpoints(options, run_on_ranks, tmp_path):
    small = ["ppo.num_iterations=1", "ppo.rollout_batch_size=8", "generation.max_new_tokens=3", "train.save_every=1"]
    Runs("ppo", tmp_path, run_on_ranks, num_held_out=4).run(tmp_path / "run", *small, *options)
    assert_same_model(tmp_path / "run" / FIRST, tmp_path / "run")


def test_an_old_layout_keeps_its_template_for_images_without_the_data(run_on_ranks, tmp_path):
    runs = image_runs.Runs("qwen2_5_vl", tmp_path, run_on_ranks, write_old_checkpoint)
    runs.run(tmp_path / "run", "sft", *SHORT, "train.max_steps=2", "generation.num_prompts=0")
    Path(runs.data["sft"]).unlink()
    checkpoint = tmp_path / "run" / FIRST
    checkpoints.prepare_checkpoint(str(checkpoint))
    assert (checkpoint / "model/chat_template.jinja").read_text() == runs.processor.chat_template


@pytest.mark.distributed
def test_a_sharded_run_with_an_edited_reward(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks, num_held_out=4)
    run_dir = tmp_path / "run"
    words = [*ZERO3, "method=grpo", "ppo.num_iterations=2", "ppo.rollout_batch_size=8", "ppo.samples_per_prompt=4"]
    words += ["ppo.ppo_epochs=1", "ppo.num_mini_batches=1", "generation.max_new_tokens=3", "train.save_every=1"]
    words += ["data.validation_split_percentage=0"]
    function(tmp_path / "letters.py", "100 + sum(response.encode()) % 7")
    runs.run(run_dir, *words, ranks=2, phase="generate", iteration=1)
    function(tmp_path / "letters.py", "sum(response.encode()) % 7")
    runs.run(run_dir, *words, "resume=edited", ranks=2)

    assert [line["reward/function"] >= 100 for line in lines(run_dir)] == [True, False]
    assert [change["step"] for change in read_manifest(run_dir)["code_changes"]] == [1]
    assert_same_model(run_dir / "checkpoints/step_00000002", run_dir)
    checkpoints.prepare_checkpoint(str(run_dir / FIRST))
    assert not equal(weights(run_dir / FIRST), weights(run_dir))


@pytest.mark.parametrize("release", [RELEASES[0], RELEASES[-1]])
def test_checkpoints_of_a_release(release, tmp_path):
    unpack(release, tmp_path)
    for name, part in ("sft", "optimizer"), ("ppo", "policy"):
        (checkpoint,) = (tmp_path / "runs" / name).glob("checkpoints/step_*")
        checkpoints.prepare_checkpoint(str(checkpoint))
        weights = load_file(checkpoint / "model/model.safetensors")
        masters = load_file(next((checkpoint / part).glob("*.safetensors")))
        assert all(torch.equal(value.flatten(), masters[f"master/{key}"]) for key, value in weights.items())


def test_an_unfinished_run_names_a_checkpoint_that_can_be_merged(forked_rank, tmp_path, monkeypatch, capfd):
    unpack(RELEASES[-1], tmp_path)
    monkeypatch.chdir(tmp_path)
    rewind(Path("runs/rm"))
    checkpoint = Path("runs/rm/checkpoints/step_00000002")
    assert cli.main(["merge-lora", "merge.adapter=runs/rm", "run_dir=merged"]) == 2
    assert str(checkpoint) in capfd.readouterr().err
    untouched = shutil.copytree(checkpoint, tmp_path / "untouched")
    assert cli.main(["merge-lora", f"merge.adapter={checkpoint}", "run_dir=merged"]) == 0
    assert read_manifest(Path("merged"))["output"]["kind"] == "reward"
    assert read_manifest(Path("runs/rm"))["status"] == "running"
    assert not Outdated().reasons(tmp_path / "merged")

    shutil.rmtree(checkpoint)
    shutil.copytree(untouched, checkpoint)
    next(checkpoint.glob("optimizer/*.safetensors")).write_text("other weights")
    assert "merge.adapter" in Outdated().reasons(tmp_path / "merged")[0]
    with pytest.raises(ModelError, match="digest differs"):
        checkpoints.prepare_checkpoint(str(checkpoint))

    Path("runs/sft/model/model.safetensors").write_text("other weights")
    update_manifest(Path("runs/sft"), finished="2999-01-01")
    with pytest.raises(ModelError, match=r"model\.path: .*runs/sft has changed"):
        checkpoints.prepare_checkpoint(str(checkpoint))
