"""Count and estimate whole runs of PPO, GRPO and RAFT for Llama 3.1 8B's shape on 8 H100s.

    python scripts/benchmarks/iteration_counts.py                       the three 8B recipes, and the defaults
    python scripts/benchmarks/iteration_counts.py ppo raft              a stage alone has its default options
    python scripts/benchmarks/iteration_counts.py grpo/qwen3_8b ppo.lag=0
    python scripts/benchmarks/iteration_counts.py grpo/qwen3_8b --response 4400
    python scripts/benchmarks/iteration_counts.py grpo/qwen3_8b --prompt 4000

Lengths are invented, independent and log-normal. Prompts average 150 tokens, and responses 450 before the limit, which
is the recipe's or 2,048. The batch size, the memory plan, the scheduler, the built-in engine and the division into
passes are the program's own. generation.engine=auto counts as the built-in engine, and each GPU has its own vLLM. The
first iterations stand for the whole run.

Tokens, steps, passes and graphs are counts. Seconds are estimates from the rates in harness/counted_engines.py, most
of them assumed; a pass or a generation takes as long as its slowest rank. They include attention, sampling, the
host's work, scheduled evaluations and checkpoints, but neither the start and the final files of a run nor rewards that
need no GPU. Every response of PPO and GRPO is trained on. Decoding is assumed to skip padding.
"""

from __future__ import annotations

import argparse
import copy
import math
import sys
import tempfile
from collections.abc import Iterable, Sequence
from functools import cache, partial
from itertools import groupby, zip_longest
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

sys.path.append(str(Path(__file__).resolve().parents[2]))  # for the tests' model; PYTHONPATH may name another tree

from collections.abc import Callable

from harness.compare import markdown
from harness.counted_engines import (
    CHECKPOINT_BYTE,
    GRAPH,
    SIZE,
    TOKEN_BYTES,
    CountedBuiltin,
    CountedVllm,
    Script,
    attention_seconds,
    stubbed_sampler,
)
from harness.counted_run import Period, generate_run

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ConfigError
from rlhf_cli.models.heads.reward_head import reward_config
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import Phase as RulePhase
from rlhf_cli.reward.model.flat_row import flat_row
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.model.passes import pass_budget, plan_passes, texts_by_rank
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.rollout.vllm.memory import GPU_ROWS
from rlhf_cli.stages.ppo.update import mini_batches
from rlhf_cli.stages.raft.rollout import PART
from rlhf_cli.training.plan import cost
from rlhf_cli.training.plan.choice import ChosenPlan, PlannedPasses, choose
from rlhf_cli.training.plan.overrides import CHECKPOINTING, with_micro_batch, with_overrides
from rlhf_cli.training.plan.rl.facts import data_facts
from rlhf_cli.training.plan.rl.memory import with_engine
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.plan.search import Hardware
from rlhf_cli.training.rl.forward import response_batches
from rlhf_cli.training.rl.micro_batches import Batching, count_tokens, plan_unshared
from rlhf_cli.training.rl.passes import num_kl_samples
from rlhf_cli.training.run.automatic import apply_phase
from rlhf_cli.training.run.saving.schedule import has_fixed_interval, wait_seconds
from tests.support.dry_run_inputs import BUNDLE, write_model
from tests.support.ppo_models import as_samples
from tests.support.simulated_runs import LLAMA3_1_8B, USABLE, WORLD_SIZE

RUNS = ["grpo/qwen3_8b", "ppo/qwen3_8b", "raft/qwen3_8b", "grpo", "ppo", "raft"]
NUM_PROMPTS = 4096
MEAN_PROMPT = 150
LONGEST_PROMPT = 930
MEAN_RESPONSE = 450
LONGEST_RESPONSE = 2048  # without a recipe
PROMPT_SIGMA = 0.9
RESPONSE_SIGMA = 0.7  # one response in a hundred has over four times the mean length

Passes = list[list[int]]  # [rank][pass] -> tokens


