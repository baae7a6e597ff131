"""evaluation.json, responses.jsonl and the terminal's summary. Shapes: N prompts, K responses to each."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from rlhf_cli.common.lazy_map import LazyMap
from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.shown_images import prompt_end
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.ops.diversity import distinct_n
from rlhf_cli.ops.ranking import ranking_accuracy
from rlhf_cli.options.schema import EvaluateConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.score_tables import benchmark_tables
from rlhf_cli.reporting.tables import ACCURACY, GAIN, JUDGE, REWARD, SIDE_BY_SIDE, comparison, in_parts, short_names
from rlhf_cli.reward.judge.pairs import describe_agreement
from rlhf_cli.reward.rewards import nan_to_none
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.wins import compare_policies
from rlhf_cli.store.policies import origin_of
from rlhf_cli.training.rl.responses import response_columns

VERSION = 1  # of evaluation.json; a file without one has the same layout
RATERS = "judge_vs_raters"
POSITION = "judge_position_bias"
SHOWN_PROMPTS, SHOWN_CHARS = 3, 300  # in the terminal


def summarise(config: EvaluateConfig, candidates: Sequence[Candidate]) -> dict[str, Any]:
    """Return evaluation.json: each policy's metrics, and its win rates against the first policy."""
    first = candidates[0]
    stats = {candidate.name: candidate.reward_stats for candidate in candidates if candidate.reward_stats}
    origins = {candidate.name: origin for candidate in candidates if (origin := origin_of(candidate.name))}
    wins = compare_policies(config.reward.sources, measures(config), candidates)
    policies = {
        candidate.name: metrics_of(config, candidate, first, wins["win_rates"].get(candidate.name, ()))
        for candidate in candidates
    }
    return {
        "version": VERSION,
        "prompts": len(first.questions.prompts),
        "samples_per_prompt": config.evaluate.samples_per_prompt,
        "policies": policies,
        "origins": {name: {"run_dir": str(run_dir), "step": step} for name, (run_dir, step) in origins.items()},
        **wins,
    } | ({"reward_stats": stats} if stats else {})


def score_measure(config: EvaluateConfig) -> str:
    """Return the measure that includes all rules and penalties, as in a run's evaluations."""
    return "score" if config.scoring.penalizes_length else "reward"


def measures(config: EvaluateConfig) -> dict[str, str]:
    """Return the measures to show, by name: every source, and the score unless it is one of them."""
    plan = config.scoring
    names = [f"{REWARD}/{name}" for name in source_names(plan.sources)] if _shows_sources(config) else []
    is_combined = plan.rules or plan.reads_length or sum(source.weight != 0 for source in plan.sources) > 1
    has_score = plan.sources and (is_combined or not names)
    return {name: name for name in names} | ({REWARD: score_measure(config)} if has_score else {})


def _shows_sources(config: EvaluateConfig) -> bool:
    plan = config.scoring
    return len(plan.sources) > 1 or bool(plan.rules) or plan.reads_length


def prompt_means(scores: np.ndarray) -> np.ndarray:
    """Average each prompt's known values, (N, K) -> (N,); NaN for a prompt without any."""
    means: np.ndarray = np.ma.masked_invalid(scores).mean(1).filled(np.nan)
    return means


