"""Count an iteration of PPO and of RAFT for Llama 3.1 8B's shape on 8 GPUs of 80 GiB.

    python scripts/benchmarks/iteration_counts.py [ppo raft]      both by default; seconds each

The options are the defaults, except that responses have at most 128 tokens. The count of the KV cache assumes a torch
with `seqused_k` and a transformers that packs grouped heads. Checkpoints take their 5% by the rule that spaces them.

The memory plan, the division of the work over ranks and passes, and the decoder are the program's own, on invented
log-normal lengths. Tokens, passes and cache bytes are counts. Seconds are estimates from the rates below, which no GPU
has confirmed; a pass takes as long as its slowest rank. The engine is the built-in one. Evaluations, and the
checkpoint at the end of a run, are left out.
"""

from __future__ import annotations

import argparse
import copy
import math
import sys
import tempfile
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from transformers import LlamaConfig, LlamaForCausalLM

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the model's shape and its files belong to the tests

from harness.compare import markdown

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.models.heads.reward_head import reward_config
from rlhf_cli.models.layout.varlen import CachedRows
from rlhf_cli.models.memory.estimate import cache_bytes
from rlhf_cli.plan import cost
from rlhf_cli.plan.choice import choose
from rlhf_cli.plan.overrides import with_micro_batch, with_overrides
from rlhf_cli.plan.rl.workload import RlWorkload
from rlhf_cli.plan.search import Hardware
from rlhf_cli.reward.distributed import own_calls
from rlhf_cli.reward.model.flat_row import flat_row
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.model.source import ModelSource, plan_passes
from rlhf_cli.rl.forward import response_batches
from rlhf_cli.rl.generation import deal_requests
from rlhf_cli.rl.micro_batches import Batching, count_tokens, plan_unshared
from rlhf_cli.rl.passes import num_kl_samples
from rlhf_cli.rollout.builtin import decoder
from rlhf_cli.rollout.builtin.rows import STEPS_PER_LOOK
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.saving.schedule import AUTOSAVE_SECONDS, spacing_seconds
from rlhf_cli.runtime.distributed import Ranks
from rlhf_cli.stages.ppo.update import mini_batches
from rlhf_cli.stages.raft.rollout import PART
from tests.support.dry_run_inputs import BUNDLE, write_model
from tests.support.ppo_models import as_samples
from tests.support.simulated_runs import LLAMA3_1_8B, USABLE, WORLD_SIZE

MEAN_PROMPT = 156
LONGEST_PROMPT = 930
MEAN_RESPONSE = 160  # before the limit, which leaves about 100
LONGEST_RESPONSE = 128

# Assumed seconds on an H100.
TRAINED_TOKEN = 0.12e-3
READ_TOKEN = TRAINED_TOKEN / 3
TRAINING_PASS = 0.1  # with ZeRO-2
DECODING_STEP = 8.6e-3
CACHE_BYTE = 1 / 2.7e12
CHECKPOINT_BYTE = 1 / 2e9

Passes = list[list[int]]  # [rank][pass] -> tokens


class Phase(NamedTuple):
    """Tokens of all ranks, the passes of one, and estimated seconds."""

    computed: int
    needed: int
    passes: int
    seconds: float


class Iteration(NamedTuple):
    """The counts of an iteration. The cache is in bytes of all ranks; `padded_cache` if no padding were skipped."""

    options: str
    phases: dict[str, Phase]
    read_cache: int
    needed_cache: int
    padded_cache: int
    checkpoint_seconds: float

    @property
    def total(self) -> Phase:
        return Phase._make(map(sum, zip(*self.phases.values(), strict=True)))

    @property
    def seconds(self) -> float:
        return self.total.seconds + self.checkpoint_seconds


