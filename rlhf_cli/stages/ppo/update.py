"""The optimizer steps of a PPO or GRPO iteration.

Shapes: R responses of an iteration, T tokens of the longest; B responses of a mini-batch, N tokens of a micro-batch.

Which responses make which optimizer step is a function of (seed, iteration, epoch). Ranks and micro-batches only divide
a step: every loss is a sum over tokens, divided by the kept tokens of the whole mini-batch on all ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.errors import RunFailed
from rlhf_cli.models import router
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.ops.masks import masked_variance
from rlhf_cli.ops.schedule import learning_rate
from rlhf_cli.rl.forward import ResponseBatch, gather_tokens, predict_tokens, response_batches, token_values
from rlhf_cli.rl.micro_batches import Batching
from rlhf_cli.runtime.distributed import sum_over_batches
from rlhf_cli.runtime.engine import Engine
from rlhf_cli.schema import PpoConfig
from rlhf_cli.stages.ppo import advantages as estimators
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.losses import PolicyStats, ppo_policy_loss, ppo_value_loss, response_ratio
from rlhf_cli.stages.ppo.ptx import PtxTerm

# What a step sums over its micro-batches and ranks: means over the kept tokens of its mini-batch.
POLICY_MEANS = (
    "loss/policy_avg", "policy/clipfrac_avg", "policy/approxkl_avg", "val/ratio", "ratio_square", "policy/entropy_avg"
)  # fmt: skip
VALUE_MEANS = ("loss/value_avg", "val/clipfrac_avg")
PTX = "loss/ptx"


class StepResult(NamedTuple):
    """means by name, of one mini-batch over all ranks; num_tokens: kept ones in it; norms: of the gradients that were
    stepped on, by name; skipped: whether fp16's loss scaler left a model alone."""

    means: dict[str, float]
    num_tokens: int
    norms: dict[str, float]
    skipped: bool


