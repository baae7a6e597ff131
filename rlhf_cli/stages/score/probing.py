"""`score.probes`: score changed responses beside the original ones, in parts that a resumed run keeps.

Each change is scored as a group of two with its original, so that a judge that ranks compares just these.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.rows import ParsedRow, RankedRow, RowColumns, original_row
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.errors import ConfigError, Problem, RunFailed
from rlhf_cli.options.schema import ScoreConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.distributed import score_on_all_ranks
from rlhf_cli.reward.dry_run import SAMPLE_ROWS, Workload, describe_judge
from rlhf_cli.reward.function.source import FunctionSource
from rlhf_cli.reward.judge.source import JudgeSource
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.quality.probes import PROBES, ProbeResult, changed_responses, describe_probes, probe_result
from rlhf_cli.reward.rewards import Rewards, nan_to_none
from rlhf_cli.reward.shaping import Scores
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.reward.where import applies
from rlhf_cli.stages.score.judges import ranking_judges
from rlhf_cli.stages.score.rows import scorable_rows
from rlhf_cli.training.run.partial import Progress
from rlhf_cli.training.run.session import Run

PROBES_FILE = "probes.jsonl"
SEED = 0
# Columns that describe the original response. A source that read them would not notice a change.
STALE_COLUMNS = ("completion_ids", "num_tokens", "logprobs")


class Probed(NamedTuple):
    """A response and its changed versions, by probe. `prompt` is the same number for the responses to one prompt."""

    prompt: int
    original: ScoredText
    changed: dict[str, ScoredText]


class _Change(NamedTuple):
    """A changed response, with the index of its original in the part that is being scored."""

    original_index: int
    probe: str
    text: ScoredText


class ProbePlan(NamedTuple):
    """`num_skipped` counts the sampled responses that have no final answer to change."""

    responses: list[Probed]
    num_skipped: int

    @property
    def num_changed(self) -> int:
        return sum(len(probed.changed) for probed in self.responses)


def check_probes(rewards: Rewards) -> None:
    """Raise ConfigError for a source that needs a column which a changed response does not have."""
    for source in rewards.sources:
        needed = {names[0] for names in getattr(source, "needs", ())}
        if isinstance(source, FunctionSource):
            needed |= set(source.parameters.by_name)
            if source.tokenizer is not None and source.convention == "trl":
                needed.discard("completion_ids")
        for column in needed.intersection(STALE_COLUMNS):
            advice = "set its `tokenizer`" if column == "completion_ids" else "compute that from the response instead"
            reason = f"reward source {source.name!r} reads {column}, which a changed response does not have; {advice}"
            raise ConfigError(Problem("score.probes", reason))


def plan_probes(config: ScoreConfig, num_rows: int) -> ProbePlan:
    """Change the responses of a random sample of the rows. The plan is the same on every rank and in every start."""
    size = min(num_rows, config.score.probe_rows or num_rows)
    sample = set(random.Random(SEED).sample(range(num_rows), size))
    numbers: dict[Hashable, int] = {}
    found = []
    num_skipped = 0
    for index, (row, texts) in enumerate(scorable_rows(config.data)):
        for text in _preferred(row, texts) if index in sample else ():
            if answer := _final_answer(text):
                prompt = numbers.setdefault(_prompt_key(text) or index, len(numbers))
                found.append((prompt, _without_stale_columns(text), answer))
            else:
                num_skipped += 1
    versions = changed_responses([prompt for prompt, _, _ in found], [answer for _, _, answer in found], SEED)
    responses = []
    for index, (prompt, text, answer) in enumerate(found):
        answers = {name: versions[name][index] for name in PROBES}
        changed = {name: _with_answer(text, answer, new) for name, new in answers.items() if new is not None}
        responses.append(Probed(prompt, text, changed))
    return ProbePlan(responses, num_skipped)


def _preferred(row: ParsedRow, texts: list[ScoredText]) -> list[ScoredText]:
    """The responses of a row's best rank. Emptying or replacing a rejected one may rightly raise its reward."""
    if isinstance(row, RankedRow):
        return [text for text, rank in zip(texts, row.ranks, strict=True) if rank == min(row.ranks)]
    return texts[:1]


