"""From the words of a command line to the layers of its config."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.common.secrets import masked_word
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.deepspeed_file import expand_file
from rlhf_cli.config.defaults_list import DefaultsList, defaults_list
from rlhf_cli.config.interpolation import resolve
from rlhf_cli.config.layers import (
    BY_STAGE,
    SHARED_ARGUMENTS,
    STAGE_ARGUMENTS,
    VARS,
    Layer,
    Source,
    is_same,
    listed_stages,
)
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.owners import misplaced, option_owners, owners_of, skip_warning, training_owners, with_owners_named
from rlhf_cli.config.presets import layers_of_files
from rlhf_cli.config.recipes import find_recipe
from rlhf_cli.config.search_path import SUFFIXES, ConfigFile, SearchPath
from rlhf_cli.config.spelling import canonical
from rlhf_cli.config.switches import LORA, with_lora_on
from rlhf_cli.config.words import CONF, CONFIG_DIR, Words, parse_words
from rlhf_cli.errors import ConfigError, Problem, visible
from rlhf_cli.options.schema import STAGES, StageInfo
from rlhf_cli.options.schema.edits import ABSENT, option_in, value_at
from rlhf_cli.options.schema.options import nearest
from rlhf_cli.options.schema.removed import REMOVED_OPTIONS, without_options
from rlhf_cli.options.schema.unread import reset_unread
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.history import noted_history
from rlhf_cli.store.layout import RUN_CONFIG, is_run
from rlhf_cli.store.upgrade import upgrade_config

NO_FILE = "the command line"


class Draft(NamedTuple):
    """What a command asks for, before the rules and a stored run fill in the rest.

    Attributes:
        ignored: Warnings about the settings of a DeepSpeed file that are not applied.
        skipped: A line for each option that is left to other stages.
        stale: Problems with the files of `reward.run`, which matter only if the stage has work to do.
        is_readable: All of its files were read, and all `${...}` resolved.
        is_lenient: A program has built the section `lora`, whose options neither turn it on nor are rejected.
        is_constructed: A program has built the whole config, so no rule applies to it.
    """

    origin: Origin
    problems: Sequence[Problem] = ()
    notes: Sequence[str] = ()
    ignored: Sequence[str] = ()
    skipped: Sequence[str] = ()
    stale: Sequence[Problem] = ()
    is_readable: bool = True
    is_lenient: bool = False
    is_constructed: bool = False


class Request(NamedTuple):
    """A command line with its files.

    Attributes:
        name: Of the file of conf=, for the run directory.
        directories: The search path.
        layers: Of the files, the shared arguments and the stage's arguments, with `${...}`.
        hydra: The values of `${hydra:KEY}`.
        draft: Still without the layers.
    """

    name: str | None
    words: Words
    directories: list[Path]
    layers: list[Layer]
    hydra: dict[str, str]
    draft: Draft


def _read_root(stage: StageInfo, arguments: list[str]) -> tuple[SearchPath, str]:
    """Return the search path, and its name for the file of conf=; NO_FILE unless exactly one valid file is named."""
    confs = [word.removeprefix(CONF) for word in arguments if word.startswith(CONF)]
    named = [Path(word.removeprefix(CONFIG_DIR)).expanduser() for word in arguments if word.startswith(CONFIG_DIR)]
    search = SearchPath(named)
    search.problems += [Problem("--config-dir", f"no such directory: {path}") for path in named if not path.is_dir()]
    search.files[NO_FILE] = ConfigFile(Path(NO_FILE))
    if len(confs) != 1:
        return search, NO_FILE
    try:
        in_config_dir = _in_config_dir(confs[0], search)
        path = in_config_dir or find_recipe(stage, confs[0])
        root = confs[0] if in_config_dir else path.name
        primary = search.read(root, path)
        _check_stage(stage, primary)
    except ConfigError as error:
        search.problems += error.problems
        return search, NO_FILE
    primary.package = primary.package or "_global_"
    if not (in_config_dir or primary.is_shipped or primary.is_frozen):
        search.own_directories = list(dict.fromkeys([path.parent, *named]))
    return search, root


def _hydra_values(stage: StageInfo, name: str | None, files: DefaultsList, words: Words) -> dict[str, str]:
    values = {"runtime.cwd": os.getcwd(), "job.name": stage.name, "job.config_name": name or stage.name}
    choices = files.choices | {skipped.key: skipped.choice for skipped in words.skipped if skipped.choice}
    return values | {f"runtime.choices.{group}": option for group, option in choices.items()}


def read_request(
    stage: StageInfo,
    arguments: list[str],
    chain: Sequence[str] = (),
    others: Sequence[StageInfo] = (),
) -> Request:
    """Skip the arguments that only `others` have. Raises ConfigError, with all problems, if Hydra rejects a list."""
    search, root = _read_root(stage, arguments)
    primary = search.files[root]
    words = parse_words(stage, arguments, search, others)
    words.groups.sort(key=lambda group: group[1])
    words.layers.sort(key=lambda layer: layer.position == STAGE_ARGUMENTS)
    typed = {word.get_key_element().lstrip("+~"): position for word, position in words.groups}
    repeated = primary.path.parent if primary.is_frozen else None
    stem = None if root == NO_FILE else primary.path.stem
    name = repeated.name if repeated else stem
    try:
        files = defaults_list(stage, search, root, [word for word, _ in words.groups])
        layers = layers_of_files(stage, search, files, typed)
        if stage in (listed := listed_stages(layers)):  # which the arguments can change, by choosing other files
            owners = (owners_of(word, listed) for word in arguments)
            if not others and any(stages and stage not in stages for stages in owners):
                return read_request(stage, arguments, chain, listed)
            words.problems = [with_owners_named(problem, arguments, stage, listed) for problem in words.problems]
        shipped = [layer.file for layer in layers if layer.file and layer.file.is_recipe]
        recipe = next((file for file in shipped if file.path.resolve().parent.name == stage.key), None)
        layers = _with_sharing(layers) if len(listed) > 1 else layers
        layers = [_with_source(stage, layer, recipe, files) for layer in layers] + words.layers
        layers = _without_shared_epochs(stage, layers, listed, chain)
        # The presets that name the stage also override the shared arguments.
        layers.sort(key=lambda layer: layer.position == STAGE_ARGUMENTS)
        hydra = _hydra_values(stage, name, files, words)
        expanded = expand_file(stage, layers, hydra)
    except ConfigError as error:
        raise ConfigError(words.problems + search.problems + error.problems) from None
    if expanded.path:  # which takes the place of the group
        files.own_choices.pop("deepspeed", None)
    shown = [visible(masked_word(word)) for word in arguments]
    origin = Origin(
        merged=Merged(stage, []),
        recipe=recipe.path.stem if recipe else None,
        groups=files.own_choices,
        typed_groups=typed,
        file_arguments=_file_arguments(root, typed, search, files),
        line=shlex.join(["rlhf", stage.name, *shown]),
        words=["rlhf", "chain", *chain, *shown] if chain else ["rlhf", stage.name, *shown],
        repeated=repeated,
        history=noted_history(primary.text),
        deepspeed_file=expanded.path,
    )
    notes = [*search.hiding_notes(), *expanded.notes]
    in_files = [key for layer in layers if layer.file and not listed for key in (*layer.choices, *layer.spelled)]
    unused = [*(key for key in in_files if training_owners(stage, key)), *(each.key for each in words.skipped)]
    skipped = [] if chain else [skip_warning(stage, key) for key in dict.fromkeys(unused)]
    found = [*words.problems, *search.problems, *misplaced(stage, words.skipped, listed, chain)]
    draft = Draft(origin, found, notes, tuple(expanded.ignored), skipped, is_readable=not search.problems)
    return Request(name, words, search.directories, expanded.layers, hydra, draft)


def _with_sharing(layers: list[Layer]) -> list[Layer]:
    """Mark the layers that the user's files set or choose outside `stages.NAME`."""
    own = {layer.position for layer in layers if layer.section}  # a preset has the position of its choice
    return [
        layer._replace(is_shared=0 < layer.position < SHARED_ARGUMENTS and layer.position not in own)
        for layer in layers
    ]