def count_iteration(stage: str) -> Iteration:
    config, estimate, options = plan(stage)
    assert config.deepspeed.zero_stage == 2, "the rates are for ZeRO-2"
    samples = invent_samples(config.iterations.num_responses, config.iterations.group_size)
    batching = Batching(config.train.micro_batch_size, config.train.token_budget, share_prompts=True)
    reference, reward_model = (model.placement for model in estimate.frozen)
    phases, *cached = count_generation(samples, estimate.concurrent_responses)
    phases["reward model"] = count_rewards(config, samples, reward_model)

    read_rows: Sequence[int] = range(len(samples))
    if stage == "raft":
        read_rows = read_rows[:: config.iterations.group_size][: num_kl_samples(config, len(samples))]
    passes = response_passes(samples, read_rows, batching)
    needed = needed_tokens(samples, read_rows)
    phases["old policy"] = reading(passes, needed)
    phases["reference"] = reading(passes, needed, reference)
    if stage == "ppo":
        phases["critic's values"] = reading(passes, needed)
        steps = [response_passes(samples, rows, batching) for rows in mini_batches(config, 0, len(samples))]
        phases["policy's update"] = training(steps, needed * config.ppo.ppo_epochs, config)
        phases["critic's update"] = phases["policy's update"]
    else:
        phases["update"] = count_fine_tuning(config, samples[:: config.iterations.group_size], batching)
    work_seconds = sum(phase.seconds for phase in phases.values())
    return Iteration(options, phases, *cached, checkpoint_seconds(config, estimate.checkpoint, work_seconds))


def plan(stage: str) -> tuple[Any, Any, str]:
    """The config with its memory plan, the plan's estimate, and the options that it has chosen."""
    with tempfile.TemporaryDirectory() as folder:
        policy = write_model(Path(folder, "policy"), copy.deepcopy(LLAMA3_1_8B))
        reward = write_model(Path(folder, "reward"), reward_config(LLAMA3_1_8B, None), "ForSequenceClassification")
        words = [f"model.path={policy}", f"reward.sources=[{{path: {reward}}}]", "data.path=prompts.jsonl"]
        words += ["data.max_prompt_length=1024", f"generation.max_new_tokens={LONGEST_RESPONSE}"]
        requested = compose_stage(stage, words).config
        config = with_micro_batch(requested, WORLD_SIZE)
        workload = RlWorkload(config, BUNDLE, LONGEST_PROMPT, WORLD_SIZE, for_gpu=True)
        choice = choose(workload, config, requested, Hardware(USABLE[80]), None)
        config = with_overrides(config, choice.overrides)
        return config, workload.estimate(config, USABLE[80]), choice.arguments


