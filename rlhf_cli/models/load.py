"""Causal LMs: from a directory or hub id (`load_policy`), or new ones with random weights (`new_model`).

Other modules use the parts: config, weights, precision, embeddings for new tokens, training mode. What transformers
raises, or does silently, becomes a ModelError that says what to do.
"""

from __future__ import annotations

import contextlib
import copy
import json
import re
import sys
import time
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Literal, TextIO

import torch
import transformers
from huggingface_hub import is_offline_mode, try_to_load_from_cache
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from huggingface_hub.utils.tqdm import tqdm
from torch import nn
from transformers import PretrainedConfig, PreTrainedModel, PreTrainedTokenizerBase
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, dot_natural_key, rename_source_key
from transformers.integrations import is_deepspeed_zero3_enabled
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, cached_file

from rlhf_cli.common.presence import is_dir
from rlhf_cli.errors import ModelError, UnknownStructure, install_hint
from rlhf_cli.models.architecture import caps_attention, context_length, plain_model
from rlhf_cli.models.classes import (
    CLASSIFIER,
    auto_class,
    has_language_model,
    import_part_classes,
    is_classifier,
    without_towers,
)
from rlhf_cli.models.internals.of_torch import is_dropout
from rlhf_cli.models.internals.of_transformers import (
    COMMIT_HASH,
    attention_implementation,
    has_loaded_adapter,
    ignored_tensors,
    set_commit_hash,
    use_grouped_experts,
    weight_conversions,
)
from rlhf_cli.models.layout.sinks_and_caps import replace_eager_attention
from rlhf_cli.models.quantized import SCALE_RENAMING, check_dequantized, check_scales, has_codes, is_dequantizable
from rlhf_cli.models.router import suspend_router_outputs
from rlhf_cli.options.schema import ArchConfig, ReadModelConfig
from rlhf_cli.options.schema.model import MOST_LAYERS
from rlhf_cli.store.artifacts import at_key, check_weights, is_hub_id, missing_folder
from rlhf_cli.store.layout import CONFIG
from rlhf_cli.store.stored_heads import BACKBONE, StoredTensor, stored_tensors

DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32, "fp16": torch.float16}
OTHER_TASK = re.compile(
    r"For(SequenceClassification|TokenClassification|QuestionAnswering|MaskedLM|MultipleChoice|Seq2SeqLM)$"
)
# Floats that modules and configs hold: attention_dropout, resid_pdrop, attn_dropout_p, layerdrop, router_jitter_noise.
RANDOM = re.compile(r"drop|jitter")


def resolve_dtype(name: Literal["auto", "bf16", "fp32", "fp16"], device: torch.device) -> torch.dtype:
    """model.dtype as a torch dtype. auto: bf16 on a GPU that has it, fp16 on an older one, fp32 on CPU."""
    if name != "auto":
        return DTYPES[name]
    if device.type == "cpu":
        return torch.float32
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16


# --- config


def load_config(path: Path | str, revision: str | None = None, trust_remote_code: bool = False) -> PretrainedConfig:
    """The config of a causal LM. Raises ModelError when it is another model's."""
    config = read_config(path, revision, trust_remote_code)
    check_causal_lm(config, path)
    return config


def read_config(path: Path | str, revision: str | None = None, trust_remote_code: bool = False) -> PretrainedConfig:
    """The config of any model. Raises ModelError when there is none."""
    try:
        check_depth(path, revision)
        config: PretrainedConfig = transformers.AutoConfig.from_pretrained(
            str(path), revision=revision, trust_remote_code=trust_remote_code
        )
        if config.model_type == "glm4v":
            config = _with_nested_text_config(config, revision)
        # Only at the top does transformers remove these settings after dequantizing.
        if quantization := vars(config.get_text_config(decoder=True)).pop("quantization_config", None):
            config.quantization_config = getattr(config, "quantization_config", None) or quantization
        if not all(isinstance(name, str) for name in config.architectures or []):
            raise ValueError(f"architectures is {config.architectures}; allowed: names")
    except Exception as error:
        raise explain_load_error(error, path, "config") from error
    if not is_dir(Path(path).expanduser()):
        cached = try_to_load_from_cache(str(path), CONFIG, revision=revision)
        if isinstance(cached, str):  # .../snapshots/COMMIT/config.json
            set_commit_hash(config, Path(cached).parent.name)  # for save_adapter
    return config


