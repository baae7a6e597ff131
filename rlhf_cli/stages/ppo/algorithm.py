"""Proximal policy optimization (Schulman et al., arXiv 1707.06347), and its variants without a critic.

An iteration is the paper's algorithm 1, with the KL penalty of Ziegler et al. (arXiv 1909.08593):

    rollout.py      sample responses from the old policy, and score them
    measure.py      compute their log-probabilities under the old policy and the reference, and the critic's values
    rewards.py      turn scores and the KL penalty into a reward per token
    advantages.py   estimate advantages
    update.py       minimize the losses of losses.py, for some epochs of mini-batches

critic.py calibrates the critic, ptx.py adds the pretraining loss, and flight.py generates ahead for ppo.lag.
training/rl/loop.py runs the iterations, with evaluations and checkpoints in between.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import torch

from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.ops.kl import next_kl_coef
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.shaping import Tier
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.branch import branch_state, store_statistics
from rlhf_cli.stages.ppo.critic import calibrate_critic
from rlhf_cli.stages.ppo.flight import Flight, open_flight
from rlhf_cli.stages.ppo.losses import PolicyLoss
from rlhf_cli.stages.ppo.measure import measure_for_update, measure_rollout, planned_work, reuses_logprobs
from rlhf_cli.stages.ppo.metrics import engine_metrics, objective_metrics, report_iteration
from rlhf_cli.stages.ppo.plan import describe_own_functions
from rlhf_cli.stages.ppo.ptx import load_ptx
from rlhf_cli.stages.ppo.rewards import token_rewards
from rlhf_cli.stages.ppo.rollout import Rollout, generate_ahead, generate_rollout, score_rollout
from rlhf_cli.stages.ppo.state import PpoLoop, PpoState
from rlhf_cli.stages.ppo.update import Updater, learning_rates
from rlhf_cli.training.rl.engine_check import EngineCheck
from rlhf_cli.training.rl.startup import open_prompts, start_loop
from rlhf_cli.training.run.session import Run, as_rank

SUMMARY = (
    "train_reward",
    "objective/scores",
    "objective/kl",
    "objective/kl_stderr",
    "objective/rlhf_reward",
    "policy/entropy_avg",
    "text/length",
    "text/distinct_2",
    "perf/samples_per_s",
    "perf/tokens_per_s",
    "perf/peak_memory_gb",
    "perf/mfu",
)


def train(config: PpoConfig, run: Run[PpoConfig]) -> dict[str, float]:
    """Run all iterations and save the policy. Returns the final metrics, or {} if the run was interrupted."""
    estimator = AdvantageEstimator(config.ppo)
    policy_loss = PolicyLoss(config.ppo)
    for key, description in describe_own_functions(config.ppo, policy_loss):
        run.say(f"{key}: {description}")
    bundle, prompts = open_prompts(run)
    if not config.reward.sources:
        run.say(f"no reward.sources: distilling from the teacher {config.ppo.ref}")
    ptx, ptx_digest = load_ptx(config, bundle, run)

    state = PpoState(prompts.digest + ptx_digest, kl_coef=config.ppo.kl_coef)
    inherited, lines = from_main(lambda: branch_state(run.automatic, len(prompts.train), state.data_digest))
    state.history.eval_moments = inherited.pop("eval_moments", None)
    vars(state).update(inherited)  # a checkpoint replaces them
    loop = start_loop(run, bundle, prompts, state, PpoLoop)
    describe_start(loop, lines)

    models = loop.models
    if state.value_scale is not None:
        models.value_scale = ScoreScale(*state.value_scale)
    after_step = None if models.average is None else models.average.update
    updater = Updater(
        models.policy, models.critic, loop.config, policy_loss, models.pad_id, ptx, after_step, loop.passes.batching
    )
    with open_flight(loop) as flight:
        if not loop.train(lambda: iterate(loop, estimator, updater, flight), partial(generate_ahead, loop, flight)):
            return loop.interrupted()
    if run.ranks.is_main:
        store_statistics(run.run_dir, state)
    return loop.finish(SUMMARY)


run = as_rank(train)


def iterate(loop: PpoLoop, estimator: AdvantageEstimator, updater: Updater, flight: Flight | None) -> None:
    """Generate, score, measure and update. Raises StopRequested only before anything has changed."""
    state = loop.state
    ppo = loop.config.ppo
    kl_in_reward = ppo.kl_in == "reward" and state.kl_coef > 0
    version = state.iteration if ppo.lag else None
    measure = partial(measure_rollout, loop.passes, kl_in_reward=kl_in_reward, version=version)
    with ExitStack() as stack:
        generated = generate_rollout(loop, flight, stack, state.cursor)
        # Background rewards leave the GPU free to measure, unless their scores decide which responses stay.
        measures_first = bool(generated.early.scorers) and not ppo.drop_equal_groups
        batch = measure(generated.samples) if measures_first else None
        rollout = score_rollout(loop, flight, generated)
    train_on_rollout(loop, estimator, updater, rollout, batch or measure(rollout.samples))
    if flight is not None:
        flight.commit()


def train_on_rollout(
    loop: PpoLoop, estimator: AdvantageEstimator, updater: Updater, rollout: Rollout, batch: RolloutBatch
) -> None:
    """Estimate advantages, update the models and the state, and log the iteration."""
    state = loop.state
    samples = batch.samples
    scores = rollout.scores
    batch.scores = scores.score.float()

    # Rewards
    loop.run.raise_if_stop_requested()  # the last chance to stop within this iteration
    is_unmeasured = isinstance(loop.config.ppo.kl_coef, Unset)
    loop.measure_reward_scale(scores)
    ppo = loop.config.ppo
    if is_unmeasured or (state.iteration == 0 and not ppo.continue_from):  # a checkpoint may predate the measurement
        state.kl_coef = float(ppo.kl_coef)
    reward_kl_coef = state.kl_coef if ppo.kl_in == "reward" else 0.0
    loop.note_initial_policy(samples)
    batch.kl_coef = state.kl_coef if ppo.kl_in == "loss" else 0.0
    if ppo.missing_eos.lower() == "ignore":
        # Ignoring a crash would rank it above a wrong answer.
        batch.ignored = torch.tensor([not sample.is_finished for sample in samples]) & (scores.tiers != Tier.CRASHED)
    rewards = token_rewards(
        batch.scores, batch.logprobs, batch.ref_logprobs, batch.keep_mask, reward_kl_coef, ppo.kl_estimator
    )

    # Advantages
    critic_metrics = calibrate_critic(loop.models, batch, rewards, scores.task_score, state, ppo, scores.moments.std)
    batch.advantages, batch.returns = estimator(rewards, scores.task_score, batch.values, batch.keep_mask, batch.groups)

    # Update
    measure_for_update(loop.passes, batch, updater, state.iteration)
    has_own_logprobs = not reuses_logprobs(loop.models)
    check = EngineCheck(loop.passes, samples, state.iteration, gets_logprobs=has_own_logprobs)
    work = planned_work(batch, updater, state.iteration, loop.passes)
    loop.clock.lap("score")
    loop.run.phase("updating")
    update_metrics, num_steps = updater.update(batch, state.iteration)
    loop.clock.lap("train")
    measured = batch.measured_rows  # the first step has added its responses
    gap = check.result(batch.logprobs[measured], measured) if has_own_logprobs else check.result()

    # The state of the next iteration
    metrics = objective_metrics(batch, scores, state.kl_coef, rewards) | critic_metrics | update_metrics
    state.cursor = rollout.cursor
    state.moments = scores.measured._asdict()
    length = int(batch.keep_mask.sum()) / len(samples)
    state.kl_coef = next_kl_coef(state.kl_coef, metrics["objective/kl"], len(samples), ppo, length)
    metrics |= rollout.metrics | engine_metrics(loop.generator.counts, loop.models.engine_name)
    report_iteration(loop, batch, scores, loop.finish_iteration(samples, num_steps, work) | metrics, gap)


def describe_start(loop: PpoLoop, inherited: list[str]) -> None:
    """Say what a branch has inherited, or how the learning rate jumps if a longer run has another schedule."""
    run = loop.run
    config = loop.config
    iteration = loop.state.iteration
    if iteration == 0:
        for line in inherited:
            run.say(f"ppo.continue_from: {line}")
    elif iteration < config.ppo.num_iterations and run.ranks.is_main:
        rate = learning_rates(config, iteration * config.iterations.num_steps)["learning_rate"]
        last = [line["learning_rate"] for line in read_metrics(run.run_dir)[-1:] if "learning_rate" in line]
        before = f" from {last[0]:.2g}" if last else ""
        schedule = f"{config.optim.schedule} schedule of {config.ppo.num_iterations} iterations"
        run.say(f"the optimizer's state is restored; the learning rate goes{before} to {rate:.2g} ({schedule})")
