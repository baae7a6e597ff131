"""The YAML files and the script of docs/guides/configs.md, and the commands of update.md, do what they describe."""

import re
import shlex
import subprocess
from pathlib import Path

import numpy as np
import pytest

from rlhf_cli import cli
from rlhf_cli.common.files import read_object, read_yaml, whole_rows, write_rows
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.configs_guide import write_guide_files
from tests.support.tiny_models import tiny_tokenizer, write_chat_model

SIZES = {
    "sft": "train: {max_steps: 1}\ngeneration: {num_prompts: 0}",
    "rm": "train: {max_steps: 1}",
    "ppo": "ppo: {num_iterations: 1, rollout_batch_size: 8, missing_eos: none}\ngeneration: {max_new_tokens: 4}",
    "raft": "raft: {num_iterations: 1, batch_size: 8, missing_eos: none}\ngeneration: {max_new_tokens: 4}",
}


def run_lines(text):
    for line in text.replace("\\\n", "").splitlines():
        if line == "bash -e train.sh":
            run_script()
        elif line.startswith("rlhf "):
            assert cli.main(shlex.split(line)[1:]) == 0, line
        else:
            subprocess.run(["bash", "-c", line], check=True)


def run_script():
    run_lines(Path("train.sh").read_text())


def demos(numbers, response="yes"):
    return [{"prompt": f"say {number}", "response": response} for number in numbers]


@pytest.fixture
def project(tmp_path, monkeypatch, quick_rank):
    monkeypatch.chdir(tmp_path)
    write_guide_files(tmp_path)
    for stage, sizes in SIZES.items():
        with Path(f"{stage}.yaml").open("a") as file:
            file.write(sizes)
    write_chat_model(Path(read_yaml(Path("sft.yaml"))["model"]["path"]), tiny_tokenizer())  # hides the Hub's model
    prompts = [{"prompt": f"say {letter}"} for letter in "abcdefghijklmnop"]
    write_rows(Path("prompts.jsonl"), prompts)
    write_rows(Path("demos.jsonl"), demos(range(60)))
    write_rows(Path("pairs.jsonl"), [row | {"chosen": "yes", "rejected": "no"} for row in prompts])


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_the_script_trains_five_stages_as_their_files_say(capfd):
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


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_a_model_is_updated_twice_and_compared_with_its_releases():
    commands = "".join(re.findall(r"(?ms)^```bash\n(.*?)^```$", (ROOT / "docs/guides/update.md").read_text("utf-8")))
    commands = commands.replace("rlhf evaluate", "rlhf evaluate generation.max_new_tokens=8 generation.temperature=0")
    write_rows(Path("test_prompts.jsonl"), [{"prompt": f"ask {letter}"} for letter in "abcd"])
    Path("train.sh").write_text(Path("train.sh").read_text().partition("rlhf raft")[0])
    Path("sft.yaml").write_text(Path("sft.yaml").read_text() + "\noptim: {lr: 0.05}")
    run_script()
    responses = {}
    for week in (1, 2):
        write_rows(Path("new_demos.jsonl"), demos(range(100 * week, 100 * week + 20), "AB"[week - 1] * 20))
        run_lines(commands.replace("v1", f"v{week}"))
        earlier = np.concatenate([np.load(file) for file in Path(f"runs/.replaced/sft.{week}").glob("*_rows.npy")])
        assert len(np.setdiff1d(np.load("runs/sft/eval_rows.npy"), earlier)) in range(1, 10), "of 20 new rows"
        rows = whole_rows(Path(f"runs/against_v{week}/responses.jsonl"), "")
        responses[week] = [[row["response"] for row in rows[number::2]] for number in (0, 1)]
        assert not Outdated().reasons(Path(f"runs/against_v{week}").resolve())
    assert responses[2][0] == responses[1][1], "the second release is the first update"
    assert responses[2][0] != responses[2][1]
