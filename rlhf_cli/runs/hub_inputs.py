"""The models and datasets on the Hub that a config names: fetch them, or check that an offline node has them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import huggingface_hub as hub  # its functions load on first use

from rlhf_cli.common.messages import tell
from rlhf_cli.data.read.sources import Source, SourceError, open_source, with_recorded_commits
from rlhf_cli.errors import Problem, RlhfError
from rlhf_cli.options.schema import SourceConfig, to_dict
from rlhf_cli.runs.input_files import Input, named_inputs
from rlhf_cli.store.artifacts import find, has_tokenizer, missing_folder
from rlhf_cli.store.hub_models import HubModel, fetch_model, missing_parts

FETCH = "to fetch it, run this command with --download and without HF_HUB_OFFLINE, on a node that reaches the Hub"
MOST_NAMED = 3


def offline_problems(config: Any, pending: Sequence[Path] = ()) -> list[Problem]:
    """Return the inputs that an offline node lacks; none if it is online.

    Args:
        pending: Directories that earlier stages have yet to write, whose names may look like the Hub's.
    """
    inputs = hub_inputs(config, {}, pending) if hub.is_offline_mode() else ()
    return [Problem(option, f"{why}; {FETCH}") for option, wanted in inputs if (why := _why_unusable(wanted))]


def download_inputs(config: Any, manifest: Mapping[str, Any], pending: Sequence[Path] = ()) -> list[Problem]:
    """Fetch all inputs that can be fetched, and return the problems of the others. See `hub_inputs`."""
    problems = []
    for option, wanted in hub_inputs(config, manifest, pending):
        if why := _fetch(wanted) or _why_unusable(wanted):
            problems.append(Problem(option, f"{why}; {FETCH}" if hub.is_offline_mode() else why))
        else:
            tell(f"{option}: {wanted if isinstance(wanted, HubModel) else wanted.hub_id} is in the local cache")
    return problems


def hub_inputs(
    config: Any, manifest: Mapping[str, Any], pending: Sequence[Path] = ()
) -> Iterator[tuple[str, HubModel | Source]]:
    """Yield each input on the Hub with its option. An adapter gives its base.

    Args:
        manifest: Of the run that will resume, which stays with the commits that it began with.
        pending: See `offline_problems`.
    """
    if isinstance(getattr(config, "data", None), SourceConfig) and manifest:
        config = replace(config, data=with_recorded_commits(config.data, manifest.get("data") or []))
    commits = manifest.get("commits") or {}
    for named in named_inputs(to_dict(config)):
        if any(named.place.resolve().is_relative_to(folder.resolve()) for folder in pending):
            continue
        with suppress(RlhfError):  # a local path that is wrong, which the stage's checks report
            if named.kind == "data" and (source := _source(config, named)).hub_id:
                yield named.option.partition(" ")[0], source
            elif named.kind in ("model", "tokenizer") and (model := _model(config, named)):
                commit = commits.get(f"{model.name}@{model.revision or 'main'}")
                yield named.option, model._replace(revision=commit or model.revision)


def _section(config: Any, option: str) -> Any:
    """Return the section that holds an option such as reward.sources[0].path."""
    section = config
    for name in re.findall(r"\w+", option.rpartition(".")[0]):
        section = section[int(name)] if name.isdecimal() else getattr(section, name)
    return section


def _source(config: Any, named: Input) -> Source:
    option = named.option.partition(" ")[0]
    section = _section(config, option)
    data = section if isinstance(section, SourceConfig) else SourceConfig(strict=False)
    return open_source(data, named.path, key=f"data.{option.rpartition('.')[2].partition('[')[0]}", split=named.split)


def _model(config: Any, named: Input) -> HubModel | None:
    section = _section(config, named.option)
    revision = getattr(section, "revision", None) if named.option.endswith(".path") else None
    found = find(named.path)
    has_other_tokenizer = found.is_adapter and has_tokenizer(Path(found.path))
    if named.option == "model.path" and hasattr(section, "tokenizer"):
        has_other_tokenizer |= bool(section.tokenizer.path)
    elif named.option == "merge.adapter" and section.base:
        return None
    elif named.option == "merge.base":
        revision = section.base_revision
        has_other_tokenizer = True
    name, revision = found.weights(revision)
    model = HubModel(name, revision, named.kind == "model", not has_other_tokenizer)
    return None if find(name).is_local or not (model.needs_weights or model.needs_tokenizer) else model


def _fetch(wanted: HubModel | Source) -> str | None:
    """Fetch a model, and return the reason if that fails. A dataset is fetched when it is opened."""
    if isinstance(wanted, Source) or hub.is_offline_mode():
        return None
    try:
        fetch_model(wanted)
    except Exception as error:  # the Hub's client passes on those of its HTTP library
        reason = " ".join(str(error).split()).rstrip(".")
        return f"{missing_folder(wanted.name)}. If it is a Hub name, it could not be downloaded: {reason}"
    return None


def _why_unusable(wanted: HubModel | Source) -> str | None:
    try:
        if isinstance(wanted, Source):
            _ = wanted.hub
            return None
        missing = missing_parts(wanted)
    except SourceError as error:
        return error.problem.message
    except FileNotFoundError:
        return f"{missing_folder(str(wanted))}. If it is a Hub name, it is not in the local cache"
    more = f" and {len(missing) - MOST_NAMED} more" if len(missing) > MOST_NAMED else ""
    return f"{wanted} is incomplete: the local cache lacks {', '.join(missing[:MOST_NAMED])}{more}" if missing else None
