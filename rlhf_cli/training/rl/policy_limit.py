"""The length limit of each policy in `rlhf generate` and `rlhf evaluate`, which no other policy affects."""

from __future__ import annotations

import shutil
from dataclasses import replace
from functools import partial

import numpy as np

from rlhf_cli.data.prompts.sequence import longest_prompt, select_prompts
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import barrier, from_main
from rlhf_cli.options import schema
from rlhf_cli.options.automatic.facts import CONTEXT, RESPONSE_ROOM, REWARD_CONTEXT
from rlhf_cli.options.automatic.lengths import (
    GENERATION_LIMIT,
    MAX_REASONING_LENGTH,
    NUM_TRIALS,
    RESPONSE,
    readable_response,
)
from rlhf_cli.options.automatic.resolver import Resolver
from rlhf_cli.options.automatic.rule import ChosenValues, Phase
from rlhf_cli.options.schema.options import AutoLength
from rlhf_cli.rollout.policy_loader import PolicyLoader
from rlhf_cli.rollout.storage import stored_samples
from rlhf_cli.training.plan.inference import WritingStageConfig, holds_sequence
from rlhf_cli.training.rl.responses import Questions, generate_responses
from rlhf_cli.training.run.automatic import context_of
from rlhf_cli.training.run.model.response_limit import can_reason, note_short_limit, trial_facts
from rlhf_cli.training.run.partial import input_digest
from rlhf_cli.training.run.session import Run

LIMITS = "policy_limits"  # among a manifest's derived values, by the digests of a policy and its prompts


def measure_responses(
    run: Run[WritingStageConfig], policy: PolicyLoader, questions: Questions, sampling: schema.WritingConfig
) -> schema.WritingConfig:
    """Return `sampling` with this policy's length limit, which `run.config` then has too. All ranks call it.

    Args:
        sampling: With the limit from before any policy was measured.
    """
    # A penalty that is counted back from the limit needs the same one for all policies.
    has_penalty = isinstance(run.config, schema.EvaluateConfig) and run.config.reward.overlong_tokens
    if has_penalty or not isinstance(sampling.max_new_tokens, AutoLength):
        return sampling
    model = policy.settings
    own = Resolver(run.requested)
    context = from_main(lambda: context_of(str(model.path), model.revision, model.trust_remote_code))
    reward_context = run.automatic.fact(REWARD_CONTEXT)
    own.resolve(Phase.START, {CONTEXT: lambda: context, REWARD_CONTEXT: lambda: reward_context})
    usual = own.config.generation.max_new_tokens
    readable = readable_response(reward_context)

    record = run.automatic.record
    limits = record.values["derived"].setdefault(LIMITS, {})
    key = from_main(lambda: f"{input_digest(run, model.path) or model.path} {questions.digest}")
    choice = ChosenValues({RESPONSE: limits.get(key)}, "as when the policy was measured")
    if key not in limits or limits[key] > readable:  # a reward model may have been added
        num_responses = len(questions.prompts) * run.config.responses.samples_per_prompt
        facts = trial_facts(run, questions.format, num_responses, partial(_try, run, policy, questions, sampling))
        room = partial(_room, run, model, questions, replace(sampling, max_new_tokens=usual), context, readable)
        own.resolve(Phase.POLICY, {**facts, RESPONSE_ROOM: room})
        limits[key] = int(own.config.generation.max_new_tokens)
        *_, choice = own.record.lines.values()
    record.values["derived"][RESPONSE] = limits[key]
    record.lines[GENERATION_LIMIT.name] = choice
    run.resolve(Phase.POLICY, {})
    note_short_limit(usual, limits[key])
    return replace(sampling, max_new_tokens=limits[key])


def _try(
    run: Run[WritingStageConfig], policy: PolicyLoader, questions: Questions, sampling: schema.WritingConfig, limit: int
) -> list[Sample]:
    """Return a response of at most `limit` tokens to each of a few prompts."""
    folder = run.run_dir / ".trials"
    from_main(lambda: shutil.rmtree(folder, ignore_errors=True))  # of a killed start
    folder.mkdir(exist_ok=True)
    num_prompts = len(questions.prompts)
    rows = np.linspace(0, num_prompts - 1, min(num_prompts, NUM_TRIALS), dtype=int)
    prompts = select_prompts(questions.prompts, rows)
    trial = replace(sampling, max_new_tokens=limit)
    generate_responses(run, policy, questions._replace(prompts=prompts), trial, folder, 1)
    samples = list(stored_samples(folder, prompts, 1))
    barrier()
    if run.ranks.is_main:
        shutil.rmtree(folder)
    return samples


def _room(
    run: Run[WritingStageConfig],
    model: schema.ReadModelConfig,
    questions: Questions,
    sampling: schema.WritingConfig,
    context: int,
    readable: int,
) -> int:
    """Return the limit for a policy that reasons. The engines end a response where its own context is full."""
    usual = sampling.max_new_tokens
    environment = run.config.environment
    longest = longest_prompt(questions.prompts) + environment.num_extra_tokens
    if environment.is_enabled and not can_reason(questions.format, questions.prompts[0]):
        return usual
    room = min(MAX_REASONING_LENGTH, readable, context - longest if environment.is_enabled else context)
    while room > usual and not holds_sequence(model, sampling, longest + room, run.ranks, questions.has_images):
        room //= 2
    return max(usual, room)
