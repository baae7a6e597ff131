"""Write what replay.py reads: a text's tokens, and a tiny policy and reward model with a real tokenizer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from transformers import AutoTokenizer, LlamaForCausalLM, LlamaForSequenceClassification

from harness.material import llama_config
from harness.probe import job_from_argv


def main(job: dict[str, Any]) -> None:
    tokenizer = AutoTokenizer.from_pretrained(job["tokenizer"])
    lines = Path(job["text"]).read_text(encoding="utf-8").splitlines(keepends=True)
    np.random.default_rng(0).shuffle(lines)
    encoded = tokenizer.backend_tokenizer.encode_batch_fast(lines, add_special_tokens=False)
    np.save("tokens.npy", np.concatenate([line.ids for line in encoded]).astype(np.int32))
    for name, kind in (("policy", LlamaForCausalLM), ("reward", LlamaForSequenceClassification)):
        config = llama_config(8, 1, 1, len(tokenizer), max_position_embeddings=32768, num_labels=1)
        config.eos_token_id = tokenizer.eos_token_id
        kind(config).save_pretrained(name)
        tokenizer.save_pretrained(name)


if __name__ == "__main__":
    main(job_from_argv())
