"""Run any stage on a tiny model that reads images."""

from __future__ import annotations

from importlib import import_module

import torch
import torch.nn.functional as F
from transformers import AutoModelForImageTextToText

from rlhf_cli.config.compose import compose_stage
from tests.support.image_families import (
    drawn_image,
    plain_processor,
    write_image,
    write_image_model,
)
from tests.support.stage_cases import run_stage, write_rows

# Question, seeds of its images, better and worse response. One micro-batch of the four has no image.
ROWS = [
    ("What is it?", [0], "A square", "No"),
    ("What is it?", [3], "Speak", "A crown"),
    ("Nothing to see", [], "All", "Citizen"),
    ("Compare", [1, 2], "Die", "They are resolved"),
]
QUIET = ("logging.tensorboard=false", "logging.progress=none", "data.validation_split_percentage=0")
SUPERVISED = ("train.max_steps=3", "train.global_batch_size=4", "train.micro_batch_size=1", "optim.lr=0.003")
REWARD = "def score(prompts, responses):\n    return [sum(response.encode()) % 7 for response in responses]\n"
PPO = ("ppo.num_iterations=2", "ppo.rollout_batch_size=8", "ppo.samples_per_prompt=2", "ppo.num_mini_batches=1")


class Runs:
    def __init__(self, name, folder, run_on_ranks, write_model=write_image_model):
        self.folder = folder
        self.run_on_ranks = run_on_ranks
        self.source = write_model(folder / "source", name)
        self.processor = plain_processor(self.source, name)
        rows = [
            {"prompt": question, "images": [write_image(folder, seed).path for seed in seeds]}
            for question, seeds, _, _ in ROWS
        ]
        sides = [(row, chosen, rejected) for row, (_, _, chosen, rejected) in zip(rows, ROWS, strict=True)]
        pairs = [row | {"chosen": chosen, "rejected": rejected} for row, chosen, rejected in sides]
        self.data = dict.fromkeys(("rm", "dpo", "kto"), write_rows(folder / "pairs.jsonl", pairs))
        self.data["sft"] = write_rows(folder / "sft.jsonl", [row | {"response": chosen} for row, chosen, _ in sides])
        self.prompts = write_rows(folder / "prompts.jsonl", rows)
        (folder / "reward.py").write_text(REWARD)

    def options(self, stage, *more):
        options = [f"model.path={self.source}", f"data.path={self.data.get(stage, self.prompts)}"]
        options += [] if stage == "rm" else ["generation.max_new_tokens=5"]
        options += [] if stage == "generate" else QUIET
        if stage in self.data:
            options += SUPERVISED
        elif stage in ("ppo", "grpo", "raft"):
            options.append(f"reward.sources=[{{type: function, path: {self.folder / 'reward.py'}, function: score}}]")
            options += ["optim.lr=0.003", "train.micro_batch_size=4", *(() if stage == "raft" else PPO)]
        return list({option.partition("=")[0]: option for option in (*options, *more)}.values())

    def run(self, run_dir, stage, *more, ranks=1, **how):
        arguments = {"stage": stage, "run_dir": str(run_dir), "overrides": self.options(stage, *more)}
        return self.run_on_ranks(ranks, "tests.support.image_runs:start", **arguments, **how)[0]

    def dry_run(self, stage, *more):
        config = compose_stage(stage, [*self.options(stage, *more), f"run_dir={self.folder / 'unused'}"]).config
        import_module(f"rlhf_cli.stages.{config.stage}").dry_run(config, 2)

    def plain(self, folder=None):
        return AutoModelForImageTextToText.from_pretrained(folder or self.source, dtype=torch.float32)

    def inputs(self, row, response=None, processor=None):
        question, seeds, _, _ = row
        parts = [*({"type": "image", "image": drawn_image(seed)} for seed in seeds), {"type": "text", "text": question}]
        chat = [{"role": "user", "content": parts}]
        chat += [] if response is None else [{"role": "assistant", "content": [{"type": "text", "text": response}]}]
        options = {"tokenize": True, "return_dict": True, "return_tensors": "pt"}
        return (processor or self.processor).apply_chat_template(
            chat, add_generation_prompt=response is None, **options
        )

    def logprobs(self, model, row, response, processor=None):
        start = self.inputs(row, None, processor)["input_ids"].shape[1]
        inputs = self.inputs(row, response, processor)
        eos_id = self.processor.tokenizer.eos_token_id
        if inputs["input_ids"][0, -1] != eos_id:  # the template has none
            inputs["input_ids"] = F.pad(inputs["input_ids"], (0, 1), value=eos_id)
            del inputs["attention_mask"]
        logits = model(**inputs).logits[0, start - 1 : -1]
        return -F.cross_entropy(logits, inputs["input_ids"][0, start:], reduction="none")

    def loss(self, model, processor=None):
        return -torch.cat([self.logprobs(model, row, row[2], processor) for row in ROWS]).mean()


def start(ranks, stage, run_dir, overrides, **how):
    return run_stage(stage, ranks, run_dir, overrides, **how)
