"""`rlhf chain` checks all stages before it changes a run, and its dry run plans them before any is trained."""

import re
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from transformers import Qwen3Config

from rlhf_cli.cli import main
from rlhf_cli.commands.chain.disk import check_total
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.training.plan.disk import DiskUse, Peak
from tests.support import ROOT
from tests.support.dry_run_inputs import write_model
from tests.support.installed_vllm import write_planned_python

TINY = ["conf=conf/chain.yaml", "size=tiny"]


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("vars.prompts=data/promts.jsonl", ["stages.ppo.data.path", "stages.raft.data.path", "promts.jsonl"]),
        ("+experiment=brief vars.project=elsewhere", ["stages.ppo.reward.sources[1].path", "elsewhere/reward.py"]),
        ("stages.raft.raft.top_fraction=7", ["stages.raft.raft.top_fraction", "7"]),
        ("stages.rm.model.path=runs/tiny/ppo", ["stages.rm.model.path", "runs/tiny/ppo"]),
        ("stages.rm.lora.enabled=false", ["stages.merge-lora.merge.adapter", "stages.rm.lora.enabled=true"]),
        ("stages.raft.run_dir=runs/tiny/ppo", ["stages.raft.run_dir", "runs/tiny/ppo"]),
        ("stages.raft.run_dir=data", ["stages.raft.run_dir", "quickstart"]),
        ("--learning_rate 1e-4", ["--learning_rate", "stages.NAME"]),
        ("--dryrun", ["--dry-run"]),
        ("ppo --dry-run", ["rlhf ppo conf=conf/chain.yaml resume=redo size=tiny --dry-run"]),
        ("launch.nodes=2 launch.node_rank=0", ["launch.nodes", "NODE_RANK"]),
    ],
)
def test_a_mistake_in_a_later_stage_stops_the_first(words, named, new_project, run_sh, capsys):
    assert run_sh(*words.split()) == 2
    error = capsys.readouterr().err
    assert all(part in error for part in named), error
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("exit_code", "signals", "expected"),
    [(1, (), 1), (130, (signal.SIGINT,), 130), (0, (signal.SIGTERM,), 143), (0, (signal.SIGUSR1,), 143)],
)
def test_no_stage_starts_after_a_failure_or_a_signal(exit_code, signals, expected, new_project, run_sh, monkeypatch):
    started = []

    def run(composed):
        started.append(composed.config.stage)
        return job.Outcome(exit_code, Path(composed.config.run_dir), signals)

    monkeypatch.setattr(job, "run_composed", run)
    assert run_sh() == expected
    assert started == ["sft"]


def test_a_stopped_chain_names_the_arguments_that_resume_it(new_project, run_sh, monkeypatch, capsys):
    exit_codes = iter([0, 0, 0, 0, 143])
    monkeypatch.setattr(job, "run_composed", lambda composed: job.Outcome(next(exit_codes), Path("runs/earlier")))
    assert run_sh("stages.raft.run_dir=runs/${now:%Y}", "stages.sft.resume=never") == 143
    assert "`stages.sft.resume=auto stages.raft.run_dir=runs/earlier`" in capsys.readouterr().out


@pytest.mark.slow
def test_a_finished_stage_needs_its_files_only_if_it_will_run_again(trained_project, run_sh, capsys):
    Path("data/quickstart/prompts.jsonl").rename("elsewhere.jsonl")
    Path("data/quickstart/prompts.jsonl").mkdir()  # a missing sample file would be taken from the installation
    assert run_sh() == 0
    assert run_sh("stages.sft.optim.lr=1e-4") == 2
    assert "stages.ppo.data.path" in capsys.readouterr().err
    assert not Path("runs/tiny/.replaced").exists()


