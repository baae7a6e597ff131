"""`rlhf clean` and `rlhf status` on run directories that are written by hand."""

import json
import shutil
from hashlib import sha256
from unittest import mock

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.files import write_json, write_text
from rlhf_cli.store import needed
from rlhf_cli.store.lock import lock
from tests.support.run_files import write_choices, write_manifest

STEP = "checkpoints/step_00000002"
STATE = "policy/state-00000-000.safetensors"


def write_run(run, status="complete", **more):
    """Returns the digests of the model's weights and of the checkpoint's."""
    model, state = (sha256(f"{run}{kind}".encode()).hexdigest() for kind in ("model", "state"))
    for name in ("model/model.safetensors", "model/config.json", f"{STEP}/{STATE}", f"{STEP}/loop_state.json"):
        write_text(run / name, "{}")
    write_text(run / "checkpoints/best_00000001/weights.safetensors", "x" * 300_000)
    write_text(run / "config.yaml", "stage: ppo\n")
    write_json(run / STEP / "digests.json", {STATE: state, "loop_state.json": "0"})
    output = {"output": {"kind": "policy", "path": "model"}, "output_files": {"model.safetensors": {"digest": model}}}
    write_manifest(run, {"stage": "ppo", "status": status, "metrics": {"iterations": 2}} | output | more)
    return model, state


def made_from(*digests):
    """The record of a model that has been moved since."""
    stamps = {f"{number}.safetensors": {"digest": digest, "size": 2} for number, digest in enumerate(digests)}
    return {"inputs": [{"option": "model.path", "kind": "model", "path": "/old/place", "split": "", "files": stamps}]}


def files(root):
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file() and path.name != ".lock"}


def deleted(root, place=None):
    before = files(root)
    assert main(["clean", str(place or root), "--delete"]) == 0
    return before - files(root)


def test_it_lists_first_and_then_deletes_only_its_own_files(tmp_path, capsys):
    write_run(tmp_path / "a")
    write_run(tmp_path / ".replaced/a.1")
    for name in (
        "a/checkpoints/notes.txt",
        "a/checkpoints/mine/weights.safetensors",
        ".replaced/a.1/model/my.safetensors",
    ):
        write_text(tmp_path / name, "mine")
    write_text(tmp_path / f"a/checkpoints/.tmp-step_00000003/{STATE}", "cut")
    before = files(tmp_path)
    assert main(["clean", str(tmp_path)]) == 0
    assert "free 0.6 MB" in capsys.readouterr().out
    assert files(tmp_path) == before
    saved = [f"{STEP}/{name}" for name in (STATE, "loop_state.json", "digests.json")]
    saved.append("checkpoints/best_00000001/weights.safetensors")
    expected = {f"{run}/{name}" for run in ("a", ".replaced/a.1") for name in saved}
    expected |= {".replaced/a.1/model/model.safetensors", f"a/checkpoints/.tmp-step_00000003/{STATE}"}
    assert deleted(tmp_path) == expected
    assert not list(tmp_path.glob("a/checkpoints/step_*")), "it would pass for a checkpoint"
    write_run(tmp_path / "b")
    write_text(tmp_path / f"b/{STEP}/policy/notes.txt", "mine")
    assert not deleted(tmp_path)


@pytest.mark.parametrize("status", ["running", "interrupted", "failed"])
def test_an_unfinished_run_is_kept(tmp_path, status):
    write_run(tmp_path / "a", status)
    assert not deleted(tmp_path)


def test_a_run_in_use_and_one_without_its_model_are_kept(tmp_path, capsys):
    write_run(tmp_path / "used")
    write_run(tmp_path / "lost")
    (tmp_path / "lost/model/model.safetensors").unlink()
    with lock(tmp_path / "used"):
        assert not deleted(tmp_path)
    capsys.readouterr()
    assert main(["status", str(tmp_path), "--json"]) == 0
    records = json.loads(capsys.readouterr().out)
    assert {record["run"]: record["result_missing"] for record in records} == {"lost": True, "used": False}
    assert records[0]["metrics"] == {"iterations": 2}
    main(["status", str(tmp_path)])
    assert capsys.readouterr().out.count("complete, result missing") == 1


