"""`rlhf score`: rewards of the responses, pairs, rankings or texts of a file, by any reward sources.

The rows are cut into parts of a fixed size, which the ranks share. A resumed run keeps the parts that are written.
Texts are batched within their part, so the scores do not depend on the number of ranks.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from rlhf_cli.common import presence
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.common.notices import fail_result, kept_with, notify
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import broadcast_object, from_main, long_work
from rlhf_cli.options.schema import ScoreConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.score_tables import SUMMARY, judge_remarks, score_remarks, score_tables
from rlhf_cli.reward.coverage import ROWS, RowCounts, check_coverage, describe_coverage
from rlhf_cli.reward.distributed import total_metrics
from rlhf_cli.reward.dry_run import SAMPLE_ROWS, Workload, first_texts, try_sources
from rlhf_cli.reward.function.source import check_functions
from rlhf_cli.reward.model.checks import check_model_inputs
from rlhf_cli.reward.quality.accuracy_table import ACCURACY_TABLE
from rlhf_cli.reward.rewards import Rewards, open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.score.comparisons import write_comparisons
from rlhf_cli.stages.score.grades import join_parts
from rlhf_cli.stages.score.judges import measure_judges, ranking_judges
from rlhf_cli.stages.score.parts import (
    PART_BATCHES,
    discard_outdated_parts,
    in_parts,
    made_from,
    score_parts,
    survey_rows,
)
from rlhf_cli.stages.score.pass_rates import PROBLEMS, SOMETIMES_SOLVED
from rlhf_cli.stages.score.probing import (
    PROBES_FILE,
    check_probes,
    describe_plan,
    plan_probes,
    score_probes,
    summarize_probes,
)
from rlhf_cli.stages.score.results import pass_metrics, read_lines, summarise
from rlhf_cli.stages.score.rows import OUTPUT, diverging_rows, scorable_rows, total, training_texts
from rlhf_cli.stages.score.summary import SUMMARY_VERSION, make_summary, summary_metrics
from rlhf_cli.store.layout import COMPARISONS
from rlhf_cli.training.plan.reward_models import describe_memory
from rlhf_cli.training.run.data.leakage import warn_of_trained_rows
from rlhf_cli.training.run.data.shown_inputs import EXAMPLE, reward_inputs, show_inputs
from rlhf_cli.training.run.partial import Progress, open_unfinished
from rlhf_cli.training.run.session import Run, as_rank


def score(config: ScoreConfig, run: Run[ScoreConfig]) -> dict[str, float]:
    """Score as the config says. Returns the metrics, which are also in the manifest; {} when interrupted."""
    ranks, run_dir = run.ranks, run.run_dir
    sources = open_sources(config.data, config.data.path)
    survey = from_main(lambda: survey_rows(config.data, sources, config.reward))
    info = survey.info
    run.update_manifest(data=info)
    from_main(lambda: _check_coverage(config))
    from_main(lambda: _check_leakage(config))
    from_main(lambda: check_model_inputs(config.reward, lambda: _all_texts(config)))
    run.announce("loading the reward sources")
    check_functions(config.reward)
    rewards = open_rewards(config.reward, ranks.device)
    rewards.expect_data(info, bool(survey.images))
    from_main(lambda: rewards.check_tests(texts[0] for _, texts in scorable_rows(config.data)))
    from_main(lambda: rewards.check_references(texts[0] for _, texts in scorable_rows(config.data)))
    if config.score.probes:
        check_probes(rewards)
    rewards.bind(run_dir, ranks.rank)
    for name, description in rewards.describe(lambda: _all_texts(config)).items():
        run.say(f"{name}: {description}")
    if ranks.is_main:
        shown = reward_inputs(config.reward, rewards.sources, _first_texts(config))
        show_inputs(run.display, EXAMPLE, shown, is_detail=True)
    parts = broadcast_object(open_unfinished(run, made_from(run, info, survey.images)) if ranks.is_main else Path())
    from_main(lambda: discard_outdated_parts(run, sources, parts, survey))

    run.watch.loop_started()
    num_rows, num_texts = total(info, "kept"), total(info, "sequences")
    done = min(len(presence.entries(parts, "part_*")) * PART_BATCHES * config.reward.batch_size, num_rows)
    progress = Progress(run, done, num_rows, "row", num_rows / (num_texts * len(config.reward.sources)))
    plan = plan_probes(config, num_rows) if config.score.probes else None
    try:
        with kept_with(parts):
            score_parts(run, sources, rewards, parts, survey, progress)
            progress.show(num_rows)
            stats = total_metrics(rewards)
            probe_lines = score_probes(run, plan, rewards, parts) if plan else []
    except StopRequested:
        return run.interrupted("a part of it")
    seconds = time.monotonic() - progress.began
    rewards.stats.pop("", None)  # unscored texts are null in the lines
    stats |= {f"probes/{name}": value for name, value in rewards.take_metrics().items()}
    summary: dict[str, Any] = {}
    passes: dict[str, float] = {}
    with long_work():  # comparing the answers may take long
        if ranks.is_main:
            table, rates = join_parts(config, rewards, run_dir, parts, survey.benchmarks)
            passes = rates.write(config.data, run_dir) | pass_metrics(table, config.score.pass_at_k)
            if entries := table.entries():
                summary[ACCURACY_TABLE] = entries

    def write() -> dict[str, float]:
        metrics = summarise(read_lines(run_dir)) | passes | stats | {"seconds": round(seconds, 3)}
        assert metrics["rows"] == num_rows, f"{metrics['rows']:g} lines for {num_rows} rows"
        weights = {s.name: settings.weight for s, settings in zip(rewards.sources, config.reward.sources, strict=True)}
        summary.update(make_summary(read_lines(run_dir), weights, rewards.needs))
        if judges := measure_judges(config, rewards):
            summary["judges"] = judges
        if plan:
            write_rows(run_dir / PROBES_FILE, probe_lines)
            summary["probes"] = summarize_probes(probe_lines, config, plan.num_skipped)
        if summary:
            write_json(run_dir / SUMMARY, {"version": SUMMARY_VERSION} | summary)
        metrics |= summary_metrics(summary)
        if config.score.comparisons:
            metrics["comparisons"] = _write_comparisons(run, rewards)
        return metrics

    kind, path = ("comparisons", COMPARISONS) if config.score.comparisons else ("scores", OUTPUT)
    metrics = run.finish_rows(kind, path, write)
    if run.display is not None:
        for shown_table in score_tables(summary):
            run.display.grid(shown_table)
        if passes:
            run.say(f"problems with their pass rates: {run_dir / PROBLEMS}, {run_dir / SOMETIMES_SOLVED}")
        for remark in (*score_remarks(summary), *judge_remarks(summary)):
            run.say(remark)
    return metrics


def _all_texts(config: ScoreConfig) -> Iterator[ScoredText]:
    return (text for _, texts in scorable_rows(config.data) for text in texts)


def _first_texts(config: ScoreConfig) -> list[ScoredText]:
    parts = in_parts(scorable_rows(config.data), SAMPLE_ROWS, config.reward.needs_groups)
    return first_texts(config.reward.sources, ([text for _, texts in part for text in texts] for part in parts))


def _check_coverage(config: ScoreConfig) -> dict[str, RowCounts]:
    return check_coverage(config.reward.sources, {ROWS: (texts[0] for _, texts in scorable_rows(config.data))})


def _check_leakage(config: ScoreConfig) -> None:
    warn_of_trained_rows(config.reward.sources, (training_texts(row) for row, _ in scorable_rows(config.data)))


def _write_comparisons(run: Run[ScoreConfig], rewards: Rewards) -> int:
    if skipped := diverging_rows(run.config.data):
        notify("skipped_rows", f"score.comparisons: {len(skipped):,} rows differ before their last response")
    is_relative = any(judge.config.weight for judge in ranking_judges(rewards))
    count = write_comparisons(run.run_dir, rewards.needs, is_relative, skipped)
    if not count:
        fail_result(f"{COMPARISONS} is empty, since no problem has two responses with different scores")
    return count


run = as_rank(score)


def dry_run(config: ScoreConfig, world_size: int) -> None:
    """Look through the data and open the sources for a job of `world_size` ranks; print what it would do."""
    sources = open_sources(config.data, config.data.path)
    info, images, *_ = survey_rows(config.data, sources, config.reward)
    rows = [("rows", f"{total(info, 'kept'):,}"), ("texts to score", f"{total(info, 'sequences'):,}")]
    rows += [("ranks", str(world_size))]
    rows += [(f"dropped: {reason}", f"{n:,}") for entry in info for reason, n in entry["dropped"].items()]
    coverage = _check_coverage(config)
    _check_leakage(config)
    rewards = open_rewards(config.reward, device=None)
    rewards.expect_data(info, bool(images))
    check_model_inputs(config.reward, lambda: _all_texts(config))
    rewards.check_tests(texts[0] for _, texts in scorable_rows(config.data))
    rewards.check_references(texts[0] for _, texts in scorable_rows(config.data))
    rows += rewards.describe(lambda: _all_texts(config)).items()
    rows += describe_coverage(coverage)
    rows += describe_memory(config.reward, torch.cuda.is_available() or world_size > 1)
    tried = _first_texts(config)
    rows += try_sources(rewards, tried, Workload(total(info, "sequences"), fractions=coverage[ROWS].fractions))
    if config.score.probes:
        check_probes(rewards)
        rows += describe_plan(plan_probes(config, total(info, "kept")), rewards)
    display = Display(sys.stdout, "none", "score")
    display.table("rlhf score --dry-run: nothing was started", rows)
    show_inputs(display, EXAMPLE, reward_inputs(config.reward, rewards.sources, tried))
