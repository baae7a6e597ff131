"""Sample responses of an iteration, for the terminal, TensorBoard and the samples/ directory."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.shown_images import prompt_end
from rlhf_cli.files import write_rows
from rlhf_cli.ops.kl import kl_estimate
from rlhf_cli.ops.masks import masked_sum
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.source import ResponseFormat, stored_response
from rlhf_cli.rl.batch import RolloutBatch
from rlhf_cli.rl.scoring import ScoredResponses
from rlhf_cli.rollout.sample import Sample
from rlhf_cli.run.session import Run
from rlhf_cli.runtime.output.metrics import MetricsLog
from rlhf_cli.runtime.output.tables import Table, for_tensorboard
from rlhf_cli.schema import RlConfig

SHOWN_CHARS = 240  # of a prompt's end and a response in the terminal


def show_samples(
    names: Sequence[str], rows: Sequence[Sequence[str]], iteration: int, run: Run[RlConfig], log: MetricsLog
) -> None:
    """Some of the rows (prompt, response, metrics ...) under `names`, in terminal and TensorBoard. Rank 0 only."""
    # Spread over the responses: neighbours may answer the same prompt.
    count = min(run.config.logging.num_log_samples, len(rows))
    cells = []
    for prompt, response, *metrics in (rows[i * len(rows) // count] for i in range(count)):
        start = response if len(response) <= SHOWN_CHARS else response[:SHOWN_CHARS] + "…"
        cells.append([prompt_end(prompt, SHOWN_CHARS), start, *metrics])
    assert run.display is not None
    run.display.grid(Table(f"iteration {iteration}", names, cells), lines=True)
    log.text("samples", for_tensorboard(names, cells), iteration)


def sample_row(sample: Sample, format: ResponseFormat, scored: ScoredResponses, i: int) -> dict[str, Any]:
    return {
        **sample.prompt_columns,
        **stored_response(sample, format),
        **{f"reward/{name}": nan_to_none(values[i]) for name, values in scored.by_source.items()},
        "ending": sample.ending,
    }


def write_samples(
    samples: Sequence[Sample],
    format: ResponseFormat,
    scored: ScoredResponses,
    batch: RolloutBatch,
    iteration: int,
    run: Run[RlConfig],
    log: MetricsLog,
) -> None:
    """samples/iteration_N.jsonl, a table and TensorBoard text. Rank 0 only. iteration: how many the policy had learnt
    from when it wrote them."""
    per_token = kl_estimate(batch.logprobs, batch.ref_logprobs, "k1") * batch.staleness_weights
    kl = masked_sum(per_token, batch.keep_mask, dim=-1)
    if batch.has_reference is not None:
        kl = kl.masked_fill(~batch.has_reference, math.nan)
    rows = [
        {
            "iteration": iteration,
            "score": batch.scores[i].item(),
            "reward": scored.reward[i].item(),
            "rules": [name for name, hit in scored.rules.hits.items() if hit[i]],
            "kl": nan_to_none(kl[i]),
            "tokens": sample.num_sampled,
            **({} if batch.lags is None else {"lag": int(batch.lags[i, 0])}),
            **sample_row(sample, format, scored, i),
        }
        for i, sample in enumerate(samples)
    ]
    write_rows(run.run_dir / "samples" / f"iteration_{iteration:08d}.jsonl", with_kept_images(rows, run.run_dir))
    cells = [
        [sample.shown_prompt, sample.shown, f"{row['score']:.3f}", _format_kl(row["kl"])]
        for row, sample in zip(rows, samples, strict=True)
    ]
    show_samples(("prompt", "response", "score", "KL"), cells, iteration + 1, run, log)


def _format_kl(kl: float | None) -> str:
    return "" if kl is None else f"{kl:.2f}"
