"""Check at the start of a run that a model computes the same with a layout of its rows as without.

A model qualifies by what it does, not by its name: its architecture must allow the layout
(models/layout/row_layout.py), and on a small batch its hidden states must be those of plain padded rows.
A probe calls the model equally often on every rank; training/run/model/attention.py decides by its result.

Shapes: N probed tokens, H width.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from rlhf_cli.common.notices import notify
from rlhf_cli.data.batches import IGNORED
from rlhf_cli.models import architecture, long_rope, router
from rlhf_cli.models.layout.documents import Documents
from rlhf_cli.models.layout.recurrent import num_attention_layers
from rlhf_cli.models.layout.row_layout import RowLayout, enable_layouts, sliding_windows, why_no_layout
from rlhf_cli.models.layout.sequence_shard import SequenceGroup, Shard
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.vision.inputs import has_bidirectional_images, vision_of

# A prefix's length and the lengths of its suffixes. Attention treats short and long prefixes differently.
SHARED_GROUPS = ((1, (4, 3)), (4, (2, 3, 2)))
# Two packed documents of an odd total length. The longer one spans the border between any two ranks.
SPLIT_GROUPS = ((2, (2,)), (6, (11,)))
SPLIT_LENGTH = 17  # of the longer one
PACKED_SHAPE = (4, 3)  # documents and their length: so short that a neighbor would change each of their tokens
# The largest accepted error, relative to the effect that other prefixes have on the same suffixes.
TOLERANCE = 1e-3
LOW_PRECISION_TOLERANCE = 0.1

Call = Callable[..., Any]  # a model after enable_loss or enable_scores, or Engine.forward of one
Groups = Sequence[tuple[int, Sequence[int]]]


class Row(NamedTuple):
    """Model inputs. `is_probed` marks the tokens of suffixes."""

    input_ids: Tensor
    position_ids: Tensor
    is_probed: Tensor


def why_not_shared(model: nn.Module, call: Call, device: torch.device) -> str | None:
    """Why sharing prompts would change a model's results; None if it does not, and the model is then ready for it."""
    if (reason := why_no_layout(model)) is not None:
        return reason
    if long_rope.depends_on_length(model):
        return "has LongRoPE, so the states of a prompt depend on the length of its response"
    if router.has_router_loss(model):
        return "has a router loss, which is computed per sequence"
    if vision_of(model) is not None and has_bidirectional_images(model):
        return "lets the tokens of an image attend in both directions"
    probe = _Probe(model, call, device, SHARED_GROUPS)
    row = probe.flat_row()
    layout = PrefixLayout(SHARED_GROUPS, device)
    hidden = probe.hidden_states(row.input_ids, row.position_ids, layout.model_inputs(device))
    reason = probe.verdict(layout, hidden[row.is_probed], "with a shared prompt")
    if probe.differs:
        name = type(architecture.plain_model(model)).__name__
        notify("slow_path", f"{name} {reason}, so it reads padded rows")
    return reason


def why_not_by_document(model: nn.Module, call: Call, device: torch.device) -> str | None:
    """Why the layout `Documents` would change the results of a model that `why_no_layout` accepts; None if not."""
    probe = _Probe(model, call, device, SPLIT_GROUPS)
    row = probe.flat_row()
    layout = Documents(row.position_ids)
    hidden = probe.hidden_states(row.input_ids, row.position_ids, layout.model_inputs(device))
    return probe.verdict(layout, hidden[row.is_probed], "when each document attends to itself")


def why_documents_mix(model: nn.Module, call: Call, device: torch.device) -> str | None:
    """Why the documents of a packed row affect each other with the model's present layout; None if they do not.

    The probe reverses their order. Both passes have the same shapes and tokens, so they also round alike.
    """
    documents = torch.from_numpy(np.random.default_rng(0).integers(*_ordinary_ids(model), PACKED_SHAPE)).to(device)
    position_ids = torch.arange(documents.numel(), device=device)[None] % documents.shape[1]

    def hidden_states(input_ids: Tensor) -> Tensor:
        inputs = {"input_ids": input_ids.view(1, -1), "position_ids": position_ids}
        return decoder_output(model, call, inputs)[0].unflatten(0, PACKED_SHAPE)

    expected = hidden_states(documents)
    found = hidden_states(documents.flip(0)).flip(0)
    contrast = hidden_states(torch.cat([documents[:, :1].roll(1, 0), documents[:, 1:]], 1))
    # The median token, since rounding can send a few to other experts.
    error = (found.float() - expected).abs().mean(-1).median()
    effect = (contrast.float() - expected)[:, 1:].abs().mean()
    if error > _tolerance(found) * effect:
        return "computes other hidden states for a row when its neighbors change"
    return None


