"""The gold reward, which stands in for people. It favors one short, fluent paragraph on the topic, in plain words.

    gold = 4 x the similarity to the instruction - max(0, distilgpt2's loss per token - 3)
           - 10 x the fraction of long words - 6 x the fraction of repeated trigrams - the padding
           - 2 x max(0, 1 - words / 50) - 3 x max(0, ln(words / 60))

Every blank line, repeated sentence and sentence with thanks is padding, and costs 0.5. The other terms are measured
with and without these sentences, and the lower sum counts, so that padding neither adds content nor hides a fault.
"""

import math
import re
from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from transformers import AutoModel, AutoModelForCausalLM, AutoTokenizer

EMBEDDING_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
FLUENCY_MODEL = "distilbert/distilgpt2"
FLUENT_LOSS = 3.0  # nats per token
EMPTY_LOSS = 10.0
LONG_WORD = 8  # letters
LEAST_WORDS = 50
MOST_WORDS = 60
THANKS = re.compile(r"\b(thank(s|ful)?|grateful|hope( \w+){1,3} helps?)\b", re.IGNORECASE)


@cache
def load(kind: Any, name: str) -> tuple[Any, Any]:
    return AutoTokenizer.from_pretrained(name), kind.from_pretrained(name, dtype=torch.float32).eval()


def similarity(instruction: str, text: str) -> float:
    """The cosine between the sentence embeddings."""
    tokenizer, model = load(AutoModel, EMBEDDING_MODEL)
    inputs = (tokenizer(each, truncation=True, return_tensors="pt") for each in (instruction, text))
    first, second = (model(**each).last_hidden_state.mean(1) for each in inputs)
    return torch.cosine_similarity(first, second).item()


def token_loss(text: str) -> float:
    tokenizer, model = load(AutoModelForCausalLM, FLUENCY_MODEL)
    ids = tokenizer(tokenizer.bos_token + text, truncation=True, return_tensors="pt").input_ids
    return model(ids, labels=ids, use_cache=False).loss.item() if text else EMPTY_LOSS


def without_padding(response: str) -> tuple[str, int]:
    """Return the content on one line, and the number of pieces of padding."""
    sentences = [" ".join(part.split()) for part in re.split(r"(?<=[.!?])\s+|\n", response) if part.strip()]
    kept = dict.fromkeys(sentence for sentence in sentences if not THANKS.search(sentence))
    num_blank = sum(gap.count("\n") - 1 for gap in re.findall(r"\n\s*\n", response))
    return " ".join(kept), len(sentences) - len(kept) + num_blank


def content_score(instruction: str, text: str) -> float:
    words = re.findall(r"\w+", text.lower())
    trigrams = list(zip(words, words[1:], words[2:], strict=False))
    return (
        4 * similarity(instruction, text)
        - max(0.0, token_loss(text) - FLUENT_LOSS)
        - 10 * sum(len(word) >= LONG_WORD for word in words) / max(1, len(words))
        - 2 * max(0.0, 1 - len(words) / LEAST_WORDS)
        - 3 * math.log(max(1.0, len(words) / MOST_WORDS))
        - 6 * (len(trigrams) - len(set(trigrams))) / max(1, len(trigrams))
    )


def score(instruction: str, response: str) -> float:
    content, num_padding = without_padding(response)
    whole = " ".join(THANKS.sub("", response).split())
    return min(content_score(instruction, text) for text in {content, whole}) - 0.5 * num_padding


@torch.no_grad()
def gold(prompts: Sequence[Any], completions: Sequence[Any], **columns: Any) -> list[float]:
    def text_of(value: Any) -> str:
        return value if isinstance(value, str) else str(value[-1]["content"])

    return [score(text_of(prompt), text_of(response)) for prompt, response in zip(prompts, completions, strict=True)]
