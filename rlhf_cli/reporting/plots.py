"""Curves of runs, drawn with matplotlib: PNG files in a run's plots/, and the charts of `rlhf report`.

matplotlib is imported only when something is drawn, so that the command line starts quickly.
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.stats.means import padded_stderr
from rlhf_cli.errors import visible
from rlhf_cli.options.schema import STAGES, StageConfig
from rlhf_cli.options.schema.reward import source_labels
from rlhf_cli.options.schema.stages.info import EVAL_REWARD, KL, REWARD, Panel, StageInfo
from rlhf_cli.reporting.fonts import choose_fonts, without_glyph_warnings

Row = dict[str, Any]
LARGEST = 1e100  # larger numbers cannot be drawn to scale
MOST_POINTS = 100  # of a curve; a longer one is drawn as means, in training in a band from lowest to highest
KL_TITLE = "Reward against KL"
KL_POINTS = 12  # of that chart
SOURCE_TITLE = "Reward source: "
# Okabe and Ito, "Color Universal Design" (2008), darker where a thin line needs it. On the page they are CSS variables.
COLOURS = ("#0072b2", "#d55e00", "#008a63", "#b5508c", "#a67a00", "#2f95cf", "#555d66", "#8a6d3b")
GRID = "#d8dce1"
MARKERS = "os^D"
LINE_WIDTHS = {"path": 0.4, "seed": 1.2}  # of the curves that show no errors
PART = "part:"  # with an index, the id of the artists of a `Part`
STYLE = {"svg.fonttype": "none", "svg.hashsalt": "rlhf", "text.parse_math": False, "font.size": 9}
LARGE = {"font.size": 11, "figure.constrained_layout.w_pad": 0.12, "figure.constrained_layout.h_pad": 0.12}
LEGEND_CHARS = 32  # per line


class Point(NamedTuple):
    """error: the standard error of y, 0 where none is known."""

    x: float
    y: float
    error: float = 0.0


@dataclass(frozen=True)
class RunMetrics:
    """What a run has logged. lines: of metrics.jsonl, by step; sources: the config's reward.sources."""

    name: str
    stage: str
    lines: list[Row]
    sources: Sequence[Row] = field(default=(), kw_only=True)

    @cached_property
    def info(self) -> StageInfo:
        """The description of the stage; an empty one if this release does not know the stage."""
        return STAGES.get(self.stage) or StageInfo(self.stage, StageConfig, "")

    @property
    def panels(self) -> tuple[Panel, ...]:
        return self.info.panels

    @property
    def source_titles(self) -> dict[str, str]:
        """What to call each reward source, by its name in the metrics."""
        return source_labels(self.sources)

    def series(self, *names: str, against: str = "step") -> list[Point]:
        """The finite values of the first of these metrics that was logged, over another one."""
        for name in names:
            points = []
            for line in self.lines:
                # Before the first step no seconds have gone by.
                x = 0.0 if against == "seconds" and line["step"] == 0 else as_number(line.get(against))
                y = as_number(line.get(name))
                if x is not None and y is not None:
                    points.append(Point(x, y, abs(as_number(line.get(f"{name}_stderr")) or 0.0)))
            if points:
                return points
        return []


class Curve(NamedTuple):
    """slot: place of the run among those shown, which decides its colour and marker; path, gain: x is not time;
    seed: one of several runs that share a slot."""

    slot: int
    name: str
    kind: Literal["training", "held-out", "path", "gain", "seed"]
    points: list[Point]


class Alarm(NamedTuple):
    """step: where it was first raised."""

    slot: int
    step: float
    text: str
    name: str


class Chart(NamedTuple):
    """diagonal: with a line where y is x; note: shown under the title; is_logarithmic: y is, beyond ±1."""

    title: str
    x_label: str
    y_label: str
    curves: list[Curve]
    alarms: Sequence[Alarm] = ()
    diagonal: bool = False
    note: str = ""
    is_logarithmic: bool = False

    @property
    def points(self) -> list[Point]:
        return [point for curve in self.curves for point in curve.points]


