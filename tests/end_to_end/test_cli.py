"""The command line as a user types it: exit codes, help, and runs that are killed and started again."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from rlhf_cli import cli
from rlhf_cli.commands.help import BASH_COMPLETION, completions
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from tests.support.command_line import start, wait_for_step
from tests.support.ranks import RankFailed
from tests.support.same_runs import assert_same
from tests.support.stage_cases import run_sft, words, write_dialogues, write_rows

# --- words


def test_a_reader_that_leaves_is_no_error() -> None:
    env = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    for asked in ([], ["ppo", "--help"]):  # less and more than a buffer holds
        program = [sys.executable, "-m", "rlhf_cli", *asked]
        with subprocess.Popen(program, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            process.stdout.close()  # long before Python has started
            assert (process.wait(60), process.stderr.read()) == (0, b"")


@pytest.mark.parametrize(
    ("words", "code", "parts"),
    [
        ("", 0, ["usage: rlhf STAGE", "merge a LoRA adapter"]),
        ("sft --help", 0, ["optim.lr  (number > 0 or auto, default auto)", "hh_rlhf_llama_7b", "deepspeed= "]),
        ("sft --cfg job optim.lr=1e-5", 0, ["lr: 1.0e-05", "path: null"]),  # demands nothing
        ("chat --help", 0, ["/system TEXT", "temperature  (number >= 0, default 0.7)"]),
        ("chat", 2, ["usage: rlhf chat RUN [RUN ...]"]),
        ("chat --seed=1 x", 2, ["key=value, not as flags", "--seed"]),
        (
            "chat nowhere/a=b seed=x topp=1 label=happy",
            2,
            [
                "4 problems",
                "nowhere/a=b does not exist",
                "integer >= 0",
                "did you mean top_p?",
                "label: is only used with reward",
            ],
        ),
        ("stf", 2, ["did you mean sft?"]),
        ("sft --lr=3", 2, ["--lr: did you mean optim.lr?"]),
        ("sft --cfg all", 2, ["--cfg job"]),
        ("sft conf=shakespeare_bp", 2, ["did you mean shakespeare_bpe? shipped: ", "hh_rlhf_llama_7b"]),
        ("sft conf=no.yaml", 2, ["conf: no such file: no.yaml"]),
        ("sft model.path=gpt2 data.path=missing.jsonl", 2, ["error: data.path: missing.jsonl does not exist"]),
        ("sft optim.lrr=1", 2, ["error: 3 problems, nothing was started:", "  - optim.lrr: "]),
    ],
)
def test_words(
    words: str, code: int, parts: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    assert cli.main(words.split()) == code
    shown = capfd.readouterr()
    for part in parts:
        assert part in (shown.err if code else shown.out)
    assert "Traceback" not in shown.err
    assert not list(tmp_path.iterdir()), "nothing is left behind"


def test_completion() -> None:
    assert completions(["s"]) == ["sft", "score", "status"]
    assert completions(["chat", "runs/ppo", "te"]) == ["temperature=", "template="]
    assert "optim.lr=" in completions(["sft", "optim."])
    assert "deepspeed=zero3" in completions(["sft", "conf=x", "deepspeed=z"])
    assert completions(["sft", "optim.schedule=co"]) == ["optim.schedule=constant", "optim.schedule=cosine"]
    # readline's view of `rlhf sft conf=hh_rlhf_llama_7<TAB>`, where = parts words.
    program = f"""
rlhf() {{ {sys.executable} -m rlhf_cli "$@"; }}
compopt() {{ :; }}
{BASH_COMPLETION}
COMP_LINE='rlhf sft conf=hh_rlhf_llama_7'; COMP_POINT=${{#COMP_LINE}}
COMP_WORDS=(rlhf sft conf = hh_rlhf_llama_7); COMP_CWORD=4
_rlhf; echo "${{COMPREPLY[@]}}"
"""
    done = subprocess.run(["bash", "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["hh_rlhf_llama_7b"], done.stderr


# --- runs


def run_sft_killed(ranks: Ranks, run_dir: str, overrides: list[str]) -> None:
    """By SIGKILL, when all of a checkpoint is written but its name."""
    with mock.patch.object(checkpoint, "put_in_place", side_effect=lambda *_: os.kill(os.getpid(), signal.SIGKILL)):
        run_sft(ranks, run_dir, overrides)


@pytest.mark.slow
@pytest.mark.distributed
def test_stopped_and_killed_it_ends_as_if_nothing_had_happened(
    run_on_ranks: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """What follows the stop, and the run that nothing interrupts, are of a pool."""
    run_dir, whole = tmp_path / "run", tmp_path / "whole"
    overrides = words(write_dialogues(tmp_path / "dialogues.jsonl"), train__max_steps=120, train__save_every=8)
    front = start("sft", run_dir, overrides)
    wait_for_step(run_dir, 5, front)
    front.send_signal(signal.SIGTERM)
    assert front.wait(timeout=60) == 143
    assert read_manifest(run_dir)["status"] == "interrupted"
    newest = max((run_dir / "checkpoints").glob("step_*"))
    assert [line["step"] for line in read_metrics(run_dir)] == list(range(1, int(newest.name[5:]) + 1))
    with pytest.raises(RankFailed):
        run_on_ranks(1, "tests.end_to_end.test_cli:run_sft_killed", run_dir=str(run_dir), overrides=overrides)
    assert read_manifest(run_dir)["status"] == "running"
    for place in run_dir, whole:
        run_on_ranks(1, "tests.support.stage_cases:run_sft", run_dir=str(place), overrides=overrides)
    assert [line["step"] for line in read_metrics(run_dir)] == list(range(1, 121)), "every step once"
    assert_same(run_dir, whole)
    assert cli.main(["sft", *overrides, f"run_dir={run_dir}"]) == 0
    assert "finished already" in capsys.readouterr().err


def test_bad_data_is_one_message_and_exit_2(tmp_path: Path) -> None:
    """Of the stage that starts quickest; the rows are read by its rank."""
    path = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "response": "b"}, {"prompt": "a", "response": [3]}])
    front = start("annotate", tmp_path / "run", [f"data.path={path}"])
    try:
        assert front.wait(timeout=60) == 2
    finally:
        front.terminate()  # if the row was accepted, it is serving the page
    shown = (tmp_path / "front.log").read_text()
    assert f"{path}:2" in shown
    assert "response" in shown
    assert "Traceback" not in shown
    assert read_manifest(tmp_path / "run")["status"] == "failed"
