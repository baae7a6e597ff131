"""Run directories at a start: new, finished, to be continued, or somebody else's; and what was damaged in them."""

from __future__ import annotations

import errno
import fcntl
import os
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from safetensors import SafetensorError

from rlhf_cli.common.files import write_json
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.process import read_failures, report_failure
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.launch import job
from rlhf_cli.launch.job import plan_for
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.schema import STAGES, PpoConfig, ScoreConfig, SftConfig, build, to_dict
from rlhf_cli.options.schema.effects import CALL_OPTIONS, length_options, neutral_options
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.runs.directory import default_run_dir
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.run_files import write_choices, write_config
from tests.support.stored_runs import accepted_plan, take_directory

GIVEN = {"model": {"path": "m"}, "data": {"path": "d"}, "optim": {"lr": 2e-5}, "train": {"epochs": 1}}
VALUES = to_dict(build(SftConfig, GIVEN))


def changed(**options: Any) -> dict[str, Any]:
    """The config of the run with other options, `__` for the dot."""
    values = yaml.safe_load(yaml.safe_dump(VALUES))
    for name, value in options.items():
        section, leaf = name.split("__")
        values[section][leaf] = value
    return values


def told(run_dir: Path, values: Any, resume: str = "auto") -> str:
    """The state of a run directory and what is said of it, or the error."""
    try:
        plan = accepted_plan(run_dir, values, resume)
        return ": ".join([plan.state, *plan.reasons])
    except ConfigError as error:
        return str(error)


def begun(run_dir: Path, status: str = "", output: str = "", checkpoint: bool = False, values: Any = VALUES) -> Path:
    """A run that has logged a step. status, output: of its manifest; checkpoint: whether there is one."""
    write_config(run_dir, values)
    (run_dir / "metrics.jsonl").write_text('{"step": 1}\n')
    if status:
        write_json(run_dir / "manifest.json", {"status": status, "output": {"path": output} if output else None})
    if checkpoint:
        (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True, exist_ok=True)
    return run_dir


LAYOUT = {
    "deepspeed__json": {"x": 1}, "train__micro_batch_size": 1, "launch__timeout": 9.0, "generation__batch_size": 64,
    "model__gradient_checkpointing": True,
}  # fmt: skip
OTHERS = {"optim__lr": 1.0, "train__seed": 5, "data__columns": {"prompt": "Frage"}, "train__epochs": 0.5}
REFUSED = """run_dir: .* restore these options:
  - data.columns.prompt: was None in this run, now 'Frage'
  - optim.lr: was 2e-05 in this run, now 1.0
  - train.epochs: was 1.0 in this run, now 0.5
  - train.seed: was 0 in this run, now 5"""
TWICE = {"train__epochs": 2.0}


@pytest.mark.parametrize(
    ("status", "output", "checkpoint", "changes", "expected"),
    [
        ("", "", False, {}, "unfinished"),
        ("complete", "", False, LAYOUT, "finished"),
        ("complete", "", False, TWICE, "train.epochs: cannot be increased: .* kept no checkpoint .*resume=redo.*"),
        ("complete", "", True, TWICE, "unfinished: train.epochs is increased from 1.0 to 2.0"),
        ("complete", "", True, OTHERS, REFUSED),
        ("complete", "model", False, {}, ".*model is missing, and no checkpoint was kept .*"),
        ("complete", "model", True, {}, "unfinished: .*model is missing; creating it again from the last checkpoint"),
        ("complete", "metrics.jsonl", False, {}, "finished"),
    ],
)
def test_what_a_directory_means(
    tmp_path: Path, status: str, output: str, checkpoint: bool, changes: Any, expected: str
) -> None:
    assert re.fullmatch(expected, told(begun(tmp_path, status, output, checkpoint), changed(**changes)))


def test_new_until_a_step_was_reached(tmp_path: Path) -> None:
    assert default_run_dir("sft", "hh").match("runs/sft/hh-????????-??????-*")
    assert told(tmp_path / "x", VALUES) == "new"
    write_config(tmp_path, VALUES)
    assert told(tmp_path, changed(train__seed=9)).startswith("new"), "a corrected config may take its place"
    for left in ("tokenizer", "checkpoints"):
        (tmp_path / "partial" / left).mkdir(parents=True)
    take_directory(tmp_path / "partial", "new", VALUES).close()
    assert {path.name for path in (tmp_path / "partial").iterdir()} == {".lock", "config.yaml"}
    assert "already holds a run" in told(tmp_path, VALUES, "never")


def test_scores_need_nothing_but_their_inputs(tmp_path: Path) -> None:
    values = to_dict(ScoreConfig())
    assert told(begun(tmp_path, "complete", "x", values=values), values).startswith("new: finished")


