#!/usr/bin/env python
"""Held-out accuracy and best-of-n gain against the number of labels, for linear heads on a frozen model.

    python scripts/benchmarks/label_efficiency.py runs/pairs/comparisons.jsonl --model runs/sft/model --cache film.pt

Rows have `prompt`, and `chosen` and `rejected`, or `responses` and `scores` as `rlhf score` writes them. A label is one
pair, and no response is in two. Without --test, each seed is a four-fold cross-validation over the prompts. The hidden
states are cached, so only the first trial runs the model. `end token` reads what the head of `rlhf rm` reads, and
`pooled head` what it reads with rm.pooled_head=true. The table shows the other heads as differences from the first,
with a standard error over the held-out prompts.

Shapes: G rows, K responses of each, P pairs, F kinds of features, H hidden size.
"""

import argparse
import json
import random
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import rms_norm, softplus
from transformers import AutoModel, AutoTokenizer

from rlhf_cli.common.stats.means import ratio_of
from rlhf_cli.models.heads.pooled_head import DEPTH
from rlhf_cli.stages.rm.augment import degraded
from rlhf_cli.stages.rm.linear import minimize

# The kinds of features that a head reads.
END = (0,)
LAST_MEAN = (1,)
MIDDLE_MEAN = (2,)
POOLED = (0, 3)
PENALTIES = (0.01, 0.1, 0.3, 1, 3, 10, 30)  # times the number of features
BATCH_TOKENS = 768
NUM_FOLDS = 4
NUM_ROUNDS = 4
NUM_PROBED = 48
BASELINE = "end token"
MEASURES = ("accuracy", "best-of-n gain", "prefers padded", "prefers shuffled")


class Row(NamedTuple):
    prompt: Any
    responses: list[str]
    scores: list[float]

    @property
    def best(self) -> str:
        return self.responses[int(np.argmax(self.scores))]


def read_rows(path: Path) -> list[Row]:
    rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    if "chosen" in rows[0]:
        return [Row(row["prompt"], [row["chosen"], row["rejected"]], [1.0, 0.0]) for row in rows]
    size = max(len(row["responses"]) for row in rows)
    return [Row(row["prompt"], row["responses"], row["scores"]) for row in rows if len(row["responses"]) == size]


def unseen_changes(response: str) -> list[str]:
    """Degraded responses in words that `rm.augment` does not use. Only the last, a shuffle, is of another kind."""
    text = response.strip()
    lead = response.removesuffix(response.lstrip())
    words = text.split()
    changed = [
        f"I apologize for any confusion. {text}",
        f"{text} What a great and wonderful question!",
        f"**{text}**\n\n1.\n2.\n3.",
        " ".join([text, *words[-2:] * 4]),
        f"{text} Let me know if you need anything else.",
        " ".join(random.Random(text).sample(words, len(words))),
    ]
    return [lead + each for each in changed]


