#!/usr/bin/env python3
"""CPU time and peak memory of the host's work in the `qwen3_8b` recipes, during which all GPUs would wait.

    python scripts/benchmarks/host_time.py TEXT --baseline CHECKOUT
    python scripts/benchmarks/host_time.py TEXT --only raft --ranks 8 --scale 0.125 --work DIR --profile

TEXT is a few MB of natural text, from which prompts, responses and conversations are cut.

raft, ppo and grpo run the real loop on one thread, as rank 0 of many; harness/replay.py says what counts. The result is
the median of the iterations after the first. grpo also stores its responses in flight. parsing is the time of the main
process while workers tokenize conversations for SFT, extrapolated to a million. Memory is the resident peak of the
measured process, with its imports.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import shutil
from collections.abc import Iterable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from harness import compare


class Recipe(NamedTuple):
    """How a stage's recipe is replayed.

    Attributes:
        mean_length: Of the responses in tokens, before generation.max_new_tokens truncates them.
        token_budget: Of a pass, as planned for GPUs of 80 GB.
        num_repeats: The measured iterations for each number of ranks.
    """

    size_option: str
    mean_length: int
    token_budget: int
    num_repeats: int
    options: tuple[str, ...]


CHAT = ("data.path=prompts.jsonl", "data.eval_path=held_out_prompts.jsonl", "reward.sources=[{path: reward}]")
MATH = (
    "data.path=problems.jsonl",
    "data.eval_path=held_out_problems.jsonl",
    "data.validation_split_percentage=0",
    "generation.vllm.offload_trainer=null",  # the recipe sets it, but the replay has the built-in engine
)
RECIPES = {
    "raft": Recipe("raft.batch_size", 450, 4898, 3, CHAT),
    "ppo": Recipe("ppo.rollout_batch_size", 450, 23906, 3, CHAT),
    "grpo": Recipe("ppo.rollout_batch_size", 4400, 9314, 2, MATH),
}
PARTS = [*RECIPES, "parsing"]
BATCH_SIZE = 1024  # the value of each `size_option`
BATCH_UNIT = 32  # whole groups and mini-batches
ROLLOUTS_MB = 1000
NUM_HELD_OUT = 256
NUM_CONVERSATIONS = 4000
FEW_CONVERSATIONS = 400  # enough to start the workers; their time is subtracted as the fixed cost
CHARACTERS_PER_TOKEN = 3.7
LENGTH_SIGMA = 0.7


def main() -> None:
    options = parse()
    rows = []
    with compare.work_directory(options.work) as work:
        write_inputs(options, work)
        for part in options.only:
            ours = measure(part, "this", compare.ROOT, options, work)
            theirs = measure(part, "baseline", options.baseline.resolve(), options, work) if options.baseline else {}
            rows += [table_row(label, result, theirs.get(label)) for label, result in ours.items()]
    print(f"{compare.describe_cpu()}, {compare.load()}\n\n{compare.markdown(rows)}")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--baseline", type=Path, help="another checkout to compare with, of 0.8.0 or later")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--ranks", nargs="+", type=int, default=[8, 64])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the responses and conversations")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="with a chat template")
    parser.add_argument("--work", type=Path, help="a directory that keeps the inputs for the next run")
    parser.add_argument("--profile", action="store_true", help="write flame graphs' folded stacks (µs) to --work")
    options = parser.parse_args()
    if options.baseline and not (options.baseline / "rlhf_cli").is_dir():  # the installed package would be measured
        parser.error(f"--baseline: {options.baseline} has no rlhf_cli/")
    if options.profile and not options.work:
        parser.error("--profile needs --work")
    return options


def write_inputs(options: argparse.Namespace, work: Path) -> None:
    """Write the datasets, and the models and tokens unless `work` has those of this text and tokenizer."""
    text = options.text.read_text(encoding="utf-8")
    job = {"text": str(options.text.resolve()), "size": len(text), "tokenizer": compare.local_model(options.tokenizer)}
    made_from = work / "made_from.json"
    if not made_from.is_file() or json.loads(made_from.read_bytes()) != job:
        compare.run_script("replay_inputs", job, compare.environment(1, work), work)
        made_from.write_text(json.dumps(job), encoding="utf-8")
    rng = random.Random(0)

    def passage(mean_tokens: int) -> str:
        num_tokens = rng.lognormvariate(math.log(mean_tokens) - LENGTH_SIGMA**2 / 2, LENGTH_SIGMA)
        length = math.ceil(CHARACTERS_PER_TOKEN * min(num_tokens, 4 * mean_tokens))
        start = rng.randrange(len(text) - length)
        return text[start : start + length].strip()

    def messages(num_rounds: int, **mean_tokens: int) -> list[dict[str, str]]:
        return [{"role": role, "content": passage(mean)} for role, mean in num_rounds * list(mean_tokens.items())]

    def write(name: str, rows: Iterable[dict[str, Any]]) -> None:
        with (work / f"{name}.jsonl").open("w", encoding="utf-8") as file:
            file.writelines(json.dumps(row) + "\n" for row in rows)

    for prefix, count in (("", 2 * batch_size(options.scale)), ("held_out_", math.ceil(NUM_HELD_OUT * options.scale))):
        write(f"{prefix}prompts", ({"prompt": messages(1, user=120)} for _ in range(count)))
        write(f"{prefix}problems", ({"question": passage(60), "answer": "18"} for _ in range(count)))
    for name, count in (("few", 0), ("many", math.ceil(NUM_CONVERSATIONS * options.scale))):
        write(name, ({"messages": messages(3, user=70, assistant=310)} for _ in range(FEW_CONVERSATIONS + count)))


def batch_size(scale: float) -> int:
    return BATCH_UNIT * max(1, round(BATCH_SIZE * scale / BATCH_UNIT))


def measure(part: str, name: str, checkout: Path, options: argparse.Namespace, work: Path) -> dict[str, Any]:
    """Run a part with the package of `checkout`. Returns the seconds and the peaks of memory, by label."""
    output = f"{part}_{name}"
    job: dict[str, Any] = {"output": output, "profile": options.profile}
    env = compare.environment(1, work) | {
        "PYTHONPATH": f"{checkout}{os.pathsep}{compare.BENCHMARKS}",
        "MALLOC_PERTURB_": "0",  # with any such variable, a rank keeps malloc's defaults, as it does on a GPU
    }
    if recipe := RECIPES.get(part):
        shutil.rmtree(work / output, ignore_errors=True)
        command = [
            *(part, "conf=qwen3_8b", "model.path=policy", "launch.num_processes=1", "generation.engine=own"),
            f"run_dir={output}",
            f"{recipe.size_option}={batch_size(options.scale)}",
            f"train.micro_batch_tokens={recipe.token_budget}",
            f"logging.max_rollouts_mb={ROLLOUTS_MB * options.scale}",
            *recipe.options,
        ]
        job |= {"command": command, "mean_length": recipe.mean_length, "ranks": options.ranks * recipe.num_repeats}
    compare.run_script("replay" if recipe else "serial_parsing", job, env, work)
    return json.loads((work / f"{output}.json").read_bytes())


def table_row(label: str, ours: dict[str, list[float]], theirs: dict[str, list[float]] | None) -> dict[str, str]:
    seconds = median(ours["seconds"])
    row = {"work": label, "CPU s": f"{seconds:.2f}", "peak MiB": f"{max(ours['peak_mib']):,.0f}"}
    if theirs is None:
        return row
    return row | {
        "baseline CPU s": f"{median(theirs['seconds']):.2f}",
        "times as fast": f"{median(theirs['seconds']) / seconds:.1f}",
        "memory / baseline": f"{max(ours['peak_mib']) / max(theirs['peak_mib']):.2f}",
    }


if __name__ == "__main__":
    main()
