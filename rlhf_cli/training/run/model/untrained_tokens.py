"""Find special tokens that a frozen head cannot tell from other tokens, and train just their rows.

Many base models reserve their chat tokens without training them, so that N tokens have nearly the same row. No hidden
state then gives one of them a probability above 1/N, and a model that is tuned with a frozen head never ends its turn.

A token counts as untrained if its row in the head is close to another row, to zero or to the mean row.

Shapes: V vocabulary, H width.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.distributed.engine import gathered
from rlhf_cli.distributed.ranks import broadcast_object, from_main
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import head, plain_model
from rlhf_cli.models.lora.rows import can_add_rows, declare_rows
from rlhf_cli.models.token_rows import ROWS, can_replace_rows, replace_rows, replaced_ids
from rlhf_cli.options.schema import RlConfig, SupervisedConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.session import Run

# Rows are alike if their distance is below this fraction of the average distance of a row from the mean row. The row
# nearest to <|im_end|> is at 0.02 in SmolLM2-135M and at 0.2 in its Instruct version; for ordinary tokens, at 0.85.
ALIKE = 0.1
ROWS_PER_CHUNK = 4096
TOKENS_PER_CHUNK = 1 << 24
MOST_NAMED = 12


def untrained_rows(weight: Tensor, ids: Sequence[int]) -> list[int]:
    """Those of `ids` whose row in weight (V, H) is nearly another row, zero, or the mean row, as new tokens' are."""
    if not ids:
        return []
    chunks = weight.detach().split(ROWS_PER_CHUNK)
    mean = torch.stack([chunk.double().sum(0) for chunk in chunks]).sum(0) / len(weight)
    spread = torch.cat([(chunk.double() - mean).norm(dim=1) for chunk in chunks]).mean()
    index = torch.tensor(ids, device=weight.device)
    rows = weight.detach()[index].double()
    nearest = torch.minimum(rows.norm(dim=1), (rows - mean).norm(dim=1))
    for number, chunk in enumerate(chunks):
        others = number * ROWS_PER_CHUNK + torch.arange(len(chunk), device=weight.device)
        distances = torch.cdist(rows, chunk.double()).masked_fill(index[:, None] == others, torch.inf)
        nearest = torch.minimum(nearest, distances.amin(1))
    return index[nearest <= ALIKE * spread].tolist()


def special_tokens_in(rows: TokenRows | ComparisonRows, tokenizer: Any) -> tuple[list[int], list[int]]:
    """The ids of the added and special tokens that the data trains on, and of those that it has only as context."""
    is_special = np.zeros(len(tokenizer), np.bool_)
    is_special[[*tokenizer.get_added_vocab().values(), *tokenizer.all_special_ids]] = True
    targets: set[int] = set()
    seen: set[int] = set()
    for start in range(0, len(rows.input_ids), TOKENS_PER_CHUNK):
        ids = np.asarray(rows.input_ids[start : start + TOKENS_PER_CHUNK])
        special = is_special[ids]
        seen.update(np.unique(ids[special]).tolist())
        targets.update(np.unique(ids[special & rows.trained[start : start + TOKENS_PER_CHUNK]]).tolist())
    return sorted(targets), sorted(seen - targets)


def train_new_tokens(model: nn.Module, tokens: list[str], tokenizer: Any) -> None:
    """Add the rows of the run's new tokens to its adapter, unless that has copies of the layers. All ranks call it."""
    if not _is_frozen(head(model)):
        return
    ids = sorted(set(tokenizer.convert_tokens_to_ids(tokens)))
    for group in _group_by_weight([plain_model(model).get_input_embeddings(), head(model)]):
        _add_rows(group, ids)
    declare_rows(model)


