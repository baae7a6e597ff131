"""Recognize the reward models of other tools by the head in their files. Only headers and JSON files are read.

OpenRLHF stores one row under its `value_head_prefix`. LLaMA-Factory and TRL store `v_head.summary`, with a bias, among
a causal LM's tensors or in a file beside them. DeepSpeed-Chat stores `v_head`, and gives the backbone its own prefix.
"""

from __future__ import annotations

import json
import math
import re
import zipfile
from collections.abc import Collection
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlhf_cli.common.files import read_object
from rlhf_cli.common.presence import is_file

SCORE = "score"
VALUE_HEAD = "v_head.summary"
VALUE_HEAD_FILE = "value_head.safetensors"
ADAPTER_PREFIX = "base_model.model."
OPENRLHF_CLASSES = ("RewardModel", "CriticModel", "LLMForSequenceRegression")
GENERATES = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")
# DeepSpeed-Chat's first releases misspelled its prefix. The last one is TRL's.
BACKBONE = re.compile(r"^(?:rwtransformer|rwtranrsformer|pretrained_model)\.(.+)")
HEAD_WEIGHT = re.compile(r"(v_head\.summary|[^.]+?)(\.base_layer|\.lora_B)?\.weight")
MAX_HEADER_BYTES = 100_000_000  # the limit of safetensors
MAX_HEAD_PICKLE_BYTES = 10_000  # the names and shapes of two tensors take about 400


class StoredTensor(NamedTuple):
    file: Path
    shape: tuple[int, ...]
    dtype: str  # as safetensors names it, such as BF16


class StoredHead(NamedTuple):
    """A linear head with one score, which transformers would not load as that of a sequence classifier.

    Attributes:
        layout: The tool that stores it in this way.
        name: Of its module, without an adapter's prefix.
        file: Holds its weight. None if the weight is that of an adapter's base, or is not downloaded yet.
        is_policy: The files also hold a causal LM or its adapter, as after PPO with a shared value head. Only a
            reward source reads such a head; training starts with a new one.
    """

    layout: Literal["OpenRLHF", "LLaMA-Factory", "DeepSpeed-Chat", "transformers", "unknown"]
    name: str
    file: Path | None
    is_policy: bool = False

    @property
    def is_pickled(self) -> bool:
        return self.file is not None and self.file.suffix == ".bin"

    @property
    def tensor_names(self) -> set[str]:
        """The stored tensors that make up the head."""
        return {f"{self.name}.weight", *([f"{self.name}.bias"] if self.name == VALUE_HEAD else [])}


class _DeclaredModel(NamedTuple):
    """The kind of model that config.json declares.

    Attributes:
        head_name: The module in which such a model has its head.
        may_generate: It is a causal LM, an adapter, or of an unknown class.
    """

    head_name: str
    may_generate: bool
    is_classifier: bool
    is_openrlhf: bool

    @staticmethod
    def of(settings: dict[str, Any], is_adapter: bool) -> _DeclaredModel:
        architecture = _architecture(settings)
        prefix = settings.get("value_head_prefix")
        return _DeclaredModel(
            head_name=prefix if isinstance(prefix, str) else SCORE,
            may_generate=is_adapter or not architecture or architecture.endswith(GENERATES),
            is_classifier=architecture.endswith("ForSequenceClassification") and not is_adapter,
            is_openrlhf=isinstance(prefix, str) or architecture in OPENRLHF_CLASSES,
        )


def find_head(folder: Path, is_adapter: bool = False) -> StoredHead | None:
    """Return the head of a model or an adapter; None if it has no head or is a plain sequence classifier."""
    if is_adapter and read_object(folder / "adapter_config.json").get("task_type") == "SEQ_CLS":
        return None
    settings = read_object(folder / "config.json")  # OpenRLHF writes it beside an adapter, too
    declared = _DeclaredModel.of(settings, is_adapter)
    if not declared.is_classifier and (file := value_head_file(folder, is_adapter)):
        return StoredHead("LLaMA-Factory", VALUE_HEAD, file, is_policy=True)

    tensors = stored_tensors(folder, is_adapter)
    heads = _one_row_heads(tensors)
    if _is_left_to_transformers(declared, settings, heads):
        return None
    if heads:
        return _identify_head(declared, heads, tensors, is_adapter)
    may_be_stored_elsewhere = is_adapter or not tensors  # in the adapter's base, or on the Hub
    if declared.is_openrlhf and may_be_stored_elsewhere:
        return StoredHead("OpenRLHF", declared.head_name, None)
    return None


def _is_left_to_transformers(declared: _DeclaredModel, settings: dict[str, Any], heads: Collection[str]) -> bool:
    """Return whether the model's own class decides how its head is read."""
    if declared.is_classifier:
        is_plain = SCORE in heads and _declares_one_label(settings)
        return is_plain or declared.head_name not in heads
    if declared.is_openrlhf or declared.may_generate:
        return False
    return _is_other_task(settings, _architecture(settings))


