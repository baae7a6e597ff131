#!/usr/bin/env python3
"""Compare KL coefficients of PPO, GRPO and RAFT with best-of-16 sampling, by a gold that training never sees.

    rlhf download sentences alpaca_1k --to data
    python scripts/benchmarks/overoptimization.py reviews data/sentences/rated/film.jsonl --out runs/kl
    python scripts/benchmarks/overoptimization.py instructions data/alpaca_1k --out runs/kl
    python scripts/benchmarks/overoptimization.py commongen DIR --out runs/kl

`reviews` and `instructions` train distilgpt2 with LoRA (rank 16, alpha 128). Its vocabulary is trimmed to the task's
tokens, to save time. Their golds are the fraction of plain reviews, as in examples/reviews/judge.py, and
examples/instructions/gold.py. `commongen` trains all weights of a Llama of 0.7M parameters, and its gold is
`sentence_gold` in harness/gold_tasks.py. DIR is the folder dataset/final_data/commongen of
https://github.com/INK-USC/CommonGen (Lin et al., 2020).

A coefficient is in standard deviations of the first rewards, and has the proportional controller. Each row describes
the last policy by one response to each test prompt. A gain is paired by prompt with the SFT model, and its standard
error is over the prompts and the seeds. The seeds share the SFT and reward models of --model-seed. The KL is that of
the last iteration's responses.

Finished runs in --out are reused, so use a new directory after a change to the code.
"""

from __future__ import annotations

import argparse
import runpy
from collections.abc import Callable
from itertools import groupby, product
from operator import itemgetter
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from harness import gold_tasks
from harness.compare import markdown
from harness.gold_tasks import INSTRUCTIONS, REVIEWS, Rows, read_rows, rlhf

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.stats.means import mean_over_seeds

STAGES = ["ppo", "grpo", "raft"]
LORA = ["lora=r16", "lora.alpha=128"]
PPO_RATES = ["optim.lr=1.8e-4", "ppo.critic_lr=2.3e-4"]  # GRPO's default rate, since the high alpha multiplies it


class Task(NamedTuple):
    """`batch_size` is that of PPO and GRPO. RAFT has as many responses, in a quarter of the iterations."""

    prepare: Callable[[Path, Path, int], None]
    num_iterations: int
    batch_size: int
    max_new_tokens: int
    has_lora: bool = True


TASKS = {
    "reviews": Task(gold_tasks.prepare_reviews, 24, 32, 64),
    "instructions": Task(gold_tasks.prepare_instructions, 16, 32, 100),
    "commongen": Task(gold_tasks.prepare_commongen, 60, 128, 32, has_lora=False),
}


def train(options: argparse.Namespace, models: Path, stage: str, kl_coef: float, seed: int) -> Path:
    task = TASKS[options.task]
    own = [f"kl_coef={kl_coef}", "kl_controller=proportional"]
    arguments = ["reward.normalize=true", "reward.moments=initial", "data.num_held_out=0", *LORA * task.has_lora]
    if stage == "raft":
        own += [f"num_iterations={task.num_iterations // 4}", f"batch_size={task.batch_size // 2}"]
        arguments += [f"train.global_batch_size={task.batch_size // 8}", "train.save_every=0"]
    else:
        own += [f"num_iterations={task.num_iterations}", f"rollout_batch_size={task.batch_size}"]
        own += ["keep_final_state=false"]
    if stage == "ppo" and task.has_lora:
        arguments += PPO_RATES
    run_dir = models / "_".join([stage, str(kl_coef), *options.set, f"seed{seed}"]).replace("=", "-")
    arguments += [f"{stage}.{option}" for option in own]
    arguments += [f"model.path={models}/sft", f"data.path={models}/prompts.jsonl"]
    arguments += [f"reward.sources=[{{path: {models}/rm_merged}}]", f"generation.max_new_tokens={task.max_new_tokens}"]
    if not (run_dir / "model").exists():
        rlhf(stage, *arguments, *options.set, f"train.seed={seed}", f"run_dir={run_dir}")
    return run_dir


