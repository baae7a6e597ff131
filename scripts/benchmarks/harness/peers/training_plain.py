"""The loop that everybody writes first: pad to the longest, everything in one call, AdamW."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
import transformers
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer
from transformers.models.llama import modeling_llama  # noqa: F401  before memory is read: the import is lazy

from harness.probe import Probe, high_water_mib, job_from_argv


def main(job: dict[str, Any]) -> None:
    probe = Probe(high_water_mib(), versions={"torch": torch.__version__, "transformers": transformers.__version__})
    tokenizer = AutoTokenizer.from_pretrained(job["model"])
    rows = []  # the sequences of each: a document, or the chosen and the rejected text
    for line in Path(job["data"]).read_text(encoding="utf-8").splitlines():
        row = json.loads(line)
        texts = [row["text"]] if job["stage"] == "sft" else [row["prompt"] + row[s] for s in ("chosen", "rejected")]
        rows.append([[*tokenizer(text).input_ids, tokenizer.eos_token_id] for text in texts])
    auto_model = AutoModelForCausalLM if job["stage"] == "sft" else AutoModelForSequenceClassification
    model = auto_model.from_pretrained(job["model"], dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=job["lr"], weight_decay=0.0)
    low_precision = torch.autocast("cpu", torch.bfloat16) if job["dtype"] == "bf16" else nullcontext()
    size, micro = job["global_batch"], job["micro_batch"]
    for step in range(job["steps"]):
        batch = rows[step * size : (step + 1) * size]
        num_tokens = [sum(map(len, row)) for row in batch]
        num_losses = sum(num_tokens) - size if job["stage"] == "sft" else size
        total = 0.0
        for start in range(0, size, micro):
            with low_precision:
                loss = loss_sum(model, batch[start : start + micro], tokenizer.pad_token_id) / num_losses
            loss.backward()
            total += loss.item()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        probe.tokens.append(sum(num_tokens))
        probe.samples.append(size)
        probe.losses.append(total)
        probe.step_ended()
    probe.write(job["result"])


def loss_sum(model: Any, rows: list[list[list[int]]], pad: int) -> torch.Tensor:
    """Σ token losses of documents, or Σ −log σ(chosen − rejected) of pairs."""
    sequences = [sequence for side in zip(*rows, strict=True) for sequence in side]
    width = max(map(len, sequences))
    ids = torch.tensor([sequence + [pad] * (width - len(sequence)) for sequence in sequences])
    mask = torch.tensor([[1] * len(sequence) + [0] * (width - len(sequence)) for sequence in sequences])
    logits = model(input_ids=ids, attention_mask=mask, use_cache=False).logits
    if len(rows[0]) == 2:
        chosen, rejected = logits[:, 0].float().chunk(2)
        return -F.logsigmoid(chosen - rejected).sum()
    labels = ids.masked_fill(mask == 0, -100)
    return F.cross_entropy(logits[:, :-1].float().flatten(0, 1), labels[:, 1:].flatten(), reduction="sum")


if __name__ == "__main__":
    main(job_from_argv())
