"""Read another tool's reward model as a sequence classifier. `stored_heads.py` recognizes the layouts.

What a classifier's weights cannot hold goes into its config: the head's bias, the token at which the score is read, and
the mean and std of the scores.
"""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import RemoteEntryNotFoundError
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import Tensor
from transformers import PretrainedConfig

from rlhf_cli.common.files import read_object
from rlhf_cli.common.presence import is_dir, is_file
from rlhf_cli.data.render.score_token import (
    TOKEN,
)
from rlhf_cli.errors import ModelError
from rlhf_cli.models.internals.of_transformers import commit_hash
from rlhf_cli.models.load import local_folder
from rlhf_cli.store.artifacts import check_head_readable
from rlhf_cli.store.manifest import read_json_object
from rlhf_cli.store.stored_heads import (
    ADAPTER_PREFIX,
    SCORE,
    VALUE_HEAD,
    VALUE_HEAD_FILE,
    StoredHead,
    find_head,
    read_header,
    stored_moments,
    stored_tensors,
    value_head_file,
)

SCALE = "score_scale"
HEAD_CONFIG = "head_config.json"  # beside an adapter, which has no config.json for SCALE and TOKEN
# Where each tool reads the score. eos: at an EOS token that ends the text; last: at the last token, whichever it is;
# before_pad: at the last token that is not the pad token; as_given: as last, and not even raw text gets an EOS.
SCORE_TOKENS = {"OpenRLHF": "eos", "LLaMA-Factory": "last", "DeepSpeed-Chat": "before_pad", "unknown": "as_given"}
# The entries of a config that describe one particular head.
HEAD_SETTINGS = (SCALE, TOKEN, "mean", "std", "normalize_reward", "value_head_prefix")


def model_head(path: Path | str, revision: str | None) -> StoredHead | None:
    """The head of a full model; of one on the Hub, as far as its downloaded files tell."""
    folder = local_folder(path, revision)
    return None if folder is None else find_head(folder)


def download_value_head(path: Path | str, revision: str | None) -> None:
    """Fetch the small file of a value head, if `path` is a Hub id whose downloaded files show no head.

    Raises:
        ModelError: The Hub did not tell whether there is one.
    """
    if is_dir(Path(path).expanduser()) or model_head(path, revision) is not None:
        return
    try:
        hf_hub_download(str(path), VALUE_HEAD_FILE, revision=revision)
    except RemoteEntryNotFoundError:
        return
    except Exception as error:  # the Hub's client passes on those of its HTTP library
        raise ModelError(
            f"{path} is not a reward model unless it has a {VALUE_HEAD_FILE}, which could not be requested from the"
            f" Hub ({type(error).__name__}); check the connection and HF_HUB_OFFLINE, or download it (hf download)"
        ) from error


def head_tensors(head: StoredHead, allow_pickle: bool = False) -> dict[str, Tensor]:
    """The head's weight (1, H) and any bias (1,), by their stored names.

    Raises:
        ModelError: The file is corrupt, or it is the head's own file and holds other tensors.
    """
    assert head.file is not None
    assert allow_pickle or not head.is_pickled
    try:
        if head.is_pickled:
            stored = dict(torch.load(head.file, map_location="cpu", weights_only=True))
        elif head.file.name == VALUE_HEAD_FILE:
            stored = load_file(head.file)
        else:
            stored = _read_named(head.file.parent, head.file.name.startswith("adapter_"), head.tensor_names)
    except (SafetensorError, pickle.UnpicklingError, EOFError, RuntimeError) as error:
        raise ModelError(f"{head.file} is corrupt ({error})") from error
    weight = stored.get(f"{head.name}.weight")
    bias = stored.get(f"{head.name}.bias", torch.zeros(1))
    if stored.keys() - head.tensor_names or weight is None or weight.shape[:-1] != (1,) or bias.shape != (1,):
        shapes = ", ".join(f"{name} {tuple(tensor.shape)}" for name, tensor in stored.items())
        raise ModelError(f"{head.file} holds {shapes}; allowed: {head.name}.weight with one row, and its bias")
    return stored


def _read_named(folder: Path, is_adapter: bool, names: set[str]) -> dict[str, Tensor]:
    tensors = {}
    for file in {tensor.file for tensor in stored_tensors(folder, is_adapter).values()}:
        for stored in read_header(file):
            name = stored.removeprefix(ADAPTER_PREFIX).replace(".base_layer.", ".")
            if name in names:
                with safe_open(file, "pt") as opened:
                    tensors[name] = opened.get_tensor(stored)
    return tensors


def head_weight(head: StoredHead) -> Tensor:
    """(1, H)."""
    return head_tensors(head)[f"{head.name}.weight"]


def base_head_weight(base: PretrainedConfig) -> Tensor | None:
    """The stored head (1, H) of an adapter's base, if it has one. The loaded one may be sharded."""
    folder = local_folder(base.name_or_path, commit_hash(base))
    if folder is None:
        return None
    head = find_head(folder)
    if head is None or head.file is None or head.name == VALUE_HEAD:
        return _read_named(folder, False, {f"{SCORE}.weight"}).get(f"{SCORE}.weight")
    return head_weight(head)


def head_settings(head: StoredHead, folder: Path) -> dict[str, Any]:
    """The config entries with which a classifier on the head's weight scores as the head's own tool does."""
    stored = read_object(folder / "config.json")
    settings: dict[str, Any] = dict(stored_moments(stored))
    if settings and stored.get("normalize_reward"):
        settings["normalize_reward"] = True
    if head.layout in SCORE_TOKENS:
        settings[TOKEN] = SCORE_TOKENS[head.layout]
    bias = None if head.file is None else head_tensors(head).get(f"{head.name}.bias")
    if bias is not None:
        settings[SCALE] = [1.0, bias.item()]
    return settings


def set_head_settings(config: PretrainedConfig, settings: dict[str, Any]) -> None:
    """Replace what the config says about its head."""
    for name in HEAD_SETTINGS:
        vars(config).pop(name, None)
    vars(config).update(settings)


def adapter_head_settings(adapter: Path, base: PretrainedConfig) -> dict[str, Any]:
    """`head_settings` of an adapter, or those that a run saved with it. base: from `read_reward_config`."""
    head = find_head(adapter, is_adapter=True)
    if head is None:
        check_single_head(adapter, None, is_adapter=True)
        stored = read_json_object(adapter / HEAD_CONFIG) if is_file(adapter / HEAD_CONFIG) else {}
        return {name: stored[name] for name in (SCALE, TOKEN) if name in stored}
    check_head_readable(head)
    inherited = {SCALE: getattr(base, SCALE)} if head.file is None and hasattr(base, SCALE) else {}
    return inherited | head_settings(head, adapter)


def check_single_head(folder: Path, head: StoredHead | None, is_adapter: bool = False) -> None:
    """Raise ModelError for a value head in a file of its own, if the weights have a head, too."""
    file = value_head_file(folder)
    if file is None or (head is not None and head.is_pickled):
        return
    if head is None or f"{SCORE}.weight" in stored_tensors(folder, is_adapter):
        raise ModelError(f"{folder} has two heads, {file.name} and one among its weights; remove one of them")