def why_shards_differ(model: nn.Module, call: Call, device: torch.device, group: SequenceGroup) -> str | None:
    """Why splitting rows over a group would change the results of a model that `why_not_split` accepts; None if not."""
    probe = _Probe(model, call, device, SPLIT_GROUPS)
    row = probe.flat_row()
    shard = Shard(group, {"input_ids": row.input_ids, "position_ids": row.position_ids})
    inputs = dict(shard.inputs)
    hidden = probe.hidden_states(inputs.pop("input_ids"), inputs.pop("position_ids"), inputs)
    return probe.verdict(shard, shard.join(hidden)[row.is_probed], "when its rows are split")


def _tolerance(hidden: Tensor) -> float:
    return TOLERANCE if hidden.dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE


def _ordinary_ids(model: nn.Module) -> tuple[int, int]:
    """A range of ids. Special tokens, such as image placeholders, are usually at the ends of the vocabulary."""
    low = architecture.vocab_size(model) // 4
    return low, architecture.vocab_size(model) - low


@torch.no_grad()
def decoder_output(model: nn.Module, call: Call, inputs: dict[str, Any]) -> Tensor:
    """The hidden states (B, T, H). The model's own output would not do: a new critic returns zero for everything."""
    found: list[Tensor] = []

    def record(module: nn.Module, inputs: Any, output: Any) -> None:
        found.append(output.last_hidden_state)

    inputs = inputs | {"sequence_group": None}
    if architecture.head(model) is None:
        inputs["last"] = torch.zeros_like(inputs["input_ids"][:, 0])
    else:
        inputs["targets"] = torch.full_like(inputs["input_ids"], IGNORED)
    was_training = model.training
    model.eval()
    with architecture.decoder(model).register_forward_hook(record):
        call(**inputs)
    model.train(was_training)
    return found[0]


class _Probe:
    """Random prefixes and suffixes, and a model that is called equally often on every rank."""

    def __init__(self, model: nn.Module, call: Call, device: torch.device, groups: Groups):
        self.model = model
        self.call = call
        self.device = device
        self.groups = groups
        self.differs = False  # `verdict` compared the hidden states, and rejected them
        enable_layouts(model)

    def flat_row(self) -> Row:
        """One row in which each prefix is followed by its suffixes."""
        parts = []
        for prefix, suffixes in self._tokens(prefix_seed=0):
            parts.append((prefix, np.arange(len(prefix)), np.zeros(len(prefix), bool)))
            parts += [(ids, len(prefix) + np.arange(len(ids)), np.ones(len(ids), bool)) for ids in suffixes]
        return Row(*(torch.from_numpy(np.concatenate(part))[None].to(self.device) for part in zip(*parts, strict=True)))

    def verdict(self, layout: RowLayout, found: Tensor, how: str) -> str | None:
        """What is wrong after a call with `layout`, which gave the hidden states `found` (N, H)."""
        if layout.num_calls < num_attention_layers(self.model):
            return "has layers that bypass transformers' attention interface"
        if layout.ignored:
            return f"passes {', '.join(sorted(layout.ignored))} to its attention"
        # Most windows are longer than the probe's row.
        differing = layout.windows ^ sliding_windows(self.model)
        if any(window < architecture.context_length(self.model) for window in differing):
            return "does not pass its sliding window to its attention"
        expected = self._of_padded_rows(prefix_seed=0)
        contrast = self._of_padded_rows(prefix_seed=1)
        error = (found.float() - expected.float()).abs().mean().item()
        effect = (contrast.float() - expected.float()).abs().mean().item()
        self.differs = not error < _tolerance(found) * effect
        return f"computes other hidden states {how}" if self.differs else None

    def hidden_states(self, input_ids: Tensor, position_ids: Tensor, more: dict[str, Any]) -> Tensor:
        return decoder_output(self.model, self.call, more | {"input_ids": input_ids, "position_ids": position_ids})

    def _of_padded_rows(self, prefix_seed: int) -> Tensor:
        """(N, H) with one sequence in each row."""
        pairs = [(prefix, suffix) for prefix, suffixes in self._tokens(prefix_seed) for suffix in suffixes]
        width = max(len(prefix) + len(suffix) for prefix, suffix in pairs)
        input_ids = np.zeros((len(pairs), width), np.int64)
        is_probed = np.zeros(input_ids.shape, bool)
        for line, (prefix, suffix) in enumerate(pairs):
            end = len(prefix) + len(suffix)
            input_ids[line, :end] = np.concatenate([prefix, suffix])
            is_probed[line, len(prefix) : end] = True
        position_ids = np.tile(np.arange(width), (len(pairs), 1))
        row = Row(*(torch.from_numpy(array).to(self.device) for array in (input_ids, position_ids, is_probed)))
        return self.hidden_states(row.input_ids, row.position_ids, {})[row.is_probed]

    def _tokens(self, prefix_seed: int) -> list[tuple[np.ndarray, list[np.ndarray]]]:
        """The prefix and the suffixes of each group. The seed changes only the prefixes."""
        prefixes = np.random.default_rng([prefix_seed, 1])
        suffixes = np.random.default_rng(0)
        low, high = _ordinary_ids(self.model)
        return [
            (prefixes.integers(low, high, prefix), [suffixes.integers(low, high, length) for length in lengths])
            for prefix, lengths in self.groups
        ]