class Part(NamedTuple):
    """A curve or an alarm as it was drawn. name: of the curve, or of the alarm's run; label: for a legend."""

    name: str
    label: str
    line: Any


def as_number(value: object) -> float | None:
    """A finite number, or None for whatever else a file may hold."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if abs(value) < LARGEST else None  # not true of nan either


def make_charts(runs: Sequence[RunMetrics]) -> list[Chart]:
    """The charts of all runs together; one whose metric is missing or 0 throughout is left out."""
    charts = [_reward_over_kl(runs)]
    raised = alarms(runs)
    source_panels = [_source_panels(run) for run in runs]
    # For each chart, the panel of each run: the same function may have different metric names in two runs.
    rows = [[panel if panel in run.panels else None for run in runs] for panel in _merged_panels(runs)]
    rows += [[panels.get(title) for panels in source_panels] for title in _source_titles(source_panels)]
    charts += [_shared_chart(runs, row, raised) for row in filter(any, rows)]
    return [chart for chart in charts if any(point.y for point in chart.points)]


def _shared_chart(runs: Sequence[RunMetrics], panels: Sequence[Panel | None], raised: Sequence[Alarm]) -> Chart:
    """Combine one panel of each run into a chart. A run whose panel is None is omitted, as are its alarms."""
    first = next(filter(None, panels))
    curves = []
    x_label = first.against
    for slot, (run, panel) in enumerate(zip(runs, panels, strict=True)):
        if panel is None:
            continue
        curves.append(Curve(slot, run.name, "training", run.series(*panel.training, against=panel.against)))
        curves.append(Curve(slot, run.name, "held-out", run.series(*panel.held_out, against=panel.against)))
        if run.info.iterates and panel.against == "step":
            x_label = "iteration"
    marks = [alarm for alarm in raised if panels[alarm.slot] is not None] if first.against == "step" else []
    return Chart(first.title, x_label, first.y_label, [curve for curve in curves if curve.points], marks)


def _merged_panels(runs: Sequence[RunMetrics]) -> list[Panel]:
    """List each panel of the runs once, in the order of the stages, and keep the order within each stage."""
    merged: list[Panel] = []
    for panels in (*(stage.panels for stage in STAGES.values()), *(run.panels for run in runs)):
        position = len(merged)
        for panel in reversed(panels):
            if panel in merged:
                position = merged.index(panel)
            else:
                merged.insert(position, panel)
    return merged


def alarms(runs: Sequence[RunMetrics]) -> list[Alarm]:
    found = []
    for slot, run in enumerate(runs):
        for name in sorted({key for line in run.lines for key in line if key.startswith("alarm/")}):
            if raised := [point.x for point in run.series(name) if point.y]:
                alarm = name.removeprefix("alarm/")
                found.append(Alarm(slot, raised[0], f"{run.name}: alarm {alarm}", alarm))
    return found


def calibration_chart(evaluations: Sequence[tuple[str, Row]]) -> Chart:
    """How often reward models are right, over how sure they are. evaluations: (name of the run, evaluation file)."""
    curves = []
    for slot, (name, evaluation) in enumerate(evaluations):
        bins, points = evaluation.get("reliability"), []
        for entry in bins if isinstance(bins, list) else []:
            keys = ("mean_confidence", "accuracy", "num") if isinstance(entry, dict) else ()
            numbers = [number for key in keys if (number := as_number(entry.get(key))) is not None]
            if len(numbers) == 3 and 0 <= numbers[1] <= 1 and numbers[2] > 0:
                confidence, accuracy, count = numbers
                points.append(Point(confidence, accuracy, padded_stderr(accuracy, count)))
        if points:
            curves.append(Curve(slot, name, "held-out", points))
    return Chart("Reward model: calibration", "confidence", "accuracy", curves, diagonal=True)


def plot_run(
    run_dir: Path, stage: str, lines: Iterable[Row], command: str | None = None, sources: Sequence[Row] = ()
) -> Path | None:
    """Draw all charts of a run into one file in plots/. None if nothing was logged.

    command: for the title, if it is not the stage (grpo).
    """
    run = RunMetrics(run_dir.name, stage, list(lines), sources=sources)
    charts = make_charts([run])
    if not charts:
        return None
    raised = [f"{alarm.text}, first at iteration {alarm.step:.0f}" for alarm in alarms([run])]
    path = run_dir / "plots" / run.info.plot_file
    with _png(path, "\n".join([f"rlhf {command or stage}: {run.name}", *raised]), len(charts)) as panels:
        for axes, chart in zip(panels, charts, strict=True):
            draw_chart(axes, chart)
            axes.set_title(visible(chart.title))
            if len(chart.curves) > 1:
                axes.legend()
    return path


def plot_scores(run_dir: Path, evaluation: Row) -> Path:
    """Draw plots/scores.png: histogram of the scores of held-out rows, and calibration, from an evaluation file."""
    path = run_dir / "plots" / "scores.png"
    title = f"{run_dir.name}, calibration error {evaluation['figures']['ece']:.3f}"
    with _png(path, title, 2) as (scores, calibration):
        for name, counts in evaluation["histogram"].items():
            if name != "edges":
                scores.stairs(counts, evaluation["histogram"]["edges"], fill=True, alpha=0.5, label=name)
        labelled = evaluation["reward"]["type"] == "labels"
        scores.set(xlabel="probability of the row's own label" if labelled else "score", ylabel="sequences")
        scores.legend()
        draw_chart(calibration, calibration_chart([(run_dir.name, evaluation)]))
    return path


@contextmanager
def _png(path: Path, title: str, count: int) -> Iterator[list[Any]]:
    """Gives `count` axes to draw on, then writes the file, which appears when it is complete."""
    import matplotlib
    from matplotlib.figure import Figure

    columns = min(3, count)
    rows = math.ceil(count / columns)
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(4.5 * columns, 3.2 * rows + 0.4), layout="constrained")
        figure.suptitle(visible(title))
        yield [figure.add_subplot(rows, columns, i + 1) for i in range(count)]
        path.parent.mkdir(exist_ok=True)
        _save(figure, path)


def write_png(chart: Chart, path: Path) -> None:
    """Write a chart with its title and legend. The background is white, so that it is readable on a dark page too."""
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context(STYLE | LARGE):
        figure = Figure(figsize=(8.4, 4.6), layout="constrained")
        axes = figure.subplots()
        parts = draw_chart(axes, chart)
        figure.suptitle(visible(chart.title), x=0.015, ha="left", fontweight="bold", wrap=True)
        axes.set_title(chart.note, loc="left", fontsize="small")
        lines = [part.line for part in parts]
        labels = [_wrapped(visible(part.label)) for part in parts]
        size = "medium" if len(parts) <= 10 else "xx-small"
        axes.legend(lines, labels, loc="upper left", bbox_to_anchor=(1, 1), frameon=False, fontsize=size)
        _save(figure, path, dpi=180, facecolor="white")


def _save(figure: Any, path: Path, **settings: Any) -> None:
    aside = path.with_name(f".{path.name}.tmp")
    choose_fonts(figure)
    with without_glyph_warnings():
        figure.savefig(aside, format="png", **settings)
    aside.rename(path)


def _wrapped(label: str) -> str:
    """Break a long label of a legend, first before a remark in parentheses."""
    parts = re.split(r" (?=\()", label) if len(label) > LEGEND_CHARS else [label]
    return "\n".join(textwrap.fill(part, LEGEND_CHARS, break_on_hyphens=False) for part in parts)


def draw_chart(axes: Any, chart: Chart) -> list[Part]:
    """Draw a chart without its title and legend."""
    _draw_axes(axes, chart)
    parts: list[Part] = []
    for curve in sorted(chart.curves, key=lambda curve: curve.kind != "training"):  # held-out ones on top
        earlier = set(axes.get_children())
        line = _draw_curve(axes, curve)
        line.set_label(curve.kind)
        for artist in set(axes.get_children()) - earlier:
            artist.set_gid(f"{PART}{len(parts)}")
        label = f"{curve.name}, {curve.kind}" if curve.kind in ("training", "held-out") else curve.name
        parts.append(Part(curve.name, label, line))
    for alarm in chart.alarms:
        color = COLOURS[alarm.slot % len(COLOURS)]
        style = {"linestyle": ":", "linewidth": 1, "marker": "x", "markeredgewidth": 1.8}  # no run has this marker
        line = axes.axvline(alarm.step, color=color, markevery=[1], clip_on=False, gid=f"{PART}{len(parts)}", **style)
        parts.append(Part(alarm.text.removesuffix(f": alarm {alarm.name}"), alarm.text, line))
    return parts


def _draw_axes(axes: Any, chart: Chart) -> None:
    """Set a chart's labels, scales and grid, and draw its reference lines."""
    axes.set(xlabel=chart.x_label, ylabel=visible(chart.y_label))
    axes.grid(color=GRID, linewidth=0.7)
    axes.ticklabel_format(scilimits=(-2, 5))  # short labels
    axes.spines[["top", "right"]].set_visible(False)
    if chart.x_label in ("step", "iteration", "n"):
        axes.xaxis.get_major_locator().set_params(integer=True, min_n_ticks=1)
    if chart.is_logarithmic and any(point.y > 10 for point in chart.points):
        axes.set_yscale("symlog", linthresh=1)
        axes.yaxis.set_major_formatter("{x:g}")
    if chart.diagonal:
        start = min((point.x for point in chart.points), default=0.0)
        axes.plot([start, 1], [start, 1], ":", color="black", linewidth=0.8)
    if any(curve.kind == "gain" for curve in chart.curves):
        axes.ticklabel_format(scilimits=(-3, 5))  # a factor above the axis is easily missed
        axes.set_axisbelow(True)
        axes.axhline(0, color="black", linewidth=0.8)


