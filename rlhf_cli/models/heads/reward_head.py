"""Reward models and classifiers: a causal LM's backbone with the linear head `score`, as transformers'
sequence classifiers have it.

After `enable_scores(model)` it is called for scores alone:

    scores = model(input_ids=..., position_ids=..., last=...)

Shapes: N sequences, T positions, H width, C scores of each (1, or one per label). last (N,) is the index of the last
token, where the score is read. transformers finds it by looking for padding, but a text may contain the pad token.

A pooled head (pooled_head.py) also needs `response_lengths=` (N,), the tokens of each response up to `last`.
Where a row holds several sequences (models/layout/shared_prefix.py), `rows=` (N,) gives the row of each. With
`sequence_group=`, the ranks of that group divide the positions (models/layout/sequence_shard.py).
"""

from __future__ import annotations

import copy
import hashlib
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel

from rlhf_cli.errors import ModelError
from rlhf_cli.models import load, long_rope
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.classes import AUTO_CLASSIFIER, classifier_name, is_classifier, remote_class
from rlhf_cli.models.heads import foreign_head
from rlhf_cli.models.heads.foreign_head import SCALE
from rlhf_cli.models.heads.lm_head import probe_head
from rlhf_cli.models.heads.pooled_head import has_pooled_weight, is_pooled, pooled_features, widen_head
from rlhf_cli.models.heads.unused_tensors import check_all_used
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.layout.documents import with_documents
from rlhf_cli.models.layout.sequence_shard import SequenceGroup, own_columns
from rlhf_cli.models.lora import shared_copy, wrapped_copies
from rlhf_cli.models.lora.stored import adapter_shapes
from rlhf_cli.models.router import record_router_loss, router_arguments
from rlhf_cli.models.vision.inputs import taking_images
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.store.artifacts import Artifact, check_head_readable, find_readable
from rlhf_cli.store.stored_heads import VALUE_HEAD_FILE, StoredHead

HEAD = "score"
HEAD_FACTOR = "head_factor"  # in a stored `reward`: by how much the trained head was multiplied
PLACEHOLDER = re.compile(r"LABEL_\d+")  # transformers' name of a label without one


# --- config


def read_reward_config(
    path: Path | str, revision: str | None = None, trust_remote_code: bool = False, is_source: bool = False
) -> PretrainedConfig:
    """The config of any model. If another tool has stored a head with it, that of the equivalent classifier.

    Args:
        is_source: The model itself gives rewards, so the value head of a policy counts, too. It does not for the start
            of training or the base of an adapter.
    """
    config = load.read_config(path, revision, trust_remote_code)
    if is_source and not is_classifier(config):
        foreign_head.download_value_head(path, revision)
    folder = load.local_folder(path, revision)
    head = foreign_head.model_head(path, revision)
    if folder is None or (head is None and not is_classifier(config)):
        return config
    if head is not None and head.is_policy and not is_source:
        return config
    foreign_head.check_single_head(folder, head)
    if head is None:
        return config
    check_head_readable(head)
    config = reward_config(config, None)
    foreign_head.set_head_settings(config, foreign_head.head_settings(head, folder))
    return config


def continues_head(path: str, revision: str | None = None, trust_remote_code: bool = False) -> bool:
    """Whether `rlhf rm` trains a stored head further, rather than a new one. path: a run, model, adapter or Hub id."""
    found = find_readable(path, "policy", "reward", weights=False)
    return found.kind == "reward" or is_classifier(read_reward_config(*found.weights(revision), trust_remote_code))


def stores_pooled_head(found: Artifact, base: PretrainedConfig) -> bool:
    """Whether a model or an adapter has a pooled head. base: the config of its full weights."""
    return is_pooled(base) or (found.is_adapter and has_pooled_weight(adapter_shapes(Path(found.path)), base))


