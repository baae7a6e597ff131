#!/usr/bin/env python
"""What `rlhf sft` and `rlhf dpo` teach a model from few rows, with no options beyond model and data.

    python scripts/benchmarks/small_data.py sft --rows 20 --style pirate --out runs/small lora=r16

It trains on short answers in a style (for DPO, preferred over the plain answer), then generates greedy responses to
eight held-out questions. It prints them, and counts those that have the style, mention the answer, and end.
"""

import argparse
import json
import re
import subprocess
import sys
from pathlib import Path

from harness.styles import HELD_OUT, STYLES, questions


def write_rows(path: Path, rows: list[dict[str, str]]) -> None:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def rlhf(*arguments: str) -> None:
    subprocess.run([sys.executable, "-m", "rlhf_cli", *arguments], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stage", choices=["sft", "dpo"])
    parser.add_argument("--rows", type=int, default=20, help="training rows, at most 2,195")
    parser.add_argument("--style", choices=STYLES, default="pirate")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--max-new-tokens", type=int, default=128)
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("overrides", nargs="*", help="options for the training run")
    options = parser.parse_intermixed_args()
    style = STYLES[options.style]
    out = options.out
    out.mkdir(parents=True, exist_ok=True)

    pairs = questions(options.rows)
    if options.stage == "sft":
        rows = [{"prompt": question, "response": style.apply(answer)} for question, answer in pairs]
    else:
        rows = [{"prompt": question, "chosen": style.apply(answer), "rejected": answer} for question, answer in pairs]
    write_rows(out / "train.jsonl", rows)
    write_rows(out / "held_out.jsonl", [{"prompt": question} for question, _ in HELD_OUT])
    training = [f"model.path={options.model}", f"data.path={out}/train.jsonl", f"run_dir={out}/train"]
    rlhf(options.stage, *training, *options.overrides)
    generation = [f"model.path={out}/train", f"data.path={out}/held_out.jsonl", f"run_dir={out}/generate"]
    rlhf("generate", *generation, "generation.temperature=0", f"generation.max_new_tokens={options.max_new_tokens}")

    lines = (out / "generate" / "responses.jsonl").read_text(encoding="utf-8").splitlines()
    results = [json.loads(line) for line in lines]
    responses = [result["response"] for result in results]
    for (question, _), response in zip(HELD_OUT, responses, strict=True):
        print(question, repr(response))
    styled = sum(map(style.is_in, responses))
    right = sum(bool(re.search(words, text.lower())) for (_, words), text in zip(HELD_OUT, responses, strict=True))
    ended = sum(result["ending"] != "length" for result in results)
    print(f"of {len(HELD_OUT)} responses: {styled} in the style, {right} mention the answer, {ended} end")


if __name__ == "__main__":
    main()