def _with_nested_text_config(config: PretrainedConfig, revision: str | None) -> PretrainedConfig:
    """GLM-4.1V's older configs have the language model's settings at the top, where transformers ignores them."""
    stored, _ = PretrainedConfig.get_config_dict(config.name_or_path, revision=revision)
    if stored.get("text_config"):
        return config
    outer = type(config)().to_dict().keys() | {"torch_dtype", "quantization_config", COMMIT_HASH}
    text = {key: stored.pop(key) for key in list(stored) if key not in outer}
    return type(config).from_dict(stored | {"text_config": text}, name_or_path=config.name_or_path)


def local_folder(path: Path | str, revision: str | None) -> Path | None:
    """A model's directory, or the snapshot of a Hub id with the files that are downloaded so far."""
    if path and is_dir(Path(path).expanduser()):
        return Path(path).expanduser()
    cached = try_to_load_from_cache(str(path), CONFIG, revision=revision) if is_hub_id(path) else None
    return Path(cached).parent if isinstance(cached, str) else None


def check_depth(path: Path | str, revision: str | None) -> None:
    """Raise ValueError for an absurd number of layers in config.json, before transformers makes a list of them."""
    with contextlib.suppress(OSError):  # no config; whoever needs one will say so
        stored, _ = PretrainedConfig.get_config_dict(str(path), revision=revision)
        for settings in (stored, stored.get("text_config") or {}):
            for name in ("num_hidden_layers", "num_layers", "n_layer"):
                if isinstance(settings.get(name), int) and settings[name] > MOST_LAYERS:
                    raise ValueError(f"{name} is {settings[name]}; allowed: up to {MOST_LAYERS}")


def check_causal_lm(config: PretrainedConfig, path: Path | str) -> None:
    """Raise ModelError unless transformers has a causal LM for the config, and the weights are not another task's."""
    other = [name for name in config.architectures or [] if OTHER_TASK.search(name)]
    if other:
        hint = " (a reward model or classifier)" if other[0].endswith(CLASSIFIER) else ""
        raise ModelError(f"model.path: {path} is a {other[0]}{hint}, not a causal language model (...ForCausalLM)")
    if not has_language_model(config):
        raise ModelError(f"model.path: {path} is of type {config.model_type}, which has no causal language model")


def num_positions(config: PretrainedConfig) -> int:
    """The longest text that a model has positions for, in tokens."""
    return context_length(config)


def model_from_config(config: PretrainedConfig, **options: Any) -> PreTrainedModel:
    """The model that a config describes, with random weights. Raises ModelError where transformers cannot make it."""
    is_automatic = not options.get("attn_implementation", attention_implementation(config))
    if caps_attention(config) and is_automatic:
        options["attn_implementation"] = "eager"
    if type(config).__module__.startswith("transformers_modules."):  # the model's own code is trusted already
        options["trust_remote_code"] = True
    try:
        model = auto_class(config).from_config(config, **options)
    except Exception as error:
        raise explain_load_error(error, config.name_or_path, "model") from error
    use_grouped_experts(model)
    if is_automatic:
        replace_eager_attention(model)
    return model


def meta_model(config: PretrainedConfig, **options: Any) -> PreTrainedModel:
    """The same without storage: it has names and shapes alone."""
    try:
        with torch.device("meta"):
            return model_from_config(config, **options)
    except ModelError as error:
        raise UnknownStructure(str(error)) from error


