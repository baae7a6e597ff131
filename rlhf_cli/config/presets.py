"""The layers of a config's files. A preset replaces the earlier one of its group, wherever either is chosen."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from rlhf_cli.config.applicable import has_option
from rlhf_cli.config.defaults_list import DefaultsList, entries_of_choice
from rlhf_cli.config.layers import Layer, Source, file_layers, listed_stages
from rlhf_cli.config.recipes import wrong_choice
from rlhf_cli.config.search_path import SearchPath
from rlhf_cli.errors import Problem
from rlhf_cli.options.schema import StageInfo


def layers_of_files(
    stage: StageInfo, search: SearchPath, files: DefaultsList, typed: Collection[str], blends: bool
) -> list[Layer]:
    """Return the layers of a defaults list, and add the presets that its files choose to `files`.

    Args:
        typed: The groups that the command line chooses.
        blends: A stage's preset in a defaults list is merged with the other presets of its group.
    """
    listed = [layer for entry in files.entries for layer in file_layers(stage, entry, search)]
    stages = listed_stages(listed)
    if not stages:
        search.problems += files.unknown_groups.values()
        listed = [layer for layer in listed if layer.file and layer.file.path not in files.unknown_groups]
    layers: list[Layer] = []

    def choose(group: str, choice: str, presets: list[Layer]) -> None:
        if group not in typed:
            layers[:] = [*(earlier for earlier in layers if not _is_preset_of(group, earlier)), *presets]
            files.choices[group] = choice
            files.own_choices[group] = choice

    for layer in listed:
        for group, choice in layer.choices.items():
            if presets := _preset(stage, search, layer, group, stages):
                choose(group, choice, presets)
        is_second = layer.group not in typed and any(earlier.group == layer.group for earlier in layers)
        if layer.group and layer.section and blends:
            layers.append(layer._replace(group="", source=Source.FILE))
        elif layer.group and layer.file and (layer.section or is_second):
            choose(layer.group, layer.file.path.stem, [layer])
        else:
            layers.append(layer)
    return [_applicable(stage, layer, files) for layer in layers]


def _is_preset_of(group: str, layer: Layer) -> bool:
    """Hydra names no group for a preset that has a defaults list, nor for the files of that list."""
    return layer.group == group or (layer.file is not None and layer.package == layer.file.path.parent.name == group)


def _preset(stage: StageInfo, search: SearchPath, layer: Layer, group: str, listed: Sequence[StageInfo]) -> list[Layer]:
    """Return the layers that a line such as `lora: r16` chooses; none if it is for other stages."""
    choice = layer.choices[group]
    wrong = wrong_choice(stage, group, choice)
    if not wrong or choice in search.own_options(group):
        entries = entries_of_choice(stage, search, group, choice)
        layers = [each for entry in entries for each in file_layers(stage, entry, search)]
        return [each._replace(group=group, is_for_stage=layer.is_for_stage) for each in layers]
    if layer.section or all(wrong_choice(other, group, choice) for other in listed):
        search.problems.append(Problem(group, f"{wrong} (in {layer.place(group)})"))
    return []


def _applicable(stage: StageInfo, layer: Layer, files: DefaultsList) -> Layer:
    # `rlhf grpo` is no choice of options, and neither is the default of this group.
    if layer.preset_name == "method/grpo" or (layer.preset_name == "reward/sum" and "reward" not in files.own_choices):
        return layer._replace(source=Source.DEFAULT)
    if layer.preset_name == "lora/qlora" and not has_option(stage, "lora.dropout"):
        return layer._replace(values=layer.values | {"lora": layer.values["lora"] | {"dropout": 0.0}})
    return layer
