"""RAFT as a plain transformers loop: generate, score, and train on the best response to each prompt."""

from __future__ import annotations

import json
import time
from pathlib import Path
from statistics import mean
from typing import Any

import torch
import transformers
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer
from transformers.models.llama import modeling_llama  # noqa: F401  before memory is read: the import is lazy

from harness.probe import Probe, high_water_mib, job_from_argv

Exchange = tuple[list[int], list[int]]  # the tokens of a prompt and of its response


def main(job: dict[str, Any]) -> None:
    probe = Probe(high_water_mib(), versions={"torch": torch.__version__, "transformers": transformers.__version__})
    torch.manual_seed(job["seed"])
    tokenizer = AutoTokenizer.from_pretrained(job["model"])
    policy = AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32)
    reward_model = AutoModelForSequenceClassification.from_pretrained(job["reward"], dtype=torch.float32)
    texts = [json.loads(line)["text"] for line in Path(job["data"]).read_text(encoding="utf-8").splitlines()]
    size = job["group_size"]
    for step in range(job["steps"]):
        started = time.time()
        exchanges = generate(policy, tokenizer, texts[step * job["prompts"] : (step + 1) * job["prompts"]], job)
        generated = time.time()
        best = score(reward_model, tokenizer, exchanges, job["micro_batch"]).view(-1, size).argmax(1).tolist()
        scored = time.time()
        loss = train(policy, tokenizer, [exchanges[size * group + index] for group, index in enumerate(best)], job)
        lengths = [len(response) for _, response in exchanges]
        probe.metrics.append(
            {
                "loss": loss,
                "text/length": mean(lengths),
                "perf/generate_s": generated - started,
                "perf/score_s": scored - generated,
                "perf/train_s": time.time() - scored,
            }
        )
        probe.tokens.append(sum(lengths))
        probe.samples.append(len(exchanges))
        probe.step_ended()
    probe.write(job["result"])


def generate(policy: Any, tokenizer: Any, texts: list[str], job: dict[str, Any]) -> list[Exchange]:
    eos = tokenizer.eos_token_id
    inputs = tokenizer(texts, padding=True, padding_side="left", return_tensors="pt", return_token_type_ids=False)
    sampling = {"do_sample": True, "temperature": 1.0, "top_k": 0, "top_p": 1.0, "max_new_tokens": job["response"]}
    sequences = policy.eval().generate(
        **inputs,
        **sampling,
        num_return_sequences=job["group_size"],
        eos_token_id=eos,
        pad_token_id=tokenizer.pad_token_id,
    )
    prompts = tokenizer(texts).input_ids
    exchanges = []
    for row, response in enumerate(sequences[:, inputs.input_ids.shape[1] :].tolist()):
        length = response.index(eos) + 1 if eos in response else len(response)
        exchanges.append((prompts[row // job["group_size"]], response[:length]))
    return exchanges


@torch.no_grad()
def score(reward_model: Any, tokenizer: Any, exchanges: list[Exchange], batch_size: int) -> torch.Tensor:
    """The reward model reads an EOS at the end of each text, as in its training."""
    eos = tokenizer.eos_token_id
    rows = [prompt + response + [eos] * (response[-1] != eos) for prompt, response in exchanges]
    batches = (padded(tokenizer, rows[start : start + batch_size]) for start in range(0, len(rows), batch_size))
    return torch.cat([reward_model(**batch, use_cache=False).logits[:, 0] for batch in batches])


def train(policy: Any, tokenizer: Any, exchanges: list[Exchange], job: dict[str, Any]) -> float:
    """One step with a new optimizer. Returns the mean loss of the responses' tokens."""
    optimizer = torch.optim.AdamW(policy.train().parameters(), lr=job["lr"], weight_decay=0.0)
    num_tokens = sum(len(response) for _, response in exchanges)
    total = 0.0
    for start in range(0, len(exchanges), job["micro_batch"]):
        part = exchanges[start : start + job["micro_batch"]]
        batch = padded(tokenizer, [prompt + response for prompt, response in part])
        labels = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        for row, (prompt, _) in enumerate(part):
            labels[row, : len(prompt)] = -100
        loss = policy(**batch, labels=labels, num_items_in_batch=num_tokens, use_cache=False).loss
        loss.backward()
        total += loss.item()
    torch.nn.utils.clip_grad_norm_(policy.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    return total


def padded(tokenizer: Any, rows: list[list[int]]) -> Any:
    return tokenizer.pad({"input_ids": rows}, padding_side="right", return_tensors="pt")


if __name__ == "__main__":
    main(job_from_argv())
