"""`rlhf score`: rewards of the responses, pairs, rankings or texts of a file, by any reward sources.

The rows are cut into parts of a fixed size, which the ranks share. A resumed run keeps the parts that are written.
Texts are batched within their part, so the scores do not depend on the number of ranks.
"""

from __future__ import annotations

import json
import os
import sys
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.artifacts import COMPARISONS
from rlhf_cli.compat.result_keys import GRADING
from rlhf_cli.data import rows as parsed
from rlhf_cli.data.images import ImageRef, digest_of
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.parse.media_mentions import with_ignored_media
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import Source, open_sources, source_warnings
from rlhf_cli.data.rows import Message, ParsedRow, RowError, prompt_value, template_columns, with_columns
from rlhf_cli.errors import DataError, message
from rlhf_cli.files import check_space, sync, write_rows
from rlhf_cli.ops.ranking import accuracy_stderr, pass_at_k, ranking_accuracy
from rlhf_cli.reward.columns import restored_columns, with_ignored_images
from rlhf_cli.reward.distributed import score_on_all_ranks, total_metrics
from rlhf_cli.reward.dry_run import SAMPLE_ROWS, Workload, try_sources
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.reward.rewards import Rewards, nan_to_none, open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.run.partial import Progress, input_digest, open_unfinished
from rlhf_cli.run.session import Run, as_rank
from rlhf_cli.runtime.distributed import broadcast_object, from_main, gather_objects
from rlhf_cli.runtime.output.metrics import Display
from rlhf_cli.runtime.process import StopRequested
from rlhf_cli.schema import ScoreConfig, SourceConfig, to_dict
from rlhf_cli.schema.stages.inference import ScoreSummaryConfig

OUTPUT = "scores.jsonl"
PART_BATCHES = 8  # batches in a part: enough texts to put like lengths together, few enough to lose with a kill
# Keys of a line that `summarise` reads; a column of the file with such a name gets another one.
SCORE_KEYS = ("score", "scores", "chosen_score", "rejected_score", "score_margin", "by_source")


def score(config: ScoreConfig, run: Run[ScoreConfig]) -> dict[str, float]:
    """Score as the config says. Returns the metrics, which are also in the manifest; {} when interrupted."""
    ranks, run_dir = run.ranks, run.run_dir
    sources = open_sources(config.data, config.data.path)
    info, images = from_main(lambda: survey_rows(config.data, sources))
    for warning in source_warnings(sources):
        run.say(warning)
    run.update_manifest(data=info)
    run.announce("loading the reward sources")
    rewards = open_rewards(config.reward, ranks.device)
    if images:
        rewards.expect_images()
    from_main(lambda: rewards.check_tests(first_of_each_row(config.data)))
    rewards.bind(run_dir, ranks.rank)
    for name, description in rewards.descriptions.items():
        run.say(f"{name}: {description}")
    revised = {"revised_models": rewards.revised_models} if rewards.revised_models else {}
    parts = broadcast_object(open_unfinished(run, made_from(run, info, images) | revised) if ranks.is_main else Path())
    from_main(lambda: discard_outdated_parts(run, sources, parts, whole_groups=rewards.has_judge))

    run.watch.loop_started()
    num_rows, num_texts = total(info, "kept"), total(info, "sequences")
    done = min(len(list(parts.glob("part_*"))) * PART_BATCHES * config.reward.batch_size, num_rows)
    progress = Progress(run, done, num_rows, "row", num_rows / (num_texts * len(config.reward.sources)))
    try:
        score_parts(run, sources, rewards, parts, progress)
    except StopRequested:
        return run.interrupted("some of the rows")
    seconds = time.monotonic() - progress.began
    if truncated := sum(gather_objects(rewards.truncated)):
        run.say(f"{truncated} sequences exceeded a reward model's max_length and were truncated at the start")
    progress.show(num_rows)
    stats = total_metrics(rewards)

    def write() -> dict[str, float]:
        join_parts(run_dir, parts)
        metrics = (
            summarise(read_lines(run_dir), config.score, run.say, rewards.needs)
            | stats
            | {"seconds": round(seconds, 3)}
        )
        assert metrics["rows"] == num_rows, f"{metrics['rows']:g} lines for {num_rows} rows"
        if config.score.comparisons:
            metrics["comparisons"] = write_comparisons(run_dir, rewards.needs)
            if not metrics["comparisons"]:
                run.say(
                    f"score.comparisons: no problem has two responses with different scores; {COMPARISONS} is empty"
                )
        return metrics

    kind, path = ("comparisons", COMPARISONS) if config.score.comparisons else ("scores", OUTPUT)
    return run.finish_rows(kind, path, write)


