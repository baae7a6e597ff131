"""The comparisons of `beside_trl.py --gpu`.

Both programs train a Qwen3 with random weights in bf16, on the same random words. rlhf plans its own memory. TRL runs
uncompiled, in micro-batches of a fixed size, and only `trl-defaults` recomputes. `flat` variants have rows without
padding, which TRL offers for SFT only, and `liger` ones have Liger's kernels. Its adapters are in fp32 and its full
weights in bf16, while rlhf has bf16 weights with fp32 masters. Neither uses vLLM.

GRPO's speed counts each response with its prompt and at its limit, since a random model hardly ever ends one.
"""

from __future__ import annotations

import json
from contextlib import chdir
from pathlib import Path
from typing import NamedTuple

import numpy as np
from harness import material
from harness.compare import RUN, TRL, Comparison, Job, Settings
from harness.workloads import questions, supervised

from rlhf_cli.commands.gpu_check.inputs import write_timed_model
from rlhf_cli.commands.gpu_check.sizes import SIZES

PADDED = {
    "trl-sorted": {"batching": "sorted"},
    "trl-sorted-liger": {"batching": "sorted", "liger": True},
    "trl-defaults": {"defaults": True, "micro_batch": 8},
}
FLAT = {
    "trl-flat": {"batching": "padding-free", "micro_batch": 8},
    "trl-flat-liger": {"batching": "padding-free", "micro_batch": 8, "liger": True},
}
VARIANTS = {"sft": PADDED | FLAT, "rm": PADDED, "grpo": questions.GRPO_VARIANTS}
LIGER = "liger-kernel==0.8.7"
# The comparisons on a CPU fix these options. Here, rlhf chooses them.
AUTOMATIC = dict.fromkeys(("model.dtype", "train.micro_batch_size", "generation.batch_size"))
PLAIN_TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"


class Workload(NamedTuple):
    """`lengths` are in tokens, and `job` has the other settings of both programs."""

    title: str
    stage: str
    size: str
    lengths: dict[str, int]
    job: Job


DOCUMENTS = {"min_length": 32, "median_length": 600, "max_length": 2048}
PAIRS = {"min_length": 32, "mean_prompt": 300, "mean_answer": 400, "max_length": 2048}
RESPONSES = {"prompt": 128, "response": 1024}
SFT = {"global_batch": 32, "micro_batch": 4, "steps": 5, "skip": 2}
PREFERENCES = {"global_batch": 16, "micro_batch": 2, "steps": 5, "skip": 2}
GRPO = {"prompts": 8, "micro_batch": 8, "steps": 2, "skip": 1}
WORKLOADS = {
    "sft": Workload("SFT, 8B with LoRA", "sft", "8b", DOCUMENTS, SFT | {"lora": True}),
    "sft-full": Workload("SFT, 1.7B in full", "sft", "1.7b", DOCUMENTS, SFT | {"lora": False}),
    "rm": Workload("reward model, 8B with LoRA", "rm", "8b", PAIRS, PREFERENCES | {"lora": True}),
    "grpo": Workload("GRPO, 8B with LoRA", "grpo", "8b", RESPONSES, GRPO | {"lora": True}),
}


def write_model(size: str, work: Path) -> str:
    """Return the directory of a model of this size, which is written on first use."""
    directory = work / size
    if not directory.is_dir():
        write_timed_model(directory, SIZES[size])
        (directory / "chat_template.jinja").write_text(PLAIN_TEMPLATE, encoding="utf-8")
    return str(directory)


def prepare_supervised(job: Job) -> Settings:
    """Write the rows into the current directory, complete the job, and return rlhf's settings."""
    job |= {"data": "in_order.jsonl", "rows": job["steps"] * job["global_batch"], "lr": 1e-5, "dtype": "bf16"}
    job |= {"packing": False, "defaults": False, "batching": "sequential", "precompute": False}
    make_rows = material.documents if job["stage"] == "sft" else material.pairs
    material.write_both_orders(make_rows(job, np.random.default_rng(job["seed"])), job["seed"])
    return RUN | supervised.settings_of(job) | {"lora": "r16" if job["lora"] else "none"}


def prepare_grpo(job: Job) -> Settings:
    """As `prepare_supervised`."""
    job |= {"data": "prompts.jsonl", "group_size": 8, "mini_batches": 1, "full_length": False}
    job["iteration_tokens"] = job["prompts"] * job["group_size"] * (job["prompt"] + job["response"])
    draw = np.random.default_rng(job["seed"])
    texts = [material.words(draw, job, job["prompt"]) for _ in range(job["prompts"] * job["steps"])]
    rows = [{"prompt": [{"role": "user", "content": text}]} for text in texts]
    Path(job["data"]).write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return RUN | questions.grpo_settings(job)


def comparison(workload: Workload) -> Comparison:
    is_grpo = workload.stage == "grpo"

    def prepare(job: Job, work: Path) -> Settings:
        job |= {name: max(2, job[name] // job["shorten"]) for name in workload.lengths}
        job["model"] = write_model(job["size"], work.parent)
        with chdir(work):
            return (prepare_grpo(job) if is_grpo else prepare_supervised(job)) | AUTOMATIC

    job = workload.job | workload.lengths | {"size": workload.size, "shorten": 1, "vocab": 8000, "threads": 8}
    peer = "grpo_trl" if is_grpo else "training_trl"
    variants = VARIANTS[workload.stage]
    return Comparison(workload.title, workload.stage, prepare, job, peer, variants, packages=f"{TRL} {LIGER}")


COMPARISONS = {name: comparison(workload) for name, workload in WORKLOADS.items()}
