"""`--cfg job` prints a composed config."""

from __future__ import annotations

import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import EXIT_DONE, ConfigError, visible
from rlhf_cli.schema import public


def show_config(stage: str, words: list[str]) -> int:
    """Print the config as YAML that `conf=` accepts. Returns the exit code."""
    composed = compose_stage(stage, words)
    if composed.problems:
        raise ConfigError(composed.problems)
    text = yaml.safe_dump(public(composed.values), sort_keys=False, allow_unicode=True)
    # YAML has escapes of its own, so that the output can be used as a config.
    print(text if visible(text) == text else yaml.safe_dump(public(composed.values), sort_keys=False), end="")
    return EXIT_DONE
