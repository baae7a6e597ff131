"""Run models over responses, for the log-probabilities and values of their tokens.

Models with one tokenizer may pad their embeddings differently, and the policy can sample a padding id. A critic or
reference that lacks this row reads its own last row, and the teacher of `rlhf distill` reads the pad token. A reward
model reads the response's text, to which such an id adds nothing.

Shapes: R responses, T sampled tokens of the longest; b rows of a micro-batch, S positions, N sampled tokens in it. A
position reads its token and predicts the next one: the first response token is predicted at the prompt's last position,
and the last response token is predicted but never read. Tool results are read, but have no column in (R, T).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.data.batches import IGNORED, Batch
from rlhf_cli.data.images import Images
from rlhf_cli.data.sample import Sample
from rlhf_cli.data.token_budget import cut_by_padding
from rlhf_cli.distributed.ranks import Ranks, sum_over_batches
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.ops.divergence import prefer_token
from rlhf_cli.training.rl.micro_batches import Batching, group_by_prompt, plan_micro_batches
from rlhf_cli.training.run.model.end_tokens import EndTokens

CPU = torch.device("cpu")
GROUP_PADDING = 128  # tokens by which attention may pad sequences of a flat row, to compute them in one call


class ResponseBatch(NamedTuple):
    """input_ids, position_ids, targets (b, S) int64, right padded, without attention mask as data.batches.Batch.

    targets: the response token that a position predicts, IGNORED where it predicts none that counts. response_rows,
    response_columns (N,) int64: where in (R, T) each target belongs, in the order of the targets, row by row. Only
    `input_ids` and the layout are on the device. layout: of a single row without padding, None for padded rows.
    images: in the order of their tokens. sequences (N,): tells the sequences of a response apart, if any has several.
    """

    input_ids: Tensor
    position_ids: Tensor
    targets: Tensor
    response_rows: Tensor
    response_columns: Tensor
    layout: PrefixLayout | None = None
    images: Images = ()
    sequences: Tensor | None = None

    @property
    def counts(self) -> list[int]:
        """Targets of each response that has some. Its sequences count apart, since micro-batches may divide them."""
        sequences = self.response_rows if self.sequences is None else self.sequences
        return torch.unique_consecutive(sequences, return_counts=True)[1].tolist()

    def at(self, tokens: Tensor) -> Tensor:
        """tokens (R, T) -> (N,): those of this batch, on the device."""
        return tokens[self.response_rows, self.response_columns].to(self.input_ids.device, non_blocking=True)


def collate_responses(
    samples: Sequence[Sample],
    rows: Sequence[int],
    pad_id: int,
    keep_mask: Tensor | None = None,
    device: torch.device = CPU,
    read_last_token: bool = False,
    flat: bool = False,
) -> ResponseBatch:
    """Responses `rows` behind their prompts. keep_mask (R, T): tokens that count; None = all. flat: in one row.

    No row (a rank has to take part all the same) gives one padding token that predicts nothing: b = S = 1, N = 0.
    """
    lengths = np.array([len(samples[i].prompt_ids) + len(samples[i].response_ids) - 1 + read_last_token for i in rows])
    width = max(lengths, default=1)
    input_ids = np.full((max(1, len(rows)), width), pad_id, np.int64)
    targets = np.full_like(input_ids, IGNORED)
    for line, i in enumerate(rows):
        prompt = samples[i].prompt_ids
        response = samples[i].response_ids
        assert len(prompt) > 0, "something has to predict the first token"
        tokens = np.concatenate([prompt, response if read_last_token else response[:-1]])
        input_ids[line, : len(tokens)] = tokens
        targets[line, len(prompt) - 1 : len(prompt) + len(response) - 1] = _targets(samples, i, keep_mask)
    position_ids = np.tile(np.arange(width), (len(input_ids), 1))
    arrays = [input_ids, position_ids, targets]
    layout = None
    if flat and len(rows) > 1:
        arrays = [array[position_ids < lengths[:, None]][None] for array in arrays]
        layout = flat_layout(lengths, device)
    inputs = _tensors(arrays, device)
    return ResponseBatch._make([*inputs, *_places(samples, rows, keep_mask), layout, _images(samples, rows), None])


def flat_layout(lengths: np.ndarray, device: torch.device) -> PrefixLayout:
    """Of one row of sequences that share nothing. It needs the fewest calls if they are sorted by length."""
    return PrefixLayout([(0, lengths[run].tolist()) for run in cut_by_padding(lengths, GROUP_PADDING)], device)


def collate_shared(
    samples: Sequence[Sample], rows: Sequence[int], keep_mask: Tensor | None = None, device: torch.device = CPU
) -> ResponseBatch:
    """As collate_responses, in one row without padding that holds each prompt once.

    The last token of a prompt is repeated in front of each response, so that every position has at most one target.
    """
    input_ids = []
    position_ids = []
    targets = []
    layout = []
    groups = group_by_prompt(samples, rows)
    for group in groups:
        prompt = samples[group[0]].prompt_ids
        prefix_length = len(prompt) - 1
        input_ids.append(prompt[:-1])
        position_ids.append(np.arange(prefix_length))
        targets.append(np.full(prefix_length, IGNORED))
        for i in group:
            response = samples[i].response_ids
            input_ids += [prompt[-1:], response[:-1]]
            position_ids.append(prefix_length + np.arange(len(response)))
            targets.append(_targets(samples, i, keep_mask))
        layout.append((prefix_length, [len(samples[i].response_ids) for i in group]))
    inputs = _tensors([np.concatenate(parts)[None] for parts in (input_ids, position_ids, targets)], device)
    places = _places(samples, [i for group in groups for i in group], keep_mask)
    images = _images(samples, [group[0] for group in groups])
    return ResponseBatch._make([*inputs, *places, PrefixLayout(layout, device), images, None])


def _images(samples: Sequence[Sample], rows: Sequence[int]) -> Images:
    return tuple(image for row in rows for image in samples[row].prompt.images)


def _targets(samples: Sequence[Sample], row: int, keep_mask: Tensor | None) -> np.ndarray:
    sample = samples[row]
    assert not sample.restarts, "its sequences would read each other"
    is_kept = sample.loss_mask.copy()
    if keep_mask is not None:
        is_kept[sample.loss_mask] = keep_mask[row, : sample.num_sampled].numpy()
    return np.where(is_kept, sample.response_ids, IGNORED)


def _places(samples: Sequence[Sample], rows: Sequence[int], keep_mask: Tensor | None) -> tuple[Tensor, ...]:
    """response_rows and response_columns of a batch that holds `rows` in this order."""
    places = [np.zeros((2, 0), np.int64)]
    for row in rows:
        kept = np.flatnonzero(_targets(samples, row, keep_mask)[samples[row].loss_mask] != IGNORED)
        places.append(np.stack([np.full_like(kept, row), kept]))
    return torch.from_numpy(np.concatenate(places, axis=1)).unbind()


def _tensors(arrays: Sequence[np.ndarray], device: torch.device) -> list[Tensor]:
    input_ids, *on_cpu = (torch.from_numpy(array.astype(np.int64)) for array in arrays)
    return [input_ids.to(device, non_blocking=True), *on_cpu]


def response_batches(
    samples: Sequence[Sample],
    rows: Iterable[int],
    pad_id: int,
    micro_batch_size: int | Batching,
    ranks: Ranks,
    keep_mask: Tensor | None = None,
) -> Iterator[ResponseBatch]:
    """The micro-batches of `rows` (B,) that this rank forwards, on its device; see training/rl/micro_batches.py."""
    batching = micro_batch_size if isinstance(micro_batch_size, Batching) else Batching(micro_batch_size)
    if any(sample.restarts for sample in samples):
        yield from _sequence_batches(samples, rows, pad_id, batching, ranks, keep_mask)
        return
    plan = plan_micro_batches(samples, rows, batching, ranks.data_size)
    for batch in plan.by_rank[ranks.data_rank]:
        if plan.shared and batch:
            yield collate_shared(samples, batch, keep_mask, ranks.device)
        else:
            yield collate_responses(
                samples, batch, pad_id, keep_mask, ranks.device, batching.read_last_token, plan.flat
            )


def _sequence_batches(
    samples: Sequence[Sample],
    rows: Iterable[int],
    pad_id: int,
    batching: Batching,
    ranks: Ranks,
    keep_mask: Tensor | None,
) -> Iterator[ResponseBatch]:
    """Batch each sequence like a response, and point its targets to their places in its response's row of (R, T)."""
    sequences = []
    places = []  # the row and the first column of each sequence
    for row in sorted(map(int, rows)):
        column = 0
        for sequence in samples[row].sequences:
            sequences.append(sequence)
            places.append((row, column))
            column += sequence.num_sampled
    if keep_mask is not None and places:
        keep_mask = torch.stack([keep_mask[row].roll(-column) for row, column in places])
    owners, first_columns = torch.tensor(places, dtype=torch.int64).reshape(-1, 2).unbind(1)
    for batch in response_batches(sequences, range(len(sequences)), pad_id, batching, ranks, keep_mask):
        numbers = batch.response_rows
        columns = first_columns[numbers] + batch.response_columns
        yield batch._replace(response_rows=owners[numbers], response_columns=columns, sequences=numbers)