def _draw_curve(axes: Any, curve: Curve) -> Any:
    """Draw a curve in the style of its kind and slot, and return its line."""
    style = {"color": COLOURS[curve.slot % len(COLOURS)], "linestyle": "-" if curve.slot < len(COLOURS) else "--"}
    marker = MARKERS[curve.slot % len(MARKERS)]
    if curve.kind == "gain":
        return _draw_gain(axes, curve.points, marker=marker, **style)
    parts = _split(curve.points, MOST_POINTS)
    means = [Point(*map(fmean, zip(*part, strict=True))) for part in parts]
    x = [mean.x for mean in means]
    y = [mean.y for mean in means]
    if curve.kind == "held-out":
        errors = [mean.error for mean in means]
        return axes.errorbar(x, y, errors if any(errors) else None, marker=marker, markersize=4, **style)[0]
    if curve.kind in LINE_WIDTHS:
        return axes.plot(x, y, marker=marker, markersize=3, linewidth=LINE_WIDTHS[curve.kind], **style)[0]
    (line,) = axes.plot(x, y, linewidth=1, alpha=0.8, marker="." if len(x) == 1 else None, **style)
    if band := _band(curve.points, parts):
        axes.fill_between(x, *band, color=style["color"], alpha=0.16, linewidth=0)
    return line


