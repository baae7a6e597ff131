"""The entries of manifest.json."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from rlhf_cli.common.files import Stamps
from rlhf_cli.store.status import Status


class Conventions(TypedDict, total=False):
    """Where a run differs from a new one, such that its stored weights would otherwise be read wrongly."""

    adds_pad_token: bool  # its embeddings have a row for the pad token that it added
    scores_at_eos: Literal["always", "plain_text"]  # its head is trained there, even if it came from another token
    drops_head_scale: bool  # its head is trained without the factor and the bias of the one that it continues
    joins_messages: bool  # it is trained without a chat template, even if a failed start has reset `template`


class Manifest(TypedDict, total=False):
    """A run's manifest. Any entry may be absent, since a run that has not started has an empty one."""

    # The run.
    schema_version: int
    stage: str
    status: Status
    started: str
    finished: str | None
    restored: str  # when it was last moved back from .replaced/
    started_by: str | None  # a release; resuming does not change it
    extended_from: dict[str, list[Any]]  # the earlier values of each option that was raised in place
    grading: dict[str, int]  # the version of each type of reward source that has given its newest scores
    rate_changes: list[dict[str, Any]]  # the learning rates that resume=edited has accepted
    command: str | None
    config_digest: str
    dated_options: list[str]  # see upgrade.py; tells a line that was deleted from an option that is newer
    world_size: int
    seed: int | None
    versions: dict[str, str]
    git_commit: str | None
    project: dict[str, Any] | None

    # Its inputs.
    base_model: str | None
    base_digest: str | None
    parents: list[dict[str, Any]]
    inputs: dict[str, str]  # digests by path
    made_from: dict[str, Any]  # see runs/input_files.py
    input_runs: dict[str, str]  # by option: `started` of the run that made the input
    records_imports: bool  # see runs/upgrade.py
    commits: dict[str, Any]
    data: list[dict[str, Any]]
    data_changes: list[dict[str, Any]]
    code_changes: list[dict[str, Any]]
    eval_rows_seen: list[dict[str, Any]]

    # Its choices.
    template: str | None
    template_options: Mapping[str, Any] | None
    template_time: str
    trained_on: str | None  # of a reward model; see data/trained_format.py
    lengths: dict[str, Any]  # the upper limits; see options/automatic/resolver.py for these four
    derived: dict[str, Any]  # the other automatic values that a resumed run keeps
    automatic: list[dict[str, Any]]  # the lines that the run shows
    measurements: dict[str, Any]  # the facts that the rules have read
    memory_plan: dict[str, Any]
    compiled: bool
    labels: list[str] | None
    conventions: Conventions
    token_rows: list[dict[str, Any]] | None

    # Its results.
    output: Mapping[str, Any] | None  # kind, task, format, and a path within the run
    output_files: Stamps
    metrics: dict[str, Any]
    alarms: list[dict[str, Any]]
    failure: str | None  # why the result of a finished run is unusable, until the user accepts it
    selection: Mapping[str, Any] | None
    reward: Mapping[str, Any] | None
    fitted_head: dict[str, Any]
    last_model: Manifest  # the entries that differ for last_model/
    movement: dict[str, float]
    reference_seconds: float
    verification: Mapping[str, Any]
    hub: dict[str, Any] | None
