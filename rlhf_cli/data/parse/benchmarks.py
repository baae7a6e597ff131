"""Convert the rows of reward model benchmarks to pairs and rankings.

RM-Bench and RewardBench 2 have lists of chosen and rejected responses; LLMBar and JudgeBench have two responses and a
label. Each function returns a row in any other layout unchanged.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

from rlhf_cli.data.parse.fields import as_text, find_column
from rlhf_cli.data.parse.literals import parse_literal
from rlhf_cli.data.rows import Row, RowError
from rlhf_cli.errors import DataError

BENCHMARK = "benchmark_layout"  # the column that names a row's benchmark, so that its own metric can be computed
RM_BENCH = "RM-Bench"
REWARD_BENCH = "RewardBench 2"
LLM_BAR = "LLMBar"
JUDGE_BENCH = "JudgeBench"
NUM_STYLES = 3  # of each side in RM-Bench: concise, detailed, detailed with markdown
RM_BENCH_DOMAIN = re.compile(r"(chat|code|math|safety-refuse|safety-response)(_filtered)?")
SHARD_NUMBER = re.compile(r"-\d{5}-of-\d{5}$")
# The columns of the two responses, and the labels that prefer the first and the second.
LABELLED_PAIRS = {
    LLM_BAR: (("output_1", "output_2"), ("1", "2")),
    JUDGE_BENCH: (("response_a", "response_b"), ("A>B", "B>A")),
}

Values = dict[str, Any]


def from_labelled_pair(values: Values, row: Row) -> Values:
    """Order two responses by their label. Raises RowError or DataError for a label that prefers neither."""
    if "label" not in values or not find_column(values, "prompt"):
        return values
    if any(find_column(values, name) for name in ("text", "response", "responses", "chosen", "rejected", "messages")):
        return values
    spelling = {"_".join(str(column).lower().split()): column for column in values}
    for benchmark, (names, labels) in LABELLED_PAIRS.items():
        if not all(name in spelling for name in names):
            continue
        sides = [spelling[name] for name in names]
        if nulls := [side for side in sides if values[side] is None]:
            raise RowError(row.source, f"field {nulls[0]!r} is null")
        label = "".join((as_text(values["label"]) or "").split()).upper().removesuffix(".0")
        if label not in labels:
            expected = f"expected {labels[0]} for {sides[0]} or {labels[1]} for {sides[1]}, got {values['label']!r:.40}"
            if label == "0" and benchmark == LLM_BAR:  # skipping these rows could leave only reversed ones
                raise DataError(
                    f"{row.source}: field 'label': {expected}. 0 may mean the first response or a tie; convert the rows"
                    " to chosen and rejected"
                )
            raise RowError(row.source, "field 'label' names no better response", expected)
        better, worse = sides if label == labels[0] else sides[::-1]
        others = {column: value for column, value in values.items() if column not in (*sides, "label")}
        subset = values.get("source") if benchmark == JUDGE_BENCH else _file_name(row)
        pair = {"chosen": values[better], "rejected": values[worse], BENCHMARK: benchmark}
        return ({"subset": subset} if subset else {}) | others | pair
    return values


def from_response_lists(values: Values, row: Row) -> Values:
    """Rank each response in the list `chosen` above each in `rejected`. Raises RowError."""
    if "chosen" not in values or "rejected" not in values or not find_column(values, "prompt"):
        return values
    if find_column(values, "responses") or find_column(values, "ranks"):
        return values
    domain = RM_BENCH_DOMAIN.fullmatch(str(values.get("domain") or _file_name(row)))
    has_counts = "num_correct" in values
    sides = [values["chosen"], values["rejected"]]
    if row.storage != "plain":  # a cell that looks like a list may also be a response in JSON
        decoded = [_decoded(side) for side in sides]
        has_styles = all(isinstance(side, list) and len(side) == NUM_STYLES for side in decoded)
        is_rm_bench_file = domain is not None and domain[2] is not None
        if has_counts or (has_styles and is_rm_bench_file):
            sides = decoded
    if not any(isinstance(side, list) for side in sides):
        return values
    chosen, rejected = (side if isinstance(side, list) else [side] for side in sides)
    # Elsewhere, a list of numbers may be token ids.
    if not all(isinstance(item, str | int | float if has_counts else str) for item in chosen + rejected):
        return values
    others = {column: value for column, value in values.items() if column not in ("chosen", "rejected")}
    if not (chosen and rejected):
        raise RowError(row.source, "field 'chosen' or 'rejected' is an empty list")
    if has_counts:
        if (as_text(values["num_correct"]) or "").strip().removesuffix(".0") != str(len(chosen)):
            counts = f"it is {values['num_correct']!r:.40}, and 'chosen' has {len(chosen)}"
            raise RowError(row.source, "field 'num_correct' is not the number of chosen responses", counts)
        others[BENCHMARK] = REWARD_BENCH
    elif len(chosen) > 1 and chosen[0] == rejected[0] and not (domain and "id" in values):
        advice = 'if the lists are conversations, give each message as {"role": ..., "content": ...}'
        raise RowError(row.source, "fields 'chosen' and 'rejected' start with the same text", advice)
    elif len(chosen) == len(rejected) == NUM_STYLES and (domain or values.keys() & {"id", "domain", "subset"}):
        others |= {BENCHMARK: RM_BENCH} | ({"domain": domain[1]} if domain else {})
    return others | {"responses": chosen + rejected, "ranks": [1] * len(chosen) + [2] * len(rejected)}


def _decoded(value: Any) -> Any:
    """The list in the cell of a table, or else the cell."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        with suppress(ValueError):
            return parse_literal(value)
    return value


def _file_name(row: Row) -> str:
    """The name of the row's file without its type. LLMBar names the folder instead, and every file dataset.json."""
    name = SHARD_NUMBER.sub("", row.file_name.partition(".")[0])
    return row.folder.absolute().name if name == "dataset" else name