def _model_inputs(batch: ResponseBatch | Batch) -> dict[str, Any]:
    inputs = {"input_ids": batch.input_ids, "position_ids": batch.position_ids, "images": batch.images}
    if isinstance(batch, ResponseBatch) and batch.layout is not None:
        return inputs | batch.layout.model_inputs(batch.input_ids.device)
    return inputs


def predict_tokens(
    call: Callable[..., Any], batch: ResponseBatch | Batch, temperature: float, entropy_gradient: bool = False
) -> Any:
    """Return the `logprobs` and the `entropy` of the targets under softmax(logits / temperature), (N,) each.

    Args:
        call: A causal LM after `enable_loss`, or the `Engine.forward` of one.
        entropy_gradient: Make the entropy differentiable too.
    """
    inputs = _model_inputs(batch)
    return call(
        **inputs, targets=batch.targets, temperature=temperature, logprobs=True, entropy_gradient=entropy_gradient
    )


def predict_outcomes(
    call: Callable[..., Any], batch: ResponseBatch, temperature: float, ends: EndTokens, is_reference: bool
) -> tuple[Tensor, Tensor]:
    """Return the log-probabilities of the targets and of their outcomes, (N,) each. They differ only at end tokens.

    Args:
        is_reference: Give the probability of the reference's own end tokens to the policy's, as `TeacherHead` does.
    """
    table = call(**_model_inputs(batch), targets=batch.targets, temperature=temperature, alternatives=ends.ids)
    of_tokens = table[:, 0]
    of_ends = table[:, 1:]
    num_merged = len(ends.policy)
    if is_reference:
        prefer_token(of_ends, 0, tuple(range(num_merged, len(ends.ids))))
    of_ends[:, :num_merged] = of_ends[:, :num_merged].logsumexp(1, keepdim=True)
    targets = batch.targets[batch.targets != IGNORED].to(table.device)
    rows, columns = (targets[:, None] == targets.new_tensor(ends.ids)).nonzero(as_tuple=True)
    return of_tokens, of_tokens.index_put((rows,), of_ends[rows, columns])