class Phase(NamedTuple):
    """Tokens of all ranks, the passes of one, and estimated seconds."""

    computed: float
    needed: float
    passes: float
    seconds: float

    def times(self, factor: float) -> Phase:
        return Phase._make(factor * value for value in self)


def total_of(phases: Iterable[Phase]) -> Phase:
    return Phase._make(map(sum, zip(*phases, strict=True)))


class Iteration(NamedTuple):
    """The mean iteration of a run, with its part of the evaluations.

    Attributes:
        tokens: Those of the batch, with the prompt of each response.
        read_cache: The tokens that all ranks read from the KV cache.
    """

    config: Any
    options: str
    phases: dict[str, Phase]
    tokens: float
    read_cache: float
    needed_cache: float
    checkpoint_seconds: float
    rows_per_step: float

    @property
    def total(self) -> Phase:
        return total_of(self.phases.values())

    @property
    def seconds(self) -> float:
        return self.total.seconds + self.checkpoint_seconds


def count_iteration(
    run: str,
    overrides: Sequence[str] = (),
    mean_response: int = MEAN_RESPONSE,
    prompt_length: int | None = None,
    acceptance: float = 0.0,
) -> Iteration:
    """Count STAGE or STAGE/RECIPE. Raises ConfigError."""
    config, estimate, choice = plan(run, overrides, prompt_length or LONGEST_PROMPT)
    script = Script(cache(partial(response_length, mean_response)), acceptance)
    periods = generate(config, estimate, script, prompt_length)

    def mean(count: Callable[[Period], float]) -> float:
        return sum(period.weight * count(period) for period in periods) / config.iterations.num_iterations

    def counted(name: str) -> float:
        return mean(lambda period: sum(getattr(tally, name) for ranks in period.generations for tally in ranks))

    by_period = [(period.weight / config.iterations.num_iterations, count_generation(period)) for period in periods]
    phases = {name: total_of(own[name].times(weight) for weight, own in by_period) for name in by_period[0][1]}
    # With a lag, the simulated iterations may generate more or fewer tokens than they use. A whole run does not.
    num_sampled = phases["decoding"].needed
    used = num_sampled / counted("sampled")
    phases["decoding"] = phases["decoding"].times(used)._replace(needed=num_sampled)
    num_drawn = num_sampled + used * counted("drafted")
    phases["sampling"] = Phase(0, 0, 0, cost.sampling_seconds(SIZE, config, num_drawn / WORLD_SIZE))
    tokens = mean(lambda period: num_tokens(period.batch))
    first = periods[0]
    for name, phase in count_passes(config, choice.passes, estimate, with_random_tokens(first.batch)).items():
        phases[name] = phase.times(tokens / num_tokens(first.batch))
    evaluation = count_evaluation(config, choice.passes, estimate, first.held_out)
    phases["held-out scores"] = evaluation.times(mean(lambda period: bool(period.held_out)))
    num_responses = mean(lambda period: len(period.batch + period.held_out))
    phases["host"] = Phase(0, 0, 0, cost.host_seconds(config, num_responses, num_sampled / num_responses))
    read_cache = used * counted("cached")
    needed_cache = mean(lambda period: sum(map(cache_reads, period.batch + period.held_out)))
    saving = checkpoint_seconds(config, estimate.checkpoint, total_of(phases.values()).seconds)
    num_rows = used * counted("running") / WORLD_SIZE / phases["decoding"].passes
    return Iteration(config, choice.arguments, phases, tokens, read_cache, needed_cache, saving, num_rows)


