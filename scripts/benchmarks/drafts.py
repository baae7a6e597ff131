"""Tokens per step and speed of one response at a time, with the built-in engine's drafts and without them.

    python scripts/benchmarks/drafts.py SmolLM2-360M-Instruct gsm8k/test.jsonl

The model answers the first questions in fp32, on one thread. The two variants take turns, and are timed by CPU time.
"""

import argparse
import json
import time
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from harness.compare import add_numbers, markdown
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import drafts
from rlhf_cli.rollout.builtin.sampler import open_slots
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import Request

TIMED_TEMPERATURE = 0.6


def answer(model: Any, tokenizer: Any, request: Request, temperature: float) -> tuple[list[int], dict[str, float]]:
    start = time.process_time()
    with open_slots(model, tokenizer, RolloutConfig(temperature=temperature), (), 0, Demand([request])) as slots:
        slots.submit({0: request})
        while not (ended := slots.collect()):
            pass
        guesses = slots.rows.rule.guesses - drafts.PRIOR_GUESSES
        found = {"hits": slots.rows.rule.hits - drafts.PRIOR_HITS, "tokens": guesses, "steps": slots.num_rounds}
    return ended[0][1].token_ids.tolist(), found | {"seconds": time.process_time() - start}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("questions", type=Path)
    add_numbers(parser, {"count": 6, "tokens": 200})
    options = parser.parse_args()
    torch.set_num_threads(1)
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).eval()
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    rows = []
    for temperature in (TIMED_TEMPERATURE, 0.0, 1.0):
        total: Counter[str] = Counter()
        for number, line in enumerate(options.questions.read_text(encoding="utf-8").splitlines()[: options.count]):
            messages = [{"role": "user", "content": json.loads(line)["question"]}]
            prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
            request = Request(np.array(prompt, np.int32), number, options.tokens)
            tokens, found = answer(model, tokenizer, request, temperature)
            total.update(found)
            if temperature == TIMED_TEMPERATURE:
                with mock.patch.object(drafts, "CHEAP_TOKENS", {}):
                    expected, plain = answer(model, tokenizer, request, temperature)
                assert tokens == expected
                total.update({"plain seconds": plain["seconds"]})
        ratios = {"acceptance": total["hits"] / total["tokens"], "tokens per step": total["tokens"] / total["steps"]}
        speed = f"{total['plain seconds'] / total['seconds']:.2f}" if total["plain seconds"] else ""
        row = {"temperature": str(temperature), "tokens": str(total["tokens"])}
        rows.append(row | {name: f"{ratio:.2f}" for name, ratio in ratios.items()} | {"times as fast": speed})
    print(markdown(rows))


if __name__ == "__main__":
    main()
