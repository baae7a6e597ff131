"""A run records its command, the project's commit, and its code with the modules that it imports."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from rlhf_cli import api
from rlhf_cli.common.files import digest_file, read_yaml, write_json
from rlhf_cli.common.notices import stored_notices
from rlhf_cli.errors import CheckpointError
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.schema import PpoConfig, to_dict
from rlhf_cli.runs import manifest
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.rl.responses import Questions, responses_folder
from rlhf_cli.training.run.edited_code import read_code
from rlhf_cli.training.run.partial import source_keys

RUN = Path("runs/a")
MODULE = "reward.sources[0].path (imports scale.py)"
SCORE = ["reward.sources=[{type: function, path: r.py, function: f}]", "data.path=d.jsonl"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project" / RUN).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(manifest, "PACKAGES", ())
    monkeypatch.setattr(job, "run_job", fake_ranks)
    for name, text in {"r.py": "def f():\n    import scale, extra", "scale.py": "A = 1", "other.py": ""}.items():
        Path(name).write_text(text)
    Path("d.jsonl").write_text('{"prompt": "a", "response": "b"}\n')


def fake_ranks(run_dir, launch):
    manifest.begin(run_dir, read_yaml(run_dir / "config.yaml"), 1)
    manifest.notice_handler(run_dir, print)
    (run_dir / "scores.jsonl").touch()
    update_manifest(run_dir, status="complete", output={"kind": "scores", "path": "scores.jsonl"})
    return JobResult(0)


def begin(resume="auto", has_checkpoint=True):
    values = to_dict(PpoConfig()) | {"resume": resume}
    values["reward"]["sources"] = [{"type": "function", "path": "r.py", "function": "f"}]
    begun = manifest.begin(RUN, values, 1)
    if has_checkpoint:
        (RUN / "checkpoints/step_00000001").mkdir(parents=True, exist_ok=True)
    return begun


def as_released(begun):
    """Rewrite a manifest as release 0.5.0 stored it."""
    begun["made_from"]["inputs"] = [entry for entry in begun["made_from"]["inputs"] if entry["option"] != MODULE]
    write_json(RUN / "manifest.json", {key: value for key, value in begun.items() if key != "records_imports"})


def reasons():
    return Outdated().reasons(RUN.resolve())


@pytest.mark.parametrize("file", ["scale.py", "extra.py"])
def test_an_edited_or_new_module_needs_resume_edited(file):
    begin()
    Path("other.py").write_text("B = 2")
    assert (reasons(), begin()["code_changes"]) == ([], [])
    Path(file).write_text("A = 2")
    with pytest.raises(CheckpointError, match=file):
        begin()
    (change,) = begin("edited")["code_changes"]
    assert (Path(change["path"]).name, change["after"]) == (file, digest_file(Path(file)))
    assert (reasons(), begin()["code_changes"]) == ([], [change])


def test_a_copied_project_is_compared_with_its_own_modules(tmp_path, monkeypatch):
    begin()
    monkeypatch.chdir(shutil.copytree(Path.cwd(), tmp_path / "copy"))
    (tmp_path / "project/scale.py").write_text("A = 2")
    assert (reasons(), begin()["code_changes"]) == ([], [])
    Path("scale.py").write_text("A = 3")
    assert reasons() == [f"{MODULE}: scale.py has changed"]


def test_a_module_that_is_no_longer_imported_is_forgotten():
    begin()
    Path("r.py").write_text("def f(): pass")
    assert [change["option"] for change in begin("edited")["code_changes"]] == ["reward.sources[0].path"]
    Path("scale.py").write_text("A = 2")
    assert reasons() == []


def test_a_released_run_resumes_and_keeps_its_scores():
    def key():
        return source_keys(SimpleNamespace(run_dir=RUN), ["r.py"])

    as_released(begin())
    assert (reasons(), begin()["code_changes"]) == ([], [])
    released = [digest_file(Path("r.py"))]
    assert key() == released
    for text, is_reused in (("A = 2", False), ("A = 1", True)):
        Path("scale.py").write_text(text)
        begin("edited")
        assert (key() == released) == is_reused


@pytest.mark.parametrize(
    "words", [["path=r.py", "factory=f"], ["agent=r.py:f"], ["tools=[{path: r.py, function: f}]"]], ids=str
)
def test_stored_responses_follow_the_code_of_the_environment(words):
    config = api.compose("generate", ["model.path=a/b", "data.path=d.jsonl", *(f"environment.{w}" for w in words)])

    def folder():
        manifest.begin(RUN, to_dict(config), 1)
        return responses_folder(SimpleNamespace(run_dir=RUN, config=config), config.model, Questions([], None, [], ""))

    folders = [folder(), folder()]
    for file in ("r.py", "scale.py"):
        Path(file).write_text(Path(file).read_text() + "\nB = 2")
        folders.append(folder())
    assert [folders.index(each) for each in folders] == [0, 0, 2, 3]


def test_a_restart_without_a_checkpoint_logs_the_edit(caplog):
    caplog.set_level("INFO")
    begin(has_checkpoint=False)
    Path("scale.py").write_text("A = 2")
    assert begin()["code_changes"] == []
    assert "scale.py has changed" in caplog.text


def test_the_copy_keeps_each_version(notice_handler):
    first = digest_file(Path("scale.py"))
    begin()
    assert read_code(RUN)[str(Path("scale.py").resolve())] == b"A = 1"
    Path("scale.py").write_text("__import__(name)")
    with pytest.raises(CheckpointError, match=r"scale\.py"):
        read_code(RUN)
    begin("edited")
    read_code(RUN)
    copies = {path.name: path.read_text() for path in (RUN / "code").iterdir()}
    assert copies == {
        "r.py": Path("r.py").read_text(),
        "scale.py": "__import__(name)",
        f"scale.py.{first[:12]}": "A = 1",
    }
    assert [notice.name for notice in notice_handler.notices] == ["untracked_import"]


def test_the_commit_of_the_project():
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@b"]
    subprocess.run([*git, "init", "-q"], check=True)
    assert begin(has_checkpoint=False)["project"] is None
    subprocess.run([*git, "add", "r.py"], check=True)
    subprocess.run([*git, "commit", "-q", "-m", "reward"], check=True)
    commit = subprocess.check_output([*git, "log", "--format=%H"], text=True).strip()
    assert begin(has_checkpoint=False)["project"] == {"commit": commit, "dirty": False}
    Path("r.py").write_text("")
    assert begin()["project"] == {"commit": commit, "dirty": True}


def test_the_command_has_no_secrets(monkeypatch):
    monkeypatch.setenv("TOKEN", "secret")
    source = "reward.sources=[{type: http, url: 'http://localhost/?a=%s'}, {type: http, url: 'http://localhost/?b=%s'}]"
    words = [source % ("secret", "${oc.env:TOKEN}"), "data.path=d.jsonl"]
    job.run("score", [*words, "run_dir=runs/b"])
    api.score(api.compose("score", [*words, "run_dir=runs/c"]))
    for run_dir in ("runs/b", "runs/c"):
        command = read_manifest(Path(run_dir))["command"]
        shown = ["rlhf", "score", source % ("***", "${oc.env:TOKEN}"), "data.path=d.jsonl", f"run_dir={run_dir}"]
        assert shlex.split(command, comments=True) == shown
        assert ("from Python" in command) == (run_dir == "runs/c")


def test_a_repeat_names_the_inputs_that_differ(capfd):
    job.run("score", [*SCORE, "run_dir=runs/b"])
    job.run("score", ["conf=runs/b/config.yaml", "run_dir=runs/c"])
    assert not stored_notices(read_manifest(Path("runs/c")))
    Path("scale.py").write_text("A = 2")
    Path("d.jsonl").write_text('{"prompt": "a", "response": "c"}\n')
    for run_dir in ("runs/d", "runs/e"):  # one process, as in a sweep or a notebook
        job.run("score", ["conf=runs/b/config.yaml", f"run_dir={run_dir}"])
        stored = stored_notices(read_manifest(Path(run_dir)))
        assert [notice.message.partition(":")[0] for notice in stored] == ["data.path", MODULE]
        assert "".join(capfd.readouterr()).count(stored[0].message) == 1
    job.run("score", [*SCORE, "run_dir=runs/f"])
    assert not stored_notices(read_manifest(Path("runs/f")))