def plan(run: str, overrides: Sequence[str], longest_prompt: int) -> tuple[Any, Any, ChosenPlan]:
    """The config with its memory plan, the plan's estimate, and the plan."""
    stage, _, recipe = run.partition("/")
    with tempfile.TemporaryDirectory() as folder:
        policy = write_model(Path(folder, "policy"), copy.deepcopy(LLAMA3_1_8B))
        reward = write_model(Path(folder, "reward"), reward_config(LLAMA3_1_8B, None), "ForSequenceClassification")
        words = [f"model.path={policy}", "data.path=prompts.jsonl"]
        words.append(f"data.max_prompt_length={max(1024, longest_prompt)}")
        words.append("generation.vllm.tensor_parallel=1")
        words.append(f"conf={recipe}" if recipe else f"generation.max_new_tokens={LONGEST_RESPONSE}")
        if not compose_stage(stage, words).config.reward.sources:
            words.append(f"reward.sources=[{{path: {reward}}}]")
        composed = compose_stage(stage, [*words, *overrides])
        if composed.problems:
            raise ConfigError(composed.problems)
        requested = composed.config
        engine = "vllm" if requested.generation.engine == "vllm" else "own"
        facts = data_facts(requested, BUNDLE.template.name, BUNDLE, NUM_PROMPTS)
        config = apply_phase(Resolver(requested), RulePhase.DATA, requested, facts)
        config = with_engine(with_micro_batch(config, WORLD_SIZE), engine)
        workload = RlWorkload(config, BUNDLE, longest_prompt, WORLD_SIZE, for_gpu=True)
        choice = choose(workload, config, requested, Hardware(USABLE[80]), None)
        config = with_overrides(config, choice.overrides)
        return config, workload.estimate(config, USABLE[80]), choice


# --- generation


def log_normal(random: np.random.Generator, mean: int, sigma: float) -> int:
    return max(4, round(random.lognormal(math.log(mean) - sigma**2 / 2, sigma)))


def response_length(mean: int, sample: int) -> int:
    return log_normal(np.random.default_rng(sample), mean, RESPONSE_SIGMA)


def invent_prompts(count: int, seed: int, length: int | None) -> list[Prompt]:
    random = np.random.default_rng(seed)
    lengths = [length or min(LONGEST_PROMPT, log_normal(random, MEAN_PROMPT, PROMPT_SIGMA)) for _ in range(count)]
    return [Prompt(random.integers(0, 8, n, np.int32), None, "", {}, "", row) for row, n in enumerate(lengths)]


def with_random_tokens(samples: Sequence[Sample]) -> list[Sample]:
    """A counted engine repeats one token, and a reward model would read equal beginnings only once."""
    random = np.random.default_rng(0)
    return as_samples([(sample.prompt_ids, random.integers(0, 8, sample.num_sampled)) for sample in samples])


def generate(config: Any, estimate: Any, script: Script, prompt_length: int | None) -> list[Period]:
    """Generate in the memory that the plan leaves."""
    added = estimate.phases["generate"]
    new_engine: Callable[[], Any] = partial(CountedBuiltin, script)
    if estimate.vllm is not None:
        assert config.generation.vllm.tensor_parallel == 1, "the rates are for one vLLM per GPU"
        max_rows = GPU_ROWS if config.generation.batch_size == "auto" else config.generation.batch_size
        max_tokens = (added["vLLM"] - estimate.vllm.weights - estimate.vllm.workspace) // TOKEN_BYTES
        new_engine = partial(CountedVllm, script.length, max_rows, max_tokens, -added["offloaded"])
    free = USABLE[80] - CUDA_CONTEXT - sum(estimate.at_rest.values()) - added.get("gathered", 0)
    held_out = invent_prompts(config.eval.num_prompts, 1, prompt_length)
    with stubbed_sampler(free, USABLE[80]):
        return generate_run(config, invent_prompts(NUM_PROMPTS, 0, prompt_length), held_out, new_engine, WORLD_SIZE)


