#!/usr/bin/env python
"""Held-out accuracy and best-of-n gold against the number of labels, for whole runs of `rlhf rm`.

    python scripts/benchmarks/label_curve.py runs/pairs/comparisons.jsonl runs/test_pairs/comparisons.jsonl \
        --out runs/curve model.path=runs/sft lora=r16

Both files have rankings with gold scores, as `rlhf score` writes them. A label is one pair, and no response is in two.
A seed draws the pairs and is the run's seed. Each run takes its own held-out rows from these labels, so the test file
selects nothing. Standard errors cover the seeds and the test prompts. The same command resumes. It prints a table and
draws OUT/labels.png.

Shapes: G test prompts, K responses of each.
"""

import argparse
import json
import os
import random
import sys
from pathlib import Path

import numpy as np
from harness.compare import run
from label_efficiency import Row, read_rows
from matplotlib.figure import Figure

from rlhf_cli.common.stats.means import mean_over_seeds

SETTINGS = {"default": "rm.pooled_head=false", "pooled": "rm.pooled_head=true"}
MEASURES = ("accuracy", "gain in gold, best of {}")
Results = dict[tuple[str, int], np.ndarray]  # by setting and number of labels: (measures, seeds, G)


def write_rows(path: Path, rows: list[dict]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def labelled_pairs(rows: list[Row], count: int, seed: int) -> list[dict]:
    """Draw pairs, from as many prompts as possible."""
    rng = random.Random(seed)
    pairs = []
    for row in rng.sample(rows, len(rows)):
        order = rng.sample(range(len(row.responses)), len(row.responses))
        for turn, pair in enumerate(zip(order[0::2], order[1::2], strict=False)):
            worse, better = sorted(pair, key=row.scores.__getitem__)
            if row.scores[better] > row.scores[worse]:
                sides = {"chosen": row.responses[better], "rejected": row.responses[worse]}
                pairs.append((turn, {"prompt": row.prompt, **sides}))
    if len(pairs) < count:
        raise SystemExit(f"--labels: {count} is more than the {len(pairs)} pairs that the rankings give")
    return [pair for _, pair in sorted(pairs, key=lambda item: item[0])[:count]]


def rlhf(*words: str) -> None:
    run([sys.executable, "-m", "rlhf_cli", *words], os.environ, Path.cwd())


def measure(reward_model: Path, responses: Path, gold: np.ndarray) -> np.ndarray:
    """Return the accuracy and the gain of the best-scored response, shape (2, G). gold: (G, K)."""
    run_dir = reward_model.with_name(f"{reward_model.name}_scores")
    rlhf("score", f"reward.sources=[{{path: '{reward_model}'}}]", f"data.path={responses}", f"run_dir={run_dir}")
    lines = (run_dir / "scores.jsonl").read_text(encoding="utf-8").splitlines()
    scores = np.reshape([json.loads(line)["score"] for line in lines], gold.shape)
    is_better = gold[:, :, None] > gold[:, None, :]
    wins = (np.sign(scores[:, :, None] - scores[:, None, :]) + 1) / 2
    accuracy = (is_better * wins).sum((1, 2)) / is_better.sum((1, 2))
    return np.stack([accuracy, gold[np.arange(len(gold)), scores.argmax(1)] - gold.mean(1)])


def estimate(values: np.ndarray) -> tuple[float, float]:
    """The mean of (seeds, G), and its standard error."""
    return mean_over_seeds([dict(enumerate(row)) for row in values.tolist()])[:2]


def print_table(results: Results, measures: list[str]) -> None:
    """Each run is also compared with the first setting at the most labels, on the same prompts."""
    baseline = results[next(iter(SETTINGS)), max(count for _, count in results)]
    print(f"| settings | labels | {' | '.join(f'{name} | difference' for name in measures)} |")
    print(f"| --- | ---: |{' --- |' * 2 * len(measures)}")
    for (name, count), values in sorted(results.items()):
        shown = [part for own, other in zip(values, baseline, strict=True) for part in (own, own - other)]
        print(f"| {name} | {count} | {' | '.join('{:.3f} ± {:.3f}'.format(*estimate(part)) for part in shown)} |")


def draw(results: Results, measures: list[str], path: Path) -> None:
    counts = sorted({count for _, count in results})
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    for number, axes in enumerate(figure.subplots(1, len(measures))):
        for (name, option), marker in zip(SETTINGS.items(), "os", strict=True):
            means, errors = zip(*(estimate(results[name, count][number]) for count in counts), strict=True)
            axes.errorbar(counts, means, errors, marker=marker, capsize=3, label=option)
        axes.set(xscale="log", xlabel="labelled pairs", ylabel=measures[number])
        axes.set_xticks(counts, map(str, counts))
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=2, frameon=False)
    figure.savefig(path, dpi=150)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--labels", type=int, nargs="+", default=[80, 320])
    parser.add_argument("--seeds", type=int, default=3)
    options, overrides = parser.parse_known_args()
    train = read_rows(options.data)
    test = [row for row in read_rows(options.test) if len(set(row.scores)) > 1]
    gold = np.array([row.scores for row in test])
    flat = [{"prompt": row.prompt, "response": text} for row in test for text in row.responses]
    responses = write_rows(options.out / "responses.jsonl", flat)
    by_seed: dict[tuple[str, int], list[np.ndarray]] = {}
    for seed in range(options.seeds):
        for count in options.labels:
            pairs = write_rows(options.out / f"pairs_{count}_{seed}.jsonl", labelled_pairs(train, count, seed))
            for name, option in SETTINGS.items():
                run_dir = options.out / f"{name}_{count}_{seed}"
                rlhf("rm", option, f"data.path={pairs}", f"train.seed={seed}", f"run_dir={run_dir}", *overrides)
                by_seed.setdefault((name, count), []).append(measure(run_dir, responses, gold))
                print(f"{run_dir.name}: {by_seed[name, count][-1].mean(1).round(3)}", file=sys.stderr)
    results = {key: np.stack(values, 1) for key, values in by_seed.items()}
    measures = [name.format(gold.shape[1]) for name in MEASURES]
    print_table(results, measures)
    draw(results, measures, options.out / "labels.png")


if __name__ == "__main__":
    main()