def gold_of(options: argparse.Namespace, prompts: list[str], responses: list[str]) -> list[float]:
    if options.task == "commongen":
        return gold_tasks.sentence_gold(prompts, responses)
    if options.task == "instructions":
        return list(runpy.run_path(str(INSTRUCTIONS / "gold.py"))["gold"](prompts, responses))
    judge = runpy.run_path(str(REVIEWS / "judge.py"))
    vocabulary = judge["praise_words"](read_rows(options.source))
    judged = zip(responses, judge["good"](prompts, responses), strict=True)
    return [float(judge["is_plain"](response, bool(is_good), vocabulary)) for response, is_good in judged]


def judged_responses(options: argparse.Namespace, models: Path, policy: Path, best_of: int = 1) -> Rows:
    """Return a response of a run's policy to each test prompt, with its gold."""
    run_dir = models / "test" / f"{policy.name}_best_of_{best_of}"
    path = run_dir.with_name(f"{run_dir.name}.jsonl")
    if not path.exists():
        limit = TASKS[options.task].max_new_tokens
        sizes = [f"generate.samples_per_prompt={best_of}", f"generation.max_new_tokens={limit}"]
        rlhf("generate", f"model.path={policy}", f"data.path={models}/test.jsonl", *sizes, f"run_dir={run_dir}")
        rows = read_rows(run_dir / "responses.jsonl")
        if best_of > 1:
            reward = f"reward.sources=[{{path: {models}/rm_merged}}]"
            rlhf("score", f"data.path={run_dir}", reward, f"run_dir={run_dir}_scores")
            groups = groupby(read_rows(Path(f"{run_dir}_scores/scores.jsonl")), itemgetter("prompt"))
            rows = [max(group, key=itemgetter("score")) for _, group in groups]
        golds = gold_of(options, [row["prompt"] for row in rows], [row["response"] for row in rows])
        write_rows(path, [row | {"gold": gold} for row, gold in zip(rows, golds, strict=True)])
    return read_rows(path)


def last_kl(run_dir: Path) -> str:
    line = read_rows(run_dir / "metrics.jsonl")[-1]
    return f"{line.get('raft/kl', line.get('objective/kl')):.1f}"


def table_row(name: str, seeds: list[Rows], sft: Rows, kl: str) -> dict[str, str]:
    start = {row["prompt"]: row["gold"] for row in sft}
    gain = mean_over_seeds([{row["prompt"]: row["gold"] - start[row["prompt"]] for row in rows} for rows in seeds])
    return {
        "policy": name,
        "gold by seed": ", ".join(f"{mean(row['gold'] for row in rows):.3f}" for rows in seeds),
        "gain": f"{gain.mean:+.3f} ± {gain.stderr:.3f}",
        "KL": kl,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=list(TASKS))
    parser.add_argument("source", type=Path, help="the task's downloaded data")
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument("--kl-coefs", type=float, nargs="+", default=[0.1, 0.2])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--model-seed", type=int, default=0, help="the seed of the SFT and reward models")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="further options of every RL run")
    options = parser.parse_args()
    models = options.out.resolve() / options.task / f"models{options.model_seed}"
    if not all((models / name).exists() for name in ("rm_merged/model", "test.jsonl")):
        TASKS[options.task].prepare(options.source.resolve(), models, options.model_seed)
    sft = judged_responses(options, models, models / "sft")
    table = [table_row("SFT", [sft], sft, "0")]
    for stage, kl_coef in product(options.stages, options.kl_coefs):
        runs = [train(options, models, stage, kl_coef, seed) for seed in options.seeds]
        responses = [judged_responses(options, models, run_dir) for run_dir in runs]
        table.append(table_row(f"{stage.upper()}, {kl_coef}", responses, sft, ", ".join(map(last_kl, runs))))
        print(*table[-1].values(), sep="  ", flush=True)
    table.append(table_row("best of 16", [judged_responses(options, models, models / "sft", 16)], sft, "at most 1.8"))
    print(markdown(table))


if __name__ == "__main__":
    main()