run = as_rank(score)


def dry_run(config: ScoreConfig, world_size: int) -> None:
    """Look through the data and open the sources for a job of `world_size` ranks; print what it would do."""
    sources = open_sources(config.data, config.data.path)
    info, images = survey_rows(config.data, sources)
    for warning in source_warnings(sources):
        print(message(warning))
    rows = [("rows", f"{total(info, 'kept'):,}"), ("texts to score", f"{total(info, 'sequences'):,}")]
    rows += [("ranks", str(world_size))]
    rows += [(f"dropped: {reason}", f"{n:,}") for entry in info for reason, n in entry["dropped"].items()]
    rewards = open_rewards(config.reward, device=None)
    if images:
        rewards.expect_images()
    rewards.check_tests(first_of_each_row(config.data))
    rows += rewards.descriptions.items()
    first_rows = next(in_parts(scorable_rows(config.data, sources), SAMPLE_ROWS, whole_groups=False))
    first_texts = [text for _, texts in first_rows for text in texts]
    rows += try_sources(rewards, first_texts, Workload(total(info, "sequences")))
    Display(sys.stdout, "none", "score").table("rlhf score --dry-run: nothing was started", rows)


# --- rows


def count_scorable(
    data: SourceConfig, sources: list[Source], on_image: Callable[[ImageRef], None] = lambda image: None
) -> list[dict[str, Any]]:
    """Count and check all rows before any model is loaded: the manifest's entry of each source. Raises DataError when
    there is nothing to score."""
    num_rows = 0
    for _, texts in scorable_rows(data, sources):
        num_rows += 1
        for text in texts:
            for image in text.images:
                on_image(image)
    if not num_rows:
        dropped = {reason: n for source in sources for reason, n in source.stats.dropped.items()}
        raise DataError(f"data.path: no row can be scored; dropped rows: {dropped or 'none'}")
    return [source.as_info() for source in sources]


def survey_rows(data: SourceConfig, sources: list[Source]) -> tuple[list[dict[str, Any]], str]:
    """`count_scorable`, and a digest of all images, which is "" without any."""
    digests = bytearray()
    info = count_scorable(data, sources, lambda image: digests.extend(bytes.fromhex(image.digest)))
    return info, digest_of(bytes(digests)) if digests else ""


def total(info: list[dict[str, Any]], count: str) -> int:
    """A count of all sources together: kept = rows to score, sequences = the texts in them."""
    return sum(entry[count] for entry in info)


def scorable_rows(data: SourceConfig, sources: list[Source]) -> Iterator[tuple[ParsedRow, list[ScoredText]]]:
    """Each row that is kept, in file order, with its texts."""
    for source, row in parsed_rows(data, sources):
        try:
            texts = row_texts(replace(row, columns=restored_columns(row.columns)))
        except RowError as error:
            source.bad_row(error, data.on_bad_row)
            continue
        source.stats.kept += 1
        source.stats.sequences += len(texts)
        yield row, texts


def first_of_each_row(data: SourceConfig) -> Iterator[ScoredText]:
    """One text of each row, from sources that are opened again so that no row is counted twice."""
    for _, texts in scorable_rows(data, open_sources(data, data.path)):
        yield texts[0]


