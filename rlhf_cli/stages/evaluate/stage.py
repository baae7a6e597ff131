"""`rlhf evaluate`: compare policies on the same prompts, by reward, win rate, KL, pass@k or a judge.

The policies generate in turn, so that only one is in memory, and the reward models are loaded after them. The first
policy comes last, because it also reads the others' responses for the KL. Results stay in run_dir/.parts, so adding a
policy, a source or a judge to a finished run computes only what is new.

Shapes: N prompts, K responses of each policy to each; response i is to prompt i // K.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from hashlib import blake2b
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.common.notices import kept_with, notify
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.prompts.sequence import longest_prompt, select_prompts
from rlhf_cli.data.render.templates import describe as describe_template
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import from_main
from rlhf_cli.environment.dry_run import try_episode
from rlhf_cli.environment.tasks import warn_of_unshared_tasks
from rlhf_cli.environment.toolbox import open_toolbox
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.models.policy import open_processor
from rlhf_cli.options.schema import EvaluateConfig, ReadModelConfig, RewardConfig, WritingConfig, to_dict
from rlhf_cli.options.schema.source_types import GRADING
from rlhf_cli.options.schema.verifiers import check_verifier
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.tables import JUDGE
from rlhf_cli.reward.coverage import ROWS, RowCounts, check_coverage, describe_coverage
from rlhf_cli.reward.distributed import on_main_rank, score_on_all_ranks
from rlhf_cli.reward.dry_run import CHARS_PER_TOKEN, Workload, describe_requests, placeholder_samples, try_on_prompt
from rlhf_cli.reward.judge import VERDICTS, Judge, Verdict, VerdictStore
from rlhf_cli.reward.judge.pairs import (
    Pair,
    PairVerdicts,
    agreement_with_raters,
    compare_pairs,
    pair_of,
    questions_of,
    read_preferences,
    usage,
)
from rlhf_cli.reward.judge.position import BothOrders, position_bias
from rlhf_cli.reward.model.checks import check_model_inputs, check_response_limit
from rlhf_cli.reward.model.verdicts import stored_verdicts
from rlhf_cli.reward.rewards import Rewards, nan_to_none, open_rewards
from rlhf_cli.reward.shaping import NO_MOMENTS, Response, shape
from rlhf_cli.reward.source import ScoredText, group_indices, pack_groups
from rlhf_cli.reward.where import prompt_text
from rlhf_cli.rollout.engine import agree_on_engine
from rlhf_cli.rollout.policy_loader import PolicyLoader
from rlhf_cli.rollout.storage import stored_samples
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.grades import add_accuracy, grade_responses, with_grades
from rlhf_cli.stages.evaluate.results import POSITION, RATERS, show, summarise, to_rows
from rlhf_cli.stages.evaluate.shown import model_inputs
from rlhf_cli.store.policies import with_checkpoints
from rlhf_cli.training.plan.inference import describe_plan
from rlhf_cli.training.plan.reward_models import describe_memory
from rlhf_cli.training.rl.evaluation.record import apply_floor, evaluation_of
from rlhf_cli.training.rl.forward import response_logprobs
from rlhf_cli.training.rl.policy_limit import measure_responses
from rlhf_cli.training.rl.responses import (
    Questions,
    generate_responses,
    read_questions,
    responses_folder,
    warn_of_truncation,
)
from rlhf_cli.training.rl.samples import show_changes
from rlhf_cli.training.run.automatic import context_of, show_block, start_dry_run
from rlhf_cli.training.run.data.leakage import warn_of_trained_prompts
from rlhf_cli.training.run.data.shared_prompts import prompts_from_main
from rlhf_cli.training.run.data.shown_inputs import EXAMPLE, WITH_PLACEHOLDER, show_inputs
from rlhf_cli.training.run.partial import Progress, once, source_keys
from rlhf_cli.training.run.revisions import commit_of
from rlhf_cli.training.run.session import Run, as_rank

OUTPUT, RESPONSES = "evaluation.json", "responses.jsonl"
READ_AT_ONCE = 16  # responses in a forward pass, for the KL
READ_TOKENS = 65536  # in such a pass, unless one response has more
SCORED_AT_ONCE = 256  # responses to prompts with images, which a reward function gets decoded


def evaluate(config: EvaluateConfig, run: Run[EvaluateConfig]) -> dict[str, float]:
    """Generate, score and judge. Returns the manifest's metrics, or {} if the run was interrupted."""
    run_dir = run.run_dir
    candidates = prompts_from_main(lambda: open_candidates(run, config), run.ranks, run_dir)
    questions = candidates[0].questions
    from_main(lambda: _check_coverage(config, questions))
    sources = check_rewards(config, questions).sources
    from_main(lambda: check_reward_models(config, questions))
    for name, verdict in stored_verdicts(config.reward):
        run.detail(f"reward {name}: {verdict}")
    preferences = from_main(lambda: annotated_pairs(config))
    processors = [open_processor(each.model) for each in candidates if each.questions.has_images]
    sampling = replace(config.generation, engine=agree_on_engine(config, run.ranks, run.say, processors=processors))
    run.update_manifest(data=questions.info)
    began = time.monotonic()
    run.watch.loop_started()
    try:
        generate_all(run, config, candidates, sampling)
        if run.ranks.is_main:
            show_inputs(run.display, EXAMPLE, model_inputs(config, sources, candidates), is_detail=True)
        score_all(run, config, candidates)
        judged = judge_all(run, config, candidates, preferences)
    except StopRequested:
        return run.interrupted("a part of it")
    evaluation = summarise(config, candidates) | judged
    grades = from_main(lambda: grade_responses(config, candidates, sources))
    add_accuracy(evaluation, grades, config.evaluate.pass_at_k)
    if run.display is not None:  # on rank 0
        rows = with_grades(to_rows(config, candidates), grades, candidates)
        write_rows(run_dir / RESPONSES, (with_kept_images([row], run_dir)[0] for row in rows))
        write_json(run_dir / OUTPUT, evaluation)
        run.display.stop()
        show(run.display, evaluation, candidates, config)
        show_changes(run, {each.name: each.samples for each in candidates if each.name in config.evaluate.policies})
        run.say(f"{run_dir / OUTPUT}, {run_dir / RESPONSES}")
    metrics = {
        "policies": len(candidates), "prompts": evaluation["prompts"], "seconds": round(time.monotonic() - began, 3)
    }  # fmt: skip
    output = {"kind": "responses", "task": None, "path": RESPONSES, "format": "jsonl"}
    run.close(status="complete", output=output, metrics=metrics)
    return metrics


