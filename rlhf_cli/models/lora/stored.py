"""Read an adapter in PEFT's layout and fit it to a base model.

An adapter may have been made on another form of its base: with resized embeddings, on the text-only class of a
multimodal wrapper, or on the causal LM from which a reward model starts.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from peft import PeftConfig
from peft.mapping import PEFT_TYPE_TO_PREFIX_MAPPING
from peft.tuners.tuners_utils import check_target_module_exists
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlhf_cli.common.presence import is_file
from rlhf_cli.errors import ModelError
from rlhf_cli.models.architecture import decoder, head, is_wrapper, text_modules
from rlhf_cli.models.classes import is_classifier, without_towers
from rlhf_cli.models.heads.foreign_head import base_head_weight, head_weight
from rlhf_cli.models.heads.unused_tensors import check_all_used
from rlhf_cli.models.load import grow_embeddings
from rlhf_cli.models.lora.plan import module_targets
from rlhf_cli.store.artifacts import check_repeatable
from rlhf_cli.store.stored_heads import SCORE, StoredHead
from rlhf_cli.store.upgrade import upgrade_adapter

PREFIX = "base_model.model."  # PeftModel.base_model is the tuner, whose .model is the transformers model
WEIGHTS = "adapter_model.safetensors"
ROWS_SUFFIX = ".token_adapter.trainable_tokens_delta"  # of the rows of trainable tokens, which are not differences
TEXT_DECODER = "model."  # where text-only classes keep their decoder
NESTED_DECODER = re.compile(rf"^{re.escape(PREFIX)}(model\.(language|text)_model|language_model\.model)\.")
NESTED_LM = PREFIX + "language_model."  # a complete causal LM with its head, as in Llama 4
LM_HEAD = re.compile(r"(lm_head|embed_out)\.")
REPEATABLE = ("pissa", "olora", "loftq")  # values of init_lora_weights that change the base alike in each load


def adapter_settings(folder: Path) -> Any:
    """An adapter's adapter_config.json. Raises ModelError when PEFT cannot use it."""
    try:
        return PeftConfig.from_pretrained(str(folder))
    except Exception as error:  # whatever PEFT first does with a wrong value
        why = f"{type(error).__name__}: {error}"
        raise ModelError(f"{folder / 'adapter_config.json'} is not a valid PEFT config ({why})") from error