def has_text_only_names(config: PretrainedConfig, names: Collection[str]) -> bool:
    """Whether these parameters are those of a wrapper's text-only class. Do not call it within `sharded_loading`."""
    text = without_towers(config)
    if not names or text is config:
        return False
    own = dict(meta_model(text).named_modules()).keys() - dict(meta_model(config).named_modules()).keys()
    prefixes = tuple(f"{module}." for module in own)
    return any(name.startswith(prefixes) for name in names)


# --- weights


class DownloadBar(tqdm):
    """Shows how far a download of weights is where it takes longer than a second: by a bar in a terminal, else by a
    line now and then.

    terminal: of the user, where a rank's standard error is its log.
    """

    terminal: ClassVar[TextIO | None] = None

    def __init__(self, *args: Any, **options: Any):
        file = self.terminal or sys.stderr
        self.has_lines = not file.isatty()
        name = str(options.get("desc") or "").rpartition("/")[2]  # hub names begin with a commit
        own = {"file": file, "desc": name, "leave": False, "delay": 1, "mininterval": 10 if self.has_lines else 0.5}
        super().__init__(*args, **{**options, **own, "disable": bool(options.get("disable"))})

    def display(self, msg: str | None = None, pos: int | None = None) -> bool:
        """The hub also asks for it where all files are there already, and of bars that are switched off. msg: "" to
        clear it. Returns whether there is a bar."""
        if not hasattr(self, "start_t") or time.time() < self.start_t + self.delay:
            return False
        if self.has_lines and msg is None:
            self.fp.write(f"{self}\n")
        return not self.has_lines and bool(super().display(msg, pos))


def load_policy(
    model: ReadModelConfig,
    path: Path | str,
    dtype: torch.dtype,
    device: torch.device | None = None,
    num_tokens: int | None = None,
    is_text_only: bool = False,
) -> PreTrainedModel:
    """A causal LM with the weights of `path`, loaded in `dtype` (a later cast would round the rotary frequencies too).

    device: None = CPU; ignored when the model is loaded sharded. num_tokens: len(tokenizer), see grow_embeddings.
    is_text_only: see without_towers.
    Raises ModelError: no such path, no causal LM, weights that are pickled, incomplete, or of other shapes.
    """
    config = load_config(path, model.revision, model.trust_remote_code)
    if is_text_only:
        config = without_towers(config)
    policy, report = load_weights(config, model, path, dtype, device)
    check_complete(report["missing_keys"], path)
    if num_tokens is not None:
        grow_embeddings(policy, num_tokens)
    policy.config.use_cache = False
    return policy