run = as_rank(evaluate)


def dry_run(config: EvaluateConfig, world_size: int) -> None:
    """Check the prompts and the reward sources, and print what a job of `world_size` ranks would do."""
    config, resolver = start_dry_run(config)
    models = policy_models(config)
    questions = read_common(models, config, print_wrapped)
    rows = describe_plan(questions[0].prompts, config, models, world_size)
    toolbox = open_toolbox(config.environment)
    trials = [
        try_episode(toolbox, each.prompts, each.format.tokenizer, each.format.template, config) for each in questions
    ]
    tools, episode = trials[0]
    rows += tools
    coverage = _check_coverage(config, questions[0])
    rewards = check_rewards(config, questions[0])
    longest = check_reward_models(config, questions[0])
    rows += rewards.describe(lambda: map(prompt_text, questions[0].prompts), config.environment.is_enabled).items()
    rows += describe_coverage(coverage)
    rows += describe_memory(config.reward, torch.cuda.is_available() or world_size > 1, longest)
    responses = len(models) * len(questions[0].prompts) * config.evaluate.samples_per_prompt
    workload = Workload(
        responses, config.evaluate.samples_per_prompt, config.generation.max_new_tokens, coverage[ROWS].fractions
    )
    rows += try_on_prompt(rewards, questions[0].prompts, questions[0].format, workload, episode)
    if config.evaluate.judge.url:
        rows.append(describe_judging(config, questions[0]))
    display = Display(sys.stdout, "none", "evaluate")
    display.table("rlhf evaluate --dry-run: nothing was started", rows)
    candidates = list(map(Candidate, models, questions, strict=True))
    for candidate, own, (_, trial) in zip(candidates, questions, trials, strict=True):
        candidate.set_samples(placeholder_samples(config.reward.sources, own.prompts, own.format, trial))
    show_inputs(display, WITH_PLACEHOLDER, model_inputs(config, rewards.sources, candidates))
    show_block(resolver)


def _check_coverage(config: EvaluateConfig, questions: Questions) -> dict[str, RowCounts]:
    """A benchmark may hold only one of the tasks that a run has trained on."""
    return check_coverage(config.reward.sources, {ROWS: map(prompt_text, questions.prompts)}, needs_all_sources=False)