def test_weights_that_another_run_has_read_are_kept_after_a_move(tmp_path):
    _, state = write_run(tmp_path / "a")
    model, _ = write_run(tmp_path / ".replaced/a.1")
    write_run(tmp_path / "named")
    write_run(tmp_path / "child", "interrupted", made_from=made_from(state, model))
    write_text(tmp_path / "child/config.yaml", f"stage: ppo\nmodel:\n  path: runs/named/{STEP}\n")
    assert not deleted(tmp_path, tmp_path / "a")
    assert all(name.startswith(".replaced/a.1/checkpoints/") for name in deleted(tmp_path))


def test_a_checkpoint_is_read_equally_often_among_few_and_many_runs(tmp_path):
    def reads_per_run(num_runs):
        for number in range(num_runs):
            write_run(tmp_path / f"run{number}")
        with mock.patch.object(needed, "read_object", wraps=needed.read_object) as read:
            assert main(["clean", str(tmp_path)]) == 0
        return read.call_count / num_runs

    assert reads_per_run(2) == reads_per_run(6) > 0


def test_a_checkpoint_with_checksums_is_recognized_by_its_content(tmp_path):
    for name in ("aa", "bb"):
        write_run(tmp_path / name)
        write_text(tmp_path / name / STEP / STATE, name)
        write_json(tmp_path / name / STEP / "checksums.json", {STATE: "0"})
        write_json(tmp_path / name / STEP / "digests.json", {"loop_state.json": "0", "checksums.json": "0"})
    write_run(tmp_path / "child", "interrupted", made_from=made_from(sha256(b"aa").hexdigest()))
    assert all(name.startswith("bb/") for name in deleted(tmp_path))
    assert not (tmp_path / "bb" / STEP).exists()


def test_links_are_not_followed(tmp_path, capsys):
    runs = tmp_path / "runs"
    write_run(tmp_path / "outside")
    write_run(runs / "a")
    shutil.rmtree(runs / "a/checkpoints")
    (runs / "a/checkpoints").symlink_to(tmp_path / "outside/checkpoints")
    (runs / "link").symlink_to(tmp_path / "outside")
    assert not deleted(tmp_path, runs)
    assert "outside: kept" in capsys.readouterr().out
    write_run(runs / "b")
    names = [STATE, "loop_state.json", "../../config.yaml", str(runs / "a/config.yaml")]
    write_json(runs / "b" / STEP / "digests.json", dict.fromkeys(names, "a digest"))
    assert not any(name.endswith("config.yaml") for name in deleted(tmp_path, runs))


def test_the_critic_that_a_branch_has_read_is_kept(tmp_path):
    write_run(tmp_path / "a")
    model, _ = write_run(tmp_path / ".replaced/a.1")
    write_text(tmp_path / ".replaced/a.1/critic/model.safetensors", "{}")
    write_run(tmp_path / "branch", "interrupted", made_from=made_from(model))
    assert all("/checkpoints/" in name for name in deleted(tmp_path))


@pytest.mark.parametrize("named", ["runs/a", "runs/a/", "runs/.replaced/a.1"])
def test_a_model_without_recorded_digests_is_kept_if_its_run_is_named(tmp_path, named):
    """Early releases recorded none."""
    write_run(tmp_path / "a")
    write_run(tmp_path / ".replaced/a.1", output_files=None)
    write_run(tmp_path / "child", "interrupted")
    write_text(tmp_path / "child/config.yaml", f"stage: sft\nmodel:\n  path: {named}\n")
    assert ".replaced/a.1/model/model.safetensors" not in deleted(tmp_path)
    write_text(tmp_path / "child/config.yaml", "stage: sft\nmodel:\n  path: runs/another\n")
    assert deleted(tmp_path) == {".replaced/a.1/model/model.safetensors"}


