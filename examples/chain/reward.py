"""The reward function of conf/experiment/brief.yaml."""

import math


def brevity(prompts: list[str], responses: list[str]) -> list[float]:
    """Return one score per response. Halving the number of words earns about 1."""
    return [-math.log2(1 + len(response.split())) for response in responses]