def check_rewards(config: EvaluateConfig, questions: Questions) -> Rewards:
    """Check that the sources can score these prompts. Returns them without their weights."""
    if problems := list(check_verifier(config.evaluate, config.reward.sources, "evaluate")):  # with an environment's
        raise ConfigError(problems)
    rewards = open_rewards(config.reward, device=None)
    rewards.expect_data(questions.info, questions.has_images)
    rewards.check_prompts([], questions.prompts, config.environment.is_enabled)
    return rewards


def check_reward_models(config: EvaluateConfig, questions: Questions) -> int:
    """Check that the reward models can read the prompts and their responses. Returns the longest sequence's length."""
    longest = longest_prompt(questions.prompts) + config.environment.num_extra_tokens
    check_response_limit(config.reward, longest, config.generation.max_new_tokens)
    check_model_inputs(config.reward, lambda: map(prompt_text, questions.prompts))
    return longest + config.generation.max_new_tokens


# --- the same prompts for all


def policy_models(config: EvaluateConfig) -> list[ReadModelConfig]:
    """How each policy is loaded."""
    return [ReadModelConfig(path=path, **vars(config.model)) for path in with_checkpoints(config.evaluate)]


def open_candidates(run: Run[EvaluateConfig], config: EvaluateConfig) -> list[Candidate]:
    """The policies with their prompts. Rank 0 only."""
    models = [replace(model, revision=commit_of(model, run.run_dir)) for model in policy_models(config)]
    return list(map(Candidate, models, read_common(models, config, run.say), strict=True))


def read_common(
    models: Sequence[ReadModelConfig], config: EvaluateConfig, report: Callable[[str], None]
) -> list[Questions]:
    """Read the prompts that all policies have. The data is described only for the first."""
    toolbox = open_toolbox(config.environment)
    read = [read_questions(models[0], config.data, report, toolbox)]
    read += [read_questions(model, config.data, lambda line: None, toolbox) for model in models[1:]]
    common = common_questions(read)
    if dropped := max(len(questions.prompts) for questions in read) - len(common[0].prompts):
        notify("skipped_rows", f"{dropped} prompts are too long for some of the policies, and are skipped for all")
    for model, questions in zip(models, common, strict=True):
        warn_of_trained_prompts(Path(str(model.path)), config.reward.sources, questions.prompts)
    return common


def common_questions(read: Sequence[Questions]) -> list[Questions]:
    """Keep the prompts that every policy has, in the same order. Raises DataError if there are none."""

    def keys(questions: Questions) -> dict[bytes, int]:
        names = (ascii((prompt.source, prompt.text, prompt.images)) for prompt in questions.prompts)
        return {blake2b(name.encode(), digest_size=16).digest(): index for index, name in enumerate(names)}

    by_policy = [keys(questions) for questions in read]
    shared = [key for key in by_policy[0] if all(key in indices for indices in by_policy)]
    if not shared:
        raise DataError(
            "data.path: no prompt is the same for all policies; prompts that are cut from a .txt depend on the"
            " tokenizer, so store them as rows, or raise data.max_prompt_length"
        )
    return [
        questions._replace(prompts=select_prompts(questions.prompts, np.array([indices[key] for key in shared])))
        for questions, indices in zip(read, by_policy, strict=True)
    ]


# --- generating


def generate_all(
    run: Run[EvaluateConfig], config: EvaluateConfig, candidates: Sequence[Candidate], sampling: WritingConfig
) -> None:
    """Generate every policy's responses, and measure their KL to the first policy. Raises StopRequested."""
    first, per_prompt = candidates[0], config.evaluate.samples_per_prompt
    compared = [c for c in candidates[1:] if config.generation.temperature > 0 and reads_alike(c, first)]
    context = from_main(lambda: context_of(str(first.model.path), first.model.revision, config.model.trust_remote_code))
    own: dict[str, np.ndarray] = {}
    for candidate in [*candidates[1:], first]:
        questions = candidate.questions
        run.say(f"policy {candidate.name}, template {describe_template(questions.format.template)}")
        policy = PolicyLoader(candidate.model, config.data, sampling, run.ranks, questions.has_images)
        own_sampling = measure_responses(run, policy, questions, sampling)
        as_named = replace(candidate.model, revision=None)
        candidate.folder = from_main(partial(responses_folder, run, as_named, questions, alone=False))
        with kept_with(candidate.folder):
            generate_responses(run, policy, questions, own_sampling, candidate.folder)
        candidate.set_samples(stored_samples(candidate.folder, questions.prompts, per_prompt))
        warn_of_unshared_tasks(candidate.samples if config.environment.is_enabled else ())
        warn_of_truncation(run, candidate.name, questions, fmean(~candidate.sizes["is_finished"]))
        if candidate in compared and candidate.longest_sequence > context:  # the first policy cannot read it
            compared.remove(candidate)
        if candidate in compared:
            own[candidate.name] = logprobs(run, config, policy, candidate, candidate)
        for other in compared if candidate is first else []:
            other.kl = own[other.name] - logprobs(run, config, policy, first, other)
            first.kl = np.zeros_like(other.kl)
        policy.release()


