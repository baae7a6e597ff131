#!/usr/bin/env python
"""`rlhf rm` with default settings, in full and with LoRA, beside a linear head on the frozen model.

    python scripts/benchmarks/reward_model_quality.py pairs.jsonl --out runs/quality model.dtype=bf16

Rows have `prompt`, `chosen` and `rejected` as text. The reference uses transformers alone: Newton's method on the
last token's hidden state, on the run's own split, with the best of three L2 penalties in four-fold cross-validation.
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

import torch
from torch import Tensor
from torch.nn.functional import softplus
from transformers import AutoModel, AutoTokenizer

PENALTIES = (30, 300, 3000)
VARIANTS = {"lora": ["lora=r16"], "full": []}


def read_rows(path: Path) -> list[dict]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


@torch.no_grad()
def hidden_states(model_path: str, tokenizer_path: Path, rows: list[dict], dtype: str) -> Tensor:
    """Return the states (rows, 2, H) of the chosen and the rejected response."""
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_path)
    model = AutoModel.from_pretrained(model_path, dtype=dtype).eval()

    def encode(prompt: str, response: str) -> tuple[int, ...]:
        if not tokenizer.chat_template:
            return (*tokenizer.encode(prompt), *tokenizer.encode(response), tokenizer.eos_token_id)
        chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
        return tuple(tokenizer.apply_chat_template(chat, return_dict=False))

    pairs = [[encode(row["prompt"], row[side]) for side in ("chosen", "rejected")] for row in rows]
    distinct = sorted({ids for pair in pairs for ids in pair}, key=len)
    states = {}
    for start in range(0, len(distinct), 16):
        batch = distinct[start : start + 16]
        padded = torch.tensor([[*ids, *[0] * (len(batch[-1]) - len(ids))] for ids in batch])
        hidden = model(padded, use_cache=False).last_hidden_state
        states |= {ids: hidden[number, len(ids) - 1].double() for number, ids in enumerate(batch)}
    return torch.stack([torch.stack([states[ids] for ids in pair]) for pair in pairs])


def newton(differences: Tensor, penalty: float) -> Tensor:
    weight = differences.new_zeros(differences.shape[1])
    for _ in range(8):
        wins = torch.sigmoid(differences @ weight)
        hessian = (differences.T * (wins * (1 - wins))) @ differences + penalty * torch.eye(len(weight))
        weight += torch.linalg.solve(hessian, differences.T @ (1 - wins) - penalty * weight)
    return weight


def frozen_head(states: Tensor, is_held_out: Tensor) -> tuple[float, float]:
    """Return the held-out loss and accuracy."""
    differences = states[:, 0] - states[:, 1]
    differences /= differences[~is_held_out].square().mean(0).sqrt()
    train = differences[~is_held_out]
    folds = torch.arange(len(train)) * 4 // len(train)

    def validation_loss(penalty: float) -> float:
        return sum(float(softplus(-train[folds == k] @ newton(train[folds != k], penalty)).sum()) for k in range(4))

    margins = differences[is_held_out] @ newton(train, min(PENALTIES, key=validation_loss))
    return float(softplus(-margins).mean()), float((margins > 0).double().mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a run, model or Hub id")
    parser.add_argument("--out", type=Path, required=True, help="directory for the runs")
    parser.add_argument("overrides", nargs="*", help="options for the runs")
    options = parser.parse_intermixed_args()
    print("| model | kept step | loss | accuracy | length | bag of words |\n| --- | ---: | ---: | --- | ---: | ---: |")
    for name, words in VARIANTS.items():
        run_dir = options.out / name
        inputs = [f"model.path={options.model}", f"data.path={options.data}", f"run_dir={run_dir}"]
        command = [sys.executable, "-m", "rlhf_cli", "rm", *inputs, *words, *options.overrides]
        subprocess.run(command, check=True, stdout=sys.stderr)
        manifest = json.loads((run_dir / "manifest.json").read_text(encoding="utf-8"))
        metrics = manifest["metrics"]
        accuracy = "{mean:.3f} ({low:.3f} to {high:.3f})".format(**manifest["reward"]["verdict"]["accuracy"])
        cells = [name, f"{metrics['best_step']:.0f} of {metrics['steps']:.0f}", f"{metrics['eval_loss']:.3f}", accuracy]
        cells += [f"{metrics[baseline]:.3f}" for baseline in ("eval_length_baseline", "eval_bag_of_words")]
        print(f"| {' | '.join(cells)} |", flush=True)

    rows = read_rows(options.data)
    held_out = {row["line"] for row in read_rows(run_dir / "evaluation" / "scores_00000000.jsonl")}
    is_held_out = torch.tensor([line in held_out for line in range(1, len(rows) + 1)])
    dtype = "bfloat16" if "model.dtype=bf16" in options.overrides else "float32"
    model = f"{options.model}/model" if Path(options.model, "model").is_dir() else options.model
    loss, accuracy = frozen_head(hidden_states(model, run_dir / "model", rows, dtype), is_held_out)
    print(f"| frozen head | | {loss:.3f} | {accuracy:.3f} | | |")


if __name__ == "__main__":
    main()
