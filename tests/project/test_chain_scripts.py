"""The scripts that chain stages: what they run, in which order, with whose overrides; one of them for real."""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from rlhf_cli.cli import main
from rlhf_cli.launch.job import request_problems
from rlhf_cli.store.manifest import read_manifest
from tests.support.pipeline_scripts import NEEDED, SCRIPTS, recorded, write_tool
from tests.support.stage_cases import compose, write_rows
from tests.support.tiny_models import PLAY

SMALL = "model.arch.hidden_size=32 model.arch.num_layers=2 model.arch.num_heads=2 model.tokenizer.vocab_size=300"


def test_the_quickstart_script_passes_everything_on(tmp_path: Path) -> None:
    write_tool(tmp_path / "tools" / "rlhf", '#!/bin/bash\nprintf "%s\\n" "$*" "$RUNS" "$SFT_ARGS" "$RM_ARGS" end')
    variables = {"RUNS": "runs/mine", "SFT_ARGS": "data.path=$HOME/a.jsonl 'data.columns={text: the body}'"}
    _, shown = recorded(tmp_path, "quickstart.sh", "train.seed=7", PATH=f"{tmp_path}/tools:/usr/bin:/bin", **variables)
    command, runs, sft, rm, _ = shown.splitlines()
    assert (command, runs, rm) == ("quickstart train.seed=7", "runs/mine", "")
    assert shlex.split(sft) == [f"data.path={tmp_path}/a.jsonl", "data.columns={text: the body}"]


def test_the_stages_of_a_script_print_no_next_commands():
    program = "from rlhf_cli.reporting.next_commands import shows_next_commands; print(shows_next_commands())"
    script = 'source scripts/chain.sh; run "$@"; "$@"'
    shown = subprocess.check_output(
        ["bash", "-c", script, "-", sys.executable, "-c", program], cwd=SCRIPTS.parent, text=True
    )
    assert shown.splitlines()[1:] == ["False", "True"]


def test_every_script_parses() -> None:
    for script in SCRIPTS.glob("*.sh"):
        assert subprocess.run(["bash", "-n", str(script)], check=False).returncode == 0, script


@pytest.mark.parametrize("script", NEEDED)
def test_every_stage_composes_and_reads_what_an_earlier_one_wrote(script: str, tmp_path: Path) -> None:
    runs, more = "runs/lr=1e-05 [x] {y}", "optim.lr=3e-3 'data.columns={text: body of text}'"
    calls, shown = recorded(tmp_path, script, "train.seed=7", RUNS=runs, SFT_ARGS=more)
    assert "installing" not in shown
    written: list[str] = []
    for stage, *words in calls:
        if stage == "report":
            assert words == [runs, f"out={runs}/report.html"]
            continue
        others = " ".join(word for word in words if not word.startswith("run_dir="))
        assert all(used in written for used in re.findall(rf"{re.escape(runs)}/\w+", others))
        written.append(compose(stage, tuple(words)).values["run_dir"])
        # Arguments of the script go to every training stage, those in a variable to one.
        assert (words[-1] == "train.seed=7") == (stage in ("sft", "rm", "ppo", "raft"))
        assert ("data.columns={text: body of text}" in words) == ("optim.lr=3e-3" in words) == (stage == "sft")
    assert len(set(written)) == len(written) >= 3
    assert [stage for stage, *_ in calls][:2] == ["sft", "rm"]
    if script == "shakespeare.sh":  # ends with the command for people
        rating = compose("annotate", tuple(shlex.split(shown.splitlines()[-1])[2:]))
        assert rating.config.data.path == [f"{runs}/{name}" for name in ("sft", "ppo", "raft")]
    # What is shown can be typed.
    assert [shlex.split(line[7:]) for line in shown.splitlines() if line.startswith("$ rlhf ")] == calls


def test_shakespeare_from_a_pretrained_model_with_another_rl_seed(tmp_path):
    calls, _ = recorded(tmp_path, "shakespeare.sh", "train.seed=7", PRETRAINED="org/base", RL_SEED="2")
    configs = [compose(stage, tuple(words)).config for stage, *words in calls]
    runs = "runs/shakespeare_pretrained"
    assert [config.run_dir for config in configs] == [f"{runs}/{name}" for name in ("sft", "mood", "ppo_2", "raft_2")]
    assert [config.model.path for config in configs] == ["org/base", *[f"{runs}/sft"] * 3]
    assert [config.train.seed for config in configs] == [7, 7, 2, 2]


