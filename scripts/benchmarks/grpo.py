#!/usr/bin/env python3
"""Speed and memory of `rlhf grpo` beside TRL's GRPOTrainer, on a real model and GSM8K questions.

    python scripts/benchmarks/grpo.py --data gsm8k/train.jsonl --trl-env ~/trl-env
    python scripts/benchmarks/grpo.py --data gsm8k/train.jsonl --trl-env ~/trl-env --lora
    python scripts/benchmarks/grpo.py --data gsm8k/train.jsonl --trl-env ~/trl-env --mini-batches 4
    python scripts/benchmarks/grpo.py --data gsm8k/train.jsonl --trl-env ~/trl-env --heavy-tail

Both programs sample 8 responses per prompt at temperature 1 and train on them once, in fp32, without a KL penalty or
gradient checkpointing. The reward differs within every group, so no response can be skipped. Time is CPU seconds of a
whole iteration, the first left out; memory is the peak resident size of the training process, imports included.
The variant `trl-continuous` generates with transformers' continuous batching. Ratios are against TRL's faster variant.

--heavy-tail forces log-normal response lengths on both programs, the longest (--response) over 6 times the median, by
forbidding the end token before a response's length and all others at it. Both generate as many responses at a time as
an iteration has. Its defaults are --lag 2 --response 64 --steps 4.

With --lag, the first iteration generates ahead and the last ones have nothing left to start. So ours runs that many
more iterations, which are not timed. Time a multiple of lag + 1 iterations: the work comes in waves of that period.
The columns "response tokens" and "generated tokens" show whether those generated as much as they trained.
"""

from __future__ import annotations

import argparse
import json
import sys
from itertools import chain
from pathlib import Path
from statistics import mean, median
from typing import Any

from harness.compare import (
    HARNESS,
    TRL,
    Variants,
    add_common,
    add_numbers,
    check,
    compare,
    environment,
    finish,
    local_model,
    markdown,
    seconds,
    work_directory,
)
from harness.probe import Probe

VARIANTS: Variants = {
    "ours": ("ours", {}),
    "ours-apart": ("ours", {"train.share_prompts": "never"}),
    "ours-no-lag": ("ours", {"ppo.lag": 0}),
    "trl": ("grpo_trl", {}),
    "trl-continuous": ("grpo_trl", {"continuous": True}),
}
GROUP_SIZE = 8
NUMBERS = {"prompts": 2, "response": 48, "micro-batch": 8, "mini-batches": 1, "steps": 3, "skip": 1, "runs": 1}
HEAVY_TAIL = {"lag": 2, "response": 64, "steps": 4}
# Characters of a question. Nearly equal lengths make the programs' different orders of prompts irrelevant.
QUESTION_LENGTHS = range(235, 251)
NUM_QUESTIONS = 16


