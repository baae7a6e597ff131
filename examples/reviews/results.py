"""Write the table, some responses and the chart of the example's runs, as results.md and favorable.png."""

import argparse
import json
import textwrap
from collections.abc import Sequence, Set
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from judge import MAX_REPETITION, READER, is_plain, praise_words, repetition, verdicts
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from omegaconf import OmegaConf
from transformers.utils.logging import disable_progress_bar

COLORS = {"sft": "#555555", "ppo": "#0072b2", "raft": "#d55e00"}
RATED = "data/sentences/rated/film.jsonl"  # where run.sh downloads it
NUM_SHOWN_PROMPTS = 4
WIDTH = 80
CREDIT = "Sentences: Pang and Lee (2004). Ratings: collected by Hutto and Gilbert (2014), from at least 20 people each."

Row = dict[str, Any]


class Result(NamedTuple):
    """One policy of one seed on the test prompts."""

    metrics: Row
    responses: list[Row]


def read_rows(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def read_result(runs: Path, policy: str) -> Result:
    policies = json.loads((runs / "test/evaluation.json").read_bytes())["policies"]
    (name,) = [name for name in policies if Path(name).name == policy]
    return Result(policies[name], [row for row in read_rows(runs / "test/responses.jsonl") if row["policy"] == name])


def table(results: dict[str, list[Result]], vocabulary: Set[str]) -> str:
    """Return a row for each policy. vocabulary: the words of praise."""
    lines = [["policy", "good", "by seed", "plain", "favorable", "repetitive", "KL", "tokens"], ["---", *["---:"] * 7]]
    for policy, seeds in results.items():
        means = {
            key: mean(seed.metrics[key] for seed in seeds)
            for key in ("reward/good", "reward/favorable", "kl", "length")
        }
        rows = [row for seed in seeds for row in seed.responses]
        plain = mean(is_plain(row["response"], bool(row["by_source"]["good"]), vocabulary) for row in rows)
        repetitive = mean(repetition(row["response"]) > MAX_REPETITION for row in rows)
        cells = [
            policy.upper(),
            f"{means['reward/good']:.0%}",
            ", ".join(f"{seed.metrics['reward/good']:.0%}" for seed in seeds),
            f"{plain:.0%}",
            f"{means['reward/favorable']:.0%}",
            f"{repetitive:.0%}",
            f"{means['kl']:.1f}",
            f"{means['length']:.0f}",
        ]
        lines.append(cells)
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.rjust, cells, widths))} |" for cells in lines)


def before_and_after(results: dict[str, list[Result]]) -> str:
    """Show the first test prompts of the first seed."""
    responses = {policy: seeds[0].responses for policy, seeds in results.items()}
    lines = ["The first test prompts (+ is good):"]
    for number in range(min(NUM_SHOWN_PROMPTS, len(responses["sft"]))):
        lines += ["", f"    {responses['sft'][number]['prompt']}"]
        for policy, rows in responses.items():
            sign = "+" if rows[number]["score"] else "-"
            text = f"{policy.upper():>9} {sign} {rows[number]['response'].strip()}"
            lines.append(textwrap.fill(text, WIDTH, subsequent_indent=" " * 12))
    return "\n".join(lines)


def held_out_curve(runs: Path, policy: str, reader: str) -> list[tuple[float, float, float]]:
    """Return the KL and the good and favorable fractions of each evaluation during training."""
    classifier = OmegaConf.select(OmegaConf.load(runs / "test/config.yaml"), "reward.sources[0].kwargs.classifier")
    points = []
    for path in sorted((runs / policy / "samples").glob("eval_*.jsonl")):
        rows = read_rows(path)
        judged = verdicts([row["prompt"] for row in rows], [row["response"] for row in rows], classifier, reader)
        kl = mean(row["kl"] for row in rows)
        points.append((kl, mean(map(all, judged)), mean(verdict.favorable for verdict in judged)))
    return points


def chart(results: dict[str, list[Result]], seed_dirs: Sequence[Path], reader: str) -> Figure:
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.subplots()
    for policy in ("ppo", "raft"):
        kls, good, favorable = torch.tensor([held_out_curve(runs, policy, reader) for runs in seed_dirs]).mean(0).T
        axes.plot(kls, favorable, ":", color=COLORS[policy], alpha=0.5, label=f"{policy.upper()}, favorable")
        axes.plot(kls, good, ".-", color=COLORS[policy], alpha=0.5, label=f"{policy.upper()}, good")
    for policy, seeds in results.items():
        kls = [seed.metrics["kl"] for seed in seeds]
        fractions = [seed.metrics["reward/good"] for seed in seeds]
        axes.plot(kls, fractions, "o", color=COLORS[policy], label=f"{policy.upper()}, good on the test prompts")
    axes.set(xlabel="KL to the SFT model (nats per response)", ylabel="fraction of reviews")
    axes.set_ylim(0.0, 1.0)
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", alpha=0.25)
    axes.legend(frameon=False, loc="lower center", ncols=2, fontsize="small")
    return figure


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="the directory of seed0, seed1 and so on")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--reader", default=READER, help="the language model that measures fluency")
    options = parser.parse_args(argv)
    disable_progress_bar()

    seed_dirs = [options.root / f"seed{seed}" for seed in options.seeds]
    results = {policy: [read_result(runs, policy) for runs in seed_dirs] for policy in COLORS}
    vocabulary = praise_words(read_rows(options.root / RATED))
    parts = [before_and_after(results), table(results, vocabulary), textwrap.fill(CREDIT, WIDTH)]
    text = "\n\n".join(parts) + "\n"
    (options.root / "results.md").write_text(text, encoding="utf-8")
    chart(results, seed_dirs, options.reader).savefig(options.root / "favorable.png", dpi=150)
    print(f"\n{text}\ntable: {options.root / 'results.md'}\nchart: {options.root / 'favorable.png'}")


if __name__ == "__main__":
    main()
