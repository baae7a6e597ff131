"""Set-aside runs are restored, extensions keep the finished result, and adapters keep their bases."""

import errno
import os
import shutil
import threading
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.commands.chain.check import check_chain
from rlhf_cli.common.files import write_json
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.launch import job
from rlhf_cli.runs.plan import OutdatedRun
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import update_manifest
from rlhf_cli.store.versions import set_aside_versions
from tests.support.stand_in_project import FAILURES, KILLS, Failed, load, stand_in_project

LORA = "lora.enabled=true"


@pytest.fixture
def project(tmp_path):
    """A project with the finished run runs/a, of two steps."""
    with stand_in_project(tmp_path / "project") as opened:
        opened.train("runs/a")
        yield opened


def test_undoing_a_change_restores_the_whole_chain(project):
    def chain(seed):
        project.train("runs/a", seed=seed)
        project.train("runs/b", model="runs/a")
        project.train("runs/c", LORA, model="runs/b")
        return [load(f"runs/{name}") for name in "abc"]

    first = chain(1)
    second = chain(2)
    assert not {*first} & {*second}
    assert [chain(1), chain(2), chain(1)] == [first, second, first]
    assert project.num_steps == 12


@pytest.mark.parametrize("fault", ["fail at the start", "kill after a step"])
@pytest.mark.exhaustive_cases("fail*")
def test_a_run_is_restored_in_place_of_an_unfinished_one(project, fault):
    project.train("runs/a", seed=2, fault=fault)
    assert project.train("runs/a")
    assert load("runs/a").seed == 1
    assert project.train("runs/a", seed=2)
    assert project.num_steps == 4, "no step is trained twice"


@pytest.mark.parametrize("obstacle", ["cleaned", "other data", "corrupt"])
@pytest.mark.exhaustive_cases("corrupt")
def test_a_run_that_no_longer_matches_is_trained_again(project, obstacle):
    project.train("runs/a", seed=2)
    if obstacle == "cleaned":
        project.clean("runs")
    else:
        Path("prompts.jsonl" if obstacle == "other data" else "runs/.replaced/a.1/config.yaml").write_text("{}\n")
    project.train("runs/a")
    assert (project.num_steps, load("runs/a").seed) == (6, 1)


def test_an_omitted_option_does_not_match_a_run_that_set_it(project):
    project.train("runs/b", "optim.lr=0.5")
    project.train("runs/b", "optim.lr=0.25")
    project.train("runs/b")
    assert project.num_steps == 8


@pytest.mark.parametrize("used", ["runs/a", "runs/.replaced/a.1"])
@pytest.mark.exhaustive_cases("runs/a")
def test_a_run_in_use_is_not_moved(project, used):
    project.train("runs/a", seed=2)
    with lock(Path(used)), pytest.raises(ConfigError, match="in use"):
        project.train("runs/a")
    assert (load("runs/a").seed, load("runs/.replaced/a.1").seed) == (2, 1)


def test_other_nodes_wait_until_the_first_has_restored_the_run(project, monkeypatch):
    project.train("runs/a", seed=2)
    is_waiting = threading.Event()
    monkeypatch.setattr(job.time, "sleep", lambda seconds: is_waiting.set())
    results = []

    def node(number):
        words = ["launch.nodes=2", "launch.num_processes=1", f"launch.node_rank={number}"]
        results.append(project.train("runs/a", *words))

    follower = threading.Thread(target=node, args=(1,))
    follower.start()
    assert is_waiting.wait(60)
    node(0)
    follower.join()
    assert (results, project.num_steps, load("runs/a").seed) == ([True, True], 4, 1)


def test_the_tenth_version_is_newer_than_the_ninth(tmp_path):
    for name in ("a.9", "a.10", "a.2"):
        (tmp_path / ".replaced" / name).mkdir(parents=True)
    assert [path.name for path in set_aside_versions(tmp_path / "a")] == ["a.10", "a.9", "a.2"]


def test_redo_trains_a_longer_run_from_its_start(project):
    """An extension would keep two steps of the shorter learning rate schedule."""
    assert project.train("runs/a", "ppo.num_iterations=5")
    assert (load("runs/a").steps, project.num_steps) == (5, 2 + 5)


