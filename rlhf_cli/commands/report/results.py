"""The tables with one row per run: metrics, time and memory, and provenance."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from statistics import fmean

from rlhf_cli.commands.report.runs import Group, RunRecord, with_scale
from rlhf_cli.options.schema.stages.info import DISTINCT_2, EVAL_REWARD, KL, LENGTH, REWARD
from rlhf_cli.reporting.plots import Point, as_number
from rlhf_cli.reporting.score_tables import score_tables
from rlhf_cli.reporting.tables import Cell, Table, gain_cell, is_shown, with_error
from rlhf_cli.store.manifest import describe_memory_plan, entries

PHASES = {"generation": "perf/generate_s", "rewards": "perf/score_s", "training": "perf/train_s"}
AUC = "eval_rewards/auc"
OTHER = "other"  # evaluations and saving


def _table(
    caption: str, columns: Mapping[str, Callable[[RunRecord], Cell]], runs: Sequence[RunRecord], words: int
) -> Table:
    """A row for each run, which begins with its name."""
    if any(run.last("alignment_tax") is not None for run in runs):
        columns = {**columns, "alignment tax": _tax}
    rows = [[run.name, *(cell(run) for cell in columns.values())] for run in runs]
    return Table(caption, ["run", *columns], rows, words)


def _last(form: str, *names: str) -> Callable[[RunRecord], Cell]:
    """A column: the newest value of the first of these metrics that the run has."""
    return lambda run: None if (value := run.last(*names)) is None else format(value, form)


def _held_out(name: str, in_training: Sequence[str], digits: int) -> Callable[[RunRecord], Cell]:
    """Return the column of a held-out metric. A run without it shows its value in training, and says so."""

    def cell(run: RunRecord) -> Cell:
        if held_out := _estimate(run, name, digits=digits):
            return held_out
        training = _estimate(run, *in_training, digits=digits)
        return training and f"{training} in training"

    return cell


def _estimate(run: RunRecord, *names: str, digits: int = 3) -> Cell:
    """Return the first of these metrics that the run has for its result, with the standard error of that value."""
    final = run.final_metrics
    points = _up_to_result(run, run.series(*names))
    for name in names:
        if name in final:
            logged_errors = {point.y: point.error for point in points}
            return with_error(final[name], final.get(f"{name}_stderr", logged_errors.get(final[name])), digits)
    return with_error(points[-1].y, points[-1].error, digits) if points else None


def _reward(run: RunRecord) -> Cell:
    """Return the held-out reward, or else that of the result's last training batch. The initial policy has none."""
    training = None if run.earlier_result == 0 else _last(".3f", *REWARD)(run)
    return reward_change(run) or (training and f"{training} in training")


def _all_metrics(run: RunRecord) -> Cell:
    shown = [f"{name} {value:.4g}" for name, value in run.final_metrics.items() if is_shown(name, value)]
    return ", ".join(shown) or None


def _mean(form: str, name: str) -> Callable[[RunRecord], Cell]:
    """A column: the mean over all logged steps."""

    def cell(run: RunRecord) -> Cell:
        values = [point.y for point in run.series(name)]
        return format(fmean(values), form) if values else _last(form, name)(run)

    return cell


def results(runs: Sequence[RunRecord]) -> list[Table]:
    """A table for each group of runs, and one for each comparison of policies."""
    policies = {
        "algorithm": lambda run: run.algorithm,
        "iterations": _progress,
        "reward, before → after": _reward,
        "gain": _gain,
        "KL": _held_out("eval_kl", KL, digits=2),
        "distinct-2": _held_out("eval_distinct_2", DISTINCT_2, digits=3),
        "length": _held_out("eval_length", LENGTH, digits=1),
        "loss on held-out text": _last(".4f", "eval_loss"),
    }
    supervised = {
        "stage": lambda run: run.algorithm,
        "steps": _progress,
        "held-out loss, before → after": _loss_change,
        "training loss": _last(".4f", "loss"),
        "perplexity": _last(".3f", "eval_perplexity"),
        "accuracy": _accuracy,
        "margin": _last(".3f", "eval_margin", "eval_rewards/margins"),
        "calibration error": _last(".3f", "eval_ece"),
        "accuracy of length alone": _length_baseline,
        "of a bag of words": _last(".3f", "eval_bag_of_words"),
        "AUC": _auc,
    }
    others = {
        "stage": lambda run: run.stage,
        "status": lambda run: run.status,
        "metrics": _all_metrics,
    }
    students = {
        "divergence": lambda run: run.settings.get(f"{run.stage}.divergence"),
        "iterations": _progress,
        "held-out KL to the teacher, before → after": lambda run: _change(run, "eval_kl_per_token"),
        "held-out reward, before → after": reward_change,
        "training loss": _last(".4f", "loss"),
        "length": _held_out("eval_length", LENGTH, digits=1),
    }

    def runs_in(group: Group) -> list[RunRecord]:
        return [run for run in runs if run.group == group]

    by_stage: dict[str, list[RunRecord]] = {}  # each has its own metrics
    for run in runs_in("supervised"):
        by_stage.setdefault(run.stage, []).append(run)
    caption = "Policies: held-out metrics of the result, or the latest ones (± standard error; KL in nats per response)"
    tables = [
        _table(with_scale(caption, runs_in("policies")), policies, runs_in("policies"), words=3),
        _table("Students: latest metrics (± standard error; nats per token)", students, runs_in("students"), words=3),
        *(
            _table(f"{stage}: latest metrics (± standard error, or a 95% interval)", supervised, group, words=3)
            for stage, group in by_stage.items()
        ),
        _table("Other stages", others, runs_in("others"), words=4),
    ]
    tables += [table._replace(caption=with_scale(table.caption, [run])) for run in runs if (table := run.comparison)]
    for run in runs:
        own = [*run.accuracy_tables, *score_tables(run.score_summary)]
        tables += [table._replace(caption=f"{run.name}: {table.caption}") for table in own]
    return [table for table in tables if table.rows]