def check_head_kind(pooled: bool, path: str, revision: str | None, trust_remote_code: bool) -> None:
    """Raise ModelError unless the model at `path` can be trained with `rm.pooled_head` set to `pooled`."""
    found = find_readable(path, "policy", "reward", weights=False)
    base = read_reward_config(*found.weights(revision), trust_remote_code)
    if pooled and remote_class(base, AUTO_CLASSIFIER):
        raise ModelError(f"rm.pooled_head: {path} has a classifier in its own code; set it to false")
    if continues_head(path, revision, trust_remote_code) and stores_pooled_head(found, base) != pooled:
        raise ModelError(
            f"rm.pooled_head: {path} has a {'plain' if pooled else 'pooled'} head, which this run would train further;"
            f" set rm.pooled_head={str(not pooled).lower()}, or start from a causal language model"
        )


def stored_head(path: str, revision: str | None = None) -> StoredHead | None:
    """Return the head that another tool has stored at `path`, if there is one."""
    found = find_readable(path, "policy", "reward", weights=False)
    return found.head or (None if found.kind == "reward" else foreign_head.model_head(*found.weights(revision)))


def describe_stored_head(path: str, revision: str | None = None) -> str | None:
    """What training does with a head that another tool has stored at `path`; None if there is none."""
    head = stored_head(path, revision)
    if head is not None and head.is_policy:
        return f"a new head is trained; the policy's stored head ({head.name} in {head.file}) is not used"
    if head is not None and head.layout in foreign_head.SCORE_TOKENS:
        return f"the stored head {head.name} is trained further"
    return None


def load_reward_config(
    path: Path | str, revision: str | None = None, trust_remote_code: bool = False
) -> PretrainedConfig:
    """The config of a reward model made of `path`, a causal LM (one score) or a sequence classifier (its labels).

    Raises ModelError when it is neither, or when it does not read a score at the last token.
    """
    config = _classifier_config(read_reward_config(path, revision, trust_remote_code), path)
    if not remote_class(config, AUTO_CLASSIFIER):  # a class of its own is checked when it is loaded
        _check_reads_last_token(load.meta_model(config), path)
    return config


def _classifier_config(config: PretrainedConfig, path: Path | str) -> PretrainedConfig:
    if not is_classifier(config):
        load.check_causal_lm(config, path)
        return reward_config(config, None)
    _classifier_name(config)
    return config


def _classifier_name(config: PretrainedConfig) -> str:
    name = classifier_name(config)
    if name is None:
        raise ModelError(
            f"model.path: {config.name_or_path} is of type {config.model_type}, on which no reward model or critic can"
            f" be built: neither transformers nor the model's own code has an AutoModel or {AUTO_CLASSIFIER} for it"
        )
    return name


def reward_config(config: PretrainedConfig, labels: Sequence[str] | None) -> PretrainedConfig:
    """The config of a sequence classifier on the same backbone; labels None: one score. A copy."""
    made = copy.deepcopy(config)
    if labels is None:
        made.num_labels, made.problem_type = 1, None
    else:
        made.id2label = dict(enumerate(labels))
        made.label2id = {name: i for i, name in enumerate(labels)}
        made.problem_type = "single_label_classification"
    made.architectures = [_classifier_name(config)]
    # These describe the scores before this training.
    vars(made).pop("reward", None)
    foreign_head.set_head_settings(made, {})
    return made


def label_names(config: PretrainedConfig) -> list[str] | None:
    """Names of a classifier's labels in order; None when nobody named them."""
    names = [str(config.id2label[i]) for i in range(config.num_labels)]
    return None if all(PLACEHOLDER.fullmatch(n) for n in names) else names


class ScoreScale(NamedTuple):
    """score = factor * head + shift, since the head has no bias. Kept in the model's config, so in config.json too."""

    factor: float = 1.0
    shift: float = 0.0


def score_scale(config: PretrainedConfig) -> ScoreScale:
    return ScoreScale(*getattr(config, SCALE, ()))


def set_score_scale(config: PretrainedConfig, scale: ScoreScale) -> None:
    vars(config).pop(SCALE, None)
    if scale != ScoreScale():
        setattr(config, SCALE, list(scale))


# --- weights


