"""Try llama.cpp's converter before a chain has trained the model that it will convert."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from shutil import copyfile
from tempfile import TemporaryDirectory

from rlhf_cli.commands.chain.check import Link
from rlhf_cli.common.files import read_object, write_json
from rlhf_cli.common.presence import entries
from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.checks import is_within
from rlhf_cli.config.request import owners_in
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.node.converter import try_converter
from rlhf_cli.options.schema import ExportConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.file_names import TOKENIZER_CONFIG, TOKENIZER_FILES
from rlhf_cli.store.hub_models import HubModel, fetch_model
from rlhf_cli.store.layout import CONFIG


def check_exporter(links: Sequence[Link], words: list[str]) -> None:
    """Raise ConfigError if the converter lacks a package for the model that the exported one is trained from."""
    for number, link in enumerate(links):
        config = link.plan.command.config
        if not (isinstance(config, ExportConfig) and config.export.format == "gguf" and link.plan.starts_ranks):
            continue
        with TemporaryDirectory() as name:
            with suppress(Exception):  # the stage that loads the model reports it; the first imports need no model
                if model := _first_model(link, links[:number]):
                    _copy_vocabulary(model, Path(name))
            try:
                try_converter(config.export, Path(name))
            except ConfigError as error:
                owners = owners_in(link.stage, words)
                raise ConfigError([Problem(with_stage(key, owners), text) for key, text in error.problems]) from error


def _first_model(link: Link, earlier: Sequence[Link]) -> Path | None:
    """Return the folder of the existing model from which a stage's model descends; None if it is from scratch."""
    values = link.plan.values
    path = values["merge"]["adapter"] if "merge" in values else values["model"]["path"]
    if path is None:
        return None
    for number, other in enumerate(earlier):
        if other.is_pending and is_within(path, [other.run_dir]):
            return _first_model(other, earlier[:number])
    name, revision = find(path).weights(values.get("model", {}).get("revision"))
    found = find(name)
    return Path(found.path) if found.is_local else fetch_model(HubModel(name, revision, needs_weights=False))


def _copy_vocabulary(model: Path, trial: Path) -> None:
    for pattern in (CONFIG, *TOKENIZER_FILES):
        for file in entries(model, pattern):
            if file.name in (CONFIG, TOKENIZER_CONFIG):  # the converter would run the code in auto_map without asking
                settings = read_object(file)
                settings.pop("auto_map", None)
                write_json(trial / file.name, settings)
            elif file.parent == model:
                copyfile(file, trial / file.name)
