"""Convert the rows of reward model benchmarks to pairs and rankings.

RM-Bench and RewardBench 2 have lists of chosen and rejected responses; LLMBar and JudgeBench have two responses and a
label. Each function returns a row in any other layout unchanged.
"""

from __future__ import annotations

import re
from typing import Any

from rlhf_cli.data.parse.fields import as_text, find_column, without
from rlhf_cli.data.parse.literals import decoded
from rlhf_cli.data.rows import Row, RowError
from rlhf_cli.errors import DataError

BENCHMARK = "benchmark_layout"  # the column that names a row's benchmark, so that its own metric can be computed
RM_BENCH = "RM-Bench"
REWARD_BENCH = "RewardBench 2"
LLM_BAR = "LLMBar"
JUDGE_BENCH = "JudgeBench"
NUM_STYLES = 3  # of each side in RM-Bench: concise, detailed, detailed with markdown
RM_BENCH_DOMAIN = re.compile(r"(?P<name>chat|code|math|safety-refuse|safety-response)(?P<suffix>_filtered)?")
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
    for benchmark, (names, _) in LABELLED_PAIRS.items():
        if all(name in spelling for name in names):
            sides = [spelling[name] for name in names]
            better, worse = _ordered_by_label(values, sides, benchmark, row.source)
            subset = values.get("source") if benchmark == JUDGE_BENCH else _file_name(row)
            defaults = {"subset": subset} if subset else {}
            pair = {"chosen": values[better], "rejected": values[worse], BENCHMARK: benchmark}
            return defaults | without(values, *sides, "label") | pair
    return values


def _ordered_by_label(values: Values, sides: list[str], benchmark: str, source: str) -> list[str]:
    """Return the columns of the two responses with the better one first. Raises RowError or DataError."""
    for side in sides:
        if values[side] is None:
            raise RowError(source, f"field {side!r} is null")
    _, (first_wins, second_wins) = LABELLED_PAIRS[benchmark]
    label = "".join((as_text(values["label"]) or "").split()).upper().removesuffix(".0")
    if label == first_wins:
        return sides
    if label == second_wins:
        return sides[::-1]
    expected = f"expected {first_wins} for {sides[0]} or {second_wins} for {sides[1]}, got {values['label']!r:.40}"
    if label == "0" and benchmark == LLM_BAR:  # skipping these rows could leave only reversed ones
        raise DataError(
            f"{source}: field 'label': {expected}. 0 may mean the first response or a tie; convert the rows"
            " to chosen and rejected"
        )
    raise RowError(source, "field 'label' names no better response", expected)


def from_response_lists(values: Values, row: Row) -> Values:
    """Rank each response in the list `chosen` above each in `rejected`. Raises RowError."""
    if "chosen" not in values or "rejected" not in values or not find_column(values, "prompt"):
        return values
    if find_column(values, "responses") or find_column(values, "ranks"):
        return values
    lists = _response_lists(values, row)
    if lists is None:
        return values
    chosen, rejected = lists
    if not (chosen and rejected):
        raise RowError(row.source, "field 'chosen' or 'rejected' is an empty list")
    if "num_correct" in values:
        _check_num_correct(values["num_correct"], len(chosen), row.source)
        benchmark_columns = {BENCHMARK: REWARD_BENCH}
    else:
        _reject_conversations(chosen, rejected, values, row)
        benchmark_columns = _rm_bench_columns(chosen, rejected, values, row)
    ranking = {"responses": chosen + rejected, "ranks": [1] * len(chosen) + [2] * len(rejected)}
    return without(values, "chosen", "rejected") | benchmark_columns | ranking


def _response_lists(values: Values, row: Row) -> tuple[list[Any], list[Any]] | None:
    """Return the chosen and the rejected responses, or None if the row is an ordinary pair."""
    sides = _decoded_sides(values, row)
    if not any(isinstance(side, list) for side in sides):
        return None
    chosen, rejected = (side if isinstance(side, list) else [side] for side in sides)
    # Outside RewardBench 2, a list of numbers may be token ids.
    response_types = (str, int, float) if "num_correct" in values else (str,)
    if not all(isinstance(response, response_types) for response in chosen + rejected):
        return None
    return chosen, rejected


def _decoded_sides(values: Values, row: Row) -> list[Any]:
    """Return `chosen` and `rejected`, with a benchmark's lists decoded if they were saved as text.

    In any other file, a cell that looks like a list may be a response in JSON.
    """
    sides = [values["chosen"], values["rejected"]]
    if row.storage == "plain":
        return sides
    lists = [found if isinstance(found := decoded(side), list) else side for side in sides]
    if "num_correct" in values:
        return lists
    has_styles = all(isinstance(side, list) and len(side) == NUM_STYLES for side in lists)
    domain = _rm_bench_domain(values, row)
    is_rm_bench_file = domain is not None and domain["suffix"] is not None
    return lists if has_styles and is_rm_bench_file else sides


def _check_num_correct(num_correct: Any, num_chosen: int, source: str) -> None:
    if (as_text(num_correct) or "").strip().removesuffix(".0") != str(num_chosen):
        counts = f"it is {num_correct!r:.40}, and 'chosen' has {num_chosen}"
        raise RowError(source, "field 'num_correct' is not the number of chosen responses", counts)


def _reject_conversations(chosen: list[str], rejected: list[str], values: Values, row: Row) -> None:
    """Raise RowError if the lists may be the turns of two conversations rather than alternative responses."""
    if len(chosen) == 1 or chosen[0] != rejected[0]:
        return
    if "id" in values and _rm_bench_domain(values, row):
        return
    advice = 'if the lists are conversations, give each message as {"role": ..., "content": ...}'
    raise RowError(row.source, "fields 'chosen' and 'rejected' start with the same text", advice)


def _rm_bench_columns(chosen: list[str], rejected: list[str], values: Values, row: Row) -> dict[str, str]:
    """Return the columns that mark a row of RM-Bench, or none for any other row."""
    if len(chosen) != NUM_STYLES or len(rejected) != NUM_STYLES:
        return {}
    if domain := _rm_bench_domain(values, row):
        return {BENCHMARK: RM_BENCH, "domain": domain["name"]}
    if values.keys() & {"id", "domain", "subset"}:
        return {BENCHMARK: RM_BENCH}
    return {}


def _rm_bench_domain(values: Values, row: Row) -> re.Match[str] | None:
    return RM_BENCH_DOMAIN.fullmatch(str(values.get("domain") or _file_name(row)))


def _file_name(row: Row) -> str:
    """The name of the row's file without its type. LLMBar names the folder instead, and every file dataset.json."""
    name = SHARD_NUMBER.sub("", row.file_name.partition(".")[0])
    return row.folder.absolute().name if name == "dataset" else name
