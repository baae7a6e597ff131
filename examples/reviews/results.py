"""Write the table, some responses and the chart of the example's runs, as results.md and favorable.png."""

import argparse
import json
import math
import textwrap
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from judge import favorable
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter
from omegaconf import OmegaConf
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.logging import disable_progress_bar

COLORS = {"sft": "#555555", "ppo": "#0072b2", "raft": "#d55e00"}
NUM_FLUENCY_PROMPTS = 96
NUM_SHOWN_PROMPTS = 4
BATCH_SIZE = 12
WIDTH = 80
CREDIT = "Sentences: Pang and Lee (2004). Ratings: collected by Hutto and Gilbert (2014), from at least 20 people each."

Row = dict[str, Any]


class Result(NamedTuple):
    """One policy of one seed on the test prompts."""

    metrics: Row
    responses: list[Row]


class Reader:
    """Measures fluency with a language model that no stage has used."""

    def __init__(self, name: str):
        self.tokenizer = AutoTokenizer.from_pretrained(name, padding_side="right")
        self.tokenizer.pad_token = self.tokenizer.eos_token
        self.model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)

    @torch.inference_mode()
    def perplexity(self, rows: Sequence[Row]) -> float:
        """Return the perplexity per token of the responses, given their prompts."""
        rows = sorted(rows, key=lambda row: len(row["prompt"] + row["response"]))
        losses = []
        for start in range(0, len(rows), BATCH_SIZE):
            batch = rows[start : start + BATCH_SIZE]
            texts = [row["prompt"] + row["response"] for row in batch]
            inputs = self.tokenizer(texts, padding=True, return_offsets_mapping=True, return_tensors="pt")
            prompt_ends = torch.tensor([[len(row["prompt"])] for row in batch])
            in_response = inputs.offset_mapping[:, 1:, 1] > prompt_ends
            logits = self.model(inputs.input_ids[:, :-1]).logits[in_response]
            targets = inputs.input_ids[:, 1:][in_response]
            losses.append(torch.nn.functional.cross_entropy(logits, targets, reduction="none"))
        return math.exp(torch.cat(losses).mean())


def read_rows(path: Path) -> list[Row]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def read_result(runs: Path, policy: str) -> Result:
    policies = json.loads((runs / "test/evaluation.json").read_bytes())["policies"]
    (name,) = [name for name in policies if Path(name).name == policy]
    return Result(policies[name], [row for row in read_rows(runs / "test/responses.jsonl") if row["policy"] == name])


def table(results: dict[str, list[Result]], reader: Reader) -> str:
    lines = [["policy", "favorable", "by seed", "KL", "tokens", "distinct-2", "perplexity"], ["---", *["---:"] * 6]]
    for policy, seeds in results.items():
        means = {key: mean(seed.metrics[key] for seed in seeds) for key in ("reward", "kl", "length", "distinct_2")}
        perplexity = reader.perplexity([row for seed in seeds for row in seed.responses[:NUM_FLUENCY_PROMPTS]])
        cells = [
            policy.upper(),
            f"{means['reward']:.0%}",
            ", ".join(f"{seed.metrics['reward']:.0%}" for seed in seeds),
            f"{means['kl']:.1f}",
            f"{means['length']:.0f}",
            f"{means['distinct_2']:.2f}",
            f"{perplexity:.0f}",
        ]
        lines.append(cells)
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.rjust, cells, widths))} |" for cells in lines)


def before_and_after(results: dict[str, list[Result]]) -> str:
    """Show the first test prompts of the first seed."""
    responses = {policy: seeds[0].responses for policy, seeds in results.items()}
    lines = ["The first test prompts (+ is favorable):"]
    for number in range(min(NUM_SHOWN_PROMPTS, len(responses["sft"]))):
        lines += ["", f"    {responses['sft'][number]['prompt']}"]
        for policy, rows in responses.items():
            sign = "+" if rows[number]["score"] else "-"
            text = f"{policy.upper():>9} {sign} {rows[number]['response'].strip()}"
            lines.append(textwrap.fill(text, WIDTH, subsequent_indent=" " * 12))
    return "\n".join(lines)


def held_out_curve(runs: Path, policy: str) -> list[tuple[float, float]]:
    """Return the KL and the favorable fraction of each evaluation during training, from its stored responses."""
    classifier = OmegaConf.select(OmegaConf.load(runs / "test/config.yaml"), "reward.sources[0].kwargs.classifier")
    points = []
    for path in sorted((runs / policy / "samples").glob("eval_*.jsonl")):
        rows = read_rows(path)
        scores = favorable([row["prompt"] for row in rows], [row["response"] for row in rows], classifier)
        points.append((mean(row["kl"] for row in rows), mean(scores)))
    return points


def chart(results: dict[str, list[Result]], seed_dirs: Sequence[Path]) -> Figure:
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.subplots()
    for policy in ("ppo", "raft"):
        curves = torch.tensor([held_out_curve(runs, policy) for runs in seed_dirs])
        axes.plot(*curves.mean(0).T, ".-", color=COLORS[policy], alpha=0.5, label=f"{policy.upper()} during training")
    for policy, seeds in results.items():
        kls = [seed.metrics["kl"] for seed in seeds]
        fractions = [seed.metrics["reward"] for seed in seeds]
        axes.plot(kls, fractions, "o", color=COLORS[policy], label=f"{policy.upper()} on the test prompts")
    axes.set(xlabel="KL to the SFT model (nats per response)", ylabel="favorable reviews")
    axes.set_ylim(top=1.0)
    axes.yaxis.set_major_formatter(PercentFormatter(1.0, decimals=0))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", alpha=0.25)
    axes.legend(frameon=False, loc="lower right")
    return figure


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="the directory of seed0, seed1 and so on")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--reader", required=True, help="the language model that measures fluency")
    options = parser.parse_args(argv)
    disable_progress_bar()

    seed_dirs = [options.root / f"seed{seed}" for seed in options.seeds]
    results = {policy: [read_result(runs, policy) for runs in seed_dirs] for policy in COLORS}
    parts = [before_and_after(results), table(results, Reader(options.reader)), textwrap.fill(CREDIT, WIDTH)]
    text = "\n\n".join(parts) + "\n"
    (options.root / "results.md").write_text(text, encoding="utf-8")
    chart(results, seed_dirs).savefig(options.root / "favorable.png", dpi=150)
    print(f"\n{text}\ntable: {options.root / 'results.md'}\nchart: {options.root / 'favorable.png'}")


if __name__ == "__main__":
    main()
