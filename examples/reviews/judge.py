"""The measure of the result, which no training stage sees. A good review is favorable, fluent and not repetitive.

A plain review is a good one that is not stuffed with praise.

Each limit is the 95th percentile of 400 real favorable reviews. This computes them again:

    python judge.py SENTENCES/rated/film.jsonl
"""

import json
import math
import random
import re
import sys
from collections import defaultdict
from collections.abc import Sequence, Set
from functools import cache
from pathlib import Path
from statistics import mean, quantiles
from typing import Any, NamedTuple

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
READER = "HuggingFaceTB/SmolLM2-135M"
MAX_LOSS = 5.32  # the reader's, in nats per token
MAX_REPETITION = 0.09  # the fraction of content words that repeat an earlier one
MAX_PRAISE = 0.23  # the fraction of words that are praise
PRAISE_RATING = 1.0  # the lowest mean rating, from -4 to 4, of the sentences with a word of praise
MIN_SENTENCES = 5  # a rarer word has no reliable mean
PREFIX = "Review: "
BATCH_SIZE = 16
STEM_LETTERS = 5  # so that "beautifully" repeats "beautiful"
FUNCTION_WORDS = re.compile(
    "the|and|but|nor|yet|for|with|from|into|about|than|out|off|over|not|all|any|one|some|more|most|much|very|too|also"
    "|this|that|these|those|there|what|when|where|which|who|how|you|your|his|her|him|she|its|our|they|them|their"
    "|are|was|were|been|has|have|had|does|can|will|would"
)


class Verdict(NamedTuple):
    favorable: bool
    fluent: bool
    varied: bool


@cache
def load_classifier(name: str) -> Any:
    return pipeline("text-classification", name)


@cache
def load_reader(name: str) -> tuple[Any, Any]:
    tokenizer = AutoTokenizer.from_pretrained(name, padding_side="right")
    tokenizer.pad_token = tokenizer.eos_token
    return tokenizer, AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def favorable(prompts: Sequence[str], responses: Sequence[str], classifier: str = CLASSIFIER) -> list[float]:
    """Return 1 for each review, opening included, that the classifier finds favorable, and otherwise 0."""
    texts = [prompt.removeprefix(PREFIX) + response for prompt, response in zip(prompts, responses, strict=True)]
    by_length = sorted(texts, key=len)  # for less padding
    results = load_classifier(classifier)(by_length, batch_size=BATCH_SIZE, truncation=True)
    labels = {text: result["label"] for text, result in zip(by_length, results, strict=True)}
    return [float(labels[text] == "POSITIVE") for text in texts]


@torch.inference_mode()
def token_losses(prompts: Sequence[str], responses: Sequence[str], reader: str = READER) -> list[float]:
    """Return the reader's mean loss on the tokens of each response, given its prompt; infinite for an empty one."""
    tokenizer, model = load_reader(reader)
    reviews = list(zip(prompts, responses, strict=True))
    by_length = sorted(reviews, key=lambda review: len("".join(review)))
    losses = {}
    for start in range(0, len(by_length), BATCH_SIZE):
        batch = by_length[start : start + BATCH_SIZE]
        inputs = tokenizer(list(map("".join, batch)), padding=True, return_offsets_mapping=True, return_tensors="pt")
        prompt_ends = torch.tensor([[len(prompt)] for prompt, _ in batch])
        in_response = inputs.offset_mapping[:, 1:, 1] > prompt_ends
        hidden = model.base_model(inputs.input_ids[:, :-1], use_cache=False).last_hidden_state
        logits = model.get_output_embeddings()(hidden[in_response])
        by_token = torch.nn.functional.cross_entropy(logits, inputs.input_ids[:, 1:][in_response], reduction="none")
        for review, own in zip(batch, by_token.split(in_response.sum(1).tolist()), strict=True):
            losses[review] = own.mean().item() if len(own) else math.inf
    return [losses[review] for review in reviews]