def test_the_first_command_keeps_and_restores_an_extended_run(project, capsys):
    project.extend("runs/a", 3)
    project.extend("runs/a", 5)
    project.train("runs/a")
    assert "from 2 to 5" in capsys.readouterr().err
    project.train("runs/a", seed=2)
    assert load("runs/a").steps == 2
    project.train("runs/a")
    assert (load("runs/a").steps, project.num_steps) == (5, 7)


def test_renaming_an_extended_run_brings_back_the_shorter_one(project):
    project.extend("runs/a", 4)
    Path("runs/a").rename("runs/long")
    project.train("runs/a")
    assert (load("runs/a").steps, load("runs/long").steps, project.num_steps) == (2, 4, 4)


@pytest.mark.parametrize("fault", FAILURES + KILLS[:-1])
def test_the_finished_result_survives_an_extension(project, fault):
    project.extend("runs/a", 4, fault)
    project.clean("runs")
    with pytest.raises(ModelError, match=r"\.replaced/a\.1"):
        load("runs/a")
    assert load("runs/.replaced/a.1").steps == 2
    project.train("runs/a")
    assert load("runs/a").steps == (2 if fault in FAILURES else 4)


def test_an_extension_works_without_hard_links(project, monkeypatch):
    monkeypatch.setattr(os, "link", mock.Mock(side_effect=OSError(errno.EPERM, "not permitted")))
    assert project.extend("runs/a", 4)
    assert os.listdir("runs/.replaced") == ["a.1"]


def test_an_extension_is_rejected_if_it_would_overwrite_the_only_copy(project, monkeypatch):
    monkeypatch.setattr(os, "link", mock.Mock(side_effect=OSError(errno.EXDEV, "another device")))
    with pytest.raises(ConfigError, match="another device"):
        project.extend("runs/a", 4)
    assert load("runs/a").steps == 2


@pytest.mark.parametrize("base", ["runs/a", "runs/a/model", "runs/a/checkpoints/step_00000001"])
def test_a_distant_adapter_keeps_its_base(project, base):
    project.train("far/lora", LORA, model=base)
    weights = load("far/lora")
    Path("far").rename("moved")
    project.extend("runs/a", 5)
    project.train("runs/a", seed=2)
    project.clean("runs")
    assert load("moved/lora") == weights


def test_a_base_survives_when_its_step_is_saved_again(project):
    project.train("runs/b", save_every=0)
    project.train("far/lora", LORA, model="runs/b/checkpoints/step_00000002")
    weights = load("far/lora")
    shutil.rmtree("runs/b/model")
    project.train("runs/b", save_every=0)
    project.extend("runs/b", 3)
    assert load("far/lora") == weights


def test_a_copy_of_a_replaced_adapter_keeps_its_base(project):
    project.train("runs/lora", LORA, model="runs/a")
    weights = load(shutil.copytree("runs/lora", "keep/lora"))
    project.train("runs/a", seed=2)
    project.train("runs/lora", LORA, model="runs/a")
    project.clean("runs")
    assert load("keep/lora") == weights


def test_an_adapter_that_never_trained_does_not_pin_its_base(project):
    with mock.patch("tests.support.stand_in_project.Checkpointer", side_effect=Failed):
        project.train("far/lora", LORA, model="runs/a")
    project.train("far/lora", LORA)
    project.train("runs/a", seed=2)
    project.clean("runs")
    assert not list(Path("runs/.replaced").rglob("*.safetensors"))


@pytest.mark.parametrize("base", ["runs/a", "runs/a/checkpoints/step_00000002"])
def test_a_renamed_base_is_found_although_its_name_is_taken(project, base):
    project.train("far/lora", LORA, model=base)
    weights = load("far/lora")
    Path("runs/a").rename("runs/other")
    project.train("runs/a", seed=2)
    assert load("far/lora") == weights


