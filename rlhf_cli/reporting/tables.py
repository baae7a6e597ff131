"""Results as tables, for the terminal and for `rlhf report`: those of `rlhf evaluate` and `rlhf annotate`, and more."""

from __future__ import annotations

import html
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.stats.means import ROUNDING, Z_95, Mean, stderr_from_std, t_quantile
from rlhf_cli.errors import visible

Cell = str | None  # None: not known, shown as –
# What has a win rate: the reward (of several sources each one, as reward/NAME), and the judge.
REWARD, JUDGE = "reward", "judge"
ACCURACY = "accuracy"  # of a source that is only watched, as accuracy/NAME
GAIN = "gain"  # of a reward over the first policy, as gain or gain/NAME
SIDE_BY_SIDE = 4  # policies that get a column each; more get a row each
NAMES = {
    "kl": "KL to the baseline",
    "length": "tokens",
    "distinct_2": "distinct-2",
    JUDGE: "wins by the judge",
}
PERFORMANCE = {
    "seconds": "{:,.1f} s",
    "perf/tokens_per_s": "{:,.0f} tokens/s",
    "perf/peak_memory_gb": "{:.1f} GiB peak memory",
}
ALPHA = "Krippendorff's alpha: 1 = perfect agreement, 0 = chance"


class Table(NamedTuple):
    """words: so many columns on the left hold words, the others numbers. The first cell of a row is its heading; blanks
    in a cell do not break."""

    caption: str
    head: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    words: int = 1


