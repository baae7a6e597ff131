"""Runs whose inputs change: outdated runs, resume=keep and resume=redo, and `rlhf status`.

No model is trained. In place of the ranks, `fake_ranks` writes a manifest as they do, and a model that is a function
of optim.eps and of all inputs.
"""

from __future__ import annotations

import copy
import itertools
import json
import os
import shutil
import threading
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli import api, cli
from rlhf_cli.commands import status
from rlhf_cli.commands.chain.check import check_chain
from rlhf_cli.common import files, presence
from rlhf_cli.common.files import read_yaml, write_json
from rlhf_cli.common.messages import tell
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.schema import to_dict
from rlhf_cli.options.schema.env_texts import filled
from rlhf_cli.runs import manifest
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.run.partial import open_unfinished
from rlhf_cli.training.run.session import Run
from tests.releases import RELEASES, read_json, unpack
from tests.support.stored_runs import accepted_plan, force_status

REWARD = "reward.sources=[{type: function, path: reward.py, function: f}]"
TOOLS = "environment.tools=[{path: tools.py, function: f}]"
COMMANDS = {
    "sft": ["sft", "model.path=base", "data.path=data.jsonl", "data.eval_path=held_out", "data.template=chat.jinja"],
    "dpo": ["dpo", "model.path=runs/sft", "data.path=data.jsonl", "dpo.loss=loss.py:f"],
    "ppo": ["ppo", "model.path=runs/dpo", "data.path=p*.jsonl", REWARD, "ppo.ptx.coef=1", "ppo.ptx.data.path=x.jsonl"],
    "merge": ["merge-lora", "merge.adapter=adapter"],
    "export": ["export", "model.path=runs/sft", "export.format=hf"],
    "generate": ["generate", "model.path=runs/sft/model", "data.path=data.jsonl", TOOLS],
    "score": ["score", "data.path=runs/generate", REWARD],
    "evaluate": ["evaluate", "evaluate.policies=[base,runs/sft]", "data.path=data.jsonl", REWARD],
}
WEIGHTS = "runs/sft/model/model.safetensors"


def write_model(folder, weights):
    write_json(folder / "config.json", {})
    (folder / "model.safetensors").write_text(weights)


def fake_ranks(run_dir, launch):
    config = filled(read_yaml(run_dir / "config.yaml"))
    inputs = manifest.begin(run_dir, config, 1)["made_from"]["inputs"]
    digests = [stamp["digest"] for entry in inputs for stamp in entry["files"].values()]
    result = json.dumps({"made_from": digests, "eps": config.get("optim", {}).get("eps")})
    if config["stage"] in ("generate", "score", "evaluate"):
        (run_dir / "rows.jsonl").write_text(result)
        output = {"kind": "responses", "path": "rows.jsonl", "format": "jsonl"}
    else:
        write_model(run_dir / "model", result)
        output = {"kind": "policy", "path": "model", "format": "hf"}
    update_manifest(run_dir, status="complete", output=output)
    return JobResult(0)