def count_generation(period: Period) -> dict[str, Phase]:
    samples = period.batch + period.held_out
    tallies = [tally for ranks in period.generations for tally in ranks]
    slowest = [max(ranks, key=lambda tally: tally.seconds) for ranks in period.generations]
    num_graphs = sum(len(tally.graphs) for tally in slowest)
    prefill = Phase(
        sum(tally.prefilled for tally in tallies),
        sum({sample.prompt_key: len(sample.prompt_ids) - 1 for sample in samples}.values()),
        sum(tally.prefill_passes for tally in slowest),
        sum(tally.prefill_seconds for tally in slowest),
    )
    decoding = Phase(
        sum(tally.rows for tally in tallies),
        sum(sample.num_sampled for sample in samples),
        sum(tally.steps for tally in slowest),
        sum(tally.decoding_seconds for tally in slowest),
    )
    return {
        "prefill": prefill,
        "decoding": decoding,
        "graphs": Phase(0, 0, num_graphs, GRAPH * num_graphs),
        "transfers for vLLM": Phase(0, 0, 0, sum(tally.transfer_seconds for tally in slowest)),
    }


def num_tokens(samples: Sequence[Sample]) -> int:
    return sum(len(sample.prompt_ids) + sample.num_sampled for sample in samples)


def cache_reads(sample: Sample) -> int:
    return sample.num_sampled * len(sample.prompt_ids) + math.comb(sample.num_sampled, 2)


# --- forward and backward passes


def count_passes(config: Any, planned: PlannedPasses, estimate: Any, samples: Sequence[Sample]) -> dict[str, Phase]:
    """Score a batch and train on it, as stages/ppo/measure.py and stages/raft/rollout.py choose the rows."""
    reference, *reward_models = (model.placement for model in estimate.frozen)
    phases = {"reward model": count_rewards(config, samples, reward_models[0])} if reward_models else {}
    num_trained = estimate.trained[0][1].trainable_params
    group_size = config.iterations.group_size
    rows: Sequence[int] = range(len(samples))
    kl_rows = rows
    if config.models.only_monitors_kl:
        kl_rows = sorted(rows, key=lambda row: row % group_size)[: num_kl_samples(config, len(samples))]
    phases["reference"] = count_reading(config, planned, samples, kl_rows, reference)
    if config.stage == "raft":
        phases["old policy"] = count_reading(config, planned, samples, kl_rows)
        phases["update"] = count_fine_tuning(config, planned, samples[::group_size], num_trained)
        return phases

    steps = list(mini_batches(config, 0, len(samples)))
    has_kl_reward = config.ppo.kl_in == "reward" and config.ppo.kl_coef > 0
    if old_rows := rows if has_kl_reward else np.setdiff1d(rows, steps[0]).tolist():
        phases["old policy"] = count_reading(config, planned, samples, old_rows)
    passes = [response_passes(config, planned, samples, step) for step in steps]
    needed = config.ppo.ppo_epochs * needed_tokens(samples, rows)
    attention = config.ppo.ppo_epochs * rank_attention(samples)
    phases["policy's update"] = training(passes, needed, attention, config, planned, num_trained)
    if config.ppo.has_critic:
        phases["critic's values"] = count_reading(config, planned, samples, rows)
        phases["critic's update"] = phases["policy's update"]
    return phases


def count_evaluation(config: Any, planned: PlannedPasses, estimate: Any, samples: Sequence[Sample]) -> Phase:
    reference, *reward_models = (model.placement for model in estimate.frozen)
    phases = [Phase(0, 0, 0, 0), *(count_rewards(config, samples, placement) for placement in reward_models)]
    if config.evaluates_kl:
        phases += [
            count_reading(config, planned, samples, range(len(samples)), placement) for placement in ("keep", reference)
        ]
    return total_of(phases)


def needed_tokens(samples: Sequence[Sample], rows: Sequence[int]) -> int:
    """Each prompt once, and each response without its last token, which predicts nothing."""
    return count_tokens(samples, rows, share_prompts=True) - len(rows)


def rank_attention(samples: Iterable[Sample]) -> float:
    """The seconds of attention in a forward pass, if the ranks have equal parts."""
    return attention_seconds(len(sample.prompt_ids) + sample.num_sampled for sample in samples) / WORLD_SIZE


