"""Write the result that a stage will have, without its weights, for the dry runs of later stages."""

from __future__ import annotations

import json
import math
import shutil
import struct
import warnings
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from functools import singledispatch
from io import StringIO
from pathlib import Path
from typing import Any, Literal, get_args

import torch
from peft import get_peft_model_state_dict
from transformers import PretrainedConfig

from rlhf_cli.common.files import write_json
from rlhf_cli.data.trained_format import TRAINED_ON
from rlhf_cli.models.architecture import grow_vocab_size
from rlhf_cli.models.heads.foreign_head import HEAD_CONFIG, adapter_head_settings, set_head_settings
from rlhf_cli.models.heads.pooled_head import POOLED
from rlhf_cli.models.heads.reward_head import load_reward_config, reward_config, stores_pooled_head
from rlhf_cli.models.heads.score_token import store_score_token
from rlhf_cli.models.load import load_config, meta_model
from rlhf_cli.models.lora import add_lora, needs_embedding_copies
from rlhf_cli.models.lora.stored import WEIGHTS, adapter_shapes
from rlhf_cli.models.save.model import save_without_weights
from rlhf_cli.models.save.tokenizer import save_tokenizer
from rlhf_cli.models.tokenizer import tokenizer_of
from rlhf_cli.options.schema import (
    MergeLoraConfig,
    RewardSourceConfig,
    RlConfig,
    StageConfig,
    SupervisedConfig,
    known_keys,
)
from rlhf_cli.store.artifacts import find, find_adapter
from rlhf_cli.store.layout import ADAPTER, MANIFEST
from rlhf_cli.store.upgrade import MANIFEST_VERSION
from rlhf_cli.training.run.automatic import start_dry_run
from rlhf_cli.training.run.data.inputs import load_policy_bundle, load_tokenizer_bundle, prepare_rows
from rlhf_cli.training.run.model.build import model_config, model_start
from rlhf_cli.training.run.model.start import Start, find_start, policy_config
from rlhf_cli.training.run.model.writer import MODEL, ModelWriter

# Only training gives the statistics of a reward model's scores, and a plan needs only to know that there are some.
MOMENTS = {"mean": 0.0, "std": 1.0}


def write_stand_in(config: StageConfig, run_dir: Path) -> None:
    """Write a finished run with the config, tokenizer and template of the stage's result, if that is a model."""
    with redirect_stdout(StringIO()):  # the stage's dry run has printed the same lines
        entries = _write_model(config, run_dir / MODEL)
    if entries:
        header = {"schema_version": MANIFEST_VERSION, "stage": config.stage, "status": "complete"}
        write_json(run_dir / MANIFEST, header | entries)


@singledispatch
def _write_model(config: StageConfig, folder: Path) -> dict[str, Any]:
    """Write the model's files, and return its entries of the manifest; none for a stage without a model."""
    return {}


@_write_model.register
def _write_supervised(config: SupervisedConfig, folder: Path) -> dict[str, Any]:
    config, _ = start_dry_run(config)
    folder.mkdir(parents=True)
    bundle = load_tokenizer_bundle(config, folder.parent, None)
    data = prepare_rows(config.data, bundle, lambda line: None)  # its dry run has described them
    bundle = bundle.as_applied(config, data)
    labels = data.labels if config.HAS_SCORE_HEAD else ()
    architecture = model_config(config, bundle, labels or None)
    if config.has_pooled_head:
        setattr(architecture, POOLED, True)
    start = Start("") if config.model.init == "scratch" else model_start(config)
    writer = ModelWriter(bundle, start.path if config.lora.enabled else None, is_reward_model=config.HAS_SCORE_HEAD)
    entries = _write_trained(config, writer, architecture, start, folder)
    return entries | {
        "reward": _score_statistics(labels) if config.HAS_SCORE_HEAD else None,
        TRAINED_ON: bundle.trained_on,
    }


@_write_model.register
def _write_rl(config: RlConfig, folder: Path) -> dict[str, Any]:
    folder.mkdir(parents=True)
    bundle = load_policy_bundle(config)
    start = find_start(config.model.path, config.model.revision)
    architecture = policy_config(start, config.model)
    grow_vocab_size(architecture, len(bundle.tokenizer))
    writer = ModelWriter(bundle, start.path if config.lora.enabled else None)
    return _write_trained(config, writer, architecture, start, folder)


