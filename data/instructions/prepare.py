#!/usr/bin/env python3
"""Write the data of the instruction-following example (data/instructions/README.md). Equal inputs give equal bytes.

prepare.py tasks FOLDER                  tasks.jsonl, for `rlhf generate`, and development.jsonl
prepare.py rows FOLDER RESPONSES_FILE    train.jsonl, from two drafts per task
"""

from __future__ import annotations

import argparse
import json
import random
from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from checkers import Constraint, is_degenerate, satisfies
from jsonl import read_rows, write_rows
from prompts import choose_constraint, choose_kinds, choose_words, write_prompt
from responses import NUM_SENTENCES, Draft, finish_response, split_sentences, without_repeats, write_body
from tasks import Task, make_tasks

Row = dict[str, str]
DEVELOPMENT_PROMPTS_PER_TASK = 2
UNCONSTRAINED = 0.06  # fraction of the rows, so that form is added only on request
DRAFTS_PER_ROW = 100  # tried before other constraints are chosen
MAX_FAILURES = 100  # choices of constraints in a row that no draft suits
DEVELOPMENT_WORDS = "garden simple morning friend water important history bright people journey quiet"


def development_row(task: Task, rng: random.Random) -> dict[str, str]:
    kinds = choose_kinds(rng)
    if {"forbidden", "repeat_request"} <= set(kinds):  # the request names the forbidden words
        kinds.remove("forbidden")
    constraints = [choose_constraint(kind, rng) for kind in kinds]
    taken = task.prompt
    for constraint in constraints:
        if constraint["kind"] in ("keywords", "forbidden"):
            constraint["words"] = choose_words(DEVELOPMENT_WORDS, taken, rng)
            taken += " " + " ".join(constraint["words"])
    prompt = write_prompt(task.prompt, constraints, True, rng)
    return {"prompt": prompt, "constraints": json.dumps(constraints)}


def training_row(draft: Draft, constraints: list[Constraint], rng: random.Random) -> Row | None:
    """Return a row whose response passes all checkers, or None if this draft gives none."""
    by_kind = {constraint["kind"]: dict(constraint) for constraint in constraints}
    body = write_body(draft, by_kind)
    if "keywords" in by_kind:
        by_kind["keywords"]["words"] = choose_words(body, draft.task, rng)
    if "forbidden" in by_kind:
        by_kind["forbidden"]["words"] = choose_words(" ".join([draft.task, *draft.spare[:1]]), body, rng)
    constraints = list(by_kind.values())
    if is_degenerate(body) or any(constraint.get("words") == [] for constraint in constraints):
        return None
    if "no_commas" in by_kind and "," not in body:  # the row would not show what the constraint changes
        return None
    prompt = write_prompt(draft.task, constraints, False, rng)
    response = finish_response(body, draft, by_kind)
    if not all(satisfies(response, constraint) for constraint in constraints):
        return None
    return {"prompt": prompt, "response": response, "constraints": json.dumps(constraints)}


def read_drafts(path: Path) -> list[Draft]:
    """Return the drafts that have enough sentences."""
    by_task = defaultdict(list)
    for row in read_rows(path, "prompt", "subject", "response"):
        by_task[row["prompt"], row["subject"]].append(split_sentences(row["response"]))
    return [
        Draft(task, subject, sentences, responses[number - 1])
        for (task, subject), responses in by_task.items()
        for number, sentences in enumerate(responses)
        if len(sentences) >= 2 and len(without_repeats(sentences + responses[number - 1])) >= NUM_SENTENCES
    ]


def training_rows(drafts: list[Draft], rng: random.Random) -> Iterator[Row]:
    """Yield rows without end. Constraints are chosen first and then a draft that suits them, so no kind gets rare."""
    queue = rng.sample(drafts, len(drafts))  # the least recently used first
    num_failures = 0
    while num_failures < MAX_FAILURES:
        kinds = [] if rng.random() < UNCONSTRAINED else choose_kinds(rng)
        constraints = [choose_constraint(kind, rng) for kind in kinds]
        num_failures += 1
        for number, draft in enumerate(queue[:DRAFTS_PER_ROW]):
            if row := training_row(draft, constraints, rng):
                queue.append(queue.pop(number))
                num_failures = 0
                yield row
                break
    raise SystemExit(f"error: {len(drafts)} usable drafts give too few rows; generate more or longer drafts")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("tasks").add_argument("folder", type=Path)
    rows = commands.add_parser("rows")
    rows.add_argument("folder", type=Path)
    rows.add_argument("responses", type=Path)
    rows.add_argument("--rows", type=int, default=2700, help="number of training rows")
    arguments = parser.parse_args()
    rng = random.Random(0)
    if arguments.command == "tasks":
        write_rows(arguments.folder / "tasks.jsonl", (task._asdict() for task in make_tasks(development=False)))
        tasks = make_tasks(development=True) * DEVELOPMENT_PROMPTS_PER_TASK
        write_rows(arguments.folder / "development.jsonl", (development_row(task, rng) for task in tasks))
    elif arguments.rows < 1:
        parser.error(f"--rows must be at least 1, got {arguments.rows}")
    else:
        drafts = read_drafts(arguments.responses)
        write_rows(arguments.folder / "train.jsonl", islice(training_rows(drafts, rng), arguments.rows))


if __name__ == "__main__":
    main()
