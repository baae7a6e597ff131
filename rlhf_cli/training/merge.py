"""Merge an adapter into its base, a policy or a reward model.

PEFT merges layer by layer, in memory that does not grow with the model: loaded weights stay mapped from their files,
and merged or converted ones go to files on the disk as they come.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from huggingface_hub import try_to_load_from_cache
from peft import PeftModel
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

from rlhf_cli.common.files import check_space, digest_tree
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import entries, is_dir
from rlhf_cli.data.render.saved_template import saved_template
from rlhf_cli.data.render.templates import Template, resolve_template
from rlhf_cli.data.trained_format import TRAINED_ON
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.classes import auto_class, is_classifier
from rlhf_cli.models.heads.foreign_head import adapter_head_settings, head_tensors, model_head, set_head_settings
from rlhf_cli.models.heads.pooled_head import is_pooled, pooled_features
from rlhf_cli.models.heads.reward_head import label_names, load_reward_model, read_reward_config
from rlhf_cli.models.heads.score_token import find_score_token, store_score_token, trained_on
from rlhf_cli.models.layout.sequence_shard import Columns
from rlhf_cli.models.load import DTYPES, load_policy, read_config
from rlhf_cli.models.lora import adapted_names, load_adapter
from rlhf_cli.models.lora.merge import adapted_layers, merge_adapter
from rlhf_cli.models.lora.rounding import KEPT_FRACTION, KeptChange
from rlhf_cli.models.lora.stored import PREFIX, adapter_settings, adapter_shapes, is_adapter_tensor, without_duplicates
from rlhf_cli.models.quantized import is_dequantizable
from rlhf_cli.models.save import save_model
from rlhf_cli.models.save.mapped import conversions_on_disk, on_disk
from rlhf_cli.models.token_rows import layers_with_rows
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.options.schema import MergeConfig, ReadModelConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.metrics import private_memory_gb
from rlhf_cli.reward.model.unrecorded_format import with_trained_format
from rlhf_cli.store.artifacts import Artifact, at_key, check_base, find, find_adapter, find_model, missing_folder
from rlhf_cli.store.layout import CONFIG
from rlhf_cli.store.locate import run_of
from rlhf_cli.store.stored_heads import VALUE_HEAD_FILE, find_head

# Largest difference of a logit, relative to the largest logit. Merging adds in another order, which moves the last of
# fp32's 24 bits; a weight rounded to bf16's 8 bits moves logits by about a percent. Ten times that is a mistake.
ROUNDING = {torch.float32: 1e-3, torch.float64: 1e-3, torch.bfloat16: 0.1, torch.float16: 0.1}
# Of the change to the weights. The kept effect on the outputs differs by a few percent, and must exceed 90%.
AUTO_KEPT_FRACTION = 0.95
LARGEST_FP16_STATE = torch.finfo(torch.float16).max / 2  # other inputs than the random one need some range too
MOST_SHIFT = 0.25  # of a reward model's score without a warning, in standard deviations
# Another vocabulary shares few numbers with the adapter's; one and the same has at most its reserved tokens renamed.
LARGEST_SHARE_OF_OTHER_TOKENS = 0.05


class MergeResult(NamedTuple):
    """Metrics of a merge and of its verification.

    Attributes:
        dtype: That of the merged model.
        is_finer: `auto` has chosen it instead of the base's.
    """

    metrics: dict[str, float]
    verification: dict[str, Any]
    dtype: torch.dtype
    is_reward_model: bool
    is_finer: bool


def write_merged_model(inputs: MergeInputs, settings: MergeConfig, run_dir: Path, display: Display) -> MergeResult:
    """Merge into RUN_DIR/model.

    Raises:
        ModelError: The adapter does not fit the base.
        RunFailed: The merged model computes other outputs than base and adapter.
    """
    with conversions_on_disk(run_dir):
        model = load_base_with_adapter(inputs, settings)
    display.detail(f"{settings.adapter} into {inputs.base_name}: {describe(model, settings)}")
    check_space(run_dir, 2 * num_bytes(model, settings), "the merged model and a temporary copy")
    dtype = plain_model(model).dtype
    precision = max(dtype, DTYPES.get(settings.output_dtype, dtype), key=lambda dtype: ROUNDING[dtype])
    ids = random_ids(inputs.tokenizer)
    expected = None if settings.verify == "never" else logits(model, ids)
    if expected is not None and not expected.isfinite().all():
        raise ModelError(
            f"merge.adapter: {settings.adapter} on {inputs.base_name} computes {expected.sum().item()}: one of the two"
            " has weights that are not finite, as after a diverged run; use an earlier one"
        )
    num_changed = count_changed_tensors(model, inputs.adapter)
    kept = KeptChange()
    merged, metrics = merge_layers(model, settings, run_dir, display, kept)
    if kept.is_idle and "stage" not in inputs.manifest:  # a run has judged its own result, which may be its start
        raise ModelError(
            f"the adapter {settings.adapter} has no effect: merging it changes no weight of its base. Check that"
            " lora_alpha in its adapter_config.json is not 0, and that it was saved after training"
        )
    is_finer = settings.output_dtype == "auto" and not keeps_adapter(metrics)
    if is_finer:
        del model, merged  # and with them their files
        merged, metrics = merge_more_finely(inputs, settings, dtype, run_dir, display)
    metrics["tensors_merged"] = float(num_changed)

    verification: dict[str, Any] = {"skipped": "merge.verify=never"} if expected is None else {}

    def verify(directory: Path) -> None:
        """Load the files as a user will, before they get their final name."""
        if not is_reward_model:
            copy_value_head(inputs.adapter, directory, settings)
        if expected is None:
            return
        began = time.monotonic()
        trusts = settings.trust_remote_code
        loader = auto_class(read_config(directory, trust_remote_code=trusts))
        loaded = loader.from_pretrained(str(directory), dtype="auto", trust_remote_code=trusts, use_kernels=False)
        wanted = expected
        found = logits(loaded, ids)
        if precision != torch.float32 and found.isfinite().all() and not is_within_rounding(wanted, found, precision):
            # Rounded activations alone can exceed the limit. fp32 decides, but takes more time and disk space.
            wanted = logits(in_fp32(load_base_with_adapter(inputs, settings), run_dir), ids)
            found = logits(in_fp32(loaded, run_dir), ids)
            verification["activations"] = "fp32"
        differences = compare(wanted, found, precision)
        metrics.update(differences)
        warn_of_moved_scores(differences["max_abs_difference"], inputs.manifest.get("reward") or {})
        verification.update(differences, inputs=len(ids), seconds=round(time.monotonic() - began, 3))

    is_reward_model = is_classifier(merged.config)
    template = find_template(inputs)
    keep_input_format(inputs, merged.config, template)
    with conversions_on_disk(run_dir):
        save_model(
            merged.config,
            merged.state_dict(),
            run_dir / "model",
            inputs.tokenizer,
            generation_config=None if is_reward_model else merged.generation_config,
            stop=None if template is None else template.stop,
            max_shard_size=settings.max_shard_size,
            reward=inputs.manifest.get("reward"),
            check=verify,
            processor=Processor(find(str(inputs.adapter)), None, ReadModelConfig()),
        )
    metrics["shards"] = float(sum(path.name != VALUE_HEAD_FILE for path in entries(run_dir / "model", "*.safetensors")))
    return MergeResult(metrics, verification, merged.dtype, is_reward_model, is_finer)


def warn_of_moved_scores(difference: float, reward: Mapping[str, Any]) -> None:
    """A fitted head reads features that hardly vary, so rounding the weights can shift all scores by much."""
    std = reward.get("std")
    if std and difference > MOST_SHIFT * std:
        notify(
            "rounded_adapter",
            f"rounding has moved a score by {difference / std:.2f} standard deviations. Such a shift is mostly the same"
            " for all responses, but reward.normalize will be off by it. To avoid it, use the adapter as the source",
        )


def copy_value_head(adapter: Path, directory: Path, settings: MergeConfig) -> None:
    """Keep an adapter's value head beside the merged causal LM: nothing tells if it is a policy or a reward model."""
    head = find_head(adapter, is_adapter=True)
    if head is None or (head.is_pickled and not settings.allow_pickle):  # only an export, which needs no head
        return
    tensors = head_tensors(head, settings.allow_pickle)
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, directory / VALUE_HEAD_FILE)


