"""What the files of a reward model tell before its weights are loaded."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from transformers import PretrainedConfig

from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken
from rlhf_cli.data.render.templates import Template, resolve_template
from rlhf_cli.data.trained_format import turn_marks
from rlhf_cli.distributed.ranks import out_of_memory
from rlhf_cli.errors import ModelError, UnknownStructure
from rlhf_cli.models.architecture import is_causal
from rlhf_cli.models.classes import CLASSIFIER, is_classifier
from rlhf_cli.models.heads.reward_head import label_names, reads_last_token
from rlhf_cli.models.heads.score_token import find_score_token, read_scoring_config, trained_on
from rlhf_cli.models.load import meta_model, num_positions
from rlhf_cli.models.lora.stored import adapter_shapes
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.models.vision.template import resolve_model_template
from rlhf_cli.options.schema import ReadModelConfig, RewardSourceConfig
from rlhf_cli.reward.model.unrecorded_format import with_trained_format
from rlhf_cli.store.artifacts import OWN_CLASS, Artifact, at_key, locate
from rlhf_cli.store.compatibility import choose_label
from rlhf_cli.store.stored_heads import GENERATES, find_head, stored_moments


class RewardModelInfo(NamedTuple):
    """What is known of a reward model before its weights are loaded.

    labels: their names in order, [] for a model with one score; label: index of the one whose score is the reward;
    moments: mean and std to normalise with, or None; description: for the user; key: its place in the config;
    max_length: the most tokens that it reads.
    """

    found: Artifact
    architecture: PretrainedConfig
    tokenizer: Any
    template: Template
    labels: list[str]
    label: int | None
    moments: tuple[float, float] | None
    description: str
    processor: Processor
    key: str
    max_length: int


def inspect_model(config: RewardSourceConfig, key: str, normalize: bool) -> RewardModelInfo:
    """All that can be found out about reward.sources[].path without loading weights. key: its place in the config.

    Raises ModelError: no such model, a policy, an unfinished run, an adapter without its base, a label the model does
    not have, or no moments to normalise with.
    """
    found = locate(str(config.path), f"{key}.path")
    with source_errors(key):
        architecture = read_scoring_config(found, config.revision, config.trust_remote_code)
    kind = (architecture.architectures or [architecture.model_type])[0]
    if found.base is None and not is_classifier(architecture):
        if architecture.architectures and not kind.endswith(GENERATES):
            raise ModelError(f"{key}.path: {found.path} is a {kind}. {OWN_CLASS}")
        raise ModelError(
            f"{key}.path: {found.path} is a {kind}, not a reward model or classifier (...ForSequenceClassification);"
            " train one with `rlhf rm`"
            + ("" if found.is_local else ". If its weights or a value_head.bin hold a head, run hf download first")
        )
    if found.base is None and not kind.endswith(CLASSIFIER) and not config.trust_remote_code:
        raise ModelError(f"{key}.trust_remote_code: {found.path} is a {kind}, which needs its own code; set it to true")
    with source_errors(key):
        tokenizer = tokenizer_of(found, config.revision, config.trust_remote_code)
        found = with_trained_format(found, tokenizer)
        template = resolve_template(config.template, found.manifest, tokenizer)
        labels = labels_of(architecture, found)
    with at_key(f"{key}.label"):
        label = choose_label(config, labels)
    moments = _find_moments(config, found, architecture, labels, label) if normalize else None
    measure = "" if label is None else f", {config.measure} of {labels[label]}"
    sees = _describe_input(config, found, architecture, tokenizer, template)
    if not normalize and getattr(architecture, "normalize_reward", False):
        sees += ", raw scores although it has normalize_reward: set reward.normalize=true for its mean and std"
    description = f"{config.path} ({'adapter' if found.base else kind}{measure}, {sees})"
    settings = ReadModelConfig(trust_remote_code=config.trust_remote_code, processor_kwargs=config.processor_kwargs)
    processor = Processor(found, config.revision, settings)
    max_length = min(config.max_length or sys.maxsize, _context_length(architecture, tokenizer))
    return RewardModelInfo(
        found, architecture, tokenizer, template, labels, label, moments, description, processor, key, max_length
    )


def _describe_input(
    config: RewardSourceConfig, found: Artifact, architecture: PretrainedConfig, tokenizer: Any, template: Template
) -> str:
    sees = f"template {template.name}" if config.sees == "dialogue" else "sees the response alone"
    if trained_on(found) == "text":
        sees += ", trained on plain text"
    if config.show_reasoning is False:
        sees += ", without reasoning"
    token = find_score_token(found, architecture, tokenizer, config.template)._replace(append_eos=config.append_eos)
    is_text = token.reads_as_text(template, is_conversation=config.sees == "dialogue")
    if is_text and not pools_itself(found, architecture):
        sees += ", with an appended EOS" if config.append_eos else ", without an appended EOS; see append_eos"
    return sees


def pools_itself(found: Artifact, architecture: PretrainedConfig) -> bool:
    """Whether a model computes its score in its own way, as an encoder does, rather than at its last token."""
    if not is_causal(architecture):  # which is true of many encoders' configs, too
        return True
    try:
        return found.base is None and not reads_last_token(meta_model(architecture))
    except UnknownStructure:
        return True


def score_token_of(config: RewardSourceConfig, info: RewardModelInfo) -> ScoreToken:
    """The token at which the source reads its model's score."""
    token = find_score_token(info.found, info.architecture, info.tokenizer, config.template)
    return token if token == OWN_TOKEN and config.append_eos else token._replace(append_eos=config.append_eos)


