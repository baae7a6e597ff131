"""The Usage section of a model card: code that loads this very model and gives it the tokens of its training."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers.models.auto import modeling_auto as auto
from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES

from rlhf_cli.common.presence import is_file
from rlhf_cli.models.classes import AUTO_CAUSAL_LM, AUTO_CLASSIFIER
from rlhf_cli.models.save.base import read_settings
from rlhf_cli.models.save.chat_template import stored_templates
from rlhf_cli.store.file_names import GENERATION_CONFIG, TOKENIZER_CONFIG
from rlhf_cli.store.layout import ADAPTER, CONFIG

QUESTION = '{"role": "user", "content": "Name a prime."}'
RESPONSE = '{"role": "assistant", "content": "Seven."}'
READER_CLASSES = {"tokenizer": "AutoTokenizer", "processor": "AutoProcessor"}
REPO = 'repo = "MODEL"  # the id of this repository, or a directory with its files'
GENERATE = "print({}.decode(model.generate(**inputs, max_new_tokens=64)[0]))"
MERGE_FIRST = (
    "Merge it before you copy or share it. PEFT finds its base by a local path, and does not notice if that path holds"
    " other weights later. `rlhf` checks the base against `adapter_base.json`."
)
SCORE = "print(model(**inputs).logits)"


def adapter_usage(folder: Path, manifest: Mapping[str, Any], has_hub_base: bool, has_images: bool) -> list[str]:
    """An adapter names its Hub base with the revision, which merge.base would replace."""
    merge = "rlhf merge-lora merge.adapter=ADAPTER_DIRECTORY" + ("" if has_hub_base else " merge.base=BASE_MODEL")
    lines = ["Load the adapter with PEFT, or merge it into its base model:", f"```bash\n{merge}\n```"]
    if not has_hub_base:
        lines.append(MERGE_FIRST)
    if read_settings(folder / ADAPTER).get("target_parameters"):
        lines.append("It adapts the fused experts of transformers 5. Merge it before you use it with transformers 4.")
    if is_file(folder / GENERATION_CONFIG) and not has_images:
        lines.append("Pass the adapter's tokenizer and stop tokens to `pipeline`, which otherwise takes the base's:")
        lines.append(_pipeline_example(folder, manifest))
    return lines


def _pipeline_example(folder: Path, manifest: Mapping[str, Any]) -> str:
    inputs = f"[{QUESTION}]" if _has_chat(folder, manifest) else '"Once upon a time"'
    code = [
        "from peft import AutoPeftModelForCausalLM",
        "from transformers import GenerationConfig, pipeline",
        "",
        REPO,
        "model = AutoPeftModelForCausalLM.from_pretrained(repo)",
        "stops = GenerationConfig.from_pretrained(repo).eos_token_id",
        'generate = pipeline("text-generation", model, tokenizer=repo, eos_token_id=stops)',
        f"print(generate({inputs}, max_new_tokens=64))",
    ]
    return "\n".join(["```python", *code, "```"])


def _has_chat(folder: Path, manifest: Mapping[str, Any]) -> bool:
    return bool(stored_templates(folder)) and manifest.get("template") != "none"


def model_usage(folder: Path, manifest: Mapping[str, Any], trusts_code: bool, has_images: bool = False) -> list[str]:
    """Return the paragraphs for a full model.

    Args:
        trusts_code: Whether the run loaded the model with trust_remote_code.
        has_images: Whether the model was trained on images.
    """
    config = read_settings(folder / CONFIG)
    scores = manifest["output"].get("task") == "sequence_classification"
    has_code = bool(config.get("auto_map") or read_settings(folder / TOKENIZER_CONFIG).get("auto_map"))
    runs_code = has_code and (trusts_code or config.get("model_type") not in CONFIG_MAPPING_NAMES)
    auto_class = _auto_class(config, scores)
    if auto_class is None:
        return ["transformers has no classifier class for this architecture. Use it as a reward source of `rlhf`."]
    if has_images:
        reader = "processor"
        inputs = _image_inputs(scores)
        auto_class = auto_class if scores else "AutoModelForImageTextToText"
    else:
        reader = "tokenizer"
        inputs = _text_inputs(folder, manifest, scores)
    reader_class = READER_CLASSES[reader]
    source = "repo, trust_remote_code=True" if runs_code else "repo"
    code = [
        f"from transformers import {auto_class}, {reader_class}",
        "",
        REPO,
        f"{reader} = {reader_class}.from_pretrained({source})",
        f"model = {auto_class}.from_pretrained({source})",
        *inputs,
        SCORE if scores else GENERATE.format(reader),
    ]
    return ["\n".join(["```python", *code, "```"])]


def _auto_class(config: Mapping[str, Any], scores: bool) -> str | None:
    model_type = config.get("model_type")
    own_code = config.get("auto_map") or {}
    if scores:
        is_known = model_type in auto.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES or AUTO_CLASSIFIER in own_code
        return AUTO_CLASSIFIER if is_known else None
    is_known = model_type in auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES or AUTO_CAUSAL_LM in own_code
    return AUTO_CAUSAL_LM if is_known else "AutoModelForMultimodalLM"


def _image_inputs(scores: bool) -> list[str]:
    options = [] if scores else ["add_generation_prompt=True"]
    options += ["tokenize=True", "return_dict=True", 'return_tensors="pt"']
    question = '{"role": "user", "content": parts}'
    response = '{"role": "assistant", "content": [{"type": "text", "text": "A cat."}]}'
    return [
        'parts = [{"type": "image", "path": "image.png"}, {"type": "text", "text": "What is this?"}]',
        f"chat = [{question}, {response}]" if scores else f"chat = [{question}]",
        f"inputs = processor.apply_chat_template(chat, {', '.join(options)})",
    ]


def _text_inputs(folder: Path, manifest: Mapping[str, Any], scores: bool) -> list[str]:
    """Return the code that tokenizes a conversation, or plain text if the model was trained on that."""
    if _has_chat(folder, manifest) and not (manifest.get("reward") or {}).get("labels"):
        return _chat_inputs(scores)
    if scores:
        return ['inputs = tokenizer("The text to score." + tokenizer.eos_token, return_tensors="pt")']
    return ['inputs = tokenizer("Once upon a time", return_tensors="pt")']


def _chat_inputs(scores: bool) -> list[str]:
    options = [] if scores else ["add_generation_prompt=True"]
    chat = f"chat = [{QUESTION}, {RESPONSE}]" if scores else f"chat = [{QUESTION}]"
    options += ["return_dict=True", 'return_tensors="pt"']
    return [chat, f"inputs = tokenizer.apply_chat_template(chat, {', '.join(options)})"]
