"""The command that a stopped run prints leads back into its directory."""

import shlex
from pathlib import Path

import pytest

from rlhf_cli import cli
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.launch.resume_command import tell_how_to_resume
from tests.support.stage_cases import words, write_dialogues


@pytest.mark.parametrize("exit_code", [1, 143])
@pytest.mark.parametrize(
    "more",
    [
        [],
        ["run_dir='my runs/${now:%H%M%S%f}'"],
        ["run_dir=run", "resume=never"],
        ["-m", "train.seed=1,2"],
        ["-m", "train.seed=1,2", "run_dir=runs/${now:%H%M%S%f}"],
    ],
)
def test_the_printed_command_uses_the_same_directory(more, exit_code, tmp_path, monkeypatch, capsys):
    started = []

    def run_job(run_dir, launch):
        started.append((Path(run_dir), launch.num_processes))
        return JobResult(exit_code)

    monkeypatch.setattr(job, "run_job", run_job)
    monkeypatch.chdir(tmp_path)
    arguments = [*words(write_dialogues(tmp_path / "rows.jsonl")), "launch.num_processes=2", *more]
    assert cli.main(["sft", *arguments]) == exit_code
    first = list(started)
    line = capsys.readouterr().err.splitlines()[-1]
    added = shlex.split(line.partition(" add ")[2])
    printed = ["sft", *arguments, *added] if exit_code == 1 else shlex.split(line.removeprefix("  rlhf "))
    assert cli.main(printed) == exit_code
    assert started == 2 * first
    assert capsys.readouterr().err.endswith("run the same command to resume\n") == (exit_code == 143)


def test_a_command_with_a_masked_url_is_not_offered(capsys):
    tell_how_to_resume("ppo", ["reward.sources.0.url=http://localhost/score?task=math"], ["run_dir=run"], 130)
    assert capsys.readouterr().err == "to resume, add run_dir=run\n"