def invent_samples(count: int, group_size: int) -> list[Sample]:
    random = np.random.default_rng(0)

    def lengths(mean: int, sigma: float, longest: int, size: int) -> np.ndarray:
        return random.lognormal(np.log(mean) - sigma**2 / 2, sigma, size).clip(4, longest).astype(int)

    prompts = [random.integers(0, 8, n) for n in lengths(MEAN_PROMPT, 0.9, LONGEST_PROMPT, count // group_size)]
    responses = [random.integers(0, 8, n) for n in lengths(MEAN_RESPONSE, 0.7, LONGEST_RESPONSE, count)]
    return as_samples([(prompts[row // group_size], response) for row, response in enumerate(responses)])


# --- generation


def count_generation(samples: Sequence[Sample], max_rows: int) -> tuple[dict[str, Phase], int, int, int]:
    """The phases, and the bytes of the KV cache as in `Iteration`."""
    prompts = {sample.prompt_key: sample.prompt_ids for sample in samples}
    requests = {row: Request(prompts[s.prompt_key], row, LONGEST_RESPONSE) for row, s in enumerate(samples)}
    prefills = []
    steps = []
    for rows in deal_requests(requests, WORLD_SIZE):
        assert len(rows) <= max_rows, "a rank generates all of its responses at once"
        lengths = np.array([len(prompts[key]) - 1 for key in dict.fromkeys(samples[row].prompt_key for row in rows)])
        chunks = decoder.prefill_chunks(lengths, 0 * lengths, decoder.PREFILL_TOKENS["cuda"], LLAMA3_1_8B.hidden_size)
        prefills.append([len(chunk) * int(lengths[chunk].max()) for chunk in chunks])
        steps.append(decode([samples[row] for row in rows]))
    prefill = Phase(
        sum(map(sum, prefills)),
        sum(len(prompt) - 1 for prompt in prompts.values()),
        max(map(len, prefills)),
        READ_TOKEN * max(map(sum, prefills)),
    )
    token_bytes = cache_bytes(LLAMA3_1_8B, torch.bfloat16, 1, 1)
    seconds = max(DECODING_STEP * len(own) + CACHE_BYTE * token_bytes * own[:, 1].sum() for own in steps)
    num_rows, read, padded = np.concatenate(steps).sum(0).tolist()
    decoding = Phase(num_rows, sum(sample.num_sampled for sample in samples), max(map(len, steps)), seconds)
    needed = sum(sum(range(len(s.prompt_ids), len(s.prompt_ids) + s.num_sampled)) for s in samples)
    return {"prefill": prefill, "decoding": decoding}, token_bytes * read, token_bytes * needed, token_bytes * padded


@torch.no_grad()
def decode(samples: Sequence[Sample]) -> np.ndarray:
    """The rows of each step on a GPU, the cached tokens that it reads, and those with padding; (steps, 3)."""
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=8, **sizes)).eval()
    prompts = [sample.prompt_ids for sample in samples]
    left = np.array([sample.num_sampled for sample in samples])
    steps = []

    def attend(rows: CachedRows, query: torch.Tensor, key: torch.Tensor, *_: Any) -> torch.Tensor:
        steps.append((len(query), int(rows.lengths.sum()), len(key) * key.shape[2]))
        return query

    opened = decoder.GraphDecoder(model, len(samples), max(map(len, prompts)) - 1 + LONGEST_RESPONSE)
    opened.prefill(prompts)
    with mock.patch.object(decoder, "reads_cache", return_value=True), mock.patch.object(CachedRows, "attend", attend):
        while len(left):
            for _ in range(STEPS_PER_LOOK["cuda"]):
                opened.step(torch.zeros(len(left), dtype=torch.int64))
            left -= STEPS_PER_LOOK["cuda"]
            running = np.flatnonzero(left > 0)
            order = np.arange(len(running))
            order[left[order] <= 0] = running[running >= len(running)]  # the last rows take the free places
            opened.keep(order)
            left = left[order]
    return np.array(steps)


# --- forward and backward passes


def needed_tokens(samples: Sequence[Sample], rows: Sequence[int]) -> int:
    """Each prompt once, and each response without its last token, which predicts nothing."""
    return count_tokens(samples, rows, share_prompts=True) - len(rows)


def response_passes(samples: Sequence[Sample], rows: Iterable[int], batching: Batching) -> Passes:
    ranks = [Ranks(rank, WORLD_SIZE, rank, torch.device("cpu")) for rank in range(WORLD_SIZE)]
    return [[batch.input_ids.numel() for batch in response_batches(samples, rows, 0, batching, own)] for own in ranks]


@cache
def model_size() -> cost.ModelSize:
    return cost.model_size(LLAMA3_1_8B)


def reading(passes: Passes, needed: int, placement: Any = "keep") -> Phase:
    """Passes without gradients. Launching them, and gathering a frozen model, cost what the memory plan assumes."""
    num_passes = len(passes[0])
    fixed = cost.reading_seconds(model_size(), placement, WORLD_SIZE, 0, num_passes)
    return Phase(int(np.sum(passes)), needed, num_passes, READ_TOKEN * np.max(passes, 0).sum() + fixed)


def training(steps: Sequence[Passes], needed: int, config: Any) -> Phase:
    passes = np.concatenate(steps, 1)
    token_seconds = TRAINED_TOKEN + READ_TOKEN * config.model.recomputed_fraction
    seconds = token_seconds * passes.max(0).sum() + TRAINING_PASS * passes.shape[1]
    return Phase(int(passes.sum()), needed, passes.shape[1], seconds)


def count_fine_tuning(config: Any, selected: Sequence[Sample], batching: Batching) -> Phase:
    lengths = np.array([len(sample.prompt_ids) + sample.num_sampled for sample in selected])
    schedule = BatchSchedule(np.ones_like(lengths), config.train.global_batch_size, config.train.seed)
    steps = []
    for step in range(config.iterations.num_steps):
        planned = plan_unshared(lengths, schedule.rows(step).tolist(), batching, WORLD_SIZE)

        def tokens(batch: list[int], is_flat: bool = planned.flat) -> int:
            return int(lengths[batch].sum() if is_flat else len(batch) * lengths[batch].max(initial=0))

        steps.append([list(map(tokens, batches)) for batches in planned.by_rank])
    return training(steps, config.raft.epochs * int((lengths - 1).sum()), config)


def count_rewards(config: Any, samples: Sequence[Sample], placement: Any) -> Phase:
    """As `ModelSource.score` computes each rank's texts of a part. A response's last token stands for the EOS."""
    source = ModelSource.__new__(ModelSource)
    source.batch_size = config.reward.batch_size
    passes: Passes = [[] for _ in range(WORLD_SIZE)]
    for first in range(0, len(samples), PART):
        part = list(range(len(samples)))[first : first + PART]
        for rank, own in enumerate(passes):
            (rows,) = own_calls(source, [], part, Ranks(rank, WORLD_SIZE, rank, torch.device("cpu")))
            texts = [samples[row] for row in rows]
            inputs = Inputs([[*text.prompt_ids.tolist(), *text.response_ids.tolist()] for text in texts], None, 0)
            groups = [list(group) for _, group in groupby(range(len(rows)), [t.prompt_key for t in texts].__getitem__)]
            for batch in plan_passes(inputs, groups, config.reward.batch_size, LONGEST_PROMPT + LONGEST_RESPONSE):
                lengths = [len(inputs.token_ids[row]) for group in batch for row in group]
                flat = flat_row(inputs, batch)
                own.append(len(lengths) * max(lengths) if flat is None else len(flat.token_ids))
    return reading(passes, count_tokens(samples, range(len(samples)), share_prompts=True), placement)


def checkpoint_seconds(config: Any, num_bytes: int, work_seconds: float) -> float:
    """The mean per iteration, with the spacing of train.save_every=auto. Each also writes two candidate policies."""
    save_seconds = CHECKPOINT_BYTE * (num_bytes + 2 * torch.bfloat16.itemsize * model_size().total)
    spacing = max(spacing_seconds(save_seconds), 0 if config.train.save_every else AUTOSAVE_SECONDS)
    return save_seconds / math.ceil(spacing / work_seconds)


def describe(stage: str, iteration: Iteration) -> str:
    def row(name: str, phase: Phase) -> dict[str, str]:
        tokens = {"tokens": f"{phase.computed:,}", "÷ needed": f"{phase.computed / phase.needed:.2f}"}
        return {stage: name, **tokens, "passes": str(phase.passes), "estimated s": f"{phase.seconds:.2f}"}

    rows = [row(name, phase) for name, phase in (iteration.phases | {"all": iteration.total}).items()]
    read, padded = (count / iteration.needed_cache for count in (iteration.read_cache, iteration.padded_cache))
    fraction = iteration.checkpoint_seconds / iteration.seconds
    return (
        f"{markdown(rows)}\n\nchosen: {iteration.options}\n"
        f"KV cache: {iteration.read_cache / 1e12:.2f} TB read, {read:.2f} times the needed ({padded:.2f} if padded)\n"
        f"with checkpoints: an estimated {iteration.seconds:.1f} s, of which they take {fraction:.1%}\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", default=["ppo", "raft"], help="ppo or raft")
    for stage in parser.parse_args().stages:
        print(describe(stage, count_iteration(stage)), flush=True)


if __name__ == "__main__":
    main()