def expected_marks(config: RewardSourceConfig, info: RewardModelInfo) -> set[str]:
    """The `turn_marks` of a source that reads every prompt as a conversation, as in its training; else none."""
    is_chat_model = trained_on(info.found) == "conversations" and config.sees == "dialogue"
    return turn_marks(info.template, info.tokenizer) if is_chat_model else set()


def gets_images(config: RewardSourceConfig) -> bool:
    return config.sees == "dialogue" and config.images == "read"


def check_reads_images(config: RewardSourceConfig, info: RewardModelInfo) -> None:
    """For data with images: raise ModelError if the model would get them and cannot read them. No weights are read."""
    if not gets_images(config):
        return
    key = info.key
    if not info.processor.reads_images:
        raise ModelError(
            f"{key}: the prompts have images, but the reward model {config.path} ({info.architecture.model_type})"
            f" cannot read them. Use one that was trained from a multimodal model, or set {key}.images=ignore to score"
            f" the text alone, or {key}.sees=response"
        )
    with source_errors(key):
        placeholder = info.processor.placeholder
        template = image_template(config, info)
    if placeholder not in renderer_for(template, info.tokenizer.special_tokens_map).image_text:
        raise ModelError(
            f"{key}.template: the prompts have images, but {template.name} does not render an image as"
            f" {placeholder}; use the model's own template, or set {key}.images=ignore"
        )


def image_template(config: RewardSourceConfig, info: RewardModelInfo) -> Template:
    is_text_only = config.template == "auto" and info.template.name == "none" and trained_on(info.found) == "text"
    choice = "tokenizer" if is_text_only else config.template  # plain text has no place for an image
    return resolve_model_template(choice, info.found.manifest, info.tokenizer, info.processor, expects_images=True)


@contextmanager
def source_errors(key: str) -> Iterator[None]:
    """Name the reward source in a ModelError from code that also loads policies and names their options."""
    try:
        yield
    except ModelError as error:
        cause = out_of_memory(error) or error
        options = f"{key}.path, {key}.template, {key}.processor_kwargs and {key}.trust_remote_code"
        raise ModelError(f"{key}: {error} (the options of this reward model are {options})") from cause


def head_rows(adapter: Path) -> int:
    """How many scores the head in an adapter gives."""
    if find_head(adapter, is_adapter=True):
        return 1
    heads = [shape for name, shape in adapter_shapes(adapter).items() if name.endswith(".score.weight")]
    if not heads:
        raise ModelError(f"the adapter {adapter} has no score head, so its scores would be random")
    return heads[0][0]


def labels_of(architecture: PretrainedConfig, found: Artifact) -> list[str]:
    """Names of a classifier's labels in their order; [] for a model with one score."""
    count = architecture.num_labels if found.base is None else head_rows(Path(found.path))
    # A class of the model's own need not read num_labels, whose default is 2.
    is_own = found.base is None and not any(name.endswith(CLASSIFIER) for name in architecture.architectures or [])
    if count == 1 or (is_own and count == 2 and label_names(architecture) is None):
        return []
    stored = found.info.get("labels") or []
    if len(stored) == count:
        return [str(name) for name in stored]
    return [str(architecture.id2label.get(i, f"LABEL_{i}")) for i in range(count)]


def _find_moments(
    config: RewardSourceConfig, found: Artifact, architecture: PretrainedConfig, labels: list[str], label: int | None
) -> tuple[float, float]:
    """Mean and std of the score, as `rlhf rm` or OpenRLHF stored them. Raises ModelError when there are none."""
    if label is None:
        stored = found.info or stored_moments(vars(architecture))
        what = "its scores"
    else:
        by_label = found.info.get("by_label") or {}
        stored = (by_label.get(labels[label]) or {}).get(config.measure) or {}
        what = f"the {config.measure} of its label {labels[label]}"
    if stored.get("mean") is None or stored.get("std") is None:
        raise ModelError(
            f"reward.normalize: {config.path} has no mean and std of {what}; `rlhf rm` stores them."
            " Set reward.normalize=false"
        )
    if stored["std"] <= 0:
        raise ModelError(f"reward.normalize: the std of {what} stored with {config.path} is {stored['std']}")
    return float(stored["mean"]), float(stored["std"])


def _context_length(architecture: PretrainedConfig, tokenizer: Any) -> int:
    """The tokenizer's limit counts only without one in the config, or where it omits reserved positions (RoBERTa).

    Any other is left over from an earlier training, and transformers does not apply it by default.
    """
    positions = num_positions(architecture)
    limit = tokenizer.model_max_length  # a huge number where nobody set it
    return int(min(positions, limit)) if positions == sys.maxsize or limit >= positions - 2 else positions
