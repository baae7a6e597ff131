"""summary.json: accuracy by subset, the benchmarks' own results and the best-of-n curve, from scores.jsonl."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from rlhf_cli.data.parse.benchmarks import BENCHMARK
from rlhf_cli.data.read.scored_runs import scored_responses, source_scores
from rlhf_cli.data.subsets import SUBSET_COLUMNS, label_in
from rlhf_cli.ops.ranking import best_of_n_kl
from rlhf_cli.reward.judge.position import CONSISTENCY, FIRST_POSITION
from rlhf_cli.reward.problems import ProblemKeys
from rlhf_cli.reward.quality.accuracy import ScoredComparison, measure_accuracy
from rlhf_cli.reward.quality.benchmarks import OVERALL, benchmark_results
from rlhf_cli.reward.quality.best_of_n import best_of_n_curve
from rlhf_cli.reward.rewards import STATS

SUMMARY_VERSION = 1
Line = Mapping[str, Any]


def make_summary(
    lines: Iterable[Line], weights: Mapping[str, float], needs: Sequence[tuple[str, ...]] = ()
) -> dict[str, Any]:
    """Return the parts of summary.json that apply to these lines. `weights` has those of the sources, in order."""
    prompt_of = ProblemKeys()
    problem_of = ProblemKeys(needs)
    numbers: dict[bytes | int, int] = {}
    comparisons = []
    groups: defaultdict[tuple[int, bytes | int], list[Any]] = defaultdict(list)
    for index, line in enumerate(lines):
        is_single = "score" in line
        if is_single and not ("by_source" in line and "response" in line and "prompt" in line):
            continue
        has_prompt = is_single or line.get("prompt")
        prompt = numbers.setdefault(prompt_of({"prompt": line["prompt"]}) if has_prompt else index, len(numbers))
        if not is_single:
            comparisons.append(_comparison(line, prompt))
        if "by_source" in line:
            by_source = [source_scores(line, name) for name in weights]
            groups[prompt, problem_of(line) if is_single else index] += zip(*by_source, strict=True)
    selector = next((index for index, weight in enumerate(weights.values()) if weight), 0)
    sign = -1 if list(weights.values())[selector] < 0 else 1
    arrays = [(prompt, np.array(scores, float)) for (prompt, _), scores in groups.items()]
    curve = best_of_n_curve(arrays, list(weights), selector, sign)
    for point in curve["points"] if curve else ():
        point["kl"] = best_of_n_kl(point["n"])
    parts = measure_accuracy(comparisons) | {"benchmarks": benchmark_results(comparisons), "best_of_n": curve}
    return {name: part for name, part in parts.items() if part}


def _comparison(line: Line, prompt: int) -> ScoredComparison:
    responses, scores, ranks = scored_responses(line)
    labels = {name: text for name in (*SUBSET_COLUMNS, "id") if (text := label_in(line, name))}
    lengths = np.array([_length(response) for response in responses], float)
    return ScoredComparison(
        prompt, np.array(scores, float), np.array(ranks), lengths, labels, str(line.get(BENCHMARK) or "")
    )


def _length(response: Any) -> int:
    """The characters of a response: a string, or messages with their reasoning and the arguments of tool calls."""
    if isinstance(response, list):
        return sum(map(_length, response))
    if isinstance(response, dict):
        calls = sum(len(str(call["function"].get("arguments", ""))) for call in response.get("tool_calls", ()))
        return calls + sum(_length(response.get(key)) for key in ("content", "reasoning_content", "text"))
    return len(response) if isinstance(response, str) else 0


def summary_metrics(summary: Mapping[str, Any]) -> dict[str, float]:
    """The main numbers of a summary, for the manifest."""
    metrics = {}
    for table, name in (("pairs", "longer_wins"), ("top_1", "top_1_accuracy"), ("styles", "accuracy_{style}")):
        for entry in summary.get(table, ()):
            if entry["subset"] is None:
                metrics[name.format_map(entry)] = entry["longer" if table == "pairs" else "accuracy"]["mean"]
    for name, results in summary.get("benchmarks", {}).items():
        metrics[f"benchmark/{name}"] = results[OVERALL]
    if curve := summary.get("best_of_n"):
        last = curve["points"][-1]
        metrics |= {f"best_of_{last['n']}/{name}": score["mean"] for name, score in last["score"].items()}
    for name, judge in summary.get("judges", {}).items():  # in place of those counted since the last resume
        metrics |= {
            f"{STATS}/{name}/{key}": judge[key]["mean"] for key in (CONSISTENCY, FIRST_POSITION) if key in judge
        }
    if probes := summary.get("probes"):
        results = probes["total"]["results"]
        metrics |= {f"probes/{name}": result["rises"] for name, result in results.items() if result["num_rows"]}
        metrics["probes_failed"] = float(sum(result["fails"] for result in results.values()))
    return metrics
