"""The text of errors about keys, choices of config groups and arguments that are not of the form key=value."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import PurePath

from rlhf_cli.config.hints.advice import Advice, arguments, command_named, is_typo
from rlhf_cli.config.hints.lookup import advise, listed, stages_with
from rlhf_cli.config.recipes import options, recipes, wrong_choice
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.removed import removal_of

DATA_SUFFIXES = (".jsonl", ".json", ".csv", ".tsv", ".txt", ".parquet", ".arrow", ".xlsx", ".gz")
MAX_STAGES = 6  # a longer list of the stages that have an option helps nobody
HYDRA_PLUGIN = re.compile(r"hydra[./](launcher|sweeper)\b")
NO_PLUGINS = (
    "Hydra's launchers and sweepers are not used. -m sweeps over a grid, sweep.parallel=N runs N at a time, and"
    " launch=slurm starts the ranks inside a Slurm job. A search, such as Optuna's, can call rlhf_cli.api"
)


def spelled(command: str, advice: Advice, written: Collection[str], name_both: bool = True) -> Advice:
    """Advice in the spelling of the user's keys, `written`: grpo.* or ppo.*.

    name_both: what to do if they show neither; name both spellings, or keep ppo.*.
    """
    if command not in STAGES or not STAGES[command].alias:
        return advice
    section = STAGES[command].stage
    alias = STAGES[command].alias
    used = {key.lstrip("-").partition(".")[0] for key in written if "." in key}
    if alias not in used and (section in used or not name_both):
        return advice
    settings = {aliased(STAGES[command], key): value for key, value in advice.settings.items()}
    note = re.sub(rf"\b{section}\.(?=[a-z])", f"{alias}.", advice.note)
    renamed = [key for key in advice.settings if key not in settings]
    if renamed and alias not in used:  # stored configs and the messages of a running job have this name
        note = "; ".join(filter(None, [f"same as {', '.join(renamed)}", note]))
    return advice._replace(settings=settings, note=note)


def described(advice: Advice) -> str:
    """The settings to type, and the note."""
    if advice.settings and advice.note:
        return f"{arguments(advice.settings)} ({advice.note})"
    return arguments(advice.settings) or advice.note


def unknown_option(command: str, key: str, given: Mapping[str, str | None], quote_value: bool = True) -> str:
    """The problem with a key that a stage or `chat` lacks.

    given: the values of all arguments, this one included; quote_value: False for a file, which may hold secrets.
    """
    if HYDRA_PLUGIN.match(key):
        return NO_PLUGINS
    if removal := removal_of(canonical(STAGES[command], key) if command in STAGES else key):
        return removal
    wrong = f"is not an option of `rlhf {command}`"
    got = f" (got {given[key]})" if quote_value else ""
    if advice := advise(command, key, given):
        advice = spelled(command, advice, given)
        if advice.is_typo:
            return f"{wrong}; did you mean {next(iter(advice.settings))}?{got}"
        return f"{wrong}; {'use ' * bool(advice.settings)}{described(advice)}"
    names = [
        aliased(STAGES[command], option) if command in STAGES else option for option in command_named(command).options
    ]
    known = [*names, *command_named(command).options]
    if example := next((option for option in known if option.startswith(f"{key}.")), None):
        return f"is a section; set one of its options, e.g. {example}=...{got}"
    if 0 < len(stages := stages_with(key)) <= MAX_STAGES:
        return f"{wrong}; it belongs to {listed(stages)}{got}"
    section = key.partition(".")[0]
    if command in STAGES and any(option.startswith(f"{section}.") for option in known):
        return f"{wrong}; see `rlhf {command} --help {section}`{got}"
    return f"{wrong}; see `rlhf {command} {'--help-all' if command in STAGES else '--help'}`{got}"


def misplaced_value(command: str, key: str, given: Mapping[str, str | None]) -> str:
    """The end of the message about a value that `key` rejects but that another option takes; otherwise "".

    What TRL calls the loss type of GRPO, such as dapo, is ppo.loss_average here.
    """
    if canonical(STAGES[command], key) != "ppo.loss" or key not in given:
        return ""
    advice = advise(command, "loss_type", {"loss_type": given[key]})
    if advice is None or not advice.complete_settings:
        return ""
    return f"; for {given[key]}, use {described(spelled(command, advice, given))}"


def unknown_choice(command: str, group: str, choice: str) -> str | None:
    """The problem with `group=choice`, or None. Users often give a group the value of one of its options."""
    stage = STAGES[command]
    allowed = options(group, stage)
    if choice in allowed:
        return None
    is_misspelled = any(is_typo(choice, name) for name in allowed) and not any(map(str.isdigit, choice))
    advice = None if is_misspelled else advise(command, group, {group: choice})
    if advice is None or (advice.settings.keys() == {group} and not advice.complete_settings and "." not in choice):
        return wrong_choice(stage, group, choice)
    instead = f"{'use ' * bool(advice.settings)}{described(spelled(command, advice, ()))}"
    return f"has no option {choice!r}; {instead}. {group}= selects a preset: {', '.join(allowed)}"


def positional(command: str, word: str) -> Advice | None:
    """What an argument without a key stands for, if its form shows that."""
    suffix = PurePath(word).suffix.lower()
    if suffix in (".yaml", ".yml") or word in [recipe.name for recipe in recipes(STAGES[command])]:
        return Advice({"conf": word})
    if suffix in DATA_SUFFIXES:
        return advise(command, "data", {"data": word})
    if "/" in word and command not in ("score", "annotate"):
        return advise(command, "model", {"model": word})
    return None
