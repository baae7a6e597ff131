"""A reward that costs nothing and nearly always differs between the responses to a prompt."""

from __future__ import annotations


def score(prompts: list[str], responses: list[str]) -> list[float]:
    return [sum(map(str.isdigit, response)) / 10 + len(response) % 7 / 100 for response in responses]