def batching_of(config: Any, planned: PlannedPasses) -> Batching:
    return Batching(config.train.micro_batch_size, planned.budget, share_prompts=True)


def response_passes(config: Any, planned: PlannedPasses, samples: Sequence[Sample], rows: Iterable[int]) -> Passes:
    batching = batching_of(config, planned)
    ranks = [Ranks(rank, WORLD_SIZE, rank, torch.device("cpu")) for rank in range(WORLD_SIZE)]
    return [[batch.input_ids.numel() for batch in response_batches(samples, rows, 0, batching, own)] for own in ranks]


def count_reading(
    config: Any, planned: PlannedPasses, samples: Sequence[Sample], rows: Sequence[int], placement: Any = "keep"
) -> Phase:
    attention = rank_attention(samples[row] for row in rows)
    return reading(response_passes(config, planned, samples, rows), needed_tokens(samples, rows), attention, placement)


def reading(passes: Passes, needed: int, attention: float, placement: Any) -> Phase:
    longest = np.max(passes, 0)
    seconds = cost.reading_seconds(SIZE, placement, WORLD_SIZE, longest.sum(), len(longest))
    return Phase(int(np.sum(passes)), needed, len(longest), seconds + attention)


def training(
    steps: Sequence[Passes], needed: int, attention: float, config: Any, planned: PlannedPasses, num_trained: int
) -> Phase:
    longest = [np.max(passes, 0) for passes in steps]
    seconds = 0.0
    for step in longest:
        own = config
        if planned.recomputation is not None:
            fraction = np.average([planned.recomputation.fraction_for(tokens) for tokens in step], weights=step)
            own = with_overrides(config, {CHECKPOINTING: float(fraction)})
        seconds += cost.step_seconds(SIZE, num_trained, own, WORLD_SIZE, step.sum(), len(step))
        seconds += cost.attention_passes(own) * attention / len(steps)
    return Phase(int(sum(map(np.sum, steps))), needed, sum(map(len, longest)), seconds)


def count_fine_tuning(config: Any, planned: PlannedPasses, selected: Sequence[Sample], num_trained: int) -> Phase:
    lengths = np.array([len(sample.prompt_ids) + sample.num_sampled for sample in selected])
    schedule = BatchSchedule(np.ones_like(lengths), config.train.global_batch_size, config.train.seed)
    steps = []
    for step in range(config.iterations.num_steps):
        divided = plan_unshared(lengths, schedule.rows(step).tolist(), batching_of(config, planned), WORLD_SIZE)

        def tokens(batch: list[int], is_flat: bool = divided.flat) -> int:
            return int(lengths[batch].sum() if is_flat else len(batch) * lengths[batch].max(initial=0))

        steps.append([list(map(tokens, batches)) for batches in divided.by_rank])
    epochs = config.raft.epochs
    return training(
        steps, epochs * int((lengths - 1).sum()), epochs * rank_attention(selected), config, planned, num_trained
    )


def count_rewards(config: Any, samples: Sequence[Sample], placement: Any) -> Phase:
    texts = [ScoredText(s.prompt_key.hex(), "", prompt_ids=s.prompt_ids, response_ids=s.response_ids) for s in samples]
    rows = range(len(samples))
    size = PART * WORLD_SIZE if config.stage == "raft" else len(rows)
    rounds: list[tuple[int, ...]] = []
    for first in rows[::size]:
        shares = [[samples[i] for i in own] for own in texts_by_rank(texts, rows[first : first + size], WORLD_SIZE)]
        num_passes = max(len(list(reward_passes(config, share))) for share in shares)
        rounds += zip_longest(*(reward_passes(config, share, num_passes) for share in shares), fillvalue=0)
    needed = count_tokens(samples, rows, share_prompts=True)
    return reading(np.transpose(rounds).tolist(), needed, rank_attention(samples), placement)


