"""Convert version 1 of the RL loop's state, which releases up to 0.5.0 stored in their checkpoints.

Their evaluations ignored discarding rules and let penalties raise a score, and up to 0.4.0 only the means were kept. So
they are scored again from samples/eval_N.jsonl, which has the responses and the sources' values.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import itemgetter
from typing import Any

import numpy as np
import torch

from rlhf_cli.analysis.stored import evaluation_files, response_of
from rlhf_cli.compat.reward_inputs import has_misread_inputs
from rlhf_cli.files import read_rows
from rlhf_cli.notices import notify
from rlhf_cli.reward.shaping import Response, Tier
from rlhf_cli.runtime.distributed import from_main


def upgrade_state(state: Any, models: Any, num_prompts: int, record: Callable[..., Any]) -> None:
    """Convert a state in place. All ranks call it.

    Args:
        models: The run's `rl.models.Models`.
        record: `record_evaluation`, without its first two arguments.
    """
    run_dir = models.run.run_dir
    plan = models.config.scoring
    changes = []
    if any(rule.is_penalty for rule in plan.rules) or plan.missing_eos.lower().startswith("set:"):
        changes.append("a penalty ranks a response below its peers instead of replacing its reward")
    if from_main(lambda: has_misread_inputs(run_dir, models.rewards.sources, ())):
        changes.append("a reward model with its own head reads exactly its template's tokens")
    for change in changes:
        notify("scoring_changed", f"from iteration {state.iteration + 1} on, {change}", step=state.iteration)
    if state.tax_baseline is None:
        state.initial_tax_loss = state.first_eval.get("eval_loss")
    state.unedited = state.unedited and _with_tiers(state.unedited)
    stored = {evaluation["iteration"]: _with_tiers(evaluation) for evaluation in state.evaluations}
    files = from_main(lambda: {step: read_rows(path, bool)[0] for step, path in evaluation_files(run_dir).items()})
    state.evaluations = []
    for step in sorted(stored if state.num_code_changes else stored | files):
        rows = files.get(step, [])
        if step > state.evaluated or not rows or len(rows) != num_prompts:
            state.evaluations += [stored[step]] if step in stored else []
            continue
        columns = {name: np.array([row[name] for row in rows], np.float64) for name in rows[0] if "reward/" in name}
        by_source = {name.removeprefix("reward/"): torch.from_numpy(values) for name, values in columns.items()}
        kl = [row["kl"] for row in rows] if "kl" in rows[0] else None
        _, metrics = record(step, by_source, [_response(row, models.bundle.tokenizer) for row in rows], kl)
        kept = [(0, state.first_eval), (state.best_step, state.best_eval), (state.evaluated, state.last_eval)]
        for iteration, stored_metrics in kept:
            stored_metrics.update(metrics if iteration == step else {})
    if state.best_step is not None and all(each["iteration"] != state.best_step for each in state.evaluations):
        values = {name.removeprefix("eval_"): [mean] * num_prompts for name, mean in state.best_eval.items()}
        state.evaluations.append({"iteration": state.best_step, "values": values, "tiers": {}, "scale": [0.0, 1.0]})
        state.evaluations.sort(key=itemgetter("iteration"))  # without its file, the best one competes with its means


def _with_tiers(evaluation: dict[str, Any]) -> dict[str, Any]:
    values = evaluation["values"]
    count = max(map(len, values.values()), default=0)
    crashes = [Tier.CRASHED * (i in evaluation["crashed"]) for i in range(count)]
    tiers = dict.fromkeys(values.keys() - {"kl"}, crashes)
    return {"iteration": evaluation["iteration"], "values": values, "tiers": tiers, "scale": [0.0, 1.0]}


def _response(row: dict[str, Any], tokenizer: Any) -> Response:
    text = response_of(row).text
    is_finished = row["ending"] in ("eos", "stop")
    num_tokens = row.get("tokens") or len(tokenizer.encode(text, add_special_tokens=False)) + is_finished
    return Response(text, row["ending"] == "crash", is_finished, num_tokens, num_tokens - is_finished)
