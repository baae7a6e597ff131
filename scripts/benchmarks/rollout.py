#!/usr/bin/env python3
"""Tokens/s of rlhf's sampler, beside model.generate, transformers' continuous batching, and vLLM.

    python scripts/benchmarks/rollout.py                              a small Llama on CPU, fp32 and bf16
    python scripts/benchmarks/rollout.py --dtype bf16 --runs 5 --threads 2
    python scripts/benchmarks/rollout.py --gpu                        a 1B Llama in bf16; needs CUDA
    python scripts/benchmarks/rollout.py --quick                      seconds; tries the path, says nothing about speed
    python scripts/benchmarks/rollout.py --vllm ~/.cache/rlhf/vllm/bin/python --model ~/models/SmolLM2-135M-Instruct

All sample from the same random model, at temperature 1 without filters, with the same rows at a time. Fixed: one batch,
every response as long as allowed. Ragged: several batches, with so many end tokens that responses have a given mean
length, which no program knows beforehand. Tokens are those of responses, up to the first end token; the time is from
prompts to responses, reading the prompts included. In turn, several times; medians. A ratio is taken within each run,
between neighbours in time, so that what else the machine does touches both; shown are its median and its range.

--model: a real model answers the questions of data/quickstart; in the ragged task its answers end where it ends them.
--vllm: the engine of generation.engine=vllm, started before.

The bounds (of the random model) are of this machine, measured in the same run: the work of all matrix products at the
speed of a large one, and the weights and caches that each step has to read at the speed of a copy.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

sys.path.insert(1, str(Path(__file__).resolve().parents[2]))

import numpy as np
import psutil
import torch
import transformers
from harness.compare import ROOT, add_numbers, finish, gated_width, load, markdown, spread
from harness.material import llama_config, word_tokenizer
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    ContinuousBatchingConfig,
    GenerationConfig,
    LlamaForCausalLM,
)

from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.reporting.metrics import measured_peak_flops
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.vllm.client import VllmClient, weight_files
from tests.support.generation import generate_all

PAD, BLOCK = 0, 256  # token; tokens in a block of transformers' paged cache
COPIED_BYTES = 1 << 28  # far beyond any cache
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


class Shape(NamedTuple):
    """A Llama and what it is asked for. batch: rows at a time; new: longest response; mean: of ragged responses."""

    hidden: int = 256
    layers: int = 6
    heads: int = 4
    kv_heads: int = 4
    vocab: int = 4096
    batch: int = 32
    prompt: int = 64
    new: int = 64
    mean: float = 19.5
    ragged_prompts: int = 128


QUICK = Shape(hidden=32, layers=2, heads=2, kv_heads=2, vocab=128, batch=4, prompt=8, new=8, mean=3, ragged_prompts=8)
REAL = Shape(new=32, ragged_prompts=64)  # what a real model is asked for on a CPU
# TinyLlama-1.1B's sizes (arXiv 2401.02385, table 2), and lengths of a dialogue.
LARGE = Shape(2048, 22, 32, 4, 32000, batch=64, prompt=256, new=256, mean=96, ragged_prompts=256)


def main() -> int:
    options = parse()
    transformers.logging.set_verbosity_error()
    logging.disable(logging.WARNING)
    torch.set_num_threads(options.threads)
    os.environ["OMP_NUM_THREADS"] = str(options.threads)  # of vLLM's process
    device = torch.device("cuda" if options.gpu else "cpu")
    ranks = None
    if options.vllm:
        backend = "nccl" if options.gpu else "gloo"
        torch.distributed.init_process_group(backend, store=torch.distributed.HashStore(), rank=0, world_size=1)
        ranks = Ranks(0, 1, 0, device)
    shape = QUICK if options.quick else LARGE if options.gpu else REAL if options.model else Shape()
    figures: dict[str, Any] = {}
    for dtype in options.dtype:
        print(heading(shape, dtype, device, options))
        speeds = measure(options, shape, DTYPES[dtype], device, ranks)
        if options.model:
            print(f"{table(speeds)}\n")
            figures[dtype] = speeds
            continue
        flops, bandwidth = machine_limits(DTYPES[dtype], device)
        limits = [bounds(shape, mean, DTYPES[dtype].itemsize, flops, bandwidth) for mean in (shape.new, shape.mean)]
        print(f"{table(speeds, *limits)}\n")
        print(f"{flops / 1e9:,.0f} GFLOP/s in a large matrix product, {bandwidth / 1e9:,.1f} GB/s in a copy\n")
        figures[dtype] = speeds | {"bounds": limits}
    finish(options, figures)
    return 0


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dtype", nargs="+", choices=list(DTYPES), default=["fp32", "bf16"])
    parser.add_argument("--programs", nargs="+", choices=list(PROGRAMS), default=list(PROGRAMS))
    parser.add_argument("--vllm", type=Path, help="Python of an environment with vLLM; see scripts/vllm.sh")
    parser.add_argument("--model", type=Path, help="directory of a causal LM, instead of the random one")
    add_numbers(parser, {"runs": 3, "threads": 2})
    parser.add_argument(
        "--cpu-time", action="store_true", help="of all threads instead of wall time: on a busy machine"
    )
    parser.add_argument("--gpu", action="store_true", help="a 1B shape in bf16 on the first CUDA device")
    parser.add_argument("--quick", action="store_true", help="a toy, once")
    parser.add_argument("--json", type=Path, help="write all figures to this file")
    options = parser.parse_args()
    if options.gpu and not torch.cuda.is_available():
        parser.error("--gpu: no CUDA device is visible")
    if options.gpu:
        options.dtype = ["bf16"]
    if options.quick:
        options.runs = 1
    return options


def heading(shape: Shape, dtype: str, device: torch.device, options: argparse.Namespace) -> str:
    model = (
        f"Llama hidden {shape.hidden}, {shape.layers} layers, {shape.heads} heads ({shape.kv_heads} of keys),"
        f" vocabulary {shape.vocab}, prompts of {shape.prompt // 2} to {shape.prompt} tokens"
    )
    ragged = f"{shape.ragged_prompts}{'' if options.model else f' of {shape.mean} on average'}, {shape.new} at most"
    return (
        f"{options.model.resolve().name if options.model else model}; {dtype} on {device};"
        f" {shape.batch} rows at a time; fixed: {shape.batch} responses of {shape.new}, ragged: {ragged};"
        f" {options.runs} runs, in turn, {options.threads} threads on {os.cpu_count()} cores,"
        f" {'CPU' if options.cpu_time else 'wall'} time, {load()},"
        f" torch {torch.__version__}, transformers {transformers.__version__}\n"
    )


# --- what is asked, and the programs that answer


class Subject(NamedTuple):
    """questions: token ids of prompts, and ends: end tokens, both of a real model only."""

    model: Any
    tokenizer: Any
    questions: list[np.ndarray]
    ends: list[int]


def random_subject(shape: Shape, dtype: torch.dtype, device: torch.device) -> Subject:
    torch.manual_seed(0)
    more = {"num_key_value_heads": shape.kv_heads, "max_position_embeddings": 2 * (shape.prompt + shape.new)}
    config = llama_config(shape.hidden, shape.layers, shape.heads, shape.vocab, **more)
    config.eos_token_id = None
    with torch.device(device):
        model = LlamaForCausalLM(config).to(dtype).eval()  # every token is about as likely as any other
    return Subject(model, word_tokenizer(shape.vocab), [], [])


def real_subject(directory: Path, dtype: torch.dtype, device: torch.device) -> Subject:
    model = AutoModelForCausalLM.from_pretrained(directory, dtype=dtype).to(device).eval()
    tokenizer = AutoTokenizer.from_pretrained(directory)
    rows = (ROOT / "data" / "quickstart" / "prompts.jsonl").read_text(encoding="utf-8").splitlines()
    texts = [json.loads(row)["prompt"] for row in rows]
    if tokenizer.chat_template:
        chats = [[{"role": "user", "content": text}] for text in texts]
        texts = [tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True) for chat in chats]
    questions = [np.array(tokenizer(text, add_special_tokens=False)["input_ids"], np.int32) for text in texts]
    return Subject(model, tokenizer, questions, [tokenizer.eos_token_id])


class Task(NamedTuple):
    """prompts: token ids; ends: end tokens, none = every response has `new` tokens; batch: rows at a time."""

    prompts: list[np.ndarray]
    ends: list[int]
    new: int
    batch: int
    seed: int


def make_task(shape: Shape, subject: Subject, ragged: bool, seed: int) -> Task:
    """Questions, or prompts between half of shape.prompt and all of it long; then ragged has so many end tokens that
    responses have shape.mean tokens on average."""
    draw = np.random.default_rng(seed)
    count = shape.ragged_prompts if ragged else shape.batch
    if subject.questions:
        prompts = [subject.questions[i] for i in draw.permutation(len(subject.questions))[:count]]
        return Task(prompts, subject.ends if ragged else [], shape.new, shape.batch, seed)
    lengths = draw.integers(shape.prompt // 2, shape.prompt + 1, count)
    prompts = [draw.integers(2, shape.vocab, n).astype(np.int32) for n in lengths]
    num_ends = max(1, round(end_share(shape.mean, shape.new) * shape.vocab)) if ragged else 0
    return Task(prompts, list(range(1, 1 + num_ends)), shape.new, shape.batch, seed)


def end_share(mean: float, longest: int) -> float:
    """p for which min(geometric(p), longest) has this mean, (1 - (1 - p)^longest) / p; by halving the interval."""
    low, high = 1e-6, 1.0
    for _ in range(60):
        p = (low + high) / 2
        low, high = (p, high) if (1 - (1 - p) ** longest) / p > mean else (low, p)
    return low


def asked(model: Any, task: Task) -> tuple[list[Request], RolloutConfig]:
    """A task as rlhf's engines take it."""
    model.generation_config.eos_token_id = task.ends or None
    shortest = 0 if task.ends else task.new
    settings = RolloutConfig(max_new_tokens=task.new, batch_size=task.batch, min_new_tokens=shortest)
    return [Request(p, i, task.new) for i, p in enumerate(task.prompts)], settings


