"""Split the rows of `rlhf download alpaca_1k` into demonstrations and three disjoint sets of prompts.

The prompts of the test and of the labels are new to the SFT model. Those of RL include the demonstrations' prompts.

python prepare.py ALPACA_1K OUT
"""

import json
import random
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

SYSTEM = {"role": "system", "content": "Write one paragraph."}
MAX_PROMPT_WORDS = 30
# These count the words of a response's first paragraph. A shorter one means a request for a word, a list or code.
LEAST_WORDS = 12
DEMO_WORDS = range(55, 100)
SIZES = {"test": 128, "label": 128}  # the remaining prompts are those of RL


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def messages(instruction: str) -> list[dict[str, str]]:
    return [SYSTEM, {"role": "user", "content": instruction}]


def main(source: Path, out: Path) -> None:
    paragraphs = {}
    for row in map(json.loads, (source / "train.jsonl").read_text(encoding="utf-8").splitlines()):
        instruction = f"{row['instruction']}\n{row['input']}".strip()
        text = row["output"].strip().partition("\n")[0].strip()
        is_prose = text[:1].isalpha() and text.endswith((".", "!", '"')) and len(text.split()) >= LEAST_WORDS
        if is_prose and len(instruction.split()) <= MAX_PROMPT_WORDS:
            paragraphs[instruction] = text
    demos = {instruction: text for instruction, text in paragraphs.items() if len(text.split()) in DEMO_WORDS}
    rows = [{"messages": [*messages(key), {"role": "assistant", "content": text}]} for key, text in demos.items()]
    write_rows(out / "demos.jsonl", rows)
    others = [instruction for instruction in paragraphs if instruction not in demos]
    random.Random(0).shuffle(others)
    others += demos
    for name, size in (SIZES | {"prompts": len(others)}).items():
        write_rows(out / f"{name}.jsonl", ({"prompt": messages(instruction)} for instruction in others[:size]))
        others = others[size:]


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
