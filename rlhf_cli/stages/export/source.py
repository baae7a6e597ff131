"""The policy that is exported: its tokenizer, template and prompts as in training, and its weights."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from transformers import PretrainedConfig

from rlhf_cli.common.files import check_space
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.render.renderer import Renderer, renderer_for
from rlhf_cli.data.render.templates import Template, resolve_template
from rlhf_cli.data.render.tokenize import Encoder, encode_prompt, make_encoder, response_end
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.models.classes import is_classifier
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.models.load import load_config, load_policy
from rlhf_cli.models.lora.rounding import KEPT_FRACTION
from rlhf_cli.models.quantized import is_dequantizable
from rlhf_cli.models.save import base
from rlhf_cli.models.save.code import code_files
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.models.vision.template import resolve_model_template
from rlhf_cli.options.schema import ExportConfig, MergeConfig, ReadModelConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.stages.export.probes import CONVERSATIONS
from rlhf_cli.store import file_names
from rlhf_cli.store.artifacts import Artifact, at_key, find_readable
from rlhf_cli.store.hub_models import SMALL_FILES, WEIGHTS, HubModel, fetch_model
from rlhf_cli.store.layout import CONFIG
from rlhf_cli.training.merge import MergeInputs, find_inputs, in_fp32, load_base_with_adapter, write_merged_model

# What a model consists of. Anything else in its directory, such as optimizer states, must not be published with it.
MODEL_FILES = (WEIGHTS, *SMALL_FILES)


class Source(NamedTuple):
    """A policy.

    Attributes:
        config: Of the model, or of an adapter's base.
        merge: How an adapter is merged, and `inputs` with what. Both are None for a full model.
    """

    settings: ReadModelConfig
    found: Artifact
    config: PretrainedConfig
    encoder: Encoder
    template: Template
    merge: MergeConfig | None
    inputs: MergeInputs | None

    @property
    def tokenizer(self) -> Any:
        return self.encoder.tokenizer

    @property
    def renderer(self) -> Renderer:
        return renderer_for(self.template, self.tokenizer.special_tokens_map)

    @property
    def has_vision(self) -> bool:
        return getattr(self.config, "vision_config", None) is not None

    def prompts(self) -> dict[str, list[int]]:
        """The prompt tokens that training gives each probe conversation, unless the template rejects it."""
        found = {}
        for name, conversation in CONVERSATIONS.items():
            with suppress(DataError):
                found[name] = encode_prompt(self.encoder, self.template, conversation[:-1]).tolist()
        return found

    def served_prompts(self) -> dict[str, list[int]]:
        """The same prompts, each tokenized as one text, as any server does.

        Training never lets a token span the end of an earlier response. That matters where no mark follows it (`hh`).
        """
        bos = [self.encoder.bos_id] if self.adds_bos else []
        found = {}
        for name in self.prompts():
            ids = self.tokenizer(self.renderer.prompt(CONVERSATIONS[name][:-1]), add_special_tokens=False).input_ids
            found[name] = ids if ids[:1] == bos else bos + ids
        return found

    @property
    def adds_bos(self) -> bool:
        """Whether prompts start with a BOS token that the tokenizer would also add by itself."""
        return next(iter(self.prompts().values()))[0] == self.encoder.bos_id

    @property
    def stop_id(self) -> int:
        """The token with which the policy was trained to end a response."""
        ends = (self.tokenizer.eos_token, *self.template.stop)
        closing = response_end(self.encoder, self.template, "sft").tolist()
        stops = [token for token in closing if self.tokenizer.convert_ids_to_tokens(token) in ends]
        return stops[0] if stops else self.encoder.eos_id


def open_source(config: ExportConfig, download: bool = True) -> Source:
    """Read everything but the weights. Raises ModelError for anything that is not a usable policy."""
    model = config.model
    settings = ReadModelConfig(path=model.path, revision=model.revision, trust_remote_code=model.trust_remote_code)
    with at_key("model.path"):
        found = find_readable(str(model.path), "policy", weights=False)
        merge = None
        inputs = None
        if found.is_adapter:
            merge = MergeConfig(adapter=model.path, trust_remote_code=model.trust_remote_code)
            inputs = _merge_inputs(merge, download)
            architecture = load_config(inputs.base, inputs.revision, model.trust_remote_code)
            tokenizer = inputs.tokenizer
            trained: Any = {"template": inputs.template, "template_options": inputs.template_options}
            if config.export.format == "gguf" and config.export.quantization in ("f32", "f16"):
                merge.output_dtype = "fp32"  # a bf16 base would round away more of the adapter than the file does
            elif is_dequantizable(architecture) or config.export.quantization == "bf16":
                merge.output_dtype = "bf16"
        else:
            architecture = load_config(found.path, model.revision, model.trust_remote_code)
            tokenizer = tokenizer_of(found, model.revision, model.trust_remote_code)
            trained = found.manifest
        if is_classifier(architecture):
            raise ModelError(f"{model.path} is a reward model or a classifier; `rlhf export` takes a policy")
        template = _choose_template(config, trained, tokenizer, Processor(found, model.revision, settings))
        source = Source(settings, found, architecture, make_encoder(tokenizer), template, merge, inputs)
        if not source.prompts():
            raise ModelError(f"the chat template of {model.path} rejects every plain conversation")
        if config.export.projector == "always" and not source.has_vision:
            raise ModelError(f"{model.path} has no vision tower; remove export.projector=always")
    return source


def _choose_template(config: ExportConfig, trained: Any, tokenizer: Any, processor: Processor) -> Template:
    """The template of training. Without one, the processor's if a projector needs it or the tokenizer has none."""
    own = tokenizer.chat_template
    wants_projector = config.export.format == "gguf" and config.export.projector != "never"
    if not trained.get("template") and (wants_projector or not own):
        try:
            return resolve_model_template("auto", trained, tokenizer, processor, expects_images=True)
        except ModelError:  # a broken processor does not prevent the export of the language model
            tokenizer.chat_template = own
    return resolve_template("auto", trained, tokenizer)