def test_a_run_that_grows_is_unfinished_however_early_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """By Ctrl-C before a rank has begun; by a reward function that calls exit(0)."""
    grown = changed(**TWICE)
    monkeypatch.setattr(job, "request_problems", lambda *_, **__: [])
    for ended, exit_code, status in (130, 130, "interrupted"), (0, 1, "failed"):
        run_dir = begun(tmp_path, "complete", checkpoint=True)
        monkeypatch.setattr(job, "run_job", lambda *_, code=ended: JobResult(code))
        assert job.run("sft", [f"run_dir={run_dir}", "train.epochs=2"]).exit_code == exit_code
        assert (read_manifest(run_dir)["status"], told(run_dir, grown)) == (status, "unfinished")
        shown = capsys.readouterr().err
        assert ("before the run was finished" in shown) == (ended == 0)


def test_a_new_token_is_no_other_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def values(query: str, server: str = "host") -> Any:
        source = f'{{type: http, url: "https://{server}/score?token={query}", headers_env: {{Authorization: AUTH}}}}'
        return compose_stage("score", [f"reward.sources=[{source}]", "data.path=d"]).values

    monkeypatch.setenv("TOKEN", "first-secret")
    older = values("first-secret")
    del older["reward"]["sources"][0]["retries"]  # as if the option were newer than the run
    write_config(tmp_path, older)
    (tmp_path / ".parts" / "digest").mkdir(parents=True)
    assert "never reached a step" in told(tmp_path, values("another-model"))
    (tmp_path / ".parts" / "digest" / "scores_0.jsonl").touch()
    assert told(tmp_path, values("${oc.env:TOKEN}")) == "unfinished"
    assert "sources[0].url: a URL has a different query" in told(tmp_path, values("another-model"))
    assert "secret" not in write_config(tmp_path, values("${oc.env:TOKEN}")).read_text()
    monkeypatch.setenv("TOKEN", "third-secret")
    assert told(tmp_path, values("${oc.env:TOKEN}")) == "unfinished"
    error = told(tmp_path, values("${oc.env:TOKEN}", server="other"))
    assert re.search(r"https://host/score\?token=.*https://other/", error)
    assert "secret" not in error


def test_a_run_that_is_older_than_an_option_goes_on(tmp_path: Path) -> None:
    older = changed()
    del older["optim"]["max_grad_norm"]
    run_dir = begun(tmp_path, values=older)
    assert told(run_dir, VALUES) == "unfinished"
    assert "optim.max_grad_norm: was 1.0 in this run, now 0.5" in told(run_dir, changed(optim__max_grad_norm=0.5))


@pytest.mark.parametrize("name", ["manifest.json", ".parts/version.json"])
def test_a_run_of_a_newer_release_is_left_alone(tmp_path: Path, name: str) -> None:
    write_json(begun(tmp_path) / name, {"schema_version": 99, "version": 99})
    assert "format version 99" in told(tmp_path, VALUES)


def test_the_manual_lists_exactly_the_options_that_may_change() -> None:
    page = (ROOT / "docs/reference/runs.md").read_text()
    table = page.partition("| may change |")[2].partition("\n\n")[0]
    listed = {name for row in table.splitlines()[2:] for name in re.findall(r"`([\w.]+)\*?`", row.split("|")[2])}
    declared = set(CALL_OPTIONS)
    for stage in STAGES.values():
        declared |= {*neutral_options(stage.config()), *length_options(stage.config), *stage.may_change}
    assert {key for key in declared if not key.startswith(tuple(listed))} == set()
    assert {name for name in listed if not any(key.startswith(name) for key in declared)} == set()


def test_a_foreign_directory_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    assert "not empty (thesis.tex" in told(tmp_path, VALUES)
    assert "thesis.tex is a file" in told(tmp_path / "thesis.tex", VALUES)