# --- what is merged


class MergeInputs(NamedTuple):
    """What is merged. adapter: its directory; manifest: of its run, or {}; base_name: the base as the user or the
    adapter names it; base: its directory or hub id; base_digest: of a local one; tokenizer, template: of the result."""

    adapter: Path
    manifest: Mapping[str, Any]
    base_name: str
    base: str
    revision: str | None
    base_digest: str | None
    tokenizer: PreTrainedTokenizerBase
    template: str | None
    template_options: Mapping[str, Any] | None = None


def find_inputs(config: MergeConfig, download: bool = True) -> MergeInputs:
    """Locate the adapter and its base, and choose the tokenizer and the template of the result.

    Args:
        download: Whether a base on the Hub may be fetched.

    Raises:
        ModelError: The base is missing, has changed since the adapter was trained, or has another vocabulary;
            or the adapter repeats layers.
    """
    with at_key("merge.adapter"):
        adapter = find_adapter(str(config.adapter), config.allow_pickle)
    settings = adapter_settings(Path(adapter.path))
    layers = [layer for start, end in getattr(settings, "layer_replication", None) or () for layer in range(start, end)]
    if len(set(layers)) < len(layers):
        raise ModelError(
            f"{config.adapter} repeats layers of its base (layer_replication in its adapter_config.json), so it cannot"
            " be merged or exported; use it as an adapter"
        )
    trained_revision = settings.revision
    trained_base = _trained_base_name(adapter)
    base_name = config.base or trained_base
    with at_key("merge.base"):
        base = find_model(base_name, "policy", "reward", weights=False)
        check_base(adapter, base.path, is_named=bool(config.base))
    revision = config.base_revision or (None if config.base else trained_revision)
    if not download and not _is_on_disk(base, revision):
        raise ModelError(
            f"merge.base: {missing_folder(base_name)}. If it is a Hub name, it is not in the local cache, and a dry"
            " run downloads nothing; add --download, or run the merge without --dry-run"
        )
    digest = digest_tree(Path(base.path)) if base.is_local else None

    tokenizer = _load_result_tokenizer(adapter, base, revision, config)
    manifest = (with_trained_format(adapter, tokenizer) if adapter.kind == "reward" else adapter).manifest
    has_same_digest = bool(digest and manifest.get("base_digest"))  # check_base has compared them
    has_same_name = base_name in (trained_base, adapter.base) and revision == trained_revision
    if not (has_same_digest or has_same_name):
        manifest = _without_verdict(manifest)
    template_source = manifest if manifest.get("template") else base.manifest
    return MergeInputs(
        adapter=Path(adapter.path),
        manifest=manifest,
        base_name=base_name,
        base=base.path,
        revision=revision,
        base_digest=digest,
        tokenizer=tokenizer,
        template=template_source.get("template"),
        template_options=template_source.get("template_options"),
    )


