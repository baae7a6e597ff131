"""The planned disk space is what runs write, and only a run whose result cannot fit is rejected."""

import copy
import importlib
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import STAGES
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan import disk
from rlhf_cli.training.plan.overrides import with_micro_batch
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.run.saving import checkpointer
from tests.support.dry_run_inputs import BUNDLE, write_model
from tests.support.family_runs import FamilyRuns, logged, run_words
from tests.support.simulated_runs import LLAMA3_1_8B

RAFT = "raft.num_iterations=4 raft.batch_size=4 raft.missing_eos=none train.global_batch_size=2"
HELD_OUT = "data.validation_split_percentage=50 train.eval_every=1"


@pytest.fixture(scope="module")
def runs(tmp_path_factory, run_on_ranks):
    return FamilyRuns("llama", tmp_path_factory.mktemp("disk"), run_on_ranks, tie_word_embeddings=True)


def tensor_bytes(folder):
    """The bytes of all safetensors files, without their headers."""
    contents = [path.read_bytes() for path in Path(folder).rglob("*.safetensors")]
    return sum(len(content) - 8 - int.from_bytes(content[:8], "little") for content in contents)


def measure_run(ranks, run_dir, **arguments):
    """Run as if every automatic checkpoint were due. Returns the plan, its peak, and the measured peak."""
    sizes = []
    remove = shutil.rmtree

    def measure_and_remove(*args, **kwargs):
        sizes.append(tensor_bytes(run_dir))
        remove(*args, **kwargs)

    with (
        mock.patch.object(shutil, "rmtree", measure_and_remove),
        mock.patch.object(checkpointer, "wait_seconds", return_value=0.0),
        mock.patch.object(disk, "check_disk", side_effect=disk.check_disk) as check,
    ):
        run_words(ranks, run_dir=run_dir, **arguments)
    needs, config, _ = check.call_args.args
    return needs, disk.estimate_peak(needs, config), max(*sizes, tensor_bytes(run_dir))


@pytest.mark.parametrize(
    "command",
    [
        "sft train.max_steps=4",
        "sft train.max_steps=6 train.keep_checkpoints=3",
        "sft train.max_steps=5 train.save_every=1 lora=r16 model.dtype=bf16",
        "sft train.save_every=100 model.trainable.mode=lisa model.trainable.lisa_layers=1",
        "rm train.max_steps=4 train.eval_every=1",
        "dpo train.save_every=1 model.trainable.mode=patterns model.trainable.patterns=[mlp]",
        "ppo ppo.num_iterations=3 data.num_held_out=0 ppo.ema=0.9 model.dtype=bf16",
        f"ppo ppo.num_iterations=3 lora=r16 ppo.result=best {HELD_OUT}",
        f"raft {RAFT} {HELD_OUT}",
        f"raft {RAFT} data.num_held_out=0 raft.keep_models=true",
    ],
)
@pytest.mark.exhaustive_cases("sft train.max_steps=4", "sft train.save_every=100*", "dpo*", "command7")
def test_runs_write_what_was_planned(runs, run_on_ranks, tmp_path, command):
    stage, *options = command.split()
    arguments = {"stage": stage, "run_dir": str(tmp_path / "run"), "words": runs.words(stage, *options)}
    ((needs, peak, measured),) = run_on_ranks(1, f"{__name__}:measure_run", **arguments)
    assert needs.model == tensor_bytes(tmp_path / "run/model")
    assert stage == "rm" or needs.required == needs.model
    assert peak.low <= measured <= peak.high
    assert (peak.low < peak.high) == ("eval_every" in command), "without a best step to keep, the estimate is exact"
    assert "disk_space" not in [notice["name"] for notice in read_manifest(tmp_path / "run")["alarms"]]