def load_reward_model(
    model: ReadModelConfig,
    path: Path | str,
    dtype: torch.dtype,
    labels: Sequence[str] | None,
    seed: int,
    device: torch.device | None = None,
    num_tokens: int | None = None,
) -> PreTrainedModel:
    """A sequence classifier with the weights of `path`, in `dtype`; see load_policy for device and num_tokens.

    path: a causal LM, which gets a new head (the same on every rank, by `seed`), or a classifier, which keeps its own.
    A causal LM's value head is not read.
    labels: their names in order; None = one score.
    Raises ModelError as load_policy does, and for labels that do not fit, or tensors that have no place in the model.
    """
    stored = read_reward_config(path, model.revision, model.trust_remote_code)
    config = _classifier_config(stored, path)
    has_head = is_classifier(stored)
    if has_head:
        _check_labels(config, labels, path)
    wanted = reward_config(config, labels)
    loaded, head = load_classifier_weights(wanted, model, path, dtype, device, has_head)
    _check_reads_last_token(loaded, path)
    if not has_head and head is None:
        # Also after a sharded load: this one is not sharded, and the engine does that with whatever else was added.
        loaded.score = new_score_head(loaded.score, dtype, seed)
    if num_tokens is not None:
        load.grow_embeddings(loaded, num_tokens)
    loaded.config.use_cache = False
    return loaded


def load_classifier_weights(
    config: PretrainedConfig,
    model: ReadModelConfig,
    path: Path | str,
    dtype: torch.dtype,
    device: torch.device | None,
    has_head: bool = True,
) -> tuple[PreTrainedModel, StoredHead | None]:
    """The classifier that `config` describes, and the head of another tool if it got one. See `load.load_weights`.

    Args:
        has_head: False if the weights may lack the head; a policy's value head is then ignored.

    Raises:
        ModelError: A tensor is missing, or a stored one is not used.
    """
    # transformers draws a head of its own from the global generator, under ZeRO-3 on one rank only.
    with _no_load_report(), torch.random.fork_rng(devices=[]):
        loaded, report = load.load_weights(config, model, path, dtype, device, [HEAD])
    missing = set(report["missing_keys"])
    unused = set(report["unexpected_keys"])
    head = foreign_head.model_head(path, model.revision)
    if head is not None and head.is_policy and not has_head:
        unused -= head.tensor_names
        head = None
    if head is not None and head.file is None:
        head = None
    if head is not None:
        if head.name != HEAD and f"{HEAD}.weight" not in missing:
            unused.add(f"{HEAD}.weight")
        if head.file is not None and head.file.name != VALUE_HEAD_FILE:
            unused -= head.tensor_names
    if head is not None or not has_head:
        missing.discard(f"{HEAD}.weight")
    if head is not None:
        _check_reads_last_token(loaded, path)
    load.check_complete(missing, path)
    check_all_used(unused, path, type(loaded).__name__)
    if head is not None:
        loaded.score = _stored_score_head(loaded.score, head, dtype)
    return loaded, head


def _stored_score_head(replaced: nn.Linear, head: StoredHead, dtype: torch.dtype) -> nn.Linear:
    """A new module, since one that was loaded sharded has no values to set."""
    weight = foreign_head.head_weight(head)
    expected = (replaced.out_features, replaced.in_features)
    if weight.shape != expected:
        raise ModelError(f"{head.file}: {head.name} has the shape {tuple(weight.shape)}, but {expected} is needed")
    linear = nn.Linear(replaced.in_features, 1, bias=False, device="meta")
    linear.weight = nn.Parameter(weight.to(replaced.weight.device, dtype, copy=True))
    return linear


def _check_labels(config: PretrainedConfig, labels: Sequence[str] | None, path: Path | str) -> None:
    """Raise ModelError unless a classifier's own head fits what it is to be trained on."""
    names, count = label_names(config), config.num_labels
    named = f" ({', '.join(names)})" if names else ""
    if labels is None and count != 1:
        raise ModelError(
            f"model.path: {path} is a classifier with {count} labels{named}, but comparisons train one score;"
            " start from a model with one score, or from a causal language model"
        )
    if labels is not None and (count != len(labels) or (names is not None and names != list(labels))):
        raise ModelError(
            f"model.path: {path} is a classifier with {count} {'label' if count == 1 else 'labels'}{named}, but the"
            f" data has {len(labels)} ({', '.join(labels)}), or has them in another order; start from a causal"
            " language model, or from a classifier with the data's labels"
        )


