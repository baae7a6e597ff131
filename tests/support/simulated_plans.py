"""Run each stage of an 8B model with no memory option, as rank 0 of 8 on the simulated GPU.

    python -m tests.support.simulated_plans [STAGE[:GIB[:TOKENS]] ...]      by default all; about a minute each

It prints the chosen plans and the peak of each phase, and exits with 1 if one exceeds the GPU. Every prompt has 1,024
tokens and every response the maximum length. Generation allocates its whole cache, but decodes only a few tokens.
"""

import copy
import itertools
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest import mock

import numpy as np
import torch

from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.stages import dpo
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.stages.rm.objective import RewardModelObjective
from rlhf_cli.training.rl import startup
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.supervised import train as supervised
from rlhf_cli.training.supervised.loop import Loop
from rlhf_cli.training.supervised.responses import ResponseReader
from rlhf_cli.training.supervised.text import TextObjective
from tests.support import simulated_gpu, simulated_runs
from tests.support.dry_run_inputs import write_model
from tests.support.ranks import fork_context
from tests.support.simulated_runs import GIB, LLAMA3_1_8B, USABLE, WORLD_SIZE, Finished, Peaks, for_all_ranks
from tests.support.stage_cases import write_rows

STAGES = ("sft", "rm", "dpo", "ppo", "raft", "grpo")
PROMPT_TOKENS = 1024


def generate_briefly(generator, prompts, requests, sampling, *_, **__):
    """In place of SampleGenerator.generate."""
    own = list(requests.values())[::WORLD_SIZE]
    with (
        mock.patch("torch.nn.functional.scaled_dot_product_attention", lambda query, *_, **__: torch.empty_like(query)),
        generator.models.rollout_engine.open(sampling, (), Demand(own)) as slots,
    ):
        slots.submit(dict(enumerate(own)))
        slots.collect()
    simulated_gpu.graphs.clear()  # unlike real graphs, they keep the cache and the gathered weights alive
    return {key: full_response(prompts[key], request) for key, request in requests.items()}


def full_response(prompt, request):
    length = request.max_new_tokens
    return Sample.from_response(prompt, Response(np.full(length, 20, np.int32), "a" * length, length, "length"))


def summed_scores(objective, engine, rows):
    """In place of the reward model's loss, whose shapes depend on values."""
    return {"loss": objective._forward(engine, objective.data.train, rows)[0].sum()}


def write_inputs(folder, stage, model, num_tokens):
    """Return the README's command for a stage. Every letter is a token."""
    words = [f"model.path={write_model(folder / 'policy', copy.deepcopy(model))}", f"data.path={folder / 'rows.jsonl'}"]
    words += [f"data.cache_dir={folder / 'cache'}", "data.template=none", "data.validation_split_percentage=0"]
    words += ["logging.tensorboard=false", "logging.progress=none", simulated_runs.UNCOMPILED]
    rows = [{"prompt": ("e" * i).ljust(PROMPT_TOKENS, "a")} for i in range(64)]
    if stage in ("sft", "rm", "dpo"):
        rows = [row | {"chosen": "a" * num_tokens, "rejected": "e" * num_tokens} for row in rows]
        words += ["train.global_batch_size=64", "train.epochs=4"]  # the batch of a large dataset
        words += ["lora=r16", "rm.head=random"] if stage == "rm" else ["generation.num_prompts=0"]
    else:
        reward = write_model(folder / "reward", reward_head.reward_config(model, None), "ForSequenceClassification")
        words += [f"reward.sources=[{{path: {reward}}}]", f"generation.max_new_tokens={num_tokens}"]
    write_rows(folder / "rows.jsonl", rows)
    return words


def simulate(stage, gpu_bytes, num_tokens, model=LLAMA3_1_8B, *overrides):
    """Return the plan, and the simulated peak of each phase. Call it in a process of its own."""
    simulated_gpu.install_shapes(WORLD_SIZE, gpu_bytes - CUDA_CONTEXT, gpu_bytes)
    peaks = Peaks()
    planned = {}
    patches = [
        simulated_runs.without_values(),
        simulated_runs.noting_plan(planned),
        for_all_ranks(ResponseReader, "measure"),
        mock.patch.object(TextObjective, "probe", return_value=[]),
        mock.patch.object(RewardModelObjective, "loss", summed_scores),
        mock.patch.object(SampleGenerator, "generate", generate_briefly),
        peaks.around(supervised, "try_largest_pass", "trial", "load"),
        peaks.around(startup, "try_largest_pass", "trial", "load"),
        peaks.around(dpo, "reference_logprobs", "reference", "load"),
        peaks.around(SampleGenerator, "generate", "generate", "score"),
        # The trial has taken a step already, so all optimizer state exists.
        peaks.around(Updater, "_step", "train", "train", last_call=1),
        peaks.around(Loop, "_step", "train", "train", last_call=1),
    ]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack, suppress(Finished):
        words = [*write_inputs(Path(folder), stage, model, num_tokens), *overrides]
        for patch in patches:
            stack.enter_context(patch)
        simulated_runs.run_stage(stage, Ranks(0, WORLD_SIZE, 0, simulated_gpu.GPU), f"{folder}/run", words)
    return planned, peaks.peaks


def main(prefixes):
    print("| stage | GPU | tokens | chosen | simulated (planned) GiB |\n|---|---:|---:|---|---|")
    fits = True
    for stage, size, num_tokens in itertools.product(STAGES, (80, 40), (128, 2048)):
        if not f"{stage}:{size}:{num_tokens}".startswith(tuple(prefixes) or ""):
            continue
        with ProcessPoolExecutor(1, fork_context()) as pool:
            planned, peaks = pool.submit(simulate, stage, USABLE[size], num_tokens).result()
        phases = [
            f"{name} {peak / GIB:.1f}" + (f" ({planned[name] / GIB:.1f})" if name in planned else "")
            for name, peak in peaks.items()
        ]
        print(f"| {stage} | {size} | {num_tokens} | {planned['options']} | {', '.join(phases)} |", flush=True)
        fits = fits and max(peaks.values()) + CUDA_CONTEXT <= USABLE[size]
    return 0 if fits else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
