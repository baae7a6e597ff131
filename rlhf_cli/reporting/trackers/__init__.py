"""Experiment trackers. Each file adapts one; delivery.py keeps their failures and delays away from the training."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from rlhf_cli.errors import RunFailed, install_hint
from rlhf_cli.options.schema import LoggingConfig, public
from rlhf_cli.reporting.trackers.delivery import Delivery, Tracker
from rlhf_cli.reporting.trackers.mlflow import MlflowTracker
from rlhf_cli.reporting.trackers.trackio import TrackioTracker
from rlhf_cli.reporting.trackers.wandb import WandbTracker


def open_trackers(run_dir: Path, logging: LoggingConfig, name: str, config: dict[str, Any]) -> list[Delivery]:
    """Start the trackers that `logging` enables, without waiting for them. They get the config without its secrets.

    Raises:
        RunFailed: A package is missing on this node, which may not be the one that was checked.
    """
    config = public(config)
    trackers: dict[str, Tracker] = {}
    if logging.wandb:
        trackers["wandb"] = WandbTracker(run_dir, logging.wandb_project, name, config)
    if logging.mlflow:
        trackers["mlflow"] = MlflowTracker(run_dir, logging.mlflow_experiment, name, config)
    if logging.trackio:
        trackers["trackio"] = TrackioTracker(run_dir, logging.trackio_project, name, config)
    for package in trackers:
        if find_spec(package) is None:
            raise RunFailed(f"logging.{package}=true needs a package that is missing: {install_hint(package)}")
    return [Delivery(f"logging.{package}", tracker) for package, tracker in trackers.items()]