def _band(points: list[Point], parts: list[list[Point]]) -> tuple[list[float], list[float]] | None:
    """Return the lower and upper edge around a training curve: the range of averaged points, or one standard error."""
    if len(parts) < len(points):
        values = [[point.y for point in part] for part in parts]
        return [min(part) for part in values], [max(part) for part in values]
    if any(point.error for point in points):
        return [point.y - point.error for point in points], [point.y + point.error for point in points]
    return None


def _draw_gain(axes: Any, points: Sequence[Point], **style: str) -> Any:
    """Draw a line in a band of one standard error, and return it. x may turn back, as the KL of a run can."""
    from matplotlib.patches import PathPatch
    from matplotlib.path import Path as Outline

    (line,) = axes.plot([p.x for p in points], [p.y for p in points], linewidth=2, markersize=5, **style)
    if len(points) == 1:
        axes.errorbar(*points[0], color=style["color"])
        return line
    pieces = []
    for a, b in map(sorted, pairwise(points)):  # all in the same direction, so that overlaps are filled once
        corners = [(a.x, a.y - a.error), (b.x, b.y - b.error), (b.x, b.y + b.error), (a.x, a.y + a.error)]
        pieces.append(Outline([*corners, corners[0]], closed=True))
    axes.add_patch(PathPatch(Outline.make_compound_path(*pieces), color=style["color"], alpha=0.16, linewidth=0))
    return line


