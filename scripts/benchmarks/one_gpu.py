#!/usr/bin/env python3
"""Speed and memory next to TRL on one GPU.

    python scripts/benchmarks/one_gpu.py --runs 3 --trl-env ~/trl-env
    python scripts/benchmarks/one_gpu.py --only sft --variants ours,trl-defaults
    python scripts/benchmarks/one_gpu.py --size tiny --shorten 32         tries the path, also on a CPU

Both programs train a Qwen3 with random weights in bf16, on the same random words. rlhf plans its own memory. TRL runs
uncompiled, in micro-batches of a fixed size, and only `trl-defaults` recomputes; compare with its fastest variant.
`flat` variants have rows without padding, which TRL offers for SFT only, and `liger` ones have Liger's kernels.
Its adapters are in fp32 and its full weights in bf16, while rlhf has bf16 weights with fp32 masters. Neither uses vLLM.

Speed is tokens without padding per second, after the untimed first steps. In GRPO, it counts each response with its
prompt and at its limit, since a random model hardly ever ends one. Memory is the peak of the tensors on the GPU.
"""

from __future__ import annotations

import argparse
import json
from contextlib import chdir
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import grpo
import numpy as np
import torch
from harness import material
from harness.compare import (
    TRL,
    Variants,
    add_common,
    add_numbers,
    compare,
    environment,
    finish,
    markdown,
    seconds,
    work_directory,
)
from harness.probe import Probe
from harness.training import settings_of, speed_with_reference

from rlhf_cli.commands.gpu_check.inputs import write_timed_model
from rlhf_cli.commands.gpu_check.sizes import SIZES
from rlhf_cli.data.batches import epoch_order

SUPERVISED: Variants = {
    "ours": ("ours", {}),
    "trl-sorted": ("training_trl", {"batching": "sorted"}),
    "trl-sorted-liger": ("training_trl", {"batching": "sorted", "liger": True}),
    "trl-defaults": ("training_trl", {"defaults": True, "micro_batch": 8}),
}
FLAT: Variants = {
    "trl-flat": ("training_trl", {"batching": "padding-free", "micro_batch": 8}),
    "trl-flat-liger": ("training_trl", {"batching": "padding-free", "micro_batch": 8, "liger": True}),
}
VARIANTS = {"sft": {**SUPERVISED, **FLAT}, "rm": SUPERVISED, "grpo": grpo.VARIANTS}
LIGER = "liger-kernel==0.8.7"
# The scripts for a CPU fix these options. Here, rlhf chooses them.
AUTOMATIC = dict.fromkeys(("model.dtype", "train.micro_batch_size", "generation.batch_size"))
PLAIN_TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"


class Workload(NamedTuple):
    """`lengths` are in tokens, and `job` has the other settings of both programs."""

    title: str
    stage: str
    size: str
    lengths: dict[str, int]
    job: dict[str, Any]


DOCUMENTS = {"min_length": 32, "median_length": 600, "max_length": 2048}
PAIRS = {"min_length": 32, "mean_prompt": 300, "mean_answer": 400, "max_length": 2048}
RESPONSES = {"prompt": 128, "response": 1024}
SFT = {"global_batch": 32, "micro_batch": 4, "steps": 5, "skip": 2}
PREFERENCES = {"global_batch": 16, "micro_batch": 2, "steps": 5, "skip": 2}
GRPO = {"prompts": 8, "micro_batch": 8, "steps": 2, "skip": 1}
WORKLOADS = {
    "sft": Workload("SFT, 8B with LoRA", "sft", "8b", DOCUMENTS, SFT | {"lora": True}),
    "sft-full": Workload("SFT, 1.7B in full", "sft", "1.7b", DOCUMENTS, SFT | {"lora": False}),
    "rm": Workload("reward model, 8B with LoRA", "rm", "8b", PAIRS, PREFERENCES | {"lora": True}),
    "grpo": Workload("GRPO, 8B with LoRA", "grpo", "8b", RESPONSES, GRPO | {"lora": True}),
}


def write_model(size: str, work: Path) -> str:
    """Return the directory of a model of this size, which is written on first use."""
    directory = work / size
    if not directory.is_dir():
        write_timed_model(directory, SIZES[size])
        (directory / "chat_template.jinja").write_text(PLAIN_TEMPLATE, encoding="utf-8")
    return str(directory)


