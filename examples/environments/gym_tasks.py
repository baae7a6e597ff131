"""Write problems of Reasoning Gym as prompts, and reward responses with each task's own scorer."""

import argparse
import json
from functools import cache, lru_cache
from pathlib import Path

import reasoning_gym
from reasoning_gym.utils import SYSTEM_PROMPTS, extract_answer

from rlhf_cli.reward import split_reasoning

MAX_SIZE = 20_000  # of each task; problems are generated on demand


@cache
def dataset_of(task: str) -> reasoning_gym.dataset.ProceduralDataset:
    """Create a task's dataset. Its settings, such as the difficulty, are further arguments of this call."""
    return reasoning_gym.create_dataset(task, seed=0, size=MAX_SIZE)


@lru_cache(maxsize=4096)
def entry_of(task: str, index: int) -> dict:
    """Generate a problem. It is not stored, because some scorers need Python objects that JSON would change."""
    return dataset_of(task)[index]


def reward(prompts: list[str], responses: list[str], task: list[str], index: list[int]) -> list[float]:
    """Score the last <answer> after a response's reasoning. `task` and `index` are columns of the data."""
    rewards = []
    for prompt, response, name, number in zip(prompts, responses, task, index, strict=True):
        entry = entry_of(name, number)
        if entry["question"].strip() not in prompt:
            raise ValueError(
                f"problem {number} of {name} has changed; export PYTHONHASHSEED=0 and write the data again"
            )
        answer = extract_answer(split_reasoning(response).final_answer)
        rewards.append(dataset_of(name).score_answer(answer, entry))
    return rewards


def make_row(task: str, index: int) -> dict:
    messages = [
        {"role": "system", "content": SYSTEM_PROMPTS["simple"]},
        # Without an example, a small model never uses the tags, and all of its rewards are 0.
        {"role": "user", "content": "How many days does a week have?"},
        {"role": "assistant", "content": "<answer>7</answer>"},
        {"role": "user", "content": entry_of(task, index)["question"]},
    ]
    return {"prompt": messages, "task": task, "index": index}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="a JSONL file")
    parser.add_argument("tasks", nargs="+", choices=sorted(reasoning_gym.factory.DATASETS), metavar="TASK")
    parser.add_argument("--size", type=int, default=1000, help="problems per task")
    options = parser.parse_args()
    if not 0 < options.size <= MAX_SIZE:
        parser.error(f"--size must be from 1 to {MAX_SIZE}; for more, raise MAX_SIZE in this file")
    rows = [make_row(task, index) for index in range(options.size) for task in options.tasks]
    options.output.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


if __name__ == "__main__":
    main()