def _identify_head(
    declared: _DeclaredModel, heads: dict[str, Path | None], tensor_names: Collection[str], is_adapter: bool
) -> StoredHead:
    """Choose one of the stored heads, and recognize the tool that wrote it by the names of the tensors."""
    has_declared_head = declared.head_name in heads
    name = declared.head_name if has_declared_head else min(heads)
    file = heads[name]
    if name == VALUE_HEAD:
        return StoredHead("LLaMA-Factory", name, file, is_policy=declared.may_generate)
    if any(tensor.startswith("rwtran") for tensor in tensor_names):
        return StoredHead("DeepSpeed-Chat", name, file)
    is_policy = declared.may_generate and not declared.is_openrlhf and not is_adapter
    if name == "value_head" or (declared.is_openrlhf and has_declared_head):
        return StoredHead("OpenRLHF", name, file, is_policy)
    return StoredHead("transformers" if name == SCORE else "unknown", name, file, is_policy)


def value_head_file(folder: Path, is_adapter: bool = False) -> Path | None:
    """A value head in a file of its own. Beside an adapter, TRL saves it under the name of a full model's weights."""
    for name in (VALUE_HEAD_FILE, "value_head.bin"):
        if is_file(folder / name):
            return folder / name
    weights = folder / "pytorch_model.bin"
    return weights if is_adapter and _holds_only_value_head(weights) else None


def _holds_only_value_head(file: Path) -> bool:
    """Search the bytes of the pickle in a `torch.save` archive for the names of weights. Nothing is unpickled."""
    try:
        with zipfile.ZipFile(file) as archive:
            entries = [entry for entry in archive.infolist() if entry.filename.endswith("/data.pkl")]
            if len(entries) != 1 or entries[0].file_size > MAX_HEAD_PICKLE_BYTES:
                return False
            pickled = archive.read(entries[0])
    except OSError, zipfile.BadZipFile:
        return False
    return pickled.count(b"weight") == 1 and f"{VALUE_HEAD}.weight".encode() in pickled


def stored_moments(settings: dict[str, Any]) -> dict[str, float]:
    """The mean and std of the scores that OpenRLHF writes into config.json, or {}."""
    moments = {name: settings.get(name) for name in ("mean", "std")}
    numbers = {name: float(value) for name, value in moments.items() if isinstance(value, int | float)}
    return numbers if len(numbers) == 2 and all(map(math.isfinite, numbers.values())) else {}


def stored_tensors(folder: Path, is_adapter: bool = False) -> dict[str, StoredTensor]:
    """The tensors of a model, or those of an adapter without PEFT's prefix. Loading reports files that are corrupt."""
    files = [folder / ("adapter_model.safetensors" if is_adapter else "model.safetensors")]
    if not is_adapter and not is_file(files[0]):
        index = read_object(folder / "model.safetensors.index.json").get("weight_map")
        names = {Path(str(name)).name for name in index.values()} if isinstance(index, dict) else set()
        files = [folder / name for name in sorted(names)]
    found = {name: tensor for file in files for name, tensor in read_header(file).items()}
    return {name.removeprefix(ADAPTER_PREFIX): tensor for name, tensor in found.items()}


def read_header(file: Path) -> dict[str, StoredTensor]:
    """The tensors in a safetensors file; {} if it is missing or corrupt."""
    try:
        with file.open("rb") as stream:
            size = int.from_bytes(stream.read(8), "little")
            header = json.loads(stream.read(size)) if size <= MAX_HEADER_BYTES else {}
        header.pop("__metadata__", None)
        return {name: StoredTensor(file, tuple(entry["shape"]), str(entry["dtype"])) for name, entry in header.items()}
    except OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return {}


def conversion_code(file: Path) -> str:
    """Python code that converts a pickle to safetensors, and keeps a head that transformers would drop."""
    target = file.with_name(VALUE_HEAD_FILE if file.stem == "value_head" else "model.safetensors")
    if is_file(file.parent / "adapter_config.json"):
        target = file.with_name(VALUE_HEAD_FILE)
    tensors = f"{{k: v.clone() for k, v in torch.load({str(file)!r}, 'cpu', weights_only=True).items()}}"
    return f"safetensors.torch.save_file({tensors}, {str(target)!r})"


def _one_row_heads(tensors: dict[str, StoredTensor]) -> dict[str, Path | None]:
    """The top-level layers with one output, and the file of each weight; None where only its LoRA update is stored."""
    heads: dict[str, Path | None] = {}
    for name, (file, shape, _) in tensors.items():
        if len(shape) == 2 and shape[0] == 1 and (match := HEAD_WEIGHT.fullmatch(name)):
            heads[match[1]] = heads.get(match[1]) if match[2] == ".lora_B" else file
    return heads


def _architecture(settings: dict[str, Any]) -> str:
    names = settings.get("architectures")
    return names[0] if isinstance(names, list) and names and isinstance(names[0], str) else ""


def _declares_one_label(settings: dict[str, Any]) -> bool:
    labels = settings.get("id2label")
    return settings.get("num_labels") == 1 or (isinstance(labels, dict) and len(labels) == 1)


def _is_other_task(settings: dict[str, Any], architecture: str) -> bool:
    """Whether the class may read its head elsewhere than at the last token: its own code, or another kind of task."""
    has_own_code = f".{architecture}" in json.dumps(settings.get("auto_map"))
    return has_own_code or architecture.endswith(("ForTokenClassification", "ForMultipleChoice"))
