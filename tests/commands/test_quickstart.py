"""The commands of `rlhf quickstart`, and scripts/quickstart_table.py. test_wheel.py runs both from a wheel."""

import json
import re
import runpy
import shlex
from pathlib import Path

import pytest

from rlhf_cli import cli
from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.commands.report.settings import differences
from rlhf_cli.common.bundled import or_bundled, quickstart_dir
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch.job import Outcome
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.short_quickstart import RUN_NAMES, SHORTENED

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


@pytest.mark.slow
def test_a_shortened_quickstart_ends_with_comparable_policies(quick_rank, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    for name, value in SHORTENED.items():
        monkeypatch.setenv(name, value)
    assert cli.main(["quickstart", "logging.tensorboard=false"]) == 0
    runs = tmp_path / "runs" / "quickstart"
    shown = "".join(capfd.readouterr())
    shown += "".join(log.read_text() for log in runs.glob("*/logs/rank_0.log"))
    assert not re.findall(r"warning: .*(?:evaluation rows|data/quickstart).*", shown)
    assert [read_manifest(runs / name)["status"] for name in RUN_NAMES] == ["complete"] * len(RUN_NAMES)
    evaluation = json.loads((runs / "evaluation" / "evaluation.json").read_text())
    assert [Path(policy).name for policy in evaluation["policies"]] == ["sft", "ppo", "raft"]
    assert differences(read_runs([runs / "ppo", runs / "raft"])) == []
    assert "Not comparable" not in (runs / "report.html").read_text()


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