def _prompt_key(text: ScoredText) -> Hashable:
    if isinstance(text.prompt, str):
        return text.prompt
    return tuple((m.role, m.text, *(placed.image.digest for placed in m.images)) for m in text.prompt)


def _final_answer(text: ScoredText) -> str:
    """The end of the last message, after any reasoning; "" if there is none that can be changed."""
    last = text.messages[-1]
    answer = text.final_answer
    if answer.endswith(last.content):  # it may start in a prefill
        answer = last.content
    can_change = answer.strip() and last.content.endswith(answer) and not last.images and not text.has_crashed
    return answer if can_change else ""


def _with_answer(text: ScoredText, old: str, new: str) -> ScoredText:
    last = text.messages[-1]
    last = last._replace(content=last.content.removesuffix(old) + new)
    return replace(text, response=last.text, message=text.message and last)


def _without_stale_columns(text: ScoredText) -> ScoredText:
    def kept(columns: Mapping[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in columns.items() if name not in STALE_COLUMNS}

    return replace(text, columns=RowColumns(kept(text.columns), kept(original_row(text.columns))))


def describe_plan(plan: ProbePlan, rewards: Rewards) -> list[tuple[str, str]]:
    """The cost of the probes, as rows of the dry run's table."""
    count = len(plan.responses)
    total = plan.num_changed + count
    rows = [("probes", f"{total:,} more texts to score: {count:,} responses and {plan.num_changed:,} changes of them")]
    if plan.num_skipped:
        rows.append(("not probed", f"{plan.num_skipped:,} responses without a final answer"))
    for judge in (source for source in rewards.sources if isinstance(source, JudgeSource)):
        own = plan._replace(responses=[probed for probed in plan.responses if applies(judge.config, probed.original)])
        if texts := [text for probed in own.responses[:SAMPLE_ROWS] for text in probed.changed.values()]:
            workload = Workload(own.num_changed + len(own.responses), 1)
            if judge in ranking_judges(rewards):
                workload = Workload(2 * own.num_changed, 2)
            rows.append((f"probe requests to {judge.name}", describe_judge(judge, texts, workload)))
    return rows


def score_probes(run: Run[ScoreConfig], plan: ProbePlan, rewards: Rewards, parts: Path) -> list[dict[str, Any]]:
    """Return the lines of probes.jsonl, on rank 0. All ranks work on every part. Raises StopRequested on all ranks."""
    size = run.config.reward.batch_size * 2
    batches = [plan.responses[start : start + size] for start in range(0, len(plan.responses), size)]
    paths = [parts / f"probes_{number:07d}_{_digest(batch)}.jsonl" for number, batch in enumerate(batches)]
    stored = {}
    for path, batch in zip(paths, batches, strict=True) if run.ranks.is_main else ():
        with suppress(OSError, ValueError):  # a missing or corrupt part is scored again
            lines = [json.loads(line) for line in path.read_bytes().splitlines()]
            if len(lines) == sum(len(probed.changed) for probed in batch):
                stored[path] = lines
    written = broadcast_object(set(stored))
    done = sum(len(batch) for path, batch in zip(paths, batches, strict=True) if path in written)
    ranking = ranking_judges(rewards)
    work = sum(plan.num_changed + (plan.num_changed if s in ranking else len(plan.responses)) for s in rewards.sources)
    progress = Progress(run, done, len(plan.responses), "probed response", len(plan.responses) / max(1, work))
    for path, batch in zip(paths, batches, strict=True):
        if path in written:
            continue
        try:
            lines = list(_probe_lines(batch, rewards, run, progress))
        except RunFailed as error:
            raise RunFailed(f"score.probes: while scoring changed responses, some of them empty: {error}") from error
        if run.ranks.is_main:
            write_rows(path, lines)
            stored[path] = lines
        run.raise_if_stop_requested()
    return [line for path in paths for line in stored.get(path, ())]


def _digest(batch: Sequence[Probed]) -> str:
    texts = [(p.prompt, p.original.source, [text.response for text in p.changed.values()]) for p in batch]
    return blake2b(json.dumps(texts).encode(), digest_size=8).hexdigest()


def _probe_lines(
    batch: Sequence[Probed], rewards: Rewards, run: Run[ScoreConfig], progress: Progress
) -> Iterator[dict[str, Any]]:
    """Score a part. Only rank 0 gets its lines."""
    originals = [probed.original for probed in batch]
    changes = [_Change(i, probe, text) for i, probed in enumerate(batch) for probe, text in probed.changed.items()]
    scores = _score_pairs(originals, changes, rewards, run, progress)
    if not run.ranks.is_main:
        return
    models = [source for source in rewards.sources if isinstance(source, ModelSource)]
    readers = [[model for model in models if applies(model.config, text)] for text in originals]
    too_long = [{model.name for model in readers[i] if model.truncates(text)} for i, text in enumerate(originals)]
    for group, (index, probe, text) in enumerate(changes):
        pair = slice(2 * group, 2 * group + 2)
        yield {
            "source": text.source,
            "prompt_number": batch[index].prompt,
            "probe": probe,
            "response": text.response,
            "scores": nan_to_none(scores.score[pair]),
            "by_source": {name: nan_to_none(values[pair]) for name, values in scores.by_source.items()},
            "truncated_by": [
                model.name for model in readers[index] if model.name in too_long[index] or model.truncates(text)
            ],
        }


def _score_pairs(
    originals: list[ScoredText], changes: list[_Change], rewards: Rewards, run: Run[ScoreConfig], progress: Progress
) -> Scores:
    """Score each change with its original. For change i, score 2i is the original's and score 2i + 1 is its own.

    A judge that ranks sees the original in every pair. All other sources score it only once.
    """
    pairs = []
    for group, change in enumerate(changes):
        pairs += [replace(originals[change.original_index], group=group), replace(change.text, group=group)]
    placeholders = {judge.name: dict.fromkeys(range(len(originals)), 0.5) for judge in ranking_judges(rewards)}
    original_scores = score_on_all_ranks(rewards, originals, run.ranks, progress.advance, placeholders)
    known = {
        name: {2 * group: float(scores[change.original_index]) for group, change in enumerate(changes)}
        for name, scores in original_scores.by_source.items()
        if name not in placeholders
    }
    return score_on_all_ranks(rewards, pairs, run.ranks, progress.advance, known)


def summarize_probes(lines: Sequence[Mapping[str, Any]], config: ScoreConfig, num_skipped: int) -> dict[str, Any]:
    """The `probes` of summary.json: for the total reward and, if there are several, for each source."""
    names = source_names(config.reward.sources)
    weighted = [name for name, source in zip(names, config.reward.sources, strict=True) if source.weight]

    def summarize(source: str | None) -> dict[str, Any]:
        readers = set(weighted if source is None else [source])
        results: dict[str, ProbeResult] = {}
        for probe in PROBES:
            own = [line for line in lines if line["probe"] == probe]
            pairs = [line["scores"] if source is None else line["by_source"][source] for line in own]
            results[probe] = probe_result(
                [before for before, _ in pairs],
                [math.nan if after is None else after for _, after in pairs],
                [line["prompt_number"] for line in own],
                [not readers.isdisjoint(line["truncated_by"]) for line in own],
            )
        return {"results": results, "sentence": describe_probes(results)[1]}

    by_source = {name: summarize(name) for name in names if len(names) > 1}
    return {"total": summarize(None), "by_source": by_source, "num_skipped": num_skipped}
