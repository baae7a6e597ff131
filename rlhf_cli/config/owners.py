"""Which stage an option belongs to, in a config that serves several stages."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.applicable import has_option
from rlhf_cli.config.hints.messages import unknown_option
from rlhf_cli.config.recipes import default_choices
from rlhf_cli.config.spelling import aliased
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import STAGES, StageInfo

TRAINERS = [stage for stage in STAGES.values() if stage.trains]
INPUTS = {"model.path", "data.path", "data.eval_path"}
OWN_OPTIONS = {
    "model.dtype": "merge.output_dtype",
    "model.trust_remote_code": "merge.trust_remote_code",
    "train.seed": "evaluate.seed",
}


class Skipped(NamedTuple):
    """An argument that a stage lacks, and leaves to the other stages of its config.

    Attributes:
        word: As it was typed.
        owners: The listed stages that have it.
        choice: The preset that it chooses, if its key is a group.
    """

    word: str
    key: str
    owners: Sequence[StageInfo]
    choice: str | None = None


def key_of(word: str) -> str:
    """Return the KEY of KEY=VALUE, +KEY=VALUE or ~KEY."""
    return word.lstrip("+~").partition("=")[0]


def owners_of(word: str, stages: Sequence[StageInfo]) -> list[StageInfo]:
    """Return the stages that have the group which a word chooses from, or else its option or section."""
    key = key_of(word)
    text = word.partition("=")[2]
    is_choice = bool(text) and not text.startswith("{")
    with_group = [stage for stage in stages if is_choice and key in default_choices(stage)]
    return with_group or [stage for stage in stages if key in default_choices(stage) or has_option(stage, key)]


def training_owners(stage: StageInfo, word: str) -> list[StageInfo]:
    """Return the training stages if a stage leaves a word to them: all of them have it, and it names no input."""
    key = key_of(word)
    is_input = key in {*INPUTS, "model.revision"} or (key.partition(".")[0] == "data" and has_option(stage, "data"))
    if is_input or not stage.skips_training_options:
        return []
    return TRAINERS if owners_of(word, [stage, *TRAINERS]) == TRAINERS else []


def skip_warning(stage: StageInfo, key: str) -> str:
    own = OWN_OPTIONS.get(key)
    advice = f", whose own option is stages.{stage.name}.{own}" if own in stage.options else ""
    return f"{key}: has no effect on {stage.name}{advice}"


def misplaced(
    stage: StageInfo, skipped: Sequence[Skipped], listed: Sequence[StageInfo], chain: Sequence[str]
) -> list[Problem]:
    """Return problems with the skipped arguments that would have no effect where the user expects one.

    An argument must be for another stage of the chain, or for all training stages.
    """
    trainers = {other for other in listed if other.trains} or {*TRAINERS}
    problems = []
    for word, key, owners, *_ in skipped:
        is_for_chain = any(owner.name in chain for owner in owners)
        is_for_training = trainers <= {*owners}
        if not (is_for_chain or is_for_training):
            problems.append(Problem(key, f"is not an option of {stage.name}; {name_its_stage(word, owners)}"))
    return problems


def name_its_stage(word: str, owners: Sequence[StageInfo]) -> str:
    rest = word.lstrip("+~")
    prefix = word.removesuffix(rest)
    spellings = " ".join(shlex.quote(f"{prefix}stages.{owner.name}.{rest}") for owner in owners)
    return f"name its stage: {spellings}" if len(owners) == 1 else f"name the stages that you mean: {spellings}"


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
    """Answer a misspelled argument that is meant for another listed stage with its spelling for that stage.

    The usual hint would translate it for this stage: PPO's number of iterations would become the length of SFT.
    """
    key = problem.key
    given = dict(word.lstrip("+").partition("=")[::2] for word in arguments)
    if key not in given or owners_of(key, [stage, *listed]):
        return problem
    name, _, rest = key.partition(".")
    meant = STAGES.get(name)
    if meant is None or meant not in listed:
        return problem
    if owners_of(rest, [meant]):
        return Problem(key, f"is not an option; use {shlex.quote(f'stages.{key}={given[key]}')}")
    return Problem(key, with_stage(unknown_option(name, key, given[key]), option_owners(meant)))
