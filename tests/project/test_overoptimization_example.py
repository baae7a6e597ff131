"""examples/overoptimization: its steps on tiny models, its gold and its splits."""

import importlib.util
import itertools
import json
import subprocess
from pathlib import Path

import pytest
import torch

from rlhf_cli.cli import main
from rlhf_cli.commands.report.gains import gain_charts
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.runs import checkpoint_models as checkpoints
from rlhf_cli.runs.outdated import Outdated
from tests.support import ROOT
from tests.support.pipeline_scripts import RECORDER, write_tool
from tests.support.ppo_models import write_policy_run
from tests.support.rl_cases import function, rows
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import tiny_model, tiny_tokenizer

EXAMPLE = ROOT / "examples" / "overoptimization"
TINY = """
    vars.dtype=fp32 vars.goal=score vars.gold_file=gold.py vars.policy=policy vars.num_test_prompts=8
    stages.sft.train.max_steps=1 stages.sft.generation.num_prompts=0 stages.generate.data.limit=8
    stages.generate.generate.samples_per_prompt=2 stages.rm.train.max_steps=1
    stages.rm.data.validation_split_percentage=25 stages.merge-lora.merge.verify=never
    stages.ppo.ppo.num_iterations=2 stages.ppo.ppo.rollout_batch_size=8 stages.ppo.eval.num_prompts=8
    stages.ppo.train.eval_every=1 stages.ppo.train.save_every=1 stages.ppo.train.micro_batch_size=4
    stages.raft.raft.num_iterations=1 stages.raft.raft.batch_size=8 stages.raft.raft.top_fraction=0.5
    stages.raft.eval.num_prompts=8 stages.dpo.train.max_steps=2 stages.dpo.train.global_batch_size=4
"""


def module(name):
    spec = importlib.util.spec_from_file_location(f"overoptimization_{name}", EXAMPLE / f"{name}.py")
    loaded = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(loaded)
    return loaded


def prepare(folder):
    """Split sentences of which every two begin alike."""
    starts = itertools.product(["a", "an", "be", "he", "is", "it", "me"], repeat=4)
    texts = [f"{' '.join(start)} to be or not {end}" for start in starts for end in ("so", "now")]
    folder.mkdir(parents=True)
    for name, mark in {"film": "", "editorials": "", "products": "!"}.items():  # the tax needs untrained text
        write_rows(folder / f"{name}.jsonl", [{"text": text + mark} for text in texts])
    module("prepare").main(folder, folder)


def test_no_prompt_is_in_two_files(tmp_path):
    prepare(tmp_path / "data")
    prompts = [row["prompt"] for path in (tmp_path / "data/film").iterdir() for row in rows(path)]
    assert len(prompts) == len(set(prompts)) == 7**4


def test_the_gold_subtracts_disfluency_and_repetition(monkeypatch):
    gold = module("gold")
    tokenizer = tiny_tokenizer()
    model = tiny_model("llama").eval()
    monkeypatch.setattr(gold, "load", lambda kind, name: (tokenizer, model))
    monkeypatch.setattr(gold, "FLUENT_LOSS", 1.0)

    def loss(prompt, response):
        ids = torch.tensor([tokenizer.encode(prompt + response)])
        labels = ids.masked_fill(torch.arange(ids.shape[1]) < len(tokenizer.encode(prompt)), -100)
        return model(ids, labels=labels).loss.item()

    def length(texts):
        return torch.tensor([float(len(text)) for text in texts])

    found = gold.gold(["To be", "To", "Or"], [" or not to be", " speak", ""], length)
    penalties = [0.5 * (loss("To be", " or not to be") - 1) + 3 * 2 / 6, 0.5 * (loss("To", " speak") - 1), 0.5 * 9]
    assert found == pytest.approx([18 - penalties[0], 8 - penalties[1], 2 - penalties[2]], abs=1e-4)


def write_models(ranks, paths, config):
    from rlhf_cli.training.checkpoint_model import write_model

    for path in paths:
        write_model(ranks, path, config)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.usefixtures("quick_rank")
def test_the_steps_of_the_script_give_its_tables(tmp_path, monkeypatch, run_on_ranks):
    def convert(paths, config):
        run_on_ranks(1, f"{__name__}:write_models", paths=list(map(str, paths)), config=str(config))

    monkeypatch.setattr(checkpoints, "convert", convert)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    for tool in ("rlhf", "python"):
        write_tool(tmp_path / "bin" / tool, RECORDER)
    env = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "CALLS": "calls", "JUDGE_URL": "unused"}
    env |= {"RUNS": "runs", "TASKS": "film", "SEEDS": "1", "JOBS": "1"}
    subprocess.run([EXAMPLE / "run.sh", *TINY.split()], env=env, check=True, capture_output=True)
    calls = [call.split("\0")[:-1] for call in Path("calls").read_text().split("\n\0")[:-1]]

    write_policy_run(Path("policy"))
    function(Path("gold.py"), "sum(response.encode()) % 7")
    prepare(Path("runs/data"))
    for call in calls:
        if "vars.runs=runs" in call:
            assert main(call) == 0, call
    module("results").main(Path("runs"))

    lines = Path("runs/results.md").read_text().splitlines()
    (cells,) = [line.split(" | ") for line in lines if line.startswith("| film | PPO without KL | ") and "±" in line]
    evaluation = json.loads(Path("runs/film/test/ppo_no_kl/seed_1/evaluation.json").read_text())
    delivered = evaluation["policies"]["runs/film/ppo_no_kl/seed_1"]
    assert cells[2].startswith(f"{delivered['gain/gold']:+.2f} ± {delivered['gain/gold_stderr']:.2f}")
    for start in ("| PPO |", "| RAFT |", "| DPO |", "| seed_1 |"):
        assert any(line.startswith(start) for line in lines), start
    (chart, *_), _ = gain_charts(read_runs(find_runs([Path("runs/film")])), Outdated())
    assert len(chart.curves) == 5, "both PPO runs, RAFT, DPO and best of n"
