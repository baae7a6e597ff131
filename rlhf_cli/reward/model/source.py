"""Rewards from a sequence classifier: a reward model of `rlhf rm`, or any other that transformers can load.

Shapes: N texts of a batch, T positions, C scores of each (1, or one per label).
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from functools import cache, cached_property, partial
from itertools import groupby
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
import transformers
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import PreTrainedModel

from rlhf_cli.distributed.ranks import out_of_memory
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models import long_rope
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.classes import AUTO_CLASSIFIER, remote_class
from rlhf_cli.models.heads.reward_head import (
    enable_scores,
    load_classifier_weights,
    load_reward_model,
    score_scale,
    set_score_scale,
)
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.models.layout.row_layout import enable_layouts, why_no_layout
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.load import grow_embeddings, resolve_dtype
from rlhf_cli.models.lora import load_adapter
from rlhf_cli.models.vision.inputs import enable_images, has_bidirectional_images
from rlhf_cli.models.vision.probe import check_untested_model
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import ReadModelConfig, RewardSourceConfig
from rlhf_cli.reward.model.flat_row import FlatRow, flat_row
from rlhf_cli.reward.model.info import RewardModelInfo, inspect_model, source_errors
from rlhf_cli.reward.model.inputs import Inputs
from rlhf_cli.reward.model.passes import ROW_TOKENS, Group, pass_budget, plan_passes
from rlhf_cli.reward.model.reader import ModelReader
from rlhf_cli.reward.source import Progress, RunContext, ScoredText, Stats, describe_text
from rlhf_cli.store.artifacts import OWN_CLASS

MEASURES = ("log_prob", "probability", "margin", "logit")


# load_classifier, or another function for callers that share the weights or keep them elsewhere between uses.
LoadModel = Callable[[RewardSourceConfig, RewardModelInfo, torch.device], Any]
Gather = Callable[[Callable[[], int]], list[int]]  # runs a function on all ranks, which share its results or errors


def load_classifier(config: RewardSourceConfig, info: RewardModelInfo, device: torch.device) -> Any:
    """The sequence classifier on the device, with its adapter if it is one."""
    found, dtype = info.found, resolve_dtype(config.dtype, device)
    path, revision = found.weights(config.revision)
    settings = ReadModelConfig(
        path=path, revision=revision, dtype=config.dtype, trust_remote_code=config.trust_remote_code
    )
    if found.base is None:
        try:
            model, _ = load_classifier_weights(info.architecture, settings, found.path, dtype, device)
        except ModelError as error:
            if hasattr(transformers, info.architecture.architectures[0]) or out_of_memory(error):
                raise
            raise ModelError(f"{error}. {OWN_CLASS}") from error
        if getattr(model.config.get_text_config(), "vocab_size", sys.maxsize) < len(info.tokenizer):
            grow_embeddings(model, len(info.tokenizer))  # a policy has a row for every token, and may sample it
        return model
    base = load_reward_model(settings, found.base, dtype, info.labels or None, 0, device, len(info.tokenizer))
    try:
        return load_adapter(base, found.path)
    except ModelError as error:
        raise ModelError(f"{error} ({found.base})") from error


def open_model(config: RewardSourceConfig, name: str, key: str, context: RunContext) -> ModelSource | RewardModelInfo:
    """Load a reward model. Without a device, it is only found and checked."""
    info = inspect_model(config, key, context.normalizes_models)
    if context.device is None:
        return info
    with source_errors(key):
        model = (context.load_model or load_classifier)(config, info, context.device)
        return ModelSource(config, name, info, model, context.device, context.batch_size)


class ModelSource:
    """A loaded reward model.

    Attributes:
        row_tokens: The memory of a pass is that of `batch_size` inputs of this length. Longer ones get smaller batches.
        may_share: A pass may be one row without padding that holds each prompt once, if the model passes the probe.
    """

    def __init__(
        self,
        config: RewardSourceConfig,
        name: str,
        info: RewardModelInfo,
        model: Any,
        device: torch.device,
        batch_size: int,
    ):
        """model: a sequence classifier, plain or with an adapter. Raises ModelError for a tokenizer without an end."""
        self.name, self.description, self.config, self.info = name, info.description, config, info
        self.model = model.eval()
        self.device = device
        plain = plain_model(model)
        self.stats = Stats()
        self.reader = ModelReader(config, name, info, plain)
        self.row_tokens = ROW_TOKENS
        multi_label = plain.config.problem_type == "multi_label_classification"
        self.measure = partial(measured, measure=config.measure, multi_label=multi_label)
        self.reads_last_token = self.reader.encoder is not None
        self._takes_images = False
        self.pad_id: int | None  # None: each text is a batch of its own
        if self.reads_last_token:
            enable_scores(model)
            set_score_scale(plain.config, score_scale(info.architecture))  # an adapter's head may have a bias
            self.pad_id = info.tokenizer.eos_token_id
        else:
            # A model's own code may expect its padding on the left, or none.
            has_own_code = config.trust_remote_code and remote_class(info.architecture, AUTO_CLASSIFIER)
            self.pad_id = None if has_own_code else _set_pad_id(plain, info.tokenizer)
        # Only the forward pass of `enable_scores` gives each input its own LongRoPE frequencies.
        has_long_rope = long_rope.depends_on_length(plain)
        mixes_inputs = has_long_rope and (not self.reads_last_token or long_rope.depends_on_batch(plain))
        self.batch_size = 1 if self.pad_id is None or mixes_inputs else batch_size
        self.may_share = self.reads_last_token and why_no_layout(model) is None and not has_long_rope
        if self.may_share and batch_size > 1:
            enable_layouts(model)  # not only at the probe, since it can change the rounding of padded rows

    def expect_images(self) -> None:
        """Let the model read images, unless it is set to get none. Raises ModelError if it cannot."""
        self.reader.expect_images()
        if self.reader.has_images and not self._takes_images:
            with source_errors(self.info.key):
                enable_images(self.model, self.info.processor)
            self._takes_images = True

    @torch.no_grad()
    def score(self, texts: Sequence[ScoredText], progress: Progress, gather: Gather | None = None) -> list[float]:
        """Return NaN for a response that the model cannot read in full, unless the source sets `max_length`.

        The score of a text depends on the others only by rounding. With `gather`, all ranks must call it.
        """
        read = cache(partial(self._read, texts))  # first called within `gather`, since it may fail on one rank
        min_passes = max(gather(lambda: len(self._plan(*read())))) if gather else 1
        inputs, shared = read()
        scores = [0.0] * len(texts)
        for groups in self._plan(inputs, shared, min_passes):
            rows = [row for group in groups for row in group]
            flat = flat_row(inputs, groups, self._image_token(inputs)) if shared else None
            logits = self._logits(inputs, rows, flat).float()
            label = self.info.label
            values = logits[:, 0] if label is None else self.measure(logits, label)
            for row, value in zip(rows, values.tolist(), strict=True):
                if not math.isfinite(value):
                    raise RunFailed(
                        f"reward source {self.name!r} gave a non-finite score for"
                        f" {describe_text(texts[row], row)}; use dtype: fp32, or check the model"
                    )
                scores[row] = value
            progress(len(rows))
        for row in inputs.refused:
            scores[row] = math.nan
        mean, std = self.info.moments or (0.0, 1.0)
        return [(score - mean) / std for score in scores]

    def truncates(self, text: ScoredText) -> bool:
        """Whether the model would not read all of this text."""
        return self.reader.inputs([text]).truncated > 0

    def _read(self, texts: Sequence[ScoredText]) -> tuple[Inputs, list[Group]]:
        """Return the inputs, and their groups if prompts can be shared."""
        inputs = self.reader.inputs(texts)
        if inputs.images:
            self.expect_images()
        if inputs.token_ids:
            self.stats.observe("truncated_fraction", inputs.truncated, len(inputs.token_ids))
        check_untested_model(self.model)
        runs = groupby(range(len(texts)), lambda i: (texts[i].prompt, inputs.images.get(i)))
        return inputs, [list(run) for _, run in runs] if self._shares(inputs) else []

    def _plan(self, inputs: Inputs, shared: list[Group], min_passes: int = 1) -> list[list[Group]]:
        budget = pass_budget(inputs, self.batch_size, self.row_tokens, self.device.type == "cpu")
        return plan_passes(inputs, budget, shared, self._image_token(inputs), min_passes)

    def _image_token(self, inputs: Inputs) -> int | None:
        return self.info.processor.token_id if inputs.images else None

    def _shares(self, inputs: Inputs) -> bool:
        if not (self.may_share and fast_paths.are_on) or min(self.batch_size, len(inputs.token_ids)) < 2:
            return False
        return not (inputs.images and has_bidirectional_images(self.model)) and self._passes_probe

    @cached_property
    def _passes_probe(self) -> bool:
        """Each rank probes on its own: a sharded model allows any number of calls (distributed/frozen.py)."""
        return why_not_shared(self.model, self.model, self.device) is None

    def _logits(self, inputs: Inputs, rows: Sequence[int], flat: FlatRow | None) -> Tensor:
        """(N, C) of a batch, in its flat row or else padded on the right."""
        as_tensor = partial(torch.tensor, device=self.device)
        options: dict[str, Any] = {}
        if inputs.response_lengths:
            options["response_lengths"] = as_tensor([inputs.response_lengths[row] for row in rows])
        if flat is not None:
            last = as_tensor([flat.last[row] for row in rows])
            options |= {"last": last, "rows": torch.zeros_like(last), "images": tuple(flat.images)}
            options |= PrefixLayout(flat.groups, self.device).model_inputs(self.device)
            return self._scores(self._padded([flat.token_ids]), self._padded([flat.positions]), **options)
        input_ids = self._padded([inputs.token_ids[row] for row in rows], self.pad_id or 0)
        lengths = torch.tensor([len(inputs.token_ids[row]) for row in rows], device=self.device)
        positions = torch.arange(input_ids.shape[1], device=self.device).expand_as(input_ids)
        if self.reads_last_token:  # no mask: causal attention never looks at the padding behind
            images = tuple(image for row in rows for image in inputs.images.get(row, ()))
            return self._scores(input_ids, positions, last=lengths - 1, images=images, **options)
        types = {"token_type_ids": self._padded([inputs.type_ids[row] for row in rows])} if inputs.type_ids else {}
        mask = (positions < lengths[:, None]).long()
        logits = getattr(self.model(input_ids=input_ids, attention_mask=mask, **types), "logits", None)
        shape = (len(rows), max(1, len(self.info.labels)))
        if not isinstance(logits, Tensor) or logits.numel() != math.prod(shape):
            found = f"logits of shape {tuple(logits.shape)}" if isinstance(logits, Tensor) else "no logits"
            raise ModelError(f"{self.info.key}: {self.config.path} returns {found} instead of {shape}. {OWN_CLASS}")
        return logits.reshape(shape)

    def _padded(self, lines: Sequence[list[int]], value: int = 0) -> Tensor:
        """(N, T) on the device. NumPy reads a list several times as fast as torch."""
        tensors = [torch.from_numpy(np.array(line, np.int64)) for line in lines]
        return pad_sequence(tensors, batch_first=True, padding_value=value).to(self.device)

    def _scores(self, input_ids: Tensor, position_ids: Tensor, **options: Any) -> Tensor:
        scores: Tensor = self.model(input_ids=input_ids, position_ids=position_ids, **options)
        return scores


def measured(logits: Tensor, label: int, measure: str, *, multi_label: bool = False) -> Tensor:
    """The reward that a label gives: (N, C) logits -> (N,) float32 (float64 of float64).

    log_prob, probability: over all labels (softmax), or of this label alone (sigmoid) when a text may have several
    (multi_label). margin: its logit minus the best other one. logit: its output as it is.
    """
    logits = logits if logits.dtype == torch.float64 else logits.float()
    if measure == "logit":
        return logits[:, label]
    if measure == "margin":
        others = logits.clone()
        others[:, label] = -torch.inf
        return logits[:, label] - others.max(-1).values
    log_prob = F.logsigmoid(logits[:, label]) if multi_label else F.log_softmax(logits, -1)[:, label]
    return log_prob if measure == "log_prob" else log_prob.exp()


def _set_pad_id(model: PreTrainedModel, tokenizer: Any) -> int | None:
    """Tell a model that pools by itself what it is padded with. None when it cannot be padded: the pooling looks for
    padding, and would take the end of a text for it."""
    if tokenizer.pad_token_id in (None, tokenizer.eos_token_id):
        return None
    for part in (model.config, model.config.get_text_config()):
        part.pad_token_id = tokenizer.pad_token_id
    return int(tokenizer.pad_token_id)
