#!/usr/bin/env python3
"""Memory and time of `rlhf merge-lora`, side by side with PEFT's merge_and_unload.

    python scripts/benchmarks/merge.py                                a random Llama of 1.4 GB in bf16, in five files
    python scripts/benchmarks/merge.py --dtype fp32 --runs 5
    python scripts/benchmarks/merge.py --layers 4 --hidden 512        smaller, to try it

Both merge the same adapter of all linear layers into the same files, one after the other, several times in turn, each
in a process of its own, and write files of the same size. Prints a Markdown table, writes all figures as JSON. Memory
is the most that the process held and the kernel could not take back (mapped files are no part of it), less what its
imports take; seconds are those from the first file that is opened to the last one that is written (ours: digests of
base and adapter included), without imports. The last column compares the merged weights of both with W + scale·B·A in
fp32, rounded once.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from pathlib import Path
from statistics import median
from typing import Any

from harness.compare import add_numbers, environment, finish, markdown, rlhf, run, run_script, work_directory

FOLDERS = {"rlhf merge-lora": "ours/model", "merge_and_unload": "peft"}
Runs = list[tuple[float, float]]  # (seconds, peak MiB above imports) of each


def main() -> int:
    options = parse()
    with work_directory(options.work) as work:
        env = environment(options.threads, work)
        job = {name: value for name, value in vars(options).items() if isinstance(value, int | str)}
        shutil.rmtree(work / "base", ignore_errors=True)
        run_script("material", job | {"stage": "merge", "heads": options.hidden // 64}, env, work)
        files = [file.stat().st_size for file in (work / "base").glob("*.safetensors")]
        print(
            f"Llama hidden {options.hidden}, {options.layers} layers, vocabulary {options.vocab}:"
            f" {sum(files) / 1e9:.2f} GB in {options.dtype}, {len(files)} files; rank {options.rank};"
            f" {options.threads} threads, {os.cpu_count()} cores\n"
        )
        imports = imports_mib(env, work)
        found: dict[str, Runs] = {name: [] for name in FOLDERS}
        for number in range(options.runs):
            print(f"run {number + 1}", file=sys.stderr, flush=True)
            found["rlhf merge-lora"].append(run_ours(options, env, work, imports))
            run_script("peers/merge_peft", {"shard": options.shard}, env, work)
            peft = json.loads((work / "peft.json").read_text(encoding="utf-8"))
            seconds = peft["times"][1] - peft["times"][0]
            found["merge_and_unload"].append((seconds, peft["peak_mib"] - peft["imports_mib"]))
        print(table(found, {name: share_off(work, folder) for name, folder in FOLDERS.items()}, sum(files)))
        finish(options, {"seconds and MiB of each run": found})
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_numbers(parser, {"hidden": 1536, "layers": 20, "vocab": 32000, "rank": 16, "seed": 0, "threads": 2, "runs": 3})
    parser.add_argument("--dtype", choices=("bf16", "fp32"), default="bf16", help="of base and result; default bf16")
    parser.add_argument("--shard", default="300MB", help="size of the files of base and result; default 300MB")
    parser.add_argument("--work", type=Path, help="keep models here")
    parser.add_argument("--json", type=Path, help="write all figures to this file")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error(f"--runs: {options.runs}; allowed: 1 or more")
    return options


def imports_mib(env: dict[str, str], work: Path) -> float:
    """Memory of a rank that has imported the stage and done nothing."""
    # The model's module would be imported later, by the work itself.
    modules = "rlhf_cli.launch.worker, transformers.models.llama.modeling_llama, rlhf_cli.stages.merge_lora"
    program = f"import harness.probe, {modules}; print(harness.probe.private_mib())"
    return float(run([sys.executable, "-c", program], env, work).split()[-1])


def run_ours(options: argparse.Namespace, env: dict[str, str], work: Path, imports: float) -> tuple[float, float]:
    settings = {
        "run_dir": "ours", "merge.adapter": "adapter", "merge.max_shard_size": options.shard, "merge.verify": "never",
    }  # fmt: skip
    rlhf("merge-lora", settings, env, work)
    metrics = json.loads((work / "ours" / "manifest.json").read_text(encoding="utf-8"))["metrics"]
    return metrics["seconds"], metrics["perf/peak_memory_gb"] * 1024 - imports


def share_off(work: Path, merged: str) -> float:
    """Share of the weights of three layers that are not W + scale·B·A in fp32, rounded once."""
    import torch
    from safetensors import safe_open

    def read(folder: str, name: str) -> Any:
        for file in sorted((work / folder).glob("*.safetensors")):
            with safe_open(file, framework="pt") as opened:
                if name in opened.keys():  # noqa: SIM118  not a mapping
                    return opened.get_tensor(name)
        raise SystemExit(f"{folder} has no {name}")

    settings = json.loads((work / "adapter" / "adapter_config.json").read_text(encoding="utf-8"))
    off = total = 0
    for module in ("self_attn.q_proj", "mlp.up_proj", "mlp.down_proj"):
        name = f"model.layers.0.{module}"
        a, b = (read("adapter", f"base_model.model.{name}.lora_{side}.weight").float() for side in "AB")
        base = read("base", f"{name}.weight")
        wanted = (base.float() + settings["lora_alpha"] / settings["r"] * (b @ a)).to(base.dtype).float()
        # What fp32 itself leaves open is not counted.
        close = torch.isclose(read(merged, f"{name}.weight").float(), wanted, rtol=1e-5, atol=1e-7)
        off, total = off + int((~close).sum()), total + wanted.numel()
    return off / total


def table(found: dict[str, Runs], wrong: dict[str, float], size: int) -> str:
    """Medians; ratios are against PEFT. size: of the model, in bytes."""
    middle = {name: [median(column) for column in zip(*runs, strict=True)] for name, runs in found.items()}
    peft_seconds, peft_memory = middle["merge_and_unload"]
    return markdown(
        [
            {
                "program": name,
                "seconds": f"{seconds:.2f}",
                "÷ PEFT": f"{seconds / peft_seconds:.2f}",
                "peak MiB above imports": f"{memory:,.0f}",
                "memory ÷ PEFT": f"{memory / peft_memory:.3f}",
                "÷ model": f"{memory * 2**20 / size:.3f}",
                "weights off fp32's": f"{wrong[name]:.2%}",
            }
            for name, (seconds, memory) in middle.items()
        ]
    )


if __name__ == "__main__":
    sys.exit(main())
