"""Sweeps with -m."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.config.show import show_config
from rlhf_cli.errors import ConfigError
from rlhf_cli.files import write_json
from rlhf_cli.launch import job
from rlhf_cli.launch.sweep import run_sweep, split


def test_a_sweep_splits_what_has_several_values_and_leaves_the_rest_as_typed() -> None:
    fixed = ["data.row_format={Frage} {Antwort}", "data.path=[a.jsonl,b.csv]", "lora=r16"]
    runs = split(["optim.lr=1,2", *fixed, "train.seed=3,4"])
    assert runs == [[*fixed, f"optim.lr={rate}", f"train.seed={seed}"] for rate in (1, 2) for seed in (3, 4)]
    assert split(fixed) == [fixed]


def test_a_sweep_names_the_problems_of_all_its_runs_once(tmp_path: Path) -> None:
    words = ["model.path=nowhere/a", "data.path=nowhere.jsonl", "optim.lr=abc,1e-5", f"run_dir={tmp_path / 'sweep'}"]
    with pytest.raises(ConfigError) as caught:
        run_sweep("sft", words)
    assert sorted(problem.key for problem in caught.value.problems) == ["data.path", "optim.lr"]
    assert not (tmp_path / "sweep").exists()


def test_a_sweep_runs_every_combination_and_prints_a_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(stage: str, words: list[str], run_dir: Path) -> job.Outcome:
        """The second one breaks before it has metrics."""
        broke = "optim.lr=0.001" in words
        write_json(run_dir / "manifest.json", {"metrics": {} if broke else {"loss": 0.5, "eval_accuracy": 0.75}})
        return job.Outcome(int(broke), run_dir)

    monkeypatch.setattr(job, "run", run)
    (tmp_path / "rows.jsonl").write_text('{"text": "a"}\n')
    words = ["model.path=org/name", f"data.path={tmp_path}/rows.jsonl", f"run_dir={tmp_path}/sweep"]
    assert run_sweep("sft", [*words, "optim.lr=0.01,0.001"]) == 1
    rows = [json.loads(line) for line in (tmp_path / "sweep" / "sweep.jsonl").read_text().splitlines()]
    assert [(row["run_dir"], row["exit_code"]) for row in rows] == [
        (f"{tmp_path}/sweep/optim.lr=0.01", 0),
        (f"{tmp_path}/sweep/optim.lr=0.001", 1),
    ]
    assert [line.split() for line in capsys.readouterr().err.splitlines()[-3:]] == [
        ["run", "loss", "eval_accuracy", "exit"],
        ["optim.lr=0.01", "0.5000", "0.7500", "0"],
        ["optim.lr=0.001", "-", "-", "1"],
    ]


@pytest.mark.parametrize("flag", ["--dry-run", "--cfg=job"])
def test_a_flag_that_starts_no_run_starts_no_sweep(flag, monkeypatch, capsys):
    monkeypatch.setattr(job, "dry_run", show_config)
    assert main(["sft", "-m", "train.seed=11,12", flag]) == 0
    assert re.findall(r"seed: (1[12])", capsys.readouterr().out) == ["11", "12"]
