"""`--cfg job` prints a composed config, and `--info` where each of its values came from."""

from __future__ import annotations

import json
from collections.abc import Sequence

import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.layers import Source
from rlhf_cli.config.merge import OF_RUNS, Merged
from rlhf_cli.config.request import read_request
from rlhf_cli.config.spelling import aliased
from rlhf_cli.errors import EXIT_DONE, ConfigError, visible
from rlhf_cli.options.schema import STAGES, flatten, public


def show_config(stage: str, words: list[str], chain: Sequence[str] = ()) -> int:
    """Print the config as YAML that `conf=` accepts. Returns the exit code."""
    composed = compose_stage(stage, words, chain=chain)
    if composed.problems:
        raise ConfigError(composed.problems)
    text = yaml.safe_dump(public(composed.values), sort_keys=False, allow_unicode=True)
    # YAML has escapes of its own, so that the output can be used as a config.
    print(text if visible(text) == text else yaml.safe_dump(public(composed.values), sort_keys=False), end="")
    return EXIT_DONE


def show_sources(stage: str, words: list[str], chain: Sequence[str] = ()) -> int:
    """Print the search path, the files in their order, and each value with its source. Returns the exit code."""
    composed = compose_stage(stage, words, chain=chain)
    if composed.problems:
        raise ConfigError(composed.problems)
    request = read_request(STAGES[stage], words)
    files = [(layer.file.path, layer.package) for layer in request.layers if layer.file and not layer.section]
    lines = ["search path:", *(f"  {directory}" for directory in request.directories)]
    lines.append("files, each overriding those above it:")
    lines += [f"  {path} (as {package})" if package else f"  {path}" for path, package in files]
    lines.append("values:")
    merged = Merged(STAGES[stage], [layer for layer in composed.origin.merged.layers if layer.source != Source.RULE])
    shown = dict(flatten(public(composed.values)))
    chosen = composed.origin.chosen.lines.values() if composed.origin.chosen else ()
    reasons = {key: line.reason for line in chosen for key, value in line.values.items() if shown[key] == value}
    for key in shown:
        source = f"automatic: {reasons[key]}" if key in reasons else _source(merged, key)
        setting = f"{aliased(STAGES[stage], key)}: {json.dumps(shown[key], ensure_ascii=False)}"
        lines.append(f"  {setting:<56}  # {source}")
    print(visible("\n".join(lines)))
    return EXIT_DONE


def _source(merged: Merged, key: str) -> str:
    layer = merged.layer(key)
    if layer is None or (layer.source is Source.DEFAULT and not layer.file):
        return "default"
    if layer.source in (*OF_RUNS, Source.REPEATED):
        return "the stored run"
    return merged.place(key) or ("follows from your settings" if layer.is_derived else "command line")
