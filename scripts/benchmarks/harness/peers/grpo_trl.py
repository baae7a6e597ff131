"""TRL's GRPOTrainer on a job of beside_trl.py. Runs in an environment that need not have our package."""

from __future__ import annotations

import tempfile
from typing import Any

import peft
import torch
import transformers
import trl
from datasets import Image, List, load_dataset

from harness.grpo_reward import score
from harness.probe import Probe, high_water_mib, job_from_argv

PAGE_TOKENS = 32  # responses share only the full pages of their prompt, and the default of 256 exceeds a prompt


class Watch(transformers.TrainerCallback):
    """Notes the end of each iteration and the mean length of its responses."""

    def __init__(self, probe: Probe, steps_per_iteration: int):
        self.probe = probe
        self.steps_per_iteration = steps_per_iteration

    def on_step_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        if state.global_step % self.steps_per_iteration == 0:
            self.probe.step_ended()

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        if "completions/mean_length" in logs:
            self.probe.metrics.append({"text/length": float(logs["completions/mean_length"])})


def reward(prompts: list[Any], completions: list[list[dict[str, str]]], **_: Any) -> list[float]:
    return score(prompts, [completion[0]["content"] for completion in completions])


def generation_settings(job: dict[str, Any], num_responses: int) -> dict[str, Any]:
    if not job.get("continuous"):
        return {"generation_kwargs": {"min_new_tokens": job["response"]} if job["full_length"] else None}
    tokenizer = transformers.AutoTokenizer.from_pretrained(job["model"])
    prompts = load_dataset("json", data_files=job["data"], split="train")["prompt"]
    longest = max(len(tokenizer.apply_chat_template(row, add_generation_prompt=True).input_ids) for row in prompts)
    return {
        # Continuous batching ignores `min_new_tokens`, but generates to the limit without an end token.
        "generation_kwargs": {"eos_token_id": -1} if job["full_length"] else None,
        **continuous_batching(num_responses, longest, job["response"]),
    }


def continuous_batching(num_responses: int, prompt_tokens: int, response_tokens: int) -> dict[str, Any]:
    """Return the settings for a KV cache that holds all responses. By default, it would take half of the memory."""
    pages_per_response = (prompt_tokens + response_tokens) // PAGE_TOKENS + 2
    # If one prompt is prefilled at a time, the other responses find its pages in the cache.
    shares_pages = prompt_tokens > PAGE_TOKENS
    sizes = {
        "page_size": PAGE_TOKENS,
        "num_blocks": num_responses * pages_per_response,
        "max_batch_tokens": num_responses + prompt_tokens if shares_pages else num_responses * prompt_tokens,
    }
    return {"use_transformers_continuous_batching": True, "transformers_continuous_batching_config": sizes}


def settings(job: dict[str, Any], scratch: str) -> trl.GRPOConfig:
    """TRL's own defaults, except for what both programs must have in common."""
    num_responses = job["prompts"] * job["group_size"]
    has_gpu = torch.cuda.is_available()
    return trl.GRPOConfig(
        output_dir=scratch,
        use_cpu=not has_gpu,
        bf16=has_gpu,
        gradient_checkpointing=False,
        model_init_kwargs={"dtype": "bfloat16" if has_gpu else "float32"},
        num_generations=job["group_size"],
        generation_batch_size=num_responses,
        per_device_train_batch_size=job["micro_batch"],
        gradient_accumulation_steps=num_responses // job["mini_batches"] // job["micro_batch"],
        max_completion_length=job["response"],
        **generation_settings(job, num_responses),
        max_steps=job["steps"] * job["mini_batches"],
        beta=0.0,
        learning_rate=1e-6,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def main(job: dict[str, Any]) -> None:
    versions = {module.__name__: module.__version__ for module in (torch, transformers, trl)}
    probe = Probe(high_water_mib(), versions=versions)
    torch.backends.cuda.enable_cudnn_sdp(False)  # it would plan each decoding step anew
    dataset = load_dataset("json", data_files=job["data"], split="train")
    if job.get("images"):
        dataset = dataset.cast_column("images", List(Image()))
    with tempfile.TemporaryDirectory() as scratch:
        trainer = trl.GRPOTrainer(
            job["model"],
            reward_funcs=reward,
            args=settings(job, scratch),
            train_dataset=dataset,
            peft_config=peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear") if job["lora"] else None,
            callbacks=[Watch(probe, job["mini_batches"])],
        )
        tower_calls = []
        if job.get("images"):
            trainer.model.model.vision_model.register_forward_hook(lambda *_: tower_calls.append(1))
            trainer.model.model.vision_model.requires_grad_(False)
            trainer.model.model.connector.requires_grad_(False)
        trainer.train()
    assert tower_calls or not job.get("images"), "TRL did not read the images"
    probe.write(job["result"])


if __name__ == "__main__":
    main(job_from_argv())