def load_weights(
    config: PretrainedConfig,
    model: ReadModelConfig,
    path: Path | str,
    dtype: torch.dtype,
    device: torch.device | None,
    full_precision: list[str] | None = None,
) -> tuple[PreTrainedModel, dict[str, Any]]:
    """The model that `config` describes with the weights of `path`, and transformers' report on missing and unexpected
    names. device: as for load_policy. full_precision: modules that nf4 leaves alone (None: the output head).
    MXFP4 and FP8 checkpoints are converted to `dtype`: their kernels are code from the Hub, and have no backward."""
    _check_safetensors_only(path, model.revision)
    options: dict[str, Any] = {}
    if device is not None and device.type == "cuda" and not is_deepspeed_zero3_enabled():
        # Tensor by tensor: else each rank of a machine would hold a converted model in the host's memory.
        options["device_map"] = {"": device}
    if model.quantization == "nf4":
        options["quantization_config"] = _quantization(dtype, device, full_precision)
    if model.attn_implementation != "auto":
        options["attn_implementation"] = model.attn_implementation
    elif caps_attention(config):
        options["attn_implementation"] = "eager"
    if is_classifier(config) and any(map(BACKBONE.match, _stored(path, model.revision))):
        options["key_mapping"] = {BACKBONE.pattern: r"\1"}
    if is_dequantizable(config):
        config.quantization_config["dequantize"] = True
        options["key_mapping"] = options.get("key_mapping", {}) | SCALE_RENAMING
    try:
        if is_deepspeed_zero3_enabled():
            import_part_classes(config)
        loaded, report = auto_class(config).from_pretrained(
            str(path),
            config=config,
            revision=model.revision,
            trust_remote_code=model.trust_remote_code,
            dtype=dtype,
            use_safetensors=True,
            output_loading_info=True,
            ignore_mismatched_sizes=True,  # reported below
            tqdm_class=DownloadBar,
            use_kernels=False,  # on a GPU transformers 5.27 would fetch and run code from the hub
            **options,
        )
    except Exception as error:
        if isinstance(error, RuntimeError):  # a conversion may have failed, which transformers only logs
            check_scales(config, _stored(path, model.revision), path)
        raise explain_load_error(error, path, "model") from error
    if has_loaded_adapter(loaded):  # transformers adds it without a warning
        raise ModelError(f"{path} holds both a model and a LoRA adapter; use a directory with only one of them")
    for name, stored, expected in sorted(report["mismatched_keys"]):
        raise ModelError(
            f"{path}: {name} has the shape {tuple(stored)} in the weights, but {tuple(expected)} by config.json;"
            " the config belongs to another model or was edited"
        )
    if getattr(loaded, "hf_quantizer", None) is None:
        tensors = _stored(path, model.revision)
        is_quantized = is_dequantizable(config) or has_codes(tensors)
        was_sharded = is_deepspeed_zero3_enabled() and not is_dequantizable(config)
        if was_sharded and (is_classifier(config) or is_quantized):
            report["unexpected_keys"] = _unexpected_names(loaded, sorted(tensors, key=dot_natural_key))
        if is_quantized:
            check_scales(config, tensors, path)
            report["unexpected_keys"] = check_dequantized(loaded, report["unexpected_keys"], path)
    # Many models do not train the embedding of their pad token. It is often also the token that ends a turn, and real
    # padding has no gradient anyway.
    loaded.get_input_embeddings().padding_idx = None
    suspend_router_outputs(loaded.config)
    use_grouped_experts(loaded)
    if model.attn_implementation == "auto":
        replace_eager_attention(loaded)
    return loaded, report


def _stored(path: Path | str, revision: str | None) -> dict[str, StoredTensor]:
    folder = local_folder(path, revision)
    return {} if folder is None else stored_tensors(folder)


def _unexpected_names(model: PreTrainedModel, stored: list[str]) -> set[str]:
    """The stored tensors that have no place in the model. transformers reports none after a sharded load."""
    transforms = weight_conversions(model) or get_model_conversion_mapping(model)
    renamings = [transform for transform in transforms if isinstance(transform, WeightRenaming)]
    converters = [transform for transform in transforms if isinstance(transform, WeightConverter)]
    expected = model.state_dict()
    ignored = ignored_tensors(model) or ()
    prefix = model.base_model_prefix
    names = {rename_source_key(name, renamings, converters, prefix, expected)[0] for name in stored}
    return {name for name in names - expected.keys() if not any(re.search(pattern, name) for pattern in ignored)}


def check_complete(missing: Collection[str], path: Path | str) -> None:
    """Raise ModelError when tensors were missing from the weights."""
    if missing:
        names = sorted(missing)
        raise ModelError(
            f"{path}: the weights lack {len(names)} of the model's tensors ({', '.join(names[:3])} ...);"
            " they would be random. The checkpoint is incomplete, or of another kind of model"
        )


