"""Command lines that are shown to the user: the command of this run, and those to run next."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlhf_cli.common.secrets import HIDDEN, masked_word
from rlhf_cli.options.schema import STAGES, RlConfig, StageConfig, SupervisedConfig, flatten, to_dict
from rlhf_cli.reporting.analysis.stored import training_files

PLAIN = re.compile(r"[\w.-]*[/A-Za-z][\w./-]*", re.ASCII)  # needs no quotes in an override
NOT_TEXT = re.compile(r"true|false|null|inf|nan|[-\d_.]+e-?[\d_]+", re.IGNORECASE)
PROMPTS = "data.path=PROMPTS.jsonl"


def command_name(config: StageConfig) -> str:
    """The name under which a run is shown. GRPO is stored as the stage `ppo`."""
    stage = STAGES[config.stage]
    settings = dict(flatten(to_dict(config)))
    algorithm = stage.algorithm(settings)
    return stage.qualified(algorithm if algorithm in STAGES else config.stage, settings)


def next_commands(config: StageConfig, run_dir: Path, manifest: Mapping[str, Any]) -> list[str]:
    """Commands for a POSIX shell that use a finished run's model, from the directory in which it was started.

    The next stage comes first. Words in capitals stand for the user's own files.
    """
    output = manifest["output"]
    place = f"./{run_dir}" if str(run_dir).startswith("-") else str(run_dir)
    merges = []
    if output["kind"] == "adapter":
        merged = run_dir.resolve() if run_dir.name in ("", "..") else run_dir
        merges.append(["merge-lora", f"merge.adapter={as_value(place)}", f"run_dir={as_value(f'{merged}_merged')}"])
    if output["task"] == "sequence_classification":
        labels = (manifest.get("reward") or {}).get("labels") or [None]
        # Only the user knows which label a policy should maximize.
        commands = merges or [["ppo", "model.path=POLICY", PROMPTS, _as_reward(place, labels[-1] and "LABEL")]]
        if isinstance(config, SupervisedConfig):
            commands.append(["score", _as_reward(place, labels[-1]), *_own_data(config)])
    else:
        reading = ["browse" if training_files(run_dir) else "chat", place]
        commands = [*_after_policy(config, place), reading, *merges]
    return [shlex.join(["rlhf", *arguments]) for arguments in [*commands, ["report", place]]]


def describe_overrides(words: list[str], stage: str, overrides: list[str], with_command: bool = True) -> str:
    """Return the advice to add overrides for one stage, with the whole command if it is known and has no secret.

    Args:
        words: The command of that stage or of its chain, or none.
    """
    prefix = f"stages.{stage}."
    if "chain" not in words[:2] and not any(word.lstrip("+~").startswith(prefix) for word in words):
        prefix = ""
    added = [prefix + word for word in overrides]
    advice = f"add {shlex.join(added)}"
    if not (with_command and words) or any(HIDDEN in masked_word(word) for word in words):
        return advice
    keys = {word.partition("=")[0] for word in added}
    kept = [word for word in words if word.lstrip("+~").partition("=")[0] not in keys]
    return f"{advice}:\n  {shlex.join([*kept, *added])}"


def _after_policy(config: StageConfig, place: str) -> list[list[str]]:
    """Train a reward model after SFT, and compare any other trained policy with its initial one."""
    if not isinstance(config, SupervisedConfig | RlConfig):
        return []
    if isinstance(config, SupervisedConfig) and not config.HAS_REFERENCE:
        return [["rm", f"model.path={as_value(place)}", "data.path=PAIRS.jsonl"]]
    baseline = str(config.model.path)
    reward = [_as_reward("REWARD_MODEL", None)]
    if isinstance(config, RlConfig):
        baseline = config.models.continued_run or baseline
        if any(source.mode == "rank" for source in config.reward.sources):
            reward = ["evaluate.judge.url=URL", "evaluate.judge.model=MODEL"]
        elif config.selection is not None and config.reward.sources:
            reward = [f"reward.run={as_value(place)}"]
    return [["evaluate", f"evaluate.policies={_list([baseline, place])}", PROMPTS, *reward]]


def _as_reward(place: str, label: str | None) -> str:
    source = f"path: {as_value(place)}"
    if label is not None:
        source = f"type: classifier, {source}, label: {as_value(label)}"
    return f"reward.sources=[{{{source}}}]"


def _own_data(config: SupervisedConfig) -> list[str]:
    """The overrides that read the data of a run."""
    data = config.data
    paths = data.eval_path or data.path or []
    arguments = [f"data.path={as_value(paths) if isinstance(paths, str) else _list(paths)}"]
    split = (data.eval_path and data.eval_split) or data.split
    if split != "train":
        arguments.append(f"data.split={as_value(split)}")
    if data.format != "auto":
        arguments.append(f"data.format={data.format}")
    arguments += [f"data.columns.{role}={as_value(name)}" for role, name in data.columns.items() if role != "weight"]
    return arguments


def _list(texts: list[str]) -> str:
    return f"[{','.join(map(as_value, texts))}]"


def as_value(text: str) -> str:
    """A string in Hydra's override grammar."""
    if PLAIN.fullmatch(text) and not NOT_TEXT.fullmatch(text):
        return text
    # Backslashes are literal, except before a quote and at the end.
    escaped = re.sub(r'(\\*)("|\Z)', lambda found: 2 * found[1] + ('\\"' if found[2] else ""), text)
    return '"' + escaped.replace("${", "\\${") + '"'