def test_a_result_that_is_a_link_into_a_checkpoint_is_kept(tmp_path):
    write_run(tmp_path / "a")
    step = tmp_path / "a" / STEP
    (tmp_path / "a/model").rename(step / "model")
    write_manifest(step, {"output_files": {"model.safetensors": {}, "config.json": {}}})
    (tmp_path / "a/model").symlink_to(step / "model")
    assert not deleted(tmp_path)


def test_a_linked_checkpoint_keeps_its_best_weights(tmp_path):
    write_run(tmp_path / "runs/a")
    step = tmp_path / "runs/a" / STEP
    step.symlink_to(step.rename(tmp_path / "elsewhere"))
    assert not deleted(tmp_path, tmp_path / "runs")


@pytest.mark.parametrize("replacement", ["failed", "running", "lost", "corrupt", "absent"])
def test_replaced_weights_are_kept_until_their_replacement_is_complete(tmp_path, replacement):
    weights = ".replaced/a.1/model/model.safetensors"
    write_run(tmp_path / ".replaced/a.1")
    write_run(tmp_path / "a", replacement if replacement in ("failed", "running") else "complete")
    if replacement == "lost":
        (tmp_path / "a/model/model.safetensors").unlink()
    elif replacement == "corrupt":
        write_choices(tmp_path / "a")
        (tmp_path / "a/manifest.json").write_text("{")
    elif replacement == "absent":
        (tmp_path / "a").rename(tmp_path / "b")
    assert weights not in deleted(tmp_path) | deleted(tmp_path, tmp_path / ".replaced/a.1")
    write_run(tmp_path / "a")
    assert weights in deleted(tmp_path)


def test_a_replacement_that_has_lost_one_shard_is_not_a_result(tmp_path):
    weights = ".replaced/a.1/model/model.safetensors"
    first, second = (f"model-0000{number}-of-00002.safetensors" for number in (1, 2))
    write_run(tmp_path / ".replaced/a.1")
    write_run(tmp_path / "a", output_files={first: {}, second: {}})
    (tmp_path / "a/model/model.safetensors").rename(tmp_path / "a/model" / first)
    assert deleted(tmp_path).isdisjoint({weights, f"a/{STEP}/{STATE}"})
    write_text(tmp_path / "a/model" / second, "{}")
    assert deleted(tmp_path) >= {weights, f"a/{STEP}/{STATE}"}


def test_the_checkpoint_of_an_unsaved_model_is_kept_until_the_replacement_is_complete(tmp_path):
    write_run(tmp_path / ".replaced/a.1", alarms=[{"name": "model_not_saved", "subject": "last_policy"}])
    write_run(tmp_path / "a", "failed")
    assert not deleted(tmp_path)
    write_run(tmp_path / "a")
    assert f".replaced/a.1/{STEP}/{STATE}" in deleted(tmp_path)


@pytest.mark.parametrize(("name", "is_kept"), [("adapter_model.safetensors", True), ("model.safetensors", False)])
def test_a_set_aside_run_keeps_its_unmarked_base_only_if_it_is_an_adapter(tmp_path, name, is_kept):
    model, _ = write_run(tmp_path / ".replaced/a.1")
    write_run(tmp_path / "a")
    reader = tmp_path / ".replaced/b.1"
    write_run(reader, made_from=made_from(model), output_files={name: {}})
    (reader / "model/model.safetensors").rename(reader / "model" / name)
    assert (".replaced/a.1/model/model.safetensors" not in deleted(tmp_path)) == is_kept


def test_the_base_of_an_adapter_that_left_no_mark_is_kept_in_the_default_layout(tmp_path):
    """Releases up to 0.6.0 left none."""
    model, _ = write_run(tmp_path / "runs/sft/.replaced/a.1")
    write_run(tmp_path / "runs/sft/a")
    write_run(tmp_path / "runs/dpo/b", made_from=made_from(model))
    assert all("/checkpoints/" in name for name in deleted(tmp_path, tmp_path / "runs/sft"))
