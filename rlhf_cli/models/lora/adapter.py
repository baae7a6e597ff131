"""Add, load and save low-rank adapters through PEFT, and make models that share the weights beneath them."""

from __future__ import annotations

import copy
import json
import math
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from types import MethodType
from typing import Any, Literal

import torch
from peft import (
    MODEL_TYPE_TO_PEFT_MODEL_MAPPING,
    PeftModel,
    get_peft_model,
    get_peft_model_state_dict,
    set_peft_model_state_dict,
)
from peft import LoraConfig as PeftLoraConfig
from peft.tuners.lora import Embedding as LoraEmbedding
from peft.tuners.lora import Linear as LoraLinear
from peft.tuners.lora import LoraLayer, ParamWrapper
from peft.utils.other import AuxiliaryTrainingWrapper
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from transformers import PreTrainedModel, PreTrainedTokenizerBase
from transformers.pytorch_utils import Conv1D

from rlhf_cli.common.files import directory_aside, write_json
from rlhf_cli.common.notices import notify
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import (
    has_tied_head,
    head,
    is_trained_vision,
    num_layers,
    plain_model,
    tower_parameters,
)
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.heads.foreign_head import HEAD_CONFIG
from rlhf_cli.models.heads.pooled_head import has_pooled_weight, is_pooled, widen_head
from rlhf_cli.models.heads.unused_tensors import check_all_used
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.models.lora import stored
from rlhf_cli.models.lora.merge import Origin, adapted_layers
from rlhf_cli.models.lora.plan import peft_targets, plan_lora, qualify_names, resumed_plan
from rlhf_cli.models.lora.rows import can_train_rows, restore_rows, row_tensors, take_rows
from rlhf_cli.models.lora.stored import PREFIX, ROWS_SUFFIX, WEIGHTS, adapter_settings, adapter_shapes
from rlhf_cli.models.save import save_tokenizer
from rlhf_cli.models.save.base import model_folder, warn_on_failure
from rlhf_cli.models.save.processor import StoredProcessor, write_processor_files
from rlhf_cli.models.save.token_ids import TokenIds, write_generation_config
from rlhf_cli.options.schema import LoraConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.base_record import write_base_record
from rlhf_cli.store.layout import ADAPTER
from rlhf_cli.store.stored_heads import find_head

ADAPTER_NAME = "default"
REBUILD = "rebuild"  # attribute of W + delta: a function that computes it again, for models/expert_weights.py


class InheritedTensors(dict[str, Tensor]):
    """Tensors of a continued adapter that are not trained but belong in its file. Copies of the model share them."""

    def __deepcopy__(self, memo: dict[int, Any]) -> InheritedTensors:
        return self


def wrapped_copies(module: nn.Module) -> list[Any]:
    """The modules whose forward may run for `module`: the original and PEFT's trained copies, or the module alone."""
    if not isinstance(module, AuxiliaryTrainingWrapper):
        return [module]
    copies = getattr(module, "modules_to_save", None)
    if copies is None:  # trained tokens: the wrapper itself computes
        return [module]
    return [module.original_module, *copies.values()]


def shared_copy(model: Any) -> Any:
    """A copy of the module tree whose Parameters, sharded or not, are the same objects (arXiv 2309.00754).

    Each tree has its own modules (so its own adapters, hooks and training mode) and its own buffers: no tree ever
    switches adapters, the reference is the one without. Take it before adapters and engine hooks are added: they would
    be copied too.
    """
    return copy.deepcopy(model, memo={id(p): p for p in model.parameters()})


def frozen_snapshot(model: Any) -> Any:
    """A model that keeps computing what `model` does now: it shares the frozen parameters and copies the others.

    Take it before engine hooks are added.
    """
    shared = {id(p): p for p in model.parameters() if not p.requires_grad}
    return copy.deepcopy(model, memo=shared).requires_grad_(False)


def merged_copy_bytes(model: nn.Module) -> int:
    """Memory that merged_copies takes."""
    return sum(p.nbytes for layer in _mergeable_layers(model) for p in _merged_parameters(layer).values())


