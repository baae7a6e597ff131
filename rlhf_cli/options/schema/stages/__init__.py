"""The stages by command. Each is a `StageInfo` at the end of a file of this package, where it is found."""

import pkgutil
from importlib import import_module

from rlhf_cli.options.schema.stages.info import StageInfo

# The order of `rlhf --help`. Any other stage comes last.
_ORDER = "sft rm dpo kto ppo grpo raft distill merge-lora score generate evaluate annotate export"


def _find_stages() -> dict[str, StageInfo]:
    found: dict[str, StageInfo] = {}
    for module in pkgutil.iter_modules(__path__, f"{__name__}."):
        for value in vars(import_module(module.name)).values():
            if isinstance(value, StageInfo):
                assert found.get(value.name, value) is value, f"{module.name} has a second stage named {value.name}"
                found[value.name] = value
    return {name: found[name] for name in _ORDER.split()} | found


STAGES = _find_stages()
