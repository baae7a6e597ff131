"""GRPO and distillation on GSM8K's questions, timed by CPU seconds on one thread.

Both programs sample at temperature 1 and train on each response once. GRPO has no KL penalty, and its reward differs
within every group, so no response can be skipped. `trl-continuous` generates with transformers' continuous batching.
Distillation samples one response per prompt, and minimizes the reverse KL over the whole vocabulary.
"""

from __future__ import annotations

import json
from pathlib import Path

from harness.compare import HARNESS, MODEL, Comparison, Job, Settings, local_model
from rlhf_cli.common.files import write_rows

# Characters of a question. Nearly equal lengths make the programs' different orders of prompts irrelevant.
QUESTION_LENGTHS = range(235, 251)
NUM_QUESTIONS = 16
JOB = {"model": MODEL, "lora": False, "response": 48, "micro_batch": 8, "threads": 1, "cpu_time": True}
GRPO_JOB = JOB | {"prompts": 2, "group_size": 8, "mini_batches": 1, "full_length": False, "steps": 2}
DISTILL_JOB = JOB | {"prompts": 8, "teacher": "HuggingFaceTB/SmolLM2-360M-Instruct", "steps": 3}
GRPO_VARIANTS = {"trl": {}, "trl-continuous": {"continuous": True}}


def write_inputs(job: Job, work: Path) -> None:
    rows = [json.loads(line) for line in Path(job["dataset"]).read_bytes().splitlines()]
    questions = [row["question"] for row in rows if len(row["question"]) in QUESTION_LENGTHS][:NUM_QUESTIONS]
    if len(questions) < job["prompts"]:
        raise SystemExit(f"--gsm8k: {job['dataset']} has only {len(questions)} questions of 235 to 250 characters")
    job |= {"model": local_model(job["model"]), "data": "prompts.jsonl"}
    write_rows(work / job["data"], [{"prompt": [{"role": "user", "content": question}]} for question in questions])


def shared_settings(job: Job) -> Settings:
    return {
        "model.path": job["model"],
        "model.dtype": "fp32",
        "lora": "r16" if job["lora"] else None,
        "data.path": job["data"],
        "data.max_prompt_length": 384,
        "generation.max_new_tokens": job["response"],
        "generation.engine": "own",
        "train.micro_batch_size": job["micro_batch"],
        "optim.lr": 1e-6,
    }


def grpo_settings(job: Job) -> Settings:
    num_responses = job["prompts"] * job["group_size"]
    return shared_settings(job) | {
        "data.validation_split_percentage": 0,
        "reward.sources": f"[{{type: function, path: {HARNESS / 'grpo_reward.py'}, function: score}}]",
        "generation.min_new_tokens": job["response"] if job["full_length"] else None,
        "generation.temperature": 1,
        "generation.batch_size": num_responses,
        "ppo.lag": 0,
        "ppo.num_iterations": job["steps"],
        "ppo.rollout_batch_size": num_responses,
        "ppo.num_mini_batches": job["mini_batches"],
    }


def prepare_grpo(job: Job, work: Path) -> Settings:
    write_inputs(job, work)
    return grpo_settings(job)


def prepare_distill(job: Job, work: Path) -> Settings:
    write_inputs(job, work)
    job["teacher"] = local_model(job["teacher"])
    return shared_settings(job) | {
        "distill.teacher": job["teacher"],
        "distill.num_iterations": job["steps"],
        "distill.batch_size": job["prompts"],
    }


def grpo(title: str, job: Job) -> Comparison:
    return Comparison(title, "grpo", prepare_grpo, GRPO_JOB | job, "grpo_trl", GRPO_VARIANTS, "gsm8k")


COMPARISONS = {
    "grpo": grpo("GRPO, responses of up to 48 tokens", {}),
    "grpo-long": grpo("GRPO, responses of 192 tokens", {"prompts": 1, "response": 192, "full_length": True}),
    "distill": Comparison("distillation", "distill", prepare_distill, DISTILL_JOB, "distill_trl", {"trl": {}}, "gsm8k"),
}
