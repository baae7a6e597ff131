"""`rlhf ppo`: a policy learns from the scores of what it writes.

Shapes: R responses of an iteration, T tokens of the longest.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, nullcontext
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
from torch import Tensor

from rlhf_cli.models.architecture import hidden_size, plain_model
from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.models.memory.block_sizes import recurrent_state
from rlhf_cli.ops.defaults import RL_RATE
from rlhf_cli.ops.kl import next_kl_coef
from rlhf_cli.ops.schedule import rate_for_size
from rlhf_cli.reward.rewards import RunningMoments, with_crashes_last
from rlhf_cli.rl.alarms import watched_metrics
from rlhf_cli.rl.learning_signal import find_symptoms
from rlhf_cli.rl.loop import IterationLoop, Results, RlState, open_prompts
from rlhf_cli.rl.metrics import text_metrics
from rlhf_cli.rl.models import Models
from rlhf_cli.rl.scoring import ScoredResponses, crashed
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.advice import length_in_iterations, stronger_run
from rlhf_cli.run.data.images import load_text
from rlhf_cli.run.model.writer import MODEL
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.schema import DataConfig, PpoConfig, PpoMethodConfig
from rlhf_cli.stages.ppo import advantages as estimators
from rlhf_cli.stages.ppo.alarms import EXPLAINED, find_ppo_alarms
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.flight import IN_FLIGHT, Flight
from rlhf_cli.stages.ppo.measure import measure_for_update, measure_rollout, planned_work
from rlhf_cli.stages.ppo.metrics import ENGINE_GAP, engine_gap, lag_metrics, objective_metrics, write_samples
from rlhf_cli.stages.ppo.ptx import PtxTerm
from rlhf_cli.stages.ppo.rollout import Rollout, produce_rollout
from rlhf_cli.stages.ppo.update import Updater

LAST = "last_policy"  # directory of the last weights where model/ has the best or the averaged ones
SUMMARY = (
    "objective/scores", "objective/kl", "objective/rlhf_reward", "policy/entropy_avg", "text/length", "text/distinct_2",
    "perf/samples_per_s", "perf/tokens_per_s", "perf/peak_memory_gb", "perf/mfu",
)  # fmt: skip


@dataclass
class PpoState(RlState):
    """kl_coef: of the next iteration. moments: of the rewards so far, where they are running. value_scale: factor and
    shift of the critic's values (ScoreScale), which the first responses set. lr, critic_lr: the highest ones, where
    optim.lr=0 left them to the models' sizes."""

    kl_coef: float = 0.0
    moments: dict[str, Any] | None = None
    value_scale: list[float] | None = None
    lr: float = 0.0
    critic_lr: float | None = None


class PpoLoop(IterationLoop[PpoState]):
    def reference_metrics(self, samples: Sequence[Sample], temperature: float) -> dict[str, float]:
        """The KL on held-out responses, where it is the only objective."""
        if self.config.reward.sources:
            return {}
        logprobs, ref_logprobs = self.passes.policy_and_reference(samples, temperature)
        return {"eval_kl": (logprobs - ref_logprobs).double().sum().item() / len(samples)}