def grow_embeddings(model: PreTrainedModel, num_tokens: int) -> None:
    """Add rows to embeddings and head until there is one per token. Never removes rows.

    A new row is the mean of the old ones (Hewitt 2021, "Initializing new word embeddings"): the new token starts as
    likely as the average one, and the same model always grows by the same numbers.
    """
    embeddings = model.get_input_embeddings()
    old = embeddings.num_embeddings
    if num_tokens <= old:
        return
    rows_before = {name: m.num_embeddings for name, m in model.named_modules() if isinstance(m, nn.Embedding)}
    model.resize_token_embeddings(num_tokens, mean_resizing=False)
    # Some models have further embeddings of the tokens, for each layer.
    grown = [m for name, rows in rows_before.items() if (m := model.get_submodule(name)).num_embeddings != rows]
    layers = [m for m in (*grown, model.get_input_embeddings(), model.get_output_embeddings()) if m is not None]
    tensors = {id(t): t for m in layers for t in (m.weight, getattr(m, "bias", None)) if t is not None}
    for tensor in tensors.values():
        # Also after a sharded load: transformers does not shard a grown matrix, whose old rows are on rank 0 only, and
        # the engine sends it on to the others.
        assert tensor.shape[0] == num_tokens
        with torch.no_grad():
            tensor[old:] = tensor[:old].cpu().float().mean(0).to(tensor)  # summed on the CPU: the same on any device


def _check_safetensors_only(path: Path | str, revision: str | None) -> None:
    """Raise ModelError unless the weights are a model's and in safetensors files: others are pickled, and reading them
    can run code. So an index may name only such files beside it: transformers would follow it anywhere."""
    if is_dir(Path(path).expanduser()):
        with at_key("model.path"):
            check_weights(Path(path).expanduser())
    try:
        index = Path(str(cached_file(str(path), SAFE_WEIGHTS_INDEX_NAME, revision=revision)))
        stored = index.read_bytes()
    except OSError:  # a model in one file, or no model, which from_pretrained will say
        return
    try:
        files = set(json.loads(stored)["weight_map"].values())
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ModelError(f"{index} is corrupt ({error!r})") from None
    for file in files:
        if not isinstance(file, str) or Path(file).name != file or not file.endswith(".safetensors"):
            raise ModelError(f"{index} names {file!r}; allowed: safetensors files in the same directory")


def _quantization(
    dtype: torch.dtype, device: torch.device | None, full_precision: list[str] | None
) -> transformers.BitsAndBytesConfig:
    """transformers' settings for QLoRA: nf4 with double quantisation (Dettmers et al., arXiv 2305.14314)."""
    if device is None or device.type != "cuda":
        raise ModelError("model.quantization: nf4 runs on CUDA GPUs only; use model.quantization=none on this machine")
    if find_spec("bitsandbytes") is None:
        raise ModelError(f"model.quantization: nf4 needs bitsandbytes; {install_hint('qlora')}")
    return transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=dtype,
        llm_int8_skip_modules=full_precision,  # used for 4 bits too, despite its name
    )


def explain_load_error(error: Exception, path: Path | str, what: str) -> ModelError:
    """The message for a `from_pretrained` or `from_config` that failed. Any exception may come: a wrong value in
    config.json raises wherever transformers first computes with it. path: "" for a model from scratch."""
    lines = str(error).strip().splitlines() or [""]
    first = " ".join(line.strip() for line in lines[: 2 if lines[0].endswith(":") else 1])
    if not isinstance(error, OSError | ValueError | ImportError | RuntimeError):  # those are written for users
        first = f"{type(error).__name__}: {first} (a wrong value in its config.json?)"
    if "trust_remote_code" in str(error):
        return ModelError(
            f"{path}: the {what} needs its own Python code, which is not run by default; if you trust the source,"
            " set model.trust_remote_code=true"
        )
    if not path:
        return ModelError(f"model.arch: this model cannot be built: {first}")
    if is_dir(Path(path).expanduser()):
        return ModelError(f"{path}: the {what} cannot be loaded: {first}")
    if is_offline_mode():
        return ModelError(
            f"{missing_folder(path)}. If it is a Hub name, its {what} is not in the local cache; download it first"
            " (hf download), or unset HF_HUB_OFFLINE"
        )
    missing = error if isinstance(error, LocalEntryNotFoundError) else error.__cause__
    refused = missing.__cause__ if isinstance(missing, LocalEntryNotFoundError) else None
    if isinstance(refused, HfHubHTTPError):  # where transformers speaks of a lost connection
        first = f"it returned {refused.response.status_code} {refused.response.reason_phrase}"
    return ModelError(
        f"{missing_folder(path)}. If it is a Hub name, its {what} could not be downloaded: {first};"
        " check the name, the network and your access rights"
    )


