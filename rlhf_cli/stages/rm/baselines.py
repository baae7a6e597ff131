"""Simple predictors that a reward model has to beat: chance, length and a bag of words.

Shapes: G rows, S sequences, C scores per sequence.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlhf_cli.common.words import split_words
from rlhf_cli.data.arrays import ComparisonRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.reward.quality.verdict import BAG_OF_WORDS, CHANCE, LENGTH, Baseline
from rlhf_cli.stages.rm.linear import RowLosses, fit_head, minimize, sample_rows

MOST_TOKENS = 8_000_000  # that the bag of words is fitted to, times the number of scores; a few seconds on one core


def row_accuracies(source: ComparisonRows, scores: np.ndarray, has_labels: bool) -> np.ndarray:
    """Apply `RowLosses.accuracies` to the scores (S, C) of all rows."""
    losses = RowLosses(source, np.arange(len(source)), scores.shape[1] if has_labels else 0)
    return losses.accuracies(torch.from_numpy(scores).double()).numpy()


def fit_baselines(data: PreparedComparisons, tokenizer: Any, class_weights: Tensor | None) -> dict[str, Baseline]:
    """Fit the baselines to a sample of the training rows, and apply them to the evaluation rows."""
    train = data.labelled
    held_out = data.eval
    assert held_out is not None
    num_tokens = np.add.reduceat(train.lengths, train.groups[:-1])
    rows = sample_rows(train, num_tokens, MOST_TOKENS // max(1, len(data.labels)))
    losses = RowLosses(train, rows, len(data.labels), class_weights)
    by_words = _bag_scores(train, losses, held_out, tokenizer)
    bag = Baseline("bag of words", row_accuracies(held_out, by_words, bool(data.labels)))
    if not data.labels:
        chance = Baseline("chance", np.full(len(held_out), 0.5))
        return {CHANCE: chance, LENGTH: _longer_or_shorter(held_out, tokenizer), BAG_OF_WORDS: bag}
    weights = None if class_weights is None else class_weights.numpy()[held_out.labels]
    most_common = np.bincount(held_out.labels, weights).argmax()
    chance = Baseline("the most common label", (held_out.labels == most_common).astype(np.float64))
    head = fit_head(_length_features(train.lengths[losses.sequences]), losses, rows)
    by_length = (_length_features(held_out.lengths) @ head.weight.double().T).numpy()
    return {CHANCE: chance, LENGTH: Baseline("length", row_accuracies(held_out, by_length, True)), BAG_OF_WORDS: bag}


def _longer_or_shorter(source: ComparisonRows, tokenizer: Any) -> Baseline:
    """Return the best of four rules: the longer or the shorter response wins, in tokens or in characters."""
    responses = [_response_ids(source, sequence).tolist() for sequence in range(len(source.lengths))]
    characters = np.array([len(text) for text in tokenizer.batch_decode(responses)])
    rules = [
        Baseline(label, row_accuracies(source, sign * lengths[:, None], False))
        for lengths in (source.lengths, characters)
        for label, sign in (("longer wins", 1), ("shorter wins", -1))
    ]
    return max(rules, key=lambda rule: rule.correct.mean())


def _length_features(lengths: np.ndarray) -> Tensor:
    return torch.from_numpy(np.stack([np.log(lengths), np.ones(len(lengths))], axis=1))


def _response_ids(source: ComparisonRows, sequence: int) -> np.ndarray:
    ids, trained = source.tokens_of(sequence)
    return ids[trained] if trained.any() else ids


def _bag_scores(train: ComparisonRows, losses: RowLosses, held_out: ComparisonRows, tokenizer: Any) -> np.ndarray:
    """Return the held-out scores (S, C) of a logistic regression on which tokens and words a response contains."""
    word_ids: dict[str, int] = defaultdict(itertools.count(-1, -1).__next__)  # negative, unlike those of tokens
    tokens, owners = _bags(train, losses.sequences, tokenizer, word_ids)
    vocabulary, columns = np.unique(tokens, return_inverse=True)

    def scores(weight: Tensor, columns: np.ndarray, owners: np.ndarray, count: int) -> Tensor:
        terms = weight.index_select(0, torch.from_numpy(columns))
        return weight.new_zeros(count, losses.num_scores).index_add(0, torch.from_numpy(owners), terms)

    def objective(weight: Tensor) -> Tensor:  # the penalty is scikit-learn's default, C = 1
        return losses(scores(weight, columns, owners, len(losses.sequences))).sum() + weight.square().sum() / 2

    weight = minimize(objective, torch.zeros(len(vocabulary), losses.num_scores, dtype=torch.float64), 1e-2)
    count = len(held_out.lengths)
    new_tokens, new_owners = _bags(held_out, np.arange(count), tokenizer, word_ids)
    is_known = np.isin(new_tokens, vocabulary)
    return scores(weight, np.searchsorted(vocabulary, new_tokens[is_known]), new_owners[is_known], count).numpy()


def _bags(
    source: ComparisonRows, sequences: np.ndarray, tokenizer: Any, word_ids: dict[str, int]
) -> tuple[np.ndarray, np.ndarray]:
    """Return the distinct tokens and words of each response, concatenated, and the position of each one's sequence.

    Only words without ASCII are added, since a tokenizer may have nothing but single bytes for their script.
    """
    bags = []
    for sequence in sequences:
        ids = _response_ids(source, sequence)
        (text,) = tokenizer.batch_decode([ids.tolist()])
        words = [] if text.isascii() else split_words(text, "alphanumeric")
        added = [word_ids[word] for word in words if not min(word).isascii()]
        bags.append(np.unique(np.concatenate([ids, np.array(added, np.int64)])))
    return np.concatenate(bags), np.repeat(np.arange(len(bags)), [len(bag) for bag in bags])