@contextmanager
def merged_copies(model: nn.Module) -> Iterator[None]:
    """Inside, adapted layers compute with copies of their weights that the active adapters are merged into.

    `model` may be any submodule. The weights themselves are not touched, and are back in their places afterwards.
    Layers with quantized weights, and those whose adapters are off, stay as they are.
    """
    before = []
    try:
        for layer in _mergeable_layers(model):
            base = layer.get_base_layer()
            for name, parameter in _merged_parameters(layer).items():
                before.append((layer, base, name, parameter))
                setattr(base, name, nn.Parameter(parameter.detach().clone(), requires_grad=False))
            layer.merge()
        yield
    finally:
        for layer, base, name, parameter in before:
            setattr(base, name, parameter)
            layer.merged_adapters.clear()


def _mergeable_layers(model: nn.Module) -> list[Any]:
    layers = [m for m in model.modules() if isinstance(m, LoraLinear | LoraEmbedding | ParamWrapper)]
    return [layer for layer in layers if not layer.disable_adapters and not layer.merged]


def _merged_parameters(layer: Any) -> dict[str, nn.Parameter]:
    if isinstance(layer, ParamWrapper):
        return {layer.parameter_name: layer.get_param()}
    return dict(layer.get_base_layer().named_parameters(recurse=False))


def _keep_parameters_registered(model: PeftModel) -> None:
    """Give adapted parameters a forward that leaves them registered on their module.

    PEFT's own moves them into a parametrization during each call, which breaks ZeRO-3's trace of what to prefetch.
    """
    for layer in adapted_layers(model):
        if isinstance(layer, ParamWrapper):
            layer.forward = MethodType(_forward_with_adapted_parameter, layer)


def _forward_with_adapted_parameter(self: Any, *args: Any, **kwargs: Any) -> Any:
    if self.disable_adapters or self.merged:
        return ParamWrapper.forward(self, *args, **kwargs)
    attributes = vars(self.get_base_layer())  # these take precedence over a module's parameters
    weight = _adapted_weight(self)
    setattr(weight, REBUILD, cache(partial(_adapted_weight, self)))  # cached: a loop over experts saves many views
    attributes[self.parameter_name] = weight
    try:
        return self.base_layer(*args, **kwargs)
    finally:
        del attributes[self.parameter_name]


def _adapted_weight(layer: Any) -> Tensor:
    return layer.get_param() + layer.get_delta_weight(ADAPTER_NAME)


def adapted_names(model: nn.Module) -> list[str]:
    """The modules and parameters that carry an adapter, by their names in the model without it."""
    layers = set(adapted_layers(model))
    names = []
    for name, module in plain_model(model).named_modules():
        if module in layers:
            unwrapped = name.replace(".base_layer", "")
            names.append(f"{unwrapped}.{module.parameter_name}" if isinstance(module, ParamWrapper) else unwrapped)
    return names


def adapter_size(shell: PreTrainedModel, lora: LoraConfig, start: str | None = None, train_vision: str = "none") -> int:
    """Number of parameters that a LoRA run trains on this model, including a classifier's head.

    Args:
        shell: The model, which may be on the meta device.
        lora: The settings of a new adapter.
        start: The run's model.path. If it holds an adapter, the run continues that one.
        train_vision: See model.train_vision.
    """
    score = shell.score.weight.numel() if is_classifier(shell.config) else 0
    found = find(start) if start else None
    if found is None or not found.is_adapter:
        return score + plan_lora(shell, lora, train_vision).num_parameters
    settings = adapter_settings(Path(found.path))
    copied = {*(settings.modules_to_save or ())} - {"score"}
    frozen = [name for name in tower_parameters(shell) if not is_trained_vision(name, train_vision)]
    towers = tuple(PREFIX + name.rpartition(".")[0] for name in frozen)
    shapes = stored.without_duplicates(shell, adapter_shapes(Path(found.path)))
    trained = [name for name in shapes if stored.is_adapter_tensor(name, settings) or copied & {*name.split(".")}]
    trained += [name for name in shapes if name.endswith(ROWS_SUFFIX)]
    return score + sum(math.prod(shapes[name]) for name in trained if not name.startswith(towers))


def needs_embedding_copies(
    model: PreTrainedModel, lora: LoraConfig, train_vision: str, trained: Mapping[str, Sequence[int]] = {}
) -> bool:
    """Whether a new adapter learns new tokens in full copies of embeddings and head, and not in their rows alone.

    The arguments are those of `add_lora`.
    """
    plan = resumed_plan(model, lora, train_vision, trained)
    resumes_copies = any(".modules_to_save." in name for name in trained)
    return resumes_copies or not can_train_rows(model, [*plan.modules, *plan.parameters])