@pytest.fixture
def rlhf(tmp_path, monkeypatch, capsys):
    """rlhf(run name, *overrides) runs that command in a project, checks its exit code and returns its messages."""
    (tmp_path / "project" / "held_out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(job, "run_job", fake_ranks)
    monkeypatch.setattr(manifest, "git_commit", lambda: None)
    monkeypatch.setattr(manifest, "PACKAGES", ())
    write_model(Path("base"), "weights")
    write_json(Path("adapter/adapter_config.json"), {"base_model_name_or_path": str(Path("base").resolve())})
    data = ("data.jsonl", "held_out/a.jsonl", "p1.jsonl", "x.jsonl")
    for name in (*data, "chat.jinja", "reward.py", "tools.py", "loss.py"):
        Path(name).write_text("{}\n")
    Path("adapter/adapter_model.safetensors").write_text("weights")

    def run(name, *overrides, exit_code=0):
        code = cli.main([*COMMANDS[name], f"run_dir=runs/{name}", *overrides])
        shown = capsys.readouterr().err
        assert code == exit_code, shown
        return shown

    return run


def replaced():
    return sorted(path.name for path in Path("runs/.replaced").glob("*"))


def table(capsys, *words):
    assert status.main(list(words)) == 0
    rows = capsys.readouterr().out.partition("\n\n")[0].splitlines()[1:]
    return {row.split()[0].removeprefix("runs/"): row for row in rows}


@pytest.mark.parametrize(
    ("chain", "changes"),
    [
        (["sft"], {"base/model.safetensors": "model.path", "held_out/b.jsonl": "data.eval_path"}),
        (["sft"], {"chat.jinja": "data.template", "data.jsonl": "data.path"}),
        (["sft", "dpo"], {WEIGHTS: "model.path", "loss.py": "dpo.loss"}),
        (["sft", "dpo", "ppo"], {"p2.jsonl": "data.path", "x.jsonl": "ppo.ptx.data.path", "reward.py": "sources[0]"}),
        (["merge"], {"adapter/adapter_model.safetensors": "merge.adapter", "base/model.safetensors": "the base of"}),
        (["sft", "generate"], {WEIGHTS: "model.path", "tools.py": "environment.tools[0].path"}),
        (["sft", "generate", "score"], {"runs/generate/rows.jsonl": "data.path"}),
        (["sft", "evaluate"], {WEIGHTS: "evaluate.policies[1]"}),
    ],
)
def test_a_changed_input_is_named(rlhf, chain, changes):
    for name in chain:
        rlhf(name)
    for file, option in changes.items():
        Path(file).write_text("changed")
        shown = rlhf(chain[-1], exit_code=2)
        assert option in shown
    assert "resume=redo" in shown
    assert "resume=keep" in shown
    assert option in rlhf(chain[-1], "resume=keep")
    assert not replaced()


def test_a_run_that_builds_on_an_outdated_one_is_not_called_finished(rlhf, capsys):
    names = ("sft", "dpo", "ppo")
    for name in names:
        rlhf(name)
    Path("chat.jinja").write_text("changed")  # which only the first one reads
    assert all("outdated" in row for row in table(capsys, "runs").values())
    for resume in ("auto", "redo"):
        assert "runs/dpo is outdated" in rlhf("ppo", f"resume={resume}", exit_code=2)
    kept = rlhf("ppo", "resume=keep")
    assert ("outdated, but kept" in kept, "finished already" in kept) == (True, False)
    assert not replaced()
    for name in names:
        rlhf(name, "resume=redo")
    assert "finished already" in rlhf("ppo")


def test_a_warning_about_an_option_is_printed_once_and_stored_and_a_needless_option_is_logged(rlhf, monkeypatch):
    def ranks(run_dir, launch):
        result = fake_ranks(run_dir, launch)
        manifest.notice_handler(run_dir, tell)
        return result

    rlhf("sft")
    rlhf("dpo")
    monkeypatch.setattr(job, "run_job", ranks)
    Path("ds.json").write_text('{"fp16": {"loss_scale": 128}}')
    words = ["reward.batch_size=2", "deepspeed=ds.json"]
    printed = rlhf("ppo", *words)
    assert (printed.count("warning: "), "reward.batch_size" in printed) == (1, False)
    assert "reward.batch_size" in Path("runs/ppo/logs/launcher.log").read_text()
    assert [entry["name"] for entry in read_manifest(Path("runs/ppo"))["alarms"]] == ["ignored_option"]
    assert "warning" not in rlhf("ppo", *words), "a finished run starts nothing"


def test_touched_copied_and_deleted_inputs_are_no_change(rlhf, tmp_path, monkeypatch, capsys):
    names = ("sft", "dpo", "merge", "export")
    for name in names:
        rlhf(name)
    shutil.copytree(".", tmp_path / "copy", copy_function=shutil.copy)  # with new times
    for file in ("base/model.safetensors", WEIGHTS, "data.jsonl"):
        Path(file).write_text("only in the original")
    assert "outdated" not in str(table(capsys, str(tmp_path / "copy")))
    monkeypatch.chdir(tmp_path / "copy")
    Path("runs/sft/model/notes.txt").write_text("no part of the model")
    rlhf("sft")
    rlhf("merge")
    Path("data.jsonl").unlink()
    shutil.rmtree("runs/sft")
    for name in ("dpo", "export"):
        assert "finished already" in rlhf(name)
    assert "finished already" in rlhf("dpo", "resume=redo")
    rlhf("dpo", "--dry-run")
    assert "model.path" in rlhf("export", "export.push_to_hub=me/model", exit_code=2)


def test_the_check_reads_no_weights(rlhf, monkeypatch):
    rlhf("sft")
    rlhf("dpo")
    rlhf("sft", "resume=redo", "optim.eps=0.5")
    read = []
    digest_file = files.digest_file
    monkeypatch.setattr(files, "digest_file", lambda path: read.append(path.name) or digest_file(path))
    rlhf("sft", "optim.eps=0.5")
    rlhf("dpo", exit_code=2)
    assert "data.jsonl" in read
    assert "model.safetensors" not in read

    monkeypatch.setattr(files, "LARGE_BYTES", 0)
    monkeypatch.setattr(files, "SETTLED_SECONDS", 0)
    os.utime("base/model.safetensors", (1, 1))
    rlhf("sft", "optim.eps=0.5")
    rlhf("sft", "optim.eps=0.5")
    assert read.count("model.safetensors") == 1, "touched weights are read once"


def test_redo_repeats_exactly_what_depends_on_a_change(rlhf, capsys, monkeypatch):
    monkeypatch.setattr(job, "subprocess", mock.Mock(**{"run.return_value.returncode": 0}))  # of the dry run
    for name in ("sft", "dpo", "ppo"):
        rlhf(name, "resume=redo")
    old = Path("runs/dpo/model/model.safetensors").read_text()
    rlhf("sft", "resume=redo", "train.save_every=7")
    assert "would be moved to" in rlhf("dpo", "resume=redo", "optim.eps=0.5", "--dry-run")
    rlhf("dpo", "resume=redo", "data.path=missing.jsonl", exit_code=2)
    with lock(Path("runs/dpo")):
        assert "in use" in rlhf("dpo", "resume=redo", "optim.eps=0.5", exit_code=2)
    assert "model.path is in it" in rlhf("dpo", "resume=redo", "model.path=runs/dpo", exit_code=2)
    rlhf("sft", "resume=redo", "run_dir=runs/dpo", exit_code=2)
    assert not replaced()

    rlhf("dpo", "resume=redo", "optim.eps=0.5")
    rlhf("ppo", "resume=redo")
    assert replaced() == ["dpo.1", "ppo.1"]
    assert Path("runs/.replaced/dpo.1/model/model.safetensors").read_text() == old
    assert table(capsys).keys() == {"sft", "dpo", "ppo"}

    rlhf("dpo", "resume=redo")  # without the option
    assert Path("runs/dpo/model/model.safetensors").read_text() == old
    rlhf("sft", "resume=redo", "train.seed=1")  # gives the same weights here
    rlhf("dpo", "resume=redo")
    assert replaced() == ["dpo.2", "ppo.1", "sft.1"]


def test_redo_resumes_an_unfinished_run_unless_it_has_changed(rlhf):
    for data, expected in ("{}\n", []), ("changed", ["sft.1"]):
        rlhf("sft")
        force_status(Path("runs/sft"), "interrupted")
        Path("runs/sft/checkpoints/step_00000001").mkdir(parents=True, exist_ok=True)
        Path("data.jsonl").write_text(data)
        rlhf("sft", "resume=redo")
        assert (replaced(), read_manifest(Path("runs/sft"))["status"]) == (expected, "complete")


def test_other_nodes_wait_until_the_first_has_set_the_run_aside(rlhf, monkeypatch):
    rlhf("sft")
    Path("data.jsonl").write_text("changed")
    words = [*COMMANDS["sft"][1:], "run_dir=runs/sft", "resume=redo", "launch.nodes=2", "launch.num_processes=1"]
    seen = []
    is_waiting = threading.Event()
    monkeypatch.setattr(job.time, "sleep", lambda seconds: is_waiting.set())
    monkeypatch.setattr(job, "run_job", lambda *_: seen.append(replaced()) or JobResult(130))
    follower = threading.Thread(target=job.run, args=("sft", [*words, "launch.node_rank=1"]))
    follower.start()
    assert is_waiting.wait(60)
    assert not replaced()
    job.run("sft", [*words, "launch.node_rank=0"])
    follower.join()
    assert seen == [["sft.1"], ["sft.1"]]
    assert not Path("runs/.replaced/sft.1/.lock_1").exists()


@pytest.mark.parametrize("is_extension", [False, True])
def test_other_nodes_join_whenever_the_first_takes_the_directory(rlhf, monkeypatch, is_extension):
    """Node 0 takes its turn before the first file that node 1 looks at, then before the second, and so on."""
    Path("runs/sft").mkdir(parents=True)
    if is_extension:
        rlhf("sft", "train.max_steps=2")
        Path("runs/sft/checkpoints/step_00000002").mkdir(parents=True)
    words = [*COMMANDS["sft"][1:], "train.max_steps=3", "run_dir=runs/sft", "launch.nodes=2", "launch.num_processes=1"]
    first, second = (compose_stage("sft", [*words, f"launch.node_rank={node}"]) for node in range(2))
    shutil.copytree("runs", "runs_before")
    started = []
    monkeypatch.setattr(job, "run_job", lambda _, launch: started.append(launch.node_rank) or JobResult(130))

    def interleave(turn):
        """Return whether node 1 has looked at more than `turn` files."""
        looks = []
        waiting = [first]

        def run_first():
            if waiting:
                job.run_composed(waiting.pop())

        def looking(look):
            def call(path, *args, **kwargs):
                if waiting and not started and Path(path).is_relative_to("runs/sft"):
                    looks.append(path)
                    if len(looks) > turn:
                        run_first()
                return look(path, *args, **kwargs)

            return call

        with monkeypatch.context() as patch:
            for name in ("stat", "is_file", "glob", "read_text"):
                patch.setattr(Path, name, looking(getattr(Path, name)))
            patch.setattr(presence, "_mode", looking(presence._mode))
            job.run_composed(second)
        run_first()
        return len(looks) > turn

    for turn in itertools.count():
        shutil.rmtree("runs")
        shutil.copytree("runs_before", "runs")
        started.clear()
        has_interleaved = interleave(turn)
        assert sorted(started) == [0, 1], turn
        if not has_interleaved:
            break
    assert turn > 2


def test_status_and_report_follow_the_chain(rlhf, capsys):
    for name in ("sft", "dpo", "ppo", "generate"):
        rlhf(name)
    rlhf("sft", "resume=redo", "optim.eps=0.5")
    update_manifest(Path("runs/ppo"), metrics={"objective/scores": 0.25})
    rows = table(capsys, "runs")
    assert "training reward 0.25" in rows["ppo"]
    assert {name for name, row in rows.items() if "outdated" in row} == {"dpo", "ppo", "generate"}
    assert {name for name, row in rows.items() if "sft (replaced)" in row} == {"dpo", "generate"}
    assert cli.main(["report", "runs"]) == 0
    page = Path("report.html").read_text()
    assert "dpo: model.path: runs/sft has changed" in page
    assert "ppo: model.path: runs/dpo is outdated" in page


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*RELEASES[1:-1])
def test_runs_of_a_release_are_outdated_only_after_a_change(release, tmp_path, monkeypatch):
    unpack(release, tmp_path / "made")
    monkeypatch.chdir((tmp_path / "made").rename(tmp_path / "moved"))
    runs = [path.resolve() for path in Path("runs").iterdir()]
    outdated = Outdated()
    assert [reason for run in runs for reason in outdated.reasons(run)] == []
    assert outdated.unchecked == {}

    for file in ("reward.py", "prompts.jsonl", WEIGHTS):
        Path(file).write_text("changed")
    update_manifest(Path("runs/sft"), finished="2999-01-01")
    stage, *words = read_json(release, "commands.json")["ppo"]
    compared = StoredRun.open(Path("runs/ppo")).compare_inputs(compose_stage(stage, words).values)
    changed = {named.path for named, state in compared if state == "changed"}
    assert changed == {"reward.py", "prompts.jsonl", "runs/sft"}
    assert len(Outdated().reasons(Path("runs/ppo").resolve())) == 4  # and its reward model is outdated


