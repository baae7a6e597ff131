"""Write the tiny random models of scaling.py, with a tokenizer trained on its text, into the current directory."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from tokenizers import ByteLevelBPETokenizer
from transformers import LlamaForCausalLM, LlamaForSequenceClassification, PreTrainedTokenizerFast

from harness.material import llama_config, write_adapter
from harness.probe import job_from_argv

VOCAB = 2000
TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:\n{{ message.content }}<eos>{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def main(job: dict[str, Any]) -> None:
    """Write policy/, teacher/, rm/, classifier/, and N_layers/ with base/ and adapter/ for each N in job["layers"]."""
    trained = ByteLevelBPETokenizer()
    trained.train([job["text"]], VOCAB, special_tokens=["<pad>", "<eos>"], show_progress=False)
    trained.save("tokenizer.json")
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_file="tokenizer.json", pad_token="<pad>", eos_token="<eos>", chat_template=TEMPLATE
    )
    torch.manual_seed(0)
    for name, kind, labels in (
        ("policy", LlamaForCausalLM, {}),
        ("teacher", LlamaForCausalLM, {}),
        ("rm", LlamaForSequenceClassification, {"num_labels": 1, "score_token": "rlhf"}),
        ("classifier", LlamaForSequenceClassification, {"id2label": {0: "bad", 1: "good"}}),
    ):
        config = llama_config(32, 1, 1, len(tokenizer), max_position_embeddings=32768, **labels)
        kind(config).save_pretrained(name)
        tokenizer.save_pretrained(name)
    home = Path.cwd()
    for num_layers in job["layers"]:
        (home / f"{num_layers}_layers").mkdir(exist_ok=True)
        os.chdir(home / f"{num_layers}_layers")
        shape = {"hidden": 512, "layers": num_layers, "heads": 8, "vocab": VOCAB}
        write_adapter(shape | {"seed": 0, "dtype": "bf16", "rank": 16, "shard": "50MB"})


if __name__ == "__main__":
    main(job_from_argv())
