"""Checks of the five-stage chain. They do not expect RL to raise the reward, which two iterations cannot show."""

from __future__ import annotations

import math
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.commands.gpu_check.checks import Finding, FinishedRun, below, positive, series
from rlhf_cli.common.files import read_rows
from rlhf_cli.reporting.analysis.stored import evaluation_files
from rlhf_cli.store.manifest import read_manifest

REWARD_RUN = "chain_rm"
MERGE_RUN = "chain_merge"
MAX_WRONG_PAIRS = 0.25  # chance is 0.5


def sft_learns(run: FinishedRun) -> list[Finding]:
    losses = series(run.run_dir, "eval_loss")
    return [positive("decrease of the held-out loss", losses[0] - losses[-1])]


def reward_model_ranks(run: FinishedRun) -> list[Finding]:
    """Chosen and rejected responses have no word in common, so even a random backbone separates them."""
    wrong = 1 - series(run.run_dir, "eval_accuracy")[-1]
    return [below("fraction of held-out pairs in the wrong order", [wrong], MAX_WRONG_PAIRS)]


def merge_keeps_scores(run: FinishedRun) -> list[Finding]:
    difference = read_manifest(run.run_dir)["metrics"].get("max_abs_difference", math.nan)
    return [_same_scores("base + adapter", [difference], run)]


def rewards_match_transformers(run: FinishedRun) -> list[Finding]:
    """Score the last held-out responses again, one by one on the CPU."""
    path = run.run_dir.with_name(MERGE_RUN) / "model"
    tokenizer = AutoTokenizer.from_pretrained(path)
    model = AutoModelForSequenceClassification.from_pretrained(path, dtype="auto", use_kernels=False)
    differences = []
    for row in _evaluations(run.run_dir)[-1]:
        ids = [*tokenizer.encode(row["prompt"] + row["response"]), tokenizer.eos_token_id]
        with torch.no_grad():
            differences.append(abs(model(torch.tensor([ids])).logits.item() - row["reward/model"]))
    return [_same_scores("transformers", differences or [math.nan], run)]


def _same_scores(reference: str, differences: list[float], run: FinishedRun) -> Finding:
    """Scores have no natural scale, so the unit is the mean margin between chosen and rejected responses."""
    margin = abs(series(run.run_dir.with_name(REWARD_RUN), "eval_margin")[-1]) or math.nan
    relative = [difference / margin for difference in differences]
    return below(f"difference to the scores of {reference}, in margins", relative, run.tolerance.update)


def evaluates_each_prompt(run: FinishedRun) -> list[Finding]:
    """No rank drops or repeats a held-out prompt. These are the last tenth of the file."""
    prompts = [row["prompt"] for row in _rows(run.run_dir.with_name("chain_prompts.jsonl"))]
    held_out = sorted(prompts[-(len(prompts) // 10) :])
    is_right = [sorted(row["prompt"] for row in rows) == held_out for rows in _evaluations(run.run_dir)]
    text = f"evaluations with each of the {len(held_out)} held-out prompts once: {sum(is_right)} of {len(is_right)}"
    return [Finding(text, all(is_right))]


def policy_leaves_reference(run: FinishedRun) -> list[Finding]:
    divergences = series(run.run_dir, "eval_kl")
    first = abs(divergences[0]) / series(run.run_dir, "eval_length")[0]
    return [
        below("first KL to the reference, nats per token", [first], run.tolerance.metric),
        positive("change of the KL, nats", abs(divergences[-1] - divergences[0])),
    ]


def critic_has_gradients(run: FinishedRun) -> list[Finding]:
    return [positive("sum of the critic's gradient norms", sum(series(run.run_dir, "critic_grad_norm")))]


def raft_keeps_the_best(run: FinishedRun) -> list[Finding]:
    groups = defaultdict(list)
    for row in _rows(run.run_dir / "samples/iteration_01/generated.jsonl"):
        groups[row["prompt_row"]].append(row)
    is_right = [
        [row["reward"] for row in group if row["kept"]] == [max(row["reward"] for row in group)]
        for group in groups.values()
    ]
    text = f"prompts whose best response was selected: {sum(is_right)} of {len(is_right)}"
    return [Finding(text, bool(is_right) and all(is_right))]


def _evaluations(run_dir: Path) -> list[list[dict[str, Any]]]:
    """The rows of each evaluation; a single empty evaluation if there is none."""
    return [_rows(path) for path in evaluation_files(run_dir).values()] or [[]]


def _rows(path: Path) -> list[dict[str, Any]]:
    return read_rows(path, lambda row: "prompt" in row)[0] if path.is_file() else []