@pytest.mark.parametrize(("first", "second"), [("org/a", "org/b"), ("org/a", "base"), ("base", "org/b")])
@pytest.mark.usefixtures("any_hub_name")
def test_a_variable_that_names_another_model_is_a_change(rlhf, monkeypatch, first, second):
    monkeypatch.setenv("MODEL", first)
    rlhf("sft", "model.path=${oc.env:MODEL}")
    assert "finished already" in rlhf("sft", "model.path=${oc.env:MODEL}")
    monkeypatch.setenv("MODEL", second)
    assert "model.path" in rlhf("sft", "model.path=${oc.env:MODEL}", exit_code=2)


def function_source(options):
    return f"reward.sources=[{{type: function, path: reward.py, {options}}}]"


@pytest.mark.parametrize("is_finished", [True, False])
@pytest.mark.parametrize(
    ("name", "key", "option"),
    [
        ("sft", "model.path", "model.path='org/VALUE'"),
        ("sft", "data.columns.prompt", "data.columns={prompt: 'VALUE'}"),
        ("dpo", "dpo.loss", "dpo.loss='loss.py:VALUE'"),
        ("ppo", "generation.stop[1]", "generation.stop=[end,'VALUE']"),
        ("ppo", "reward.sources[0].function", function_source("function: 'VALUE'")),
        ("ppo", "reward.sources[0].kwargs.max_tokens", function_source("function: f, kwargs: {max_tokens: 'VALUE'}")),
    ],
)
@pytest.mark.usefixtures("any_hub_name")
@pytest.mark.exhaustive_cases("sft-data*-True", "dpo-*-False", "ppo-*-False")
def test_another_value_of_a_variable_is_like_an_edit(rlhf, monkeypatch, name, key, option, is_finished):
    start = [name] if key == "model.path" else [name, "model.path=base"]
    command = [*start, option.replace("VALUE", "${oc.env:CHOICE}")]
    monkeypatch.setenv("CHOICE", "first")
    rlhf(*command)
    assert "finished already" in rlhf(*command, "resume=redo")
    monkeypatch.setenv("CHOICE", "second")
    assert "finished already" in rlhf(*start, option.replace("VALUE", "first"))
    if not is_finished:
        force_status(Path("runs", name), "interrupted")
        Path("runs", name, "checkpoints/step_00000001").mkdir(parents=True)
    assert key in rlhf(*command, exit_code=2)
    assert key in rlhf(*start, option.replace("VALUE", "second"), exit_code=2)
    assert "runs again" in rlhf(*command, "resume=redo")
    monkeypatch.setenv("CHOICE", "first")
    assert "restored from" in rlhf(*command, "resume=redo")


