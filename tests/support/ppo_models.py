"""Run directories of tiny policies and reward models, and the models of ppo that start from them, on each rank: opened,
read, trained, saved."""

from __future__ import annotations

import io
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from rlhf_cli.common.files import digest_tree
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.engine import gathered_for_generation, gathered_state_dict
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import RlhfError
from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import PpoConfig
from rlhf_cli.options.schema.building import build
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.training.rl.forward import measure_tokens, predict_tokens, response_batches, token_values
from rlhf_cli.training.rl.models import Models
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.session import open_run
from tests.support.reward_models import write_adapter, write_decoder, write_run
from tests.support.tiny_models import tiny_model, tiny_tokenizer


def write_policy_run(run_dir: Path, model: Any = None, template: str = "none") -> Path:
    model = model or tiny_model()
    save_model(model.config, dict(model.state_dict()), run_dir / "model", tiny_tokenizer())
    return write_run(run_dir, "policy", "causal_lm", template=template)


def write_reward_run(
    run_dir: Path, arch: str = "llama", labels: list[str] | None = None, template: str = "none"
) -> Path:
    """A full reward model."""
    write_decoder(run_dir / "model", arch, labels, tiny_tokenizer())
    return write_run(run_dir, template=template)


def write_adapter_run(run_dir: Path, policy: Path) -> Path:
    """An unmerged reward model on the policy of a run."""
    write_adapter(run_dir / "model", policy / "model", tokenizer=tiny_tokenizer())
    return write_run(run_dir, "adapter", template="none", base_digest=digest_tree(policy / "model"))


def ppo_config(policy: Path, sources: list[dict[str, Any]], stage: int = 2, **more: Any) -> PpoConfig:
    """more: sections as dicts, or ppo options by name."""
    sections: dict[str, Any] = {
        "model": {"path": str(policy), "dtype": "fp32"},
        "data": {"path": "none.jsonl", "template": "none", "max_prompt_length": 16},
        "generation": {"max_new_tokens": 16},
        "lora": {},
        "optim": {"lr": 1e-2, "eps": 1e-5, "max_grad_norm": 1.0},
        "train": {"micro_batch_size": 2},
        "reward": {"sources": sources},
    }
    values = {name: section | more.pop(name, {}) for name, section in sections.items()}
    logging = {"progress": "none", "tensorboard": False}
    more = {"ppo_epochs": 4, "num_mini_batches": 1} | more
    config: PpoConfig = build(PpoConfig, values | {"ppo": more, "deepspeed": zero(stage), "logging": logging})
    return config


def zero(stage: int) -> dict[str, Any]:
    """At this threshold ZeRO-3 shards the matrices and keeps the norms whole, as in real models."""
    more = {"stage3_param_persistence_threshold": 40} if stage == 3 else {}
    return {"name": f"zero{stage}", "json": {"zero_optimization": {"stage": stage, **more}}}


def opened(ranks: Ranks, run_dir: str, config: PpoConfig) -> Models:
    """What a rank of `rlhf ppo` opens."""
    where = Path(run_dir)
    where.mkdir(parents=True, exist_ok=True)
    process = RankProcess(ranks.rank, ranks.world_size, io.StringIO(), StopListener(where, ranks.rank))
    run = open_run(config, where, process, ranks)
    models = Models(run, pretrained_tokenizer_bundle(config.model, config.data.template))
    models.prepare()
    return models


Pairs = list[tuple[np.ndarray, np.ndarray]]  # the tokens of prompts and responses


def as_samples(pairs):
    return [Sample.from_tokens(np.asarray(prompt), np.asarray(response)) for prompt, response in pairs]


def random_texts(count: int = 6, seed: int = 0) -> Pairs:
    """Ragged prompts and responses in tokens of tiny_tokenizer."""
    draw = np.random.default_rng(seed)
    row = lambda: draw.integers(3, 20, size=int(draw.integers(1, 9))).astype(np.int32)
    return [(row(), row()) for _ in range(count)]


MICRO, RATE = 2, 1e-3
Named = dict[str, np.ndarray]


