"""Split the sentences of `rlhf download sentences` into the files of both tasks.

    python prepare.py SENTENCES OUT

A prompt is the first four words of a sentence. No prompt occurs twice, so the files of a task are disjoint.
"""

import json
import random
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

PROMPT_WORDS = 4
LENGTHS = range(9, 23)  # of a sentence, in words
# The remaining prompts are those of RL.
SIZES = {"test": 256, "select": 128, "sft": 480, "label": 800}
NUM_TAX_ROWS = 256


def read_sentences(path: Path) -> list[str]:
    texts = [json.loads(line)["text"] for line in path.read_text(encoding="utf-8").splitlines()]
    return [text for text in texts if text.isascii() and len(text.split()) in LENGTHS]


def write_rows(path: Path, rows: Iterable[dict[str, str]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def write_task(sentences: Sequence[str], out: Path) -> None:
    by_prompt: dict[str, dict[str, str]] = {}
    for sentence in sentences:
        words = sentence.split()
        prompt = " ".join(words[:PROMPT_WORDS])
        by_prompt.setdefault(prompt.lower(), {"prompt": prompt, "response": " " + " ".join(words[PROMPT_WORDS:])})
    rows = list(by_prompt.values())
    random.Random(0).shuffle(rows)
    for name, size in (SIZES | {"rl": len(rows)}).items():
        part = rows[:size]
        rows = rows[size:]
        write_rows(out / f"{name}.jsonl", part if name == "sft" else ({"prompt": row["prompt"]} for row in part))


def main(source: Path, out: Path) -> None:
    editorials = read_sentences(source / "editorials.jsonl")
    write_task(read_sentences(source / "film.jsonl"), out / "film")
    write_task(editorials, out / "editorials")
    # PPO-ptx trains on one kind of text, and its tax is measured on another.
    write_rows(out / "pretraining.jsonl", ({"text": text} for text in editorials))
    products = random.Random(0).sample(read_sentences(source / "products.jsonl"), NUM_TAX_ROWS)
    write_rows(out / "tax.jsonl", ({"text": text} for text in products))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
