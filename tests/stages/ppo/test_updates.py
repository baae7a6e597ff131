"""What an iteration of ppo or raft trains, on tiny models and ragged responses: by the program and the slow way, one
sequence at a time, full logits, torch's own autograd and AdamW.

What the slow way shares with the program is the models' weights, the order of the text rows and raft's learning rates.
Shapes: R responses, T tokens of the longest.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional

from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.distributed.engine import Engine, gathered_state_dict
from rlhf_cli.distributed.process import StopListener
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.options.schedule import learning_rate
from rlhf_cli.options.schema import PpoConfig, RaftConfig, build
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.losses import PolicyLoss
from rlhf_cli.stages.ppo.ptx import PtxTerm
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.stages.raft.algorithm import tune_on_selected
from rlhf_cli.stages.raft.state import RaftState
from rlhf_cli.training.rl.forward import CPU
from rlhf_cli.training.rl.micro_batches import Batching
from rlhf_cli.training.run.session import Run
from tests.support.dist_cases import first_moments
from tests.support.ppo_models import Named, Pairs, as_samples, random_texts, zero
from tests.support.ppo_updates import (
    LONGEST,
    OPTIM,
    PAD,
    adam_step,
    config_of,
    engine_of,
    grouped_texts,
    make_critic,
    make_policy,
    naive_logprobs,
    naive_values,
    new_adam,
    whole_mask,
)

GRPO: dict[str, Any] = {"critic": False, "clip_range_high": 0.3}
KL_IN_LOSS = {"kl_in": "loss", "kl_estimator": "k3", "kl_coef": 0.5}
Updated = tuple[dict[str, float], list[Named]]
"""Metrics by the program's names; weights of policy and critic, then Adam's first moments of both."""


def whole_weights(engine: Engine) -> Named:
    """On rank 0."""
    return {name: tensor.numpy().copy() for name, tensor in gathered_state_dict(engine).items()}


def token_rows(rows: list[np.ndarray], trained: list[np.ndarray]) -> TokenRows:
    ids, count = np.concatenate(rows).astype(np.int32), len(rows)
    offsets = np.cumsum([0, *map(len, rows)])
    return TokenRows(ids, np.concatenate(trained), offsets, np.arange(count, dtype=np.uint64), np.ones(count, np.int64))


# --- ppo


def given(config: PpoConfig, kind: str = "llama") -> RolloutBatch:
    """Ragged responses, with old log-probabilities and values near enough to the models' own that some are clipped and
    some are not. A token in the middle of some responses is not kept; where none is kept there is nan."""
    num, critic = config.ppo.rollout_batch_size, config.ppo.has_critic
    exchanges = grouped_texts(num, config.ppo.group_size)
    keep, draw = whole_mask(exchanges), torch.Generator().manual_seed(0)
    for i, (_, response) in enumerate(exchanges):
        keep[i, (len(response) - 1) // 2] = len(response) == 1 or i % 3 > 0
    random = lambda scale: scale * torch.randn(keep.shape, generator=draw)
    blank = lambda tokens: tokens.masked_fill(~keep, float("nan"))
    logprobs = blank(naive_logprobs(make_policy(kind), exchanges, config.generation.temperature) + random(0.2))
    values = naive_values(make_critic(), exchanges) + random(0.2)
    batch = RolloutBatch(
        as_samples(exchanges),
        keep,
        logprobs,
        logprobs,
        blank(values) if critic else None,
        torch.zeros(num),
        torch.arange(num),
    )
    batch.advantages, batch.returns = blank(random(1.0)), blank(values + random(0.5)) if critic else None
    batch.kl_coef = config.ppo.kl_coef if config.ppo.kl_in == "loss" else 0.0
    return batch


def text_rows() -> TokenRows:
    """Ragged text; some of its tokens are not trained."""
    draw = np.random.default_rng(11)
    rows = [draw.integers(3, 20, draw.integers(3, 9)) for _ in range(8)]
    return token_rows(rows, [np.concatenate([[False], draw.random(len(row) - 1) < 0.7]) for row in rows])


def train(ranks: Ranks, kind: str = "llama", tokens: int | None = None, **settings: Any) -> tuple[Updated, int]:
    """The production update on given(): the result on rank 0, and the steps that AdamW itself has counted."""
    torch.set_num_threads(1)
    config = config_of(**settings)
    engines = [engine_of(make_policy(kind), config, ranks)]
    if config.ppo.has_critic:
        engines.append(engine_of(make_critic(), config, ranks))
    ptx = PtxTerm(text_rows(), config.ppo.ptx, config.train.seed) if config.ppo.ptx.coef else None
    counted: list[int] = []
    count = lambda: counted.append(max(int(s["step"]) for s in engines[0].inner.optimizer.optimizer.state.values()))
    assert why_not_shared(engines[0].module, engines[0].forward, CPU) is None
    batching = Batching(config.train.micro_batch_size, tokens and TokenBudget(tokens), share_prompts=True)
    updater = Updater(
        engines[0],
        engines[1] if config.ppo.has_critic else None,
        config,
        PolicyLoss(config.ppo),
        PAD,
        ptx,
        count,
        batching,
    )
    metrics, steps = updater.update(given(config, kind), iteration=1)
    assert counted == list(range(1, steps + 1)), "one step of the optimizer before each call"
    found = [whole_weights(engine) for engine in engines]
    found += [{n: moment.numpy().ravel().copy() for n, moment in first_moments(e).items()} for e in engines]
    for engine in engines:
        engine.destroy()
    return (metrics, found), steps


def slow_update(kind: str = "llama", tokens: int | None = None, **more: Any) -> Updated:
    config, iteration = config_of(**more), 1
    policy, batch = make_policy(kind), given(config, kind)
    critic: Any = make_critic() if config.ppo.has_critic else None
    settings, optim, temperature = config.ppo, config.optim, config.generation.temperature
    models = [policy] if critic is None else [policy, critic]
    adams = [new_adam(model, optim) for model in models]
    low, high, unit = 1 - settings.clip_range, 1 + (settings.clip_range_high or settings.clip_range), 1.0
    if critic is not None:
        learnt, known = batch.returns[batch.keep_mask], batch.values[batch.keep_mask]
        unit = max(learnt.std(correction=0).item(), ((learnt - known) ** 2).mean().sqrt().item())
    reach = settings.value_clip_range * unit
    steps, size = settings.ppo_epochs * settings.num_mini_batches, len(batch.samples) // settings.num_mini_batches
    seen: dict[str, list[float]] = defaultdict(list)
    for number in range(iteration * steps, iteration * steps + steps):
        epoch, part = divmod(number % steps, settings.num_mini_batches)
        order = np.random.default_rng([config.train.seed, iteration, epoch]).permutation(len(batch.samples))
        assert settings.shuffle == "responses"
        rows = order[part * size : (part + 1) * size]
        count, loss = int(batch.keep_mask[rows].sum()), torch.zeros(())
        for i in rows:
            prompt = batch.samples[i].prompt_ids
            response = batch.samples[i].response_ids
            ids, kept = torch.tensor([[*prompt, *response]]), batch.keep_mask[i].nonzero()[:, 0]
            at = len(prompt) - 1 + kept  # the position that predicts each token
            log_p = torch.log_softmax(policy(input_ids=ids).logits[0, at] / temperature, -1)  # (N, V)
            chosen = log_p[range(len(kept)), response[kept]]
            gain, ratio = batch.advantages[i, kept], (chosen - batch.logprobs[i, kept]).exp()
            if settings.ratio == "response":
                ratio = ratio.log().mean().exp().expand(len(kept))
            terms = torch.max(-gain * ratio, -gain * ratio.clamp(low, high))
            if settings.kl_in == "loss":
                log_r = batch.ref_logprobs[i, kept] - chosen
                terms = terms + settings.kl_coef * (log_r.exp() - 1 - log_r)
            share = {"tokens": 1 / count, "responses": 1 / size / len(kept), "length": 1 / size / LONGEST}
            terms = terms * share[settings.loss_average]
            loss = loss + terms.sum()
            seen["loss/policy_avg"] += (terms * count).tolist()
            seen["policy/entropy_avg"] += (-(log_p.exp() * log_p).sum(-1)).tolist()
            seen["val/ratio"] += ratio.tolist()
            seen["policy/clipfrac_avg"] += (-gain * ratio < -gain * ratio.clamp(low, high)).float().tolist()
            if critic is not None:
                values = critic.base_model(input_ids=ids).last_hidden_state[0, at] @ critic.score.weight[0]
                old, target = batch.values[i, kept], batch.returns[i, kept]
                near = old + (values - old).clamp(-reach, reach)
                terms = 0.5 * torch.max((values - target) ** 2, (near - target) ** 2)
                loss = loss + settings.value_coef * terms.sum() / unit**2 / count
                seen["loss/value_avg"] += terms.tolist()
        if config.ppo.ptx.coef:
            of_text = text_loss(policy, config, number)
            seen["loss/ptx"].append(of_text.item())
            loss = loss + settings.ptx.coef * of_text
        loss.backward()
        rates = {"learning_rate": optim.lr, "critic_lr": settings.critic_lr or optim.lr}
        for model, adam, name, norm in zip(models, adams, rates, ("grad_norm", "critic_grad_norm"), strict=False):
            rates[name] *= 1 - number / (settings.num_iterations * steps)
            seen[norm].append(adam_step(model, adam, rates[name], optim.max_grad_norm))
    metrics = {name: float(np.mean(values)) for name, values in seen.items()}
    metrics |= {name: rates[name] for name, _ in zip(rates, models, strict=False)}
    metrics["val/ratio_var"] = float(np.var(seen["val/ratio"]))
    found = [{name: tensor.numpy() for name, tensor in model.state_dict().items()} for model in models]
    for model, adam in zip(models, adams, strict=True):
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        found.append({name: adam.state[p]["exp_avg"].flatten().numpy() for name, p in trained.items()})
    return metrics, found


def text_loss(policy: Any, config: PpoConfig, number: int) -> Tensor:
    """Of the rows of optimizer step `number`."""
    settings, text = config.ppo.ptx, text_rows()
    rows = BatchSchedule(text.repeats, settings.batch_size, config.train.seed).rows(number)
    loss, count = torch.zeros(()), 0
    for i in rows:
        ids, trained = (torch.from_numpy(found) for found in text.row(i))
        logits = policy(input_ids=ids[None]).logits[0, :-1]
        loss = loss + functional.cross_entropy(logits[trained[1:]], ids[1:][trained[1:]].long(), reduction="sum")
        count += int(trained.sum())
    return loss / (count if settings.reduction == "token_mean" else len(rows))


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("world", "stage", "micro", "settings"),
    [
        (1, 0, 8, {"ptx": "row_mean", "ppo_epochs": 1, "num_mini_batches": 3}),
        (2, 3, 1, {"ptx": "token_mean", "rollout_batch_size": 6}),  # three responses, four micro-batches: one is empty
        (2, 3, 2, GRPO | {"kind": "gpt2", "ratio": "response", "loss_average": "responses", "clip_range": 0.05}),
        (2, 2, 3, GRPO | KL_IN_LOSS | {"kind": "lora", "ptx": "token_mean", "loss_average": "length"}),
        (2, 3, 1, {"samples_per_prompt": 6, "tokens": 40}),  # a critic shares prompts, too
    ],
)
@pytest.mark.exhaustive_cases("2-3-2-*", "2-2-*", "*-settings4")
def test_every_layout_trains_as_one_response_after_the_other(
    run_on_ranks: Any, world: int, stage: int, micro: int, settings: dict[str, Any]
) -> None:
    """Also the norms before clipping, and what Adam was given: it would hide a wrong scale of the gradient."""
    expected, models = slow_update(**settings)
    assert 0.05 < expected["policy/clipfrac_avg"] < 0.6
    results = run_on_ranks(world, "tests.stages.ppo.test_updates:train", stage=stage, micro=micro, **settings)
    (metrics, found), steps = results[0]
    assert steps == settings.get("ppo_epochs", 2) * settings.get("num_mini_batches", 2)
    assert all(other[0][0] == metrics for other in results)
    assert metrics.keys() - expected.keys() <= {"policy/approxkl_avg", "val/clipfrac_avg", "target_kl_stopped"}
    for name, value in expected.items():
        assert metrics[name] == pytest.approx(value, abs=1e-5), name
    for ours, theirs in zip(found, models, strict=True):
        assert ours.keys() == theirs.keys()
        assert max(float(np.abs(ours[name] - theirs[name]).max()) for name in ours) < 1e-5


@pytest.mark.distributed  # an engine needs a process group, if only of one
def test_target_kl_ends_the_iteration_after_the_step_that_went_too_far(run_on_ranks: Any) -> None:
    # Old log-probabilities are 0.2 off at random: approxkl is about 0.02 from the first step on.
    def train(**settings: Any) -> tuple[dict[str, float], int, float]:
        (metrics, _), steps = run_on_ranks(1, "tests.stages.ppo.test_updates:train", micro=4, critic=False, **settings)[
            0
        ]
        return metrics, steps, metrics["target_kl_stopped"]

    metrics, *ended = train(target_kl=1e-3)
    assert ended == [1, True]
    assert metrics["policy/approxkl_avg"] > 1e-3
    assert metrics["learning_rate"] == pytest.approx(2e-3 * 8 / 12), "of the last step that was made, number 4 of 12"
    assert train(target_kl=10.0)[1:] == (4, False)
    assert train(target_kl=1e-3, ppo_epochs=1, num_mini_batches=1)[1:] == (1, False), "nothing was left to leave out"


# --- raft: fine-tuning on selected responses

ITERATIONS, EPOCHS, SIZE = 3, 2, 3
ROWS = (7, 4, 8)  # selected in each iteration; of eight, but for those that are discarded


def raft_config(optimizer: str, soft: bool, micro: int = 1, stage: int = 2) -> RaftConfig:
    values: dict[str, Any] = {
        "stage": "raft", "model": {"path": "m"}, "data": {"path": "p"},
        "optim": OPTIM | {"min_lr_ratio": 0.1, "warmup_ratio": 0.25, "min_warmup_steps": 1}, "deepspeed": zero(stage),
        "raft": {"num_iterations": ITERATIONS, "epochs": EPOCHS, "optimizer": optimizer, "top_fraction": 0.5,
                 "soft_temperature": 1.0 if soft else None, "batch_size": 4 if soft else 8},
        "train": {"global_batch_size": SIZE, "micro_batch_size": micro, "seed": 7},
    }  # fmt: skip
    return build(RaftConfig, values)


def rows_of(iteration: int, soft: bool) -> tuple[Pairs, np.ndarray]:
    """Prompts with responses, and their weights."""
    weights = np.random.default_rng(iteration).uniform(0.05, 1, ROWS[iteration])
    return random_texts(ROWS[iteration], seed=iteration), weights if soft else np.ones(ROWS[iteration])


def tune(ranks: Ranks, kind: str, soft: bool, **more: Any) -> tuple[Named, list[dict[str, float]]]:
    """Weights on rank 0, and the metrics of each iteration."""
    torch.set_num_threads(1)
    config, nowhere = raft_config(soft=soft, **more), Path("nowhere")
    engine = engine_of(make_policy(kind), config, ranks)
    run = Run(config, nowhere, ranks, StopListener(nowhere, ranks.rank), None)
    models: Any = SimpleNamespace(policy=engine, pad_id=PAD)
    assert why_not_shared(engine.module, engine.forward, CPU) is None
    metrics, state = [], RaftState("data")
    for state.iteration in range(ITERATIONS):
        exchanges, weights = rows_of(state.iteration, soft)
        trained = [np.arange(len(prompt) + len(response)) >= len(prompt) for prompt, response in exchanges]
        rows = token_rows([np.concatenate(pair) for pair in exchanges], trained)
        weights_of_rows = torch.from_numpy(weights) if soft else None
        counts = np.ones(len(rows), np.int64)
        steps, found = tune_on_selected(models, config, rows, weights_of_rows, state, run, counts, may_join=True)
        metrics.append(found | {"steps": steps})
        assert state.tuning is None
    result = whole_weights(engine), metrics
    engine.destroy()
    return result


def slow_tune(kind: str, optimizer: str, soft: bool) -> tuple[Named, list[dict[str, float]]]:
    config = raft_config(optimizer, soft)
    optim, model, adam, metrics = config.optim, make_policy(kind), None, []
    planned = EPOCHS * 3  # of eight rows, three at a time
    for iteration in range(ITERATIONS):
        exchanges, weights = rows_of(iteration, soft)
        if adam is None or optimizer == "fresh":
            adam = new_adam(model, optim)
        orders = [
            np.random.default_rng([7 * 1_000_003 + iteration, e]).permutation(len(exchanges)) for e in range(EPOCHS)
        ]
        steps = [order[start : start + SIZE] for order in orders for start in range(0, len(exchanges), SIZE)]
        lengths = np.array([len(response) for _, response in exchanges])
        mean_weight = (weights * lengths).sum() / lengths.sum()
        losses, norms, rate = [], [], 0.0
        for number, batch in enumerate(steps):
            total = torch.zeros(())
            for i in batch:
                prompt, response = exchanges[i]
                ids = torch.tensor([[*prompt, *response]]).long()
                logits = model(input_ids=ids).logits[0, len(prompt) - 1 : -1]  # each position predicts the next
                total = total + weights[i] * functional.cross_entropy(logits, ids[0, len(prompt) :], reduction="sum")
            loss = total / (mean_weight * lengths[batch].sum())
            loss.backward()
            losses.append(loss.item())
            rate = learning_rate(optim, number, len(steps))
            if optimizer == "continue":
                rate = learning_rate(optim, iteration * planned + number, ITERATIONS * planned)
            norms.append(adam_step(model, adam, rate, optim.max_grad_norm))
        means = {"loss": float(np.mean(losses)), "grad_norm": float(np.mean(norms))}
        metrics.append(means | {"learning_rate": rate, "steps": len(steps)})
    return {name: t.detach().numpy() for name, t in model.state_dict().items()}, metrics


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("world", "stage", "micro", "kind", "optimizer", "soft"),
    [(2, 3, 8, "llama", "continue", True), (1, 2, 2, "lora", "fresh", False)],
)
def test_three_iterations_as_by_hand(
    run_on_ranks: Any, world: int, stage: int, micro: int, kind: str, optimizer: str, soft: bool
) -> None:
    """Moments, step counts and the schedule are new in each iteration, or go on whatever was discarded."""
    case = {"kind": kind, "optimizer": optimizer, "soft": soft}
    results = run_on_ranks(world, "tests.stages.ppo.test_updates:tune", stage=stage, micro=micro, **case)
    (weights, metrics), (expected, wanted) = results[0], slow_tune(**case)
    assert all(other[1] == metrics for other in results)
    for ours, theirs in zip(metrics, wanted, strict=True):
        assert ours == pytest.approx(theirs, rel=1e-4, abs=1e-5)
    assert weights.keys() == expected.keys()
    for name, weight in expected.items():
        assert np.abs(weights[name] - weight).max() < 1e-5, name
