"""`rlhf generate`: responses of any policy to the prompts of a file, as rows that score, evaluate and annotate read."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from rlhf_cli.common.files import write_rows
from rlhf_cli.common.notices import kept_with
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.parse.cells import report_types
from rlhf_cli.data.render.templates import describe
from rlhf_cli.data.shown_tokens import shown_tokens
from rlhf_cli.data.subsets import prompt_benchmarks, with_benchmark
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.environment.dry_run import try_episode
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.environment.tasks import warn_of_unshared_tasks
from rlhf_cli.environment.toolbox import open_toolbox
from rlhf_cli.models.policy import open_processor
from rlhf_cli.options.schema import GenerateConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.reward.source import scored_response
from rlhf_cli.rollout.engine import agree_on_engine
from rlhf_cli.rollout.policy_loader import PolicyLoader
from rlhf_cli.rollout.storage import Row, stored_samples
from rlhf_cli.training.plan.inference import describe_plan
from rlhf_cli.training.rl.policy_limit import measure_responses
from rlhf_cli.training.rl.responses import (
    Questions,
    generate_responses,
    read_questions,
    response_columns,
    responses_folder,
    warn_of_truncation,
)
from rlhf_cli.training.run.automatic import show_block, start_dry_run
from rlhf_cli.training.run.data.shared_prompts import prompts_from_main
from rlhf_cli.training.run.data.shown_inputs import show_inputs
from rlhf_cli.training.run.session import Run, as_rank

OUTPUT = "responses.jsonl"


def generate(config: GenerateConfig, run: Run[GenerateConfig]) -> dict[str, float]:
    """Write responses as the config says. Returns the metrics, which are also in the manifest; {} when interrupted."""
    ranks, began = run.ranks, time.monotonic()
    toolbox = open_toolbox(config.environment)
    questions = prompts_from_main(
        lambda: read_questions(config.model, config.data, run.say, toolbox), ranks, run.run_dir
    )
    report_types(questions.info, "any reward that scores the responses")
    template = questions.format.template
    run.update_manifest(**template.manifest_entries, data=questions.info)
    run.say(f"template: {describe(template)}")
    show_prompt(run.display, questions, is_detail=True)
    processors = [open_processor(config.model)] if questions.has_images else []
    sampling = replace(config.generation, engine=agree_on_engine(config, ranks, run.say, processors=processors))
    policy = PolicyLoader(config.model, config.data, sampling, ranks, questions.has_images)
    sampling = measure_responses(run, policy, questions, sampling)
    folder = broadcast_object(responses_folder(run, config.model, questions) if ranks.is_main else Path())
    run.watch.loop_started()
    try:
        with kept_with(folder):
            generate_responses(run, policy, questions, sampling, folder)
    except StopRequested:
        return run.interrupted("some of the responses")

    def write() -> dict[str, float]:
        metrics = join_responses(config, questions, folder, run.run_dir)
        warn_of_truncation(run, str(config.model.path), questions, 1 - metrics["ended"])
        return metrics | {"seconds": round(time.monotonic() - began, 3)}

    return run.finish_rows("responses", OUTPUT, write)


run = as_rank(generate)


def join_responses(config: GenerateConfig, questions: Questions, folder: Path, run_dir: Path) -> dict[str, float]:
    """All responses in the order of the prompts as one file, which appears when it is complete. Returns the metrics."""
    per_prompt = config.generate.samples_per_prompt
    samples = stored_samples(folder, questions.prompts, per_prompt)
    total = len(samples)
    sums = Counter[str]()
    benchmarks = prompt_benchmarks(questions.prompts, questions.info)

    def rows() -> Iterator[Row]:
        for number, sample in enumerate(samples):
            sums.update(tokens=sample.num_sampled, ended=int(sample.is_finished))
            text = scored_response(sample, questions.format)
            row = response_columns(text, sample, str(config.model.path), number % per_prompt)
            yield from with_kept_images([with_benchmark(row, benchmarks[number // per_prompt])], run_dir)

    write_rows(run_dir / OUTPUT, rows())
    episodes = samples if config.environment.is_enabled else ()
    warn_of_unshared_tasks(episodes)
    return {
        "prompts": len(questions.prompts),
        "responses": total,
        "length": sums["tokens"] / total,
        "ended": sums["ended"] / total,
        **episode_metrics(episodes),
    }


def show_prompt(display: Display | None, questions: Questions, is_detail: bool = False) -> None:
    shown = shown_tokens(questions.format.tokenizer, questions.prompts[0].token_ids)
    show_inputs(display, "the first prompt, as the model reads it", [("policy", shown)], is_detail)


def dry_run(config: GenerateConfig, world_size: int) -> None:
    """Read the prompts and the policy's config for a job of `world_size` ranks; print what it would do."""
    config, resolver = start_dry_run(config)
    toolbox = open_toolbox(config.environment)
    questions = read_questions(config.model, config.data, print_wrapped, toolbox)
    rows = describe_plan(questions.prompts, config, [config.model], world_size)
    format = questions.format
    rows += try_episode(toolbox, questions.prompts, format.tokenizer, format.template, config)[0]
    display = Display(sys.stdout, "none", "generate")
    display.table("rlhf generate --dry-run: nothing was started", rows)
    show_prompt(display, questions)
    show_block(resolver)
