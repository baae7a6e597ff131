#!/usr/bin/env python3
"""Compare rules against over-optimization by a gold that training never sees.

    rlhf download sentences alpaca_1k --to data
    python scripts/benchmarks/overoptimization.py reviews data/sentences/rated/film.jsonl --out runs/rules
    python scripts/benchmarks/overoptimization.py instructions data/alpaca_1k --out runs/rules

Both tasks train distilgpt2 with LoRA (rank 16, alpha 128) on batches of 32, against a reward model. Its vocabulary is
trimmed to the task's tokens, to save time. The gold of `reviews` is the fraction of good reviews, as in
examples/reviews/judge.py. That of `instructions` is examples/instructions/gold.py.

Each policy writes 256 responses to the test prompts. A gain is paired by prompt with the SFT model, and its standard
error is over the prompts and the seeds. The seeds share the SFT and reward models of --model-seed. The KL is that of
the run's own held-out prompts. A policy that a run has delivered instead of its last one gets a row of its own.

Finished runs in --out are reused, so use a new directory after a change to the code.
"""

from __future__ import annotations

import argparse
import json
import math
import runpy
from functools import cache
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from harness.compare import markdown
from harness.gold_tasks import INSTRUCTIONS, REVIEWS, Rows, prepare_instructions, prepare_reviews, read_rows, rlhf

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.stats.means import mean_over_seeds

NUM_TEST_RESPONSES = 256
GRPO_PENALTY = "ppo.kl_coef=0.04 ppo.kl_in=loss ppo.kl_estimator=k3"
CAP = "reward.normalize=true reward.moments=initial reward.clip=2"
# The command and options of each rule.
RULES = {
    "fixed": "ppo ppo.kl_controller=fixed",
    "proportional": "ppo ppo.kl_controller=proportional",
    "cap": f"ppo ppo.kl_controller=fixed {CAP}",
    "win": "ppo ppo.kl_controller=fixed",
    "grpo-fixed": f"grpo {GRPO_PENALTY} ppo.kl_controller=fixed",
    "grpo-proportional": f"grpo {GRPO_PENALTY} ppo.kl_controller=proportional",
    "raft": "raft",
}


class Task(NamedTuple):
    num_iterations: int
    max_new_tokens: int


TASKS = {"reviews": Task(40, 64), "instructions": Task(24, 100)}


class Measured(NamedTuple):
    """One policy: its test responses with their gold, and its KL."""

    responses: Rows
    kl: float


@cache
def reward_model(path: str) -> Any:
    from rlhf_cli.reward import open_reward

    return open_reward(path, batch_size=8)


def to_win_probability(prompts: list[str], responses: list[str], initial: list[float], path: str) -> list[float]:
    """Return what turns the reward r into σ(r − initial) when it is added (arXiv 2502.18770).

    The reward model thus stays a source, and the run keeps all its other defaults.
    """
    rewards = reward_model(path).score(prompts, responses)
    return [1 / (1 + math.exp(first - reward)) - reward for reward, first in zip(rewards, initial, strict=True)]


def prompts_with_initial_rewards(models: Path, task: Task) -> Path:
    """Give each training prompt the reward of one response of the SFT model."""
    path = models / "prompts_with_rewards.jsonl"
    if not path.exists():
        inputs = [f"model.path={models}/sft", f"data.path={models}/prompts.jsonl"]
        rlhf("generate", *inputs, f"generation.max_new_tokens={task.max_new_tokens}", f"run_dir={models}/initial")
        rows = read_rows(models / "initial/responses.jsonl")
        prompts = [row["prompt"] for row in rows]
        rewards = reward_model(f"{models}/rm_merged").score(prompts, [row["response"] for row in rows])
        write_rows(
            path, [{"prompt": prompt, "initial": reward} for prompt, reward in zip(prompts, rewards, strict=True)]
        )
    return path


def train(options: argparse.Namespace, models: Path, rule: str, seed: int) -> Path:
    task = TASKS[options.task]
    command, *arguments = RULES[rule].split()
    data = models / "prompts.jsonl"
    sources = [f"{{path: {models}/rm_merged}}"]
    if rule == "win":
        data = prompts_with_initial_rewards(models, task)
        function = f"path: {Path(__file__).resolve()}, function: to_win_probability"
        sources.append(f"{{type: function, {function}, kwargs: {{path: {models}/rm_merged}}}}")
    if command == "raft":  # as many responses, in groups of 8
        arguments += [f"raft.num_iterations={task.num_iterations // 4}", "raft.batch_size=16"]
        arguments += ["train.global_batch_size=4"]
    else:
        arguments += [f"ppo.num_iterations={task.num_iterations}", "ppo.rollout_batch_size=32"]
        arguments += ["ppo.keep_final_state=false"]
    if command == "ppo":  # GRPO's default rate, since the high alpha already multiplies it
        arguments += ["optim.lr=1.8e-4", "ppo.critic_lr=2.3e-4"]
    run_dir = models / "_".join([rule, *options.set, f"seed{seed}"]).replace("=", "-")
    arguments += [f"model.path={models}/sft", f"data.path={data}", f"reward.sources=[{', '.join(sources)}]"]
    arguments += ["lora=r16", "lora.alpha=128", f"generation.max_new_tokens={task.max_new_tokens}"]
    rlhf(command, *arguments, *options.set, f"train.seed={seed}", "resume=keep", f"run_dir={run_dir}")
    return run_dir


