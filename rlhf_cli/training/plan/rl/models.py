"""The architectures and sizes of the models of a PPO or RAFT run, from their configs alone."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import torch
from transformers import PretrainedConfig

from rlhf_cli.distributed.frozen import Placement
from rlhf_cli.models.architecture import grow_vocab_size
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.heads.reward_head import load_reward_config, read_reward_config, reward_config
from rlhf_cli.models.load import meta_model, num_positions, resolve_dtype
from rlhf_cli.models.lora import adapter_size
from rlhf_cli.models.memory.estimate import nf4_saving
from rlhf_cli.models.router import router_loss_coef
from rlhf_cli.models.trainable import count_parameters
from rlhf_cli.options.schema import LoraConfig, RlConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.model.info import labels_of
from rlhf_cli.store.artifacts import at_key, has_tokenizer, locate
from rlhf_cli.store.compatibility import choose_label
from rlhf_cli.training.plan.fit import Memo
from rlhf_cli.training.plan.rl.sources import check_lengths, find_critic, find_paths
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.start import Start, describe_adapter, find_start, loads_unsharded, policy_config


class PlannedTrained(NamedTuple):
    """The policy or the critic. `about` says what it starts from; if `on_base`, its frozen weights are the policy's."""

    name: str
    about: str
    config: PretrainedConfig
    on_base: bool = False
    is_unsharded: bool = False  # see `loads_unsharded`


class PlannedFrozen(NamedTuple):
    """The reference or a reward model. `num_bytes` are its own weights; if `on_base`, it also uses the policy's."""

    name: str
    config: PretrainedConfig
    dtype: torch.dtype
    num_bytes: int
    on_base: bool = False
    placement: Placement = "keep"  # which an `Estimate` decides


class PlannedModels(NamedTuple):
    """What does not depend on batch sizes and placement.

    Attributes:
        trained: The policy, and then the critic if there is one.
        adapter: The dry run's line about LoRA.
        memo: The estimates that were made for these models.
    """

    trained: list[PlannedTrained]
    adapter: str | None
    reference: PlannedFrozen
    rewards: list[PlannedFrozen]
    memo: Memo

    @property
    def split(self) -> dict[str, PretrainedConfig]:
        """The models whose rows train.sequence_parallel splits, by name."""
        return {model.name: model.config for model in self.trained} | {self.reference.name: self.reference.config}


def comparable_bundle(config: RlConfig, bundle: TokenizerBundle) -> TokenizerBundle | None:
    """Return None without the reward models' tokenizers, which decide on the critic. Configs suffice to plan."""
    needed = [s.path for s in config.reward.sources if config.models.critic is not None and s.type == "model"]
    return bundle if all(has_tokenizer(Path(locate(str(path), "path").path)) for path in needed) else None


def find_models(config: RlConfig, bundle: TokenizerBundle, dtype: torch.dtype) -> PlannedModels:
    """The models of a run whose policy has this precision. Raises ModelError as loading them would."""
    known = comparable_bundle(config, bundle)
    path, reference_path = find_paths(config, known)
    start = find_start(config.model.path, config.model.revision)
    policy = policy_config(start, config.model)
    router_loss_coef(policy, config.model.router_aux_loss_coef)  # rejects what the run would
    grow_vocab_size(policy, len(bundle.tokenizer))
    check_lengths(config, policy, num_positions(policy))
    is_unsharded = loads_unsharded(start, policy, config.lora)
    trained = [PlannedTrained("policy", str(config.model.path), policy, is_unsharded=is_unsharded)]
    adapter = describe_adapter(policy, config, start) if config.lora.enabled else None
    if (origin := find_critic(config, known, path)) is not None:
        if config.models.shares_base:
            trained.append(PlannedTrained("critic", origin.about, reward_config(policy, None), on_base=True))
        else:
            critic = load_reward_config(origin.path, origin.revision, config.model.trust_remote_code)
            is_unsharded = loads_unsharded(Start(origin.path, origin.revision, origin.adapter), critic, config.lora)
            trained.append(PlannedTrained("critic", origin.about, critic, is_unsharded=is_unsharded))
    reference = PlannedFrozen("reference", policy, dtype, 0, on_base=True)
    if reference_path is not None:
        reference = _reference(config, policy, dtype)
    rewards = [
        _reward_model(config, number, policy, dtype)
        for number, source in enumerate(config.reward.sources)
        if source.is_model
    ]
    return PlannedModels(trained, adapter, reference, rewards, Memo())


def _reference(config: RlConfig, policy: PretrainedConfig, dtype: torch.dtype) -> PlannedFrozen:
    """A reference with weights of its own."""
    path = config.models.reference
    architecture = policy if path is None else policy_config(find_start(path, None), config.model)
    shell = meta_model(architecture)
    num_bytes = dtype.itemsize * count_parameters(shell).total
    if config.model.quantization == "nf4":
        num_bytes -= nf4_saving(shell, dtype)
    return PlannedFrozen(
        "reference" if path is None else f"{config.models.reference_role} {path}", architecture, dtype, num_bytes
    )


def _reward_model(config: RlConfig, number: int, policy: PretrainedConfig, dtype: torch.dtype) -> PlannedFrozen:
    source = config.reward.sources[number]
    name = f"reward {source_names(config.reward.sources)[number]}"
    found = locate(str(source.path), f"reward.sources[{number}].path")
    architecture = read_reward_config(*found.weights(source.revision), source.trust_remote_code, not found.is_adapter)
    if not found.is_local:  # the files of others were looked at before
        with at_key(f"reward.sources[{number}].label"):
            choose_label(source, labels_of(architecture, found))
    if not is_classifier(architecture):
        architecture = reward_config(architecture, None)
    adapter = 0
    if found.base is not None:
        adapter = adapter_size(meta_model(architecture), LoraConfig(), found.path)
        if config.models.shares_base:
            return PlannedFrozen(name, reward_config(policy, None), dtype, dtype.itemsize * adapter, on_base=True)
    if source.dtype != "auto":
        dtype = resolve_dtype(source.dtype, torch.device("cpu"))
    num_bytes = dtype.itemsize * (count_parameters(meta_model(architecture)).total + adapter)
    return PlannedFrozen(name, architecture, dtype, num_bytes)
