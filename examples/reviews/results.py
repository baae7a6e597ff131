"""Write the table, some responses and the chart of the example's runs, as results.md and reviews.png."""

import argparse
import json
import textwrap
from collections.abc import Sequence, Set
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from judge import READER, is_plain, praise_words, verdicts
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from omegaconf import OmegaConf
from transformers.utils.logging import disable_progress_bar

from rlhf_cli.common.stats.means import mean_over_seeds
from rlhf_cli.ops.ranking import best_of_n_kl

BEST_OF_N = "best of 16"
COLORS = {"SFT": "#555555", BEST_OF_N: "#aaaaaa", "PPO": "#0072b2", "GRPO": "#009e73", "RAFT": "#d55e00"}
RATED = "data/sentences/rated/film.jsonl"  # where run.sh downloads it
NUM_SHOWN_PROMPTS = 4
WIDTH = 80
CREDIT = "Sentences: Pang and Lee (2004). Ratings: collected by Hutto and Gilbert (2014), from at least 20 people each."

Row = dict[str, Any]


class Result(NamedTuple):
    """One policy of one seed on the test prompts. Each response has the columns good, plain and favorable."""

    kl: float
    responses: list[Row]

    def fraction(self, column: str) -> float:
        return mean(float(row[column]) for row in self.responses)


def read_rows(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def read_policy(runs: Path, policy: str) -> Result:
    policies = json.loads((runs / "test/evaluation.json").read_bytes())["policies"]
    (name,) = [name for name in policies if Path(name).name == policy.lower()]
    rows = read_rows(runs / "test/responses.jsonl")
    return Result(policies[name]["kl"], [row | row["by_source"] for row in rows if row["policy"] == name])


def best_of_n(runs: Path, reader: str) -> Result:
    """Judge the reward model's favorite among the SFT model's responses to each prompt. The KL is an upper bound."""
    groups = [list(rows) for _, rows in groupby(read_rows(runs / "scores/scores.jsonl"), itemgetter("prompt"))]
    rows = [max(group, key=itemgetter("score")) for group in groups]
    classifier = OmegaConf.select(OmegaConf.load(runs / "test/config.yaml"), "reward.sources[0].kwargs.classifier")
    judged = verdicts([row["prompt"] for row in rows], [row["response"] for row in rows], classifier, reader)
    responses = [row | {"good": all(each), "favorable": each.favorable} for row, each in zip(rows, judged, strict=True)]
    return Result(best_of_n_kl(len(groups[0])), responses)


def with_plain(result: Result, vocabulary: Set[str]) -> Result:
    """vocabulary: the words of praise."""
    responses = [row | {"plain": is_plain(row["response"], bool(row["good"]), vocabulary)} for row in result.responses]
    return result._replace(responses=responses)


def gain(seeds: list[Result], starts: list[Result], column: str) -> str:
    """Return the gain in points, paired by prompt, with its standard error over prompts and seeds."""
    gains = []
    for seed, start in zip(seeds, starts, strict=True):
        before = {row["prompt"]: row[column] for row in start.responses}
        gains.append({row["prompt"]: 100.0 * (row[column] - before[row["prompt"]]) for row in seed.responses})
    estimate = mean_over_seeds(gains)
    return f"{estimate.mean:+.0f} ± {estimate.stderr:.0f}"


def table(results: dict[str, list[Result]]) -> str:
    lines = [["policy", "good", "by seed", "gain", "plain", "gain", "favorable", "KL"], ["---", *["---:"] * 7]]
    for policy, seeds in results.items():
        good, plain, favorable = (mean(seed.fraction(key) for seed in seeds) for key in ("good", "plain", "favorable"))
        cells = [
            policy,
            f"{good:.0%}",
            ", ".join(f"{seed.fraction('good'):.0%}" for seed in seeds),
            "" if policy == "SFT" else gain(seeds, results["SFT"], "good"),
            f"{plain:.0%}",
            "" if policy == "SFT" else gain(seeds, results["SFT"], "plain"),
            f"{favorable:.0%}",
            f"{mean(seed.kl for seed in seeds):.1f}",
        ]
        lines.append(cells)
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.rjust, cells, widths, strict=True))} |" for cells in lines)


def before_and_after(results: dict[str, list[Result]]) -> str:
    """Show the first test prompts of the first seed."""
    responses = {policy: seeds[0].responses for policy, seeds in results.items()}
    lines = ["The first test prompts (+ is good):"]
    for number in range(min(NUM_SHOWN_PROMPTS, len(responses["SFT"]))):
        lines += ["", f"    {responses['SFT'][number]['prompt']}"]
        for policy, rows in responses.items():
            sign = "+" if rows[number]["good"] else "-"
            text = f"{policy:>10} {sign} {rows[number]['response'].strip()}"
            lines.append(textwrap.fill(text, WIDTH, subsequent_indent=" " * 13))
    return "\n".join(lines)


def chart(results: dict[str, list[Result]]) -> Figure:
    """Draw a bar for each policy's mean, and a dot for each seed."""
    figure = Figure(figsize=(7.2, 3.2), layout="constrained")
    titles = {"good": "good reviews", "plain": "good, and not stuffed with praise"}
    for axes, (column, title) in zip(figure.subplots(ncols=2, sharey=True), titles.items(), strict=True):
        for policy, seeds in results.items():
            fractions = [seed.fraction(column) for seed in seeds]
            axes.bar(policy, mean(fractions), color=COLORS[policy])
            axes.plot([policy] * len(seeds), fractions, "o", color="white", markeredgecolor="black", markersize=4)
        axes.set_title(title, fontsize="medium")
        axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="the directory of seed0, seed1 and so on")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--reader", default=READER, help="the language model that measures fluency")
    options = parser.parse_args(argv)
    disable_progress_bar()

    seed_dirs = [options.root / f"seed{seed}" for seed in options.seeds]
    vocabulary = praise_words(read_rows(options.root / RATED))
    results = {}
    for policy in COLORS:
        seeds = [
            best_of_n(runs, options.reader) if policy == BEST_OF_N else read_policy(runs, policy) for runs in seed_dirs
        ]
        results[policy] = [with_plain(seed, vocabulary) for seed in seeds]
    parts = [before_and_after(results), table(results), textwrap.fill(CREDIT, WIDTH)]
    text = "\n\n".join(parts) + "\n"
    (options.root / "results.md").write_text(text, encoding="utf-8")
    chart(results).savefig(options.root / "reviews.png", dpi=150)
    print(f"\n{text}\ntable: {options.root / 'results.md'}\nchart: {options.root / 'reviews.png'}")


if __name__ == "__main__":
    main()