@contextmanager
def _no_load_report() -> Iterator[None]:
    """Hide transformers' table of names that are missing, unexpected or of another shape: they are checked here."""
    keep = lambda record: "LOAD REPORT" not in record.getMessage()
    logger = logging.getLogger("transformers.modeling_utils")
    logger.addFilter(keep)
    try:
        yield
    finally:
        logger.removeFilter(keep)


def new_reward_model(
    config: PretrainedConfig,
    labels: Sequence[str] | None,
    dtype: torch.dtype,
    seed: int,
    attn_implementation: str | None = None,
) -> PreTrainedModel:
    """A sequence classifier with random weights that depend on config, labels, dtype and seed only."""
    made = load.new_model(reward_config(config, labels), dtype, seed, attn_implementation)
    made.score = new_score_head(made.score, dtype, seed)
    made.config.use_cache = False
    return made


def shared_classifier(base: PreTrainedModel, labels: Sequence[str] | None, seed: int) -> PreTrainedModel:
    """A sequence classifier on the weights of a causal LM, with the head that load_reward_model would make.

    base: as for shared_copy; transformers must have a sequence classifier of its kind. labels None: one score.
    """
    kernel = attention_implementation(base.config)
    made = load.meta_model(reward_config(base.config, labels), attn_implementation=kernel)
    assert type(made.base_model) is type(base.base_model), f"{type(made).__name__} has another backbone than its LM"
    setattr(made, made.base_model_prefix, shared_copy(base.base_model))
    weight = next(base.parameters())
    made.score = new_score_head(made.score.to_empty(device=weight.device), weight.dtype, seed)
    made.config.use_cache = False
    assert not any(p.is_meta for p in made.parameters()), "a weight without storage is left"
    return made.eval()


def new_score_head(replaced: nn.Linear, dtype: torch.dtype, seed: int) -> nn.Linear:
    """A head of the same size and device, drawn from N(0, 1/√(H+1)): scores start small whatever the width
    (Huang et al. 2403.17031, detail 11)."""
    # A stream of its own: the seed itself gives the numbers that a new model's embeddings start with.
    digest = hashlib.sha256(f"{HEAD}/{seed}".encode()).digest()
    draw = torch.Generator().manual_seed(int.from_bytes(digest[:7], "big"))
    weight = torch.randn(replaced.out_features, replaced.in_features, generator=draw)
    head = nn.Linear(replaced.in_features, replaced.out_features, bias=False, device="meta")
    head.weight = nn.Parameter((weight / (replaced.in_features + 1) ** 0.5).to(replaced.weight.device, dtype))
    return head


def use_pooled_head(model: PreTrainedModel, seed: int) -> None:
    """Give a sequence classifier a new pooled head, unless it has one."""
    if not is_pooled(model.config):
        widen_head(model)
        model.score = new_score_head(model.score, model.score.weight.dtype, seed)


def with_scaled_head(weights: dict[str, Tensor], model: nn.Module, factor: float) -> dict[str, Tensor]:
    """Return the weights of a sequence classifier (plain or PEFT-wrapped) with its scores multiplied by `factor`."""
    heads = {id(weight) for weight in plain_model(model).score.parameters() if weight.requires_grad}
    (name,) = (name for name, weight in model.named_parameters() if id(weight) in heads)
    return weights | {name: (factor * weights[name].double()).to(weights[name].dtype)}


