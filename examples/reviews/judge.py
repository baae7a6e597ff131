"""The measure of the result: a sentiment classifier that no training stage sees."""

from collections.abc import Sequence
from functools import cache
from typing import Any

from transformers import pipeline

CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"


@cache
def load_classifier(name: str) -> Any:
    return pipeline("text-classification", name)


def favorable(prompts: Sequence[str], responses: Sequence[str], classifier: str = CLASSIFIER) -> list[float]:
    """Return 1 for each review, opening included, that the classifier finds favorable, and otherwise 0."""
    texts = [prompt.removeprefix("Review: ") + response for prompt, response in zip(prompts, responses, strict=True)]
    by_length = sorted(texts, key=len)  # for less padding
    results = load_classifier(classifier)(by_length, batch_size=16, truncation=True)
    labels = {text: result["label"] for text, result in zip(by_length, results, strict=True)}
    return [float(labels[text] == "POSITIVE") for text in texts]