def row_texts(row: ParsedRow) -> list[ScoredText]:
    """One text, or the chosen and the rejected side, or all responses of a ranking.

    Raises RowError for a dialogue in which the assistant says nothing, DataError for prompts without responses.
    """
    match row:
        case parsed.TextRow():
            return [ScoredText("", row.text, row.columns, row.source)]
        case parsed.LabelledRow():
            return [ScoredText("", row.text, {**row.columns, "label": row.label}, row.source)]
        case parsed.DialogueRow():
            return [_last_response(row.messages, row.num_context, row)]
        case parsed.PairRow():
            return [
                ScoredText("", side, row.columns, row.source)
                if isinstance(side, str)
                else _last_response((row.prompt or ()) + side, len(row.prompt or ()), row)
                for side in (row.chosen, row.rejected)
            ]
        case parsed.RankedRow():
            return [
                ScoredText(row.prompt, response, row.columns, row.source)
                if isinstance(response, str)
                else _last_response(row.prompt + response, len(row.prompt), row)
                for response in row.responses
            ]
        case parsed.PromptRow():
            raise DataError(
                f"{row.source}: a prompt without a response, so there is nothing to score; name its column with"
                " data.columns={response: ...}, or set data.format=text_only to score the text itself"
            )


def _last_response(messages: tuple[Message, ...], num_context: int, row: ParsedRow) -> ScoredText:
    """The assistant's last message with the tool use that led to it; what precedes that is the prompt."""
    prompt, response = parsed.split_episode(parsed.DialogueRow(messages, num_context=num_context))
    if not response:
        raise RowError(row.source, "no assistant message to score")
    *steps, final = response
    return ScoredText(prompt, final.text, row.columns, row.source, message=final, steps=tuple(steps))


def score_line(
    row: ParsedRow, texts: list[ScoredText], scores: list[Any], by_source: dict[str, list[Any]]
) -> dict[str, Any]:
    """A row as scores.jsonl has it. scores: of its texts; by_source: the same by each of several sources, or {}."""
    line: dict[str, Any] = {"source": row.source}
    prompt = texts[0].prompt
    if not isinstance(prompt, str):
        line["prompt"] = prompt_value(prompt)
    parts: dict[str, Any] = by_source
    match row:
        case parsed.PairRow():
            line |= {"chosen": texts[0].response_value, "rejected": texts[1].response_value}
            margin = None if None in scores else scores[0] - scores[1]
            line |= {"chosen_score": scores[0], "rejected_score": scores[1], "score_margin": margin}
            if row.margin is not None:  # under its own name, so that the file trains as the one it was made from
                line["margin"] = row.margin
            parts = {name: {"chosen": c, "rejected": r} for name, (c, r) in by_source.items()}
        case parsed.RankedRow():
            line |= {"responses": [text.response_value for text in texts], "ranks": list(row.ranks), "scores": scores}
        case _:
            line |= {"text" if isinstance(prompt, str) else "response": texts[0].response_value, "score": scores[0]}
            parts = {name: value for name, (value,) in by_source.items()}
    line = {name: with_ignored_media(value) for name, value in line.items()}
    if parts:
        line["by_source"] = parts
    return with_columns(line, with_ignored_images(texts[0]), SCORE_KEYS)


# --- parts


def made_from(run: Run[ScoreConfig], info: list[dict[str, Any]], images: str = "") -> dict[str, Any]:
    """What the scores depend on. `images` is their digest."""
    values, sources = to_dict(run.config), run.config.reward.sources
    # One file must not mix the verdicts of two versions of a grader.
    grading = {"grading": GRADING} if any(source.type in ("math", "code", "rouge") for source in sources) else {}
    return grading | {
        "data": [entry["digest"] for entry in info] + ([images] if images else []),
        "options": [values["data"], values["reward"]],
        "sources": [input_digest(run, source.path) for source in sources],
    }


