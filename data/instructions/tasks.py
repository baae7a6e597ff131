"""Writing tasks without constraints, split by subject into training and development tasks."""

from __future__ import annotations

import random
from pathlib import Path
from typing import NamedTuple

import yaml

REQUESTS_PER_SUBJECT = 3
DEVELOPMENT_EVERY = 8  # every eighth subject of a group


class Task(NamedTuple):
    prompt: str
    subject: str


def make_tasks(development: bool) -> list[Task]:
    """Return the training tasks or the development tasks. They have no subject in common."""
    groups = yaml.safe_load(Path(__file__).with_name("tasks.yaml").read_text(encoding="utf-8"))
    tasks = []
    for group in groups.values():
        for number, subject in enumerate(group["subjects"], start=1):
            if (number % DEVELOPMENT_EVERY == 0) == development:
                requests = random.Random(subject).sample(group["requests"], REQUESTS_PER_SUBJECT)
                tasks += [Task(request.format(subject), subject) for request in requests]
    return tasks
