"""On a terminal of 80 columns, the last 20 lines of a chain say whether it worked and what to do next."""

import json
import re
import shlex
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.commands.chain.disk import Total
from rlhf_cli.commands.chain.forecast import StagePlan, show_forecast
from rlhf_cli.common.notices import KINDS, RESULT, Notice
from rlhf_cli.errors import RunFailed
from rlhf_cli.launch import job
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.plan.choice import Forecast
from rlhf_cli.training.plan.disk import DiskUse, Peak

CHAIN = ["sft", "rm", "merge-lora", "ppo", "raft"]
GIB = 2**30


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch):
    monkeypatch.setattr("rlhf_cli.common.wrapping.terminal_width", lambda stream: 80)


def read_summary(capsys):
    """Return the cells of each stage, and the text below the table."""
    lines = capsys.readouterr().out.splitlines()
    lines = lines[max(number for number, line in enumerate(lines) if line.startswith("stage  ")) :]
    assert len(lines) <= 20
    assert all(len(line) <= 80 or line.startswith("next: ") for line in lines), lines
    end = lines.index("")
    rows = [re.split(" {2,}", line) for line in lines[1:end]]
    return {stage: cells for stage, *cells in rows}, " ".join(lines[end + 1 :])


def set_warnings(**codes):
    for name in ("sft", "rm", "rm_merged", "ppo", "raft"):
        alarms = [Notice(code, 0, "Its full text.")._asdict() for code in codes.get(name, ())]
        update_manifest(Path("runs/tiny", name), alarms=alarms)


@pytest.mark.slow
def test_the_tiny_size_raises_no_warning(trained_once):
    for name in ("sft", "rm", "rm_merged", "ppo", "raft"):
        assert read_manifest(trained_once / "runs/tiny" / name)["alarms"] == [], name


@pytest.mark.slow
def test_a_finished_chain_ends_with_its_results_its_models_and_a_command_that_works(trained_project, run_sh, capsys):
    assert run_sh("train.log_every=3", "ppo.num_iterations=2") == 0
    rows, text = read_summary(capsys)
    assert list(rows) == CHAIN
    lines = map(json.loads, Path("runs/tiny/sft/metrics.jsonl").read_text().splitlines())
    *_, loss = (line["loss"] for line in lines if "loss" in line)
    assert rows["sft"] == [f"training loss {loss:.3f}", "reused", "-"]
    assert rows["rm"][0].startswith("training loss ")
    assert rows["ppo"][0].startswith("gain ")
    models = re.findall(r"runs/tiny/\w+/model", text)
    assert len(models) == 5
    assert all(Path(model).is_dir() for model in models)
    command = shlex.split(text.partition("next: ")[2])
    assert command[:4] == ["rlhf", "evaluate", "conf=conf/chain.yaml", "resume=redo"]
    assert main([*command[1:], "--cfg=job"]) == 0
    assert "runs/tiny/raft" in capsys.readouterr().out
    assert main(["status"]) == 0
    assert capsys.readouterr().out.count(" complete ") == len(CHAIN)


@pytest.mark.slow
def test_a_weak_reward_model_is_named_once_and_comes_before_the_evaluation(trained_project, run_sh, capsys):
    weak = ["weak_reward_model"]
    others = [code for code, kind in KINDS.items() if kind.severity == RESULT][:6]
    set_warnings(rm=weak, ppo=[*others, *weak, "few_steps"], raft=weak)
    assert run_sh() == 0
    rows, text = read_summary(capsys)
    assert [cells[-1] for cells in rows.values()] == ["-", "1", "-", "7", "1"]
    assert text.count(f"rm, ppo, raft: {KINDS['weak_reward_model'].summary}") == 1
    assert others[-1] in text
    assert text.endswith("next: rlhf status runs/tiny/rm")


@pytest.mark.slow
def test_a_stage_that_cannot_start_does_not_show_the_result_of_an_earlier_run(
    trained_project, run_sh, capsys, monkeypatch
):
    run_composed = job.run_composed

    def fail_ppo(composed):
        if composed.config.stage == "ppo":
            raise RunFailed("no port is free")
        return run_composed(composed)

    monkeypatch.setattr(job, "run_composed", fail_ppo)
    assert run_sh() == 1
    rows, text = read_summary(capsys)
    assert (rows["ppo"][0], rows["raft"][0]) == ("failed", "not started")
    assert "ppo failed: no port is free" in text
    assert "/model" not in text


@pytest.mark.slow
def test_a_stage_that_fails_in_training_ends_the_chain_with_its_error(trained_project, run_sh, capsys):
    Path("reward.py").write_text("def brevity(prompts, responses):\n    raise ValueError('my own fault')\n")
    assert run_sh("+experiment=brief") != 0
    rows, text = read_summary(capsys)
    assert rows["ppo"][0] == "failed"
    assert "my own fault" in text


@pytest.mark.parametrize(("exit_code", "stored", "shown"), [(130, None, "interrupted"), (1, "interrupted", "failed")])
def test_a_stage_that_ends_before_it_writes_its_state_is_judged_by_its_exit_code(
    exit_code, stored, shown, new_project, run_sh, capsys, monkeypatch
):
    def end_early(composed):
        Path("runs/tiny/sft").mkdir(parents=True)
        if stored:
            update_manifest(Path("runs/tiny/sft"), stage="sft", status=stored)
        return job.Outcome(exit_code, Path("runs/tiny/sft"))

    monkeypatch.setattr(job, "run_composed", end_early)
    assert run_sh() == exit_code
    rows, text = read_summary(capsys)
    assert [cells[0] for cells in rows.values()] == [shown, *["not started"] * 4]
    assert shown in text


@pytest.mark.parametrize("fits", [True, False])
def test_a_dry_run_adds_up_the_times_and_passes_only_if_every_stage_fits(fits, capsys):
    disk = DiskUse(Path("runs"), GIB, Peak(2 * GIB, 3 * GIB), GIB, GIB, is_here=False)
    with_vllm = Forecast(70 * GIB, 80 * GIB, fits, 3600, has_vllm=True)
    plans = {
        "sft": StagePlan(is_reused=True),
        "rm": StagePlan(Forecast(20 * GIB, 80 * GIB, True, 610), disk),
        "ppo": StagePlan(with_vllm, disk, [Notice("few_steps", 0, "Its full text.")]),
    }
    show_forecast(plans, [Total("the chain needs 4 GiB", True)])
    rows, text = read_summary(capsys)
    assert rows == {
        "sft": ["-", "-", "reused", "-"],
        "rm": ["20 of 80 GiB", "3.00 GiB", "10 min", "-"],
        "ppo": ["70 of 80 GiB without vLLM" if fits else "over 80 GiB", "3.00 GiB", "1 h 0 min", "1"],
    }
    assert "needs 4 GiB estimated time of rm, ppo: 1 h 10 min" in text
    assert ("The chain can start, but read the warnings" in text) == fits
    show_forecast({"rm": plans["rm"]}, [])
    assert "has passed its checks" in read_summary(capsys)[1]