def adapter_shapes(folder: Path) -> dict[str, tuple[int, ...]]:
    """Shape of every tensor in an adapter's file, by PEFT's name. Raises ModelError for a corrupt file."""
    if not is_file(folder / WEIGHTS):
        return {name: tuple(tensor.shape) for name, tensor in _unpickle(folder, "meta").items()}
    try:
        with safe_open(folder / WEIGHTS, "pt") as file:
            return {name: tuple(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118  no dict
    except SafetensorError as error:
        raise ModelError(f"{folder / WEIGHTS} is corrupt ({error}); copy or train it again") from error


def adapter_tensors(folder: Path) -> dict[str, Tensor]:
    """The tensors in an adapter's file, on the CPU. Raises ModelError for a corrupt file."""
    adapter_shapes(folder)
    return load_file(folder / WEIGHTS) if is_file(folder / WEIGHTS) else _unpickle(folder, "cpu")


def is_adapter_tensor(name: str, settings: Any) -> bool:
    """False for a full copy of one of the base's tensors."""
    return PEFT_TYPE_TO_PREFIX_MAPPING.get(settings.peft_type, "lora_") in name


def changes_base(folder: Path) -> bool:
    """Whether loading the adapter changes tensors of its base, such as the embeddings, but not a score head."""
    settings = adapter_settings(folder)
    names = [name for name in adapter_shapes(folder) if ".score." not in name and not name.endswith(ROWS_SUFFIX)]
    return _rewrites_targets(settings) or any(not is_adapter_tensor(name, settings) for name in names)


def _rewrites_targets(settings: Any) -> bool:
    """Whether PEFT changes the weights beneath the adapter in each load, as it did before the adapter was trained."""
    initialization = str(getattr(settings, "init_lora_weights", "")).lower()
    return initialization in REPEATABLE or bool(getattr(settings, "kasa_config", None))


def replaces_values(base: PreTrainedModel, settings: Any, tensors: Mapping[str, Tensor]) -> bool:
    """Whether an adapter has token rows, or a full tensor such as a head or embeddings that is not its base's."""
    own = base.state_dict()
    for name, tensor in tensors.items():
        if is_adapter_tensor(name, settings):
            continue
        original = own.get(name.removeprefix(PREFIX).replace(".base_layer.", "."))
        if original is None or not torch.equal(original, tensor.to(original)):
            return True
    return False


def check_changes_weights(settings: Any, folder: Path) -> None:
    """Raise ModelError for an adapter that is not equivalent to a change of its base's weights."""
    check_repeatable(folder)
    if settings.is_prompt_learning or settings.is_adaption_prompt:
        kind = f"{settings.peft_type.value} changes no weights"
    elif getattr(settings, "alora_invocation_tokens", None):
        kind = "activated LoRA applies to a part of each sequence only"
    else:
        return
    raise ModelError(f"the adapter {folder} is not supported: {kind}; allowed: LoRA and its variants")


def text_only_names(base: PreTrainedModel, names: Iterable[str]) -> dict[str, str]:
    """Map the names of an adapter's tensors on a wrapper to their names on its text-only class.

    Empty unless AutoModelForCausalLM loads the wrapper as such a class. PEFT does not translate these names: it only
    warns, and applies no adapter. So `save_adapter` stores the tensors under both.
    """
    if is_classifier(base.config) or without_towers(base.config) is base.config:
        return {}
    prefixes = {PREFIX + nested: PREFIX + text_only for nested, text_only in _text_only_prefixes(base).items()}
    return {name: _with_prefix(name, prefixes) for name in names if name.startswith(tuple(prefixes))}


def without_duplicates[T](base: PreTrainedModel, tensors: Mapping[str, T]) -> dict[str, T]:
    """Of tensors that are stored under two names (see `text_only_names`), keep the name that fits `base`."""
    unwanted = set()
    for name in tensors:
        text_only = NESTED_DECODER.sub(PREFIX + TEXT_DECODER, name)
        if name.startswith(NESTED_LM):
            text_only = PREFIX + name.removeprefix(NESTED_LM)
        if text_only != name and text_only in tensors:
            unwanted.add(text_only if is_wrapper(base) else name)
    return {name: tensor for name, tensor in upgrade_adapter(tensors).items() if name not in unwanted}


def fit_to_wrapper(base: PreTrainedModel, settings: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Rename the tensors and targets of an adapter that was made on the text-only class of the wrapper `base`."""
    tensors = without_duplicates(base, tensors)
    if not is_wrapper(base):
        return tensors
    text = text_modules(base)
    nested = _decoder_prefix(base)
    children = base.get_submodule(nested.removesuffix(".")).named_children()
    unnested = tuple(f"{PREFIX}{TEXT_DECODER}{child}." for child, _ in children)
    prefixes = _text_only_prefixes(base)
    unnested += tuple(PREFIX + text_only for text_only in prefixes.values() if text_only != TEXT_DECODER)
    if nested == TEXT_DECODER or not any(name.startswith(unnested) for name in tensors):
        return tensors

    def as_text_only(name: str) -> str:
        return _with_prefix(f"{name}.", prefixes).removesuffix(".")

    def as_suffix(name: str) -> str:
        return re.sub(r"^\^?model\\?\.", "", name)

    if getattr(settings, "target_modules", None):
        targets = [name for name in text if check_target_module_exists(settings, as_text_only(name))]
        vars(settings).update(module_targets(base, targets), layers_to_transform=None, layers_pattern=None)
    for key in ("target_parameters", "modules_to_save"):
        if getattr(settings, key, None):
            setattr(settings, key, [as_suffix(name) for name in getattr(settings, key)])
    for key in ("rank_pattern", "alpha_pattern"):
        if getattr(settings, key, None):
            setattr(settings, key, {as_suffix(name): value for name, value in getattr(settings, key).items()})
    back = {PREFIX + text_only: PREFIX + prefix for prefix, text_only in prefixes.items()}
    return {_with_prefix(name, back) if name.startswith(unnested) else name: tensor for name, tensor in tensors.items()}


def name_copied_modules(settings: Any, names: Iterable[str]) -> None:
    """Complete `modules_to_save` from an adapter's tensor names. Before PEFT 0.22, "norm" matched `input_layernorm`."""
    if copied := getattr(settings, "modules_to_save", None):
        longer = re.compile(rf"[^.]+(?:{'|'.join(map(re.escape, copied))})(?=\.)")
        full = [name.removeprefix(PREFIX) for name in names if not is_adapter_tensor(name, settings)]
        found = {module for name in full for module in longer.findall(name)}
        settings.modules_to_save = [*copied, *sorted(found - set(copied))]


def fit_foreign_head(
    base: PreTrainedModel, folder: Path, head: StoredHead, settings: Any, tensors: dict[str, Tensor]
) -> dict[str, Tensor]:
    """Turn an adapter with another tool's head into PEFT's sequence classifier. A LoRA update of the head is merged.

    Raises:
        ModelError: Neither the adapter nor its base stores the head, or there is a second head.
    """
    weight = base_head_weight(base.config) if head.file is None else head_weight(head)
    if weight is None:
        raise ModelError(
            f"the adapter {folder} lacks the weight of its head ({head.name}), and so does its base. OpenRLHF does not"
            " save a new head with LoRA, so the scores cannot be recovered; train it without LoRA, or with `rlhf rm`"
        )
    own = {*head.tensor_names, f"{head.name}.base_layer.weight"}
    kept = {name: tensor for name, tensor in tensors.items() if name.removeprefix(PREFIX) not in own}
    down, up = (f"{PREFIX}{head.name}.lora_{part}.weight" for part in "AB")
    if down in kept and up in kept:
        rank = len(kept[down])
        alpha = settings.alpha_pattern.get(head.name, settings.lora_alpha)
        scale = alpha / (rank**0.5 if settings.use_rslora else rank)
        weight = weight.float() + scale * kept.pop(up).float() @ kept.pop(down).float()
    heads = (f"{PREFIX}{SCORE}.", f"{PREFIX}{head.name}.")
    check_all_used([name for name in kept if name.startswith(heads)], folder, type(base).__name__)
    settings.task_type = "SEQ_CLS"
    settings.modules_to_save = [name for name in settings.modules_to_save or () if name != head.name]
    kept = {name: tensor for name, tensor in kept.items() if not LM_HEAD.match(name.removeprefix(PREFIX))}
    return kept | {f"{PREFIX}{SCORE}.weight": weight}


def fit_to_classifier(base: PreTrainedModel, settings: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Turn a policy's adapter into one of the classifier `base`: without the LM head, with the base's `score`."""
    settings.task_type = "SEQ_CLS"
    children = tuple(f"{PREFIX}{name}." for name, _ in base.named_children())
    in_blocks = re.compile(r"\.\d+\.")  # PEFT renames these where they follow an older layout of the model
    kept = {name: tensor for name, tensor in tensors.items() if name.startswith(children) or in_blocks.search(name)}
    return kept | {f"{PREFIX}score.weight": base.score.weight.detach()}


def fit_base(base: PreTrainedModel, settings: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Resize the base's embeddings as the adapter needs them, and give it its own copy of what the adapter overwrites.

    Other models may share the base's parameters. Returns the tensors that overwrite them.
    """
    rows = _embedding_rows(base, tensors)
    if rows is not None and rows != base.get_input_embeddings().num_embeddings:
        _unshare(base, [name for name, p in base.named_parameters() if p is base.get_input_embeddings().weight])
        if rows > base.get_input_embeddings().num_embeddings:
            grow_embeddings(base, rows)
        else:
            base.resize_token_embeddings(rows, mean_resizing=False)
    parameters = dict(base.named_parameters(remove_duplicate=False))
    copied = tuple(getattr(settings, "modules_to_save", None) or ())  # PEFT copies these modules itself
    names = {name: name.removeprefix(PREFIX).replace(".base_layer.", ".") for name in tensors}
    replaced = {
        stored: name
        for stored, name in names.items()
        if name in parameters and not name.rpartition(".")[0].endswith((*copied, "score"))
    }
    _unshare(base, list(replaced.values()))
    if _rewrites_targets(settings):
        targets = {name.partition(".lora_")[0] + ".weight" for name in names.values() if ".lora_" in name}
        _unshare(base, [name for name in targets & parameters.keys() if parameters[name].is_floating_point()])
    return {stored: tensors[stored] for stored in replaced}


def _decoder_prefix(wrapper: PreTrainedModel) -> str:
    inner = decoder(wrapper)
    if head(wrapper) in inner.children():  # Llama 4's causal LM calls itself the decoder
        inner = next(child for child in inner.children() if wrapper.get_input_embeddings() in child.modules())
    return next(f"{name}." for name, module in wrapper.named_modules() if module is inner)


def _text_only_prefixes(wrapper: PreTrainedModel) -> dict[str, str]:
    """Map the prefixes of the decoder, and of the head if it is nested too, to those in the text-only class."""
    heads = [name for name, module in wrapper.named_modules() if module is head(wrapper) and "." in name]
    return {_decoder_prefix(wrapper): TEXT_DECODER} | {f"{name}.": f"{name.rpartition('.')[2]}." for name in heads}


def _with_prefix(name: str, replacements: Mapping[str, str]) -> str:
    for old, new in replacements.items():
        if name.startswith(old):
            return new + name.removeprefix(old)
    return name


def _embedding_rows(base: PreTrainedModel, tensors: dict[str, Tensor]) -> int | None:
    """The vocabulary size that the adapter's tensors imply, if any."""
    axes = {"weight": 0, "base_layer.weight": 0, "lora_embedding_A": 1, "lora_B.weight": 0}
    for name, module in base.named_modules():
        if module is base.get_input_embeddings() or module is head(base):
            for suffix, axis in axes.items():
                if (stored := tensors.get(f"{PREFIX}{name}.{suffix}")) is not None and stored.ndim == 2:
                    return stored.shape[axis]
    return None


def _unshare(model: nn.Module, names: list[str]) -> None:
    """Replace these parameters by copies, wherever the model uses them (tied embeddings stay tied)."""
    originals = {id(parameter): parameter for parameter in map(model.get_parameter, names)}
    if any(hasattr(parameter, "ds_id") for parameter in originals.values()):
        raise ModelError("it changes weights that ZeRO-3 has sharded for the policy; use sharing=separate")
    copies = {key: nn.Parameter(p.detach().clone(), p.requires_grad) for key, p in originals.items()}
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if id(parameter) in copies:
                setattr(module, name, copies[id(parameter)])


def _unpickle(folder: Path, device: str) -> dict[str, Tensor]:
    """Read adapter_model.bin as tensors only. Callers get here only with merge.allow_pickle=true."""
    file = folder / "adapter_model.bin"
    try:
        return dict(torch.load(file, map_location=device, weights_only=True))
    except (pickle.UnpicklingError, EOFError, RuntimeError) as error:
        raise ModelError(f"{file} holds more than tensors, or is corrupt") from error