@pytest.mark.slow
def test_the_dry_run_in_its_own_process_tries_the_reward_function(new_project):
    Path("reward.py").write_text("def brevity(prompts, responses):\n    return 1 / 0\n")
    stages = ["sft", "rm", "merge-lora", "ppo"]
    command = [sys.executable, "-m", "rlhf_cli", "chain", *stages, *TINY, "+experiment=brief", "--dry-run"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "ZeroDivisionError" in done.stderr
    assert "[WARNING]" not in done.stdout, "DeepSpeed logs one when it is imported without a GPU"
    assert not Path("runs").exists()


@pytest.mark.slow
def test_a_finished_stage_rejects_an_unused_option_before_another_stage_runs(trained_project, run_sh):
    assert run_sh("stages.ppo.optim.lr=1e-4", "stages.raft.environment.timeout=1") == 2
    assert not Path("runs/tiny/.replaced").exists()


@pytest.mark.slow
def test_a_run_cannot_be_extended_while_its_input_is_replaced_but_can_be_restored(trained_project, run_sh, capsys):
    words = ["stages.rm.train.max_steps=3", "stages.ppo.resume=auto", "stages.ppo.ppo.num_iterations=3"]
    assert run_sh(*words, "--dry-run", plans=False) == 2
    assert "stages.ppo.resume=redo" in capsys.readouterr().err
    on_ppo = "stages.raft.model.path=runs/tiny/ppo"
    assert run_sh(on_ppo) == 0
    assert run_sh(on_ppo, *words[1:], "stages.raft.resume=auto", "--dry-run", plans=False) == 2
    capsys.readouterr()
    assert run_sh("--dry-run", plans=False) == 0
    assert "runs/tiny/raft (set aside)" in capsys.readouterr().err, "it is not announced as trained again"


def details(messages):
    """Return the content of the file that a dry run has named, and delete it."""
    path = Path(re.search(r"(?m)^details: (.*)$", messages)[1])
    text = path.read_text(encoding="utf-8")
    path.unlink()
    return text


def plan_rows(output, stage):
    """Return the rows of a stage's table, without the verdict that only training gives and the free disk space."""
    table = output.partition(f"rlhf {stage} --dry-run")[2].partition("└")[0]
    table = re.sub(r"\S*(stand-in-\w+|runs/tiny)/[\w-]+", "RUN", table)
    rows = [" ".join(line.split()) for line in table.splitlines() if line.startswith("│")]
    return [row for row in rows if not row.startswith(("│ verdict", "│ disk"))]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "words"),
    [
        (["rm", "ppo", "raft"], []),
        (["ppo"], ["stages.ppo.lora=r16", "stages.ppo.ppo.sharing=hydra", "vars.reward=[{path: runs/tiny/rm}]"]),
    ],
    ids=["merged", "adapter"],
)
@pytest.mark.exhaustive_cases("adapter")
def test_a_plan_from_stand_ins_equals_the_plan_from_trained_models(
    stages, words, trained_project, run_sh, capsys, monkeypatch
):
    monkeypatch.setenv("COLUMNS", "2000")
    expected = {}
    for stage in stages:
        assert run_sh(*words, f"stages.{stage}.run_dir=other", "--dry-run") == 0
        expected[stage] = plan_rows(details(capsys.readouterr().err), stage)
        assert len(expected[stage]) > 5
    Path("runs").rename("gone")
    assert run_sh(*words, "--dry-run") == 0
    output = details(capsys.readouterr().err)
    assert {stage: plan_rows(output, stage) for stage in stages} == expected
    assert not Path("runs").exists()


@pytest.mark.slow
def test_a_later_stage_is_checked_against_the_context_length_of_the_future_model(new_project, run_sh, capsys):
    assert run_sh("stages.rm.data.max_length=100000", "--dry-run") == 2
    assert "error: stages.rm.data.max_length: 100000" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("has_vllm", [False, True], ids=["own", "vllm"])