def reward_passes(config: Any, samples: Sequence[Sample], min_passes: int = 1) -> Iterable[int]:
    """The tokens in each pass of `ModelSource.score`. A response's last token stands for the EOS."""
    inputs = Inputs([[*sample.prompt_ids.tolist(), *sample.response_ids.tolist()] for sample in samples], None, 0)
    budget = pass_budget(inputs, config.reward.batch_size, LONGEST_PROMPT + config.generation.max_new_tokens, False)
    shared = [list(run) for _, run in groupby(range(len(samples)), lambda row: samples[row].prompt_key)]
    for groups in plan_passes(inputs, budget, shared, min_passes=min_passes):
        lengths = [len(inputs.token_ids[row]) for group in groups for row in group]
        flat = flat_row(inputs, groups)
        yield len(lengths) * max(lengths) if flat is None else len(flat.token_ids)


def checkpoint_seconds(config: Any, num_bytes: int, work_seconds: float) -> float:
    """The mean per iteration, with the spacing of train.save_every. Each also writes two candidate policies."""
    save_seconds = CHECKPOINT_BYTE * (num_bytes + 2 * torch.bfloat16.itemsize * SIZE.total)
    every = config.train.save_every
    if not has_fixed_interval(every):
        every = math.ceil(wait_seconds(every, save_seconds, num_bytes) / work_seconds)
    return save_seconds / every


# --- output


def describe(run: str, iteration: Iteration) -> str:
    def row(name: str, phase: Phase) -> dict[str, str]:
        ratio = f"{phase.computed / phase.needed:.2f}" if phase.needed else ""
        tokens = {"tokens": f"{phase.computed:,.0f}", "÷ needed": ratio}
        return {run: name, **tokens, "passes": f"{phase.passes:,.0f}", "estimated s": f"{phase.seconds:.2f}"}

    rows = [row(name, phase) for name, phase in (iteration.phases | {"all": iteration.total}).items() if phase.seconds]
    read = iteration.read_cache / iteration.needed_cache
    fraction = iteration.checkpoint_seconds / iteration.seconds
    return (
        f"{markdown(rows)}\n\nchosen: {iteration.options or 'nothing'}\n"
        f"KV cache: {TOKEN_BYTES * iteration.read_cache / 1e12:.2f} TB read, {read:.2f} times the needed\n"
        f"with checkpoints: an estimated {iteration.seconds:.1f} s, of which they take {fraction:.1%}\n"
    )


def summary(run: str, iteration: Iteration) -> dict[str, str]:
    plan = iteration.config.iterations
    return {
        "run": run,
        "engine": iteration.config.generation.engine,
        "lag": str(plan.lag),
        "iterations": str(plan.num_iterations),
        "responses": f"{plan.num_responses:,}",
        "rows per step": f"{iteration.rows_per_step:.0f}",
        "estimated tokens/s per GPU": f"{iteration.tokens / iteration.seconds / WORLD_SIZE:,.0f}",
        "estimated minutes": f"{plan.num_iterations * iteration.seconds / 60:.0f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="*", help="ppo, grpo, raft or STAGE/RECIPE; KEY=VALUE applies to all of them")
    parser.add_argument("--response", type=int, default=MEAN_RESPONSE, help="the mean length before the limit")
    parser.add_argument("--prompt", type=int, help="the length of every prompt")
    parser.add_argument("--acceptance", type=float, default=0.0, help="the chance of a drafted token; 0 = no drafts")
    options = parser.parse_intermixed_args()
    words = options.stages
    overrides = [word for word in words if "=" in word or word.startswith("~")]
    rows = []
    for run in [word for word in words if word not in overrides] or RUNS:
        if run.partition("/")[0] not in RUNS:
            parser.error(f"{run}: the stage must be ppo, grpo or raft")
        try:
            iteration = count_iteration(run, overrides, options.response, options.prompt, options.acceptance)
        except ConfigError as error:
            parser.error(str(error))
        print(describe(run, iteration), flush=True)
        rows.append(summary(run, iteration))
    print(markdown(rows))


if __name__ == "__main__":
    main()