def train_untrained_tokens(
    model: nn.Module,
    config: SupervisedConfig,
    rows: TokenRows | ComparisonRows | None,
    tokenizer: Any,
    run: Run,
    resumes: bool,
) -> None:
    """Make the rows of the data's untrained tokens trainable if the head is frozen. All ranks call it.

    Args:
        model: The result of `make_trainable`.
        config: The stage's config.
        rows: The training data; None if only the recorded tokens count.
        tokenizer: Its tokenizer.
        run: Its manifest records the tokens.
        resumes: Whether a checkpoint will be loaded. It has the rows of the recorded tokens, so these are used.
    """
    if not _is_frozen(head(model)):
        return
    ends = (plain_model(model).get_input_embeddings(), head(model))
    layers = [layer for layer in ends if _is_frozen(layer)]
    ids = from_main(lambda: _recorded_ids(run)) if resumes else None
    if ids is None:
        if rows is None:
            return
        ids = _find_untrained(layers, rows, tokenizer)
    if ids and (remedy := _remedy_if_untrainable(model, layers, config)):
        _report(ids, tokenizer, remedy, rejects=config.model.untrained_tokens == "train" and not resumes)
        ids = []
    if ids:
        for group in _group_by_weight(layers):
            _add_rows(group, ids)
        if config.lora.enabled:
            declare_rows(model)
        where = "embeddings and head" if len(layers) == 2 else "head"
        run.say(
            f"untrained tokens: the model cannot tell {_names(ids, tokenizer)} from other tokens, so their rows in the"
            f" {where} are trained too (model.untrained_tokens)"
        )
    run.update_manifest(token_rows=[{"id": i, "token": tokenizer.convert_ids_to_tokens(i)} for i in ids])


def _find_untrained(layers: list[Any], rows: TokenRows | ComparisonRows, tokenizer: Any) -> list[int]:
    """Return the data's untrained tokens. Context tokens count only if a target is untrained. All ranks call it.

    Args:
        layers: The frozen head, preceded by the embeddings if they are frozen too.
    """
    targets, context = from_main(lambda: special_tokens_in(rows, tokenizer))
    ids = _untrained_in(layers[-1], targets)
    has_frozen_embeddings = len(layers) == 2
    if ids and has_frozen_embeddings:
        return sorted(ids + _untrained_in(layers[0], context))
    return ids


def _remedy_if_untrainable(model: nn.Module, layers: list[Any], config: SupervisedConfig) -> str | None:
    """Return advice for the user if this run cannot train single rows of these layers; None if it can."""
    is_possible = can_add_rows(model, layers) if config.lora.enabled else all(map(can_replace_rows, layers))
    if not is_possible:
        return f"Train the head: {_head_option(model, config)}"
    if config.model.untrained_tokens == "warn":
        return "Set model.untrained_tokens=train"
    return None


def _group_by_weight(layers: list[Any]) -> list[list[Any]]:
    """Put tied embeddings and head into one group, and any other layer into its own."""
    is_tied = len(layers) == 2 and layers[0].weight is layers[1].weight
    return [layers] if is_tied else [[layer] for layer in layers]


def check_untrained_tokens(
    model: nn.Module, config: RlConfig, bundle: TokenizerBundle, end_ids: Sequence[int] = (), resumes: bool = False
) -> None:
    """Warn if an RL policy's frozen head cannot tell apart the tokens that structure a response. All ranks call it.

    Their rows are not trained: the policy would rarely sample them, and the KL term would hold it to the reference.

    Args:
        end_ids: End tokens that count as one outcome, so that the policy needs only one of them.
        resumes: The run has trained already, so it is not rejected.

    Raises:
        ModelError: It can generate no token that ends a response.
    """
    if not _is_frozen(head(model)):
        return
    ids = _untrained_in(head(model), [*_response_marks(config, bundle), *end_ids])
    if not set(end_ids) <= set(ids):
        ids = [token for token in ids if token not in end_ids]
    if ids:
        rejects = config.model.untrained_tokens == "train" and not (resumes or _can_end(model, config, bundle))
        _report(ids, bundle.tokenizer, "Run `rlhf sft` first, which trains their rows", rejects)


def _can_end(model: nn.Module, config: RlConfig, bundle: TokenizerBundle) -> bool:
    """Whether a response can end as intended: at a trained token, a stop string or a sampled length."""
    added = bundle.tokenizer.get_added_vocab()
    stops = [*config.generation.stop, *_stops(bundle)]
    if config.generation.length_sampler or any(text not in added for text in stops):
        return True
    declared = plain_model(model).generation_config.eos_token_id
    ends = {bundle.tokenizer.eos_token_id, *(declared if isinstance(declared, list) else [declared])}
    ends |= {added[text] for text in stops}
    known = {token for token in ends if token is not None and 0 <= token < len(bundle.tokenizer)}
    return bool(known - set(_untrained_in(head(model), known)))


