"""The layers of a config's files. A preset replaces the earlier one of its group, wherever either is chosen."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from rlhf_cli.config.applicable import has_option
from rlhf_cli.config.defaults_list import NO_CHOICE, DefaultsList, entries_of_choice
from rlhf_cli.config.layers import BY_STAGE, Layer, Source, file_layers, listed_stages
from rlhf_cli.config.owners import training_owners
from rlhf_cli.config.recipes import default_choices, options, wrong_choice
from rlhf_cli.config.search_path import SearchPath
from rlhf_cli.config.spelling import canonical
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import StageInfo
from rlhf_cli.options.schema.edits import option_in


def layers_of_files(stage: StageInfo, search: SearchPath, files: DefaultsList, typed: Mapping[str, int]) -> list[Layer]:
    """Return the layers of a defaults list, and add the presets that its files choose to `files`.

    Args:
        typed: The position of each group that the command line chooses.
    """
    listed = [layer for entry in files.entries for layer in file_layers(stage, entry, search)]
    stages = listed_stages(listed)
    if not stages:
        unknown = files.unknown_groups.values()
        search.problems += [each for each in unknown if not training_owners(stage, each.key.removeprefix("defaults."))]
        listed = [layer for layer in listed if layer.file and layer.file.path not in files.unknown_groups]
    layers: list[Layer] = []
    positions: dict[str, float] = dict(typed)

    def choose(group: str, choice: str, presets: list[Layer], position: float) -> None:
        if group not in typed:
            layers[:] = [*(earlier for earlier in layers if not _is_preset_of(group, earlier)), *presets]
            positions[group] = position
            files.choices[group] = choice
            files.own_choices[group] = choice

    for position, layer in enumerate(listed, 1):
        for group, choice in _overrides(stage, search, layer, files, typed):
            if choice in search.own_options(group) and choice == files.choices[group] and group in files.listed:
                positions[group] = position - 0.5  # the user's own file keeps its place, as in Hydra
            else:
                choose(group, choice, _preset(stage, search, group, choice), position - 0.5)
        for group, choice in layer.choices.items():
            wrong = wrong_choice(stage, group, choice)
            others = [*stages, *training_owners(stage, group)]
            if not wrong or choice in search.own_options(group):
                choose(group, choice, _preset(stage, search, group, choice), position)
            elif layer.section or all(wrong_choice(other, group, choice) for other in others):
                search.problems.append(Problem(group, f"{wrong} (in {layer.place(group)})"))
        search.problems += _null_problems(stage, layer, layers)
        is_second = layer.group not in typed and any(earlier.group == layer.group for earlier in layers)
        if layer.group and layer.file and (layer.section or is_second):
            choose(layer.group, layer.file.path.stem, [layer], position)
        else:
            is_users = layer.group in files.own_choices or (layer.file and not layer.file.is_shipped)
            layers.append(layer._replace(position=position) if is_users else layer)
    deleted = [group for group, choice in files.own_choices.items() if choice == NO_CHOICE]
    layers += [Layer({}, Source.FILE, group=group, position=len(listed), is_deletion=True) for group in deleted]
    placed = [layer._replace(position=positions.get(layer.group, layer.position)) for layer in layers]
    return [_applicable(stage, layer, files) for layer in placed]


def _overrides(
    stage: StageInfo, search: SearchPath, layer: Layer, files: DefaultsList, typed: Mapping[str, int]
) -> Iterator[tuple[str, str]]:
    """Yield the group and choice of each entry of a file's defaults list that overrides one of the stage's groups."""
    for key, choice, is_override in layer.file.choices if layer.file and not layer.section else ():
        group = key.partition("@")[0]
        section = f"{group}@{BY_STAGE}.{stage.name}"
        is_for_stage = group in default_choices(stage) and key in (group, section, f"{section}.{group}")
        is_applied = is_override and key in files.own_choices and not {key, group} & typed.keys()
        if is_for_stage and is_applied and choice in (None, *options(group, stage), *search.own_options(group)):
            yield group, choice or NO_CHOICE


def _null_problems(stage: StageInfo, layer: Layer, earlier: Sequence[Layer]) -> Iterator[Problem]:
    """Reject a null for a section, as for an argument, unless the section still has its defaults."""
    defaults = {f"{group}/{choice}" for group, choice in default_choices(stage).items()}
    changed = [each for each in earlier if each.preset_name not in defaults]
    for key in layer.nulls:
        if any(option_in(each.values, canonical(stage, key)) for each in changed):
            presets = f"choose one of {', '.join(options(key, stage))}" if key in default_choices(stage) else ""
            advice = presets or f"give the new values, or remove this line and pass ~{key}"
            yield Problem(key, f"null does not clear the earlier settings; {advice} (in {layer.place(key)})")


def _is_preset_of(group: str, layer: Layer) -> bool:
    """Hydra names no group for a preset that has a defaults list, nor for the files of that list."""
    return layer.group == group or (layer.file is not None and layer.package == layer.file.path.parent.name == group)


def _preset(stage: StageInfo, search: SearchPath, group: str, choice: str) -> list[Layer]:
    entries = [] if choice == NO_CHOICE else entries_of_choice(stage, search, group, choice)
    return [layer._replace(group=group) for entry in entries for layer in file_layers(stage, entry, search)]


def _applicable(stage: StageInfo, layer: Layer, files: DefaultsList) -> Layer:
    # `rlhf grpo` is no choice of options, and neither is the default of this group.
    if layer.preset_name == "method/grpo" or (layer.preset_name == "reward/sum" and "reward" not in files.own_choices):
        return layer._replace(source=Source.DEFAULT)
    if layer.preset_name == "lora/qlora" and not has_option(stage, "lora.dropout"):
        return layer._replace(values=layer.values | {"lora": layer.values["lora"] | {"dropout": 0.0}})
    return layer