def test_ppo_of_an_8b_model_by_hand(tmp_path):
    words = [f"model.path={write_model(tmp_path, copy.deepcopy(LLAMA3_1_8B))}", "reward.sources=[{type: rouge}]"]
    words += ["data.path=x", "data.max_prompt_length=64", "generation.max_new_tokens=64", "data.num_held_out=0"]
    config = with_micro_batch(compose_stage("ppo", words).config, 8)
    needs = RlWorkload(config, BUNDLE, 64, 8, for_gpu=True).disk_needs(config)
    policy = 8_030_261_248
    critic = policy - 128_256 * 4096 + 4096
    assert needs.required == 2 * policy
    assert disk.estimate_peak(needs, config).low == (2 * 12 + 2) * (policy + critic) == pytest.approx(400e9, rel=0.02)


def run_with_free_space(ranks, free, **arguments):
    with mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=free)):
        return run_words(ranks, **arguments)


@pytest.mark.distributed
@pytest.mark.parametrize("stage", ["sft", "grpo"])
@pytest.mark.exhaustive_cases("grpo")
def test_a_run_starts_exactly_if_its_result_fits(runs, run_on_ranks, tmp_path, stage):
    run_dir = tmp_path / "run"
    size = tensor_bytes(runs.source)
    arguments = {"stage": stage, "run_dir": str(run_dir), "words": runs.words(stage)}
    for error in run_on_ranks(2, f"{__name__}:run_with_free_space", free=size - 1, refused=True, **arguments):
        assert "run_dir" in error
    assert not logged(run_dir, "step")

    run_on_ranks(2, f"{__name__}:run_with_free_space", free=size, **arguments)

    manifest = read_manifest(run_dir)
    assert manifest["status"] == "complete"
    assert "disk_space" in [notice["name"] for notice in manifest["alarms"]]


@pytest.mark.parametrize(
    ("folder", "save_every", "free", "outcome"),
    [
        ("checkpoints/step_00000001/policy", "auto", 0, "warning"),
        ("checkpoints/step_00000001/policy", "auto", 600, "silent"),
        ("checkpoints/step_00000001/policy", "auto", 599, "warning"),
        ("checkpoints/step_00000001/policy", "1", 99, "rejected"),
        ("checkpoints/step_00000001/policy", "1", 1200, "silent"),
        ("checkpoints/.tmp-step_00000001", "1", 0, "warning"),
        (".model.tmp", "1", 0, "warning"),
        ("logs", "2", 599, "rejected"),  # it would fail at its first checkpoint
        ("logs", "10", 599, "warning"),
        ("model", "auto", 99, "rejected"),  # an extended run keeps it until the new one is complete
    ],
)
def test_a_resumed_run_counts_the_files_that_it_replaces(tmp_path, monkeypatch, folder, save_every, free, outcome):
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "weights").write_bytes(bytes(600))
    monkeypatch.setattr(disk, "HEADROOM_BYTES", 0)
    monkeypatch.setattr(disk, "free_bytes", lambda run_dir: free)
    config = compose_stage("sft", [f"train.save_every={save_every}"]).config
    with mock.patch.object(disk, "notify") as notify:
        try:
            disk.check_disk(disk.DiskNeeds(model=100, checkpoint=600, num_steps=10), config, tmp_path)
            found = "warning" if notify.called else "silent"
        except ConfigError:
            found = "rejected"
    assert found == outcome


@pytest.mark.parametrize("stage", ["rm", "ppo"])
@pytest.mark.exhaustive_cases("ppo")
def test_a_dry_run_rejects_only_a_run_that_would_train_on_this_node(runs, tmp_path, monkeypatch, capsys, stage):
    run_dir = tmp_path / "runs/new"
    config = compose_stage(stage, runs.words(stage, runs.held_out, f"run_dir={run_dir}")).config
    dry_run = importlib.import_module(STAGES[stage].module).dry_run
    monkeypatch.setattr(shutil, "disk_usage", lambda path: mock.Mock(free=0 if path == tmp_path else 2**50))
    dry_run(config, 2)
    assert re.search(r"disk space.*at\W+the\W+peak.*0\.0\W+MiB\W+free", capsys.readouterr().out, re.S)
    with pytest.raises(ConfigError, match="run_dir"):
        dry_run(config, 1)
    assert not run_dir.parent.exists()
    (run_dir / "model").mkdir(parents=True)
    monkeypatch.setattr(disk, "free_bytes", lambda run_dir: 0)
    dry_run(config, 1)
