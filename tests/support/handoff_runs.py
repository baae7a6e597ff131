"""Runs of every stage that leave the models of `handoff_models` unchanged."""

import io
import json

import torch

from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward import open_reward
from rlhf_cli.stages import merge_lora
from rlhf_cli.stages.export import stage as export
from rlhf_cli.store.manifest import read_manifest
from tests.support.stage_cases import compose, write_rows

ROWS = [("speak", "we are all", "no"), ("hear me", "ay", "rather die"), ("tell", "crowns", "go"), ("why", "so", "all")]
EXCHANGES = [(prompt, response) for prompt, *responses in ROWS for response in responses]
FROZEN = "optim.lr=1e-30"  # the rate must be positive
SUPERVISED = f"{FROZEN} train.max_steps=1 train.global_batch_size=4 data.max_length=64"
SAMPLING = "data.max_prompt_length=16 generation.max_new_tokens=6"
PPO = f"{FROZEN} {SAMPLING} ppo.critic_lr=1e-30 ppo.rollout_batch_size=8 ppo.num_mini_batches=1 ppo.ppo_epochs=1"
OPTIONS = {
    "sft": f"{SUPERVISED} generation.num_prompts=0",
    "dpo": f"{SUPERVISED} generation.num_prompts=0",
    "kto": f"{SUPERVISED} generation.num_prompts=0",
    "rm": f"{SUPERVISED} rm.calibrate=false rm.head=random",
    "ppo": f"{PPO} ppo.num_iterations=1",
    "raft": f"{FROZEN} {SAMPLING} raft.num_iterations=1 raft.batch_size=8 raft.top_fraction=0.5",
    "distill": f"{FROZEN} {SAMPLING} distill.num_iterations=1 distill.batch_size=4",
    "evaluate": SAMPLING,
    "score": "",
}


class Project:
    """Runs in one folder, on the data of ROWS."""

    def __init__(self, folder, run_on_ranks):
        self.folder = folder
        self.run_on_ranks = run_on_ranks
        write_rows(folder / "sft.jsonl", [{"prompt": prompt, "response": chosen} for prompt, chosen, _ in ROWS])
        write_rows(folder / "score.jsonl", [{"prompt": prompt, "response": response} for prompt, response in EXCHANGES])
        write_rows(folder / "pairs.jsonl", [dict(zip(("prompt", "chosen", "rejected"), r, strict=True)) for r in ROWS])

    def run(self, stage, *words, name=None, ranks=1, function="tests.support.family_runs:run_words"):
        data = self.folder / (f"{stage}.jsonl" if stage in ("sft", "score") else "pairs.jsonl")
        usual = [*OPTIONS[stage].split(), f"data.path={data}", *[f"data.eval_path={data}"] * (stage == "rm")]
        words = list({word.partition("=")[0]: word for word in (*usual, *words)}.values())
        run_dir = self.folder / (name or stage)
        self.run_on_ranks(ranks, function, stage=stage, run_dir=str(run_dir), words=words)
        return run_dir

    def convert(self, stage, name, *words):
        run_dir = self.folder / name
        run_dir.mkdir()
        process = RankProcess(0, 1, io.StringIO(), StopListener(run_dir, 0))
        (export if stage == "export" else merge_lora).run(compose(stage, words).config, run_dir, process)
        return run_dir


def rows_in(run_dir, pattern):
    rows = [json.loads(line) for file in run_dir.glob(pattern) for line in file.read_text().splitlines()]
    assert rows
    return rows


def source_scores(path):
    prompts, responses = map(list, zip(*EXCHANGES, strict=True))
    return open_reward(path, device="cpu").score(prompts, responses)


def pair_loss(scores):
    return -torch.nn.functional.logsigmoid(torch.tensor(scores[::2]) - torch.tensor(scores[1::2])).mean().item()


def initial_scores(run_dir):
    rows = rows_in(run_dir, "evaluation/scores_00000000.jsonl")
    return [row[side] for row in rows for side in ("chosen_score", "rejected_score")]


def eval_losses(run_dir):
    return {line["step"]: line["eval_loss"] for line in read_metrics(run_dir) if "eval_loss" in line}


def notices_of(run_dir, code):
    return [notice["message"] for notice in read_manifest(run_dir).get("alarms") or [] if notice["name"] == code]