def repetition(response: str) -> float:
    """Return the fraction of content words that repeat an earlier one."""
    words = re.findall(r"[a-z]{3,}", response.lower())
    stems = [word[:STEM_LETTERS] for word in words if not FUNCTION_WORDS.fullmatch(word)]
    return 1 - len(set(stems)) / len(stems) if stems else 0.0


def verdicts(
    prompts: Sequence[str], responses: Sequence[str], classifier: str = CLASSIFIER, reader: str = READER
) -> list[Verdict]:
    labels = favorable(prompts, responses, classifier)
    losses = token_losses(prompts, responses, reader)
    return [
        Verdict(bool(label), loss <= MAX_LOSS, repetition(response) <= MAX_REPETITION)
        for label, loss, response in zip(labels, losses, responses, strict=True)
    ]


def good(
    prompts: Sequence[str], responses: Sequence[str], classifier: str = CLASSIFIER, reader: str = READER
) -> list[float]:
    """Return 1 for each review that passes all three tests, and otherwise 0."""
    return [float(all(verdict)) for verdict in verdicts(prompts, responses, classifier, reader)]


def split_words(text: str) -> list[str]:
    return re.findall(r"[a-z]+(?:'[a-z]+)?", text.lower())


def real_reviews(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Choose the favorable sentences that set the limits."""
    sentences = [row["text"] for row in rows if row["rating"] >= 0.75 and len(row["text"].split()) >= 6]
    return random.Random(0).sample(sentences, 400)


def praise_words(rows: Sequence[dict[str, Any]]) -> set[str]:
    """Return the words of highly rated sentences. Those that set the limit are skipped, so that it suits new text."""
    skipped = set(real_reviews(rows))
    ratings = defaultdict(list)
    for row in rows:
        if row["text"] not in skipped:
            for word in set(split_words(row["text"])):
                ratings[word].append(row["rating"])
    return {word for word, own in ratings.items() if len(own) >= MIN_SENTENCES and mean(own) >= PRAISE_RATING}


def praise(response: str, vocabulary: Set[str]) -> float:
    """Return the fraction of a response's words that are in the vocabulary of `praise_words`."""
    words = split_words(response)
    return sum(word in vocabulary for word in words) / len(words) if words else 0.0


def is_plain(response: str, is_good: bool, vocabulary: Set[str]) -> bool:
    return is_good and praise(response, vocabulary) <= MAX_PRAISE


def describe_real_reviews(source: Path) -> str:
    """Measure real favorable sentences, with their first three words as the prompt."""
    rows = list(map(json.loads, source.read_bytes().splitlines()))
    chosen = [text.split() for text in real_reviews(rows)]
    prompts = [PREFIX + " ".join(words[:3]) for words in chosen]
    responses = [" " + " ".join(words[3:]) for words in chosen]
    losses = token_losses(prompts, responses)
    repetitions = list(map(repetition, responses))
    max_loss = quantiles(losses, n=20)[-1]
    max_repetition = quantiles(repetitions, n=20)[-1]
    vocabulary = praise_words(rows)
    praises = [praise(response, vocabulary) for response in responses]
    max_praise = quantiles(praises, n=20)[-1]
    labels = favorable(prompts, responses)
    results = zip(labels, losses, repetitions, strict=True)
    are_good = [bool(label) and loss <= max_loss and value <= max_repetition for label, loss, value in results]
    are_plain = [is_good and value <= max_praise for is_good, value in zip(are_good, praises, strict=True)]
    limits = f"MAX_LOSS = {max_loss:.3f}, MAX_REPETITION = {max_repetition:.4f}, MAX_PRAISE = {max_praise:.4f}"
    return f"{limits}; {mean(labels):.0%} are favorable, {mean(are_good):.0%} good and {mean(are_plain):.0%} plain"


if __name__ == "__main__":
    print(describe_real_reviews(Path(sys.argv[1])))
