"""The summary.json of `rlhf score`, and the accuracy table, for the terminal and for `rlhf report`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rlhf_cli.data.subsets import without_common_folder
from rlhf_cli.reporting.plots import Chart, Curve, Point
from rlhf_cli.reporting.tables import Cell, Table

SUMMARY = "summary.json"
CAPTIONS = {
    "pairs": "Accuracy in % (95% interval; ties count half), and that of length alone",
    "top_1": "Top-1 accuracy in %: the highest score goes to a best response",
    "styles": "Accuracy in % by style: in hard pairs the chosen response is the plainer one",
}
OUTCOMES = {"fails": "FAILS", "passes": "passes", "unclear": "unclear"}

Summary = Mapping[str, Any]


def score_tables(summary: Summary) -> list[Table]:
    tables = benchmark_tables(summary)
    tables += [_accuracy_table(caption, summary[name]) for name, caption in CAPTIONS.items() if name in summary]
    for name, results in summary.get("benchmarks", {}).items():
        rows = [[subset, f"{100 * value:.2f}"] for subset, value in results.items()]
        tables.append(Table(f"{name} by its own rules", ["part (of the rows given)", "score in %"], rows))
    if "best_of_n" in summary:
        tables += _best_of_n_tables(summary["best_of_n"])
    if probes := summary.get("probes"):
        tables += [_probe_table(f"the source {name}", own["results"]) for name, own in probes["by_source"].items()]
        tables.append(_probe_table("the total reward", probes["total"]["results"]))
    return tables


def benchmark_tables(results: Summary) -> list[Table]:
    """The accuracy table of summary.json or evaluation.json, if it has one."""
    if not (entries := results.get("accuracy_table")):
        return []
    names = list(dict.fromkeys(entry["benchmark"] for entry in entries if entry["benchmark"] is not None))
    benchmarks = dict(zip(names, without_common_folder(names), strict=True))
    paths = list(dict.fromkeys(entry["policy"] for entry in entries if entry["policy"] is not None))
    policies = dict(zip(paths, without_common_folder(paths), strict=True))
    columns: dict[str, list[Cell]] = {"benchmark": [benchmarks.get(entry["benchmark"], "all") for entry in entries]}
    if len({entry["policy"] for entry in entries}) > 1:
        columns["policy"] = [policies.get(entry["policy"]) for entry in entries]
    num_labels = len(columns)
    columns["problems\n× samples"] = [
        f"{entry['num_problems']:,} × {entry['samples_per_problem']}" for entry in entries
    ]
    for name in sorted({name for entry in entries for name in entry["metrics"]}, key=_metric_order):
        columns[name] = [_metric_cell(entry, name) for entry in entries]
    if any(entry["num_unscored"] for entry in entries):
        columns["unscored"] = [f"{entry['num_unscored']:,}" for entry in entries]
    caption = "Correct responses in % (95% interval over problems)"
    return [Table(caption, list(columns), list(zip(*columns.values(), strict=True)), num_labels)]


def _metric_order(name: str) -> tuple[bool, int]:
    """The accuracy, each pass@k, and then the majority vote."""
    return name.startswith("maj"), int(name.partition("@")[2] or 0)


def _metric_cell(entry: Summary, name: str) -> Cell:
    """A metric, with the number of its problems if some are skipped."""
    if not (found := entry["metrics"].get(name)):
        return None
    cell = _percent(found["mean"], found["low"], found["high"])
    return cell if found["num_prompts"] == entry["num_problems"] else f"{cell} of {found['num_prompts']:,}"


def score_remarks(summary: Summary) -> Iterator[str]:
    """Sentences to show below the tables."""
    if not (probes := summary.get("probes")):
        return
    if probes["num_skipped"]:
        yield f"{probes['num_skipped']:,} responses were not probed, since they end in no final answer."
    for name, own in probes["by_source"].items():
        yield f"Source {name}: {own['sentence']}"
    yield ("Total: " if probes["by_source"] else "") + probes["total"]["sentence"]


def judge_remarks(summary: Summary) -> list[str]:
    return [f"Position bias of {name}: {bias['sentence']}" for name, bias in summary.get("judges", {}).items()]


def _percent(mean: float, low: float, high: float) -> str:
    return f"{100 * mean:.1f} ({100 * low:.0f}-{100 * high:.0f})"


def _accuracy_table(caption: str, entries: list[Summary]) -> Table:
    rows = [
        [
            " ".join(filter(None, [entry["subset"] or "all", entry.get("style")])),
            f"{entry['num_prompts']:,}",
            _percent(**entry["accuracy"]),
            *(f"{100 * entry[name]['mean']:.1f}" for name in ("ties_wrong", "longer", "shorter")),
        ]
        for entry in entries
    ]
    head = ["subset", "prompts", "accuracy", "accuracy if\nties fail", "longer\nwins", "shorter\nwins"]
    return Table(caption, head, rows)


def _measuring_sources(curve: Summary) -> list[str]:
    return [name for name in curve["points"][0]["score"] if name != curve["selected_by"]]


def _best_of_n_tables(curve: Summary) -> Iterator[Table]:
    selector = curve["selected_by"]
    skipped = f", {curve['num_skipped']:,} smaller ones skipped" if curve["num_skipped"] else ""
    counts = f"{curve['num_groups']:,} groups{skipped}"
    for name in _measuring_sources(curve):
        rows = [
            [
                str(point["n"]),
                f"{point['kl']:.2f}",
                f"{point['score'][selector]['mean']:.4g}",
                "{mean:.4g} ({low:.3g} to {high:.3g})".format_map(point["score"][name]),
                "{mean:+.3g} ({low:.3g} to {high:.3g})".format_map(point["gain"][name]) if point["n"] > 1 else None,
            ]
            for point in curve["points"]
        ]
        measured = f"{name} on {curve['points'][0]['score'][name]['num_prompts']:,} prompts"
        caption = f"Best of n by {selector}, measured by {measured} (95% intervals; {counts})"
        yield Table(caption, ["n", "KL", selector, name, "gain over n = 1"], rows)


def _probe_table(what: str, results: Summary) -> Table:
    rows: list[list[Cell]] = []
    for name, result in results.items():
        cells: list[Cell] = [None] * 4
        if result["num_rows"]:
            rises = _percent(result["rises"], result["low"], result["high"])
            cells = [OUTCOMES[result["outcome"]], rises, f"{100 * result['ties']:.0f}", f"{result['mean_change']:+.4g}"]
        rows.append([name, *cells, *(f"{result[count]:,}" for count in ("num_rows", "num_truncated", "num_unscored"))])
    head = ["probe", "result", "rises, %", "ties,\n%", "mean\nchange", "scored", "too\nlong", "no\nscore"]
    return Table(f"Probes of {what} (95% interval)", head, rows, words=2)


def best_of_n_charts(summary: Summary, slot: int, run_name: str) -> list[Chart]:
    """A chart for each measuring source. `slot` decides the color."""
    if not (curve := summary.get("best_of_n")):
        return []
    charts = []
    for name in _measuring_sources(curve):
        points = [Point(p["n"], p["score"][name]["mean"], p["score"][name]["stderr"]) for p in curve["points"]]
        title = f"{run_name}: {name} of the best of n by {curve['selected_by']}"
        charts.append(Chart(title, "n", name, [Curve(slot, run_name, "held-out", points)]))
    return charts