def _trained_base_name(adapter: Artifact) -> str:
    """Name the model that an adapter was trained on, by its run if it belongs to one."""
    name = str(adapter.base)
    if name and is_dir(Path(name)):
        return str(run_of(Path(name)) or name)
    return name


def _is_on_disk(model: Artifact, revision: str | None) -> bool:
    return model.is_local or isinstance(try_to_load_from_cache(model.path, CONFIG, revision=revision), str)


def _without_verdict(manifest: Mapping[str, Any]) -> Mapping[str, Any]:
    """Drop a reward model's verdict, which holds only for the base on which its accuracy was measured."""
    reward = manifest.get("reward")
    if not isinstance(reward, Mapping):
        return manifest
    return {**manifest, "reward": {key: value for key, value in reward.items() if key != "verdict"}}


def _load_result_tokenizer(
    adapter: Artifact, base: Artifact, revision: str | None, config: MergeConfig
) -> PreTrainedTokenizerBase:
    """Load the adapter's tokenizer, or the base's if the adapter has none."""
    if not _has_tokenizer(adapter):
        return load_tokenizer(base.path, revision, config.trust_remote_code)
    tokenizer = load_tokenizer(Path(adapter.path), None, config.trust_remote_code)
    is_base_unverified = bool(config.base) and not adapter.manifest.get("base_digest")
    if is_base_unverified and _has_tokenizer(base):
        check_vocabulary(tokenizer, base.path, config)
    return tokenizer