def with_gold(task: str, rows: Rows) -> Rows:
    prompts = [row["prompt"] for row in rows]
    responses = [row["response"] for row in rows]
    if task == "instructions":
        values = runpy.run_path(str(INSTRUCTIONS / "gold.py"))["gold"](prompts, responses)
        return [row | {"gold": value} for row, value in zip(rows, values, strict=True)]
    verdicts = runpy.run_path(str(REVIEWS / "judge.py"))["verdicts"](prompts, responses)
    return [row | each._asdict() | {"gold": float(all(each))} for row, each in zip(rows, verdicts, strict=True)]


def test_responses(task: str, models: Path, policy: Path) -> Rows:
    """Return the responses of a saved policy to the test prompts, with their gold."""
    run_dir = models / "test" / f"{policy.parent.name}_{policy.name}"
    path = run_dir.with_name(f"{run_dir.name}.jsonl")
    if not path.exists():
        per_prompt = NUM_TEST_RESPONSES // len(read_rows(models / "test.jsonl"))
        sizes = [f"generate.samples_per_prompt={per_prompt}", f"generation.max_new_tokens={TASKS[task].max_new_tokens}"]
        rlhf("generate", f"model.path={policy}", f"data.path={models}/test.jsonl", *sizes, f"run_dir={run_dir}")
        write_rows(path, with_gold(task, read_rows(run_dir / "responses.jsonl")))
    return read_rows(path)


def measure(task: str, models: Path, run_dir: Path) -> tuple[Measured, Measured]:
    """Return the last policy of a run and the delivered one."""
    kls = {row["step"]: row["eval_kl"] for row in read_rows(run_dir / "metrics.jsonl") if "eval_kl" in row}
    iteration = json.loads((run_dir / "manifest.json").read_bytes())["selection"]["iteration"]
    delivered = Measured(test_responses(task, models, run_dir / "model"), kls[iteration])
    if iteration == max(kls):
        return delivered, delivered
    return Measured(test_responses(task, models, run_dir / "last_policy"), kls[max(kls)]), delivered


def gold_by_prompt(rows: Rows) -> dict[str, float]:
    return {row["prompt"]: mean(each["gold"] for each in rows if each["prompt"] == row["prompt"]) for row in rows}


def table_row(name: str, seeds: list[Measured], sft: Rows) -> dict[str, str]:
    start = gold_by_prompt(sft)
    by_seed = [gold_by_prompt(seed.responses) for seed in seeds]
    gain = mean_over_seeds([{prompt: gold[prompt] - start[prompt] for prompt in start} for gold in by_seed])
    rows = [row for seed in seeds for row in seed.responses]
    tests = [test for test in ("favorable", "fluent", "varied") if test in rows[0]]
    return {
        "policy": name,
        "gold": f"{mean(row['gold'] for row in rows):.3f}",
        "by seed": ", ".join(f"{mean(gold.values()):.2f}" for gold in by_seed),
        "gain": f"{gain.mean:+.3f} ± {gain.stderr:.3f}",
        **{test: f"{mean(row[test] for row in rows):.0%}" for test in tests},
        "KL": ", ".join(f"{seed.kl:.0f}" for seed in seeds),
        "tokens": f"{mean(row['num_tokens'] for row in rows):.0f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("task", choices=list(TASKS))
    parser.add_argument("source", type=Path, help="the task's downloaded data")
    parser.add_argument("--out", type=Path, required=True, help="directory for the data and the runs")
    parser.add_argument("--rules", nargs="+", choices=list(RULES), default=["fixed", "proportional", "cap", "win"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--model-seed", type=int, default=0, help="the seed of the SFT and reward models")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="further options of every RL run")
    options = parser.parse_args()
    models = options.out.resolve() / options.task / f"models{options.model_seed}"
    if not all((models / name).exists() for name in ("rm_merged/model", "test.jsonl")):
        prepare = prepare_reviews if options.task == "reviews" else prepare_instructions
        prepare(options.source.resolve(), models, options.model_seed)
    runs = {rule: [train(options, models, rule, seed) for seed in options.seeds] for rule in options.rules}
    sft = test_responses(options.task, models, models / "sft/model")
    table = [table_row("SFT", [Measured(sft, 0.0)], sft)]
    for rule, run_dirs in runs.items():
        last, delivered = map(list, zip(*(measure(options.task, models, each) for each in run_dirs), strict=True))
        table.append(table_row(rule, last, sft))
        if delivered != last:
            table.append(table_row(f"{rule}, delivered", delivered, sft))
    print(markdown(table))


if __name__ == "__main__":
    main()
