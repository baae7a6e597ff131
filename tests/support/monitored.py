"""A run's monitor, fed with made-up evaluations."""

from statistics import fmean

from rlhf_cli.options.schema import STAGES, build
from rlhf_cli.training.rl.evaluation.monitor import Monitor
from rlhf_cli.training.rl.state import RlState

MODEL = {"type": "model", "path": "rm", "name": "rm"}


def monitor_of(stage="ppo", sources=(MODEL,), more=(), **options):
    """`options` are those of the stage's own section, and `more` has other sections."""
    values = {"model": {"path": "sft"}, "data": {"path": "prompts.jsonl", "validation_split_percentage": 5}}
    values |= {"reward": {"sources": list(sources)}, stage: options, **dict(more)}
    return Monitor(build(STAGES[stage].config, values), RlState(""))


def evaluate(monitor, iteration, values, **metrics):
    """Add an evaluation with these values by measure and prompt. Returns its metrics, with any alarms."""
    monitor.state.iteration = iteration
    monitor.state.history.evaluations.append({"iteration": iteration, "values": values, "tiers": {}, "scale": [0, 1]})
    known = [value for value in values["reward"] if value is not None]
    metrics = {f"eval_{name}": value for name, value in {"reward": fmean(known or [0.0]), **metrics}.items()}
    monitor.check_evaluation(metrics, lambda other_step: None)
    return metrics