@_write_model.register
def _write_merged(config: MergeLoraConfig, folder: Path) -> dict[str, Any]:
    settings = config.merge
    adapter = find_adapter(str(settings.adapter), settings.allow_pickle)
    base, revision = (find(settings.base) if settings.base else adapter).weights(None)
    if adapter.kind == "reward":
        task = "sequence_classification"
        architecture = load_reward_config(base, revision, settings.trust_remote_code)
        architecture = reward_config(architecture, adapter.labels or None)
        set_head_settings(architecture, adapter_head_settings(Path(adapter.path), architecture))
        if stores_pooled_head(adapter, architecture):
            setattr(architecture, POOLED, True)
    else:
        task = "causal_lm"
        architecture = load_config(base, revision, settings.trust_remote_code)
    tokenizer = tokenizer_of(adapter, None, settings.trust_remote_code)
    grow_vocab_size(architecture, len(tokenizer))
    save_without_weights(architecture, folder, tokenizer)
    inherited = {key: adapter.manifest.get(key) for key in ("template", "template_options", "reward", TRAINED_ON)}
    return inherited | {"output": {"kind": adapter.kind, "task": task, "path": MODEL, "format": "hf"}}


def _write_trained(
    config: SupervisedConfig | RlConfig, writer: ModelWriter, architecture: PretrainedConfig, start: Start, folder: Path
) -> dict[str, Any]:
    bundle = writer.bundle
    bundle.tokenizer.chat_template = writer.chat_template()
    if config.lora.enabled:
        _write_adapter(config, writer, architecture, start, folder)
        save_tokenizer(bundle.tokenizer, folder)
        if bundle.score_token.settings:
            write_json(folder / HEAD_CONFIG, {**bundle.score_token.settings, "pad_token_id": bundle.score_token.pad_id})
    else:
        store_score_token(architecture, bundle.score_token)
        save_without_weights(architecture, folder, bundle.tokenizer, bundle.processor)
    return {**bundle.template.manifest_entries, "output": writer.output()}


def _write_adapter(
    config: SupervisedConfig | RlConfig, writer: ModelWriter, architecture: PretrainedConfig, start: Start, folder: Path
) -> None:
    task: Literal["CAUSAL_LM", "SEQ_CLS"] = "SEQ_CLS" if writer.is_reward_model else "CAUSAL_LM"
    if start.adapter is None:
        shell = meta_model(architecture)
        vision = config.model.train_vision
        copies = writer.bundle.new_tokens > 0 and needs_embedding_copies(shell, config.lora, vision)
        with torch.device("meta"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # a run sends PEFT's warnings to its log
            model = add_lora(shell, config.lora, task, copies, 0, vision)
        model.active_peft_config.save_pretrained(str(folder))
        tensors = get_peft_model_state_dict(model, save_embedding_layers=False)
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    else:
        shutil.copyfile(Path(start.adapter, ADAPTER), folder / ADAPTER)
        shapes = adapter_shapes(Path(start.adapter))
    settings = json.loads((folder / ADAPTER).read_text(encoding="utf-8"))
    settings |= {"base_model_name_or_path": start.path, "revision": start.revision, "task_type": task}
    write_json(folder / ADAPTER, settings)
    _write_shapes(folder / WEIGHTS, shapes)


def _write_shapes(path: Path, shapes: Mapping[str, Sequence[int]]) -> None:
    """Write a safetensors file of zeros as a sparse file, which takes neither memory nor disk space."""
    entries = {}
    end = 0
    for name, shape in shapes.items():
        entries[name] = {"dtype": "U8", "shape": shape, "data_offsets": [end, end + math.prod(shape)]}
        end += math.prod(shape)
    header = json.dumps(entries).encode()
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        file.truncate(file.tell() + end)


def _score_statistics(labels: Sequence[str]) -> dict[str, Any]:
    if not labels:
        return MOMENTS
    by_measure = dict.fromkeys(get_args(known_keys(RewardSourceConfig)["measure"].type), MOMENTS)
    return {"labels": list(labels), "by_label": dict.fromkeys(labels, by_measure)}
