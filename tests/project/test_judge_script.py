"""examples/overoptimization/judge.sh, with stand-ins for the server and for `rlhf`."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from tests.support import ROOT
from tests.support.http_server import Server, completion
from tests.support.pipeline_scripts import RECORDER, write_tool
from tests.support.stage_cases import write_rows

# Called as: transformers serve MODEL --host HOST --port PORT
SERVER = """#!/bin/bash
echo $$ >> servers
[[ $2 != missing ]] || { echo "no such model"; exit 1; }
exec python -m http.server --bind "$4" "$6"
"""


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Runs the script with a Python that sees no installed package. Returns its result and the calls of `rlhf`."""
    monkeypatch.chdir(tmp_path)
    write_tool(tmp_path / "bin" / "rlhf", RECORDER)
    write_tool(tmp_path / "bin" / "transformers", SERVER)
    write_tool(tmp_path / "bin" / "python", f'#!/bin/bash\nexec "{sys.executable}" -S "$@"')
    for package in ("openai", "fastapi", "uvicorn"):
        Path(f"{package}.py").touch()

    def run(**variables):
        Path("calls").write_text("")
        env = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "CALLS": "calls"} | variables
        command = [ROOT / "examples/overoptimization/judge.sh", "pairs.jsonl", "run", "logging.progress=none"]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=120)
        return done, [call.split("\0")[:-1] for call in Path("calls").read_text().split("\n\0")[:-1]]

    return run


@pytest.mark.parametrize("code", [0, 3])
def test_the_server_is_stopped_whatever_the_result(script, code):
    done, calls = script(FAIL_STAGE="score", FAIL_CODE=str(code))
    assert (done.returncode, len(calls)) == (code, 1)
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("servers").read_text()), 0)


def test_a_server_that_fails_or_is_not_installed(script):
    done, calls = script(JUDGE_MODEL="missing")
    assert (done.returncode, calls) == (1, [])
    assert "no such model" in done.stderr
    Path("openai.py").unlink()
    done, calls = script()
    assert (done.returncode, calls) == (2, [])
    assert "transformers[serving]" in done.stderr


@pytest.mark.usefixtures("quick_rank")
def test_its_command_resumes_on_another_port_and_a_finished_run_starts_no_server(script, monkeypatch):
    rows = [{"prompt": f"Film {i} is", "chosen": " good", "rejected": " bad"} for i in range(3)]
    write_rows(Path("pairs.jsonl"), rows)
    first = Server()
    first.answers = [completion("A"), (401, "gone")]
    second = Server()
    second.answers = [completion("A")]
    _, (call,) = script(JUDGE_URL=first.url, NUM_PAIRS="2")
    for server, code in ((first, 1), (second, 3)):  # the second always answers A, which gives no comparison
        monkeypatch.setenv("JUDGE_URL", server.url)
        assert main(call) == code
    assert main([*call, "resume=keep"]) == 0
    assert len(second.asked) == 4 - 1
    assert any(
        "A: Film 1 is bad\nReview B: Film 1 is good\n" in asked["messages"][0]["content"] for asked in second.asked
    )
    assert json.loads(Path("run/summary.json").read_text())["judges"]["judge"]["first_position_rate"]["mean"] == 1
    assert Path("run/comparisons.jsonl").read_text() == ""
    done, (again,) = script(NUM_PAIRS="2")
    assert (done.returncode, main(again)) == (0, 0)
    assert not Path("servers").exists()
