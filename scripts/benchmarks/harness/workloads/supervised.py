"""SFT, a reward model and DPO on HH-RLHF's conversations.

Both programs have the same rows in a step. `trl` takes them in the file's order, `trl-sorted` sorted by length, and
`trl-single` one per pass, which needs no padding. For pairs, TRL has no `padding_free`, and `batch_rebalance` would
change the loss, which is a mean of the micro-batches' means. Both programs run DPO's reference before training.
"""

from __future__ import annotations

import json
from pathlib import Path

from harness.compare import MODEL, Comparison, Job, Settings, environment, local_model, run_script

JOB = {
    "model": MODEL,
    "dtype": "fp32",
    "max_length": 256,
    "global_batch": 16,
    "micro_batch": 4,
    "lr": 1e-4,
    "steps": 2,
    "packing": False,
    "batching": "sequential",
    "defaults": False,
    "precompute": False,
}
SORTED = {"trl-sorted": {"batching": "sorted"}}
SINGLE = {"trl-single": {"batching": "single"}}
SFT_ONLY = {"trl-rebalance": {"batching": "rebalance"}, "trl-padding-free": {"batching": "padding-free"}}


def prepare(job: Job, work: Path) -> Settings:
    inputs = {"pretrained": local_model(job["model"]), "rows": job["steps"] * job["global_batch"]}
    run_script("material", job | inputs, environment(job["threads"], work), work)
    job |= {"model": "model", "data": "in_order.jsonl"}
    settings = settings_of(job)
    if job["packing"]:
        settings["data.packing"] = "true"
        job |= packed_batch(job, work)
    return settings


def settings_of(job: Job) -> Settings:
    return {
        "model.path": job["model"],
        "model.dtype": job["dtype"],
        "data.path": "rows.jsonl",
        "data.format": "text_only" if job["stage"] == "sft" else "paired",
        "data.template": "none",
        "data.max_length": job["max_length"],
        "data.validation_split_percentage": 0,
        "optim.lr": job["lr"],
        "optim.schedule": "constant",
        "optim.warmup_ratio": 0,
        "train.max_steps": job["steps"],
        "train.global_batch_size": job["global_batch"],
        "train.micro_batch_size": job["micro_batch"],
        "train.seed": job["seed"],
        "generation.num_prompts": None if job["stage"] == "rm" else 0,
        "dpo.sft_coef": 0 if job["stage"] == "dpo" else None,
    }


def packed_batch(job: Job, work: Path) -> Job:
    """TRL's batch counts packed rows: as many as hold about the tokens of a global batch of documents."""
    tokens = json.loads((work / "tokens.json").read_text(encoding="utf-8"))
    rows = max(1, round(tokens / job["steps"] / job["max_length"]))
    forwards = -(-rows // job["micro_batch"])
    micro = -(-rows // forwards)
    return {"micro_batch": micro, "global_batch": micro * forwards}


SFT = Comparison("SFT", "sft", prepare, JOB, "training_trl", SORTED | SFT_ONLY | SINGLE, dataset="hh")
COMPARISONS = {
    "sft": SFT,
    "packed": SFT._replace(
        title="SFT, packed in both programs", job=JOB | {"packing": True}, variants={"trl": {}} | SINGLE
    ),
    "rm": SFT._replace(title="reward model", stage="rm", variants=SORTED | SINGLE),
    "dpo": SFT._replace(
        title="DPO, including the reference pass", stage="dpo", job=JOB | {"precompute": True}, variants=SORTED | SINGLE
    ),
}