def _has_tokenizer(model: Artifact) -> bool:
    return any(entries(Path(model.path), "tokenizer*"))


def check_vocabulary(tokenizer: PreTrainedTokenizerBase, base: str, config: MergeConfig) -> None:
    """Raise ModelError when a base that only the user vouches for has other tokens than the adapter."""
    theirs = load_tokenizer(base, config.base_revision, config.trust_remote_code).get_vocab()
    ours = tokenizer.get_vocab()
    other = sum(ours.get(token) != number for token, number in theirs.items())
    if other > LARGEST_SHARE_OF_OTHER_TOKENS * len(theirs):
        raise ModelError(
            f"merge.base: {config.base} has a different vocabulary from the adapter: {other} of its {len(theirs)}"
            f" tokens are missing or have other ids in {config.adapter}; use the model that the adapter was trained on"
        )


def load_base_with_adapter(inputs: MergeInputs, config: MergeConfig) -> PeftModel:
    """Base and adapter as in training: the same task, a row for every token. Raises ModelError when they do not fit."""
    architecture = read_config(inputs.base, inputs.revision, config.trust_remote_code)
    head = find_head(inputs.adapter, is_adapter=True)
    if getattr(architecture, "quantization_config", None) and not is_dequantizable(architecture):
        raise ModelError(
            f"merge.base: {inputs.base_name} is quantized (quantization_config in its config.json); set merge.base to"
            " the unquantized model that it was made from"
        )
    if is_dequantizable(architecture) and config.output_dtype == "auto":
        raise ModelError(
            f"merge.output_dtype: auto would be the {architecture.quantization_config['quant_method']} of"
            f" {inputs.base_name}, which cannot be written; set merge.output_dtype=bf16 for a larger, unquantized model"
        )
    settings = ReadModelConfig(revision=inputs.revision, trust_remote_code=config.trust_remote_code)
    dtype, num_tokens = architecture.dtype or torch.float32, len(inputs.tokenizer)
    shapes = adapter_shapes(inputs.adapter)
    task = adapter_settings(inputs.adapter).task_type
    base_head = model_head(inputs.base, inputs.revision)
    is_reward_base = is_classifier(architecture) or (base_head is not None and not base_head.is_policy)
    if task == "SEQ_CLS" or (task is None and is_reward_base) or (head is not None and not head.is_policy):
        architecture = read_reward_config(inputs.base, inputs.revision, config.trust_remote_code)
        labels = None if head else find_labels(inputs, architecture, shapes)
        model = load_reward_model(settings, inputs.base, dtype, labels, seed=0, num_tokens=num_tokens)
        set_head_settings(model.config, adapter_head_settings(inputs.adapter, architecture))
    else:
        model = load_policy(settings, inputs.base, dtype, num_tokens=num_tokens)
    return load_adapter(model, inputs.adapter, full_precision=True)


def find_labels(inputs: MergeInputs, base: PretrainedConfig, shapes: dict[str, tuple[int, ...]]) -> list[str] | None:
    """Names of a classifier's labels; None for one score."""
    of_run = (inputs.manifest.get("reward") or {}).get("labels")
    of_base = label_names(base) if is_classifier(base) else None
    heads = [shape[0] for name, shape in shapes.items() if name.endswith(".score.weight")]
    count = heads[0] if heads else base.num_labels
    return of_run or of_base or (None if count == 1 else [f"LABEL_{i}" for i in range(count)])


