"""Replace the length options that are set to "auto" with numbers, before a stage or its dry run starts.

The numbers are upper limits that follow from the models. Batches are only as long as their rows, so time and memory
follow the data.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from rlhf_cli import artifacts, schema
from rlhf_cli.errors import ConfigError, ModelError, Problem
from rlhf_cli.models.architecture import context_length
from rlhf_cli.models.load import read_config
from rlhf_cli.runtime.distributed import from_main
from rlhf_cli.schema.data import MAX_PROMPT_LENGTH, MAX_RESPONSE_LENGTH, MAX_SEQUENCE_LENGTH
from rlhf_cli.schema.options import AUTO, AutoLength, check, known_length

SEQUENCE = "data.max_length"
PROMPT = "data.max_prompt_length"
RESPONSE = "generation.max_new_tokens"
NEW_MODEL_CONTEXT = 1024  # of model.init=scratch without model.arch.max_positions

ConfigT = TypeVar("ConfigT", bound=schema.StageConfig)


def resolve_lengths(config: ConfigT, report: Callable[[str], None] = print) -> ConfigT:
    """Return the config with a number for each length. Raises ConfigError if the model's context is too short."""
    return _apply(config, choose_lengths(config), report) if _auto_keys(config) else config


def resolve_run_lengths(config: ConfigT, run_dir: Path, report: Callable[[str], None]) -> ConfigT:
    """Like `resolve_lengths`, but a resumed training run keeps the numbers in its manifest. All ranks must call it."""
    keys = _auto_keys(config)

    def choose() -> dict[str, int]:
        stored = artifacts.read_manifest(run_dir).get("lengths") or {}
        if schema.STAGES[config.stage].trains and stored.keys() == set(keys):
            return dict(stored)
        chosen = choose_lengths(config)
        artifacts.update_manifest(run_dir, lengths=chosen)
        return chosen

    return _apply(config, from_main(choose), report) if keys else config


def choose_lengths(config: Any) -> dict[str, int]:
    """Return a number for each length option that is set to "auto"."""
    context = _shortest_context(config)
    if SEQUENCE in _auto_keys(config):
        return {SEQUENCE: min(MAX_SEQUENCE_LENGTH, context)}
    prompt = config.data.max_prompt_length
    response = config.generation.max_new_tokens
    if response == AUTO and config.generation.length_sampler:
        response = max(config.generation.length_sampler)
    elif response == AUTO:
        response = min(MAX_RESPONSE_LENGTH, context - known_length(prompt, context // 2))
    if prompt == AUTO:
        prompt = min(MAX_PROMPT_LENGTH, context - response)
    if min(prompt, response) < 1:
        key, length, other = (RESPONSE, response, "prompt") if prompt < 1 else (PROMPT, prompt, "response")
        raise ConfigError(Problem(key, f"{length} leaves no room for a {other} in the model's context of {context}"))
    chosen = {PROMPT: prompt, RESPONSE: response}
    return {key: chosen[key] for key in _auto_keys(config)}


def _auto_keys(config: Any) -> list[str]:
    options = dict(schema.flatten(schema.to_dict(config)))
    return [key for key in (SEQUENCE, PROMPT, RESPONSE) if options.get(key) == AUTO]


def _apply(config: Any, lengths: dict[str, int], report: Callable[[str], None]) -> Any:
    for key, length in lengths.items():
        section, name = key.split(".")
        config = replace(config, **{section: replace(getattr(config, section), **{name: AutoLength(length)})})
    report("lengths (auto): " + ", ".join(f"{key}={length}" for key, length in lengths.items()))
    if RESPONSE in lengths:
        check(config)  # options such as generation.min_new_tokens are limited by it
    return config


def _shortest_context(config: Any) -> int:
    """Return the shortest context length among the models that read whole sequences."""
    if not config.context_models:
        return int(config.model.arch.max_positions or NEW_MODEL_CONTEXT)
    return min(
        _context_of(model.path, model.revision, model.trust_remote_code)
        for model in config.context_models
        if not model.needs_same_tokenizer or _shares_tokenizer(model.path, config)
    )


def _shares_tokenizer(reward_model: str, config: schema.RlConfig) -> bool:
    try:
        policy = artifacts.find(str(config.model.path), "policy")
        return not artifacts.token_mismatch(policy, artifacts.find(reward_model, "reward"))
    except ModelError:
        return False


def _context_of(path: str, revision: str | None, trust_remote_code: bool) -> int:
    try:
        found = artifacts.find(path, "policy", "reward")
        return context_length(read_config(*found.weights(revision), trust_remote_code))
    except ModelError:
        return sys.maxsize  # loading the model fails next, with the option's name in the message