def without_empty_columns(table: Table) -> Table:
    """Drop the columns in which no row has a value."""
    kept = [i for i in range(len(table.head)) if i == 0 or any(row[i] not in (None, "", "–") for row in table.rows)]
    rows = [[row[i] for i in kept] for row in table.rows]
    return Table(table.caption, [table.head[i] for i in kept], rows, sum(i < table.words for i in kept))


def key_change(run: RunRecord) -> Cell:
    """`key_metric`, with the initial model's value if it is a held-out loss."""
    has_other_metric = run.is_rl or _accuracy(run) or _auc(run)
    loss = None if has_other_metric else _loss_change(run)
    return f"held-out loss {loss}" if loss else key_metric(run)


def key_metric(run: RunRecord) -> Cell:
    """The metric that stands for a run."""
    if run.info.has_teacher:
        held_out = run.series("eval_kl_per_token")
        kls = [f"{point.y:.3f}" for point in held_out or run.series("distill/reverse_kl")]
        label = "KL/token" if held_out else "training KL/token"
        return f"{label} {' → '.join(dict.fromkeys([kls[0], kls[-1]]))}" if kls else None
    if run.is_rl:
        rewards = [f"{point.y:.3f}" for point in _up_to_result(run, _comparable(run, *EVAL_REWARD))]
        earlier = "" if run.earlier_result is None else f" (iteration {run.earlier_result})"
        if gain := _gain(run):
            return f"gain {gain}{earlier}"
        return f"reward {' → '.join(dict.fromkeys([rewards[0], rewards[-1]]))}{earlier}" if rewards else None
    if (accuracy := _accuracy(run)) is not None:
        return f"accuracy {accuracy}"
    if (auc := _auc(run)) is not None:
        return f"AUC {auc}"
    for name, label in (("eval_loss", "held-out loss"), ("loss", "training loss")):
        if (loss := run.last(name)) is not None:
            return f"{label} {loss:.3f}"
    return None


def _gain(run: RunRecord) -> Cell:
    """The gain of the result, or else the newest one, with the source of eval.select_by."""
    newest = next((line for line in reversed(run.lines) if "eval_reward" in line), {})
    numbers = {name: number for name, value in newest.items() if (number := as_number(value)) is not None}
    gain = gain_cell(run.final_metrics or numbers)
    if gain and run.delivers_average:
        gain += " (average not evaluated)"
    source = run.settings.get("eval.select_by")
    return f"in {source} {gain}" if gain and source else gain


def _up_to_result(run: RunRecord, points: list[Point]) -> list[Point]:
    return [point for point in points if run.earlier_result is None or point.x <= run.earlier_result]


def _accuracy(run: RunRecord) -> Cell:
    """Return the accuracy with the 95% interval of the run's verdict, or else with its standard error."""
    accuracy = run.last(run.info.accuracy)
    with suppress(LookupError, TypeError, ValueError):  # no verdict, or a corrupt one
        stated = run.manifest["reward"]["verdict"]["accuracy"]
        if accuracy is not None and math.isclose(stated["mean"], accuracy, abs_tol=1e-6):  # it may be class-balanced
            return "{mean:.3f} ({low:.3f} to {high:.3f})".format_map(stated).replace(" ", "\u00a0")
    return _estimate(run, run.info.accuracy)


def _length_baseline(run: RunRecord) -> Cell:
    """In either direction; some runs log only how often the longer response wins."""
    longer = run.last("eval_longer_wins")
    accuracy = run.last("eval_length_baseline") or (None if longer is None else max(longer, 1 - longer))
    return None if accuracy is None else f"{accuracy:.3f}"


def _auc(run: RunRecord) -> Cell:
    return _estimate(run, AUC)


def _tax(run: RunRecord) -> Cell:
    if run.final_metrics and "alignment_tax" not in run.final_metrics:  # its text changed during the run
        return None
    return _estimate(run, "alignment_tax")


def _progress(run: RunRecord) -> Cell:
    """The last step or iteration, and the status of a run that did not finish."""
    steps = f"{run.lines[-1]['step']:,}" if run.lines else "0"
    return steps if run.status == "complete" else f"{steps} ({run.status})"


