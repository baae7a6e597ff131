"""Make a hand-made folder count as a run."""

import json

from rlhf_cli.common.files import write_json, write_text
from rlhf_cli.runs.directory import freeze
from rlhf_cli.store.lock import lock
from rlhf_cli.store.upgrade import MANIFEST_VERSION


def write_manifest(run_dir, entries):
    """Write a manifest with these entries, and with those that every run has."""
    header = {"schema_version": MANIFEST_VERSION, "stage": "sft", "status": "running"}
    write_text(run_dir / "manifest.json", json.dumps(header | entries))


def write_choices(run_dir):
    """Write the file by which a run is known even if its manifest and its config are corrupt."""
    write_json(run_dir / "choices.json", {"command": "sft", "recipe": None, "groups": {}})


def write_config(run_dir, values):
    """Leave the files of a start that has not written its manifest yet, and return the path of its config."""
    run_dir.mkdir(parents=True, exist_ok=True)
    with lock(run_dir):
        return freeze(run_dir, {"run_dir": None, "resume": "auto"} | values)
