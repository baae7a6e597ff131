"""The responses of an iteration, for the log, TensorBoard, samples/ and rollouts/."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, groupby
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prepare.prompts import REFERENCE
from rlhf_cli.data.sample import Sample
from rlhf_cli.data.shown_images import prompt_end
from rlhf_cli.distributed.ranks import map_over_ranks
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reporting.analysis.findings import Analysis, analyze_run, compare_policies
from rlhf_cli.reporting.analysis.stored import StoredResponse
from rlhf_cli.reporting.analysis.summary import brief_lines, record_findings, summary_lines
from rlhf_cli.reporting.metrics import MetricsLog
from rlhf_cli.reporting.tables import Table, for_tensorboard, short_names
from rlhf_cli.reward.columns import find_reference
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.reward.source import ResponseFormat, scored_response, stored_response
from rlhf_cli.training.run.session import Run

SHOWN_CHARS = 240  # of a prompt's end and a response in a table
SHOWN = {"score": "score", "rank": "rank", "kl": "KL"}
GROUPS_AT_ONCE = 128  # every rank holds the serialized rows of this many groups


def consecutive_groups(groups: Sequence[int]) -> list[list[int]]:
    """The indices of the responses in each group, given the group of each response."""
    return [list(indices) for _, indices in groupby(range(len(groups)), groups.__getitem__)]


@contextmanager
def serialized_by_ranks[T](serialize: Callable[[list[int]], T], groups: Sequence[list[int]]) -> Iterator[Iterator[T]]:
    """Yield a stream with `serialize` of each group, for rank 0 to write. The ranks divide the work.

    All ranks enter, and use no other collective inside. An error of `serialize` must not be caught inside.
    """
    parts = (groups[first : first + GROUPS_AT_ONCE] for first in range(0, len(groups), GROUPS_AT_ONCE))
    stream = chain.from_iterable(map_over_ranks(serialize, part) for part in parts)
    yield stream
    for _ in stream:  # each rank takes part in every collective, however much it has read
        pass


def response_rows(
    config: RlConfig,
    format: ResponseFormat,
    samples: Sequence[Sample],
    scores: Scores | None,
    columns: Mapping[str, Sequence[Any]],
    indices: Iterable[int] | None = None,
) -> Iterator[dict[str, Any]]:
    """The rows of a file in rollouts/ or samples/.

    Args:
        columns: Further ones, with a value for each sample. They may replace `group`.
        indices: The samples that get a row; None for all.
    """
    reference_names = [source.reference for source in config.reward.sources if source.reference != REFERENCE]
    for i in range(len(samples)) if indices is None else indices:
        sample = samples[i]
        text = scored_response(sample, format)
        row = {"group": sample.group, **sample.prompt_columns, **stored_response(sample, text)}
        row |= {"ending": sample.ending, "tokens": sample.num_sampled}
        references = (find_reference(text, name) for name in (*reference_names, REFERENCE))
        if found := next(filter(None, references), None):
            row["reference"] = found[1]
        if row["response"] != sample.text:
            row["sampled_text"] = sample.text
        if scores is not None:
            row |= {f"reward/{name}": nan_to_none(values[i]) for name, values in scores.by_source.items()}
            row |= {"reward": nan_to_none(scores.total[i]), "rules": scores.rules_of(i)}
        yield row | {name: values[i] for name, values in columns.items()}


def write_samples(run_dir: Path, kind: str, iteration: int, rows: Iterable[dict[str, Any]]) -> None:
    """Write samples/KIND_N.jsonl, with responses of the policy after N = `iteration` iterations."""
    numbered = [{"iteration": iteration} | row for row in rows]
    write_rows(run_dir / "samples" / f"{kind}_{iteration:08d}.jsonl", with_kept_images(numbered, run_dir))


def show_samples(
    samples: Sequence[Sample], columns: Mapping[str, Sequence[Any]], iteration: int, run: Run[RlConfig], log: MetricsLog
) -> None:
    """Show some responses, with those of their columns that `SHOWN` lists, in the log and TensorBoard."""
    shown = [name for name in SHOWN if name in columns]
    count = min(run.config.logging.num_log_samples, len(samples))
    cells = []
    for i in (n * len(samples) // count for n in range(count)):  # spread out, since neighbors may share a prompt
        text = samples[i].shown
        start = text if len(text) <= SHOWN_CHARS else text[:SHOWN_CHARS] + "…"
        values = ["" if columns[name][i] is None else f"{columns[name][i]:.4g}" for name in shown]
        cells.append([prompt_end(samples[i].shown_prompt, SHOWN_CHARS), start, *values])
    names = ["prompt", "response", *(SHOWN[name] for name in shown)]
    assert run.display is not None
    run.display.grid(Table(f"iteration {iteration}", names, cells), lines=True, is_detail=True)
    log.text("samples", for_tensorboard(names, cells), iteration)


def report_findings(run: Run[RlConfig], delivered: int, num_iterations: int) -> list[str]:
    """Store and log the findings of a finished run, and return their closing lines. Rank 0 only."""
    assert run.display is not None
    analyses = record_findings(run.run_dir, lambda: analyze_run(run.run_dir))
    lines = [line for analysis in analyses for line in summary_lines(analysis)]
    if lines and delivered != num_iterations:
        lines.append(f"The findings cover all {num_iterations} iterations, also those after model/.")
    for line in lines:
        run.detail(line)
    return [line for analysis in analyses for line in brief_lines(analysis, run.display.width)]


def show_changes(run: Run[Any], policies: Mapping[str, Sequence[Sample]]) -> None:
    """Store and print how the responses of each later policy differ from those of the first. Rank 0 only."""

    def stored(sample: Sample) -> StoredResponse:
        return StoredResponse(sample.text, prompt=sample.prompt.source + sample.prompt.text, ending=sample.ending)

    def analyze() -> list[Analysis]:
        names = short_names([Path(policy) for policy in policies])
        responses = [LazyMap(stored, samples) for samples in policies.values()]
        return compare_policies(list(zip(names, responses, strict=True)))

    for analysis in record_findings(run.run_dir, analyze):
        for line in summary_lines(analysis):
            run.say(line)
