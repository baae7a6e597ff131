"""Evaluations for the terminal: a row for each, and the gain of the result over the initial policy."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from rlhf_cli.options.schema import RlConfig
from rlhf_cli.options.schema.stages.rl import SelectionPlan
from rlhf_cli.reporting.analysis.stored import evaluation_files, stream_responses
from rlhf_cli.reporting.closing import describe_metrics
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.tables import kl_cell, measure_name, with_error, with_interval
from rlhf_cli.training.rl.evaluation.outcome import Outcome
from rlhf_cli.training.rl.evaluation.record import describe, difference, evaluation_at, paired_gain
from rlhf_cli.training.rl.evaluation.selection import LEAD_ERRORS
from rlhf_cli.training.rl.state import RlState

EXCERPT_CHARS = 36  # from each end of a response, so that it fits 80 columns
OTHERS = {"eval_kl_per_token": "KL/token", "alignment_tax": "tax"}


def show_evaluation(display: Display, plan: SelectionPlan | None, state: RlState, metrics: Mapping[str, float]) -> None:
    """Print the row of the newest evaluation, and log all of its metrics."""
    named = {name.removeprefix("eval_"): value for name, value in metrics.items() if name.startswith("eval_")}
    line = "  ".join(f"{name} {value:.4f}" for name, value in named.items() if not name.endswith("/num_prompts"))
    display.detail(f"evaluation after iteration {state.iteration}: {line}")
    cells = {"reward": with_error(named.get("reward"), None)}
    cells["KL"] = kl_cell(named["kl"], named.get("kl_stderr")) if "kl" in named else None
    cells["length"] = with_error(named.get("length"), None, 0)
    if plan and state.iteration and (gain := paired_gain(state.history.evaluations, state.iteration, plan.measure)):
        labels = {"reward": "gain", "score": "gain after penalties"}
        measure = str(plan.measure)
        cells[labels.get(measure, f"gain in {measure_name(measure)}")] = with_error(gain.mean, gain.stderr)
    cells["truncated"] = f"{named['truncated']:.0%}" if named.get("truncated") else None
    cells |= {name: with_error(named.get(name), None) for name in _sources(state)}
    cells |= {label: with_error(metrics.get(name), None, 4) for name, label in OTHERS.items()}
    display.held_out(state.iteration, {label: cell for label, cell in cells.items() if cell is not None})


def describe_gain(config: RlConfig, state: RlState, outcome: Outcome, metrics: Mapping[str, float]) -> list[str]:
    """Return the first closing lines: the result's gain, and its gains in the other reward sources."""
    measure = config.selection.measure if config.selection else None
    gain = paired_gain(state.history.evaluations, outcome.iteration, measure)
    whose = "last_policy/ (not the average): " if config.models.ema_decay is not None and not outcome.is_kept else ""
    if measure is None or gain is None:
        line = whose + describe_metrics(metrics)
        if config.eval.select_by and (value := metrics.get(f"eval_{measure}")) is not None:
            line += f", {config.eval.select_by} {value:.3f}"
        has_changed = state.num_code_changes or state.num_data_changes or state.history.earlier_best_step is not None
        return [f"{line}; the gain is unknown, since the reward or the data has changed" if has_changed else line]
    measured = measure_name(measure) if config.eval.select_by else f"training {measure_name(measure)}"
    facts = [f"95% interval on {gain.num_values} held-out prompts"] if gain.stderr is not None else []
    facts += _truncated(metrics)
    parent = config.models.continued_run
    labels = {"eval_kl": "KL to the reference" if parent else "KL", "alignment_tax": "alignment tax"}
    facts += [f"{label} {metrics[name]:.2f}" for name, label in labels.items() if name in metrics]
    subject = f"{whose}gain in {measured}" + (f" over {parent}" if parent else "")
    lines = [", ".join([f"{subject}: {with_interval(gain)}", *facts])]
    others = {name: paired_gain(state.history.evaluations, outcome.iteration, name) for name in _sources(state)}
    others.pop(measure, None)
    by_source = [f"gain in {measure_name(name)}: {with_interval(other)}" for name, other in others.items() if other]
    return [*lines, "; ".join(by_source)] if by_source else lines


def describe_last_policy(state: RlState, outcome: Outcome, measure: str | None, path: Path) -> str:
    """Describe a last policy that is not the result, with two of its responses. Those with its fault come first."""
    gain = paired_gain(state.history.evaluations, state.iteration, measure)
    facts = [] if gain is None else [f"gain {with_interval(gain)}"]
    title = ", ".join([f"The last policy is {path}", *facts, *_truncated(state.history.last_eval)])
    file = evaluation_files(path.parent).get(state.iteration)
    responses = list(stream_responses(file)) if file else []
    responses.sort(key=lambda response: not outcome.faults.keys() & response.row.get("signs", ()))
    return "\n".join([f"{title}. Its responses include:", *(f"  {_excerpt(each.text)}" for each in responses[:2])])


def describe_kept(config: RlConfig, state: RlState, directory: str, iteration: int) -> str:
    """Say which policy a directory beside model/ holds."""
    if iteration == 0:
        return f"{directory}/ is the initial policy, without any of this run's training."
    gain = paired_gain(state.history.evaluations, iteration, config.selection.measure if config.selection else None)
    return f"{directory}/ is from iteration {iteration}" + ("." if gain is None else f", gain {with_interval(gain)}.")


def why_not_best(config: RlConfig, state: RlState, outcome: Outcome) -> str:
    """Say why the best kept policy is not the result; empty if only the outcome's own reason explains that."""
    plan = config.selection
    assert plan is not None
    if not plan.chooses:
        return f"It is the best one within the limits, which {config.stage}.result=last does not deliver."
    best = evaluation_at(state.history.evaluations, state.history.best_step)
    result = evaluation_at(state.history.evaluations, outcome.iteration)
    if best is None or result is None or plan.measure is None:
        return ""
    lead = difference(best, result, plan.measure)
    if not lead.num_values or lead.mean < 0 or lead.exceeds(LEAD_ERRORS):
        return ""
    rival = f"iteration {outcome.iteration}"
    if lead.mean == 0:
        return f"It ties with {rival}, so model/ is the later one."
    return f"Its lead of {describe(lead)} over {rival} may be noise, so model/ is the later one."


def _excerpt(text: str) -> str:
    """Quote a response on one line. Its end is kept, since loops and stock phrases often come last."""
    quoted = repr(text)
    return quoted if len(quoted) <= 2 * EXCERPT_CHARS + 5 else f"{quoted[:EXCERPT_CHARS]} ... {quoted[-EXCERPT_CHARS:]}"


def _truncated(metrics: Mapping[str, float]) -> list[str]:
    return [f"{metrics['eval_truncated']:.0%} truncated"] if "eval_truncated" in metrics else []


def _sources(state: RlState) -> list[str]:
    """The measures of the reward sources, if there are several."""
    names = [name for each in state.history.evaluations[-1:] for name in each["values"] if name.startswith("reward/")]
    return names if len(names) > 1 else []