@dataclass
class Updater:
    """Trains policy and critic. after_step: called after each optimizer step. batching: None = padded rows of
    train.micro_batch_size responses."""

    policy: Engine
    critic: Engine | None
    config: PpoConfig
    pad_id: int
    ptx: PtxTerm | None = None
    after_step: Callable[[], None] = lambda: None
    batching: Batching | None = None

    def update(self, batch: RolloutBatch, iteration: int) -> tuple[dict[str, float], int]:
        """Train on the responses of iteration `iteration` (0 is the first). All ranks call it.

        Exactly ppo_epochs x num_mini_batches steps, unless a step's policy/approxkl_avg is above target_kl, which then
        is the last one. Returns metrics, the same on every rank, and how many steps the optimizer made. Raises
        RunFailed when a loss or a gradient is not finite.
        """
        settings, steps = self.config.ppo, list[StepResult]()
        planned = settings.ppo_epochs * settings.num_mini_batches
        first = iteration * planned
        for rows in mini_batches(self.config, iteration, len(batch.samples)):
            if steps and batch.has_logprobs is not None:
                assert batch.has_logprobs[self.policy_rows(batch, rows)].all(), "the old policy is gone"
            steps.append(self._step(batch, rows, first + len(steps)))
            self.after_step()
            if settings.target_kl is not None and steps[-1].means["policy/approxkl_avg"] > settings.target_kl:
                break
        rates = learning_rates(self.config, first + len(steps) - 1)
        return mean_metrics(steps) | rates | {"target_kl_stopped": float(len(steps) < planned)}, len(steps)

    def policy_rows(self, batch: RolloutBatch, rows: np.ndarray) -> np.ndarray:
        """The responses of a mini-batch that the policy is run on: those that can contribute to its gradient."""
        learnt = batch.learnt_mask[rows]
        has_other_terms = batch.kl_coef or router.has_router_loss(self.policy.module)
        contributes = learnt if has_other_terms else learnt & (batch.advantages[rows] != 0)
        if contributes.any():
            return rows[contributes.any(1).numpy()]
        return rows[learnt.any(1).numpy()][:1]  # one, so that the step still has an entropy and a ratio to report

    def _step(self, batch: RolloutBatch, rows: np.ndarray, number: int) -> StepResult:
        """One step of policy and critic on the mini-batch `rows` (B,). number: of the step in the run, from 0."""
        size = self.config.train.micro_batch_size
        rates = learning_rates(self.config, number)
        num_tokens = max(1, int(batch.learnt_mask[rows].sum()))
        names = [*POLICY_MEANS, router.METRIC]
        sums = [self._backward_policy(batch, rows, num_tokens)]
        if self.ptx is not None:
            names.append(PTX)
            sums.append(self.ptx.backward(self.policy, number, size, self.pad_id)[None])
        norms = {"grad_norm": self.policy.step(rates["lr"])}
        skipped = self.policy.skipped
        if self.critic is not None:
            names += VALUE_MEANS
            sums.append(self._backward_critic(self.critic, batch, rows, num_tokens))
            norms["critic_grad_norm"] = self.critic.step(rates["critic_lr"])
            skipped = skipped or self.critic.skipped
        means = dict(zip(names, sum_over_batches(torch.cat(sums), self.policy.ranks).tolist(), strict=True))
        if not router.has_router_loss(self.policy.module):
            del means[router.METRIC]
        check_finite(number, means, norms, self.policy.scales_loss)
        return StepResult(means, num_tokens, {n: norm for n, norm in norms.items() if math.isfinite(norm)}, skipped)

    def _micro_batches(self, batch: RolloutBatch, rows: np.ndarray) -> list[ResponseBatch]:
        batching = self.batching or Batching(self.config.train.micro_batch_size)
        return list(response_batches(batch.samples, rows, self.pad_id, batching, self.policy.ranks, batch.learnt_mask))

    def _backward_policy(self, batch: RolloutBatch, rows: np.ndarray, num_tokens: int) -> Tensor:
        """Add the policy loss's gradient. Returns this rank's share of POLICY_MEANS and the router loss, (7,) fp64.

        Before an iteration's first step the policy is still the old one. If the responses have no log-probabilities
        yet, those of this forward pass become their old ones.
        """
        settings = self.config.ppo
        generation = self.config.generation
        learnt_mask = batch.learnt_mask
        trained = self.policy_rows(batch, rows)
        lacks_old = batch.has_logprobs is not None and not batch.has_logprobs[trained].all()
        weights = torch.zeros(len(learnt_mask), 1)
        weights[rows] = estimators.loss_weights(
            learnt_mask[rows], settings.loss_average, generation.max_new_tokens
        ).float()
        num_trained = max(1, int(learnt_mask[trained].sum()))
        means = torch.zeros(len(POLICY_MEANS) + 1, dtype=torch.float64, device=self.policy.ranks.device)
        recorded = []
        for micro_batch in self._micro_batches(batch, trained):
            out = predict_tokens(self.policy.forward, micro_batch, generation.temperature)
            old_logprobs = out.logprobs.detach() if lacks_old else micro_batch.at(batch.logprobs)
            token_weights = micro_batch.at(weights.expand_as(learnt_mask))
            loss, stats = self._policy_loss(batch, micro_batch, out.logprobs, old_logprobs, token_weights, num_tokens)
            router_loss = torch.zeros_like(loss)
            router_coef = 0.0
            if (balancing := router.take_router_loss(self.policy.module)) is not None:
                router_loss = balancing.total * bool(len(micro_batch.response_rows)) / max(1, len(trained))
                router_coef = balancing.coef
            self.policy.backward(loss + router_coef * router_loss)
            # A skipped token adds 0 to the loss and is never clipped. The other metrics describe the trained tokens.
            of_trained = [stats.approxkl, stats.ratio, stats.ratio_square, out.entropy.sum() / num_tokens]
            rescaled = [mean.double() * (num_tokens / num_trained) for mean in of_trained]
            means += torch.stack(
                [loss.detach().double(), stats.clipfrac.double(), *rescaled, router_loss.detach().double()]
            )
            recorded.append((micro_batch, old_logprobs))
        if lacks_old:
            batch.add_logprobs(trained, gather_tokens(recorded, batch.samples, self.policy.ranks))
        return means

    def _policy_loss(
        self,
        batch: RolloutBatch,
        micro_batch: ResponseBatch,
        logprobs: Tensor,
        old_logprobs: Tensor,
        weights: Tensor,
        num_tokens: int,
    ) -> tuple[Tensor, PolicyStats]:
        """A micro-batch's share of the loss. logprobs, old_logprobs, weights: (N,) of its targets."""
        settings = self.config.ppo
        advantages = weights * micro_batch.at(batch.advantages)
        if batch.engine_logprobs is not None and settings.weight_cap is not None:
            # Decoupled PPO (Hilton et al., arXiv 2110.00641): the ratio is clipped around the policy before the update,
            # and a truncated importance weight (Ionides 2008) leads from there to the one that sampled the token.
            importance = (old_logprobs - micro_batch.at(batch.engine_logprobs)).exp().clamp(max=settings.weight_cap)
            advantages = advantages * importance
            if batch.lags is not None:
                weights = weights * importance
        compared = logprobs
        if settings.ratio == "response":
            compared = response_ratio(logprobs, old_logprobs, micro_batch.counts)
        keep_mask = torch.ones_like(logprobs, dtype=torch.bool)  # targets are kept tokens only
        loss, stats = ppo_policy_loss(
            compared, old_logprobs, advantages, keep_mask, settings.clip_range, num_tokens, settings.clip_range_high
        )
        if batch.kl_coef:
            kl = kl_estimate(logprobs, micro_batch.at(batch.ref_logprobs), settings.kl_estimator)
            loss = loss + batch.kl_coef * (weights * kl).sum() / num_tokens
        return loss, stats

    def _backward_critic(self, critic: Engine, batch: RolloutBatch, rows: np.ndarray, num_tokens: int) -> Tensor:
        """Add the gradient of value_coef x the value loss. Returns this rank's share of VALUE_MEANS, (2,) fp64."""
        settings, old_values, returns = self.config.ppo, batch.values, batch.returns
        assert old_values is not None
        assert returns is not None
        unit = value_unit(old_values, returns, batch.keep_mask)
        means = torch.zeros(len(VALUE_MEANS), dtype=torch.float64, device=critic.ranks.device)
        for micro_batch in self._micro_batches(batch, rows[batch.learnt_mask[rows].any(1).numpy()]):
            values = token_values(critic.forward, micro_batch)
            keep_mask = torch.ones_like(values, dtype=torch.bool)
            loss, stats = ppo_value_loss(
                values, micro_batch.at(old_values), micro_batch.at(returns), keep_mask,
                settings.value_clip_range * unit, num_tokens,
            )  # fmt: skip
            critic.backward(loss * (settings.value_coef / unit**2))
            means += torch.stack([loss.detach(), stats.clipfrac]).double()
        return means


