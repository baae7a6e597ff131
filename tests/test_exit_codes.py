"""Exit code 1 for internal errors and failing machines, 2 for input that cannot be used."""

import errno
import json

import pytest
import yaml
from safetensors import SafetensorError

from rlhf_cli import cli
from rlhf_cli.distributed.process import report_failure
from rlhf_cli.errors import DataError
from rlhf_cli.launch import worker

INTERNAL = [ZeroDivisionError("division by zero"), KeyError("x"), ValueError("shapes differ"), AssertionError()]
MACHINE = [OSError(errno.ENOSPC, "No space left on device"), OSError(errno.EIO, "Input/output error")]
INPUT = [
    DataError("rows.jsonl:3: not JSON"),
    PermissionError(errno.EACCES, "Permission denied", "rows.jsonl"),
    UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
    json.JSONDecodeError("Expecting value", "", 0),
    yaml.scanner.ScannerError(problem="found a tab"),
    SafetensorError("header too large"),
]


@pytest.mark.parametrize("error", [*INTERNAL, *MACHINE, *INPUT], ids=repr)
def test_exit_code_of_the_command_line_and_of_a_dry_run(error, tmp_path, monkeypatch, capsys):
    def fail(*arguments):
        raise error

    expected = 2 if error in INPUT else 1
    monkeypatch.setattr("rlhf_cli.commands.help.overview", fail)
    assert cli.main([]) == expected
    assert ("internal error" in capsys.readouterr().err) == (error in INTERNAL)

    monkeypatch.setattr(worker, "_imported", fail)
    monkeypatch.setattr(worker.logging, "disable", lambda level: None)
    (tmp_path / "config.yaml").write_text("stage: sft")
    assert worker.main([str(tmp_path / "config.yaml"), "--dry-run", "1"]) == expected


def test_exit_code_of_a_rank(tmp_path, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    assert {report_failure(tmp_path, error) for error in [*INTERNAL, *MACHINE]} == {1}
    assert report_failure(tmp_path, DataError("rows.jsonl:3: not JSON")) == 2


def test_a_path_below_an_unknown_home_is_a_wrong_request(capsys):
    assert cli.main(["report", "~no-such-user/runs"]) == 2
    assert "~NAME" in capsys.readouterr().err