def test_a_cleaned_shorter_run_is_not_advised(project, capsys):
    project.extend("runs/a", 4)
    project.train("runs/a")
    assert "rename" in capsys.readouterr().err
    project.clean("runs")
    project.train("runs/a")
    assert "rename" not in capsys.readouterr().err


def test_cleaning_keeps_the_checkpoints_of_a_run_that_could_not_save_a_model(project):
    update_manifest(Path("runs/a"), alarms=[{"name": "model_not_saved", "subject": "last_policy"}])
    project.clean("runs")
    assert list(Path("runs/a/checkpoints").rglob("*.safetensors"))


def test_a_failed_extension_resumes_after_the_shorter_run_was_restored(project):
    project.extend("runs/a", 6, "fail after a step")
    project.train("runs/a")
    with pytest.raises(ConfigError, match=r"a\.2.*ppo.num_iterations=6"):
        project.extend("runs/a", 8)
    assert check_chain(["grpo"], ["run_dir=runs/a", "ppo.num_iterations=6"])[0].plan.state == "set aside"
    assert project.extend("runs/a", 6)
    assert load("runs/a").steps == project.num_steps == 6


@pytest.mark.parametrize("is_old", [False, True])
def test_restoring_a_run_outdates_the_readers_of_its_replacement(project, is_old):
    project.clean("runs")
    project.train("runs/a", seed=2)
    project.train("runs/c", model="runs/a/checkpoints/step_00000001")
    if is_old:
        update_manifest(Path("runs/c"), input_runs={})
    project.train("runs/a")
    with pytest.raises(OutdatedRun):
        project.command("run_dir=runs/c")


def test_restoring_a_run_does_not_outdate_the_reader_of_its_deleted_checkpoint(project):
    project.train("runs/c", model="runs/a/checkpoints/step_00000001")
    shutil.rmtree("runs/a/checkpoints")
    project.train("runs/a", seed=2)
    project.train("runs/a")
    assert project.command("run_dir=runs/c")


def test_a_cleaned_run_without_recorded_files_is_not_restored(project):
    update_manifest(Path("runs/a"), output_files={})
    project.train("runs/a", seed=2)
    Path("runs/.replaced/a.1/model/model.safetensors").unlink()
    project.train("runs/a")
    assert load("runs/a").seed == 1


@pytest.mark.parametrize(("is_cleaned", "num_steps"), [(False, 2), (True, 4)])
def test_a_run_whose_weights_were_deleted_makes_them_again(project, is_cleaned, num_steps):
    weights = load("runs/a")
    if is_cleaned:
        project.clean("runs")
    Path("runs/a/model/model.safetensors").unlink()
    assert project.train("runs/a")
    assert (load("runs/a"), project.num_steps) == (weights, num_steps)


@pytest.mark.parametrize("save_every", [0, 1])
def test_further_training_keeps_the_checkpoint_that_is_another_runs_reference(project, save_every):
    project.train("runs/b", save_every=save_every)
    project.train("far/c", model="runs/b/checkpoints/step_00000002", fault="kill after a step")
    project.extend("runs/b", 6)
    assert project.command("run_dir=far/c")
    assert [int(path.name[-1]) for path in sorted(Path("runs/b/checkpoints").iterdir())] == [2, *[5] * save_every, 6]


def test_a_model_that_the_user_has_saved_again_is_never_replaced(project):
    shard = Path("runs/a/model/model.safetensors").rename("runs/a/model/model-00001-of-00001.safetensors")
    write_json(shard.with_name("model.safetensors.index.json"), {"weight_map": {"weight": shard.name}})
    assert project.train("runs/a")
    assert (load("runs/a").steps, project.num_jobs) == (2, 1)
    shard.rename(shard.with_name("mine.gguf"))
    with pytest.raises(ConfigError, match=r"mine\.gguf"):
        project.train("runs/a")


def test_a_run_without_weights_can_be_kept(project):
    project.clean("runs")
    Path("runs/a/model/model.safetensors").unlink()
    with pytest.raises(ConfigError, match="resume=keep"):
        project.command("run_dir=runs/a")
    assert project.command("run_dir=runs/a", "resume=keep")
    assert project.num_jobs == 1
