"""Which stage an option belongs to, in a config that serves several stages."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from rlhf_cli.config.hints.messages import unknown_option
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import Problem
from rlhf_cli.schema import STAGES, StageInfo
from rlhf_cli.stage_prefix import with_stage


def option_owners(stage: StageInfo, listed: Sequence[StageInfo] = ()) -> dict[str, str]:
    """Return the owners for `with_stage` in the messages of `stage`.

    They can also suggest an override for another listed stage, as PPO repeats the `rm.*` advice of its reward model.
    """
    owners = {f"{key}=": other.name for other in listed for key in other.options if key.startswith(f"{other.name}.")}
    names = [f"{group}=" for group in default_choices(stage)]
    for key, field in stage.options.items():
        for name in (key, aliased(stage, key)):
            names.append(f"{name}=" if name.isalpha() else name)  # `resume` is also an ordinary word
            if "dict" in str(field.type) or "list" in str(field.type):
                names.append(f"{name}.")
    return owners | dict.fromkeys(names, stage.name)


def with_owners_named(problem: Problem, arguments: list[str], stage: StageInfo, listed: Sequence[StageInfo]) -> Problem:
    """Answer an argument that is meant for other listed stages with its spelling for them.

    The usual hint would translate it for this stage: PPO's number of iterations would become the length of SFT.
    """
    key = problem.key
    given: dict[str, str | None] = dict(word.lstrip("+").partition("=")[::2] for word in arguments)
    if key not in given or _has(stage, key):
        return problem
    if owners := [other for other in listed if _has(other, key)]:
        spellings = " or ".join(shlex.quote(f"stages.{other.name}.{key}={given[key]}") for other in owners)
        return Problem(key, f"is not an option of every stage; name its stage: {spellings}")
    name, _, rest = key.partition(".")
    meant = STAGES.get(name)
    if meant is None or meant not in listed:
        return problem
    if _has(meant, rest):
        return Problem(key, f"is not an option; use {shlex.quote(f'stages.{key}={given[key]}')}")
    return Problem(key, with_stage(unknown_option(name, key, given), option_owners(meant)))


def _has(stage: StageInfo, key: str) -> bool:
    """Return whether a key is one of a stage's groups, sections or options, or a part of an option."""
    name = f"{canonical(stage, key).partition('[')[0]}."
    options = (f"{option}." for option in (*stage.options, *default_choices(stage)))
    is_part = any(name.startswith(f"{option}.") for option in stage.options)
    return is_part or any(option.startswith(name) for option in options)
