"""sft.py, rm.py and dpo.py: side by side with others, and 1 -> 2 ranks."""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from statistics import median
from typing import Any

from harness.compare import (
    TRL,
    Variants,
    add_common,
    add_numbers,
    check,
    compare,
    environment,
    finish,
    load,
    local_model,
    markdown,
    memory_mib,
    read_run,
    rlhf,
    run_script,
    seconds,
    speeds,
    spread,
    training_imports_mib,
    work_directory,
)  # fmt: skip
from harness.probe import Probe

SHAPE = {"hidden": 512, "layers": 8, "heads": 8, "vocab": 16384, "max-length": 512}
PAIRS = {"mean-prompt": 120, "mean-answer": 60}
LENGTHS = {"sft": {"min-length": 16, "median-length": 120}, "rm": PAIRS, "dpo": PAIRS}
WORK = {"steps": 8, "skip": 2, "global-batch": 32, "micro-batch": 8, "threads": 2, "runs": 3}
OTHER_WORK = ("trl+packing", "trl-defaults")


def main(stage: str, about: str, variants: Variants) -> int:
    options = parse(stage, about, variants)
    with work_directory(options.work) as work:
        env = environment(options.threads, work)
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | float | str)}
        job |= {"stage": stage, "model": "model", "data": "in_order.jsonl", "result": "result.json", "packing": False,
                "defaults": False, "batching": "sequential", "precompute": False}  # fmt: skip
        lengths = {"min_length": 1, "rows": options.steps * options.global_batch, "weights": True}
        if options.model is not None:
            lengths |= {"pretrained": local_model(options.model), "pairs": str(options.data.resolve())}
        run_script("material", lengths | job, env, work)
        print(describe(stage, options), flush=True)
        settings, figures = settings_of(stage, options), {}
        if options.variants:
            changed = {
                name: (program, changes | packed_batch(options, work) if changes.get("packing") else changes)
                for name, (program, changes) in variants.items()
            }
            figures["comparison"] = compare(options, stage, changed, settings, job, env, work)
            print(comparison(stage, options, figures["comparison"]))
        if options.scaling:
            figures["scaling"] = scale(stage, options, settings, env, work)
        finish(options, figures)
    return 0


def parse(stage: str, about: str, variants: Variants) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=about, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_numbers(parser.add_argument_group("model and data"), SHAPE | LENGTHS[stage] | {"seed": 0})
    add_numbers(parser.add_argument_group("training"), WORK)
    parser.add_argument("--lr", type=float, default=1e-4, help="default 1e-4")
    parser.add_argument("--dtype", choices=("fp32", "bf16"), default="fp32")
    parser.add_argument("--model", help="a real model (Hub ID or directory) instead of the random one; needs --data")
    parser.add_argument("--data", type=Path, help="HH-RLHF pairs as JSON lines with `chosen` and `rejected`")
    add_common(parser, variants, ",".join(variants), TRL)
    parser.add_argument("--no-scaling", dest="scaling", action="store_false", help="leave 1 -> 2 ranks out")
    options = parser.parse_args()
    check(parser, options, variants)
    if (options.model is None) != (options.data is None):
        parser.error("--model and --data go together")
    return options


def settings_of(stage: str, options: argparse.Namespace) -> dict[str, Any]:
    """Of `rlhf sft` and `rlhf rm`; everything else is the program's default."""
    return {
        "run_dir": "run",
        "resume": "never",
        "model.path": "model",
        "model.dtype": options.dtype,
        "data.path": "rows.jsonl",
        "data.format": "text_only" if stage == "sft" else "paired",
        "data.template": "none",
        "data.max_length": options.max_length,
        "optim.lr": options.lr,
        "optim.schedule": "constant",
        "optim.warmup_ratio": 0,
        "train.max_steps": options.steps,
        "train.global_batch_size": options.global_batch,
        "train.micro_batch_size": options.micro_batch,
        "train.seed": options.seed,
        "launch.num_processes": 1,
        **({"generation.num_prompts": 0} if stage != "rm" else {}),
        **({"dpo.sft_coef": 0} if stage == "dpo" else {}),
        "data.validation_split_percentage": 0,
    }