def count_changed_tensors(model: PeftModel, adapter: Path) -> int:
    """Number of the base's tensors that the adapter changes or replaces."""
    settings = model.peft_config["default"]
    stored = without_duplicates(plain_model(model), adapter_shapes(adapter))
    replaced = [name.removeprefix(PREFIX) for name in stored if not is_adapter_tensor(name, settings)]
    names = {name.replace(".base_layer.", ".").removesuffix(".weight") for name in (*adapted_names(model), *replaced)}
    return len(names)


def find_template(inputs: MergeInputs) -> Template | None:
    """The template that the adapter was trained with. None if it does not work, which does not prevent a merge."""
    trained = {"template": inputs.template, "template_options": inputs.template_options}
    try:
        return resolve_template("auto", trained, inputs.tokenizer)
    except ModelError:
        return None


def keep_input_format(inputs: MergeInputs, config: PretrainedConfig, template: Template | None) -> None:
    """Give the merged model's config and tokenizer the adapter's template and, for a reward model, its scored token."""
    tokenizer = inputs.tokenizer
    token = None
    if is_classifier(config):
        adapter = Artifact(str(inputs.adapter), str(inputs.adapter), inputs.manifest, is_adapter=True)
        token = find_score_token(adapter, config, tokenizer)
        store_score_token(config, token)
        if format := trained_on(adapter):
            setattr(config, TRAINED_ON, format)
    if inputs.manifest and template is not None:  # the adapter's own may lack BOS or the scored token
        tokenizer.chat_template = saved_template(template, tokenizer, token)


def describe(model: PeftModel, config: MergeConfig) -> str:
    """What the merged model will be."""
    plain = plain_model(model)
    rows = plain.get_input_embeddings().weight.shape[0]
    dtype = str(DTYPES.get(config.output_dtype, plain.dtype)).removeprefix("torch.")
    size = num_bytes(model, config) / 1e9
    return f"{type(plain).__name__}, {len(adapted_layers(model))} layers change, {rows} tokens, {dtype}, {size:.2f} GB"


def num_bytes(model: PeftModel, config: MergeConfig) -> int:
    weights = [p for name, p in model.named_parameters() if ".lora_" not in name]
    return sum(p.numel() * DTYPES.get(config.output_dtype, p.dtype).itemsize for p in weights)


# --- merging


def merge_layers(
    model: PeftModel, config: MergeConfig, scratch: Path, display: Display, kept: KeptChange
) -> tuple[PreTrainedModel, dict[str, float]]:
    """The plain model and metrics. scratch: a directory on a disk that has space for the model."""
    num_layers = len(adapted_layers(model)) + len({layer.token_rows for layer in layers_with_rows(model).values()})
    memory = [private_memory_gb()]  # before, and after each layer

    def store(weight: Tensor, dtype: torch.dtype) -> Tensor:
        display.step(len(memory), {})
        memory.append(private_memory_gb())
        return on_disk(weight, DTYPES.get(config.output_dtype, dtype), scratch)

    display.start(0, num_layers, "layer")
    merged = merge_adapter(model, store, kept)
    display.stop()
    for parameter in merged.parameters():
        dtype = DTYPES.get(config.output_dtype, parameter.dtype)
        if dtype != parameter.dtype:
            parameter.data = on_disk(parameter.data, dtype, scratch)
    metrics = {"layers_merged": float(num_layers), "perf/peak_memory_gb": max(memory)}
    metrics[KEPT_FRACTION] = 1.0 if kept.fraction is None else kept.fraction  # a copied head is kept whole
    return merged, metrics


def keeps_adapter(metrics: Mapping[str, float]) -> bool:
    return metrics.get(KEPT_FRACTION, 1.0) >= AUTO_KEPT_FRACTION