def discard_outdated_parts(run: Run[ScoreConfig], sources: list[Source], parts: Path, whole_groups: bool) -> None:
    """Remove the stored parts that are corrupt, or whose rows an earlier release parsed differently."""
    outdated = set(parts.glob("part_*.jsonl"))
    if not outdated:
        return
    size = PART_BATCHES * run.config.reward.batch_size
    for number, part in enumerate(in_parts(scorable_rows(run.config.data, sources), size, whole_groups)):
        path = part_path(parts, number)
        if path not in outdated:
            continue
        lines = [score_line(row, texts, [0.0] * len(texts), {}) for row, texts in part]
        expected = [_without_scores(line) for line in with_kept_images(lines, run.run_dir)]
        with suppress(ValueError, AttributeError):
            if [_without_scores(json.loads(line)) for line in path.read_bytes().splitlines()] == expected:
                outdated.remove(path)
    if outdated:
        run.say(f"warning: {len(outdated)} stored parts no longer match the rows as they are parsed; rescoring them")
    for path in outdated:
        path.unlink()


def _without_scores(line: dict[str, Any]) -> str:
    return json.dumps({key: value for key, value in line.items() if key not in SCORE_KEYS}, default=str)


def part_path(parts: Path, number: int) -> Path:
    return parts / f"part_{number:07d}.jsonl"


def score_parts(
    run: Run[ScoreConfig], sources: list[Source], rewards: Rewards, parts: Path, progress: Progress
) -> None:
    """Score this rank's parts that are not written yet. Raises StopRequested on all ranks when one is asked to stop."""
    ranks = run.ranks
    together = rewards.has_judge  # all ranks then work on every part
    size = PART_BATCHES * run.config.reward.batch_size
    written = broadcast_object(set(parts.glob("part_*.jsonl")))
    with suppress(StopRequested):  # raised on all ranks below
        for number, part in enumerate(in_parts(scorable_rows(run.config.data, sources), size, together)):
            path = part_path(parts, number)
            is_mine = number % ranks.world_size == ranks.rank
            if path in written or not (is_mine or together):
                continue
            batch = [text for _, texts in part for text in texts]
            if together:
                scores = score_on_all_ranks(rewards, batch, ranks, progress.advance)
            else:
                scores = rewards.score(batch, progress.advance)
            values = nan_to_none(scores.total)
            by_source = {name: nan_to_none(found) for name, found in scores.by_source.items()}
            lines, end = [], 0
            for row, texts in part:
                start, end = end, end + len(texts)
                apart = {name: found[start:end] for name, found in by_source.items() if len(by_source) > 1}
                lines.append(score_line(row, texts, values[start:end], apart))
            if is_mine:
                write_rows(path, with_kept_images(lines, run.run_dir))
    run.raise_if_stop_requested()


def in_parts(
    rows: Iterable[tuple[ParsedRow, list[ScoredText]]], size: int, whole_groups: bool
) -> Iterator[list[tuple[ParsedRow, list[ScoredText]]]]:
    """Parts of `size` rows. With `whole_groups` a part also takes the following rows that have its last prompt."""
    part: list[tuple[ParsedRow, list[ScoredText]]] = []
    last_prompt = None
    for row, texts in rows:
        if len(part) >= size and not (whole_groups and last_prompt and texts[0].prompt == last_prompt):
            yield part
            part = []
        part.append((row, texts))
        last_prompt = texts[0].prompt
    if part:
        yield part


# --- the result


def join_parts(run_dir: Path, parts: Path) -> None:
    """All parts in order as one file, which appears when it is complete."""
    files = sorted(parts.glob("part_*.jsonl"))
    check_space(run_dir, sum(file.stat().st_size for file in files), OUTPUT)
    aside = run_dir / f".{OUTPUT}.tmp"
    with aside.open("wb") as joined:
        for file in files:
            joined.write(file.read_bytes())
    sync(aside)
    os.replace(aside, run_dir / OUTPUT)


def read_lines(run_dir: Path) -> Iterator[dict[str, Any]]:
    with (run_dir / OUTPUT).open(encoding="utf-8") as lines:
        yield from map(json.loads, lines)