@pytest.mark.parametrize(
    ("variable", "option"),
    [
        ("ANY", "data.cache_dir='VALUE'"),
        ("ANY", "reward.sources=[{type: http, url: 'http://localhost/VALUE'}]"),
        ("ANY", function_source("function: f, kwargs: {api_key: 'VALUE'}")),
        ("ANY", function_source("function: f, kwargs: {database: 'postgres://me:VALUE@localhost'}")),
        ("HUB_TOKEN", function_source("function: f, kwargs: {header: 'Bearer VALUE'}")),
    ],
)
def test_secrets_and_neutral_variables_have_no_digest_and_may_change(rlhf, monkeypatch, variable, option):
    command = ["ppo", "model.path=base", option.replace("VALUE", f"${{oc.env:{variable}}}"), "resume=redo"]
    monkeypatch.setenv(variable, "first")
    rlhf(*command)
    assert read_manifest(Path("runs/ppo"))["made_from"]["names"] == {}
    monkeypatch.setenv(variable, "second")
    assert "finished already" in rlhf(*command)


def test_a_variable_without_a_digest_or_a_value_is_no_change(rlhf, monkeypatch, capsys):
    option = "data.columns={prompt: '${oc.env:CHOICE}'}"
    monkeypatch.setenv("CHOICE", "first")
    rlhf("sft", option)
    monkeypatch.delenv("CHOICE")
    assert cli.main(["sft", "run_dir=runs/sft"]) == 0
    assert "finished already" in capsys.readouterr().err
    made_from = read_manifest(Path("runs/sft"))["made_from"]
    update_manifest(Path("runs/sft"), started_by="0.8.0", made_from=made_from | {"names": {}})
    monkeypatch.setenv("CHOICE", "second")
    assert "finished already" in rlhf("sft", option, "resume=redo")