@pytest.mark.usefixtures("any_hub_name")
def test_a_directory_is_for_one_process(tmp_path: Path) -> None:
    run_dir, values = tmp_path / "run", {"stage": "sft"}
    held = take_directory(run_dir, "new", values)
    assert (run_dir / "config.yaml").read_text() == "stage: sft\n"
    with pytest.raises(ConfigError, match="in use by another"):
        take_directory(run_dir, "new", values)
    # The same machine twice: the second one would stop the first one's job with its own.
    (tmp_path / "rows.jsonl").write_text('{"text": "a"}\n')
    words = [f"run_dir={tmp_path}/one", f"data.path={tmp_path}/rows.jsonl", "model.path=org/name", "launch.nodes=2"]
    (tmp_path / "one").mkdir()
    with lock(tmp_path / "one", 1), pytest.raises(ConfigError, match="in use by another rlhf"):
        job.run("sft", [*words, "launch.node_rank=1", "launch.num_processes=1"])
    held.close()
    take_directory(run_dir, "unfinished", values).close()
    with pytest.raises(ConfigError, match=r"run_dir: .*config.yaml/run cannot be written to \(.*Not a directory"):
        take_directory(run_dir / "config.yaml" / "run", "new", values)


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.EIO])
def test_a_file_system_without_locks(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    def flock(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", flock)
    if number == errno.EIO:  # anything else is what it was
        with pytest.raises(ConfigError, match=r"run_dir: .*cannot be written to \(.*Input/output error"):
            take_directory(tmp_path, "new", VALUES)
        return
    take_directory(tmp_path, "new", VALUES).close()
    said = f"warning: {tmp_path} cannot be locked ({os.strerror(number)})"
    assert capsys.readouterr().err.startswith(said)


# --- damage


def test_a_damaged_config_of_a_run(tmp_path: Path) -> None:
    for text in "a: [1,", "just words":
        write_choices(tmp_path)
        (begun(tmp_path) / "config.yaml").write_text(text)
        assert re.search(r"config.yaml is corrupt", told(tmp_path, VALUES))


@pytest.mark.parametrize("text", ["[]", "{", '{"a": ' + "[" * 100_000, '{"output": 3}', '{"base_model": 3}'])
def test_a_damaged_manifest_is_named_and_blocks_no_resume(tmp_path: Path, text: str) -> None:
    run_dir = begun(tmp_path)
    (run_dir / "manifest.json").write_text(text)
    with pytest.raises(ModelError, match=r"manifest\.json is corrupt \("):
        read_manifest(run_dir)
    assert told(run_dir, VALUES).startswith("unfinished: manifest.json is corrupt")
    take_directory(run_dir, "unfinished", VALUES).close()
    assert read_manifest(run_dir) == {}
    assert (run_dir / "manifest.json.damaged").read_text() == text


def test_damaged_metrics_are_left_out(tmp_path: Path) -> None:
    (tmp_path / "metrics.jsonl").write_bytes(b'{"step": 1}\n{"step"\n\xff\n[3]\n{"loss": 1}\n{"step": 3}\n{"st')
    assert list(read_metrics(tmp_path)) == [{"step": 1}, {"step": 3}]


def test_a_full_disk_is_told_without_a_traceback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    monkeypatch.setenv("RANK", "0")
    for error in (
        OSError(errno.EDQUOT, "Disk quota exceeded", "model.safetensors"),
        SafetensorError("Error while serializing: I/O error: No space left on device (os error 28)"),
    ):
        assert report_failure(tmp_path, error) == 1
        (note,) = read_failures(tmp_path)
        assert (note.kind, note.traceback) == ("user", "")
        assert note.message.startswith(f"the disk is full ({error}); free some space for {tmp_path}")
    (tmp_path / "x").mkdir()
    (tmp_path / "x" / "logs").write_text("a file, so that no note can be written into it")
    assert report_failure(tmp_path / "x", ValueError("the cause")) == 1
    assert "ValueError: the cause" in capsys.readouterr().err, "the log still tells"


@pytest.mark.parametrize(
    ("lag", "cap", "expected"),
    [(0, 3.0, "unfinished"), (1, 3.0, "ppo.importance_cap: was 2.0"), (1, None, "unfinished")],
)
def test_the_importance_cap_is_bound_with_a_lag(tmp_path, lag, cap, expected):
    values = to_dict(PpoConfig())
    values["generation"]["engine"] = "vllm"
    values["ppo"] |= {"lag": lag, "importance_cap": 2.0}
    begun(tmp_path, values=values)
    values["ppo"]["importance_cap"] = cap
    assert expected in told(tmp_path, values)


@pytest.mark.parametrize(("stage", "may_change"), [("ppo", True), ("score", False)])
def test_only_training_goes_on_with_another_limit_on_a_judges_reply(tmp_path, stage, may_change):
    def values(limit):
        source = f"reward.sources=[{{type: judge, url: 'http://localhost/v1', model: m, max_tokens: {limit}}}]"
        return to_dict(compose_stage(stage, [source]).config)

    said = told(begun(tmp_path, checkpoint=True, values=values(8)), values(200))
    assert ("max_tokens: was 8" not in said) == may_change


def test_commands_that_start_in_the_same_second_get_different_directories():
    command = compose_stage("sft", ["model.path=base", "data.path=rows.jsonl"])
    assert len({plan_for(command).run.path for _ in range(5)}) == 5
