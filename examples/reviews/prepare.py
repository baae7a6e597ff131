"""Split the rated film sentences of `rlhf download sentences` into the files of the five stages and the test.

    python prepare.py SENTENCES/rated/film.jsonl OUT

Short sentences become demonstrations and pairs. The first three words of long ones become prompts. No sentence or
prompt is in two files.
"""

import json
import random
import sys
from pathlib import Path
from typing import Any

PREFIX = "Review:"
SHORT = range(6, 23)  # words
OPENING_WORDS = 3
CLEAR_RATING = 0.75  # the distance from neutral, on the raters' scale of -4 to 4
NUM_DEMONSTRATIONS = 500
NUM_TEST_PROMPTS = 256

Rows = list[dict[str, Any]]


def split(rows: Rows) -> dict[str, Rows]:
    ratings = {row["text"]: row["rating"] for row in rows}
    texts = list(ratings)
    random.Random(0).shuffle(texts)
    short = [text for text in texts if len(text.split()) in SHORT]
    long = [text for text in texts if len(text.split()) >= SHORT.stop]

    favorable = [text for text in short[NUM_DEMONSTRATIONS:] if ratings[text] >= CLEAR_RATING]
    unfavorable = [text for text in short[NUM_DEMONSTRATIONS:] if ratings[text] <= -CLEAR_RATING]
    pairs = zip(favorable, unfavorable, strict=False)
    openings = dict.fromkeys(" ".join(text.split()[:OPENING_WORDS]) for text in long)
    prompts = [{"prompt": f"{PREFIX} {opening}"} for opening in openings]
    return {
        "demonstrations": [{"prompt": PREFIX, "completion": f" {text}"} for text in short[:NUM_DEMONSTRATIONS]],
        "pairs": [{"prompt": PREFIX, "chosen": f" {good}", "rejected": f" {bad}"} for good, bad in pairs],
        "prompts": prompts[NUM_TEST_PROMPTS:],
        "test": prompts[:NUM_TEST_PROMPTS],
    }


def main(source: Path, out: Path) -> None:
    rows = [json.loads(line) for line in source.read_bytes().splitlines()]
    out.mkdir(parents=True, exist_ok=True)
    for name, part in split(rows).items():
        (out / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
