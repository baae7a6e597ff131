"""`rlhf grpo` takes the options of the section `ppo` also as `grpo.*`. Configs and stored runs have only `ppo`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import StageInfo


def canonical(stage: StageInfo, key: str) -> str:
    """The key as the schema has it: grpo.kl_coef -> ppo.kl_coef in `rlhf grpo`."""
    return _renamed(key, stage.alias, stage.stage) if stage.alias else key


def aliased(stage: StageInfo, key: str) -> str:
    """The key as the stage's help shows it: ppo.kl_coef -> grpo.kl_coef in `rlhf grpo`."""
    return _renamed(key, stage.stage, stage.alias) if stage.alias else key


def _renamed(key: str, old: str, new: str) -> str:
    return new + key.removeprefix(old) if re.split("[.=]", key)[0] == old else key  # also in a sweep's grpo={...}


def conflicts(stage: StageInfo, values: Mapping[str, Any]) -> list[Problem]:
    """Problems with options that have different values under their two names. values: by full key, as written."""
    problems = []
    for key, value in values.items():
        other = canonical(stage, key)
        if other != key and other in values and values[other] != value:
            both = f"they are set to {value!r} and {values[other]!r}"
            problems.append(Problem(key, f"is the same option as {other}, but {both}; keep one"))
    return problems


class Spelling(NamedTuple):
    """How the user named options, so that errors can use the same names.

    written: the keys as written, those of the recipe before those of the command line.
    """

    stage: StageInfo
    written: tuple[str, ...] = ()

    def of(self, key: str) -> str:
        """The user's name for a key. One that the user did not write follows the others of its section."""
        alias = aliased(self.stage, key)
        for written in reversed(self.written):
            if written in (key, alias):
                return written
        uses_alias = any(canonical(self.stage, written) != written for written in self.written)
        return alias if uses_alias else key

    def shown(self, key: str) -> str:
        """The name in messages about a stored run: as in the stage's help, unless the user wrote the other one."""
        uses_section = any(aliased(self.stage, written) != written for written in self.written)
        return self.of(key) if uses_section else aliased(self.stage, key)

    def applied(self, problems: Iterable[Problem]) -> list[Problem]:
        """The problems under the user's names."""
        return [problem._replace(key=self.of(problem.key)) for problem in problems]
