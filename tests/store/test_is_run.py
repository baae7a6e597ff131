"""Only our own files make a folder a run, and any other folder keeps its files."""

import shutil

import pytest

from rlhf_cli import cli
from rlhf_cli.commands.report.runs import find_runs
from rlhf_cli.common.files import write_text
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.locate import output_at
from tests.releases import RELEASES, unpack

OWN_CONFIG = "stage: sft\nmodel: {path: org/model}\ndata: {path: exp/train.jsonl}\n"
SAVED_CONFIG = f"{OWN_CONFIG}run_dir: exp\nresume: auto\n"


@pytest.mark.parametrize(
    "files",
    [
        {"config.yaml": OWN_CONFIG},
        {"config.yaml": SAVED_CONFIG, "metrics.jsonl": '{"step": 1}\n'},
        {"config.yaml": SAVED_CONFIG, "manifest.json": '{"stage": "sft", "status": "running"}'},
        {"config.yaml": SAVED_CONFIG, "manifest.json": '{"schema_version": 1, "stage": "production", "status": "ok"}'},
        {"config.yaml": SAVED_CONFIG, "choices.json": '{"command": "sft"}', ".lock": ""},
        {"config.yaml": OWN_CONFIG, "manifest.json": '["train.jsonl"]'},
        {"config.yaml": OWN_CONFIG, ".lock": "123"},  # as after `rm -r exp/*` on a run
    ],
)
def test_a_folder_of_the_user_is_no_run_and_keeps_its_files(tmp_path, monkeypatch, capsys, files):
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "exp"
    files = files | {"checkpoints/weights.pt": "1", "model/weights.pt": "2", "train.jsonl": '{"text": "a"}\n'}
    for name, text in files.items():
        write_text(folder / name, text)
    shutil.copy(folder / "config.yaml", "own.yaml")

    assert cli.main(["sft", "conf=own.yaml", "run_dir=exp"]) == 2
    assert "holds no run" in " ".join(capsys.readouterr().err.split())
    assert {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()} == files
    for place in (folder, folder / "model"):
        assert output_at(place) == (place, {})
    assert folder / "train.jsonl" in open_source(SourceConfig(), str(folder), key="data.path", split="train").files
    with pytest.raises(DataError, match="holds no run"):
        find_runs([folder])


@pytest.mark.parametrize("release", RELEASES)
def test_the_runs_of_a_release_are_known_in_every_state(tmp_path, release):
    unpack(release, tmp_path)
    runs = sorted(tmp_path.glob("runs/[!.]*"))
    assert sorted(filter(is_run, tmp_path.rglob("*"))) == runs
    for run in (tmp_path / "runs" / name for name in ("sft", "merge", "score")):
        (run / "manifest.json").write_text('{"schema_ver')
        assert is_run(run)
        (run / "manifest.json").unlink()
        assert is_run(run) == (release not in ("0.1.0", "0.2.0"))
        (run / "choices.json").unlink(missing_ok=True)
        assert not is_run(run)
        (run / ".lock").write_text("123")  # the archives omit it
        assert is_run(run)