def test_partial_results_depend_on_variables_but_not_on_secrets(rlhf, monkeypatch):
    source = function_source("function: '${oc.env:CHOICE}', kwargs: {key: '${oc.env:ANY}'}")

    def folder(choice, secret):
        monkeypatch.setenv("CHOICE", choice)
        monkeypatch.setenv("ANY", secret)
        config = api.compose("score", ["data.path=data.jsonl", source])
        return open_unfinished(Run(config, Path("runs/score"), None, None, None), to_dict(config.reward), alone=False)

    assert folder("f", "first") == folder("f", "second") != folder("g", "second")


def test_a_variable_may_follow_a_moved_input(rlhf, monkeypatch):
    monkeypatch.setenv("MODEL", "base")
    rlhf("sft", "model.path=${oc.env:MODEL}")
    Path("base").rename("moved")
    monkeypatch.setenv("MODEL", "moved")
    assert "finished already" in rlhf("sft", "model.path=${oc.env:MODEL}")


def test_a_function_that_is_named_by_its_module_is_compared(rlhf):
    words = ["data.path=data.jsonl", "reward.sources=[{type: function, function: reward.f}]"]
    rlhf("score", *words)
    Path("reward.py").write_text("changed")
    assert "reward.py has changed" in rlhf("score", *words, exit_code=2)