@pytest.mark.exhaustive
def test_the_size_for_8_gpus_is_planned_from_a_config_alone(has_vllm, new_project, run_sh, capsys, monkeypatch):
    monkeypatch.setenv("RLHF_VLLM", str(new_project / "vllm"))
    if has_vllm:
        Path("vllm/bin").mkdir(parents=True)
        write_planned_python(Path("vllm/bin/python"))
    monkeypatch.setattr("shutil.disk_usage", lambda path: mock.Mock(free=420 * 2**30))  # enough for each stage alone
    qwen3_8b = Qwen3Config(intermediate_size=12288, num_hidden_layers=36, num_key_value_heads=8)
    write_model(Path("base"), qwen3_8b)
    monkeypatch.setattr("rlhf_cli.common.wrapping.terminal_width", lambda stream: 80)
    monkeypatch.setattr("rlhf_cli.common.messages.terminal_width", lambda stream: 80)
    capsys.readouterr()
    files = sorted(new_project.rglob("*"))
    assert run_sh("size=gpus8", "stages.sft.model.path=base", "--dry-run") == 0
    output, messages = capsys.readouterr()
    assert sorted(new_project.rglob("*")) == files
    assert len((output + messages).splitlines()) < 100
    assert output.count("the first row to train on") == 2
    assert "evaluation rows" not in messages
    assert "has passed its checks" not in output
    assert "no other problem" not in output
    in_file = details(messages)
    assert in_file.count("on GPUs of 40 GiB") == in_file.count("automatic values") == 4
    rows = re.findall(r"(?m)^(\w+) +\d\d of 80 GiB( without vLLM)? +[\d.]+ GiB +\d+ (?:min|h)", output)
    label = " without vLLM" if has_vllm else ""
    assert rows == [("sft", ""), ("rm", ""), ("ppo", label), ("raft", label)]
    total = float(re.search(r"chain needs\s([\d.]+) GiB", messages)[1])
    assert total == pytest.approx(15.3 + 0.1 + 14.1 + 397, abs=1.5), "SFT's model, the reward models and PPO's peak"
    assert "8,190,735,360" in in_file  # the published number of parameters
    assert output.count("on GPUs of 80 GiB, it fits") == 4
    guide = (ROOT / "docs/guides/eight-gpus.md").read_text(encoding="utf-8")
    documented = re.findall(r"(?m)^\| `\w+` \| ([\d.]+) \| ([\d.]+) \| ([\d.]+) \|$", guide)
    planned = re.findall(r"(?s)one checkpoint +│ ([\d.]+) GiB.*?disk space +│ ([\d.]+) GiB(?: to ([\d.]+))?", in_file)
    assert len(planned) == 4
    for row, (checkpoint, least, most) in zip(documented, planned, strict=True):
        sizes = [float(size) for size in (checkpoint, least, most or least)]
        assert list(map(float, row)) == pytest.approx(sizes, abs=0.5), "docs/guides/eight-gpus.md"


def test_an_evaluation_may_take_its_reward_from_a_stage_that_has_yet_to_run(new_project, monkeypatch):
    monkeypatch.setattr("rlhf_cli.commands.chain.command._plan", lambda arguments: 0)
    command = ["chain", "sft", "rm", "merge-lora", "ppo", "raft", "evaluate", *TINY, "--dry-run"]
    assert main(command) == 0
    assert main([*command, "vars.held_out_prompts=data/none.jsonl"]) == 2
    assert main([*command, "stages.evaluate.reward.run=runs/none"]) == 2
    assert main([*command, "stages.evaluate.reward.run=${stages.raft.run_dir}"]) == 0


def test_a_chain_is_rejected_only_if_its_results_cannot_fit_on_this_node(tmp_path):
    def fits(free, is_here=True):
        use = DiskUse(tmp_path, required=10, peak=Peak(50, 60), result=10, left=30, is_here=is_here)
        with mock.patch("shutil.disk_usage", return_value=mock.Mock(free=free)):
            (total,) = check_total([use] * 3)
        return total.fits

    assert [fits(110), fits(109), fits(30), fits(29, is_here=False)] == [True, False, False, False]
    with pytest.raises(ConfigError, match="run_dir"):
        fits(29)