def ours(model: Any, tokenizer: Any, task: Task, refill: bool = False) -> list[int]:
    """Tokens of each response, by rlhf's sampler."""
    requests, settings = asked(model, task)
    settings.refill = refill
    return [len(r.token_ids) for r in generate(model, tokenizer, requests, settings, [], task.seed)]


def start_vllm(python: Path, shape: Shape, subject: Subject, ranks: Ranks) -> Callable[..., list[int]]:
    """vLLM with the model's weights, as a program."""
    length = shape.new + max([shape.prompt, *map(len, subject.questions)])
    settings = RolloutConfig(batch_size=shape.batch, vllm=VllmConfig(python=str(python)))
    folder = Path(tempfile.gettempdir()) / f"rlhf-rollout-{os.getpid()}"
    client = VllmClient(subject.model, subject.tokenizer, settings, ranks, folder, length, seed=[0])
    with weight_files(subject.model, ranks) as files:
        client.load_weights(files)

    def write(model: Any, tokenizer: Any, task: Task) -> list[int]:
        responses = generate_all(client, *asked(model, task), [])
        return [len(r.token_ids) for r in responses]

    return write


def transformers_generate(model: Any, tokenizer: Any, task: Task) -> list[int]:
    """model.generate, batch by batch, left-padded."""
    torch.manual_seed(task.seed)
    found = []
    for start in range(0, len(task.prompts), task.batch):
        prompts = task.prompts[start : start + task.batch]
        longest = max(len(p) for p in prompts)
        ids = torch.tensor([[PAD] * (longest - len(p)) + p.tolist() for p in prompts], device=model.device)
        kept = torch.tensor([[0] * (longest - len(p)) + [1] * len(p) for p in prompts], device=model.device)
        output = model.generate(ids, attention_mask=kept, generation_config=generation_config(task))[:, longest:]
        found += [response_length(row, task) for row in output.tolist()]
    return found