@pytest.mark.parametrize(
    ("labeller", "old", "weights"),
    [
        ("people", ["old.jsonl"], {"rm_1": 0, "rm_2": 1}),
        ("{type: function, path: f.py, function: f}", [], {None: 1, "rm_1": 0, "rm_2": 0}),
    ],
)
def test_rounds(labeller: str, old: list[str], weights: dict[str | None, int], tmp_path: Path) -> None:
    """Of people who have some comparisons already, and of a reward source in their place."""
    runs = "runs/[x] {y}"
    settings = {"POLICY": "sft", "RUNS": runs, "LABELLER": labeller, "COMPARISONS": "".join(old)}
    (*calls, report), _ = recorded(tmp_path, "iterate.sh", "train.seed=3", **settings, RM_ARGS="optim.lr=1e-4")
    assert report == ["report", runs, f"out={runs}/report.html"]
    labels = "annotate" if labeller == "people" else "score"
    assert [stage for stage, *_ in calls] == [*["generate", labels, "rm", "ppo"] * 2, "evaluate"]
    answers, _, first_rm, first_ppo, again, second, rm, ppo, evaluation = [
        compose(stage, tuple(overrides)).config for stage, *overrides in calls
    ]
    one, two = f"{runs}/round_1", f"{runs}/round_2"
    assert (answers.model.path, again.model.path, second.data.path) == ("sft", f"{one}/ppo", f"{two}/answers")
    assert answers.generate.seed != again.generate.seed
    assert (first_rm.data.path, rm.data.path) == ([f"{one}/labels", *old], [f"{two}/labels", f"{one}/labels", *old])
    assert {(config.model.path, config.train.seed) for config in (first_rm, first_ppo, rm, ppo)} == {("sft", 3)}
    assert ppo.reward.sources[0].path == f"{two}/rm"
    assert (rm.train.epochs, rm.optim.lr, answers.data.limit) == (8, 1e-4, None)
    assert evaluation.evaluate.policies == ["sft", f"{one}/ppo", f"{two}/ppo"]
    assert {source.name: source.weight for source in evaluation.reward.sources} == weights


def test_each_round_labels_new_prompts(tmp_path):
    def generated():
        settings = {"LABELLER": "people", "NUM_PROMPTS": "50", "ROUNDS": "3", "RUNS": "runs"}
        (*calls, _), _ = recorded(tmp_path, "iterate.sh", "resume=redo", **settings)
        assert all("resume=redo" in call for call in calls)
        configs = [compose(stage, tuple(words)).config for stage, *words in calls if stage == "generate"]
        return [(config.data.split, config.data.limit) for config in configs]

    assert generated() == [("train", 50), ("[50:]", 50), ("[100:]", 50)]


def test_the_ranks_of_every_command_shown_divide_every_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of those in the scripts' heads and in docs/topics/clusters.md that start a chain on several ranks."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    pages = [
        path.read_text(encoding="utf-8") for path in (*SCRIPTS.glob("*.sh"), SCRIPTS.parent / "docs/topics/clusters.md")
    ]
    command = r"^(?:#   )?([A-Z.].*?)?(?:sbatch --nodes=(\d) .*)?scripts/(\w+\.sh)([^;\"'\n]*)"
    shown = re.findall(command, re.sub(r"\\\n#? *", "", "\n".join(pages)), re.MULTILINE)
    several = [found for found in shown if found[1] or "RANKS=" in found[0] or "num_processes=" in found[3]]
    assert sorted((script, nodes) for _, nodes, script, _ in several) == [
        ("hh_rlhf_llama_7b.sh", "1"), ("hh_rlhf_llama_7b.sh", "2"), ("hh_small.sh", ""), ("instructgpt.sh", "2"),
        ("shakespeare.sh", ""),
    ]  # fmt: skip
    for given, nodes, script, words in several:
        variables = dict(re.findall(r"([A-Z]+)=(\S+)", given))
        calls, _ = recorded(tmp_path, script, *words.split(), **variables)
        # What sbatch sets for its options, which tests/project/test_docs.py looks at.
        allocation = {"JOB_ID": "7", "NNODES": nodes, "GPUS_ON_NODE": "8", "CPUS_ON_NODE": "96"}
        slurm = {f"SLURM_{name}": value for name, value in allocation.items() if nodes}
        for stage, *overrides in calls:
            config = compose(stage, tuple(overrides)).config
            if "RANKS" in variables and stage != "merge-lora":
                assert config.launch.num_processes == int(variables["RANKS"])
            with mock.patch.dict(os.environ, slurm):
                problems = request_problems(config, weights_needed=False)
            wrong = [problem for problem in problems if "batch" in problem.key]
            assert wrong == [], f"{script} {words}: rlhf {stage} {overrides}"


