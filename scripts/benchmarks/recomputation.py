#!/usr/bin/env python3
"""The speed of training with recomputation by pass, relative to recomputing the same blocks in every pass.

    OMP_NUM_THREADS=2 python scripts/benchmarks/recomputation.py

The defaults have the proportions of PPO's 8B recipe: the largest pass recomputes 84% of the blocks, and the average one
has 38% of its tokens. The limits are the memory plan's for this model. Both settings take turns on the same random
tokens, in fp32 with all weights trained. Each time is the best of --runs, for the forward and backward passes alone.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time

import numpy as np
import torch
from harness.compare import load, markdown

from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.distributed.engine import Engine, make_engine, param_groups
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.models.recomputation import PlannedRecomputation, enable_gradient_checkpointing
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, ModelConfig, OptimConfig
from rlhf_cli.training.plan.recomputation import LargestPass, plan_recomputation


def open_engine(options: argparse.Namespace, ranks: distributed.Ranks) -> Engine:
    settings = ModelConfig()
    deepspeed = DeepspeedConfig("zero2", {"zero_optimization": {"stage": 2}})
    model = load_policy(settings, options.model, torch.float32).train()
    memory = TrainingMemory(model.config, settings, LoraConfig(), deepspeed, torch.float32, 1, options.length, True)
    largest = LargestPass(memory, options.most_rows, options.length)
    planned = plan_recomputation([largest], options.fraction, memory.num_blocks)
    enable_gradient_checkpointing(model, planned)
    enable_loss(model)
    return make_engine(model, param_groups(model, 0.0), OptimConfig(), deepspeed, torch.float32, ranks, planned)


def step(engine: Engine, passes: list[torch.Tensor]) -> tuple[float, float]:
    """Return the seconds of the passes and the norm of their gradient. The weights stay."""
    start = time.perf_counter()
    for tokens in passes:
        positions = torch.arange(tokens.shape[1]).expand_as(tokens)
        engine.backward(engine.forward(input_ids=tokens, position_ids=positions, targets=tokens) / tokens.numel())
    return time.perf_counter() - start, engine.step(0.0)


def measure(options: argparse.Namespace, engine: Engine) -> list[dict[str, str]]:
    assert engine.recomputation is not None
    by_pass = engine.recomputation.planned
    settings = {"in every pass": PlannedRecomputation(by_pass), "by pass": by_pass}
    torch.manual_seed(0)
    passes = [torch.randint(engine.module.config.vocab_size, (rows, options.length)) for rows in options.rows]
    results: dict[str, list[tuple[float, float]]] = {name: [] for name in settings}
    for _ in range(options.runs):
        for name, planned in settings.items():
            engine.recomputation.planned = planned
            results[name].append(step(engine, passes))
    rows = []
    for name, planned in settings.items():
        seconds, norm = min(results[name])
        recomputed = np.average([planned.fraction_for(tokens.numel()) for tokens in passes], weights=options.rows)
        speed = min(results["in every pass"])[0] / seconds
        cells = {"recomputed": f"{recomputed:.0%}", "seconds": f"{seconds:.1f}", "speed": f"{speed:.2f}"}
        rows.append({"recomputation": name, **cells, "gradient norm": f"{norm:.6f}"})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--length", type=int, default=128, help="the tokens of a row")
    parser.add_argument("--most-rows", type=int, default=16, help="the rows of the largest planned pass")
    parser.add_argument("--fraction", type=float, default=0.84, help="of the blocks, which that pass recomputes")
    parser.add_argument("--rows", type=int, nargs="+", default=[5, 6, 7], help="the rows of each timed pass")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(RANK="0", WORLD_SIZE="1", LOCAL_RANK="0", RLHF_STORE=f"{folder}/store")
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        table = measure(options, open_engine(options, distributed.init(600)))
        torch.distributed.destroy_process_group()
    print(f"{markdown(table)}\n\n{torch.get_num_threads()} threads, {load()}")


if __name__ == "__main__":
    main()
