#!/usr/bin/env python3
"""How close `rlhf distill` and `rlhf ppo method=distill` bring a student to its teacher, from equally many responses.

    python scripts/benchmarks/distill_kl.py --out runs/distill_kl

Both train LoRA adapters with the same prompts, batches and optimizer, on the writing tasks in data/instructions. Then
each student responds to tasks on other subjects, and transformers computes the exact reverse KL at every token of these
responses. Finished work in --out is reused, so other settings need another directory.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from harness.compare import ROOT, add_numbers, markdown
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

SYSTEM = {"role": "system", "content": "Be helpful."}  # shorter than the template's default
NUM_RESAMPLES = 10_000
BATCH_SIZE = 16  # of the evaluation


def conversations(held_out: bool) -> list[list[dict[str, str]]]:
    sys.path.insert(0, str(ROOT / "data" / "instructions"))
    return [[SYSTEM, {"role": "user", "content": task.prompt}] for task in import_module("tasks").make_tasks(held_out)]


def train(options: argparse.Namespace, method: str, seed: int) -> Path:
    run_dir: Path = options.out / f"{method}_{seed}"
    settings: dict[str, Any] = {
        "run_dir": run_dir,
        "model.path": options.student,
        "data.path": options.out / "prompts.jsonl",
        "lora": "r16",
        "optim": "auto",
        "generation.max_new_tokens": options.response,
        "train.seed": seed,
        "launch.num_processes": 1,
        "logging.progress": "none",
    }
    if method == "distill":
        own = {"teacher": options.teacher, "num_iterations": options.iterations, "batch_size": options.batch}
    else:
        settings["method"] = "distill"
        own = {"ref": options.teacher, "num_iterations": options.iterations, "rollout_batch_size": options.batch}
    settings |= {f"{method}.{name}": value for name, value in (own | {"num_mini_batches": 1}).items()}
    arguments = [f"{key}={value}" for key, value in settings.items()]
    subprocess.run([sys.executable, "-m", "rlhf_cli", method, *arguments], check=True, stdout=sys.stderr)
    return run_dir


@torch.no_grad()
def measure(options: argparse.Namespace, run_dir: Path | None, seed: int) -> np.ndarray:
    """(2, prompts): the KL summed over each held-out response, and its tokens. None measures the untrained student."""
    stored = options.out / f"{run_dir.name if run_dir else f'before_{seed}'}.json"
    if stored.is_file():
        return np.array(json.loads(stored.read_text(encoding="utf-8")))
    tokenizer = AutoTokenizer.from_pretrained(options.student, padding_side="left")
    teacher = AutoModelForCausalLM.from_pretrained(options.teacher, dtype=torch.float32)
    student = AutoModelForCausalLM.from_pretrained(options.student, dtype=torch.float32)
    if run_dir is not None:
        student = PeftModel.from_pretrained(student, run_dir / "model").merge_and_unload()
    torch.manual_seed(seed)
    prompts = conversations(held_out=True)
    sampling = {"do_sample": True, "top_k": 0, "max_new_tokens": options.response, "use_cache": True}
    found: list[list[float]] = [[], []]
    for start in range(0, len(prompts), BATCH_SIZE):
        batch = prompts[start : start + BATCH_SIZE]
        inputs = tokenizer.apply_chat_template(batch, add_generation_prompt=True, padding=True, return_tensors="pt")
        output = student.generate(**inputs, **sampling, output_logits=True, return_dict_in_generate=True)
        for row, logits, mask in zip(
            output.sequences, torch.stack(output.logits, 1), inputs.attention_mask, strict=True
        ):
            response = row[len(mask) :].tolist()
            length = response.index(tokenizer.eos_token_id) + 1 if tokenizer.eos_token_id in response else len(response)
            tokens = row[int((mask == 0).sum()) : len(mask) + length - 1]
            log_p = teacher(tokens[None], logits_to_keep=length).logits[0].log_softmax(-1)
            log_q = logits[:length].log_softmax(-1)
            found[0].append((log_q.exp() * (log_q - log_p)).sum().item())
            found[1].append(length)
    stored.write_text(json.dumps(found), encoding="utf-8")
    return np.array(found)


def table(results: dict[str, np.ndarray]) -> str:
    """results: (seeds, 2, prompts) by name. Intervals are from a bootstrap over the prompts, paired between rows."""
    num_prompts = results["rlhf distill"].shape[-1]
    resamples = np.random.default_rng(0).integers(num_prompts, size=(NUM_RESAMPLES, num_prompts))

    def per_token(values: np.ndarray, prompts: np.ndarray) -> np.ndarray:
        kl, tokens = values.sum(0)[:, prompts].sum(-1)
        return np.asarray(kl / tokens)

    def interval(values: np.ndarray) -> str:
        low, high = np.quantile(values, [0.025, 0.975])
        return f"{low:.3f} to {high:.3f}"

    everything = np.arange(num_prompts)
    ours = per_token(results["rlhf distill"], resamples)
    rows = [
        {
            "student": name,
            "KL per token": f"{per_token(values, everything):.3f}",
            "95% interval": interval(per_token(values, resamples)),
            "by seed": ", ".join(f"{per_token(seed[None], everything):.3f}" for seed in values),
            "minus rlhf distill": "" if name == "rlhf distill" else interval(per_token(values, resamples) - ours),
            "tokens": f"{values[:, 1].mean():.1f}",
        }
        for name, values in results.items()
    ]
    return f"{num_prompts} held-out prompts\n\n{markdown(rows)}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="directory for data and runs")
    parser.add_argument("--student", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--teacher", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    add_numbers(parser, {"iterations": 40, "batch": 8, "response": 24, "seeds": 1})
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    lines = [json.dumps({"prompt": prompt}) + "\n" for prompt in conversations(held_out=False)]
    (options.out / "prompts.jsonl").write_text("".join(lines), encoding="utf-8")
    seeds = range(options.seeds)
    results = {"before": np.array([measure(options, None, seed) for seed in seeds])}
    for name, method in (("rlhf distill", "distill"), ("rlhf ppo method=distill", "ppo")):
        results[name] = np.array([measure(options, train(options, method, seed), seed) for seed in seeds])
    print(table(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