def reward_change(run: RunRecord) -> Cell:
    """The held-out reward at the start, and that of the result or else the newest."""
    return _change(run, *EVAL_REWARD)


def _comparable(run: RunRecord, *names: str) -> list[Point]:
    """A metric's points since the last edit of code or correction of a reward, which may have changed its scale."""
    return [point for point in run.series(*names) if point.x >= (run.comparable_from or 0)]


def _change(run: RunRecord, *names: str) -> Cell:
    points = run.series(*names)
    shown = [with_error(point.y, point.error) for point in _up_to_result(run, points)]
    if run.earlier_result == 0:
        shown *= 2
    if names == EVAL_REWARD and len(shown) > 1 and "eval_gain" in run.final_metrics:
        # The logged values may predate an upgrade, or the floor of penalized responses.
        shown[0] = with_error(run.final_metrics.get("eval_reward_before"), points[0].error)
        shown[-1] = with_error(run.last("eval_reward"), run.last("eval_reward_stderr"))
    if names == EVAL_REWARD and len(_comparable(run, *names)) < len(points):
        return f"– → {shown[-1]}" if shown else None
    return f"{shown[0]} → {shown[-1] if len(shown) > 1 else '–'}" if shown else None


def _loss_change(run: RunRecord) -> Cell:
    """The newest loss on held-out rows; before it that of the model that the run started from, where it is known."""
    newest, losses = _last(".4f", "eval_loss")(run), _comparable(run, "eval_loss")
    return f"{losses[0].y:.4f} → {newest}" if len(losses) > 1 and losses[0].x == 0 else newest


def duration(seconds: float | None) -> Cell:
    """`3 min 20 s`, to two units, with blanks that do not break."""
    if seconds is None or seconds < 10:
        return None if seconds is None else f"{seconds:.1f}\u00a0s"
    left, words = round(seconds), list[str]()
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        if left >= size or words:
            words.append(f"{left // size}\u00a0{unit}")
            left %= size
    return "\u00a0".join(words[:2])


def phases(run: RunRecord) -> dict[str, float]:
    """Seconds by phase; {} where none was measured."""
    found = {phase: sum(point.y for point in run.series(name)) for phase, name in PHASES.items()}
    return {**found, OTHER: max(0.0, (run.last("seconds") or 0.0) - sum(found.values()))} if any(found.values()) else {}


def time_and_memory(runs: Sequence[RunRecord]) -> Table:
    columns: dict[str, Callable[[RunRecord], Cell]] = {
        "algorithm": lambda run: run.algorithm,
        "wall-clock time": _wall_clock,
        "time in steps": lambda run: duration(run.last("seconds")),
        **{phase: lambda run, phase=phase: duration(phases(run).get(phase)) for phase in (*PHASES, OTHER)},
        "samples": _last(",.0f", "samples"),
        "tokens": _last(",.0f", "num_tokens"),
        "tokens/s": _mean(",.0f", "perf/tokens_per_s"),
        "MFU": _mean(".3f", "perf/mfu"),
        "peak memory (GiB)": _peak_memory,
        "ranks": lambda run: str(run.manifest.get("world_size") or "–"),
        "memory plan": lambda run: describe_memory_plan(run.manifest) or None,
    }
    caption = "Time and memory (means over steps; only the wall-clock time includes interruptions)"
    return _table(caption, columns, runs, words=2)


def _peak_memory(run: RunRecord) -> Cell:
    name = "perf/peak_memory_gb"
    most = max((point.y for point in run.series(name)), default=run.last(name))
    return None if most is None else f"{most:.2f}"


def _wall_clock(run: RunRecord) -> Cell:
    try:
        started, finished = (datetime.fromisoformat(str(run.manifest.get(key))) for key in ("started", "finished"))
        return duration((finished - started).total_seconds())
    except ValueError, TypeError:
        return None  # still running, or no times


def provenance(runs: Sequence[RunRecord]) -> Table:
    """A table of where the runs are, what they read, and with which versions."""

    def files(run: RunRecord) -> Cell:
        named = (entry for entry in entries(run.manifest, "data") if "path" in entry)
        return "\n".join(f"{e['path']} ({e.get('kept', '?')} of {e.get('rows', '?')} rows)" for e in named) or None

    def versions(run: RunRecord) -> Cell:
        stored = run.manifest.get("versions")
        return ", ".join(f"{k} {v}" for k, v in stored.items()) if isinstance(stored, dict) else None

    columns = {
        "status": lambda run: run.status,
        "directory": lambda run: str(run.path),
        "from, to (UTC)": lambda run: " to ".join(utc_words(run.manifest.get(key)) for key in ("started", "finished")),
        "data": files,
        "seed": lambda run: None if run.manifest.get("seed") is None else str(run.manifest["seed"]),
        "commit": lambda run: str(run.manifest.get("git_commit") or "–")[:10],
        "versions": versions,
    }
    return _table("Runs", columns, runs, words=len(columns) + 1)


def utc_words(time: object) -> str:
    return str(time or "–").removesuffix("+00:00").replace("T", " ")
