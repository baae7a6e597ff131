"""The optimizer steps of an iteration: some epochs over its responses, in mini-batches.

Mini-batches are a function of the seed, the iteration and the epoch. Ranks and micro-batches only divide the work:
every loss is a sum over tokens, divided by the trained tokens of the whole mini-batch.

Shapes: R responses of the iteration, T sampled tokens of the longest; B responses of a mini-batch, N trained tokens of
a micro-batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.distributed.engine import Engine, read_step
from rlhf_cli.models import router
from rlhf_cli.objectives import PolicyLossInputs
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.options.schedule import learning_rate
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.critic import value_unit
from rlhf_cli.stages.ppo.losses import CLIP_FRACTION, PolicyLoss, log_ratios, value_loss
from rlhf_cli.stages.ppo.mismatch import MASKED_TOKENS, detach_masked, importance_weights, ratio_mask
from rlhf_cli.stages.ppo.ptx import PtxTerm
from rlhf_cli.training.finite import check_finite
from rlhf_cli.training.rl.forward import ResponseBatch, gather_tokens, predict_tokens, response_batches, token_values
from rlhf_cli.training.rl.micro_batches import Batching, count_sequences

PTX = "loss/ptx"
RATIO_SQUARE = "ratio_square"  # the mean of (ratio − 1)², from which val/ratio_var is computed

Metrics = dict[str, Tensor]  # scalars that add up, over micro-batches and ranks, to a step's means


class StepResult(NamedTuple):
    """The result of an optimizer step, the same on every rank.

    Attributes:
        means: Metrics of the mini-batch.
        num_tokens: Its trained tokens.
        grad_norms: By metric name, for the models that were updated.
        skipped: Whether fp16's loss scaler skipped a model's update.
    """

    means: dict[str, float]
    num_tokens: int
    grad_norms: dict[str, float]
    skipped: bool


@dataclass
class Updater:
    """Trains the policy and the critic. All ranks call its methods together.

    Attributes:
        after_step: Called after each optimizer step.
        batching: The size of micro-batches; None for padded rows of train.micro_batch_size responses.
    """

    policy: Engine
    critic: Engine | None
    config: PpoConfig
    policy_loss: PolicyLoss
    pad_id: int
    ptx: PtxTerm | None = None
    after_step: Callable[[], None] | None = None
    batching: Batching | None = None

    def update(self, batch: RolloutBatch, iteration: int) -> tuple[dict[str, float], int]:
        """Take the steps of an iteration (0 is the first), or stop after the one that exceeds ppo.target_kl.

        Returns:
            The metrics, and the number of steps.

        Raises:
            RunFailed: A loss or a gradient is not finite, or a user's loss has failed.
        """
        target_kl = self.config.ppo.target_kl
        num_planned = self.config.iterations.num_steps
        first_step = iteration * num_planned
        return_scale = 1.0
        if batch.values is not None and batch.returns is not None:
            return_scale = value_unit(batch.values, batch.returns, batch.scored_mask)
        steps: list[StepResult] = []
        for rows in mini_batches(self.config, iteration, len(batch.samples)):
            if steps and batch.has_logprobs is not None:
                assert batch.has_logprobs[self.policy_rows(batch, rows)].all(), "the old policy is gone"
            steps.append(self._step(batch, rows, first_step + len(steps), return_scale))
            if self.after_step is not None:
                self.after_step()
            if target_kl is not None and steps[-1].means["policy/approxkl_avg"] > target_kl:
                break
        rates = learning_rates(self.config, first_step + len(steps) - 1)
        return mean_metrics(steps) | rates | {"target_kl_stopped": float(len(steps) < num_planned)}, len(steps)

    def policy_rows(self, batch: RolloutBatch, rows: np.ndarray) -> np.ndarray:
        """The responses of the mini-batch `rows` (B,) that can contribute to the policy's gradient."""
        rows = batch.trained_rows(rows)
        has_other_terms = batch.kl_coef or router.has_router_loss(self.policy.module)
        if has_other_terms or not self.policy_loss.traits.scales_with_advantages:
            return rows
        advantages = batch.advantages.numpy()
        keep_mask = batch.keep_mask.numpy()
        contributes = [advantages[row][keep_mask[row]].any() for row in rows]
        return rows[contributes] if any(contributes) else rows[:1]  # one, to have an entropy and a ratio to report

    def _step(self, batch: RolloutBatch, rows: np.ndarray, step: int, return_scale: float) -> StepResult:
        """Update the policy and the critic on the mini-batch `rows` (B,). `step` counts from the run's start."""
        rates = learning_rates(self.config, step)
        rows = batch.trained_rows(rows)
        num_tokens = max(1, int(batch.lengths(rows).sum()))
        policy_rows = self.policy_rows(batch, rows)
        metrics, old_logprobs = self._backward_policy(batch, rows, policy_rows, num_tokens)
        if self.ptx is not None:
            metrics[PTX] = self.ptx.backward(self.policy, step, self.config.train.micro_batch_size, self.pad_id)
        norms = {"grad_norm": self.policy.step(rates["learning_rate"])}
        skipped = self.policy.skipped
        if self.critic is not None:
            metrics |= self._backward_critic(self.critic, batch, rows, num_tokens, return_scale)
            norms["critic_grad_norm"] = self.critic.step(rates["critic_lr"])
            skipped = skipped or self.critic.skipped

        if self.policy.ranks.repeats_batches:
            metrics = {name: torch.zeros_like(total) for name, total in metrics.items()}
        means, grad_norms = read_step(metrics, norms)
        if old_logprobs:
            batch.add_logprobs(policy_rows, gather_tokens(old_logprobs, batch.samples, self.policy.ranks))
        losses = {name: mean for name, mean in means.items() if name.startswith("loss/")}
        check_finite(self.config, step + 1, losses, grad_norms, self.policy.scales_loss, self._suspects)
        finite_norms = {name: norm for name, norm in grad_norms.items() if math.isfinite(norm)}
        return StepResult(means, num_tokens, finite_norms, skipped)

    def _backward_policy(
        self, batch: RolloutBatch, rows: np.ndarray, policy_rows: np.ndarray, num_tokens: int
    ) -> tuple[Metrics, list[tuple[ResponseBatch, Tensor]]]:
        """Accumulate the policy's gradient over a mini-batch's trained responses, which have `num_tokens` tokens.

        Returns:
            The metrics, and by micro-batch the old log-probabilities that `measure.add_logprobs` has left to this step.
        """
        ppo = self.config.ppo
        generation = self.config.generation
        lacks_old_logprobs = batch.has_logprobs is not None and not batch.has_logprobs[policy_rows].all()
        weights = torch.zeros(len(batch.samples))
        weights[rows] = loss_weights(batch.lengths(rows), ppo.loss_average, generation.max_new_tokens).float()
        weights = weights[:, None].expand_as(batch.keep_mask)
        num_computed = max(1, int(batch.lengths(policy_rows).sum()))
        num_sequences = count_sequences(batch.samples, policy_rows)
        is_builtin = self.policy_loss.function.is_builtin

        metrics: Metrics = {}
        recorded = []
        for micro_batch in self._micro_batches(batch, policy_rows):
            logprobs, entropy = predict_tokens(
                self.policy.forward, micro_batch, generation.temperature, entropy_gradient=not is_builtin
            )
            inputs = PolicyLossInputs(
                logprobs=logprobs,
                old_logprobs=logprobs.detach() if lacks_old_logprobs else micro_batch.at(batch.logprobs),
                ref_logprobs=micro_batch.at(batch.ref_logprobs) if self.policy_loss.traits.needs_reference else None,
                advantages=micro_batch.at(batch.advantages),
                entropy=entropy,
                lengths=micro_batch.counts,
            )
            loss, token_metrics = self._policy_loss(batch, micro_batch, inputs, micro_batch.at(weights), num_tokens)
            _add(metrics, "loss/policy_avg", loss)
            for name, values in token_metrics.items():
                # A skipped token is never clipped. The other metrics describe the tokens that were computed.
                scale = 1.0 if name == f"policy/{CLIP_FRACTION}_avg" else num_tokens / num_computed
                _add(metrics, name, (values.sum() / num_tokens).double() * scale)
            if router_term := router.take_router_term(self.policy.module, bool(inputs.lengths), num_sequences):
                loss = loss + router_term.coef * router_term.total
                _add(metrics, router.METRIC, router_term.total)
            if not is_builtin:
                # Whichever outputs a user's loss has read, all ranks must run the same backward pass.
                loss = loss + logprobs[:0].sum() + entropy[:0].sum()
            self.policy.backward(loss)
            recorded.append((micro_batch, inputs.old_logprobs))
        return metrics, recorded if lacks_old_logprobs else []

    def _policy_loss(
        self,
        batch: RolloutBatch,
        micro_batch: ResponseBatch,
        inputs: PolicyLossInputs,
        weights: Tensor,
        num_tokens: int,
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Return a micro-batch's part of the loss with any KL penalty, and metrics per token, (N,) each.

        Args:
            weights: Those of `loss_weights`, (N,).
        """
        ppo = self.config.ppo
        importance = torch.ones_like(weights)
        may_differ = ppo.lag or self.config.generation.engine != "own"
        if may_differ and batch.engine_logprobs is not None and ppo.weight_cap is not None:
            importance = importance_weights(inputs, micro_batch.at(batch.engine_logprobs), ppo.weight_cap)
        mask_metrics = {}
        if ppo.ratio_masks:
            assert batch.engine_logprobs is not None
            keep_mask = ratio_mask(inputs, micro_batch.at(batch.engine_logprobs), ppo)
            inputs = detach_masked(inputs, keep_mask)
            weights = weights * keep_mask
            mask_metrics[MASKED_TOKENS] = ~keep_mask
        output = self.policy_loss(inputs, weights, importance)
        loss = output.losses.sum() / num_tokens
        if batch.kl_coef:
            kl = kl_estimate(inputs.logprobs, micro_batch.at(batch.ref_logprobs), ppo.kl_estimator)
            kl_weights = weights if batch.lags is None else weights * importance
            loss = loss + batch.kl_coef * (kl_weights * kl).sum() / num_tokens

        log_ratio = log_ratios(inputs.logprobs.detach(), inputs.old_logprobs, inputs.lengths, ppo.ratio == "response")
        return loss, {
            **{f"policy/{name}_avg": values for name, values in output.metrics.items()},
            **mask_metrics,
            "policy/approxkl_avg": 0.5 * log_ratio.square(),
            "val/ratio": log_ratio.exp(),
            RATIO_SQUARE: (log_ratio.exp() - 1).square(),
            "policy/entropy_avg": inputs.entropy.detach(),
        }

    def _backward_critic(
        self, critic: Engine, batch: RolloutBatch, rows: np.ndarray, num_tokens: int, return_scale: float
    ) -> Metrics:
        """Accumulate the gradient of ppo.value_coef x the value loss, whose `value_unit` is `return_scale`."""
        ppo = self.config.ppo
        assert batch.values is not None
        assert batch.returns is not None
        metrics: Metrics = {}
        for micro_batch in self._micro_batches(batch, rows):
            values = token_values(critic.forward, micro_batch)
            losses, is_clipped = value_loss(
                values, micro_batch.at(batch.values), micro_batch.at(batch.returns), ppo.value_clip_range * return_scale
            )
            loss = losses.sum() / num_tokens
            critic.backward(loss * (ppo.value_coef / return_scale**2))
            _add(metrics, "loss/value_avg", loss)
            _add(metrics, "val/clipfrac_avg", is_clipped.float().sum() / num_tokens)
        return metrics

    def _micro_batches(self, batch: RolloutBatch, rows: np.ndarray) -> list[ResponseBatch]:
        batching = self.batching or Batching(self.config.train.micro_batch_size)
        return list(response_batches(batch.samples, rows, self.pad_id, batching, self.policy.ranks, batch.keep_mask))

    @property
    def _suspects(self) -> str:
        suspects = ["the rewards of this iteration"]
        if not self.policy_loss.function.is_builtin:
            suspects.append(f"ppo.loss={self.policy_loss.function.name}")
        return " and ".join(suspects)


def mini_batches(config: PpoConfig, iteration: int, num_rows: int) -> Iterator[np.ndarray]:
    """Yield the responses (B,) of each optimizer step of an iteration. Every epoch shuffles them and cuts them evenly.

    With ppo.shuffle=groups, the responses to a prompt stay next to each other. A group is split only if the number of
    groups is not a multiple of the number of mini-batches.
    """
    ppo = config.ppo
    unit = ppo.group_size if ppo.shuffle == "groups" else 1
    for epoch in range(ppo.ppo_epochs):
        rng = np.random.default_rng([config.train.seed, iteration, epoch])
        units = rng.permutation(num_rows // unit)
        order = rng.permuted(units[:, None] * unit + np.arange(unit), axis=1)
        yield from np.split(order.ravel(), ppo.num_mini_batches)


def loss_weights(lengths: Tensor, average: str, max_length: int) -> Tensor:
    """Return a weight for each response, (B,), that turns the mean over tokens into another average.

    Args:
        lengths: The tokens of the trained responses, (B,).
        average: ppo.loss_average. "tokens" is DAPO's (arXiv 2503.14476, eq. 8), "responses" GRPO's (arXiv 2402.03300,
            eq. 3), and "length" Dr. GRPO's (arXiv 2503.20783), which divides each response's sum by `max_length`.
    """
    lengths = lengths.double()
    if average == "tokens":
        return torch.ones_like(lengths)
    divisors = lengths.clamp(min=1) if average == "responses" else torch.full_like(lengths, max_length)
    return lengths.sum() / (lengths > 0).sum() / divisors


def learning_rates(config: PpoConfig, step: int) -> dict[str, float]:
    """Return `learning_rate`, and `critic_lr` if there is a critic, for an optimizer step (0 is the first)."""
    ppo = config.ppo
    optim = config.optim
    assert optim.lr > 0, "see options/automatic/optimization.py"
    rates = {"learning_rate": learning_rate(optim, step, ppo.total_steps)}
    if ppo.has_critic:
        rates["critic_lr"] = learning_rate(replace(optim, lr=ppo.critic_lr or optim.lr), step, ppo.total_steps)
    return rates


def mean_metrics(steps: list[StepResult]) -> dict[str, float]:
    """Average the metrics of some steps over their tokens, and their gradient norms over the steps."""
    tokens = [step.num_tokens for step in steps]
    metrics = {name: float(np.average([step.means[name] for step in steps], weights=tokens)) for name in steps[0].means}
    if PTX in metrics:
        metrics[PTX] = float(np.mean([step.means[PTX] for step in steps]))  # it has tokens of its own
    # The variance over all steps' tokens. The mean of the steps' variances would miss how the steps differ.
    metrics["val/ratio_var"] = metrics.pop(RATIO_SQUARE) - (metrics["val/ratio"] - 1) ** 2
    for name in sorted({name for step in steps for name in step.grad_norms}):
        metrics[name] = float(np.mean([step.grad_norms[name] for step in steps if name in step.grad_norms]))
    if any(step.skipped for step in steps):
        metrics["skipped"] = float(sum(step.skipped for step in steps))
    return metrics


def _add(metrics: Metrics, name: str, value: Tensor) -> None:
    metrics[name] = metrics.get(name, 0.0) + value.detach().double()