def metrics_of(
    config: EvaluateConfig, candidate: Candidate, first: Candidate, decided: Container[str]
) -> dict[str, float]:
    """Return a policy's metrics, with errors over prompts. distinct_2 counts the first response to each prompt.

    Args:
        decided: The measures that get a gain, since unscored responses cannot reverse the comparison with `first`.
    """
    settings, samples, metrics = config.evaluate, candidate.samples, dict[str, float]()

    def add(name: str, values: Any) -> None:
        """Add the mean of values that are ordered by prompt. NaN is skipped."""
        by_prompt = np.asarray(values, np.float64).reshape(len(candidate.questions.prompts), -1)
        metrics.update(mean_of(prompt_means(by_prompt)).metrics(name))

    for name, measure in measures(config).items():
        add(name, candidate.values(measure))
        if name in decided:
            add(GAIN + name.removeprefix(REWARD), candidate.leads(first, measure))
    for source, name in zip(config.reward.sources, source_names(config.reward.sources), strict=True):
        if source.weight == 0:  # how often it orders two responses as the reward does
            rewards = candidate.values(score_measure(config))
            theirs = candidate.values(f"{REWARD}/{name}")
            by_prompt = zip(theirs, rewards, ~np.isnan(theirs + rewards), strict=True)
            add(f"{ACCURACY}/{name}", [ranking_accuracy(own[known], -total[known]) for own, total, known in by_prompt])
    if candidate.kl is not None:
        add("kl", candidate.kl)
    add("length", candidate.sizes["num_sampled"])
    add("ended", candidate.sizes["is_finished"])
    first_samples = samples[:: settings.samples_per_prompt]
    metrics["distinct_2"] = distinct_n([sample.text_ids for sample in first_samples], 2)
    return metrics | episode_metrics(samples if config.environment.is_enabled else ())


def to_rows(config: EvaluateConfig, candidates: Sequence[Candidate]) -> Iterator[dict[str, Any]]:
    """Yield the rows of responses.jsonl: the policies' responses side by side, with the columns of `rlhf score`."""
    values = [each.evaluation["values"][score_measure(config)] for each in candidates if each.evaluation]
    for number in range(len(candidates[0].samples)):
        prompt, sample = divmod(number, config.evaluate.samples_per_prompt)
        for index, candidate in enumerate(candidates):
            scores: dict[str, Any] = {}
            if candidate.scores:
                scores["score"] = values[index][number]
                if _shows_sources(config):
                    apart = candidate.scores.by_source.items()
                    scores["by_source"] = {name: nan_to_none(values[number]) for name, values in apart}
            if candidate.judged is not None and sample == 0:
                scores[JUDGE] = nan_to_none(candidate.judged[prompt])
            text = candidate.texts[number]
            yield response_columns(text, candidate.samples[number], candidate.name, sample, **scores)


def show(display: Display, evaluation: dict[str, Any], candidates: Sequence[Candidate], config: EvaluateConfig) -> None:
    """Print the table and the responses to a few prompts, preferring those on which the policies differ."""
    count, per_prompt = evaluation["prompts"], config.evaluate.samples_per_prompt
    names = short_names([Path(candidate.name) for candidate in candidates])
    title = f"{count} prompts, {per_prompt} {'response' if per_prompt == 1 else 'responses'} each; ± standard error"
    title += f"; wins against {names[0]}, with 95% interval" if evaluation["win_rates"] else ""
    table = comparison(evaluation, title)
    for part in in_parts(table, display.console.width) if len(candidates) > SIDE_BY_SIDE else [table]:
        display.grid(part)
    for accuracy in benchmark_tables(evaluation):
        display.grid(accuracy)
    if asked := evaluation.get(JUDGE):
        display.say("judge: " + ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in asked.items()))
    if position := evaluation.get(POSITION):
        display.say(f"position bias of the judge: {position['sentence']}")
    if raters := evaluation.get(RATERS):
        display.say(describe_agreement(raters))
    responses = LazyMap(lambda i: [candidate.texts[i * per_prompt] for candidate in candidates], range(count))
    alike = [len({text.transcript for text in texts}) == 1 for texts in responses]
    for i in sorted(range(count), key=alike.__getitem__)[:SHOWN_PROMPTS]:
        display.say(f"\n{prompt_end(' '.join(responses[i][0].shown_prompt.split()), SHOWN_CHARS)}")
        for name, text, candidate in zip(names, responses[i], candidates, strict=True):
            score = "" if candidate.scores is None else f"{candidate.values(score_measure(config))[i, 0]:7.2f}"
            display.say(f"  {name:>{max(map(len, names))}}{score}  {' '.join(text.transcript.split())[:SHOWN_CHARS]}")