def train(config: PpoConfig, run: Run[PpoConfig]) -> dict[str, float]:
    """Train as the config says. Returns the final metrics, which are also in the manifest; {} when interrupted."""
    bundle, prompts = open_prompts(config, run)
    digest, settings, ptx = prompts.digest, config.ppo.ptx, None
    if not config.reward.sources:
        run.say(f"no reward.sources: distilling from the teacher {config.ppo.ref}")
    if settings.coef:
        text = load_text(DataConfig(**vars(settings.data)), "ppo.ptx.data.path", bundle, run, "ptx")
        flatten = settings.data.packing and config.model.attn_implementation.startswith("flash")
        digest, ptx = digest + text.digest, PtxTerm(text.train, settings, config.train.seed, flatten)
    new = PpoState(digest, kl_coef=config.ppo.kl_coef)
    loop = PpoLoop(config, bundle, prompts, new, run, keeps_best=config.ppo.alarms.action == "stop")
    models, state = loop.models, loop.state
    if state.value_scale is not None:
        models.value_scale = ScoreScale(*state.value_scale)
    if config.optim.lr == 0:
        config = with_learning_rates(config, models, state, run)
    if config.ppo.lag and models.engine_name == "own" and recurrent_state(plain_model(models.policy.module).config):
        run.say(
            "warning: a model with recurrent layers starts responses only when all slots are free, so ppo.lag needs"
            " more slots than a batch has responses; raise generation.batch_size, or use generation.engine=vllm"
        )
    updater = Updater(models.policy, models.critic, config, models.pad_id, ptx, batching=loop.passes.batching)
    if models.average is not None:
        updater.after_step = models.average.update
    with closing(Flight(loop.generator, config)) if config.ppo.lag else nullcontext() as flight:
        if flight is not None:
            loop.add_part(IN_FLIGHT, flight.checkpoint_part())
        if not loop.train(lambda: iterate(config, loop, updater, flight)):
            return run.interrupted(f"iteration {state.iteration}")
    results: Results = {MODEL: None}
    if state.halted and state.best_step is not None:
        results = {LAST: None, MODEL: run.load_best(state.best_step)}
    elif models.average is not None:
        results = {LAST: None, MODEL: models.average.weights()}
        run.say(f"ppo.ema: model/ has the averaged weights; the policy that was evaluated is in {LAST}/")
    size = hidden_size(plain_model(models.policy.module).config)
    default_lr = rate_for_size(*RL_RATE, size, config.lora.enabled)
    advice = stronger_run(config, length_in_iterations(config), default_lr)
    return loop.finish(results, state.halted, SUMMARY, advice)


run = as_rank(train)


def iterate(config: PpoConfig, loop: IterationLoop[PpoState], updater: Updater, flight: Flight | None) -> None:
    """One iteration. Raises StopRequested before anything has changed, never after."""
    train_on_rollout(config, loop, updater, produce_rollout(loop, config, flight))
    if flight is not None:
        flight.commit()


def train_on_rollout(config: PpoConfig, loop: IterationLoop[PpoState], updater: Updater, rollout: Rollout) -> None:
    """Estimate advantages, update the models and the state, and log the iteration."""
    run, models, state, settings, clock = loop.run, loop.models, loop.state, config.ppo, loop.clock
    samples = rollout.samples
    scored = rollout.scored
    moments, scores = final_scores(config, samples, scored, state)
    in_reward = state.kl_coef if settings.kl_in == "reward" else 0.0
    batch = measure_rollout(loop.passes, samples, scores, in_reward > 0, state.iteration if settings.lag else None)
    run.raise_if_stop_requested()  # from here on the iteration is finished
    loop.note_initial_policy(samples)

    if settings.missing_eos.lower() == "ignore":
        # Ignoring a crash would rank it above a wrong answer.
        batch.ignored = torch.tensor([not sample.is_finished for sample in samples]) & ~crashed(samples)
    batch.kl_coef = state.kl_coef if settings.kl_in == "loss" else 0.0
    rewards = estimators.token_rewards(
        batch.scores, batch.logprobs, batch.ref_logprobs, batch.keep_mask, in_reward, settings.kl_estimator
    )
    critic_metrics = calibrate_critic(models, batch, rewards, state, settings)
    batch.advantages, batch.returns = estimators.compute_advantages(
        rewards, batch.values, batch.keep_mask, batch.groups, settings
    )
    measure_for_update(loop.passes, batch, updater, state.iteration)
    work = planned_work(batch, updater, state.iteration, loop.passes)
    clock.lap("score")
    run.phase("updating")
    update_metrics, steps = updater.update(batch, state.iteration)
    clock.lap("train")

    engine_metrics = engine_gap(batch) if models.engine_name == "vllm" else {}
    text = text_metrics(samples, models.bundle.tokenizer, models.vocab_size)
    metrics = objective_metrics(batch, scored, state.kl_coef, rewards) | critic_metrics | text | update_metrics
    metrics |= engine_metrics | lag_metrics(batch, settings.weight_cap) | rollout.metrics
    kl = metrics["objective/kl"]
    watched = watched_metrics(kl, text) | critic_metrics
    state.cursor = rollout.cursor
    state.moments = moments
    state.kl_coef = next_kl_coef(state.kl_coef, kl, len(samples), settings)
    loop.note_rewards(scored.reward, watched)
    line = loop.finish_iteration(samples, steps, work) | metrics
    shown = {
        **({"reward": f"{line['objective/scores']:.3f}"} if config.reward.sources else {}),
        "KL": f"{kl:.2f}",
        "length": f"{line['text/length']:.0f}",
        "tokens/s": f"{line['perf/tokens_per_s']:,.0f}",
        "generate/score/train": clock.shares(),
    }
    alarms = loop.check_learning_signal(find_symptoms(config, samples, scored, scores))
    alarms |= find_ppo_alarms(batch, state.watched, engine_metrics.get(ENGINE_GAP, 0.0))
    loop.report(line, shown, alarms)
    if (log := loop.sample_log) is not None:
        # The number of iterations that the policy had learnt from when it wrote them.
        write_samples(samples, loop.scorer.format, scored, batch, state.iteration - 1, run, log)


