"""MLflow, at MLFLOW_TRACKING_URI or in its default local store."""

from __future__ import annotations

import json
import os
import re
import zlib
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

from rlhf_cli.common.files import write_text
from rlhf_cli.common.presence import is_file
from rlhf_cli.options.schema import flatten
from rlhf_cli.reporting.trackers.delivery import Point

ID_FILE = "mlflow_run_id.txt"  # in a run directory
DEFAULT_EXPERIMENT = "rlhf"
# Limits of mlflow.utils.validation.
LONGEST_NAME = 250
LONGEST_VALUE = 6000


class MlflowTracker:
    def __init__(self, run_dir: Path, experiment: str | None, name: str, config: dict[str, Any]):
        self._id_file = run_dir / ID_FILE
        self._experiment = experiment
        self._name = name
        self._config = config
        # Delivery retries and reports. MLflow's own retries would hide an outage for minutes, and their jitter draws
        # from the random generator that the run has seeded.
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
        os.environ["MLFLOW_HTTP_REQUEST_BACKOFF_JITTER"] = "0"

    def connect(self) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Param

        self._client = MlflowClient()
        self._is_file_store = urlparse(self._client.tracking_uri).scheme in ("", "file")
        run = self._earlier_run() or self._client.create_run(self._experiment_id(), run_name=self._name)
        self._id = run.info.run_id
        write_text(self._id_file, f"{self._id}\n")
        self._client.update_run(self._id, status="RUNNING")
        # A parameter cannot change, although some options may on a resume.
        values = {self._key(name): _parameter(value) for name, value in flatten(self._config)}
        new = [Param(key, value) for key, value in values.items() if key not in run.data.params]
        self._client.log_batch(self._id, params=new, synchronous=True)

    def send(self, point: Point) -> None:
        from mlflow.entities import Metric

        time_ms = int(1000 * point.time)
        metrics = [Metric(self._key(name), float(value), time_ms, point.step) for name, value in point.metrics.items()]
        self._client.log_batch(self._id, metrics=metrics, synchronous=True)

    def finish(self, interrupted: bool) -> None:
        self._client.set_terminated(self._id, "KILLED" if interrupted else "FINISHED")

    def _key(self, name: str) -> str:
        # The file store makes a file of each name, so it cannot hold both reward and reward/judge.
        return accepted_name(name.replace("/", ".") if self._is_file_store else name)

    def _earlier_run(self) -> Any:
        """The run that MLFLOW_RUN_ID names, or that of an earlier start if this store still has it."""
        from mlflow.exceptions import MlflowException

        if named := os.environ.get("MLFLOW_RUN_ID"):
            return self._client.get_run(named)
        stored = self._id_file.read_text(encoding="utf-8").strip() if is_file(self._id_file) else ""
        if not stored:
            return None
        try:
            run = self._client.get_run(stored)
        except MlflowException as error:
            if error.error_code == "RESOURCE_DOES_NOT_EXIST":
                return None
            raise
        return run if run.info.lifecycle_stage == "active" else None

    def _experiment_id(self) -> str:
        name = self._experiment or os.environ.get("MLFLOW_EXPERIMENT_NAME")
        if not name and (number := os.environ.get("MLFLOW_EXPERIMENT_ID")):
            return number
        name = name or DEFAULT_EXPERIMENT
        found = self._client.get_experiment_by_name(name)
        return str(self._client.create_experiment(name) if found is None else found.experiment_id)


def accepted_name(name: str) -> str:
    """The name if MLflow accepts it. Otherwise a similar one, with a checksum that keeps different names apart."""
    parts = re.sub(r"[^\w.\- /]", "_", name).split("/")
    similar = "/".join(part.lstrip(".") or "_" for part in parts)
    if similar == name and len(name) <= LONGEST_NAME:
        return name
    checksum = f"_{zlib.crc32(name.encode(errors='replace')):08x}"
    return similar[: LONGEST_NAME - len(checksum)] + checksum


def _parameter(value: Any) -> str:
    return (value if isinstance(value, str) else json.dumps(value))[:LONGEST_VALUE]
