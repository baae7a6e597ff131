"""Generate, score and select the responses of a RAFT iteration, reusing what an interrupted run has stored.

Shapes: N responses; response i is to prompt i // samples_per_prompt.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace

import torch
from torch import Tensor

from rlhf_cli.common.notices import notify
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import barrier, broadcast_object, from_main
from rlhf_cli.environment.agent.starts import start_failure
from rlhf_cli.errors import CheckpointError
from rlhf_cli.reward.shaping import RunningMoments, Scores
from rlhf_cli.rollout import storage
from rlhf_cli.rollout.jobs import Job, request_for
from rlhf_cli.rollout.storage import Row
from rlhf_cli.stages.raft.loop import RaftLoop
from rlhf_cli.stages.raft.selection import OWN, Selection, row_builder, select, stored_measures
from rlhf_cli.stages.raft.store import ResponseStore, logprob_columns, with_logprobs
from rlhf_cli.training.rl import scoring
from rlhf_cli.training.rl.early_rewards import EarlyRewards
from rlhf_cli.training.rl.engine_check import EngineCheck, EngineGap
from rlhf_cli.training.rl.generation import response_limits
from rlhf_cli.training.rl.passes import num_kl_samples
from rlhf_cli.training.rl.samples import consecutive_groups, serialized_by_ranks
from rlhf_cli.training.run.data.reparse import count_data_changes

PART = 256  # responses that are scored and stored together; see `_stored_parts`


def produce_rollout(loop: RaftLoop) -> Selection:
    """Generate, score and select the responses of the next iteration, reusing those that are stored.

    Raises StopRequested, or CheckpointError if the stored responses are corrupt, missing or from other data.
    """
    run = loop.run
    config = loop.config
    state = loop.state
    group_size = config.raft.samples_per_prompt
    number = state.iteration + 1
    store = _next_store(loop)
    prompts = store.prompts
    moments = RunningMoments(**state.moments or {})

    def in_groups(by_index: Mapping[int, Sample]) -> list[Sample]:
        return [replace(by_index[i], group=i // group_size) for i in range(len(prompts))]

    def kl_coef_for(scores: Scores) -> float:
        loop.measure_reward_scale(scores)
        return float(loop.config.raft.kl_coef)

    if broadcast_object(store.begin() if run.ranks.is_main else None):
        rows = store.generated()
        if not count_data_changes(run) or store.has_same_prompts():
            loop.clock.resumed = True
            run.say(f"iteration {number}: reusing the {len(rows)} responses in {store.finished}")
            loop.models.rewards.restore_stats(store.reward_stats())
            stored = {i: storage.sample_of(prompts[i], row) for i, row in enumerate(rows)}
            by_source, kl, ref_logprobs = stored_measures(rows)
            selection = select(config, in_groups(stored), by_source, kl, ref_logprobs, moments, kl_coef_for)
            return selection._replace(gap=store.engine_gap())
        notify("stale_file", f"iteration {number}: its prompts are now parsed differently, so it starts again")
        state.tuning = None
        barrier()  # all ranks have read the responses
        if run.ranks.is_main:
            shutil.rmtree(store.finished)
            store.begin()
        barrier()
    if state.tuning is not None:
        raise CheckpointError(
            f"{store.finished} is missing, but iteration {number} had started training on it; restore it, or remove the"
            f" newest checkpoint in {run.run_dir / 'checkpoints'}"
        )
    parts = _stored_parts(loop, store, group_size)
    unscored = [part for part, row in parts.items() if row is None]
    with closing(EarlyRewards(loop.models, unscored, group_size, prompts.__getitem__)) as early:
        samples = in_groups(loop.ahead or _generate(loop, store, early))
        early.start_rest(samples)
        loop.clock.lap("generate")
        run.phase("scoring")
        if config.reward.sources:
            by_source = _score(loop, store, samples, parts, early)
        else:
            by_source = _score_by_policy(loop, samples)
    kl, ref_logprobs, gap = _measure(loop, samples)
    selection = select(config, samples, by_source, kl, ref_logprobs, moments, kl_coef_for)._replace(gap=gap)
    _store_selection(loop, store, selection)
    loop.clock.lap("score")
    return selection


def generate_ahead(loop: RaftLoop, held_out: Mapping[int, Job]) -> dict[int, Sample]:
    """Generate and store the next iteration's responses together with the held-out ones. Raises as `produce_rollout`.

    If that iteration is already stored, only the held-out responses are returned. They are reused as well, because
    they would be rounded differently without the batch.
    """
    run = loop.run
    store = _next_store(loop)
    if not broadcast_object(store.begin() if run.ranks.is_main else None):
        return _generate(loop, store, held_out=held_out)
    rows = from_main(store.written)
    if rows.keys() != held_out.keys() or count_data_changes(run):
        return dict(zip(held_out, loop.held_out.generate(), strict=True))
    return {key: storage.sample_of(job.prompt, rows[key]) for key, job in held_out.items()}


def _next_store(loop: RaftLoop) -> ResponseStore:
    state = loop.state
    settings = loop.config.raft
    request = {"num_samples": settings.num_samples, "cursor": state.cursor, "data": state.data_digest}
    taken = loop.generator.take(state.cursor, settings.num_prompts)
    prompts = [prompt for prompt in taken for _ in range(settings.samples_per_prompt)]
    return ResponseStore(loop.run.run_dir, state.iteration + 1, request, prompts)


def _store_selection(loop: RaftLoop, store: ResponseStore, selection: Selection) -> None:
    """Write the final files of the iteration. All ranks call it."""
    row_of = row_builder(selection, loop.config, loop.models.format)
    groups = consecutive_groups([sample.group for sample in selection.samples])
    with serialized_by_ranks(lambda group: store.serialize(map(row_of, group)), groups) as lines:
        if loop.run.ranks.is_main:
            held_out = [
                {"sample": key, **storage.response_row(sample)}
                for key, sample in loop.held_out_ahead.items()
                if not start_failure(sample)
            ]
            store.finish(lines, held_out, loop.models.rewards.export_stats(), selection.gap)
    barrier()


def _generate(
    loop: RaftLoop,
    store: ResponseStore,
    early: EarlyRewards | None = None,
    held_out: Mapping[int, Job] = {},
) -> dict[int, Sample]:
    """Return the samples of the store's prompts and of the held-out jobs, generating those that are not stored."""
    run = loop.run
    sampling = loop.config.generation
    iteration = loop.state.iteration
    engine = loop.models.engine_name
    prompts = store.prompts
    rows = broadcast_object(store.written() if run.ranks.is_main else {})
    known = {i: storage.sample_of(prompt, rows[i]) for i, prompt in enumerate(prompts) if i in rows}
    known = {i: with_logprobs(sample, rows[i], engine, iteration) for i, sample in known.items()}
    if known:
        loop.clock.resumed = True
        run.say(f"reusing {len(known)} of {len(prompts)} responses from the interrupted run")
    known |= {key: storage.sample_of(job.prompt, rows[key]) for key, job in held_out.items() if key in rows}
    held_out = {key: job for key, job in held_out.items() if key not in known}
    limits = response_limits(sampling, len(prompts), (loop.config.train.seed, iteration))
    requests = {i: request_for(prompt, iteration << 32 | i, int(limits[i])) for i, prompt in enumerate(prompts)}
    priorities = {} if early is None else early.priorities
    missing = {i: replace(requests[i], priority=priorities.get(i, 0)) for i in requests if i not in known}
    if not (missing or held_out):
        return known
    with storage.open_to_append(store.partial / f"written_{run.ranks.rank}.jsonl") as file:

        def keep(number: int, sample: Sample) -> None:
            if not start_failure(sample):  # a resumed run tries such an episode again
                columns = {} if number in held_out else logprob_columns(sample, engine)
                file.write(storage.response_line(number, sample, **columns))
            if early is not None:
                early.add(number, sample)

        def poll() -> None:
            if early is not None:
                early.poll()

        return known | loop.generator.generate(prompts, missing, sampling, keep, poll, iteration, held_out)