def zero_score_head(model: nn.Module) -> None:
    """Set the head of a sequence classifier (plain or PEFT-wrapped) to zeros: all scores are equal until it learns.

    For critics. A random head on a real model's hidden states (their norm is 45, a new model's is 1) varies more from
    token to token than rewards do, and a reward model's head is only trained at the end of a text. The policy would
    learn from that noise.
    """
    for head in wrapped_copies(plain_model(model).score):
        assert isinstance(head, nn.Linear)
        # A new parameter, since one that was loaded sharded has no values to set. The engine shards this one.
        zeros = torch.zeros(head.out_features, head.in_features, dtype=head.weight.dtype, device=head.weight.device)
        head.weight = nn.Parameter(zeros, requires_grad=head.weight.requires_grad)


# --- scores


def enable_scores(model: nn.Module) -> None:
    """Have a sequence classifier (plain or PEFT-wrapped) give scores, see `_scores`."""
    for head in wrapped_copies(plain_model(model).score):
        # Not isinstance: quantised and adapted layers derive from Linear and compute something else.
        assert type(head).forward is nn.Linear.forward, f"the head is a {type(head).__name__}"
        head.forward = MethodType(_head_forward, head)
    model.forward = MethodType(_scores, model)


def _scores(
    self: nn.Module,
    last: Tensor,
    rows: Tensor | None = None,
    sequence_group: SequenceGroup | None = None,
    head_inputs: bool = False,
    response_lengths: Tensor | int = 1,
    **inputs: Any,
) -> Tensor:
    """(N, C) in fp32, or with `head_inputs` the hidden states (N, H) that the head reads. inputs: of the backbone."""
    base = plain_model(self)
    router = router_arguments(base)
    rows = torch.arange(len(last), device=last.device) if rows is None else rows
    features = None
    is_last = torch.zeros_like(inputs["input_ids"], dtype=torch.bool)
    is_last[rows, last] = is_last.new_ones(())  # a Python value would be copied from the host
    own_frequencies = long_rope.by_document(base, inputs.get("position_ids"), is_last, predicts=False)
    with taking_images(self, inputs) as with_images, own_frequencies:
        columns = own_columns(sequence_group, with_documents(self, with_images))
        if is_pooled(base.config):
            positions = torch.arange(inputs["input_ids"].shape[1], device=last.device)
            spans = (positions <= last[:, None]) & (positions > (last - response_lengths)[:, None])
            output, features = pooled_features(base, columns, spans, rows, **router)
        else:
            output = base.base_model(**columns.inputs, **router, use_cache=False)
    hidden = output.last_hidden_state
    if router:
        record_router_loss(base, output, inputs.get("position_ids"), is_last, columns)
    # By the head module's own call, so that hooks which gather its weights (ZeRO-3) and PEFT's trained copy work.
    scores = columns.at(base.score, hidden, rows, last) if features is None else columns.sum(base.score(features))
    if head_inputs:  # the head has run all the same, since ZeRO-3 expects one order of modules
        return columns.at(Tensor.float, hidden, rows, last) if features is None else columns.sum(features)
    scale = score_scale(base.config)
    return scores if scale == ScoreScale() else scores * scale.factor + scale.shift


def _head_forward(self: nn.Linear, hidden: Tensor) -> Tensor:
    """In fp32, since bf16 would make ties of scores that are close."""
    return F.linear(hidden.float(), self.weight.float())


def reads_last_token(model: PreTrainedModel) -> bool:
    """Whether the model is a backbone, a linear head `score`, and the head's value at the last token."""
    head, backbone = getattr(model, HEAD, None), model.base_model
    if not isinstance(head, nn.Linear) or head.bias is not None or backbone is model or model.config.is_encoder_decoder:
        return False
    hidden, values = torch.arange(12.0).view(1, 3, 4), torch.arange(3.0 * model.config.num_labels).view(1, 3, -1)
    found = probe_head(model, backbone, head, hidden, values)
    return found is not None and torch.equal(found[0], hidden) and torch.equal(found[1].flatten(), values[0, -1])


def _check_reads_last_token(model: PreTrainedModel, path: Path | str) -> None:
    if not reads_last_token(model):
        raise ModelError(
            f"model.path: {path} as a {type(model).__name__} does not read a score from the last token with a linear"
            f" head `{HEAD}`; allowed: decoders such as Llama, Qwen3, Mistral, GPT-2, GPT-NeoX, OPT"
        )
