"""Command lines that are shown to the user: the command of this run, and those to run next."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.analysis.stored import training_files
from rlhf_cli.schema import STAGES, RlConfig, StageConfig, SupervisedConfig, flatten, to_dict

PLAIN = re.compile(r"[\w.-]*[/A-Za-z][\w./-]*", re.ASCII)  # needs no quotes in an override
NOT_TEXT = re.compile(r"true|false|null|inf|nan|[-\d_.]+e-?[\d_]+", re.IGNORECASE)


class NextCommand(NamedTuple):
    purpose: str
    arguments: list[str]

    @property
    def line(self) -> str:
        """For a POSIX shell; the purpose is not part of it, since zsh does not take comments by default."""
        return shlex.join(["rlhf", *self.arguments])


def command_name(config: StageConfig) -> str:
    """The name under which a run is shown. GRPO is stored as the stage `ppo`."""
    stage = STAGES[config.stage]
    settings = dict(flatten(to_dict(config)))
    algorithm = stage.algorithm(settings)
    return stage.qualified(algorithm if algorithm in STAGES else config.stage, settings)


def next_commands(config: SupervisedConfig | RlConfig, run_dir: Path, manifest: Mapping[str, Any]) -> list[NextCommand]:
    """Commands that use the result of a finished training run, from the directory in which it was started."""
    output = manifest["output"]
    place = f"./{run_dir}" if str(run_dir).startswith("-") else str(run_dir)
    if output["task"] == "sequence_classification":
        commands = [_score(config, place, manifest)]
    elif manifest.get("template") == "none":
        commands = [NextCommand("continue a text", ["chat", place])]
    else:
        commands = [NextCommand("chat with the model", ["chat", place])]
    if output["kind"] == "adapter":
        merged = run_dir.resolve() if run_dir.name in ("", "..") else run_dir
        arguments = [f"merge.adapter={_value(place)}", f"run_dir={_value(f'{merged}_merged')}"]
        commands.append(NextCommand("merge the adapter", ["merge-lora", *arguments]))
    if training_files(run_dir):
        commands.append(NextCommand("read the responses", ["browse", place]))
    return [*commands, NextCommand("write an HTML report", ["report", place])]


def _score(config: SupervisedConfig | RlConfig, place: str, manifest: Mapping[str, Any]) -> NextCommand:
    """Use a reward model as a reward source, on the data of its own run."""
    labels = (manifest.get("reward") or {}).get("labels")
    source = f"path: {_value(place)}"
    if labels:
        source = f"type: classifier, {source}, label: {_value(labels[-1])}"
    data = config.data
    paths = data.eval_path or data.path or []
    arguments = [f"reward.sources=[{{{source}}}]"]
    arguments.append(f"data.path={_value(paths) if isinstance(paths, str) else _list(paths)}")
    split = (data.eval_path and data.eval_split) or data.split
    if split != "train":
        arguments.append(f"data.split={_value(split)}")
    if data.format != "auto":
        arguments.append(f"data.format={data.format}")
    arguments += [f"data.columns.{role}={_value(name)}" for role, name in data.columns.items() if role != "weight"]
    return NextCommand("score responses", ["score", *arguments])


def _list(texts: list[str]) -> str:
    return f"[{','.join(map(_value, texts))}]"


def _value(text: str) -> str:
    """A string in Hydra's override grammar."""
    if PLAIN.fullmatch(text) and not NOT_TEXT.fullmatch(text):
        return text
    # Backslashes are literal, except before a quote and at the end.
    escaped = re.sub(r'(\\*)("|\Z)', lambda found: 2 * found[1] + ('\\"' if found[2] else ""), text)
    return '"' + escaped.replace("${", "\\${") + '"'