def final_scores(
    config: PpoConfig, samples: list[Sample], scored: ScoredResponses, state: PpoState
) -> tuple[dict[str, Any] | None, Tensor]:
    """(moments with this iteration in them, scores (R,) float64 that the policy learns from).

    Rewards are normalised and clipped, then responses without an end are marked down; a rule's score replaces
    that. A crashed episode never scores above another.
    """
    reward, moments, settings = scored.reward, None, config.reward
    if settings.moments == "running":
        running = RunningMoments(**state.moments or {})
        running.update(reward)
        reward, moments = running.normalise(reward), asdict(running)
        if settings.clip is not None:
            reward = reward.clamp(-settings.clip, settings.clip)
    scores = reward.clone()
    for i, sample in enumerate(samples):
        if not sample.is_finished:
            scores[i] = config.ppo.scored_ending(reward[i].item())
    if config.ppo.overlong_tokens:
        lengths = torch.tensor([sample.num_sampled for sample in samples], dtype=torch.float64)
        longest = config.generation.max_new_tokens
        scores -= estimators.overlong_penalty(lengths, longest, config.ppo.overlong_tokens)
    return moments, with_crashes_last(scored.with_rules(scores), crashed(samples))


def calibrate_critic(
    models: Models, batch: RolloutBatch, rewards: Tensor, state: PpoState, settings: PpoMethodConfig
) -> dict[str, float]:
    """How well the critic predicted the returns of these responses.

    In the first iteration it also gives the critic the scale of the returns: changes batch.values, models and state.
    """
    values, keep = batch.values, batch.keep_mask
    if values is None:
        return {}
    returns = estimators.rewards_to_go(estimators.scaled_rewards(rewards, keep, settings), keep, settings.gamma)
    if state.iteration == 0:
        factor, shift = estimators.initial_value_scale(values, returns, keep)
        values = batch.values = factor * values + shift
        before = models.value_scale
        models.value_scale = ScoreScale(factor * before.factor, factor * before.shift + shift)
        state.value_scale = list(models.value_scale)
    return {EXPLAINED: estimators.explained_variance(values, returns, keep)}


def with_learning_rates(config: PpoConfig, models: Models, state: PpoState, run: Run[PpoConfig]) -> PpoConfig:
    """Replace optim.lr=0 by rates that suit the models' sizes. The state keeps them, so a resumed run has the same. The
    loop goes on with lr=0, which nothing reads: each step sets its rate."""
    size = lambda engine: plain_model(engine.module).config.get_text_config().hidden_size
    rate_for = lambda engine: rate_for_size(*RL_RATE, size(engine), config.lora.enabled)
    if state.lr == 0:
        state.lr, state.critic_lr = rate_for(models.policy), config.ppo.critic_lr
        if models.critic is not None and state.critic_lr is None:
            state.critic_lr = rate_for(models.critic)
    run.say(f"optim.lr: {state.lr:.1e}, chosen for the policy's size")
    optim, ppo = replace(config.optim, lr=state.lr), replace(config.ppo, critic_lr=state.critic_lr)
    return replace(config, optim=optim, ppo=ppo)