def _stored_parts(loop: RaftLoop, store: ResponseStore, group_size: int) -> dict[range, Row | None]:
    """The responses of each part, and its scores if they are stored.

    A part has PART responses for each rank, which fill a reward model's passes. If a source may compare the responses
    of a call, it has whole groups instead, and does not depend on the number of ranks.
    """
    if loop.models.rewards.config.needs_groups:
        size = math.ceil(PART / group_size) * group_size
    else:
        size = PART * loop.run.ranks.world_size
    responses = range(len(store.prompts))
    parts = [responses[first : first + size] for first in responses[::size]]
    return broadcast_object(store.scores_of(parts) if loop.run.ranks.is_main else {})


def _score(
    loop: RaftLoop,
    store: ResponseStore,
    samples: Sequence[Sample],
    parts: Mapping[range, Row | None],
    early: EarlyRewards,
) -> dict[str, Tensor]:
    """Return the sources' values, which are computed and stored part by part."""
    run = loop.run
    rewards = loop.models.rewards
    rows = []
    for part, stored in parts.items():
        if stored is not None:
            rows.append(stored)
            rewards.restore_stats(stored["stats"])
            continue
        by_source = scoring.source_values(loop.models, samples[part.start : part.stop], early)
        lists = {name: values.tolist() for name, values in by_source.items()}
        rows.append({"first": part.start, "by_source": lists, "stats": rewards.export_stats()})
        if run.ranks.is_main:
            store.add_scores(rows[-1])
        run.phase(f"scoring {part.stop}/{len(samples)}")
        run.raise_if_stop_requested()
    return {
        name: torch.cat([torch.tensor(row["by_source"][name], dtype=torch.float64) for row in rows])
        for name in rows[0]["by_source"]
    }


def _score_by_policy(loop: RaftLoop, samples: Sequence[Sample]) -> dict[str, Tensor]:
    """The mean log-probability of a response's tokens under the policy itself, at temperature 1, instead of a reward
    (Codex, arXiv 2107.03374, picks samples so)."""
    logprobs = loop.passes.logprobs(loop.models.policy.forward, samples, temperature=1.0)
    return {OWN: logprobs.double().sum(1) / torch.tensor([sample.num_sampled for sample in samples])}


def _measure(loop: RaftLoop, samples: Sequence[Sample]) -> tuple[Tensor, Tensor, EngineGap | None]:
    """Return the KL and the reference's log-probability of the responses, (N,) each, and the engine's gap.

    All responses are measured if they are ranked by the KL, and otherwise a sample across prompts.
    """
    config = loop.config
    measured = list(range(len(samples)))
    if not config.raft.kl_coef:
        across_prompts = sorted(measured, key=lambda i: i % config.raft.samples_per_prompt)
        measured = across_prompts[: num_kl_samples(config, len(samples))]
    both = loop.passes.policy_and_reference([samples[i] for i in measured])
    logprobs, reference = (per_token.double().sum(1) for per_token in both)
    kl, ref_logprobs = torch.full((2, len(samples)), torch.nan, dtype=torch.float64)
    kl[measured] = logprobs - reference
    ref_logprobs[measured] = reference
    check = EngineCheck(loop.passes, samples, loop.state.iteration, gets_logprobs=True)
    return kl, ref_logprobs, check.result(both[0], measured)