def packed_batch(options: argparse.Namespace, work: Path) -> dict[str, int]:
    """TRL's batch counts packed rows: as many as hold about the tokens of a global batch of documents."""
    tokens = json.loads((work / "tokens.json").read_text(encoding="utf-8"))
    rows = max(1, round(tokens / options.steps / options.max_length))
    forwards = -(-rows // options.micro_batch)
    micro = -(-rows // forwards)
    return {"micro_batch": micro, "global_batch": micro * forwards}


def describe(stage: str, options: argparse.Namespace) -> str:
    """The heading of the tables: what ran, on what."""
    rows = "pairs with prompts of {mean_prompt} and answers of {mean_answer} tokens on average, at most {max_length}"
    if stage == "sft":
        rows = "documents of {min_length} to {max_length} tokens"
    rows = rows.format_map(vars(options))
    model = f"Llama hidden {options.hidden}, {options.layers} layers, vocabulary {options.vocab}"
    if options.model is not None:
        model = options.model
        rows = f"HH-RLHF conversations of at most {options.max_length} tokens"
    return (
        f"{model}; {options.dtype}; {rows};"
        f" global batch {options.global_batch}, micro-batch {options.micro_batch};"
        f" {options.steps} steps, the first {options.skip} left out; {options.runs} runs, in turn;"
        f" {options.threads} threads on {os.cpu_count()} cores; {load()}"
    )


def comparison(stage: str, options: argparse.Namespace, probes: dict[str, list[Probe]]) -> str:
    """Medians over runs; ratios are against the fastest of TRL's variants that train on our rows in our precision."""
    speed = {name: median(speeds(found, options.skip)) for name, found in probes.items()}
    overall = {name: median(speed_with_reference(run, options.skip) for run in found) for name, found in probes.items()}
    candidates = [name for name in probes if name.startswith("trl") and not name.startswith(OTHER_WORK)]
    base = max(candidates, key=lambda name: overall[name], default=next(iter(probes)))
    rows = []
    for name, found in probes.items():
        memory = memory_mib(found)
        pairs = {"pairs/s": f"{median(speeds(found, options.skip, 'samples')):,.2f}"} if stage != "sft" else {}
        in_all = overall[name] / overall[base]
        rows.append(
            {
                "program": name,
                **pairs,
                "tokens/s": f"{speed[name]:,.0f}",
                "spread": spread(speeds(found, options.skip)),
                f"÷ {base}": f"{speed[name] / speed[base]:.2f}",
                **({"with the reference pass": f"{in_all:.2f}"} if stage == "dpo" and not options.cpu_time else {}),
                "peak MiB above imports": f"{memory:,.0f}",
                f"memory ÷ {base}": f"{memory / memory_mib(probes[base]):.2f}",
                "first losses": first_losses(found),
            }
        )
    return markdown(rows)


def speed_with_reference(probe: Probe, skip: int) -> float:
    """Tokens per second of one epoch, with the part of an earlier reference pass that the timed steps account for."""
    tokens = sum(probe.tokens[skip:])
    return tokens / (seconds(probe, skip) + probe.reference_seconds * tokens / sum(probe.tokens))


def first_losses(probes: list[Probe]) -> str:
    return ", ".join(f"{loss:.5f}" for loss in probes[0].losses[:3])


def scale(
    stage: str, options: argparse.Namespace, settings: dict[str, Any], env: dict[str, str], work: Path
) -> dict[int, list[Probe]]:
    """One rank against two, one thread each. Prints a table."""
    env = env | {"OMP_NUM_THREADS": "1"}
    imports = training_imports_mib(stage, env, work)
    probes: dict[int, list[Probe]] = {1: [], 2: []}
    for number in range(options.runs):
        for ranks, found in probes.items():
            print(f"run {number + 1}: {ranks} rank(s)", file=sys.stderr, flush=True)
            rlhf(stage, settings | {"launch.num_processes": ranks}, env, work)
            found.append(read_run(work / "run", "loss"))
            found[-1].imports_mib = imports
    speed = {ranks: median(speeds(found, options.skip)) for ranks, found in probes.items()}
    rows = [
        {
            "ranks": str(ranks),
            "tokens/s": f"{speed[ranks]:,.0f}",
            "spread": spread(speeds(found, options.skip)),
            "× 1 rank": f"{speed[ranks] / speed[1]:.2f}",
            "peak MiB above imports of rank 0": f"{memory_mib(found):,.0f}",
            "first losses": first_losses(found),
        }
        for ranks, found in probes.items()
    ]
    print(f"\nrlhf {stage}, one thread per rank\n\n{markdown(rows)}")
    return probes