def reads_alike(candidate: Candidate, first: Candidate) -> bool:
    """Whether two policies tokenize the prompts alike, so that one can read the other's responses."""
    pairs = zip(candidate.questions.prompts, first.questions.prompts, strict=True)
    same_tokenizer = candidate.questions.format.tokenizer_digest == first.questions.format.tokenizer_digest
    return same_tokenizer and all(np.array_equal(ours.token_ids, theirs.token_ids) for ours, theirs in pairs)


def logprobs(
    run: Run[EvaluateConfig], config: EvaluateConfig, policy: PolicyLoader, reader: Candidate, candidate: Candidate
) -> np.ndarray:
    """Return the log-probabilities, (N, K), of `candidate`'s responses under `reader`, whose model `policy` loads."""
    per_prompt = config.evaluate.samples_per_prompt

    def measure() -> list[float]:
        run.phase(f"log-probabilities of the responses of {candidate.name}")
        with policy.reader() as model:
            pad_id = policy.tokenizer.pad_token_id or 0
            size = max(1, min(READ_AT_ONCE, READ_TOKENS // candidate.longest_sequence))
            temperature = config.generation.temperature
            return response_logprobs(model, candidate.samples, temperature, pad_id, size, run.ranks).tolist()

    return np.array(once(run, ["logprobs", reader.folder.name, candidate.folder.name], measure)).reshape(-1, per_prompt)


# --- scoring


def score_all(run: Run[EvaluateConfig], config: EvaluateConfig, candidates: Sequence[Candidate]) -> None:
    """Score the responses of all policies, reusing stored values. Raises StopRequested."""
    if not config.reward.sources:
        return

    @cache
    def rewards() -> Rewards:
        run.announce("loading the reward sources")
        opened = open_rewards(config.reward, run.ranks.device)
        opened.expect_data((), candidates[0].questions.has_images)
        opened.bind(run.run_dir, run.ranks.rank)
        for name, description in opened.describe(lambda: candidates[0].texts).items():
            run.say(f"{name}: {description}")
        return opened

    inputs = source_keys(run, [source.path for source in config.reward.sources]) if run.ranks.is_main else []
    reward = config.reward
    options = to_dict(RewardConfig(reward.sources, reward.normalizes_models, reward.clip)) | {"batch_size": None}
    grading: list[Any] = [GRADING[source.type] for source in reward.sources]
    modes = [source.images for source in config.reward.sources]
    if candidates[0].questions.has_images and "ignore" in modes:  # `result_key` omits every option of this name
        grading.append(modes)
    for candidate in candidates:
        score = partial(score_texts, run, rewards, candidate.texts)
        if any(source.kind.stores_scores for source in config.reward.sources):
            scored = score()  # its verdicts are stored one by one, and the missing ones are requested again
        else:
            scored = once(run, ["scores", candidate.folder.name, options, inputs, *grading], score)
        candidate.reward_stats = scored.get("stats", {})
        record_scores(config, candidate, scored["by_source"], candidates[0])
    apply_floor([candidate.evaluation for candidate in candidates if candidate.evaluation])
    totals = torch.cat([candidate.scores.total for candidate in candidates if candidate.scores])
    if count := int(totals.isnan().sum()):  # also among stored scores
        notify("unscored", f"{count} of {len(totals)} responses are unscored", subject="responses")


def record_scores(config: EvaluateConfig, candidate: Candidate, by_source: dict[str, Any], first: Candidate) -> None:
    """Score a policy as a run scores an evaluation, with the first policy as the baseline."""
    plan = config.scoring
    values = {name: torch.from_numpy(np.array(column, np.float64)) for name, column in by_source.items()}
    moments = first.scores.moments if first.scores else NO_MOMENTS
    candidate.scores = shape(plan, values, LazyMap(Response.of, candidate.samples), moments, True)
    candidate.evaluation = evaluation_of(0, candidate.scores, plan.penalizes_length)
    for name, column in by_source.items():  # a single source is shown as it is, also for a crash
        candidate.evaluation["values"][f"reward/{name}"] = column
        candidate.evaluation["tiers"].pop(f"reward/{name}", None)


def score_texts(
    run: Run[EvaluateConfig], open_rewards: Callable[[], Rewards], texts: Sequence[ScoredText]
) -> dict[str, Any]:
    """Return each source's values ("by_source") and the sources' metrics ("stats")."""
    rewards = open_rewards()
    progress = Progress(run, 0, len(texts), "score", 1 / len(rewards.sources))
    size = SCORED_AT_ONCE if rewards.context.has_images else len(texts)
    parts = [
        score_on_all_ranks(rewards, texts[part], run.ranks, progress.advance)
        for part in pack_groups(map(len, group_indices(texts)), size)
    ]
    run.raise_if_stop_requested()
    progress.show(len(texts))
    by_source = {name: nan_to_none(torch.cat([part.by_source[name] for part in parts])) for name in parts[0].by_source}
    return {"by_source": by_source, "stats": rewards.take_metrics()}


# --- the judge


def judge_all(
    run: Run[EvaluateConfig], config: EvaluateConfig, candidates: Sequence[Candidate], preferences: Sequence[Pair]
) -> dict[str, Any]:
    """Have the judge compare each policy's first responses with the first policy's, and judge the raters' pairs.

    Returns the judge's entries of evaluation.json. Raises StopRequested.
    """
    settings = config.evaluate.judge
    if not settings.url:
        return {}
    judge = Judge(settings, "evaluate.judge")
    store = VerdictStore(run.run_dir / VERDICTS if run.ranks.is_main else None)
    verdicts: list[Verdict] = []
    orders: list[BothOrders] = []

    def compare(pairs: Sequence[Pair]) -> PairVerdicts:
        progress = Progress(run, 0, max(1, sum(2 for pair in pairs if pair.first != pair.second)), "question")
        compared = on_main_rank(partial(compare_pairs, judge, pairs, store), run.ranks, progress.advance)
        run.raise_if_stop_requested()
        verdicts.extend(compared.verdicts)
        orders.extend(compared.orders)
        return compared

    first = candidates[0]
    step = config.evaluate.samples_per_prompt
    for candidate in candidates[1:]:
        pairs = [pair_of(a, b, settings) for a, b in zip(first.texts[::step], candidate.texts[::step], strict=True)]
        compared = compare(pairs)
        candidate.judged = 1 - compared.shares
        candidate.agreement = {"asked": compared.asked, "agreed": compared.agreed}
    raters = {RATERS: agreement_with_raters(preferences, compare(preferences).shares)} if preferences else {}
    return {JUDGE: usage(settings, verdicts), POSITION: position_bias(orders)} | raters


def annotated_pairs(config: EvaluateConfig) -> list[Pair]:
    """The preferences in evaluate.judge.annotations, if that is set."""
    settings = config.evaluate.judge
    if not settings.annotations:
        return []
    return read_preferences(settings.annotations, settings.show_reasoning, config.data.images == "auto")


def describe_judging(config: EvaluateConfig, questions: Questions) -> tuple[str, str]:
    """The dry run's estimate of the judge's requests."""
    settings = config.evaluate.judge
    Judge(settings, "evaluate.judge")  # checks the variables of its headers
    instruction, _ = questions_of(settings, Pair("", "", "", ""))
    comparisons = len(with_checkpoints(config.evaluate)) - 1
    response_tokens = 2 * config.generation.max_new_tokens
    tokens = [len(instruction.text + prompt.text) / CHARS_PER_TOKEN + response_tokens for prompt in questions.prompts]
    tokens *= 2 * comparisons
    preferences = annotated_pairs(config)
    for pair in preferences:
        tokens += [len(question.text) / CHARS_PER_TOKEN for question in questions_of(settings, pair)]
    sends_images = settings.images == "read" and (questions.has_images or any(pair.images for pair in preferences))
    return "requests to the judge", describe_requests(settings, len(tokens), float(np.mean(tokens)), sends_images)
