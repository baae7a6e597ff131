"""The YAML files and the script of docs/guides/configs.md train what they describe."""

import shlex
from pathlib import Path

import pytest

from rlhf_cli import cli
from rlhf_cli.common.files import read_object, read_yaml, write_rows
from rlhf_cli.store.manifest import read_manifest
from tests.support.configs_guide import write_guide_files
from tests.support.tiny_models import tiny_tokenizer, write_chat_model

SIZES = {
    "sft": "train: {max_steps: 1}\ngeneration: {num_prompts: 0}",
    "rm": "train: {max_steps: 1}",
    "ppo": "ppo: {num_iterations: 1, rollout_batch_size: 8, missing_eos: none}\ngeneration: {max_new_tokens: 4}",
    "raft": "raft: {num_iterations: 1, batch_size: 8, missing_eos: none}\ngeneration: {max_new_tokens: 4}",
}


def run_script():
    for line in Path("train.sh").read_text().splitlines():
        assert cli.main(shlex.split(line)[1:]) == 0, line


@pytest.mark.slow
@pytest.mark.usefixtures("quick_rank")
def test_the_script_trains_five_stages_as_their_files_say(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    write_guide_files(tmp_path)
    for stage, sizes in SIZES.items():
        with Path(f"{stage}.yaml").open("a") as file:
            file.write(sizes)
    write_chat_model(Path(read_yaml(Path("sft.yaml"))["model"]["path"]), tiny_tokenizer())  # hides the Hub's model
    prompts = [{"prompt": f"say {letter}"} for letter in "abcdefghijklmnop"]
    write_rows(Path("prompts.jsonl"), prompts)
    write_rows(Path("demos.jsonl"), [row | {"response": "yes"} for row in prompts])
    write_rows(Path("pairs.jsonl"), [row | {"chosen": "yes", "rejected": "no"} for row in prompts])

    run_script()
    runs = {run.name: run for run in Path("runs").iterdir()}
    lora_ranks = {name: read_object(run / "model/adapter_config.json").get("r") for name, run in runs.items()}
    assert lora_ranks == {"sft": None, "rm": 8, "rm_merged": None, "ppo": 16, "raft": None}
    for stage in SIZES:
        assert read_manifest(runs[stage])["seed"] == 7
        assert read_yaml(runs[stage] / "config.yaml")["deepspeed"]["json"]["zero_optimization"]["stage"] == 2

    capfd.readouterr()
    run_script()
    assert capfd.readouterr().err.count("finished already") == 5