def prepare_supervised(job: dict[str, Any]) -> dict[str, Any]:
    """Write the rows, complete the job, and return rlhf's settings."""
    job |= {"data": "in_order.jsonl", "rows": job["steps"] * job["global_batch"], "lr": 1e-5, "dtype": "bf16"}
    job |= {"packing": False, "defaults": False, "batching": "sequential", "precompute": False}
    make_rows = material.documents if job["stage"] == "sft" else material.pairs
    rows = make_rows(job, np.random.default_rng(job["seed"]))
    material.write_rows("rows", rows)
    material.write_rows("in_order", [rows[i] for i in epoch_order(np.arange(len(rows)), job["seed"], 0)])
    lora = "r16" if job["lora"] else "none"
    return settings_of(job["stage"], argparse.Namespace(**job)) | {"model.path": job["model"], "lora": lora}


def prepare_grpo(job: dict[str, Any]) -> dict[str, Any]:
    """As `prepare_supervised`."""
    job |= {"data": "prompts.jsonl", "group_size": grpo.GROUP_SIZE, "mini_batches": 1, "lag": 0, "shots": 0}
    job |= {"full_length": False, "heavy_tail": False}
    draw = np.random.default_rng(job["seed"])
    texts = [material.words(draw, job, job["prompt"]) for _ in range(job["prompts"] * job["steps"])]
    rows = [{"prompt": [{"role": "user", "content": text}]} for text in texts]
    Path(job["data"]).write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return grpo.settings_of(job)


def measure(workload: Workload, options: argparse.Namespace, work: Path) -> dict[str, list[Probe]]:
    """Return the runs of each variant."""
    job = workload.job | {name: max(2, length // options.shorten) for name, length in workload.lengths.items()}
    job |= {"stage": workload.stage, "model": write_model(options.size or workload.size, work)}
    job |= {"result": "result.json", "seed": 0, "vocab": 8000}
    is_grpo = workload.stage == "grpo"
    with chdir(work):
        settings = prepare_grpo(job) if is_grpo else prepare_supervised(job)
    variants = VARIANTS[workload.stage]
    chosen = argparse.Namespace(**vars(options))
    chosen.variants = [name for name in options.variants.split(",") if name in variants]
    env = environment(options.threads, work, gpu=True)
    tag = "objective/kl" if is_grpo else "loss"
    return compare(chosen, workload.stage, variants, settings | AUTOMATIC, job, env, work, tag)


def tokens_per_second(workload: Workload, probe: Probe, shorten: int) -> float:
    skip = workload.job["skip"]
    if workload.stage != "grpo":
        return speed_with_reference(probe, skip)
    length = sum(workload.lengths.values()) / shorten
    return (len(probe.times) - skip) * workload.job["prompts"] * grpo.GROUP_SIZE * length / seconds(probe, skip)


def table_rows(workload: Workload, runs: dict[str, list[Probe]], shorten: int) -> list[dict[str, str]]:
    rows = []
    for name, probes in runs.items():
        speeds = [tokens_per_second(workload, probe, shorten) for probe in probes]
        rows.append(
            {
                "workload": workload.title,
                "program": name,
                "tokens/s": f"{median(speeds):,.0f} ({min(speeds):,.0f} to {max(speeds):,.0f})",
                "peak GiB": f"{median(probe.peak_mib for probe in probes) / 1024:.1f}",
                "first losses": ", ".join(f"{loss:.4f}" for loss in probes[0].losses[:3]),
            }
        )
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(WORKLOADS), default=list(WORKLOADS), help="default: all")
    parser.add_argument("--size", choices=list(SIZES), help="instead of each workload's own")
    add_numbers(parser, {"runs": 1, "threads": 8, "shorten": 1})
    variants = {**VARIANTS["sft"], **VARIANTS["grpo"]}
    add_common(parser, variants, "ours,trl-sorted-liger,trl-flat-liger,trl,trl-continuous", f"{TRL} {LIGER}")
    options = parser.parse_args()
    if unknown := set(options.variants.split(",")) - variants.keys():
        parser.error(f"--variants: no {', '.join(unknown)}; allowed: {', '.join(variants)}")
    results = {}
    rows = []
    with work_directory(options.work) as work:
        for name in options.only:
            results[name] = measure(WORKLOADS[name], options, work)
            rows += table_rows(WORKLOADS[name], results[name], options.shorten)
    print(f"{markdown(rows)}\n\n{torch.cuda.get_device_name() if torch.cuda.is_available() else 'no GPU'}")
    finish(options, results)


if __name__ == "__main__":
    main()
