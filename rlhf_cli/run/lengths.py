"""Replace the length options that are set to "auto" with numbers, before a stage or its dry run starts.

The numbers are upper limits that follow from the models. Batches are only as long as their rows, so time and memory
follow the data. The default limit of a response is lowered later, in run/model/response_limit.py.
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
from rlhf_cli.schema.options import AUTO, MEASURED, AutoLength, Unset, check, known_length
from rlhf_cli.store.manifest import read_manifest, update_manifest

SEQUENCE = "data.max_length"
PROMPT = "data.max_prompt_length"
RESPONSE = "generation.max_new_tokens"
NEW_MODEL_CONTEXT = 1024  # of model.init=scratch without model.arch.max_positions
SHORT_LIMIT = 128  # for a policy that does not end its responses

ConfigT = TypeVar("ConfigT", bound=schema.StageConfig)


def resolve_lengths(config: ConfigT, report: Callable[[str], None] = print) -> ConfigT:
    """Return the config with a number for each length. Raises ConfigError if the model's context is too short."""
    _check_given_length(config)
    return _apply(config, choose_lengths(config), report) if _auto_keys(config) else config


def resolve_run_lengths(config: ConfigT, run_dir: Path, report: Callable[[str], None]) -> ConfigT:
    """Like `resolve_lengths`, but a resumed training run keeps the numbers in its manifest. All ranks must call it."""
    from_main(lambda: _check_given_length(config))
    keys = _auto_keys(config)

    def choose() -> dict[str, int]:
        stored = read_manifest(run_dir).get("lengths") or {}
        if schema.STAGES[config.stage].trains and stored.keys() >= set(keys):
            return {key: stored[key] for key in keys}
        chosen = choose_lengths(config)
        update_manifest(run_dir, lengths=chosen)
        return chosen

    return _apply(config, from_main(choose), report) if keys else config


def _check_given_length(config: Any) -> None:
    """Raise ModelError for a data.max_length that the model cannot read, before any data is tokenized."""
    if SEQUENCE in dict(schema.flatten(schema.to_dict(config))).keys() - _auto_keys(config) and config.context_models:
        length = config.data.max_length
        if length > (context := _shortest_context(config)):
            raise ModelError(f"{SEQUENCE}: {length} exceeds the model's context length of {context}; lower it")


def choose_lengths(config: Any) -> dict[str, int]:
    """Return a number for each length option that is set to "auto"."""
    context = _shortest_context(config)
    if SEQUENCE in _auto_keys(config):
        return {SEQUENCE: min(MAX_SEQUENCE_LENGTH, context)}
    prompt = config.data.max_prompt_length
    response = config.generation.max_new_tokens
    sampler = config.generation.length_sampler if isinstance(config, schema.RlConfig) else None
    if isinstance(response, Unset):
        # Responses take at most a quarter of the context from prompts whose limit is not set.
        room = min(MAX_RESPONSE_LENGTH, context - known_length(prompt, context - context // 4))
        if isinstance(config, schema.RlConfig) and (sampler or not config.iterations.is_generated):
            room = max(sampler or [0])
        response = max(SHORT_LIMIT, room)
    elif response == AUTO and sampler:
        response = max(sampler)
    elif response == AUTO:
        response = min(MAX_RESPONSE_LENGTH, context - known_length(prompt, context // 2))
    if prompt == AUTO:
        prompt = min(MAX_PROMPT_LENGTH, context - response)
    if min(prompt, response) < 1:
        key, length, other = (RESPONSE, response, "prompt") if prompt < 1 else (PROMPT, prompt, "response")
        raise ConfigError(Problem(key, f"{length} leaves no room for a {other} in the model's context of {context}"))
    chosen = {PROMPT: prompt, RESPONSE: response}
    return {key: chosen[key] for key in _auto_keys(config)}


def is_measured(config: Any, upper: int) -> bool:
    """Whether a default limit is measured. Episodes keep the upper one, since results of tools count towards it."""
    has_sampler = isinstance(config, schema.RlConfig) and config.generation.length_sampler
    return upper > SHORT_LIMIT and not has_sampler and not config.environment.is_enabled


def _auto_keys(config: Any) -> list[str]:
    options = dict(schema.flatten(schema.to_dict(config)))
    return [key for key in (SEQUENCE, PROMPT, RESPONSE) if options.get(key) in (AUTO, MEASURED)]


def with_values(config: ConfigT, values: dict[str, Any]) -> ConfigT:
    for key, value in values.items():
        section, name = key.split(".")
        config = replace(config, **{section: replace(getattr(config, section), **{name: value})})
    return config


def _apply(config: Any, lengths: dict[str, int], report: Callable[[str], None]) -> Any:
    line = "lengths (auto): " + ", ".join(f"{key}={length}" for key, length in lengths.items())
    is_default = RESPONSE in lengths and isinstance(config.generation.max_new_tokens, Unset)
    is_open = is_default and is_measured(config, lengths[RESPONSE])
    report(f"{line} at most; a run measures its initial policy and may choose less" if is_open else line)
    config = with_values(config, {key: AutoLength(length) for key, length in lengths.items()})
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
