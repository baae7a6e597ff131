"""TRL's DistillationTrainer on a job of beside_trl.py. Runs in an environment that need not have our package."""

from __future__ import annotations

import tempfile
from typing import Any

import peft
import torch
import transformers
import trl
from datasets import load_dataset

from harness.peers.grpo_trl import Watch
from harness.probe import Probe, high_water_mib, job_from_argv


def settings(job: dict[str, Any], scratch: str) -> trl.DistillationConfig:
    """TRL's own defaults, except for what both programs must have in common."""
    return trl.DistillationConfig(
        output_dir=scratch,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        model_init_kwargs={"dtype": "float32"},
        teacher_model_init_kwargs={"dtype": "float32"},
        per_device_train_batch_size=job["micro_batch"],
        gradient_accumulation_steps=job["prompts"] // job["micro_batch"],
        max_completion_length=job["response"],
        max_steps=job["steps"],
        learning_rate=1e-6,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def main(job: dict[str, Any]) -> None:
    versions = {module.__name__: module.__version__ for module in (torch, transformers, trl)}
    probe = Probe(high_water_mib(), versions=versions)
    with tempfile.TemporaryDirectory() as scratch:
        trainer = trl.DistillationTrainer(
            job["model"],
            teacher_model=job["teacher"],
            args=settings(job, scratch),
            train_dataset=load_dataset("json", data_files=job["data"], split="train"),
            peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear") if job["lora"] else None,
            callbacks=[Watch(probe, 1)],
        )
        trainer.train()
    probe.write(job["result"])


if __name__ == "__main__":
    main(job_from_argv())