def token_values(call: Callable[..., Any], batch: ResponseBatch) -> Tensor:
    """(N,) fp32: the critic's value before each target is written, at the position that predicts it. call: a sequence
    classifier of one score after enable_scores, or Engine.forward of one."""
    rows, positions = (batch.targets != IGNORED).nonzero().to(batch.input_ids.device, non_blocking=True).unbind(1)
    values = call(**_model_inputs(batch), rows=rows, last=positions)
    assert values.shape[1] == 1, f"a critic has one score, this model {values.shape[1]}"
    return values[:, 0]


@torch.no_grad()
def measure_tokens(
    measure: Callable[[ResponseBatch], Tensor],
    samples: Sequence[Sample],
    pad_id: int,
    micro_batch_size: int | Batching,
    ranks: Ranks,
    rows: Iterable[int] | None = None,
) -> Tensor:
    """What `measure` gives for the targets (N,) of each micro-batch, as (R, T) fp32 on the CPU; 0 behind the end of a
    response, and for responses that are not in `rows` (None = all). All ranks call it."""
    rows = range(len(samples)) if rows is None else rows
    batches = response_batches(samples, rows, pad_id, micro_batch_size, ranks)
    return gather_tokens(((batch, measure(batch)) for batch in batches), samples, ranks)


@torch.no_grad()
def response_logprobs(
    call: Callable[..., Any], samples: Sequence[Sample], temperature: float, pad_id: int, batch_size: int, ranks: Ranks
) -> Tensor:
    """The log-probability of each response, (R,) fp64 on the CPU, without an (R, T) tensor. All ranks call it."""
    width = max(sample.num_sampled for sample in samples)  # so that a sum's rounding does not depend on its batch
    sums = torch.zeros(len(samples), dtype=torch.float64)
    for batch in response_batches(samples, range(len(samples)), pad_id, batch_size, ranks):
        rows, lines = batch.response_rows.unique(return_inverse=True)
        per_token = torch.zeros(len(rows), width)
        per_token[lines, batch.response_columns] = predict_tokens(call, batch, temperature).logprobs.float().cpu()
        sums[rows] += per_token.double().sum(1)
    return sum_over_batches(sums.to(ranks.device), ranks).cpu()


def gather_tokens(results: Iterable[tuple[ResponseBatch, Tensor]], samples: Sequence[Sample], ranks: Ranks) -> Tensor:
    """Combine the per-target values (N,) of every rank's micro-batches into (R, T) fp32 on the CPU."""
    per_token = torch.zeros(len(samples), max(sample.num_sampled for sample in samples), device=ranks.device)
    for batch, values in results:
        places = torch.stack([batch.response_rows, batch.response_columns]).to(ranks.device, non_blocking=True)
        per_token[places.unbind()] = values.float()
    # Every token is in one micro-batch and zero in the others, so the sum is exact.
    return sum_over_batches(per_token, ranks).cpu()