def main() -> int:
    options = parse()
    with work_directory(options.work) as work:
        write_prompts(options, work / "prompts.jsonl")
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | float)}
        job |= {"model": local_model(options.model), "data": "prompts.jsonl", "result": "result.json"}
        job["group_size"] = GROUP_SIZE
        env = environment(options.threads, work)
        probes = compare(options, "grpo", VARIANTS, settings_of(job), job, env, work, tag="objective/kl")
        for probe in chain.from_iterable(probes.values()):
            probe.times = probe.times[: options.steps]
            probe.metrics = probe.metrics[: options.steps]
        print(table(probes, options.skip))
        finish(options, {"comparison": probes})
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="GSM8K as JSON lines with `question` and `answer`")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="Hub ID or directory")
    parser.add_argument("--lora", action="store_true", help="adapters of rank 16 on all linear layers")
    parser.add_argument("--shots", type=int, default=0, help="solved examples in front of each question")
    parser.add_argument("--full-length", action="store_true", help="forbid EOS, so that all responses are equally long")
    parser.add_argument("--heavy-tail", action="store_true", help="force log-normal response lengths")
    add_numbers(parser, NUMBERS | {"lag": 0, "threads": 1})
    add_common(parser, VARIANTS, "ours,trl", TRL)
    parser.set_defaults(cpu_time=True)
    if parser.parse_args().heavy_tail:
        parser.set_defaults(**HEAVY_TAIL)
    options = parser.parse_args()
    check(parser, options, VARIANTS)
    if options.heavy_tail and options.full_length:
        parser.error("--heavy-tail and --full-length both set the lengths; choose one")
    if options.heavy_tail and "trl-continuous" in options.variants:
        parser.error("--heavy-tail cannot force the lengths of trl-continuous; use the variant trl")
    responses = options.prompts * GROUP_SIZE
    options.micro_batch = max(1, min(options.micro_batch, responses // options.mini_batches))
    if responses % (options.micro_batch * options.mini_batches):
        parser.error(f"--prompts x {GROUP_SIZE} must be a multiple of --micro-batch x --mini-batches")
    return options


def write_prompts(options: argparse.Namespace, path: Path) -> None:
    rows = [json.loads(line) for line in options.data.read_text(encoding="utf-8").splitlines()]
    examples = "".join(f"{row['question']}\n{row['answer']}\n\n" for row in rows[: options.shots])
    questions = [row["question"] for row in rows if len(row["question"]) in QUESTION_LENGTHS][:NUM_QUESTIONS]
    if len(questions) < options.prompts:
        raise SystemExit(f"--data: {options.data} has only {len(questions)} questions of 235 to 250 characters")
    prompts = [{"prompt": [{"role": "user", "content": examples + question}]} for question in questions]
    path.write_text("".join(json.dumps(prompt) + "\n" for prompt in prompts), encoding="utf-8")


def settings_of(job: dict[str, Any]) -> dict[str, Any]:
    """Of `rlhf grpo`; everything else is the program's default."""
    num_responses = job["prompts"] * GROUP_SIZE
    reward = HARNESS / ("grpo_heavy_tail.py" if job["heavy_tail"] else "grpo_reward.py")
    return {
        "run_dir": "run",
        "resume": "never",
        "model.path": job["model"],
        "model.dtype": "fp32",
        "lora": "r16" if job["lora"] else None,
        "data.path": job["data"],
        "data.validation_split_percentage": 0,
        "data.max_prompt_length": 384 * (1 + job["shots"]),
        "reward.sources": f"[{{type: function, path: {reward}, function: score}}]",
        "generation.max_new_tokens": job["response"],
        "generation.min_new_tokens": job["response"] if job["full_length"] else None,
        "generation.temperature": 1,
        "generation.engine": "own",
        "generation.batch_size": num_responses,
        "ppo.lag": job["lag"],
        "ppo.num_iterations": job["steps"] + job["lag"],
        "ppo.rollout_batch_size": num_responses,
        "ppo.num_mini_batches": job["mini_batches"],
        "train.micro_batch_size": job["micro_batch"],
        "optim.lr": 1e-6,
        "launch.num_processes": 1,
    }


def table(probes: dict[str, list[Probe]], skip: int) -> str:
    """Medians over runs; ratios are against TRL's fastest variant, or else the first program."""
    times = {name: median(seconds(p, skip) / (len(p.times) - skip) for p in runs) for name, runs in probes.items()}
    candidates = [name for name in probes if name.startswith("trl")]
    base = min(candidates, key=lambda name: times[name], default=next(iter(probes)))
    peaks = {name: median(probe.peak_mib for probe in runs) / 1024 for name, runs in probes.items()}
    rows = []
    for name, runs in probes.items():
        rows.append(
            {
                "program": name,
                "CPU s per iteration": f"{times[name]:.1f}",
                f"speed ÷ {base}": f"{times[base] / times[name]:.2f}",
                "peak GiB": f"{peaks[name]:.2f}",
                f"memory ÷ {base}": f"{peaks[name] / peaks[base]:.2f}",
                "response tokens": f"{mean(line['text/length'] for line in runs[0].metrics[skip:]):.1f}",
                "generated tokens": generated(runs[0].metrics[skip:]),
                "generate/score/train/other": phases(runs[0].metrics[skip:]),
            }
        )
    return markdown(rows)


def generated(lines: list[dict[str, float]]) -> str:
    """Tokens that an iteration generates per slot, and in how many steps, for programs that log it."""
    if "rollout/decode_steps" not in lines[0]:
        return ""
    tokens = mean(line["rollout/decode_steps"] * line["rollout/slot_use"] for line in lines)
    steps = mean(line["rollout/decode_steps"] for line in lines)
    passes = mean(line["rollout/prefill_passes"] for line in lines)
    return f"{tokens:.1f} in {steps:.1f} steps and {passes:.1f} prefill passes"


def phases(lines: list[dict[str, float]]) -> str:
    """Each phase's percentage of the wall time, for programs that log it."""
    spent = [sum(line.get(f"perf/{name}_s", 0.0) for line in lines) for name in ("generate", "score", "train", "other")]
    return "/".join(f"{100 * part / sum(spent):.0f}" for part in spent) + " %" if any(spent) else ""


if __name__ == "__main__":
    sys.exit(main())
