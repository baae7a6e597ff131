"""Decide which layers a new LoRA adapter adapts. The dry run and the run use the same plan.

PEFT adapts linear layers as modules (`target_modules`). The experts of a mixture are stacked in 3D parameters, which it
adapts directly (`target_parameters`). For some mixtures PEFT reinterprets module names such as `up_proj` as names of
those parameters, so the dense MLPs and shared experts of these models can be reached only through their weights.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from peft import LoraConfig as PeftLoraConfig
from peft.tuners.tuners_utils import check_target_module_exists
from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers
from torch import nn
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import head, is_trained_vision, text_modules
from rlhf_cli.models.internals.of_peft import is_forbidden_target
from rlhf_cli.options.schema import LoraConfig

ALL_LINEAR = "all-linear"
# The layers of one expert, as checkpoints and users name them, that a stacked parameter holds. An inner tuple lists
# layers that are fused and can only be adapted together.
EXPERT_LAYERS = {"gate_up_proj": (("gate_proj", "up_proj"), ("w1", "w3")), "down_proj": (("w2",),)}
QWEN2_MOE = "qwen2_moe"  # PEFT reinterprets its names only from 0.22 on


@dataclass(frozen=True)
class LoraPlan:
    """Full names in the plain model.

    Attributes:
        modules: Linear layers that are adapted as modules.
        parameters: Stacked experts, and the weights of linear layers that PEFT cannot adapt as modules.
        skipped: Layers that all-linear leaves out, with the reason.
        num_parameters: Size of the adapter.
        ranks: Of stacked experts whose rank is not lora.r, by the end of their names.
    """

    modules: tuple[str, ...]
    parameters: tuple[str, ...]
    skipped: Mapping[str, str]
    num_parameters: int
    ranks: Mapping[str, int] = field(default_factory=dict)

    def summary(self) -> str:
        parts = [describe_targets([*self.modules, *self.parameters])]
        for reason in dict.fromkeys(self.skipped.values()):
            names = [name for name, why in self.skipped.items() if why == reason]
            parts.append(f"skips {describe_targets(names)} ({reason})")
        return "; ".join(parts)


class _Selection(NamedTuple):
    """The linear layers and stacked experts that lora.target_modules selects, and the reason for each skipped layer."""

    linear: list[str]
    experts: list[str]
    skipped: dict[str, str]


def describe_targets(names: Iterable[str]) -> str:
    """Count layers by kind, and list those of equal count together: `28 x (self_attn.q_proj, mlp.up_proj)`."""
    kinds = (re.sub(r"\.\d+(?=\.)", "", name.removesuffix(".weight")).split(".")[-2:] for name in names)
    by_count: dict[int, list[str]] = {}
    for kind, count in Counter(".".join(kind) for kind in kinds).items():
        by_count.setdefault(count, []).append(kind)
    return ", ".join(
        f"{count} x {same[0]}" if len(same) == 1 else f"{count} x ({', '.join(same)})"
        for count, same in by_count.items()
    )


def plan_lora(model: PreTrainedModel, lora: LoraConfig, train_vision: str = "none") -> LoraPlan:
    """Resolve lora.target_modules on a model, which may be sharded or on the meta device.

    All linear layers of the parts that `train_vision` names are adapted in addition.

    Raises:
        ModelError: A name matches no layer, or PEFT cannot adapt a layer as requested.
    """
    selection = _select_layers(model, text_modules(model), lora)
    return _plan(model, lora, selection, _vision_modules(model, train_vision))


def resumed_plan(
    model: PreTrainedModel, lora: LoraConfig, train_vision: str, trained: Mapping[str, Sequence[int]]
) -> LoraPlan:
    """The plan whose adapter has the parameters of a checkpoint, even if the options now select other layers.

    Args:
        trained: Their shapes, by their names in the plain model. Empty for a run that does not resume.
    """
    if not trained:
        return plan_lora(model, lora, train_vision)
    shapes = {name: shape for name, shape in trained.items() if ".lora_" in name}
    size = sum(map(math.prod, shapes.values()))
    wrappers = [name.partition(".lora_A.")[0] for name in shapes if ".lora_A." in name]
    layers = {name.replace(".base_layer", "") for name in wrappers}
    with suppress(ModelError):
        plan = plan_lora(model, lora, train_vision)
        planned = {*plan.modules, *(name.rpartition(".")[0] for name in plan.parameters)}
        if (planned, plan.num_parameters) == (layers, size):
            return plan

    # The adapters of a module's stacked parameters are nested in their order, and do not have their names.
    stacked = [name for name in expert_parameters(text_modules(model)) if name.rpartition(".")[0] in layers]
    experts: dict[str, int] = {}
    for wrapper in sorted(wrappers, key=len, reverse=True):
        stacked_rank, inputs = shapes[f"{wrapper}.lora_A.default.weight"]
        outputs, _ = shapes[f"{wrapper}.lora_B.default.weight"]
        parent = wrapper.replace(".base_layer", "")
        is_transposed = getattr(model.get_submodule(parent), "is_transposed", False)
        for name in stacked:
            num_experts, *matrix = _shape(model.get_parameter(name))
            fits = matrix == ([inputs, outputs] if is_transposed else [outputs, inputs])
            if fits and name.rpartition(".")[0] == parent and name not in experts:
                experts[name] = stacked_rank // num_experts
                break
    linear = [name for name in linear_modules(model, with_head=True) if name in layers]
    plan = _plan(model, lora, _Selection(linear, [name for name in stacked if name in experts], {}), [])
    ranks = {".".join(name.split(".")[-2:]): rank for name, rank in experts.items() if rank != lora.r}
    return replace(plan, num_parameters=size, ranks=ranks)


def _plan(model: PreTrainedModel, lora: LoraConfig, selection: _Selection, vision: list[str]) -> LoraPlan:
    linear, experts, skipped = selection
    reinterpreted = {leaf for leaf in map(_leaf, linear) if _is_reinterpreted(model, leaf)}
    by_weight = [name for name in linear if _leaf(name) in reinterpreted]
    modules = [name for name in linear if _leaf(name) not in reinterpreted]
    skipped |= {name: "4-bit weights" for name in by_weight if hasattr(model.get_submodule(name).weight, "quant_state")}
    parameters = [*(f"{name}.weight" for name in by_weight if name not in skipped), *experts]
    if parameters and lora.use_dora:
        raise ModelError(
            f"lora.use_dora: PEFT has no DoRA for {describe_targets(parameters)}; set lora.use_dora=false, or adapt"
            f" the other layers only: lora.target_modules=[{','.join(dict.fromkeys(map(_leaf, modules)))}]"
        )
    modules += vision
    return LoraPlan(tuple(modules), tuple(parameters), skipped, _adapter_size(model, modules, parameters, lora))


def _select_layers(model: PreTrainedModel, text: Mapping[str, nn.Module], lora: LoraConfig) -> _Selection:
    """Apply lora.target_modules to `text`, the modules of the language model."""
    experts = expert_parameters(text)
    candidates = [name for name in linear_modules(model, with_head=True) if name in text]
    named, named_experts = _match_names(model, lora, candidates, experts)
    for name in named:
        if is_forbidden_target(model, _leaf(name)):
            raise ModelError(
                f"lora.target_modules: PEFT cannot adapt {name}, since Mamba's kernels read its weight directly;"
                f" remove it, or use {ALL_LINEAR}"
            )
    if not _has_all_linear(lora):
        return _Selection(named, named_experts, skipped={})

    others = [name for name in linear_modules(model) if name in text and name not in named]
    skipped = {name: reason for name in others if (reason := _why_not_by_default(model, name))}
    selected = {*named, *others} - skipped.keys()
    return _Selection([name for name in candidates if name in selected], experts, skipped)


def _vision_modules(model: PreTrainedModel, train_vision: str) -> list[str]:
    found = [name for name in linear_modules(model) if is_trained_vision(name, train_vision)]
    if train_vision != "none" and not found:
        raise ModelError(
            f"model.train_vision: the connector of {type(model).__name__} has no linear layer for LoRA; use all or"
            " none, or set lora.enabled=false"
        )
    return found


def peft_targets(model: PreTrainedModel, plan: LoraPlan) -> dict[str, Any]:
    """The arguments of PEFT's LoraConfig that select exactly the plan.

    Names are as short as possible. Other tools expect that, and the adapter of a wrapper then also loads on the
    wrapper's text-only class.
    """
    parameters = _shortest_names(plan.parameters, dict(model.named_parameters()), at_least=2)
    if not text_modules(model).keys() >= set(plan.modules):
        names = _shortest_names(plan.modules, dict(model.named_modules()), at_least=1)
        return {"target_modules": names, "target_parameters": parameters or None}
    return module_targets(model, plan.modules) | {"target_parameters": parameters or None}


def module_targets(model: PreTrainedModel, modules: Collection[str]) -> dict[str, Any]:
    """The same for these modules of the language model alone."""
    text = text_modules(model)
    names = _shortest_names(modules, text, at_least=1)
    reaches_towers = _selected(names, dict(model.named_modules()).keys() - text.keys())
    return {"target_modules": names, "exclude_modules": _towers_pattern(model) if reaches_towers else None}


def _towers_pattern(model: PreTrainedModel) -> str:
    """A regular expression for the names of all modules in the other towers of a wrapper."""
    text = text_modules(model)
    above_text = {name.rsplit(".", depth)[0] for name in text for depth in range(1, name.count(".") + 1)} | {""}
    others = [name for name, _ in model.named_modules() if name not in text and name not in above_text]
    towers = [name for name in others if name.rpartition(".")[0] in above_text]
    return rf"({'|'.join(map(re.escape, towers))})(\..*)?"


def linear_modules(model: PreTrainedModel, with_head: bool = False) -> list[str]:
    """Full names of all linear layers, with or without the output head.

    Never the score head of a reward model: it starts at random and is trained in full alongside the adapter.
    """
    left_out = [getattr(model, "score", None), None if with_head else head(model)]
    linear = [(name, module) for name, module in model.named_modules() if isinstance(module, nn.Linear | Conv1D)]
    return [name for name, module in linear if all(module is not other for other in left_out)]


def _entries(lora: LoraConfig) -> list[str]:
    return [lora.target_modules] if isinstance(lora.target_modules, str) else lora.target_modules


def _has_all_linear(lora: LoraConfig) -> bool:
    return any(entry.lower() == ALL_LINEAR for entry in _entries(lora))


def expert_parameters(modules: Mapping[str, nn.Module]) -> list[str]:
    """Stacks of matrices, one for each expert."""
    return [
        f"{name}.{leaf}"
        for name, module in modules.items()
        if "expert" in f"{_leaf(name)} {type(module).__name__}".lower()
        for leaf, parameter in module.named_parameters(recurse=False)
        if len(_shape(parameter)) == 3
    ]


def _match_names(
    model: PreTrainedModel, lora: LoraConfig, linear: list[str], experts: list[str]
) -> tuple[list[str], list[str]]:
    """The linear layers and expert parameters that the names, name suffixes or patterns in the option match."""
    wanted = [entry for entry in _entries(lora) if entry.lower() != ALL_LINEAR]
    names = {name: {name} for name in (*linear, *experts)}  # target -> the names that select it

    def is_wanted(name: str) -> bool:
        return any(_matches(pattern, name) for pattern in wanted)

    for name in experts:
        parent, _, leaf = name.rpartition(".")
        for fused in EXPERT_LAYERS.get(leaf, ()):
            for holder in (parent, f"{parent}.0"):  # checkpoints number their experts
                layers = {f"{holder}.{layer}" for layer in fused}
                if all(map(is_wanted, layers)):
                    names[name] |= layers
        names[name].add(f"{parent}.0.{leaf}")
    for pattern in wanted:
        if not any(_matches(pattern, name) for aliases in names.values() for name in aliases):
            allowed = ", ".join(sorted(set(map(_leaf, names))))
            fused_hint = " (an expert's gate_proj and up_proj are fused: name both)" if experts else ""
            raise ModelError(
                f"lora.target_modules: {pattern!r} is not a linear layer of the language model in"
                f" {type(model).__name__}{fused_hint}; allowed: {ALL_LINEAR}, {allowed}, or longer suffixes of names"
                f" such as {linear[0]}"
            )
    selected = {target for target, aliases in names.items() if any(map(is_wanted, aliases))}
    return [name for name in linear if name in selected], [name for name in experts if name in selected]


def _matches(pattern: str, name: str) -> bool:
    with suppress(re.error):  # then it is a plain name
        if re.fullmatch(pattern, name):
            return True
    return name == pattern or name.endswith(f".{pattern}")


def _why_not_by_default(model: PreTrainedModel, name: str) -> str | None:
    """Why all-linear leaves out a linear layer; None if it adapts it."""
    parent = model.get_submodule(name.rpartition(".")[0])
    is_in_mamba = hasattr(parent, "A_log") and hasattr(parent, "D")
    if is_forbidden_target(model, _leaf(name)) or (is_in_mamba and _leaf(name) != "in_proj"):
        return "Mamba's kernels would bypass the adapter"
    if "router" in type(model.get_submodule(name)).__name__.lower():  # a subclass of Linear that returns a tuple
        return "routers"
    return None


def reinterpret_names(config: PeftLoraConfig, model: PreTrainedModel) -> None:
    """Turn the module names that PEFT takes for stacked parameters into `target_parameters`, in place.

    PEFT sees only the model's type. From 0.22 it would also look at the layers and keep some of these names, so an
    adapter's tensors would depend on its version, and a run would not resume after an upgrade.
    """
    if model.config.model_type == QWEN2_MOE:
        return
    without_layers: Any = nn.Module()
    without_layers.config = model.config
    convert_peft_config_for_transformers(config, without_layers, None)


def qualify_names(config: Any, model: PreTrainedModel) -> None:
    """Give Qwen2-MoE's target modules names that no version of PEFT takes for its stacked experts, in place."""
    if model.config.model_type == QWEN2_MOE and getattr(config, "target_modules", None):
        modules = dict(model.named_modules())
        if targets := [name for name in modules if check_target_module_exists(config, name)]:
            config.target_modules = set(_shortest_names(targets, modules, at_least=2))


