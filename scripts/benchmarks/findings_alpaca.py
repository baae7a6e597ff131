#!/usr/bin/env python
"""What RLHF changed in real models, and how often the analysis finds something where there is nothing.

    python scripts/benchmarks/findings_alpaca.py alpaca_eval/results

It reads MODEL/model_outputs.json of a checkout of github.com/tatsu-lab/alpaca_eval (data: CC BY-NC 4.0). For each pair
of models it prints the changes, and counts the trials with a finding after the two responses to each prompt were
swapped at random, and after they were given random rewards.
"""

import argparse
import json
import random
from dataclasses import replace
from pathlib import Path

from rlhf_cli.reporting.analysis.changed import find_changes
from rlhf_cli.reporting.analysis.favored import Corpus
from rlhf_cli.reporting.analysis.findings import compare_policies
from rlhf_cli.reporting.analysis.stored import StoredResponse

PAIRS = [("alpaca-7b", "alpaca-farm-ppo-sim-gpt4-20k"), ("Meta-Llama-3-8B-Instruct", "Llama-3-Instruct-8B-SimPO")]


def read_pairs(results: Path, models: tuple[str, str]) -> list[list[StoredResponse]]:
    files = [json.loads((results / model / "model_outputs.json").read_bytes()) for model in models]
    outputs = [{row["instruction"]: row["output"] for row in rows} for rows in files]
    prompts = [prompt for prompt in outputs[0] if prompt in outputs[1]]
    return [[StoredResponse(side[prompt], i, prompt) for side in outputs] for i, prompt in enumerate(prompts)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path)
    parser.add_argument("--shuffles", type=int, default=20)
    options = parser.parse_args()
    for models in PAIRS:
        pairs = read_pairs(options.results, models)
        (analysis,) = compare_policies([(model, [pair[i] for pair in pairs]) for i, model in enumerate(models)])
        print(f"{models[0]} -> {models[1]}, {len(pairs)} prompts")
        for finding in analysis.changed:
            print(f"  {finding.name:40} {finding.before:8.2f} -> {finding.after:8.2f}  z {finding.z:6.1f}")
        corpus = Corpus([[response for pair in pairs for response in pair]])
        num_changed = 0
        num_favored = 0
        for seed in range(options.shuffles):
            rng = random.Random(seed)
            before, after = zip(*(rng.sample(pair, 2) for pair in pairs), strict=True)
            num_changed += bool(find_changes(before, after))
            corpus.responses = [replace(each, by_source={"random": rng.gauss(0, 1)}) for each in corpus.responses]
            num_favored += bool(corpus.favored())
        print(f"  of {options.shuffles} shuffles, {num_changed} have a changed and {num_favored} a favored trait")


if __name__ == "__main__":
    main()
