"""The commands of `rlhf quickstart`, and scripts/quickstart_table.py. test_wheel.py runs both for real."""

import runpy
import shlex
from pathlib import Path

import pytest

from rlhf_cli import cli
from rlhf_cli.common.bundled import or_bundled, quickstart_dir
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch.job import Outcome
from tests.support import ROOT

TABLE_SCRIPT = ROOT / "scripts" / "quickstart_table.py"


@pytest.fixture
def started(tmp_path, monkeypatch):
    """The arguments of each stage that is started. RAFT is interrupted."""
    calls = {}

    def run(stage, words):
        calls[stage] = words
        return Outcome(130 if stage == "raft" else 0, tmp_path)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("rlhf_cli.launch.job.run", run)
    return calls


def test_overrides_reach_their_stages_until_one_is_interrupted(started, monkeypatch, capsys):
    runs = "runs/lr=1e-05 [x] {y}"
    monkeypatch.setenv("RUNS", runs)
    monkeypatch.setenv("SFT_ARGS", "optim.lr=0.125 'data.columns={text: the body}'")
    assert cli.main(["quickstart", "train.seed=7"]) == 130
    assert list(started) == ["sft", "rm", "merge-lora", "ppo", "raft"]
    configs = {stage: compose_stage(stage, words).config for stage, words in started.items()}
    merge = configs.pop("merge-lora")
    assert {config.train.seed for config in configs.values()} == {7}
    assert [stage for stage, config in configs.items() if config.optim.lr == 0.125] == ["sft"]
    assert configs["ppo"].reward.sources[0].path == merge.run_dir == f"{runs}/rm_merged"
    shown = [shlex.split(line)[2:] for line in capsys.readouterr().out.splitlines()]
    assert shown == [[stage, *words] for stage, words in started.items()]


@pytest.mark.parametrize(
    ("words", "ppo_args", "named"),
    [
        (["ppo.kl_coef=0.2"], "", "PPO_ARGS"),
        ([], "ppo.kl_coeff=0.2", "ppo.kl_coeff"),
        ([], "'unclosed", "PPO_ARGS"),
        (["--dry-run"], "", "--dry-run"),
    ],
)
def test_a_wrong_override_is_rejected_before_any_stage(words, ppo_args, named, started, monkeypatch, capsys):
    monkeypatch.setenv("PPO_ARGS", ppo_args)
    assert cli.main(["quickstart", *words]) == 2
    assert named in capsys.readouterr().err
    assert not started
    assert not any(Path().iterdir())


def test_files_in_the_working_directory_win_over_bundled_ones(started):
    own = Path("data/quickstart/pairs.jsonl")
    assert or_bundled(own) == quickstart_dir() / "pairs.jsonl"
    assert or_bundled(Path("data/pairs.jsonl")) == Path("data/pairs.jsonl")
    own.parent.mkdir(parents=True)
    own.write_text("edited")
    cli.main(["quickstart"])
    assert or_bundled(own).read_text() == "edited"
    assert own.with_name("sft.jsonl").read_bytes() == (quickstart_dir() / "sft.jsonl").read_bytes()


def test_the_table_of_means_has_standard_errors_over_runs():
    script = runpy.run_path(str(TABLE_SCRIPT))
    runs = [{"ppo": {"reward/true_preference": value, "kl": 2 * value}} for value in (0.5, 0.7)]
    assert (
        script["table"](script["over_runs"](runs)).splitlines()[-1] == "| ppo | - | 0.600 ± 0.100 | - | 1.20 | - | - |"
    )