def test_an_unreadable_file_does_not_hide_a_change(rlhf):
    rlhf("sft", "data.path=p*.jsonl")
    Path("p2.jsonl").touch()
    assert "data.path" in rlhf("sft", "data.path=p*.jsonl", exit_code=2)


def test_a_run_from_a_checkpoint_is_outdated_once_the_checkpoints_run_is_replaced(rlhf):
    rlhf("sft")
    model = Path("runs/sft/checkpoints/step_00000001/model")
    write_model(model, "early")
    rlhf("dpo", f"model.path={model}")
    shutil.rmtree(model.parent)
    assert "finished already" in rlhf("dpo", f"model.path={model}")
    update_manifest(Path("runs/sft"), started="2999-01-01T00:00:00+00:00")
    assert "outdated" in rlhf("dpo", f"model.path={model}", exit_code=2)


def test_a_parent_that_failed_before_its_manifest_has_replaced_the_old_one(rlhf):
    rlhf("sft")
    rlhf("dpo")
    shutil.rmtree("runs/sft/model")
    Path("runs/sft/manifest.json").unlink()
    assert "outdated" in rlhf("dpo", exit_code=2)


def test_an_outdated_sweep_starts_nothing(rlhf):
    rlhf("sft", "-m", "train.seed=1,2")
    Path("data.jsonl").write_text("changed")
    assert "resume=redo" in rlhf("sft", "-m", "train.seed=3,1,2", exit_code=2)
    assert not Path("runs/sft/train.seed=3").exists()


def test_redo_from_python_follows_what_the_script_assigns(rlhf):
    def train(*words, **optim):
        config = api.compose("sft", [*COMMANDS["sft"][1:], "run_dir=runs/sft", "resume=redo", *words])
        for name, value in optim.items():
            setattr(config.optim, name, value)
        stored = read_yaml(api.sft(copy.deepcopy(config)) / "config.yaml")
        return len(replaced()), stored["optim"]["lr"], stored["lora"]["enabled"]

    assert train("lora=r16", lr=0.1) == train("lora=r16", lr=0.1) == (0, 0.1, True)
    assert train(lr=0.1) == (1, 0.1, False)
    assert train() == train() == (2, "auto", False)
    config = api.compose("sft", ["run_dir=runs/sft"])
    config.resume = "redo"
    with pytest.raises(ConfigError, match=r"^resume: .*compose"):
        api.sft(config)


def test_an_export_with_one_changed_and_one_deleted_input_is_not_left_as_finished(rlhf):
    rlhf("export", "model.path=adapter")
    Path("adapter/adapter_model.safetensors").write_text("changed")
    shutil.rmtree("base")
    values = compose_stage("export", ["run_dir=runs/export"]).values
    assert accepted_plan(Path("runs/export"), values, "auto").state == "unfinished"