def for_tensorboard(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose cells TensorBoard shows literally.

    TensorBoard renders text as Markdown, which turns `2*3*4` into 234, but leaves a block of HTML alone. Line breaks
    become character references, because Markdown finds code fences even inside HTML.
    """

    def literal(text: str) -> str:
        return html.escape(visible(text)).replace("\n", "&#10;").replace("\t", "&#9;")

    lines = ["".join(f"<th>{literal(name)}</th>" for name in head)]
    lines += ["".join(f"<td><pre><code>{literal(cell)}</code></pre></td>" for cell in row) for row in rows]
    return "<table>" + "".join(f"<tr>{line}</tr>" for line in lines) + "</table>"


def summary_rows(metrics: Mapping[str, float]) -> list[tuple[str, str]]:
    """Final metrics for a summary table. Of the perf/ metrics, only speed and memory are shown."""
    shown = {name: value for name, value in metrics.items() if is_shown(name, value)}
    rows = [
        (name, f"{value:,.4f}".rstrip("0").rstrip("."))
        for name, value in shown.items()
        if name != "seconds" and not name.startswith("perf/")
    ]
    parts = [text.format(shown[name]) for name, text in PERFORMANCE.items() if name in shown]
    return [*rows, ("performance", ", ".join(parts))] if parts else rows


def short_names(paths: Collection[str | Path]) -> list[str]:
    """The shortest ending of each path that no other path has. A path without one stays as it was given.

    >>> short_names(["sft", "runs/sft", "runs/ppo"])
    ['sft', 'runs/sft', 'ppo']
    """

    def endings(path: str | Path) -> list[Path]:
        parts = Path(path).parts
        return [Path(*parts[-length:]) for length in range(1, len(parts) + 1)]

    counts = Counter(ending for path in paths for ending in endings(path))
    return [str(next((ending for ending in endings(path) if counts[ending] == 1), path)) for path in paths]


def comparison(evaluation: Mapping[str, Any], caption: str) -> Table:
    """Tabulate evaluation.json with a column for each policy, or with a row for each if they are many."""
    policies = evaluation["policies"]
    rows = [*_measure_rows(evaluation), *_judge_rows(evaluation), *_unscored_rows(evaluation, JUDGE, "the judge")]
    names = short_names(policies)
    if len(names) <= SIDE_BY_SIDE:
        return Table(caption, ["", *names], rows)
    if origins := evaluation.get("origins"):
        steps = [str(origins[policy]["step"]) if policy in origins else None for policy in policies]
        rows.insert(0, ["step", *steps])
    head, *by_policy = zip(["", *names], *rows, strict=True)
    return Table(caption, head, by_policy)


def _measure_rows(evaluation: Mapping[str, Any]) -> list[list[Cell]]:
    """Return a row for each measure. Each reward has its gain and wins below it, and the last one the truncation."""
    by_policy = evaluation["policies"].values()

    def means(measure: str) -> list[Cell]:
        return [with_error(metrics.get(measure), metrics.get(f"{measure}_stderr")) for metrics in by_policy]

    rows: list[list[Cell]] = []
    num_reward_rows = 0
    for measure in dict.fromkeys(name for metrics in by_policy for name in metrics):
        is_shown_elsewhere = measure.endswith("_stderr") or measure.startswith(GAIN) or measure == "ended"
        if is_shown_elsewhere:
            continue
        name = NAMES.get(measure, measure.removeprefix(f"{REWARD}/").replace(f"{ACCURACY}/", "accuracy of "))
        rows.append([name, *means(measure)])
        if not measure.startswith(REWARD):
            continue
        if any(gains := means(GAIN + measure.removeprefix(REWARD))):
            rows.append([f"gain in {name}", *gains])
        if evaluation["win_rates"]:
            rows.append([f"wins by {name}", *map(share, _win_rates(evaluation, measure))])
        rows += _unscored_rows(evaluation, measure, name)
        num_reward_rows = len(rows)
    if any(fractions := [truncated(metrics.get("ended")) for metrics in by_policy]):
        rows.insert(num_reward_rows, ["truncated", *fractions])
    return [*rows[:num_reward_rows], *_no_answer_rows(evaluation), *rows[num_reward_rows:]]


def _no_answer_rows(evaluation: Mapping[str, Any]) -> list[list[Cell]]:
    """Return a row for each source that counts the responses which state no answer."""
    by_policy = [evaluation.get("reward_stats", {}).get(policy, {}) for policy in evaluation["policies"]]
    keys = dict.fromkeys(key for stats in by_policy for key in stats if key.endswith("/no_answer"))
    return [
        [f"no_answer by {key.split('/')[1]}", *(f"{stats[key]:.0f}" if key in stats else None for stats in by_policy)]
        for key in keys
    ]


def _judge_rows(evaluation: Mapping[str, Any]) -> list[list[Cell]]:
    if not any(JUDGE in rates for rates in evaluation["win_rates"].values()):
        return []
    rates = _win_rates(evaluation, JUDGE)
    agreed = [f"{rate['agreed']}\u00a0of\u00a0{rate['asked']}" if "asked" in rate else None for rate in rates]
    return [[NAMES[JUDGE], *map(share, rates)], ["same in both orders", *agreed]]


def _unscored_rows(evaluation: Mapping[str, Any], measure: str, name: str) -> list[list[Cell]]:
    """Return a row with each policy's number of responses that lack this measure, unless none does."""
    counts = [evaluation.get("unscored", {}).get(policy, {}).get(measure) for policy in evaluation["policies"]]
    cells = [None if count is None else str(count) for count in counts]
    return [[f"unscored by {name}", *cells]] if any(counts) else []


def _win_rates(evaluation: Mapping[str, Any], measure: str) -> list[Mapping[str, float]]:
    """Return each policy's win rate by a measure. That of the baseline is empty."""
    return [evaluation["win_rates"].get(policy, {}).get(measure, {}) for policy in evaluation["policies"]]


def truncated(ended: float | None) -> Cell:
    """Return the fraction of truncated responses, given that of the finished ones."""
    return None if ended is None else f"{1 - ended:.0%}"


def in_parts(table: Table, width: int) -> list[Table]:
    """Split a table by columns into tables that fit a terminal. Each repeats the first column."""
    lines = [table.head, *table.rows]
    widths = [3 + max(len(cell or "") for cell in column) for column in zip(*lines, strict=True)]  # with the borders
    parts = [[0]]
    for column in range(1, len(widths)):
        if len(parts[-1]) > 1 and sum(widths[i] for i in [*parts[-1], column]) >= width:
            parts.append([0])
        parts[-1].append(column)
    return [
        Table(
            table.caption if part is parts[0] else "",
            [table.head[i] for i in part],
            [[row[i] for i in part] for row in table.rows],
        )
        for part in parts
    ]


def cut(text: str, longest: int) -> str:
    """The beginning of a text, with the number of characters that are left out."""
    more = len(text) - longest
    return text if more <= 0 else f"{text[:longest]} [… {more:,} more characters]"


def with_error(value: float | None, error: float | None, digits: int = 3) -> Cell:
    """Format a mean with its standard error.

    An error of 0 is omitted. It shows only that all values were equal, and 20 correct answers prove no accuracy of 1.
    """
    if value is None:
        return None
    if error is None or error < ROUNDING:
        return f"{value:.{digits}f}"
    return f"{value:.{digits}f}\u00a0±\u00a0{error:.{digits}f}"


def kl_cell(kl: float, error: float | None) -> str:
    """Format a KL for the progress table. It starts at exactly 0, so that error is shown, and the column stays."""
    return f"{kl:.2f}" if error is None else f"{kl:.2f}\u00a0±\u00a0{error:.2f}"


def is_shown(name: str, value: float) -> bool:
    """Return whether a list of metrics includes this one. Like `with_error`, it omits a standard error of 0."""
    return math.isfinite(value) and not (name.endswith("_stderr") and value < ROUNDING)


def with_interval(gain: Mean) -> str:
    """A gain with its 95% interval, where that is known."""
    if gain.stderr is None:
        return f"{gain.mean:+.3f}"
    width = t_quantile(Z_95, gain.num_values) * gain.stderr
    digits = max(3, min(8, 1 - math.floor(math.log10(width or 1))))
    interval = f"{gain.mean - width:.{digits}f} to {gain.mean + width:.{digits}f}"
    return f"{gain.mean:+.{digits}f} ({interval})".replace(" ", "\u00a0")


def gain_cell(metrics: Mapping[str, float]) -> Cell:
    """Return an RL run's gain with its standard error and the truncated fraction; None if the metrics have no gain."""
    gain = with_error(metrics.get("eval_gain"), metrics.get("eval_gain_stderr"))
    if gain is None or "eval_truncated" not in metrics:
        return gain
    return f"{gain}, {metrics['eval_truncated']:.0%} truncated"


def measure_name(measure: str) -> str:
    """The name of a `SelectionPlan.measure` in a sentence."""
    return "reward after length penalties" if measure == "score" else measure.removeprefix(f"{REWARD}/")


def share(found: Mapping[str, float] | None) -> Cell:
    """A rate with its interval."""
    return f"{found['rate']:.0%}\u00a0({found['low']:.0%}–{found['high']:.0%})" if found else None


# --- what people think


class Opinion(NamedTuple):
    """headings: for each case in which people and the reward disagree, the policy and scores of each response."""

    figures: list[Table]
    remarks: list[str]
    headings: list[list[str]]


def opinion(annotation: Mapping[str, Any]) -> Opinion:
    """Of the content of annotation.json."""
    people = "{people:.0%} of the scale" if annotation["mode"] == "rate" else "rank {people:.3g}"
    heading = "{policy}: raters " + people + ", reward {score:.3f}"
    cases = annotation.get("disagreements", [])
    headings = [[heading.format(**found) for found in case["responses"]] for case in cases]
    figures = [_of_policies(annotation), _of_opponents(annotation["policies"]), _of_agreement(annotation["agreement"])]
    return Opinion([table for table in figures if table.rows], _remarks(annotation), headings)


def _mean_cell(mean_and_std: Sequence[float] | None, count: int) -> Cell:
    if mean_and_std is None:
        return None
    return with_error(mean_and_std[0], stderr_from_std(mean_and_std[1], count), digits=2)


def _of_policies(annotation: Mapping[str, Any]) -> Table:
    policies, rows = annotation["policies"], []
    scales = dict.fromkeys(scale for policy in policies.values() for scale in policy.get("scales", ()))  # of mode=rate
    for name, policy in zip(short_names(policies), policies.values(), strict=True):
        mean = partial(_mean_cell, count=policy["responses"])
        if scales:
            cells = [mean(policy["scales"][scale]) for scale in scales]
        else:
            cells = [share(policy["wins"].get(judge)) for judge in ("people", REWARD)]
        rows.append([name, str(policy["responses"]), *cells, mean(policy["reward"])])
    columns = [*scales] if scales else ["wins by raters", "wins by reward"]
    beside = "" if scales else "; wins against other policies with 95 % interval"
    return Table(f"Mean ± standard error{beside}", ["policy", "responses", *columns, "reward"], rows)


def _of_opponents(policies: Mapping[str, Mapping[str, Any]]) -> Table:
    """Tabulate the raters' win rate of each policy against each other one. For two, `_of_policies` shows them."""
    names = short_names(policies)
    rows = [
        [name, *(share(against.get(other, {}).get("people")) for other in policies)]
        for name, policy in zip(names, policies.values(), strict=True)
        if len(policies) > 2 and (against := policy.get("wins_against"))
    ]
    return Table("Wins by raters of each row against each column, with 95 % interval", ["policy", *names], rows)


def _of_agreement(agreement: Mapping[str, Mapping[str, float | None]]) -> Table:
    number = lambda value: None if value is None else f"{value:.2f}"
    rows = [[name, number(alphas["raters"]), number(alphas["themselves"])] for name, alphas in agreement.items()]
    known = [row for row in rows if any(row[1:])]
    return Table(ALPHA, ["agreement", "between raters", "within raters"], known)


def _remarks(annotation: Mapping[str, Any]) -> list[str]:
    """How far it is, and how far the reward agrees with people."""
    raters = ", ".join(f"{name} {judged} of {total}" for name, (judged, total) in annotation["raters"].items())
    lines = [f"{annotation['judgements']} judgements ({raters}), {annotation['comparisons']} training comparisons"]
    if num_rewrites := annotation.get("rewrites"):
        lines.append(f"rewritten responses: {num_rewrites}, which `rlhf sft` can train on")
    if awaited := [name for name, (judged, total) in annotation["raters"].items() if judged < total]:
        lines.append(f"still to finish: {', '.join(awaited)}")
    has_win_rates = annotation["mode"] != "rate" and len(annotation["policies"]) > 1
    if has_win_rates and not annotation.get("counts_equal_responses"):
        advice = "the same `rlhf annotate` command corrects them if its data is unchanged"
        lines.append(f"these results skip equal responses, which can distort win rates; {advice}")
    if annotation.get("lacks_agreement"):
        lines.append("repeat the `rlhf annotate` command to compute the raters' agreement again")
    if marked := [f"{flag} {count}" for flag, count in annotation.get("flags", {}).items() if count]:
        lines.append(f"flagged: {', '.join(marked)}")
    agrees = annotation.get("agreement_with_reward", {})
    if "accuracy" in agrees:
        lines.append(f"the reward agrees with the raters on {agrees['accuracy']:.0%} of the pairs")
    if "correlation" in agrees:
        lines.append(f"correlation of ratings and reward: {agrees['correlation']:.2f}")
    return lines