def merge_more_finely(
    inputs: MergeInputs, config: MergeConfig, base_dtype: torch.dtype, scratch: Path, display: Display
) -> tuple[PreTrainedModel, dict[str, float]]:
    """Merge again, since the base's precision loses the adapter: in fp16 if that is enough, and otherwise in fp32."""

    def merge_in(name: Literal["fp16", "fp32"]) -> tuple[PreTrainedModel, dict[str, float]]:
        display.detail(f"merging again in {name}")
        settings = replace(config, output_dtype=name)
        with conversions_on_disk(scratch):
            model = load_base_with_adapter(inputs, settings)
        check_space(scratch, 2 * num_bytes(model, settings), f"the merged model in {name} and a temporary copy")
        return merge_layers(model, settings, scratch, display, KeptChange())

    if base_dtype == torch.bfloat16:
        merged, metrics = merge_in("fp16")
        if keeps_adapter(metrics) and fits_fp16(merged, random_ids(inputs.tokenizer)):
            return merged, metrics
        del merged
    return merge_in("fp32")


@torch.no_grad()
def fits_fp16(model: PreTrainedModel, ids: Tensor) -> bool:
    """Whether a model's hidden states stay well below the limit of fp16, which those of Gemma 3 exceed."""
    states = model.eval().base_model(input_ids=ids, use_cache=False, output_hidden_states=True).hidden_states
    return all(state.abs().max() < LARGEST_FP16_STATE for state in states)


def in_fp32(model: nn.Module, scratch: Path) -> nn.Module:
    """Convert a model for a check. The new weights are mapped from files in `scratch`."""
    tensors = [t for t in (*model.parameters(), *model.buffers()) if t.is_floating_point() and t.dtype != torch.float32]
    check_space(scratch, 4 * sum(tensor.numel() for tensor in tensors), "the source model in fp32, for the check")
    for tensor in tensors:
        tensor.data = on_disk(tensor.data, torch.float32, scratch)
    return model.eval()


# --- the result


def random_ids(tokenizer: PreTrainedTokenizerBase) -> Tensor:
    """(1, 16): random tokens, with the newest ones after the first."""
    ids = torch.randint(len(tokenizer), (1, 16), generator=torch.Generator().manual_seed(0))
    ids[0, 1:5] = torch.arange(len(tokenizer) - 4, len(tokenizer))
    return ids


@torch.no_grad()
def logits(model: nn.Module, ids: Tensor) -> Tensor:
    """(positions, V), or the scores (1, C) that a classifier reads at the last token, in fp32."""
    plain = plain_model(model.eval())
    if is_pooled(plain.config):
        spans = torch.arange(ids.shape[1])[None] > 0
        output, features = pooled_features(plain, Columns({"input_ids": ids}), spans, torch.tensor([0]))
        return plain.score(features.to(output.last_hidden_state.dtype)).float()
    if is_classifier(plain.config):
        return plain.score(plain.base_model(input_ids=ids, use_cache=False).last_hidden_state[:, -1]).float()
    # Trained models have huge activations at the first position, where bf16 alone moves logits by a sixth (SmolLM2).
    return plain(input_ids=ids, use_cache=False).logits[0, 1:].float()


def is_within_rounding(expected: Tensor, found: Tensor, precision: torch.dtype) -> bool:
    """False also for NaN."""
    return bool((expected - found).abs().max() <= ROUNDING[precision] * expected.abs().max())


def compare(expected: Tensor, found: Tensor, precision: torch.dtype) -> dict[str, float]:
    """How far the merged model's logits are from those of base + adapter. Raises RunFailed where rounding to
    `precision`, the coarser one of the two models, does not explain it."""
    difference, largest = float((expected - found).abs().max()), float(expected.abs().max())
    if not is_within_rounding(expected, found, precision):
        raise RunFailed(
            f"the merged model differs from base + adapter by {difference:.3g}, where the largest logit is"
            f" {largest:.3g}: rounding does not explain that, so it was discarded. Merge with PEFT (merge_and_unload),"
            " and please report the model's type"
        )
    return {"max_abs_difference": difference, "max_logit": largest}


def parent_entry(role: str, path: Path, digest: str | None) -> dict[str, str | None]:
    """The manifest's entry for what the model is made of: a run, a directory, or a hub id."""
    run_dir = run_of(path) if is_dir(path) else None
    if run_dir:
        return {"role": role, "run_dir": str(run_dir.resolve()), "digest": digest}
    return {"role": role, "path": str(path.resolve() if is_dir(path) else path), "digest": digest}