def _without_shared_epochs(
    stage: StageInfo, layers: list[Layer], listed: Sequence[StageInfo], chain: Sequence[str]
) -> list[Layer]:
    """Leave train.epochs to the supervised stages that an RL stage shares it with: an epoch of RL costs far more."""

    def is_for_others(layer: Layer) -> bool:
        in_chain = [STAGES[name] for name in chain] if layer.position == SHARED_ARGUMENTS else []
        sharing = listed if layer.is_shared else in_chain
        return stage.iterates and any(other.trains and not other.iterates for other in sharing)

    return [
        layer._replace(values=without_options(layer.values, ["train.epochs"])) if is_for_others(layer) else layer
        for layer in layers
    ]


def _file_arguments(root: str, typed: Iterable[str], search: SearchPath, files: DefaultsList) -> list[str]:
    """Return the keys of the arguments that name a file of the user's."""
    names = {key: f"{key.partition('@')[0]}/{files.choices.get(key)}" for key in sorted(typed)}
    groups = [key for key, name in names.items() if search.find(name) and not search.is_shipped(name)]
    primary = search.files[root]
    return groups if root == NO_FILE or primary.is_shipped or primary.is_frozen else ["conf", *groups]


def owners_in(stage_name: str, arguments: list[str]) -> dict[str, str]:
    """Return the owners for `with_stage` in a command's messages; none unless it needs `stages.NAME` to override.

    That is so if its config lists it among others, or if an argument has this prefix, which outranks any without it.
    """
    stage = STAGES[stage_name]
    has_prefix = any(word.lstrip("+~").startswith(f"{BY_STAGE}.{stage.name}.") for word in arguments)
    if not (has_prefix or any(word.startswith(CONF) for word in arguments)):
        return {}
    try:
        listed = listed_stages(read_request(stage, arguments).layers)
    except ConfigError:  # reported when the config is composed
        return {}
    return option_owners(stage, listed) if has_prefix or (stage in listed and len(listed) > 1) else {}


