"""Count one optimizer step of the 8B recipes, as rank 0 of 8 on the simulated GPU, with and without the fast paths.

    python scripts/benchmarks/step_counts.py [sft dpo long grpo window]      all by default; minutes each

The stages' own code runs with DeepSpeed, on tensors without values and on rows of log-normal lengths. Pairs, calls and
bytes are counts. Times and MFU are estimates from the rates in harness/counter.py, which assume that the host keeps up,
that ZeRO-3's collectives overlap with computation, and that a compiled function reads and writes each tensor once.
cuDNN is counted at the rate of flash attention. MFU includes attention and excludes recomputation.

iteration_counts.py counts whole iterations of PPO and RAFT.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from transformers import PretrainedConfig

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the simulated GPU belongs to the tests

from harness.counter import LINK_BYTES, PEAK_FLOPS, StepCounter

from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.layout.documents import Documents
from rlhf_cli.models.layout.kernel_checks import Heads, fast_kernels
from rlhf_cli.models.layout.row_layout import _torch_kernels
from rlhf_cli.models.load import meta_model
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT
from rlhf_cli.models.trainable import multiplied_parameters
from rlhf_cli.stages import dpo
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.supervised.loop import Loop
from rlhf_cli.training.supervised.responses import ResponseReader
from rlhf_cli.training.supervised.text import TextObjective
from tests.support import simulated_gpu, simulated_runs
from tests.support.ranks import fork_context
from tests.support.simulated_runs import LLAMA3_1_8B, QWEN3_8B, USABLE, WORLD_SIZE, Finished, for_all_ranks
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import tiny_tokenizer

COUNTED_STEP = 3  # ZeRO-3 has traced the order of the modules by then
PLAIN = ["model.varlen_attention=false", "model.compile=false", "model.gradient_checkpointing=true"]
WINDOW = 1024
WINDOW_LENGTHS = (32768, 65536, 131072)


class Workload(NamedTuple):
    """`plain` has the overrides which, with PLAIN, turn the fast paths off."""

    recipe: str
    model: PretrainedConfig
    rows: list[dict[str, str]]
    overrides: list[str]
    plain: list[str]


def workloads() -> dict[str, Workload]:
    random = np.random.default_rng(0)

    def lengths(mean: int, sigma: float, longest: int) -> np.ndarray:
        return np.clip(random.lognormal(np.log(mean) - sigma**2 / 2, sigma, 128), 20, longest).astype(int)

    def text(length: float) -> str:
        """Each letter is a token."""
        return ("speak, " * 1000)[: int(length)]

    chats = [
        {"prompt": f"{i} {text(n / 5)}", "response": text(0.8 * n)} for i, n in enumerate(lengths(1100, 0.5, 3900))
    ]
    sizes = zip(lengths(160, 0.9, 900), lengths(300, 0.7, 1000), lengths(260, 0.7, 1000), strict=True)
    pairs = [
        {"prompt": f"{i} {text(prompt)}", "chosen": f"y{text(chosen)}", "rejected": f"n{text(rejected)}"}
        for i, (prompt, chosen, rejected) in enumerate(sizes)
    ]
    questions = [{"question": f"{i} {text(200)}", "answer": "1"} for i in range(16)]
    epochs = ["train.epochs=9", "train.global_batch_size=128"]
    rollouts = ["generation.max_new_tokens=5000", "ppo.rollout_batch_size=64", "train.share_prompts=auto"]
    return {
        "sft": Workload("sft/llama3_8b", LLAMA3_1_8B, chats, epochs, ["train.micro_batch_size=2"]),
        "dpo": Workload("dpo/llama3_8b", LLAMA3_1_8B, pairs, epochs, ["train.micro_batch_size=2"]),
        "long": Workload(
            "sft/llama3_8b_128k", LLAMA3_1_8B, chats[:110], [epochs[0], "train.global_batch_size=110"], []
        ),
        "grpo": Workload("grpo/qwen3_8b", QWEN3_8B, questions, rollouts, ["train.micro_batch_size=2"]),
    }


def count_step(workload: Workload, is_plain: bool) -> Counter[str]:
    """Call it in a process of its own."""
    simulated_gpu.install_shapes(WORLD_SIZE, USABLE[80] - CUDA_CONTEXT, USABLE[80])
    counter = StepCounter(WORLD_SIZE)
    stage, name = workload.recipe.split("/")
    owner = Updater if stage == "grpo" else Loop
    with tempfile.TemporaryDirectory() as folder, simulated_runs.without_values(), ExitStack() as stack:
        for patch in (
            for_all_ranks(SampleGenerator, "generate"),
            for_all_ranks(ResponseReader, "measure"),
            mock.patch.object(TextObjective, "probe", return_value=[]),
            mock.patch.object(dpo.PreferenceObjective, "probe", return_value=[]),
            mock.patch.object(dpo, "reference_logprobs", return_value={}),
            mock.patch.object(Engine, "forward", counting_tokens(counter, Engine.forward)),
            mock.patch.object(owner, "_step", counting_one_step(counter, owner._step)),
        ):
            stack.enter_context(patch)
        words = [f"conf={name}"]
        words += simulated_runs.write_inputs(Path(folder), stage, workload.model, words)
        write_rows(Path(folder, "rows.jsonl"), workload.rows)
        words += [*workload.overrides, *(PLAIN + workload.plain if is_plain else [])]
        with suppress(Finished):
            simulated_runs.run_stage(stage, Ranks(0, WORLD_SIZE, 0, simulated_gpu.GPU), f"{folder}/run", words)
    return counter.totals


def counting_one_step(counter: StepCounter, step: Any) -> Any:
    def counted(*args: Any, **kwargs: Any) -> Any:
        counter.totals["steps"] += 1
        if counter.totals["steps"] < COUNTED_STEP:
            return step(*args, **kwargs)
        with counter.switched(True):
            step(*args, **kwargs)
        raise Finished

    return counted


def counting_tokens(counter: StepCounter, forward: Any) -> Any:
    """Engine.forward, which also counts the tokens and the attention pairs that the loss needs."""
    pad_id = tiny_tokenizer().pad_token_id

    def counted(engine: Engine, **inputs: Any) -> Any:
        if counter.is_on:
            with counter.switched(False):
                is_token = np.array(inputs["input_ids"].tolist()) != pad_id
                positions = np.array(inputs["position_ids"].tolist())[is_token]
            num_sharing = 1 if engine.ranks.sequence is None else engine.ranks.sequence.size
            counter.totals["micro_batches"] += 1
            counter.totals["tokens"] += len(positions) / num_sharing
            counter.totals["needed_pairs"] += int((positions + 1).sum()) / num_sharing
            counter.totals["zero_stage"] = engine.zero_stage
        return forward(engine, **inputs)

    return counted


def table_row(label: str, model: PretrainedConfig, totals: Counter[str]) -> str:
    layers = model.num_hidden_layers
    needed_head_pairs = totals["needed_pairs"] * layers * model.num_attention_heads
    flops = (
        6 * multiplied_parameters(meta_model(model)).total * totals["tokens"] + 12 * model.head_dim * needed_head_pairs
    )
    parts = [totals[f"{part}_seconds"] for part in ("product", "attention", "elementwise")]
    link_seconds = totals["link_bytes"] / LINK_BYTES
    seconds = max(sum(parts), link_seconds) if totals["zero_stage"] == 3 else sum(parts) + link_seconds
    cells = [
        label,
        f"{totals['micro_batches']}",
        f"{totals['head_pairs'] / needed_head_pairs:.2f}",
        f"{totals['attention_calls'] / layers / totals['micro_batches']:.3g}",
        f"{totals['link_bytes'] / 1e9:.0f}",
        " + ".join(f"{part:.2f}" for part in parts),
        f"{totals['tokens'] / seconds:,.0f}",
        f"{flops / seconds / PEAK_FLOPS:.0%}",
    ]
    return f"| {' | '.join(cells)} |"


def count_window(is_plain: bool) -> list[Counter[str]]:
    """The backward pass of one layer with 4 heads of 128, for each length. Call it in a process of its own."""
    simulated_gpu.install_shapes(WORLD_SIZE)
    counter = StepCounter(WORLD_SIZE)
    fast_kernels.are_allowed = not is_plain
    found = []
    for length in WINDOW_LENGTHS:
        shape = (1, length, 4, 128)
        states = [torch.empty(shape, dtype=torch.bfloat16, device="cuda").requires_grad_() for _ in range(3)]
        by_head = [part.transpose(1, 2) for part in states]
        kernels = _torch_kernels(Heads.of(*by_head), WINDOW, None, 0.0)
        output = Documents(torch.arange(length)[None]).attend(kernels, *by_head)
        counter.totals = Counter()
        with counter.switched(True):
            output.backward(torch.empty_like(output))
        found.append(counter.totals)
    return found


def in_own_process(function: Any, *args: Any) -> Any:
    with ProcessPoolExecutor(1, fork_context()) as pool:
        return pool.submit(function, *args).result()


def main() -> None:
    known = workloads()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=[*known, "window"], help=f"{', '.join(known)} or window")
    parser.add_argument("--fast-only", action="store_true", help="skip the runs without the fast paths")
    options = parser.parse_args()
    variants = {"fast": False} if options.fast_only else {"plain": True, "fast": False}
    print(
        "| step | micro-batches | pairs ÷ needed | calls per layer | GB sent | products + attention + elementwise, s"
        " | tokens/s per GPU | MFU |\n| --- |" + " ---: |" * 7
    )
    for name in options.names:
        for variant, is_plain in variants.items():
            if name != "window":
                totals = in_own_process(count_step, known[name], is_plain)
                print(table_row(f"{known[name].recipe}, {variant}", known[name].model, totals), flush=True)
    for variant, is_plain in variants.items() if "window" in options.names else ():
        for length, totals in zip(WINDOW_LENGTHS, in_own_process(count_window, is_plain), strict=True):
            counts = f"{totals['elementwise_bytes'] / 1e9:.2f} GB moved, {totals['head_pairs'] / 4e6:.1f}M pairs"
            print(f"backward pass of a window of {WINDOW}, {variant}, {length} tokens: {counts}")


if __name__ == "__main__":
    main()