def train_steps(models: Models, ranks: Ranks, steps: int, first: int = 0) -> None:
    """Steps of policy and critic in turns, on texts that depend on the step. Each response has a weight of its own, as
    varied as advantages are."""
    for step in range(first, first + steps):
        exchanges = random_texts(seed=10 + step)
        num_tokens = sum(len(response) for _, response in exchanges)
        batches = list(response_batches(as_samples(exchanges), np.arange(len(exchanges)), models.pad_id, MICRO, ranks))
        for batch in batches:
            logprobs = predict_tokens(models.policy.forward, batch, 1.0).logprobs
            models.policy.backward(-(logprobs * torch.cos(1.0 + batch.response_rows)).sum() / num_tokens)
        models.policy.step(RATE)
        if models.average is not None:
            models.average.update()
        if models.critic is not None:
            for batch in batches:
                errors = token_values(models.critic.forward, batch) - 0.1 * batch.response_columns
                models.critic.backward(errors.square().sum() / num_tokens)
            models.critic.step(RATE)


def readings(models: Models, ranks: Ranks) -> Named:
    """Log-probabilities of policy and reference, values, scores of fixed texts; logits of the copy that generates."""
    exchanges = random_texts(seed=1)
    logprobs = lambda call: measure_tokens(
        lambda batch: predict_tokens(call, batch, 1.0).logprobs, as_samples(exchanges), models.pad_id, MICRO, ranks
    ).numpy()
    found: Named = {"policy": logprobs(models.policy.forward)}
    with models.reference.gathered() as call:
        found["reference"] = logprobs(call)
    if models.critic is not None:
        value = partial(token_values, models.critic.forward)
        found["values"] = measure_tokens(value, as_samples(exchanges), models.pad_id, MICRO, ranks).numpy()
    texts = [ScoredText("", models.bundle.tokenizer.decode(np.concatenate(pair))) for pair in exchanges]
    with models.scoring() as rewards, models.scoring():
        found["scores"] = rewards.score(texts[: 4 + ranks.rank]).total.numpy()[:4]
    with gathered_for_generation(models.policy) as module, torch.no_grad():
        for _ in range(1 + ranks.rank):  # ranks need not keep in step
            found["generating"] = module(input_ids=torch.arange(3, 12)[None]).logits.float().numpy()
    return found


def trained_weights(models: Models) -> dict[str, Named]:
    """Of policy, critic and average, on rank 0."""
    engines = {"policy": models.policy, "critic": models.critic}
    found = {
        name: {n: t.float().numpy().copy() for n, t in gathered_state_dict(e, only_trainable=True).items()}
        for name, e in engines.items()
        if e is not None
    }
    if models.average is not None:
        found["average"] = {n: t.float().numpy() for n, t in models.average.weights().items()}
    return found


def close(models: Models) -> None:
    for engine in (models.policy, models.critic):
        if engine is not None:
            engine.destroy()


def open_train_read(ranks: Ranks, run_dir: str, config: PpoConfig, steps: int) -> Any:
    """(readings before training, trained weights after `steps`, readings then). With an average the run saves
    last_policy, the average as model, and the critic."""
    models = opened(ranks, run_dir, config)
    before = readings(models, ranks)
    train_steps(models, ranks, steps)
    result = before, trained_weights(models), readings(models, ranks)
    if models.average is not None:
        models.value_scale = ScoreScale(2.0, 0.5)
        outputs = models.outputs({"last_policy": None, "model": models.average.weights()})
        Checkpointer(models.run, None).save_models(outputs)
    close(models)
    return result


def refused(ranks: Ranks, run_dir: str, config: PpoConfig) -> str:
    """What the user reads."""
    try:
        close(opened(ranks, run_dir, config))
    except RlhfError as error:
        return str(error)
    return "no error"


def weight_bytes(ranks: Ranks, run_dir: str, config: PpoConfig) -> int:
    """Of all models at rest, what they share counted once."""
    models = opened(ranks, run_dir, config)
    modules = [model.module for model in (models.policy, models.critic, models.reference, *models.frozen_rewards)]
    found = {p.data_ptr(): p.nbytes for module in modules for p in module.parameters()}
    close(models)
    return sum(found.values())