def test_an_old_bash_is_told_at_once(tmp_path: Path) -> None:
    """BASH_VERSINFO cannot be set, so the text asks another array."""
    text = (SCRIPTS / "chain.sh").read_text().replace("BASH_VERSINFO", "VERSION")

    def under(version: str) -> subprocess.CompletedProcess[str]:
        words = ["bash", "-c", f"VERSION=({version})\n{text}\necho on"]
        return subprocess.run(words, capture_output=True, text=True, check=False)

    assert under("4 4").stdout == under("5 0").stdout == "on\n"
    old = under("4 3")
    assert (old.returncode, old.stdout) == (2, "")
    assert old.stderr.startswith("error: bash 4.4 or newer is needed")


# A python that makes environments at once, and has no torch.
PYTHON = """#!/bin/bash
case "$1 $2" in
    "-c import torch") exit 1 ;;
    "-m venv")
        target="${@: -1}"
        [[ " $* " != *" --clear "* ]] || rm -rf "$target"
        mkdir -p "$target/bin"
        cp "$0" "$target/bin/python"
        [[ -z "${INTERRUPTED:-}" ]] || exit 1
        echo "VIRTUAL_ENV=$target PATH=$target/bin:\\$PATH" > "$target/bin/activate" ;;
esac
"""


def test_an_interrupted_environment_is_made_anew(tmp_path: Path) -> None:
    write_tool(tmp_path / "bin" / "python3", PYTHON)
    write_tool(tmp_path / "scripts" / "setup.sh", (SCRIPTS / "setup.sh").read_text())
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "scripts" / "tested-versions.txt").touch()

    def setup(**env: str) -> subprocess.CompletedProcess[str]:
        words = ["bash", "-euc", "source scripts/setup.sh; setup; command -v python"]
        path = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin"}
        return subprocess.run(words, cwd=tmp_path, env=path | env, capture_output=True, text=True, check=False)

    assert setup(INTERRUPTED="yes").returncode == 1
    assert (tmp_path / ".venv" / "bin" / "python").exists()
    (tmp_path / ".venv" / "half").touch()
    done = setup()
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, f"{tmp_path}/.venv/bin/python"), done.stderr
    assert not (tmp_path / ".venv" / "half").exists()
    again = setup()
    assert again.stdout == f"{tmp_path}/.venv/bin/python\n", "the second time it does nothing"


def test_what_is_asked_for_is_run_and_nothing_after_a_failure(tmp_path: Path) -> None:
    stages = lambda **more: [call[0] for call in recorded(tmp_path, "hh_rlhf_llama_7b.sh", **more)[0]]
    assert stages() == ["sft", "rm", "merge-lora", "raft", "ppo", "merge-lora"]
    assert stages(ALIGN="raft") == ["sft", "rm", "merge-lora", "raft"]
    assert stages(ALIGN="ppo") == ["sft", "rm", "ppo", "merge-lora"]
    # Ctrl-C on the page for people ends the chain there.
    options = {"LABELLER": "people", "FAIL_STAGE": "annotate", "FAIL_CODE": "130"}
    assert [call[0] for call in recorded(tmp_path, "iterate.sh", code=130, **options)[0]] == ["generate", "annotate"]
    calls, shown = recorded(tmp_path, "hh_small.sh", code=1, DATA="")
    assert calls == []
    assert "DATA=pairs.jsonl" in shown


@pytest.mark.usefixtures("forked_rank")
@pytest.mark.exhaustive
def test_the_shakespeare_chain_for_real_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    Path("plays.txt").write_text(" ".join(random.Random(0).choices(PLAY.split(" "), k=3000)), encoding="utf-8")
    write_rows(Path("labels.jsonl"), ({"text": f"speak {i}!", "label": ["happy", "sad"][i % 2]} for i in range(40)))
    calls, _ = recorded(
        tmp_path, "shakespeare.sh", "logging.tensorboard=false", "logging.progress=none", PLAYS="plays.txt",
        LABELS="labels.jsonl", RUNS="runs/it", ALIGN="raft", RM_ARGS="train.max_steps=2",
        SFT_ARGS=f"train.max_steps=2 generation.num_prompts=0 'generation.prompts=[]' {SMALL}",
        RAFT_ARGS="raft.num_iterations=1 raft.batch_size=16 eval.num_prompts=4",
    )  # fmt: skip
    assert [main(call) for call in calls * 2] == [0] * 6
    assert capfd.readouterr().err.count("finished already") == 3
    manifests = [read_manifest(Path("runs/it", name)) for name in ("sft", "mood", "raft")]
    assert [manifest["status"] for manifest in manifests] == ["complete"] * 3
    assert [parent["role"] for parent in manifests[-1]["parents"]] == ["policy", "reward"]