def test_a_path_is_compared_by_its_content(rlhf):
    rlhf("sft")
    rlhf("dpo")
    Path("other").mkdir()
    for name in ("data.jsonl", "loss.py"):
        shutil.copy(name, "other")
    shutil.copy("data.jsonl", "data.txt")
    assert "finished already" in rlhf("dpo", "data.path=other/data.jsonl", "dpo.loss=other/loss.py:f", "resume=redo")
    assert "finished already" in rlhf("dpo", f"model.path={Path('runs/sft').absolute()}", "resume=redo")
    Path("other/data.jsonl").write_text("changed")
    for change in ("data.path=other/data.jsonl", "data.path=data.txt", "dpo.loss=other/loss.py:g", "model.path=base"):
        assert f"{change.partition('=')[0]}: was" in rlhf("dpo", change, exit_code=2)


def test_a_changed_source_is_shown_as_that_value(rlhf):
    def sources(file, weight):
        return f"reward.sources=[{{type: function, path: {file}, function: f}}, {{type: rouge, weight: {weight}}}]"

    rlhf("score", "data.path=data.jsonl", sources("reward.py", 1))
    Path("reward.py").rename("moved.py")
    shown = rlhf("score", "data.path=data.jsonl", sources("moved.py", 2), exit_code=2)
    assert shown.split("\n  - ")[1:] == ["reward.sources[1].weight: was 1.0 in this run, now 2.0\n"]


def test_partial_results_survive_a_move_of_their_inputs(rlhf):
    run_dir = Path("runs/score")

    def folder(data):
        config = api.compose("score", [f"data.path={data}", REWARD])
        manifest.begin(run_dir, to_dict(config), 1)
        return open_unfinished(Run(config, run_dir, None, None, None), [data, [f"{data}:1"]], alone=False)

    first = folder("data.jsonl")
    Path("data.jsonl").rename("moved.jsonl")
    assert folder("moved.jsonl") == first
    Path("moved.jsonl").write_text("changed")
    assert folder("moved.jsonl") != first


def test_another_model_with_the_same_sizes_and_times_is_a_change(rlhf):
    rlhf("sft")
    other = shutil.copytree("base", "other")
    (weights,) = Path(other).glob("*.safetensors")
    weights.write_bytes(b"?" * weights.stat().st_size)
    shutil.copystat(Path("base", weights.name), weights)  # as in images and archives with fixed timestamps
    assert "model.path: was" in rlhf("sft", "model.path=other", exit_code=2)


def test_exchanged_entries_are_a_change(rlhf):
    Path("more.jsonl").write_text("other rows")
    rlhf("sft", "data.path=[data.jsonl,more.jsonl]")
    assert "data.path[0]: was" in rlhf("sft", "data.path=[more.jsonl,data.jsonl]", exit_code=2)


@pytest.fixture
def other_project(rlhf, monkeypatch):
    """Train runs/ppo, and change to a project beside it that has other code under the same names."""
    Path("reward.py").write_text("import tools\n")
    rlhf("ppo", "model.path=base")
    monkeypatch.chdir(shutil.copytree(".", "../other", ignore=shutil.ignore_patterns("runs")))
    Path("reward.py").write_text("other = 1\n")


@pytest.mark.parametrize(("stage", "option"), [("evaluate", "reward.run"), ("ppo", "ppo.continue_from")])
def test_the_reward_of_a_run_comes_from_its_own_project(other_project, stage, option):
    (source,) = compose_stage(stage, [f"{option}=../project/runs/ppo"]).config.reward.sources
    assert source.path == "../project/reward.py"


@pytest.mark.parametrize("file", ["../project/reward.py", "tools.py"])
def test_the_reward_of_a_run_is_rejected_if_its_code_would_differ(other_project, rlhf, file):
    """A module in the working directory is imported first."""
    words = ["evaluate.policies=[base]", "reward.sources=[]", "reward.run=../project/runs/ppo"]
    rlhf("evaluate", *words)
    Path(file).write_text("edited = 1\n")
    assert "outdated, but kept" in rlhf("evaluate", *words, "resume=keep")
    assert f"{file} differs" in rlhf("evaluate", *words, "run_dir=runs/again", exit_code=2)