def _stops(bundle: TokenizerBundle) -> list[str]:
    stop = bundle.template.stop
    return [stop] if isinstance(stop, str) else list(stop or ())


def describe_check(config: SupervisedConfig, rows: TokenRows | ComparisonRows, tokenizer: Any) -> list[tuple[str, str]]:
    """The dry run's line, which cannot know the result without the weights."""
    may_be_frozen = config.lora.enabled or config.model.trainable.mode in ("last_layers", "patterns")
    if config.HAS_SCORE_HEAD or not may_be_frozen:
        return []
    targets, _ = special_tokens_in(rows, tokenizer)
    action = "trains their rows too" if config.model.untrained_tokens == "train" else "warns"
    line = f"if the head is frozen and cannot tell {_names(targets, tokenizer)} from other tokens, the run {action}"
    return [("untrained tokens", f"{line}; not known until the weights are loaded")] if targets else []


def _is_frozen(layer: nn.Module | None) -> bool:
    """Whether nothing trains the layer's matrix, apart from replaced rows."""
    if layer is None:
        return False
    return not any(p.requires_grad for name, p in layer.named_parameters() if name not in (ROWS, "bias"))


def _recorded_ids(run: Run) -> list[int] | None:
    recorded = read_manifest(run.run_dir).get("token_rows")
    return None if recorded is None else [token["id"] for token in recorded]


def _untrained_in(layer: Any, ids: Iterable[int]) -> list[int]:
    """Rank 0's `untrained_rows` of a layer, without those that a continued adapter already trains."""
    candidates = sorted(set(ids) - set(replaced_ids(layer)))
    with gathered([layer.weight]):
        return from_main(lambda: untrained_rows(layer.weight, candidates))


def _add_rows(layers: list[Any], ids: list[int]) -> None:
    """Replace these rows by trainable copies, in addition to those of a continued adapter."""
    layer = layers[0]
    earlier = replaced_ids(layer)
    new = [token for token in ids if token not in earlier]
    with gathered([layer.weight]):
        values = broadcast_object(layer.weight.detach()[new].cpu())  # only rank 0 has all of a grown matrix
    if earlier:
        values = torch.cat([layer.get_parameter(ROWS).detach().cpu(), values])
    replace_rows(layers, earlier + new, values)


def _response_marks(config: RlConfig, bundle: TokenizerBundle) -> list[int]:
    """The tokens that end a turn, and the template's tokens for reasoning and, with tools, for calls."""
    template = bundle.template
    kinds = ("think", "tool_call") if config.environment.is_enabled else ("think",)
    added = bundle.tokenizer.get_added_vocab()
    marks = [text for text in added if text in (template.jinja or "") and any(kind in text.lower() for kind in kinds)]
    ends = [added[text] for text in _stops(bundle) if text in added] or [bundle.tokenizer.eos_token_id]
    return ends + [added[text] for text in marks]


def _head_option(model: nn.Module, config: SupervisedConfig) -> str:
    name = next(name for name, module in plain_model(model).named_modules() if module is head(model))
    if config.lora.enabled:
        return f"list {name} in lora.target_modules of a new adapter, or set lora.enabled=false"
    return f"list {name} in model.trainable.patterns, or set model.trainable.mode=all"


def _report(ids: Sequence[int], tokenizer: Any, remedy: str, rejects: bool) -> None:
    problem = f"the model cannot tell {_names(ids, tokenizer)} from other tokens and its head is frozen"
    message = f"{problem}, so it cannot learn to generate them. {remedy}"
    if rejects:
        raise ModelError(f"{message}. To train it as it is, set model.untrained_tokens=warn")
    notify("untrained_tokens", message)


def _names(ids: Sequence[int], tokenizer: Any) -> str:
    names = ", ".join(tokenizer.convert_ids_to_tokens(list(ids[:MOST_NAMED])))
    return names if len(ids) <= MOST_NAMED else f"{names} and {len(ids) - MOST_NAMED} more"