# --- training mode


def turn_off_dropout(model: nn.Module) -> PretrainedConfig:
    """Make training mode deterministic: dropout of layers, attention, adapters and whole blocks, and router noise.

    For policies that are compared with a reference: the same tokens need the same log-probability in every pass.
    Evaluation mode would do that too, but gradient checkpointing works in training mode only. Returns a copy of the
    model's config as it was, to be saved with the model.
    """
    config: PretrainedConfig = plain_model(model).config
    before = copy.deepcopy(config)
    # Some architectures read their config in the forward pass (Falcon's hidden_dropout).
    for holder in (*model.modules(), config, config.get_text_config()):
        if is_dropout(holder):
            holder.p = 0.0
        for name, value in list(vars(holder).items()):
            if isinstance(value, float) and RANDOM.search(name):
                setattr(holder, name, 0.0)
    return before


# --- new models


def make_config(arch: ArchConfig, tokenizer: PreTrainedTokenizerBase, max_length: int) -> PretrainedConfig:
    """The transformers config of a new model. max_length: longest training sequence (data.max_length).

    qwen3 stands for the Qwen family: transformers gives any qwen2 directory Qwen2's own pre-tokenizer, whatever
    tokenizer.json says, so a tokenizer trained for it would load as another one.
    """
    common = {
        "vocab_size": len(tokenizer),
        "hidden_size": arch.hidden_size,
        "num_hidden_layers": arch.num_layers,
        "num_attention_heads": arch.num_heads,
        "max_position_embeddings": arch.max_positions or max(1024, max_length),
        # As padding, the embedding of the eos token would start as zeros and stay so.
        "pad_token_id": None if tokenizer.pad_token == tokenizer.eos_token else tokenizer.pad_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "bos_token_id": tokenizer.bos_token_id,
        "tie_word_embeddings": arch.tie_embeddings,
    }
    if arch.type == "gpt2":
        common |= dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), arch.dropout)
        return transformers.GPT2Config(**common, n_inner=arch.intermediate_size)
    common["attention_dropout"] = arch.dropout
    if arch.type == "gpt_neox":
        width = arch.intermediate_size or 4 * arch.hidden_size
        return transformers.GPTNeoXConfig(**common, intermediate_size=width, hidden_dropout=arch.dropout)
    return {"llama": transformers.LlamaConfig, "qwen3": transformers.Qwen3Config}[arch.type](
        **common,
        num_key_value_heads=arch.num_kv_heads or arch.num_heads,
        head_dim=arch.hidden_size // arch.num_heads,
        # 8/3 of the width, up to a multiple of 32: a gated MLP of three matrices then costs what 4x of two does
        # (Shazeer, arXiv 2002.05202).
        intermediate_size=arch.intermediate_size or -(-8 * arch.hidden_size // 3 // 32) * 32,
    )


def new_model(
    config: PretrainedConfig, dtype: torch.dtype, seed: int, attn_implementation: str | None = None
) -> PreTrainedModel:
    """A causal LM, or the sequence classifier that the config names, with random weights that depend on config, dtype
    and seed only. Leaves the RNG as it was."""
    with torch.random.fork_rng(devices=[]):
        # Not torch.manual_seed: that seeds the GPUs too, and every rank would go on with the same dropout.
        torch.default_generator.manual_seed(seed)
        return model_from_config(config, dtype=dtype, attn_implementation=attn_implementation)