def test_redo_from_python_takes_nothing_from_the_run_that_it_replaces(rlhf):
    rlhf("sft")
    stored = Path("runs/sft/config.yaml")
    stored.write_text(stored.read_text().replace("max_grad_norm: 1.0", "max_grad_norm: 0.5"))  # an earlier default
    api.sft(api.compose("sft", [*COMMANDS["sft"][1:], "run_dir=runs/sft", "resume=redo", "train.seed=1"]))
    assert (replaced(), read_yaml(stored)["optim"]["max_grad_norm"]) == (["sft.1"], 1.0)


@pytest.fixture
def chain(rlhf):
    """Run SFT, DPO and generation as a chain, and return the steps that were planned."""
    models = {"sft": "base", "dpo": "runs/sft", "generate": "runs/dpo"}
    stages = {stage: {"run_dir": f"runs/{stage}", "model.path": model} for stage, model in models.items()}
    write_json(Path("chain.yaml"), {"data": {"path": "data.jsonl"}, "stages": stages})

    def run(*words):
        links = check_chain(list(stages), ["conf=chain.yaml", *words])
        with mock.patch.object(job, "_execute", wraps=job._execute) as execute:
            for stage in stages:
                job.run(stage, ["conf=chain.yaml", *words])
        assert [call.args[0].step for call in execute.call_args_list] == [link.plan.step for link in links]
        return [link.plan.step.name for link in links]

    assert run() == ["START"] * 3
    return run


def test_a_chain_predicts_what_each_stage_does(chain):
    assert chain("resume=redo", "stages.sft.optim.eps=0.5") == ["REDO"] * 3
    assert chain("resume=redo") == ["RESTORE"] * 3
    assert chain("stages.dpo.resume=redo", "stages.dpo.optim.eps=0.5", "stages.generate.resume=keep")[2] == "REUSE"


def test_a_chain_objects_before_it_outdates_a_stage_that_does_not_train(chain):
    with pytest.raises(ConfigError, match=r"stages\.generate\.resume=redo"):
        chain("stages.dpo.resume=redo", "stages.dpo.optim.eps=0.5")
    assert not replaced()


def test_a_chain_recreates_lost_weights_and_resumes_the_run_that_needs_them(chain):
    for name in ("sft", "dpo"):
        Path("runs", name, "checkpoints/step_00000001").mkdir(parents=True)
    force_status(Path("runs/dpo"), "interrupted")
    shutil.rmtree("runs/generate")
    Path(WEIGHTS).unlink()
    assert chain() == ["RESUME", "RESUME", "START"]


def test_an_extension_says_if_it_must_repeat_steps(rlhf):
    rlhf("sft", "train.max_steps=6")
    update_manifest(Path("runs/sft"), metrics={"steps": 6})
    write_json(Path("runs/sft/checkpoints/step_00000001/loop_state.json"), {"loop": {"step": 1}})
    assert "step_00000001" in rlhf("sft", "train.max_steps=7")


def test_a_program_that_names_another_directory_leaves_the_extension_behind(rlhf):
    rlhf("sft", "train.max_steps=2")
    Path("runs/sft/checkpoints/step_00000002").mkdir(parents=True)
    rlhf("sft", "train.max_steps=9")
    config = api.compose("sft", [*COMMANDS["sft"][1:], "run_dir=runs/sft", "resume=redo", "train.max_steps=2"])
    for run_dir, steps in (("runs/sft", 9), ("runs/other", 2)):
        config.run_dir = run_dir
        assert read_yaml(api.sft(config) / "config.yaml")["train"]["max_steps"] == steps


def test_an_early_releases_run_does_not_resume_on_an_older_reference(tmp_path, monkeypatch):
    unpack("0.4.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    force_status(Path("runs/ppo"), "interrupted")
    command = compose_stage("ppo", ["run_dir=runs/ppo"])
    assert job.plan_for(command).state == "unfinished"
    Path(WEIGHTS).write_text("of a run that finished before it")
    assert "runs/sft" in str(job.plan_for(command).error)
