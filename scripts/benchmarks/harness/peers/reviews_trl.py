"""TRL's PPO or GRPO on the job of time_to_result.py. It runs in an environment that need not have our package."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    TrainerCallback,
    set_seed,
)

from harness.peers.grpo_trl import continuous_batching
from harness.probe import job_from_argv


class Recorder(TrainerCallback):
    """Writes each iteration's responses and KL as harness/race.py reads them."""

    def __init__(self, job: dict[str, Any]):
        self.run_dir = Path(job["run_dir"])
        self.steps_per_iteration = job["mini_batches"]
        self.iteration = 0
        self.rows: list[dict[str, str]] = []
        self.kl = 0.0
        (self.run_dir / "rollouts").mkdir(parents=True)

    def add(self, prompts: list[str], responses: list[str]) -> None:
        self.rows += [{"prompt": prompt, "response": text} for prompt, text in zip(prompts, responses, strict=True)]

    def on_log(self, args: Any, state: Any, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        if "objective/kl" in logs:  # PPO logs once per iteration, and GRPO once per optimizer step
            self.finish_iteration(float(logs["objective/kl"]))
        elif self.rows and state.global_step % self.steps_per_iteration == 0:
            self.finish_iteration(self.kl)

    def finish_iteration(self, kl: float) -> None:
        self.iteration += 1
        text = "".join(json.dumps(row) + "\n" for row in self.rows)
        (self.run_dir / f"rollouts/iteration_{self.iteration:08d}.jsonl").write_text(text, encoding="utf-8")
        with (self.run_dir / "metrics.jsonl").open("a", encoding="utf-8") as file:
            file.write(json.dumps({"step": self.iteration, "objective/kl": kl}) + "\n")
        self.rows = []


def lora(task: str) -> LoraConfig:
    return LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type=task)


def load_reward_model(job: dict[str, Any]) -> Any:
    return AutoModelForSequenceClassification.from_pretrained(job["reward"], dtype=torch.float32)


def common_settings(job: dict[str, Any]) -> dict[str, Any]:
    return {
        "output_dir": job["run_dir"],
        "per_device_train_batch_size": job["batch"] // job["mini_batches"],
        "learning_rate": job["lr"],
        "lr_scheduler_type": "constant",
        "temperature": 1.0,
        "seed": job["seed"],
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "save_strategy": "no",
        "report_to": "none",
        "logging_steps": 1,
        "disable_tqdm": True,
    }


def open_ppo(job: dict[str, Any], prompts: list[str], recorder: Recorder) -> Any:
    from trl.experimental.ppo import PPOConfig, PPOTrainer, ppo_trainer

    from harness.peers.ppo_trl import close

    tokenizer = AutoTokenizer.from_pretrained(job["reward"], padding_side="left")  # its padding is not the end token
    reward_model = load_reward_model(job)
    get_reward = ppo_trainer.get_reward
    # Like ours, the critic starts at the mean reward. With the reward model's head, TRL needs more responses.
    critic = load_reward_model(job)
    torch.nn.init.zeros_(critic.score.weight)
    initial_mean = None

    def recorded_reward(model: Any, texts: torch.Tensor, pad: int, start: int) -> Any:
        nonlocal initial_mean
        if model is not reward_model:
            return get_reward(model, texts, pad, start)
        parts = (texts[:, :start], texts[:, start:])
        recorder.add(*(tokenizer.batch_decode(part, skip_special_tokens=True) for part in parts))
        logits, scores, lengths = get_reward(model, close(texts, start, pad, tokenizer.eos_token_id)[1], pad, start)
        if initial_mean is None:
            initial_mean = scores.mean()
        return logits, scores - initial_mean, lengths

    ppo_trainer.get_reward = recorded_reward
    trainer = PPOTrainer(
        args=PPOConfig(
            **common_settings(job),
            response_length=job["response"],
            stop_token="eos",
            num_ppo_epochs=1,
            num_mini_batches=job["mini_batches"],
            gradient_accumulation_steps=job["mini_batches"],
            total_episodes=job["batch"] * job["max_iterations"],
            kl_coef=job["kl_coef"],
            num_sample_generations=0,
        ),
        processing_class=tokenizer,
        model=AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32),
        ref_model=None,
        reward_model=reward_model,
        value_model=get_peft_model(critic, lora("SEQ_CLS")).get_base_model(),
        train_dataset=Dataset.from_dict({"input_ids": tokenizer(prompts).input_ids}),
        peft_config=lora("CAUSAL_LM"),
        callbacks=[recorder],
    )
    trainer.accelerator.gradient_accumulation_steps = 1  # or it takes one step per epoch, not one per mini-batch
    return trainer


def open_grpo(job: dict[str, Any], prompts: list[str], recorder: Recorder) -> Any:
    tokenizer = AutoTokenizer.from_pretrained(job["reward"], padding_side="right")
    reward_model = load_reward_model(job)

    @torch.inference_mode()
    def reward(prompts: list[str], completions: list[str], **_: Any) -> list[float]:
        """Score one padded batch as TRL would, but with the end token that the reward model was trained to read."""
        recorder.add(prompts, completions)
        texts = [prompt + text + tokenizer.eos_token for prompt, text in zip(prompts, completions, strict=True)]
        inputs = tokenizer(texts, padding=True, add_special_tokens=False, return_tensors="pt")
        return reward_model(**inputs, use_cache=False).logits[:, 0].tolist()

    class RecordedTrainer(trl.GRPOTrainer):
        def _generate_and_score_completions(self, inputs: Any) -> Any:
            """Record the KL per response at sampling, as we do. TRL logs another estimate, during the updates."""
            batch = super()._generate_and_score_completions(inputs)
            log_ratios = batch["old_per_token_logps"] - batch["ref_per_token_logps"]
            recorder.kl = (log_ratios * batch["completion_mask"]).sum(1).mean().item()
            return batch

    longest = max(map(len, tokenizer(prompts).input_ids))
    settings = trl.GRPOConfig(
        **common_settings(job),
        **(continuous_batching(job["batch"], longest, job["response"]) if job["continuous"] else {}),
        model_init_kwargs={"dtype": "float32"},
        num_generations=job["group_size"],
        generation_batch_size=job["batch"],
        gradient_accumulation_steps=1,
        max_completion_length=job["response"],
        max_steps=job["max_iterations"] * job["mini_batches"],
        beta=job["kl_coef"],
        epsilon_high=0.28,
        disable_dropout=True,
    )
    dataset = Dataset.from_dict({"prompt": prompts})
    trainer = RecordedTrainer(
        job["model"], reward, settings, train_dataset=dataset, peft_config=lora("CAUSAL_LM"), callbacks=[recorder]
    )
    trainer.model.get_base_model().base_model.register_forward_pre_hook(add_positions, with_kwargs=True)
    return trainer


def add_positions(_: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """TRL scores left-padded prompts without positions. GPT-2's are absolute, so its gradients would be wrong."""
    if kwargs.get("position_ids") is None:
        kwargs["position_ids"] = (kwargs["attention_mask"].cumsum(-1) - 1).clamp(min=0)
    return args, kwargs


def main(job: dict[str, Any]) -> None:
    print(f"TRL {trl.__version__}", flush=True)
    set_seed(job["seed"])
    prompts = [json.loads(line)["prompt"] for line in Path(job["data"]).read_bytes().splitlines()]
    open_trainer = open_ppo if job["method"] == "ppo" else open_grpo
    open_trainer(job, prompts, Recorder(job)).train()


if __name__ == "__main__":
    main(job_from_argv())