def _reward_over_kl(runs: Sequence[RunMetrics]) -> Chart:
    """Reward against √KL, as in Gao et al., arXiv 2210.10760; an estimate of KL may be a little below 0.

    It is the held-out reward if all runs have measured it with the KL. Otherwise, each point is the mean of consecutive
    training batches, because the KL of one may come from a handful of responses.
    """
    pairs = [_against(run.series(*EVAL_REWARD), run.series("eval_kl")) for run in runs]
    is_held_out = all(len(points) > 1 for points in pairs)
    curves = []
    for slot, (run, points) in enumerate(zip(runs, pairs, strict=True)):
        if not is_held_out:
            parts = _split(_against(run.series(*REWARD), run.series(*KL)), KL_POINTS)
            points = [Point(fmean(p.x for p in part), fmean(p.y for p in part)) for part in parts]
        if points:
            points = [point._replace(x=math.sqrt(max(0.0, point.x))) for point in points]
            curves.append(Curve(slot, run.name, "held-out" if is_held_out else "path", points))
    return Chart(KL_TITLE, "√KL (KL in nats)", "held-out reward" if is_held_out else "reward in training", curves)


def _against(values: Sequence[Point], others: Sequence[Point]) -> list[Point]:
    """Replace the step of each value by another metric's value at that step."""
    by_step = {point.x: point.y for point in others}
    return [point._replace(x=by_step[point.x]) for point in values if point.x in by_step]


def _split(points: list[Point], most: int) -> list[list[Point]]:
    """At most this many parts of consecutive points."""
    count = min(most, len(points))
    return [points[i * len(points) // count : (i + 1) * len(points) // count] for i in range(count)]


def _source_panels(run: RunMetrics) -> dict[str, Panel]:
    """A panel for each reward source, rule and held-out subset of a run, by title."""
    keys = {key.removeprefix("eval_") for line in run.lines for key in line}
    keys -= {f"{key}_stderr" for key in keys}
    labels = run.source_titles
    panels = []
    for key in sorted(keys):
        kind, _, name = key.partition("/")
        if kind == "reward" and name:
            panels.append(Panel(f"{SOURCE_TITLE}{labels.get(name, name)}", "reward", (key,), (f"eval_{key}",)))
        elif kind == "rules" and not key.endswith("_redrawn"):
            panels.append(Panel(f"Rule: {name}", "fraction of responses", (key,), (f"eval_{key}",)))
        elif key == "accuracy":
            panels.append(Panel("Held-out accuracy", "accuracy", held_out=("eval_accuracy",)))
        elif kind.startswith("by_") and key.endswith("/num_prompts"):
            subset = key.removesuffix("/num_prompts")
            measure = "accuracy" if f"{subset}/accuracy" in keys else "reward"
            title = f"Held-out {measure}: {subset.partition('/')[2]}"
            panels.append(Panel(title, measure, held_out=(f"eval_{subset}/{measure}",)))
    return {panel.title: panel for panel in panels} if run.info.iterates else {}


def _source_titles(panels: Iterable[Collection[str]]) -> list[str]:
    """Of the runs' `_source_panels`, those to draw. A run's only source is its reward, which has a chart already."""
    titles: set[str] = set()
    for of_run in panels:
        sources = {title for title in of_run if title.startswith(SOURCE_TITLE)}
        titles |= set(of_run) - (sources if len(sources) == 1 else set())
    return sorted(titles)