def _in_config_dir(conf: str, search: SearchPath) -> Path | None:
    """The file of conf=NAME in a --config-dir. A path that exists as it is goes first."""
    if conf.endswith(SUFFIXES) and Path(conf).expanduser().is_file():
        return None
    path = search.find(conf)
    return path if path and any(path.is_relative_to(directory) for directory in search.own_directories) else None


def _check_stage(stage: StageInfo, primary: ConfigFile) -> None:
    """Raise ConfigError for a config of another stage, and mark the complete config.yaml of a run."""
    values = primary.values
    if values.get("stage") == stage.name != stage.stage:  # no run stores `stage: grpo`, so this file is handwritten
        del values["stage"]
    if values.get("stage", stage.stage) != stage.stage:
        wrong = f"{primary.path} is a config of `rlhf {values['stage']}`, not of `rlhf {stage.name}`"
        raise ConfigError(Problem("conf", wrong))
    primary.is_frozen = primary.path.name == RUN_CONFIG and is_run(primary.path.parent)
    if primary.is_frozen:  # the same run again, elsewhere: its place is the one thing that is not repeated
        values.pop("run_dir", None)
        if values.get("resume") != "never":  # redo, keep and edited were meant for one start
            values["resume"] = "auto"
    elif "stage" in values:  # a copy of such a file
        unset = [key for key, removed in REMOVED_OPTIONS.items() if option_in(values, key) == removed.default]
        primary.values = without_options(values, unset)


def _with_source(stage: StageInfo, layer: Layer, recipe: ConfigFile | None, files: DefaultsList) -> Layer:
    """Mark the recipe, and put a run's config in today's schema. A newly chosen group replaces its section."""
    if layer.file and layer.file.is_frozen:
        run = StoredRun.open(layer.file.path.parent)
        stored = upgrade_config(layer.values | {"stage": stage.stage}, run.manifest, run.path)
        stored = reset_unread(stage.config, stored, given={})
        kept = {name: values for name, values in stored.items() if name not in files.own_choices}
        return layer._replace(values=kept, source=Source.REPEATED, spelled={}, position=0)
    return layer._replace(source=Source.SHIPPED) if recipe and layer.file is recipe else layer


def merge_request(stage: StageInfo, request: Request, now: datetime) -> Draft:
    """Merge the layers of a request, and resolve `${...}`."""
    draft = request.draft
    layers, missing = _with_deletions(stage, request.layers, request.words)
    try:
        origin, unresolved = resolve(draft.origin._replace(merged=Merged(stage, layers)), request.hydra, now)
        refers_to_switch = any(re.search(r"\$\{[^}]*enabled", str(layer.values)) for layer in layers)
        if refers_to_switch and with_lora_on(origin.merged)[1]:
            layers.append(Layer.of({LORA: True}, Source.ARGUMENT)._replace(is_skipped=True))
            origin, unresolved = resolve(draft.origin._replace(merged=Merged(stage, layers)), request.hydra, now)
    except ConfigError as error:
        raise ConfigError([*draft.problems, *error.problems]) from None
    problems = [*draft.problems, *missing, *origin.merged.spelling.applied(unresolved)]
    return draft._replace(origin=origin, problems=problems, is_readable=draft.is_readable and not unresolved)


def _with_deletions(stage: StageInfo, layers: Iterable[Layer], words: Words) -> tuple[list[Layer], list[Problem]]:
    """Give each deleted option the stage's default, and check that deleted keys and changed variables exist."""
    result: list[Layer] = []
    problems = []
    for layer in layers:
        spelled, expected = next(iter(layer.spelled.items()), ("", ABSENT))
        key = canonical(stage, spelled)
        changes_variable = layer.source is Source.ARGUMENT and key.startswith(f"{VARS}.") and key not in words.added
        if layer.values and (layer.is_deletion or changes_variable):
            earlier = Merged(stage, result)
            value = value_at(earlier.raw, key.split("."))
            if value is ABSENT and layer.is_deletion:
                problems.append(Problem(spelled, "cannot be deleted, since no file sets it"))
            elif value is ABSENT:
                hint = nearest(key, [name for name in earlier.winners if name.startswith(f"{VARS}.")])
                problems.append(Problem(key, f"is in no config file; {hint}to add it, write +{key}=..."))
            elif layer.is_deletion and expected is not ABSENT and not is_same(value, expected):
                problems.append(Problem(spelled, f"is not {expected!r}, so it is not deleted; write ~{spelled}"))
            if any(f"{option}.".startswith(f"{key}.") for option in stage.options):  # not an entry of a mapping
                defaults = Merged(stage, [each for each in result if each.is_default])
                layer = layer._replace(values=Layer.of({key: option_in(defaults.raw, key)}, layer.source).values)
        result.append(layer)
    return result, problems