def _merge_inputs(merge: MergeConfig, download: bool) -> MergeInputs:
    try:
        return find_inputs(merge, download)
    except ModelError as error:
        advice = "For the `merge` options, run `rlhf merge-lora` first and export its result"
        raise ModelError(f"the adapter cannot be merged: {error}. {advice}") from error


def write_full_model(source: Source, work: Path, display: Display, link_weights: bool) -> tuple[Path, dict[str, float]]:
    """Put the files of the full model into WORK/model, and return that directory and the metrics of a merge.

    Args:
        link_weights: Link to existing weights instead of copying them.
    """
    target = work / "model"
    if source.inputs is not None and source.merge is not None:
        metrics = write_merged_model(source.inputs, source.merge, work, display).metrics
        return target, {name: metrics[name] for name in (KEPT_FRACTION, "tensors_merged") if name in metrics}
    trusts = source.settings.trust_remote_code
    wanted = [*MODEL_FILES, *(Path(name).name for name in source.tokenizer.vocab_files_names.values())]
    folder = Path(source.found.path)
    if not source.found.is_local:
        folder = fetch_model(HubModel(source.found.path, commit_hash(source.config) or source.settings.revision))
    if trusts:
        wanted += code_files(
            folder, [folder / name for name in (CONFIG, file_names.TOKENIZER_CONFIG, *file_names.PROCESSOR_FILES)]
        )
    files = set(base.find_files(folder, wanted)) | _indexed_weights(folder)
    weights = {path for path in files if path.suffix == ".safetensors"}
    if not weights:
        raise ModelError(f"model.path: {source.found.named} has no weights in safetensors format")
    if not link_weights:
        check_space(work, sum(path.stat().st_size for path in files), "a copy of the model")
    for path in files:
        copy = target / path.relative_to(folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if link_weights and path in weights:
            copy.symlink_to(path.resolve())
        else:
            shutil.copyfile(path, copy)
    return target, {}


def _indexed_weights(folder: Path) -> set[Path]:
    """The shards that the index names, whatever they are called."""
    index = folder / "model.safetensors.index.json"
    names = json.loads(index.read_bytes())["weight_map"].values() if is_file(index) else ()
    return {folder / Path(name).name for name in names}


def load_reference(source: Source, scratch: Path) -> nn.Module:
    """The source model in fp32, with its adapter unmerged. Converted weights are mapped from files in `scratch`."""
    if source.inputs is not None and source.merge is not None:
        model: nn.Module = load_base_with_adapter(source.inputs, source.merge)
    else:
        dtype = source.config.dtype or torch.float32
        model = load_policy(source.settings, source.found.path, dtype)
    return in_fp32(model, scratch)