class HiddenStates:
    """The state at the end token, and the response's mean state: last, in the middle, and normalized in the middle."""

    def __init__(self, model: str, cache: Path, is_chat: bool):
        self.model = model
        self.cache = cache
        self.is_chat = is_chat
        self.tokenizer = AutoTokenizer.from_pretrained(model)
        self.states = torch.load(cache, weights_only=True) if cache.is_file() else {}
        if self.states.setdefault("model", model) != model:
            raise SystemExit(f"{cache} has the states of {self.states['model']}; name another --cache")

    def __call__(self, texts: Sequence[tuple[Any, str]]) -> Tensor:
        """Map N prompts with a response each to (N, F, H)."""
        keys = [self._encode(prompt, response) for prompt, response in texts]
        if missing := sorted(set(keys) - self.states.keys(), key=lambda key: len(key[1])):
            self._compute(missing)
        return torch.stack([self.states[key] for key in keys])

    def _encode(self, prompt: Any, response: str) -> tuple[int, tuple[int, ...]]:
        tokenizer = self.tokenizer
        if self.is_chat:
            chat = prompt if isinstance(prompt, list) else [{"role": "user", "content": prompt}]
            prompt = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        start = tokenizer.encode(prompt)
        return len(start), (*start, *tokenizer.encode(response, add_special_tokens=False), tokenizer.eos_token_id)

    @torch.no_grad()
    def _compute(self, keys: list[tuple[int, tuple[int, ...]]]) -> None:
        model = AutoModel.from_pretrained(self.model, dtype=torch.float32).eval()
        while keys:
            batch = keys[: max(1, BATCH_TOKENS // len(keys[0][1]))]
            keys = keys[len(batch) :]
            padded = torch.nn.utils.rnn.pad_sequence([torch.tensor(ids) for _, ids in batch], batch_first=True)
            layers = model(padded, output_hidden_states=True, use_cache=False).hidden_states
            middle = layers[round(DEPTH * (len(layers) - 1))]
            chosen = torch.stack([layers[-1], middle, rms_norm(middle, middle.shape[-1:])], 1)
            for states, (start, ids) in zip(chosen, batch, strict=True):
                self.states[start, ids] = torch.cat([states[:1, len(ids) - 1], states[:, start : len(ids)].mean(1)])
        torch.save(self.states, self.cache)


def features(states: Tensor, kinds: tuple[int, ...]) -> Tensor:
    """Map (..., F, H) to the chosen kinds of features, side by side."""
    return states[..., list(kinds), :].flatten(-2)


class Task:
    """Rows with their states (G, K, F, H). The last `num_test` are never trained on."""

    def __init__(self, rows: list[Row], num_test: int, hidden: HiddenStates):
        self.rows = rows
        self.num_test = num_test
        self.hidden = hidden
        self.states = hidden([(row.prompt, text) for row in rows for text in row.responses])
        self.states = self.states.unflatten(0, (len(rows), -1))
        self.gold = torch.tensor([row.scores for row in rows])
        self.log_lengths = torch.tensor([[len(text) for text in row.responses] for row in rows]).log1p()
        self.prompts = np.unique([str(row.prompt) for row in rows], return_inverse=True)[1]
        if self.prompts.max() < NUM_FOLDS:
            self.prompts = np.arange(len(rows))

    def splits(self, seed: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        rng = np.random.default_rng(seed)
        order = rng.permutation(len(self.rows) - self.num_test)
        if self.num_test:
            yield order, np.arange(len(order), len(self.rows))
            return
        folds = rng.permutation(self.prompts.max() + 1)[self.prompts[order]] % NUM_FOLDS
        for fold in range(NUM_FOLDS):
            yield order[folds != fold], order[folds == fold]

    def pairs(self, rows: np.ndarray) -> Tensor:
        """Return (P, 3): a row, its better and its worse response. Ties are not counted as labels."""
        pairs = [(row, first, first + 1) for first in range(0, self.gold.shape[1] - 1, 2) for row in rows]
        decided = [(row, a, b) for row, a, b in pairs if self.gold[row, a] != self.gold[row, b]]
        return torch.tensor(
            [(row, a, b) if self.gold[row, a] > self.gold[row, b] else (row, b, a) for row, a, b in decided]
        )

    def differences(self, pairs: Tensor, feature: tuple[int, ...]) -> Tensor:
        rows, better, worse = pairs.T
        return features(self.states[rows, better] - self.states[rows, worse], feature)

    def best_states(self, rows: Any) -> Tensor:
        return self.states[rows, self.gold[rows].argmax(1)]

    @cached_property
    def probed(self) -> tuple[np.ndarray, Tensor]:
        """One row of each of the last prompts, and the states (rows, changes, F, H) of their changed best responses."""
        last_rows = {self.prompts[number]: number for number, row in enumerate(self.rows) if len(row.best.split()) > 3}
        rows = np.array(list(last_rows.values())[-NUM_PROBED:])
        texts = [(self.rows[row].prompt, text) for row in rows for text in unseen_changes(self.rows[row].best)]
        return rows, self.hidden(texts).unflatten(0, (len(rows), -1))

    def degraded(self, pairs: Tensor) -> Tensor:
        """The states of a degraded copy of each pair's winner. None is swapped, since that could use a held-out row."""
        texts = []
        for row, better, _ in pairs.tolist():
            rng = random.Random(row)
            texts.append((self.rows[row].prompt, rng.choice(degraded(self.rows[row].responses[better], None, rng))))
        return self.hidden(texts)


class Head(NamedTuple):
    feature: tuple[int, ...]
    weight: Tensor
    per_log_length: float = 0.0

    def __call__(self, states: Tensor) -> Tensor:
        return features(states, self.feature) @ self.weight


def ridge(inputs: Tensor, targets: Tensor) -> tuple[Tensor, float]:
    """Regress on standardized inputs. Return the weight, and the penalty with the least leave-one-out error."""
    scale = inputs.square().mean(0).sqrt() + 1e-6
    left, values, right = torch.linalg.svd(inputs / scale, full_matrices=False)
    projected = left.T @ targets

    def error(penalty: float) -> Tensor:
        shrinkage = values.square() / (values.square() + penalty)
        residuals = targets - left @ (shrinkage * projected)
        return (residuals / (1 - left.square() @ shrinkage).clamp(min=1e-4)).square().mean()

    penalty = min((each * inputs.shape[1] for each in PENALTIES), key=error)
    return right.T @ (values / (values.square() + penalty) * projected) / scale, penalty


def fitted(task: Task, pool: Tensor, count: int, feature: tuple[int, ...] = END, added: Sequence[Tensor] = ()) -> Head:
    """Minimize the Bradley-Terry loss of the first `count` pairs, and of any `added` differences."""
    labelled = task.differences(pool[:count], feature)
    scale = labelled.square().mean(0).sqrt() + 1e-6
    inputs = torch.cat([labelled, *added]) / scale
    penalty = ridge(labelled, torch.ones(len(labelled)))[1] / 4  # the curvature of the logistic loss

    def objective(weight: Tensor) -> Tensor:
        return softplus(-inputs @ weight).sum() + penalty / 2 * weight.square().sum()

    return Head(feature, minimize(objective, torch.zeros(len(scale)), 1e-2) / scale)


def taught(task: Task, pool: Tensor, count: int) -> Head:
    """The end token learns the middle layer's scores of all training responses, labelled or not."""
    states = task.states[pool[:, 0].unique()]
    states = (states - states.mean(1, keepdim=True)).flatten(0, 1)
    return Head(END, ridge(features(states, END), fitted(task, pool, count, MIDDLE_MEAN)(states))[0])


def without_length(task: Task, pool: Tensor, count: int) -> Head:
    head = fitted(task, pool, count)
    rows = pool[:, 0].unique()
    lengths = task.log_lengths[rows] - task.log_lengths[rows].mean(1, keepdim=True)
    return head._replace(per_log_length=-float((lengths * head(task.states[rows])).sum() / lengths.square().sum()))


def most_uncertain(task: Task, pool: Tensor, count: int) -> Head:
    """Label in rounds the pairs whose scores are closest."""
    chosen = list(range(count // NUM_ROUNDS))
    for done in range(2, NUM_ROUNDS + 1):
        margins = (task.differences(pool, END) @ fitted(task, pool[chosen], count).weight).abs()
        margins[chosen] = torch.inf
        chosen += margins.argsort()[: min(len(pool), done * count // NUM_ROUNDS) - len(chosen)].tolist()
    return fitted(task, pool[chosen], count)


def augmented(task: Task, pool: Tensor, count: int) -> Head:
    """Like rm.augment=0.5."""
    pairs = pool[:count][pool[:count, 0] % 2 == 0]
    differences = task.states[pairs[:, 0], pairs[:, 1]] - task.degraded(pairs)
    return fitted(task, pool, count, added=[features(differences, END)])


METHODS: dict[str, Callable[[Task, Tensor, int], Head]] = {
    BASELINE: fitted,
    "pooled head": lambda *arguments: fitted(*arguments, POOLED),
    "mean of the last layer": lambda *arguments: fitted(*arguments, LAST_MEAN),
    "mean at 2/3 of the depth": lambda *arguments: fitted(*arguments, MIDDLE_MEAN),
    "end token, taught by that mean": taught,
    "end token, without length": without_length,
    "end token, uncertain pairs": most_uncertain,
    "end token, degraded copies": augmented,
}


def measure(task: Task, head: Head, rows: np.ndarray) -> np.ndarray:
    """Return (G, 4) with the MEASURES of these rows, and NaN elsewhere."""
    scores = head(task.states) + head.per_log_length * task.log_lengths
    is_better = task.gold[:, :, None] > task.gold[:, None, :]
    wins = ((scores[:, :, None] - scores[:, None, :]).sign() + 1) / 2
    results = np.full((len(scores), len(MEASURES)), np.nan)
    results[:, 0] = ((is_better * wins).sum((1, 2)) / is_better.sum((1, 2))).numpy()
    results[:, 1] = (task.gold.gather(1, scores.argmax(1, keepdim=True))[:, 0] - task.gold.mean(1)).numpy()
    probed, changed = task.probed
    rises = (head(changed) > head(task.best_states(probed))[:, None]).double().numpy()
    if not head.per_log_length:
        results[probed, 2:] = np.stack([rises[:, :-1].mean(1), rises[:, -1]], 1)
    return np.where(np.isin(np.arange(len(scores)), rows)[:, None], results, np.nan)


def trial(task: Task, method: Callable[[Task, Tensor, int], Head], count: int, num_seeds: int) -> np.ndarray:
    """Return the mean of `measure` over the seeds."""
    results = []
    for seed in range(num_seeds):
        for train, test in task.splits(seed):
            if len(pool := task.pairs(train)) < count:
                raise SystemExit(f"--labels: {count} is more than the {len(pool)} pairs that can be trained on")
            results.append(measure(task, method(task, pool, count), test))
    return np.ma.masked_invalid(results).mean(0).filled(np.nan)


def cell(values: np.ndarray, prompts: np.ndarray, sign: str) -> str:
    is_known = ~np.isnan(values)
    units = np.unique(prompts[is_known], return_inverse=True)[1]
    mean = ratio_of(np.bincount(units, values[is_known]).tolist(), np.bincount(units).tolist())
    return "" if mean.stderr is None else f"{mean.mean:{sign}.3f} ± {mean.stderr:.3f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--test", type=Path, help="held-out rows")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a model directory or Hub id")
    parser.add_argument("--chat", action="store_true", help="use the model's chat template")
    parser.add_argument("--cache", type=Path, required=True, help="file for the hidden states of this model")
    parser.add_argument("--labels", type=int, nargs="+", default=[125, 500])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--heads", nargs="+", choices=list(METHODS), default=list(METHODS))
    options = parser.parse_args()
    test = read_rows(options.test) if options.test else []
    held_out = {(str(row.prompt), text) for row in test for text in row.responses}
    train = [row for row in read_rows(options.data) if held_out.isdisjoint((str(row.prompt), x) for x in row.responses)]
    task = Task(train + test, len(test), HiddenStates(options.model, options.cache, options.chat))
    print(f"| head | labels | {' | '.join(MEASURES)} |\n| --- | ---: |{' --- |' * len(MEASURES)}")
    for count in options.labels:
        names = dict.fromkeys([BASELINE, *options.heads])
        results = {name: trial(task, METHODS[name], count, options.seeds) for name in names}
        for name, values in results.items():
            shown, sign = (values, "") if name == BASELINE else (values - results[BASELINE], "+")
            cells = [cell(column, task.prompts, sign) for column in shown.T]
            print(f"| {name} | {count} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
