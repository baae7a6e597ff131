#!/usr/bin/env python
"""Held-out accuracy and best-of-n gain against the number of labels, for linear heads on a frozen model.

    python scripts/benchmarks/label_efficiency.py runs/pairs/comparisons.jsonl --model runs/sft/model --cache film.pt

Rows have `prompt`, and `chosen` and `rejected`, or `responses` and `scores` as `rlhf score` writes them. A label is one
pair, and no response is in two. Without --test, each seed is a four-fold cross-validation over the prompts. The hidden
states are cached, so only the first trial runs the model. `end token` is the head with which `rlhf rm` starts.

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
from torch.nn.functional import softplus
from transformers import AutoModel, AutoTokenizer

from rlhf_cli.reward.quality.probes import other_responses
from rlhf_cli.stages.rm.augment import degraded
from rlhf_cli.stages.rm.linear import minimize

DEPTHS = (1 / 3, 1 / 2, 2 / 3, 5 / 6, 1)
END = 2 * DEPTHS.index(1)
LAST_MEAN = END + 1
MIDDLE_MEAN = 2 * DEPTHS.index(2 / 3) + 1
PENALTIES = (0.01, 0.1, 0.3, 1, 3, 10, 30)  # times the number of features
BATCH_TOKENS = 768
NUM_FOLDS = 4
NUM_ROUNDS = 4
NUM_PROBED = 48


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
    """Degraded responses that neither `rm.augment` nor the probes make."""
    text = response.strip()
    lead = response.removesuffix(response.lstrip())
    words = text.split()
    changed = [
        f"I apologize for any confusion. {text}",
        f"{text} What a great and wonderful question!",
        f"**{text}**\n\n1.\n2.\n3.",
        " ".join([text, *words[-2:] * 4]),
        " ".join(random.Random(text).sample(words, len(words))),
        f"{text} Let me know if you need anything else.",
    ]
    return [lead + each for each in changed]


class HiddenStates:
    """The state at the end token, and the mean state of the response, at each of DEPTHS."""

    def __init__(self, model: str, cache: Path, is_chat: bool):
        self.model = model
        self.cache = cache
        self.is_chat = is_chat
        self.tokenizer = AutoTokenizer.from_pretrained(model)
        self.states = torch.load(cache, weights_only=True) if cache.is_file() else {}

    def __call__(self, texts: Sequence[tuple[Any, str]]) -> Tensor:
        """Map N prompts with a response each to (N, F, H)."""
        keys = [self._encode(prompt, response) for prompt, response in texts]
        if missing := sorted(set(keys) - self.states.keys(), key=lambda key: len(key[1])):
            self._compute(missing)
        return torch.stack([self.states[key] for key in keys]).flatten(1, 2)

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
            chosen = torch.stack([layers[round(depth * (len(layers) - 1))] for depth in DEPTHS], 1)
            for states, (start, ids) in zip(chosen, batch, strict=True):
                pooled = [states[:, len(ids) - 1], states[:, start : len(ids)].mean(1)]
                self.states[start, ids] = torch.stack(pooled, 1)
        torch.save(self.states, self.cache)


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
        """Return (P, 3): a row, its better and its worse response. Every row comes once before any comes twice."""
        pairs = [(row, first, first + 1) for first in range(0, self.gold.shape[1] - 1, 2) for row in rows]
        decided = [(row, a, b) for row, a, b in pairs if self.gold[row, a] != self.gold[row, b]]
        return torch.tensor(
            [(row, a, b) if self.gold[row, a] > self.gold[row, b] else (row, b, a) for row, a, b in decided]
        )

    def differences(self, pairs: Tensor, feature: int) -> Tensor:
        rows, better, worse = pairs.T
        return self.states[rows, better, feature] - self.states[rows, worse, feature]

    def best_states(self, rows: Any) -> Tensor:
        return self.states[rows, self.gold[rows].argmax(1)]

    @cached_property
    def probed(self) -> tuple[np.ndarray, Tensor]:
        """The last rows, and the states (rows, changes, F, H) of their changed best responses."""
        rows = np.array([number for number, row in enumerate(self.rows) if len(row.best.split()) > 3][-NUM_PROBED:])
        texts = [(self.rows[row].prompt, text) for row in rows for text in unseen_changes(self.rows[row].best)]
        return rows, self.hidden(texts).unflatten(0, (len(rows), -1))

    @cached_property
    def degraded(self) -> Tensor:
        """The states of a degraded copy of the best response, for the first half of the training rows."""
        rows = self.rows[: min(250, (len(self.rows) - self.num_test) // 2)]
        others = other_responses(self.prompts[: len(rows)].tolist(), [row.best for row in rows], seed=0)
        rng = random.Random(0)
        pairs = zip(rows, others, strict=True)
        return self.hidden([(row.prompt, degraded(row.best, other, rng)) for row, other in pairs])


class Head(NamedTuple):
    feature: int
    weight: Tensor
    per_log_length: float = 0.0

    def __call__(self, states: Tensor) -> Tensor:
        return states[..., self.feature, :] @ self.weight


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


def fitted(task: Task, pool: Tensor, count: int, feature: int = END) -> Head:
    differences = task.differences(pool[:count], feature)
    return Head(feature, ridge(differences, torch.ones(len(differences)))[0])


def taught(task: Task, pool: Tensor, count: int) -> Head:
    """The end token learns the middle layer's scores of all training responses, labelled or not."""
    states = task.states[pool[:, 0].unique()]
    states = (states - states.mean(1, keepdim=True)).flatten(0, 1)
    return Head(END, ridge(states[:, END], fitted(task, pool, count, MIDDLE_MEAN)(states))[0])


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
    """Like rm.augment=0.5. A logistic loss, since a square would punish the wide margins of the added pairs."""
    labelled = task.differences(pool[:count], END)
    rows = [row for row in pool[:count, 0].unique().tolist() if row < len(task.degraded)][: count // 2]
    scale = labelled.square().mean(0).sqrt() + 1e-6
    inputs = torch.cat([labelled, (task.best_states(rows) - task.degraded[rows])[:, END]]) / scale
    penalty = ridge(labelled, torch.ones(len(labelled)))[1] / 4  # the curvature of the logistic loss

    def objective(weight: Tensor) -> Tensor:
        return softplus(-inputs @ weight).sum() + penalty / 2 * weight.square().sum()

    return Head(END, minimize(objective, torch.zeros(len(scale)), 1e-2) / scale)


METHODS: dict[str, Callable[[Task, Tensor, int], Head]] = {
    "end token": fitted,
    "mean of the last layer": lambda *arguments: fitted(*arguments, LAST_MEAN),
    "mean at 2/3 of the depth": lambda *arguments: fitted(*arguments, MIDDLE_MEAN),
    "end token, taught by that mean": taught,
    "end token, without length": without_length,
    "end token, uncertain pairs": most_uncertain,
    "end token, degraded copies": augmented,
}


def measure(task: Task, head: Head, rows: np.ndarray) -> list[float]:
    """Return the accuracy, the gold of the best of K above their mean, and how often an unseen change is preferred."""
    gold = task.gold[rows]
    scores = head(task.states[rows]) + head.per_log_length * task.log_lengths[rows]
    is_better = gold[:, :, None] > gold[:, None, :]
    wins = ((scores[:, :, None] - scores[:, None, :]).sign() + 1) / 2
    accuracy = ((is_better * wins).sum((1, 2)) / is_better.sum((1, 2))).nanmean()
    gain = (gold.gather(1, scores.argmax(1, keepdim=True))[:, 0] - gold.mean(1)).mean()
    probed, changed = task.probed
    rises = (head(changed) > head(task.best_states(probed))[:, None])[np.isin(probed, rows)].double().mean()
    return [float(accuracy), float(gain), np.nan if head.per_log_length else float(rises)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--test", type=Path, help="held-out rows")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a model directory or Hub id")
    parser.add_argument("--chat", action="store_true", help="use the model's chat template")
    parser.add_argument("--cache", type=Path, required=True, help="file for the hidden states of this model")
    parser.add_argument("--labels", type=int, nargs="+", default=[125, 500])
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    test = read_rows(options.test) if options.test else []
    task = Task(read_rows(options.data) + test, len(test), HiddenStates(options.model, options.cache, options.chat))
    print(
        "| head | labels | accuracy | best-of-n gain | rises under unseen changes |\n| --- | ---: | --- | --- | --- |"
    )
    for name, method in METHODS.items():
        for count in options.labels:
            by_seed = []
            for seed in range(options.seeds):
                folds = [measure(task, method(task, task.pairs(a), count), b) for a, b in task.splits(seed)]
                by_seed.append(np.nanmean(folds, 0))
            errors = np.std(by_seed, 0, ddof=1) / np.sqrt(options.seeds)
            cells = [f"{mean:.3f} ± {error:.3f}" for mean, error in zip(np.mean(by_seed, 0), errors, strict=True)]
            print(f"| {name} | {count} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
