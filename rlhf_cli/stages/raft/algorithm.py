"""Reward-ranked fine-tuning (Dong et al., arXiv 2304.06767): sample responses, keep the best, and train on them as SFT.

Shapes: N responses of an iteration, of which S are selected. Response i is to prompt i // samples_per_prompt.

Responses are stored as they are generated and scored, so that a resumed run repeats no work. All ranks must see the
same directory.

    samples/.iteration_03/   request.json      identifies the prompts and the number of responses
                             written_0.jsonl   the responses of rank 0, appended as they finish
                             scored.jsonl      a line of rewards for each part that has been scored
    samples/iteration_03/    generated.jsonl   all responses with rewards and ranks; replaces the above
                             selected.jsonl    those that are trained on
                             reward_stats.json the reward sources' statistics, for the iteration's metrics
                             engine_gap.json   the comparison of the engine with the policy, likewise
                             .held_out         the held-out responses that were generated alongside, as JSON lines
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.notices import kept_with
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import BatchSchedule, MicroBatch, collate
from rlhf_cli.data.render.tokenize import encode_pieces, make_encoder, response_end
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import Ranks, from_main
from rlhf_cli.models import router
from rlhf_cli.options.schedule import learning_rate, num_steps
from rlhf_cli.options.schema import RaftConfig, RlConfig, TrainConfig
from rlhf_cli.stages.raft.loop import RaftLoop
from rlhf_cli.stages.raft.metrics import report_iteration
from rlhf_cli.stages.raft.rollout import generate_ahead, produce_rollout
from rlhf_cli.stages.raft.selection import Selection
from rlhf_cli.stages.raft.state import RaftState
from rlhf_cli.stages.raft.store import discard_iterations_after
from rlhf_cli.training.rl.forward import flat_layout
from rlhf_cli.training.rl.metrics import Work
from rlhf_cli.training.rl.micro_batches import Batching, count_tokens, plan_unshared
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.rl.startup import open_prompts, start_loop
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run, as_rank
from rlhf_cli.training.supervised.loop import Loop, LoopState, StepData
from rlhf_cli.training.supervised.text import TextObjective, TextReader

ITERATIONS = "models"  # directories of further policies in a run
SUMMARY = (
    "train_reward",
    "raft/reward_policy",
    "raft/reward_selected",
    "raft/kl",
    "raft/kl_stderr",
    "text/length",
    "raft/distinct_2",
    "raft/discarded",
    "loss",
    "perf/samples_per_s",
    "perf/rollout_tokens_per_s",
    "perf/generate_s",
    "perf/score_s",
    "perf/train_s",
    "perf/peak_memory_gb",
    "perf/mfu",
)
ITERATION_SEED = 1_000_003  # iterations have other orders than their neighbours


def train(config: RaftConfig, run: Run[RaftConfig]) -> dict[str, float]:
    """Run all iterations and save the policy. Returns the final metrics, or {} if the run was interrupted."""
    bundle, prompts = open_prompts(run)
    if not config.reward.sources:
        run.say("no reward.sources: responses are ranked by their mean token log-probability under the policy itself")

    state = RaftState(prompts.digest)
    loop = start_loop(run, bundle, prompts, state, RaftLoop)
    if run.edited_options:  # what is stored of later iterations has the scores and tool results of the old code
        from_main(lambda: discard_iterations_after(run.run_dir, state.num_scored_steps))
    elif not loop.config.models.resets_optimizer:  # the schedule's length may have changed, and later policies with it
        from_main(lambda: discard_iterations_after(run.run_dir, state.iteration + 1))
    if not loop.train(lambda: iterate(loop), partial(generate_ahead, loop)):
        return loop.interrupted()
    if loop.ahead:  # the evaluation that they were generated with has stopped the run
        from_main(lambda: discard_iterations_after(run.run_dir, state.iteration))
    return loop.finish(SUMMARY)


run = as_rank(train)


def iterate(loop: RaftLoop) -> None:
    """Generate, score, select, fine-tune. Raises StopRequested with a state from which the iteration resumes."""
    with kept_with(loop.run.run_dir / "samples" / f".events_of_iteration_{loop.state.iteration + 1:02d}"):
        selection = produce_rollout(loop)
    loop.run.raise_if_stop_requested()
    train_on_rollout(loop, selection)


def train_on_rollout(loop: RaftLoop, selection: Selection) -> None:
    """Fine-tune on the selected samples, update the state, and log the iteration."""
    run = loop.run
    models = loop.models
    state = loop.state
    config = loop.config
    settings = config.raft
    clock = loop.clock
    if state.tuning is None:
        loop.note_initial_policy(selection.samples)
    clock.lap("other")
    num_trained = 0
    steps = 0
    tuning_metrics = dict[str, float]()
    if len(selection.chosen):
        chosen = [selection.samples[i] for i in selection.chosen.tolist()]
        always_eos = settings.train_eos == "always"
        rows = training_rows(chosen, models.bundle, always_eos, models.positions)
        counts = np.array([len(sample.sequences) for sample in chosen])
        may_join = loop.passes.batching.share_prompts
        steps, tuning_metrics = tune_on_selected(models, config, rows, selection.weights, state, run, counts, may_join)
        num_trained = int(rows.lengths.sum()) * settings.epochs
    if settings.keep_models:
        loop.checkpointer.save_models(models.outputs({f"{ITERATIONS}/iteration_{state.iteration + 1:02d}": None}))
    clock.lap("train")

    state.cursor += settings.num_prompts
    state.moments = selection.scores.moments._asdict()
    measured = (~selection.kl.isnan()).nonzero()[:, 0].tolist()
    num_read = count_tokens(selection.samples, measured, loop.passes.batching.share_prompts)
    work = Work(num_read, num_read, num_trained)
    report_iteration(loop, selection, loop.finish_iteration(selection.samples, steps, work) | tuning_metrics)


# --- fine-tuning on the selected responses, by the supervised loop


@dataclass(frozen=True)
class SelectedText(TextReader):
    """The selected responses, in the micro-batches of the RL loop.

    Attributes:
        may_join: The policy takes a micro-batch as one row without padding.
    """

    may_join: bool = False

    def micro_batches(self, rows: np.ndarray, ranks: Ranks) -> list[MicroBatch]:
        batching = Batching(self.micro_batch_size, self.budget, self.may_join)
        plan = plan_unshared(self.rows.lengths, rows.tolist(), batching, ranks.data_size)
        return [[batch] if plan.flat else [[row] for row in batch] for batch in plan.by_rank[ranks.data_rank]]


class SelectedObjective(TextObjective):
    """The SFT loss of the selected responses.

    A step's loss is divided by its tokens times the mean weight of the whole iteration's tokens, not by its own
    weights, so that a step with only low weights moves the policy little.

    Args:
        counts: The consecutive rows of each response, (S,). A step takes whole responses.
        weights: Multiply the losses of each response's tokens, (S,); None for equal weights.
    """

    def __init__(
        self, text: TextReader, counts: np.ndarray, weights: Tensor | None, train: TrainConfig, run: Run[RlConfig]
    ):
        super().__init__(text, train, run)
        self.rows_of = np.split(np.arange(len(text.rows)), np.cumsum(counts)[:-1])
        self.schedule = BatchSchedule(np.ones_like(counts), train.global_batch_size, train.seed)
        self.total_steps = num_steps(len(counts), train.global_batch_size, train.epochs, train.max_steps)
        self.weights = None if weights is None else weights.repeat_interleave(torch.from_numpy(counts))
        self.mean_weight = 1.0
        if self.weights is not None:
            tokens = [text.rows.num_trained([row]) for row in range(len(text.rows))]
            self.mean_weight = sum(n * float(self.weights[row]) for row, n in enumerate(tokens)) / sum(tokens)

    def step_data(self, step: int) -> StepData:
        responses = self.schedule.rows(step)
        rows = np.concatenate([self.rows_of[response] for response in responses])
        source = self.text.rows
        normaliser = source.num_trained(rows) * self.mean_weight
        micro_batches = self.text.micro_batches(rows, self.run.ranks)
        return StepData(micro_batches, normaliser, int(source.lengths[rows].sum()), len(responses), sequences=len(rows))

    def loss(self, engine: Engine, batch: MicroBatch) -> dict[str, Tensor]:
        source = self.text.rows
        device = engine.ranks.device
        rows = [row for line in batch for row in line]
        is_flat = len(rows) > len(batch)
        inputs = collate(source, batch, self.text.pad_id, packed=is_flat).to(device).model_inputs
        if is_flat:
            inputs |= flat_layout(source.lengths[rows], device).model_inputs(device)
        if self.weights is None:
            return {"loss": engine.forward(**inputs)}
        counts = torch.tensor([source.num_trained([row]) for row in rows], dtype=torch.int64)
        weights = self.weights[rows].float().repeat_interleave(counts).to(device, non_blocking=True)
        return {"loss": -(engine.forward(**inputs, logprobs=True).logprobs * weights).sum()}


def tune_on_selected(
    models: Models,
    config: RaftConfig,
    rows: TokenRows,
    weights: Tensor | None,
    state: RaftState,
    run: Run[RlConfig],
    counts: np.ndarray,
    may_join: bool,
) -> tuple[int, dict[str, float]]:
    """Train the policy on the selected responses of the current iteration.

    Args:
        weights: As in `Selection`.
        counts: As in `SelectedObjective`.
        may_join: As in `SelectedText`.

    Returns:
        The number of optimizer steps, and the iteration's loss, grad_norm and learning_rate.

    Raises:
        StopRequested: After `state.tuning` has recorded where to resume.
    """
    size = config.train.global_batch_size
    seed = config.train.seed * ITERATION_SEED + state.iteration
    settings = TrainConfig(epochs=config.raft.epochs, global_batch_size=size, seed=seed)
    text = SelectedText(rows, models.pad_id, config.train.micro_batch_size, budget=run.budget, may_join=may_join)
    objective = SelectedObjective(text, counts, weights, settings, run)
    if state.tuning is None and config.raft.optimizer == "fresh":
        zero_state.forget_moments(models.policy)
    progress = state.tuning or {"loop": {}, "losses": [], "grad_norms": []}
    loop_state = LoopState(**progress["loop"])
    losses = progress["losses"]
    grad_norms = progress["grad_norms"]
    router_losses = progress.get("router_losses", [])

    def write_line(line: dict[str, Any]) -> None:
        if router.METRIC in line:
            router_losses.append(line[router.METRIC])
        losses.append(line["loss"])
        grad_norms.append(line["grad_norm"])
        run.phase(f"training {line['step']}/{objective.total_steps}  loss {line['loss']:.4f}")

    first = 0
    total = objective.total_steps  # a schedule for each iteration
    if config.raft.optimizer == "continue":  # one for all; each has its place, however many responses were discarded
        first, total = (n * config.steps_per_iteration for n in (state.iteration, config.raft.num_iterations))

    def rate(step: int) -> float:
        return learning_rate(config.optim, first + step, total)

    quiet = replace(run, display=None)
    loop = Loop(quiet, models.policy, objective, loop_state, settings, rate, write_line)
    if loop.train() == "interrupted":
        state.tuning = {"loop": asdict(loop_state), "losses": losses, "grad_norms": grad_norms}
        state.tuning["router_losses"] = router_losses
        raise StopRequested
    state.tuning = None
    return objective.total_steps, {
        "loss": sum(losses) / len(losses),
        "grad_norm": sum(grad_norms) / len(grad_norms),
        "learning_rate": rate(objective.total_steps - 1),
        **({router.METRIC: sum(router_losses) / len(router_losses)} if router_losses else {}),
    }


# --- training rows


def training_rows(samples: Sequence[Sample], bundle: TokenizerBundle, always_eos: bool, max_length: int) -> TokenRows:
    """Join prompts and responses into SFT rows, in which the response is trained and ends as it does in SFT.

    A response keeps the sampled tokens of its text, which rewards have seen. If that ends inside a token, it is
    tokenized again. A response with several sequences gives a row for each.

    Args:
        always_eos: Also end a truncated response.
    """
    encoder = make_encoder(bundle.tokenizer)
    end = response_end(encoder, bundle.template, "sft")
    added = bundle.tokenizer.get_added_vocab()
    # A tool call may end with another token than a response does.
    call_ends = {added[mark] for mark in bundle.template.stop if mark in added} - set(end.tolist())
    samples = [sequence for sample in samples for sequence in _keeping_agents_cut(sample, bundle).sequences]
    sequences = []
    trained = []
    for sample in samples:
        tokens = sample.text_ids
        if sample.num_text_tokens is None:
            (tokens,) = encode_pieces(encoder, [sample.text], first=False)
            if bundle.used_processor is not None:  # several sampled tokens may spell an image token
                tokens = tokens[~np.isin(tokens, bundle.used_processor.reserved_ids())]
        if sample.ending == "eos" or int(sample.sampled_ids[-1]) in call_ends:
            tokens = sample.sampled_ids
        elif sample.ending == "stop" or always_eos:
            tokens = np.concatenate([tokens, [encoder.eos_id] if sample.prompt.messages is None else end])
        last_turn = int(np.flatnonzero(~sample.loss_mask).max(initial=-1)) + 1  # what precedes it stays as it is
        tokens = tokens[sample.loss_mask[:last_turn].sum() :]
        context = np.concatenate([sample.prompt_ids, sample.response_ids[:last_turn]])
        is_trained = np.concatenate([np.zeros(len(sample.prompt_ids), np.bool_), sample.loss_mask[:last_turn]])
        sequences.append(np.concatenate([context, tokens]).astype(np.int32)[:max_length])
        trained.append(np.concatenate([is_trained, np.ones(len(tokens), np.bool_)])[:max_length])
    offsets = np.concatenate([[0], np.cumsum([len(s) for s in sequences])]).astype(np.int64)
    digests = np.zeros(len(sequences), np.uint64)
    repeats = np.ones(len(sequences), np.int64)
    images = [sample.prompt.images for sample in samples]
    return TokenRows(np.concatenate(sequences), np.concatenate(trained), offsets, digests, repeats, images)


def _keeping_agents_cut(sample: Sample, bundle: TokenizerBundle) -> Sample:
    """Mark a last turn that an agent's stop string or token limit has cut, so that it is trained as sampled."""
    if sample.episode is None or sample.episode.agent is None:
        return sample
    end = bundle.tokenizer.decode(sample.sampled_ids[sample.num_text_tokens :].tolist())
    has_own_end = end.startswith((*bundle.template.stop, bundle.tokenizer.eos_token))
    is_truncated = sample.ending != "stop" and not end
    return sample if has_own_end or is_truncated else replace(sample, ending="eos")