def value_unit(values: Tensor, returns: Tensor, keep_mask: Tensor) -> float:
    """In which values are clipped and their loss is taken, so that no scale of rewards is special.

    The returns' standard deviation over all tokens, or how far the values are from them if that is more (where all
    returns are the same, say); 1 where both are nothing.
    """
    errors = (returns - values)[keep_mask].double()
    return max(masked_variance(returns, keep_mask) ** 0.5, float(errors.square().mean()) ** 0.5) or 1.0


def mini_batches(config: PpoConfig, iteration: int, num_rows: int) -> Iterator[np.ndarray]:
    """The rows (B,) of every optimizer step of an iteration: each epoch shuffles all responses and cuts them evenly.

    With ppo.shuffle=groups the responses to a prompt, which are consecutive rows, stay next to each other. A group is
    split only where the number of groups is not a multiple of the number of mini-batches.
    """
    settings = config.ppo
    unit = settings.group_size if settings.shuffle == "groups" else 1
    for epoch in range(settings.ppo_epochs):
        rng = np.random.default_rng([config.train.seed, iteration, epoch])
        units = rng.permutation(num_rows // unit)
        order = rng.permuted(units[:, None] * unit + np.arange(unit), axis=1)
        yield from np.split(order.ravel(), settings.num_mini_batches)


def learning_rates(config: PpoConfig, step: int) -> dict[str, float]:
    """lr, and with a critic critic_lr, of optimizer step `step` of the run (0 is the first)."""
    settings, optim = config.ppo, config.optim
    assert optim.lr > 0, "the stage sets it where the config leaves it open"
    rates = {"lr": learning_rate(optim, step, settings.total_steps)}
    if settings.has_critic:
        rates["critic_lr"] = learning_rate(
            replace(optim, lr=settings.critic_lr or optim.lr), step, settings.total_steps
        )
    return rates


def check_finite(number: int, means: dict[str, float], norms: dict[str, float], scales_loss: bool) -> None:
    """Raise RunFailed for a loss or gradient that is not finite. number: of the step within the run. scales_loss:
    fp16's scaler is at work, to which infinite gradients are ordinary."""
    broken = {name: value for name, value in means.items() if name.startswith("loss/") and not math.isfinite(value)}
    if not scales_loss:
        broken |= {name: norm for name, norm in norms.items() if not math.isfinite(norm)}
    if broken:
        raise RunFailed(
            f"optimizer step {number + 1}: {', '.join(f'{name} became {value}' for name, value in broken.items())}."
            " Earlier checkpoints are kept. Lower optim.lr (or ppo.critic_lr), use model.dtype=bf16 or fp32, or check"
            " the rewards of this iteration."
        )


def mean_metrics(steps: list[StepResult]) -> dict[str, float]:
    """Means over the kept tokens of all steps; of gradient norms over steps."""
    tokens = [step.num_tokens for step in steps]
    metrics = {name: float(np.average([step.means[name] for step in steps], weights=tokens)) for name in steps[0].means}
    if PTX in metrics:
        metrics[PTX] = float(np.mean([step.means[PTX] for step in steps]))  # of other tokens
    # The variance over tokens of all steps; means of the steps' own variances would leave out how steps differ.
    metrics["val/ratio_var"] = metrics.pop("ratio_square") - (metrics["val/ratio"] - 1) ** 2
    for name in sorted({name for step in steps for name in step.norms}):
        metrics[name] = float(np.mean([step.norms[name] for step in steps if name in step.norms]))
    if any(step.skipped for step in steps):
        metrics["skipped"] = float(sum(step.skipped for step in steps))
    return metrics
