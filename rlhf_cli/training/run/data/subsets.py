"""The subsets of the held-out prompts, by data file and by `data_source`: who is evaluated, and the results of each."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence

from rlhf_cli.common.stats.means import mean_of
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt
from rlhf_cli.options.schema.reward import RewardSourceConfig, file_names
from rlhf_cli.options.schema.stages.rl import EvalConfig
from rlhf_cli.reward.where import matches

DATA_SOURCE = "data_source"
MAX_SUBSETS = 32  # a column with more values identifies rows rather than datasets

Subsets = dict[str, list[str]]  # for "file" and "data_source", the name of each prompt's subset


def pick_prompts(
    prompts: PreparedPrompts, settings: EvalConfig, reward_sources: Sequence[RewardSourceConfig] = ()
) -> tuple[list[Prompt], Subsets]:
    """Choose the prompts of all evaluations, in the order of the data. Subsets are given only if there are several."""
    held_out = prompts.eval or []
    names = file_names(prompts.eval_paths)
    sources = (prompt.columns.get(DATA_SOURCE) for prompt in held_out)
    subsets = {
        "file": [names[path] for path in prompts.eval_paths],
        DATA_SOURCE: ["none" if source is None else str(source) for source in sources],
    }
    subsets = {kind: labels for kind, labels in subsets.items() if 1 < len(set(labels)) <= MAX_SUBSETS}
    tasks = [[matches(each.where, prompt.columns) for prompt in held_out] for each in reward_sources if each.where]
    order = list(range(len(held_out)))
    if (subsets or tasks) and settings.pick == "proportional":
        order = _interleaved(list(zip(*subsets.values(), *tasks, strict=True)))
    picked = sorted(order[: settings.num_prompts])
    return [held_out[i] for i in picked], {kind: [labels[i] for i in picked] for kind, labels in subsets.items()}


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
    """eval_by_file/NAME/MEASURE and eval_by_data_source/NAME/MEASURE, with each subset's number of scored prompts."""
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