def write_comparisons(run_dir: Path, needs: Sequence[tuple[str, ...]] = ()) -> int:
    """A ranking of the different responses to each problem, unless all score the same. Returns how many there are."""
    prompts: dict[bytes, dict[str, Any]] = {}
    by_problem: defaultdict[bytes, dict[str, float]] = defaultdict(dict)
    problem_of = ProblemKeys(needs)
    for line in read_lines(run_dir):
        if {"prompt", "response", "score"} <= line.keys() and line["score"] is not None:
            problem = problem_of(line)
            prompts.setdefault(problem, {"prompt": line["prompt"]} | template_columns(line))
            by_problem[problem][json.dumps(line["response"])] = line["score"]
    rankings = [
        {**prompts[problem], "responses": list(map(json.loads, scores)), "scores": list(scores.values())}
        for problem, scores in by_problem.items()
        if len(set(scores.values())) > 1
    ]
    write_rows(run_dir / COMPARISONS, rankings)
    return len(rankings)


def summarise(
    lines: Iterable[dict[str, Any]],
    settings: ScoreSummaryConfig,
    report: Callable[[str], None],
    needs: Sequence[tuple[str, ...]] = (),
) -> dict[str, float]:
    """Metrics of lines of scores.jsonl; eight bytes are kept per score. With pass_at_k, the rows of one problem (see
    `problem_key`) are samples of one task.

    rows, texts; mean, std, min, max over all scores; of pairs accuracy, its standard error and the mean margin; of
    rankings the accuracy over pairs of different rank (equal scores count half); tasks and the mean pass@k over those
    with at least k samples.
    """
    rows, all_scores, margins = 0, array("d"), array("d")
    unscored = 0
    right = array("d")  # of each pair or ranking: share of its pairs in the right order
    by_source: defaultdict[str, array[float]] = defaultdict(lambda: array("d"))
    tasks: dict[bytes, tuple[int, int]] = {}  # problem -> samples, correct ones
    problem_of = ProblemKeys(needs)
    for line in lines:
        rows += 1
        if "scores" in line:
            scores, ranks = np.array(line["scores"], float), np.array(line["ranks"])
        elif "score" in line:
            scores, ranks = np.array([line["score"]], float), np.zeros(1)
        else:
            scores, ranks = np.array([line["chosen_score"], line["rejected_score"]], float), np.arange(2)
            if line["score_margin"] is not None:
                margins.append(line["score_margin"])
        is_scored = ~np.isnan(scores)  # null has become NaN
        unscored += int((~is_scored).sum())
        scores, ranks = scores[is_scored], ranks[is_scored]
        all_scores.extend(scores)
        if len(set(ranks)) > 1:
            right.append(ranking_accuracy(scores, ranks))
        for name, values in line.get("by_source", {}).items():
            for value in values.values() if isinstance(values, dict) else np.atleast_1d(values):
                if value is not None:
                    by_source[name].append(value)
        if settings.pass_at_k and line.get("score") is not None and "prompt" in line:
            task = problem_of(line)
            samples, correct = tasks.get(task, (0, 0))
            tasks[task] = samples + 1, correct + (line["score"] > settings.passes_above)
    found = np.array(all_scores)
    metrics: dict[str, Any] = {"rows": rows, "texts": len(found) + unscored}
    if unscored:
        metrics["unscored"] = unscored
    if len(found):
        metrics |= {"mean": found.mean(), "std": found.std(), "min": found.min(), "max": found.max()}
    for name, values in by_source.items():
        metrics |= {f"mean_{name}": np.mean(values), f"std_{name}": np.std(values)}
    if right:
        metrics |= {"accuracy": np.mean(right), "accuracy_stderr": accuracy_stderr(np.array(right))}
    if margins:
        metrics["mean_margin"] = np.mean(margins)
    if settings.pass_at_k:
        metrics["tasks"] = len(tasks)
    for k in settings.pass_at_k:
        passed = [pass_at_k(samples, correct, k) for samples, correct in tasks.values() if samples >= k]
        if passed:
            metrics[f"pass@{k}"] = np.mean(passed)
        if len(passed) < len(tasks) or not tasks:
            report(f"pass@{k}: {len(tasks) - len(passed)} of {len(tasks)} problems have fewer than {k} responses")
    return {name: float(value) for name, value in metrics.items()}