def continuous_batching(model: Any, tokenizer: Any, task: Task) -> list[int]:
    """model.generate_batch, with blocks for one batch."""
    longest = max(len(p) for p in task.prompts)
    blocks = task.batch * -(-(longest + task.new) // BLOCK)
    settings = ContinuousBatchingConfig(num_blocks=blocks, max_batch_tokens=task.batch * longest, seed=task.seed)
    outputs = model.generate_batch(
        [p.tolist() for p in task.prompts],
        generation_config=generation_config(task),
        continuous_batching_config=settings,
        progress_bar=False,
    )
    if failed := [o.error for o in outputs.values() if o.error]:
        raise RuntimeError(failed[0])
    if len(outputs) != len(task.prompts):
        raise RuntimeError(f"{len(outputs)} of {len(task.prompts)} responses came back")
    return [response_length(o.generated_tokens, task) for o in outputs.values()]


PROGRAMS = {
    "ours": ours,
    "ours+refill": lambda *arguments: ours(*arguments, refill=True),
    "generate": transformers_generate,
    "continuous": continuous_batching,
}


def generation_config(task: Task) -> GenerationConfig:
    return GenerationConfig(
        do_sample=True, top_k=0, top_p=1.0, max_new_tokens=task.new, pad_token_id=PAD, eos_token_id=task.ends or -1
    )


def response_length(tokens: list[int], task: Task) -> int:
    """Up to the first end token."""
    return next((i + 1 for i, token in enumerate(tokens) if token in task.ends), len(tokens))


# --- speeds


def cpu_seconds() -> float:
    """Of this process and those that it has started."""
    others = (process.cpu_times() for process in psutil.Process().children(recursive=True))
    return time.process_time() + sum(times.user + times.system for times in others)


def measure(
    options: argparse.Namespace, shape: Shape, dtype: torch.dtype, device: torch.device, ranks: Ranks | None
) -> dict[str, dict[str, list[float]]]:
    """Tokens/s of each run by program and kind of task. A first run warms up. A program that fails is left out. ranks:
    with vLLM."""
    subject = real_subject(options.model, dtype, device) if options.model else random_subject(shape, dtype, device)
    programs: dict[str, Callable[..., list[int]]] = {name: PROGRAMS[name] for name in options.programs}
    if ranks is not None:
        programs["vllm"] = start_vllm(options.vllm, shape, subject, ranks)
    clock = cpu_seconds if options.cpu_time else time.perf_counter
    found: dict[str, dict[str, list[float]]] = {name: {"fixed": [], "ragged": []} for name in programs}
    for number in range(options.runs + 1):
        for kind in ("fixed", "ragged"):
            task = make_task(shape, subject, kind == "ragged", number)
            for name in list(found):
                began = clock()
                try:
                    tokens = sum(programs[name](subject.model, subject.tokenizer, task))
                except Exception as error:  # a backend that cannot run here: said, and the others go on
                    print(f"{name}: left out: {type(error).__name__}: {str(error)[:300]}", file=sys.stderr)
                    del found[name]
                    continue
                if number:
                    found[name][kind].append(tokens / (clock() - began))
    return found


def machine_limits(dtype: torch.dtype, device: torch.device) -> tuple[float, float]:
    """FLOP/s of a large matrix product; bytes/s of a copy, what is read and what is written."""
    source = torch.zeros(COPIED_BYTES, dtype=torch.uint8, device=device)
    target, best = torch.empty_like(source), float("inf")
    for _ in range(5):
        began = time.perf_counter()
        target.copy_(source)
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        best = min(best, time.perf_counter() - began)
    return measured_peak_flops(device, dtype), 2 * COPIED_BYTES / best


def bounds(shape: Shape, mean: float, item_size: int, flops: float, bandwidth: float) -> dict[str, float]:
    """Tokens/s if only matrix products cost time, and if only reading weights and caches does.

    Prompts are 3/4 of shape.prompt on average. A response of `mean` tokens takes the head for each, the rest of the
    model for the prompt as well, and attention to all that stands before: 4 · hidden operations for each pair. Each
    step of a full batch reads all weights once, and the keys and values of every row.
    """
    prompt = 0.75 * shape.prompt
    shared = shape.kv_heads / shape.heads
    attention = 2 * shape.hidden**2 * (1 + shared)
    blocks = shape.layers * (attention + 3 * shape.hidden * gated_width(shape.hidden))
    head = shape.vocab * shape.hidden
    pairs = (prompt + mean) ** 2 / 2
    work = 2 * blocks * (prompt + mean) + 2 * head * mean + 4 * shape.layers * shape.hidden * pairs
    kept = 2 * shape.layers * shape.hidden * shared * (prompt + mean / 2)
    bytes_per_token = item_size * ((blocks + head) / shape.batch + kept)
    return {"compute": mean * flops / work, "bandwidth": bandwidth / bytes_per_token}


def table(speeds: dict[str, dict[str, list[float]]], *limits: dict[str, float]) -> str:
    """Medians, and the median and range of the ratios to generate run by run. limits: fixed and ragged."""
    rows = []
    for name, kinds in speeds.items():
        row = {"program": name}
        for kind, rates in kinds.items():
            ratios = [a / b for a, b in zip(rates, speeds.get("generate", {}).get(kind, []), strict=False)]
            shown = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else ""
            row |= {f"{kind}, tokens/s": f"{median(rates):,.0f}", f"{kind}: spread": spread(rates),
                    f"{kind} ÷ generate": shown}  # fmt: skip
        rows.append(row)
    for kind in limits[0] if limits else ():
        fixed, ragged = (f"{limit[kind]:,.0f}" for limit in limits)
        rows.append(dict(zip(rows[0], (f"bound by {kind}", fixed, "", "", ragged, "", ""), strict=True)))
    return markdown(rows)


if __name__ == "__main__":
    sys.exit(main())
