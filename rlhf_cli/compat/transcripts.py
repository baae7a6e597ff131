"""Earlier releases joined turns without marks: those of transcripts before 0.8.0, and messages before 0.9.0."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.compat.release import started_before
from rlhf_cli.data.render.templates import Template, as_trained
from rlhf_cli.distributed.ranks import broadcast_object
from rlhf_cli.options.schema import RlConfig, StageConfig
from rlhf_cli.store.manifest import read_manifest


def template_as_started(template: Template, run_dir: Path, config: StageConfig) -> Template:
    """A resumed run and a branch keep the form of transcripts that their weights were trained on. All ranks call it."""
    if not template.keeps_transcripts:
        return template
    if broadcast_object(started_before(run_dir, "0.8.0")):
        return template.without_marks()
    parent = config.models.continued_run if isinstance(config, RlConfig) else None
    return template if parent is None else as_trained(template, read_manifest(Path(parent).expanduser()))


def joins_messages(run_dir: Path) -> bool:
    """Whether a run was started by a release that gave a base model no template for rows with roles."""
    return started_before(run_dir, "0.9.0")