def add_lora(
    model: PreTrainedModel,
    lora: LoraConfig,
    task_type: Literal["CAUSAL_LM", "SEQ_CLS"] = "CAUSAL_LM",
    train_embeddings: bool = False,
    seed: int = 0,
    train_vision: str = "none",
    trained: Mapping[str, Sequence[int]] = {},
) -> PeftModel:
    """Wrap `model` with a trainable adapter as `plan_lora` plans it, and freeze everything else.

    The adapter starts as the identity. It has the model's dtype, since the engine keeps fp32 master weights itself.

    Args:
        model: A causal LM or a sequence classifier.
        lora: Rank, scale, targets and variant.
        task_type: With SEQ_CLS, PEFT trains a copy of the head `score` in full and saves it with the adapter.
        train_embeddings: Train embeddings and head in full, as part of the adapter; see `needs_embedding_copies`.
            A new pad token alone does not need this: no position attends to it, and grow_embeddings remakes its row.
        seed: Seed of the A matrices.
        train_vision: See model.train_vision.
        trained: The parameters of the checkpoint that will be loaded, if any.

    Raises:
        ModelError: The targets do not fit the model, or PEFT adapted other layers than planned.
    """
    plan = resumed_plan(model, lora, train_vision, trained)
    modules = dict(model.named_modules())
    ends = (model.get_input_embeddings(), head(model))
    embeddings = [name.rpartition(".")[2] for name, module in modules.items() if module in ends]
    config = PeftLoraConfig(
        task_type=task_type,
        r=lora.r,
        lora_alpha=lora.alpha,
        use_rslora=lora.use_rslora,
        use_dora=lora.use_dora,
        fan_in_fan_out=bool(plan.modules) and all(isinstance(modules[name], Conv1D) for name in plan.modules),
        modules_to_save=embeddings if train_embeddings else None,
        bias="none",
        rank_pattern=dict(plan.ranks),
        alpha_pattern={name: lora.alpha * rank / lora.r for name, rank in plan.ranks.items()},
        **peft_targets(model, plan),
    )
    qualify_names(config, model)
    with torch.random.fork_rng(devices=[]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Model has `tie_word_embeddings=True`")  # see _tie_trained_copies
        torch.default_generator.manual_seed(seed)  # torch.manual_seed would seed every rank's GPU alike
        wrapped: PeftModel = get_peft_model(model, config, autocast_adapter_dtype=False)
    differing = sorted({*plan.modules, *plan.parameters} ^ set(adapted_names(wrapped)))
    if differing:
        raise ModelError(
            f"lora.target_modules: PEFT did not adapt {type(model).__name__} as planned; {len(differing)} layers"
            f" differ, the first is {differing[0]}. Name other layers, and please report the model's type"
        )
    set_dropout(wrapped, lora.dropout)
    _keep_parameters_registered(wrapped)
    _tie_trained_copies(wrapped)
    return wrapped


def set_dropout(model: PeftModel, probability: float) -> None:
    """Set the dropout in front of the adapters of modules.

    Adapted parameters cannot have any, and PEFT refuses a config that has both: the saved config then says 0.
    """
    layers = [layer for layer in adapted_layers(model) if isinstance(layer, LoraLayer)]
    for layer in layers:
        if not isinstance(layer, ParamWrapper):
            layer.lora_dropout[ADAPTER_NAME] = nn.Dropout(probability) if probability else nn.Identity()
    if layers and not any(isinstance(layer, ParamWrapper) for layer in layers):
        model.peft_config[ADAPTER_NAME].lora_dropout = probability


def load_adapter(
    base: PreTrainedModel,
    folder: Path | str,
    trainable: bool = False,
    full_precision: bool = False,
    trained: Collection[str] = (),
    train_vision: str = "none",
    is_start: bool = False,
) -> PeftModel:
    """Wrap `base` with the adapter in a folder of PEFT's layout, and freeze everything else.

    Args:
        base: A causal LM or a classifier. A classifier also takes a policy's adapter, and keeps its own head then.
            It must not be sharded if the adapter `changes_base`.
        folder: Contains adapter_config.json and the weights.
        trainable: Whether training continues.
        full_precision: Keep the adapter in fp32, whatever the base's dtype, as `merge_adapter` needs it.
        trained: The parameters of the checkpoint that will be loaded, if any. They keep their names, and train.
        train_vision: Do not freeze adapters in these parts (model.train_vision).
        is_start: Training starts from it, so the value head of a policy's adapter is not read.

    Raises:
        ModelError: The adapter is corrupt, of an unsupported kind, or does not fit the base.
    """
    folder = Path(folder)
    settings = adapter_settings(folder)
    stored.check_changes_weights(settings, folder)
    settings.inference_mode = not trainable
    tensors = _read_fitted_tensors(base, folder, settings, is_start)
    origin = Origin(str(folder), stored.replaces_values(base, settings, tensors)) if full_precision else None
    try:
        with torch.random.fork_rng(devices=[]), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about tied embeddings and unmatched patterns; the result is checked below
            is_plain = is_classifier(base.config) and not is_pooled(base.config)
            if is_plain and has_pooled_weight(adapter_shapes(folder), base.config):
                widen_head(base)
            base_tensors = stored.fit_base(base, settings, tensors)
            rows = [] if any(ROWS_SUFFIX in name for name in trained) else take_rows(base, settings, tensors)
            peft_class = MODEL_TYPE_TO_PEFT_MODEL_MAPPING.get(settings.task_type, PeftModel)
            wrapped: PeftModel = peft_class(base, settings, ADAPTER_NAME, autocast_adapter_dtype=full_precision)
            report = set_peft_model_state_dict(wrapped, tensors, ADAPTER_NAME)
    except Exception as error:
        reason = " ".join(line.strip() for line in str(error).strip().splitlines()[:2])
        raise _misfit_error(folder, reason) from error
    _check_loaded_keys(report, base, folder, settings)
    _keep_parameters_registered(wrapped)
    restore_rows(wrapped, rows, trainable)
    wrapped.origin = origin
    if not trainable:
        return wrapped.eval()
    _tie_trained_copies(wrapped)
    frozen = _freeze_tower_adapters(wrapped, train_vision, trained)
    wrapped.inherited_tensors = InheritedTensors(base_tensors | frozen)
    return wrapped


def _read_fitted_tensors(base: PreTrainedModel, folder: Path, settings: Any, is_start: bool) -> dict[str, Tensor]:
    """Read an adapter's tensors, and fit them and `settings` to the class and the head of the base."""
    tensors = stored.fit_to_wrapper(base, settings, stored.adapter_tensors(folder))
    qualify_names(settings, base)
    stored.name_copied_modules(settings, tensors)
    if not is_classifier(base.config):
        return tensors
    stored_head = find_head(folder, is_adapter=True)
    if stored_head is not None and not (is_start and stored_head.is_policy):
        tensors = stored.fit_foreign_head(base, folder, stored_head, settings, tensors)
    is_policy_adapter = settings.task_type != "SEQ_CLS" and f"{PREFIX}score.weight" not in tensors
    if is_policy_adapter:
        return stored.fit_to_classifier(base, settings, tensors)
    return tensors


def _check_loaded_keys(report: Any, base: PreTrainedModel, folder: Path, settings: Any) -> None:
    """Raise ModelError if PEFT has skipped a tensor that has no place, or left a layer at its initial values."""
    base_class = type(base).__name__
    for name in report.unexpected_keys:
        if stored.is_adapter_tensor(name, settings):
            model = f"a {base_class} with {num_layers(base)} layers"
            raise _misfit_error(folder, f"it has weights for {name.removeprefix(PREFIX)}, which {model} does not have")
    if is_classifier(base.config):
        check_all_used((name.removeprefix(PREFIX) for name in report.unexpected_keys), folder, base_class)
    for name in report.missing_keys:
        if stored.is_adapter_tensor(name, settings) and ADAPTER_NAME in name:
            raise _misfit_error(folder, f"it has no weights for {name.removeprefix(PREFIX)}")


def _misfit_error(folder: Path, reason: str) -> ModelError:
    return ModelError(f"the adapter {folder} does not fit its base: {reason}")


def _freeze_tower_adapters(model: PeftModel, train_vision: str, trained: Collection[str]) -> dict[str, Tensor]:
    """Freeze the towers' adapters that do not train, and return them by their names in an adapter's file."""
    unused = {name: p for name, p in tower_parameters(model).items() if not is_trained_vision(name, train_vision)}
    towers = [p.requires_grad_(False) for name, p in unused.items() if p.requires_grad and name not in trained]
    saved = get_peft_model_state_dict(model, model.state_dict(keep_vars=True), save_embedding_layers=False)
    frozen = set(map(id, towers))
    return {name: tensor.detach().cpu().clone() for name, tensor in saved.items() if id(tensor) in frozen}


def save_adapter(
    model: PeftModel,
    state_dict: dict[str, Tensor],
    directory: Path,
    tokenizer: PreTrainedTokenizerBase,
    base_path: str,
    processor: StoredProcessor | None = None,
    head_settings: dict[str, Any] | None = None,
    stop: tuple[str, ...] = (),
    base_digests: Mapping[str, str] | None = None,
) -> None:
    """Write the adapter in PEFT's layout, complete or not at all.

    state_dict: at least the trained parameters on CPU, by the names they have in `model` (whose own weights are not
    read, they may be sharded). base_path: the model that the adapter belongs to. processor: to save with it.
    head_settings: what a full model's config would say about its score head. stop: the template's stop strings.
    base_digests: the result of `digest_base` when the base was loaded.
    """
    trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    missing = [name for name in trained if name not in state_dict or not state_dict[name].numel()]
    assert not missing, f"trained parameters that were not gathered: {missing[:3]}"
    settings = model.peft_config[ADAPTER_NAME]
    settings.base_model_name_or_path = base_path
    settings.revision = commit_hash(plain_model(model).config)  # of a base on the hub
    with directory_aside(directory) as aside:
        model.save_pretrained(str(aside), state_dict=state_dict, save_embedding_layers=False)
        # PEFT writes sets in an order that differs between processes, which would give equal adapters other digests.
        ordered = {name: sorted(value) for name, value in vars(settings).items() if isinstance(value, set)}
        write_json(aside / ADAPTER, json.loads((aside / ADAPTER).read_text(encoding="utf-8")) | ordered)
        _complete_file(model, aside / WEIGHTS, row_tensors(model, state_dict))
        (aside / "README.md").unlink()  # PEFT's empty model card
        if head_settings:
            write_json(aside / HEAD_CONFIG, head_settings)
        write_base_record(aside, base_digests or {})
        base = None
        with warn_on_failure("the adapter's base cannot be read"):
            base = model_folder(plain_model(model).config)
        if (generation := getattr(plain_model(model), "generation_config", None)) is not None:
            with warn_on_failure("the adapter is saved without its stop tokens", is_unusable=True):
                ids = TokenIds(tokenizer, plain_model(model).config, base)
                write_generation_config(aside, base, generation, ids, stop)
        save_tokenizer(tokenizer, aside, base)
        if processor is not None:
            write_processor_files(processor, plain_model(model).config, aside)
    if settings.target_parameters:
        risk = "Version 4 may load it without an error and compute wrong outputs; run `rlhf merge-lora` first"
        notify("saved_model", f"{directory} adapts the fused experts of transformers 5. {risk}")


def _complete_file(model: PeftModel, file: Path, rows: dict[str, Tensor]) -> None:
    """Add token rows, inherited tensors, and the names that a wrapper's text-only class looks for."""
    written = load_file(file)
    tensors = getattr(model, "inherited_tensors", {}) | written | rows
    second_names = stored.text_only_names(plain_model(model), tensors)
    tensors |= {second: tensors[name].clone() for name, second in second_names.items()}
    if len(tensors) > len(written):
        complete = file.with_suffix(".complete")  # `written` maps the file
        save_file(tensors, complete, {"format": "pt"})
        complete.replace(file)


def _tie_trained_copies(model: PeftModel) -> None:
    """Make equal trained copies of tied embeddings and head one parameter again. PEFT's ensure_weight_tying does so
    only for the names embed_tokens and lm_head, and silently unties others, such as GPT-2's wte."""
    if not has_tied_head(model):
        return
    heads = wrapped_copies(head(model))[1:]
    embeddings = wrapped_copies(plain_model(model).get_input_embeddings())[1:]
    for ours, theirs in zip(heads, embeddings, strict=False):
        if ours.weight.is_meta or torch.equal(ours.weight, theirs.weight):
            ours.weight = theirs.weight
