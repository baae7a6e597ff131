"""TRL's trainer of a stage on the same rows. Runs in an environment of its own, which need not have our package."""

from __future__ import annotations

import tempfile
import time
from typing import Any

import peft
import torch
import transformers
import trl
from datasets import Dataset, load_dataset
from transformers import AutoTokenizer, TrainerCallback
from transformers.models.llama import modeling_llama  # noqa: F401  before memory is read: the import is lazy
from trl import DPOConfig, DPOTrainer, RewardConfig, RewardTrainer, SFTConfig, SFTTrainer

from harness.peers import flat_attention
from harness.probe import Probe, high_water_mib, job_from_argv

CONFIGS = {"sft": SFTConfig, "rm": RewardConfig, "dpo": DPOConfig}


class Watch(TrainerCallback):
    """Times at the end of each optimizer step, losses as the trainer reports them."""

    def __init__(self, probe: Probe):
        self.probe = probe

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.probe.step_ended()

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        if "loss" in logs:
            self.probe.losses.append(float(logs["loss"]))


class RebalancedTrainer(SFTTrainer):
    def _get_train_sampler(self, *args: Any) -> Any:
        """Keep the file's order, so that `batch_rebalance` regroups the same rows as our step has."""
        sampler = super()._get_train_sampler(*args)
        sampler.shuffle = False
        return sampler


class TimedDPOTrainer(DPOTrainer):
    reference_seconds = 0.0

    def _precompute_ref_logps(self, *args: Any) -> Any:
        started = time.time()
        rows = super()._precompute_ref_logps(*args)
        self.reference_seconds = time.time() - started
        return rows


def trainer_class(job: dict[str, Any]) -> Any:
    if job["batching"] == "rebalance":
        return RebalancedTrainer
    return {"sft": SFTTrainer, "rm": RewardTrainer, "dpo": TimedDPOTrainer}[job["stage"]]


def sorted_within_steps(rows: Dataset, tokenizer: Any, step_size: int) -> Dataset:
    """Sort each step's rows by length, as `group_by_length` would if it did not also move rows between steps."""

    def padded_length(row: dict[str, str]) -> int:
        texts = [row["text"]] if "text" in row else [row["prompt"] + row[side] for side in ("chosen", "rejected")]
        return max(map(len, tokenizer(texts).input_ids))

    lengths = [padded_length(row) for row in rows]
    return rows.select(sorted(range(len(rows)), key=lambda index: (index // step_size, -lengths[index])))


def settings(job: dict[str, Any], scratch: str) -> dict[str, Any]:
    """TRL's own defaults, except for what all compared programs must have in common."""
    micro_batch = 1 if job["batching"] == "single" else job["micro_batch"]
    has_gpu = torch.cuda.is_available()
    shared = {
        "output_dir": scratch,
        "max_length": job["max_length"],
        "per_device_train_batch_size": micro_batch,
        "gradient_accumulation_steps": step_size(job) // micro_batch,
        "max_steps": job["steps"],
        "learning_rate": job["lr"],
        "lr_scheduler_type": "constant",
        "train_sampling_strategy": "sequential",  # the file is shuffled already
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
        "use_cpu": not has_gpu,
        "seed": job["seed"],
        "use_liger_kernel": job.get("liger", False),
        "model_init_kwargs": {"dtype": "bfloat16" if has_gpu else "float32"},
    }
    if job["stage"] == "sft":
        shared |= {"packing": job["packing"], "padding_free": job["batching"] == "padding-free"}
    if job["stage"] == "rm":  # Liger's fused loss reads an lm_head, which a classifier lacks
        shared["liger_kernel_config"] = {"fused_linear_cross_entropy": False}
    if job["batching"] == "padding-free" and has_gpu:
        shared["model_init_kwargs"]["attn_implementation"] = flat_attention.register()
        shared["max_length"] = None  # TRL cannot truncate such rows, and none is too long
    if job["batching"] == "rebalance":
        shared["train_sampling_strategy"] = "batch_rebalance"
    if job["precompute"]:
        shared["precompute_ref_log_probs"] = True
    if not job["defaults"]:
        shared |= {"gradient_checkpointing": False, "bf16": job["dtype"] == "bf16"}
    return shared


def step_size(job: dict[str, Any]) -> int:
    return job["global_batch"] // job["micro_batch"] * job["micro_batch"]


def adapter(job: dict[str, Any]) -> peft.LoraConfig | None:
    """The adapter of `lora=r16`, if the job has one."""
    if not job.get("lora"):
        return None
    task_type = "SEQ_CLS" if job["stage"] == "rm" else "CAUSAL_LM"
    return peft.LoraConfig(task_type=task_type, r=16, lora_alpha=32, target_modules="all-linear")


def main(job: dict[str, Any]) -> None:
    versions = {m.__name__: m.__version__ for m in (torch, transformers, trl)}
    probe = Probe(high_water_mib(), versions=versions)
    torch.backends.cuda.enable_cudnn_sdp(job["defaults"])  # it plans each new length, which takes longer than it saves
    tokenizer = AutoTokenizer.from_pretrained(job["model"])
    size = step_size(job)
    with tempfile.TemporaryDirectory() as scratch:
        # In a lasting cache, a second run would find DPO's reference log-probabilities.
        rows = load_dataset("json", data_files=job["data"], split="train", cache_dir=scratch)
        if job["batching"] == "sorted":
            rows = sorted_within_steps(rows, tokenizer, size)
        trainer = trainer_class(job)(
            model=job["model"],
            args=CONFIGS[job["stage"]](**settings(job, scratch)),
            train_dataset=rows,
            processing_class=tokenizer,
            peft_config=adapter(job),
            callbacks=[Watch(probe)],
        )
        trainer.train()
        lengths = row_lengths(job["stage"], trainer.train_dataset)
    probe.reference_seconds = getattr(trainer, "reference_seconds", 0.0)
    # Fewer rows than steps x size means a second epoch in the same order, of which the last batch may be smaller.
    batches = [lengths[start : start + size] for start in range(0, len(lengths), size)]
    steps = [batches[step % len(batches)] for step in range(len(probe.times))]
    probe.tokens, probe.samples = [sum(batch) for batch in steps], [len(batch) for batch in steps]
    probe.write(job["result"])


def row_lengths(stage: str, rows: Dataset) -> list[int]:
    """Tokens of each row as the trainer has prepared it."""
    names = {
        "sft": ["input_ids"], "rm": ["chosen_ids", "rejected_ids"],
        "dpo": ["prompt_ids", "chosen_ids", "prompt_ids", "rejected_ids"],
    }[stage]  # fmt: skip
    return [sum(map(len, sides)) for sides in zip(*(rows[name] for name in names), strict=True)]


if __name__ == "__main__":
    main(job_from_argv())
