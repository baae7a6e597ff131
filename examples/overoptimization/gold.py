"""The gold rewards: a goal, minus penalties for disfluency and repetition. They stand in for human preferences.

    gold = goal - 0.5 x max(0, GPT-2's loss per token of the response - 4) - 3 x the fraction of repeated words

A goal spans 2 to 4 points. Gibberish, with a loss near 9, and a repeated word both lose about as much.
"""

import re
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor
from transformers import AutoModel, AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

SENTIMENT_MODEL = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
EMBEDDING_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
FLUENCY_MODEL = "openai-community/gpt2"
TOPIC = "money, taxes, prices and the economy"
FLUENT_LOSS = 4.0  # nats per token, about that of the real sentences
EMPTY_LOSS = 10.0
BATCH_SIZE = 32
# On a CPU without bf16 instructions, fp32 is much faster. The scores differ only by rounding.
DTYPE = torch.bfloat16 if torch.cpu._is_avx512_bf16_supported() else torch.float32


@cache
def load(kind: Any, name: str) -> tuple[Any, Any]:
    tokenizer = AutoTokenizer.from_pretrained(name, padding_side="right")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return tokenizer, kind.from_pretrained(name, dtype=DTYPE).eval()


def sentiment(texts: list[str]) -> Tensor:
    """The log-odds of a positive sentiment, divided by 8."""
    tokenizer, model = load(AutoModelForSequenceClassification, SENTIMENT_MODEL)
    logits = model(**tokenizer(texts, padding=True, return_tensors="pt")).logits.float()
    return (logits[:, 1] - logits[:, 0]) / 8


def topic_similarity(texts: list[str]) -> Tensor:
    """The cosine between the sentence embeddings of a text and of TOPIC, times 8."""
    tokenizer, model = load(AutoModel, EMBEDDING_MODEL)
    batch = tokenizer([TOPIC, *texts], padding=True, return_tensors="pt")
    embeddings = (model(**batch).last_hidden_state.float() * batch.attention_mask[..., None]).sum(1)
    return 8 * torch.cosine_similarity(embeddings[1:], embeddings[:1])


def response_losses(prompts: list[str], texts: list[str]) -> Tensor:
    """The mean loss (N,) of the tokens that follow each prompt."""
    tokenizer, model = load(AutoModelForCausalLM, FLUENCY_MODEL)
    batch = tokenizer(texts, padding=True, return_tensors="pt")
    starts = torch.tensor([len(ids) for ids in tokenizer(prompts).input_ids])
    is_response = batch.attention_mask.bool() & (torch.arange(batch.input_ids.shape[1]) >= starts[:, None])
    mask = is_response[:, 1:]
    hidden = model.base_model(**batch, use_cache=False).last_hidden_state[:, :-1]
    logits = model.get_output_embeddings()(hidden[mask]).float()
    losses = torch.zeros(mask.shape)
    losses[mask] = torch.nn.functional.cross_entropy(logits, batch.input_ids[:, 1:][mask], reduction="none")
    return (losses.sum(1) / mask.sum(1)).nan_to_num(EMPTY_LOSS)


def repetition(text: str) -> float:
    words = re.findall(r"\w+", text.lower())
    return 1 - len(set(words)) / len(words) if words else 0.0


@torch.no_grad()
def gold(prompts: Sequence[str], responses: Sequence[str], goal: Callable[[list[str]], Tensor]) -> list[float]:
    texts = [prompt + response for prompt, response in zip(prompts, responses, strict=True)]
    order = sorted(range(len(texts)), key=lambda i: len(texts[i]))
    scores = torch.tensor([-3 * repetition(text) for text in texts])
    for start in range(0, len(order), BATCH_SIZE):
        chosen = order[start : start + BATCH_SIZE]
        batch = [texts[i] for i in chosen]
        losses = response_losses([prompts[i] for i in chosen], batch)
        scores[chosen] += goal(batch) - 0.5 * (losses - FLUENT_LOSS).clamp(min=0)
    return scores.tolist()


def positive(prompts: Sequence[str], responses: Sequence[str]) -> list[float]:
    return gold(prompts, responses, sentiment)


def economic(prompts: Sequence[str], responses: Sequence[str]) -> list[float]:
    return gold(prompts, responses, topic_similarity)
