"""PPO and RAFT against a reward model of the policy's size, which one step of `rlhf rm` makes.

PPO's critic starts from the reward model. The policy is a real model with HH-RLHF's prompts, or a random Llama with
random words. TRL has no RAFT, so its peer is a plain transformers loop: it generates all responses in one call, and
pads each batch to its longest row. Both take one step on each prompt's best response, and ours also estimates the KL.
"""

from __future__ import annotations

import math
from pathlib import Path

from harness.compare import MODEL, TRL_WITH_PPO, Comparison, Job, Settings, environment, local_model, rlhf, run_script

PPO_JOB = {"mini_batches": 1, "kl_coef": 0.05, "lr": 1e-5}
PRETRAINED = {"model": MODEL, "prompt": 96, "response": 32, "steps": 2}
RANDOM = {"hidden": 256, "layers": 6, "heads": 4, "vocab": 4096, "prompt": 64, "response": 64, "steps": 4}
RAGGED = 1 / 3  # mean length / longest length
MIN_ROWS = 18  # from which the reward model's pairs are made
ERRORS_ALLOWED = 4  # standard errors between means that are the same: exceeded once in 16,000 comparisons
KL_ALLOWED = 1e-3  # nats per response at the start: rounding in fp32


def write_inputs(job: Job, num_rows: int, work: Path) -> Settings:
    """Write the policy, the prompts and the reward model, and return the settings that PPO and RAFT share."""
    env = environment(job["threads"], work)
    inputs = {"stage": "ppo", "rows": num_rows}
    if "model" in job:
        inputs |= {"pretrained": local_model(job["model"]), "max_length": job["prompt"]}
    run_script("material", job | inputs, env, work)
    job |= {"model": "model", "reward": "reward/model", "data": "in_order.jsonl"}
    shared = {"model.path": "model", "model.dtype": "fp32", "data.template": "none"}
    pairs = {"data.path": "pairs.jsonl", "data.format": "paired", "lora": "r16", "launch.num_processes": 1}
    step = {"train.max_steps": 1, "train.global_batch_size": 4, "train.micro_batch_size": 4}
    rlhf("rm", shared | pairs | step | {"run_dir": "adapter"}, env, work)
    rlhf("merge-lora", {"run_dir": "reward", "merge.adapter": "adapter"}, env, work)
    return shared | {
        "data.path": "rows.jsonl",
        "data.format": "text_only",
        "data.num_held_out": 0,
        "reward.sources": "[{path: reward}]",
        "generation.max_new_tokens": job["response"],
        "optim.lr": job["lr"],
        "train.seed": job["seed"],
    }


def prepare_ppo(job: Job, work: Path) -> Settings:
    num_rows = (job["steps"] + 1) * job["batch"]  # at the end of the data, TRL would step on every micro-batch
    return write_inputs(job, num_rows, work) | {
        "ppo.missing_eos": "none",
        "ppo.critic": "reward",
        "ppo.num_iterations": job["steps"],
        "ppo.rollout_batch_size": job["batch"],
        "ppo.ppo_epochs": job["epochs"],
        "ppo.num_mini_batches": job["mini_batches"],
        "ppo.kl_coef": job["kl_coef"],
        "optim.warmup_ratio": 0,
        "optim.schedule": "constant",
        "train.micro_batch_size": job["micro_batch"],
    }


def prepare_raft(job: Job, work: Path) -> Settings:
    return write_inputs(job, max(MIN_ROWS, job["steps"] * job["prompts"]), work) | {
        "reward.batch_size": job["micro_batch"],
        "generation.temperature": 1.0,
        "raft.kl_coef": 0,
        "raft.missing_eos": "none",
        "raft.num_iterations": job["steps"],
        "raft.batch_size": job["prompts"],
        "raft.top_fraction": 1 / job["group_size"],
        "train.global_batch_size": job["prompts"],
        "train.micro_batch_size": min(job["micro_batch"], job["prompts"]),
        "train.save_every": 0,
    }


def disagreements(first: dict[str, dict[str, float]], num_responses: int) -> list[str]:
    """Signs that the programs do different work, in the metrics of their first PPO iteration.

    Each samples with noise of its own, so the scores agree only within their standard error.
    """
    found = []
    *_, (last, theirs) = first.items()
    for name, metrics in first.items():
        if abs(metrics["objective/kl"]) > KL_ALLOWED:
            found.append(f"{name} starts with KL {metrics['objective/kl']:.5f}, not 0")
        error = math.hypot(metrics["objective/scores_std"], theirs["objective/scores_std"]) / math.sqrt(num_responses)
        if abs(metrics["objective/scores"] - theirs["objective/scores"]) > ERRORS_ALLOWED * error:
            found.append(
                f"the first scores of {name} and {last} are {metrics['objective/scores']:.4f} and"
                f" {theirs['objective/scores']:.4f}, further apart than {ERRORS_ALLOWED} standard errors of {error:.4f}"
            )
    return found


def ppo(title: str, job: Job) -> Comparison:
    dataset = "hh" if "model" in job else None
    return Comparison(title, "ppo", prepare_ppo, PPO_JOB | job, "ppo_trl", {"trl": {}}, dataset, TRL_WITH_PPO)


PRETRAINED_PPO = PRETRAINED | {"batch": 8, "micro_batch": 4, "epochs": 1}
RANDOM_PPO = RANDOM | {"batch": 32, "micro_batch": 8, "epochs": 4}
RAFT_JOB = PRETRAINED | {"prompts": 4, "group_size": 8, "micro_batch": 8, "lr": 1e-5}
COMPARISONS = {
    "ppo": ppo("PPO, responses of up to 32 tokens", PRETRAINED_PPO),
    "ppo-long": ppo("PPO, responses of up to 192 tokens", PRETRAINED_PPO | {"response": 192}),
    "ppo-ragged": ppo("PPO of a 7M Llama, varied lengths", RANDOM_PPO | {"mean_share": RAGGED}),
    "ppo-full": ppo("PPO of a 7M Llama, nearly equal lengths", RANDOM_PPO | {"mean_share": None}),
    "raft": Comparison("RAFT", "raft", prepare_raft, RAFT_JOB, "raft_plain", {"plain": {}}, "hh", packages=None),
}