def _is_reinterpreted(model: PreTrainedModel, leaf: str) -> bool:
    """Whether PEFT takes this module name for the name of a stacked parameter."""
    trial = PeftLoraConfig(target_modules=[leaf])
    try:
        reinterpret_names(trial, model)
    except ValueError:  # one half of a fused parameter
        return True
    return leaf not in trial.target_modules


def _shortest_names(targets: Collection[str], names: Collection[str], at_least: int) -> list[str]:
    """The shortest suffixes, of `at_least` components, that select exactly `targets` among `names`."""
    longest = max((name.count(".") + 1 for name in targets), default=0)
    for length in range(at_least, longest):
        suffixes = sorted({".".join(name.split(".")[-length:]) for name in targets})
        if _selected(suffixes, names) == set(targets):
            return suffixes
    return list(targets)


def _selected(suffixes: Collection[str], names: Iterable[str]) -> set[str]:
    ends = tuple(f".{suffix}" for suffix in suffixes)
    return {name for name in names if f".{name}".endswith(ends)}


def _adapter_size(model: PreTrainedModel, modules: Iterable[str], parameters: Iterable[str], lora: LoraConfig) -> int:
    """A (r, in) and B (out, r) for every matrix, and DoRA's magnitudes (out,)."""
    size = 0
    for name in modules:
        layer = model.get_submodule(name)
        inputs, outputs = (layer.nx, layer.nf) if isinstance(layer, Conv1D) else (layer.in_features, layer.out_features)
        size += lora.r * (inputs + outputs) + (outputs if lora.use_dora else 0)
    for name in parameters:
        *experts, rows, columns = _shape(model.get_parameter(name))
        size += lora.r * (experts[0] if experts else 1) * (rows + columns)
    return size


def _shape(parameter: nn.Parameter) -> tuple[int, ...]:
    return tuple(getattr(parameter, "ds_shape", parameter.shape))  # ZeRO-3 leaves an empty placeholder


def _leaf(name: str) -> str:
    return name.rpartition(".")[2]
