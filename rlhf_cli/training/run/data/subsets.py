"""The subsets of the held-out prompts, by data file and by subset column: who is evaluated, and the results of each."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence

from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.data.subsets import BENCHMARK_COLUMN, SUBSET_COLUMNS, dividing_column, label_in, without_common_folder
from rlhf_cli.options.schema.reward import RewardSourceConfig, file_names
from rlhf_cli.options.schema.stages.rl import EvalConfig
from rlhf_cli.reward.where import matches

FILE = "file"
DATA_SOURCE = "data_source"
MAX_CURVES = 32  # of one kind; a column with more values leaves too few prompts for each

Subsets = dict[str, list[str]]  # for `FILE` or a column, the name of each prompt's subset


def pick_prompts(
    prompts: PreparedPrompts, settings: EvalConfig, reward_sources: Sequence[RewardSourceConfig] = ()
) -> tuple[list[Prompt], Subsets]:
    """Choose the prompts of all evaluations, in the order of the data. Subsets are given only if there are several."""
    held_out = prompts.eval or []
    names = file_names(prompts.eval_paths)
    subsets = {FILE: [names[path] for path in prompts.eval_paths], DATA_SOURCE: _labels(held_out, DATA_SOURCE)}
    rows = (prompt.columns for prompt in held_out)
    if column := dividing_column(rows, (BENCHMARK_COLUMN, *SUBSET_COLUMNS), MAX_CURVES):
        subsets[column] = _labels(held_out, column)
    subsets = {kind: labels for kind, labels in subsets.items() if 1 < len(set(labels)) <= MAX_CURVES}
    strata = [
        labels for kind, labels in subsets.items() if settings.pick == "benchmarks" or kind in (FILE, DATA_SOURCE)
    ]
    tasks = [[matches(each.where, prompt.columns) for prompt in held_out] for each in reward_sources if each.where]
    order = list(range(len(held_out)))
    if (strata or tasks) and settings.pick != "first":
        order = _interleaved(list(zip(*strata, *tasks, strict=True)))
    picked = sorted(order[: settings.num_prompts])
    return [held_out[i] for i in picked], {kind: [labels[i] for i in picked] for kind, labels in subsets.items()}


def _labels(prompts: Sequence[Prompt], column: str) -> list[str]:
    labels = [label_in(prompt.columns, column) or "none" for prompt in prompts]
    return without_common_folder(labels) if column == BENCHMARK_COLUMN else labels


def _interleaved(labels: Sequence[Hashable]) -> list[int]:
    """Order the indices so that every prefix has the labels in proportion, and begins with one of each."""
    sizes = Counter(labels)
    seen = Counter[Hashable]()
    positions = []
    for label in labels:
        positions.append(seen[label] / sizes[label])
        seen[label] += 1
    return sorted(range(len(labels)), key=positions.__getitem__)


def subset_metrics(subsets: Subsets, values: Mapping[str, Sequence[float | None]]) -> dict[str, float]:
    """eval_by_file/NAME/MEASURE and eval_by_COLUMN/NAME/MEASURE, with each subset's number of scored prompts."""
    metrics: dict[str, float] = {}
    for kind, labels in subsets.items():
        indices = defaultdict(list)
        for index, label in enumerate(labels):
            indices[label].append(index)
        is_counted = [reward is not None for reward in values.get("reward", [0.0] * len(labels))]
        for label, members in indices.items():
            prefix = f"eval_by_{kind}/{label}"
            for measure, by_prompt in values.items():
                metrics |= mean_of(by_prompt[i] for i in members).metrics(f"{prefix}/{measure}")
            metrics[f"{prefix}/num_prompts"] = float(sum(is_counted[i] for i in members))
    return metrics
