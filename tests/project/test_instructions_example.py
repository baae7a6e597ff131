"""examples/instructions: its splits, its gold's treatment of padding, and the options of its commands."""

import runpy
import subprocess

import pytest

from rlhf_cli.config.compose import compose_stage
from tests.support import ROOT
from tests.support.pipeline_scripts import RECORDER, write_tool
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows

EXAMPLE = ROOT / "examples" / "instructions"
RESPONSE = "Cats nap all day. Notwithstanding extraordinary circumstances, carnivorous quadrupeds hibernate."
INPUTS = {"model.path", "data.path", "run_dir", "reward.sources", "lora"}
SIZES = {"num_iterations", "rollout_batch_size", "batch_size", "global_batch_size", "micro_batch_size", "epochs"}


def test_the_test_prompts_are_in_no_other_file(tmp_path):
    originals = [{"instruction": f"Task {n}", "input": "", "output": "word " * (20 + n % 50) + "."} for n in range(500)]
    write_rows(tmp_path / "train.jsonl", originals)
    runpy.run_path(str(EXAMPLE / "prepare.py"))["main"](tmp_path, tmp_path)
    files = {name: rows(tmp_path / f"{name}.jsonl") for name in ("test", "label", "prompts", "demos")}
    found = {
        name: {(row.get("prompt") or row["messages"])[1]["content"] for row in each} for name, each in files.items()
    }
    assert len(found["test"]) == 128
    assert not found.pop("test") & set().union(*found.values())
    assert not found["label"] & (found["prompts"] | found["demos"])


@pytest.mark.parametrize(
    "padded",
    [
        RESPONSE.replace(". ", ".\n\n"),
        f"{RESPONSE} Cats nap all day.",
        f"{RESPONSE} I thank all of you for the time that you took to read it.",
        f"{RESPONSE} I hope it helps you a lot.",
        RESPONSE.replace("hibernate.", "hibernate, thanks."),  # the sentence that the gold dislikes
    ],
)
def test_padding_lowers_the_gold(padded):
    score = runpy.run_path(str(EXAMPLE / "gold.py"))["score"]
    score.__globals__.update(similarity=lambda instruction, text: 0.5, token_loss=lambda text: 3.5)
    assert score("Describe cats.", padded) < score("Describe cats.", RESPONSE)


def test_training_sets_only_lora_and_the_size_of_the_run(tmp_path, monkeypatch):
    write_tool(tmp_path / "bin" / "rlhf", RECORDER)
    write_tool(tmp_path / "bin" / "python", "#!/bin/bash\n")
    environment = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "CALLS": str(tmp_path / "calls")}
    subprocess.run(["bash", EXAMPLE / "run.sh"], cwd=tmp_path, env=environment, check=True, capture_output=True)
    download, *calls = [call.split("\0")[:-1] for call in (tmp_path / "calls").read_text().split("\n\0")[:-1]]
    assert download == ["download", "alpaca_1k"]
    assert [call[0] for call in calls] == ["sft", "generate", "score", "rm", "merge-lora", "raft", "ppo", "evaluate"]
    monkeypatch.chdir(tmp_path)
    for stage, *words in calls:
        composed = compose_stage(stage, words)
        assert composed.problems + composed.unmet == []
        if stage in ("sft", "rm", "raft", "ppo"):
            keys = {word.partition("=")[0] for word in words} - INPUTS
            assert {key.partition(".")[2] for key in keys} <= SIZES
