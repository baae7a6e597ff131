"""The model card of a GGUF export: that of the full model, with other instructions for use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from rlhf_cli.common.files import CARD, CARD_MARK, write_text
from rlhf_cli.common.presence import is_file
from rlhf_cli.stages.export.verify import Check

HEADER = re.compile(r"\A---\n(.*?)^---\n", re.DOTALL | re.MULTILINE)
USAGE = re.compile(r"^## Usage\n.*?(?=^## |\Z)", re.DOTALL | re.MULTILINE)
MULTIMODAL_TASKS = (
    "image-text-to-text",
    "image-to-text",
    "visual-question-answering",
    "video-text-to-text",
    "audio-text-to-text",
    "any-to-any",
)
TEXT_ONLY = "**This GGUF file reads only text**, unlike the multimodal model that it was converted from."


def write_gguf_card(
    model: Path, gguf: Path, projector: Path | None, checks: Sequence[Check], warnings: Sequence[str]
) -> None:
    """Write README.md next to the GGUF file, from the card in the model directory if it has one."""
    text = (model / CARD).read_text(encoding="utf-8", errors="replace") if is_file(model / CARD) else ""
    metadata = _metadata(text)
    metadata["library_name"] = "gguf"
    metadata.setdefault("pipeline_tag", "text-generation")
    body = HEADER.sub("", text).strip() or f"# {gguf.stem}"
    if projector is not None:
        metadata["pipeline_tag"] = "image-text-to-text"
    elif metadata["pipeline_tag"] in MULTIMODAL_TASKS:
        metadata["pipeline_tag"] = "text-generation"
        if isinstance(metadata.get("tags"), list):
            metadata["tags"] = [tag for tag in metadata["tags"] if tag not in MULTIMODAL_TASKS]
        body = body.replace("# Vision-language model\n\nA vision-language", "# Language model\n\nA language", 1)
        body = f"{TEXT_ONLY}\n\n{body}"
    usage = _usage(gguf, projector, checks, warnings)
    if CARD_MARK in body and (old := USAGE.search(body)):
        body = f"{body[: old.start()]}{usage}\n\n{body[old.end() :]}"
    else:
        body = f"{body}\n\n{usage}"
    write_text(gguf.with_name(CARD), f"---\n{yaml.safe_dump(metadata, sort_keys=False)}---\n\n{body.strip()}\n")


def _metadata(card: str) -> dict[str, Any]:
    header = HEADER.match(card)
    with suppress(yaml.YAMLError):
        if header and isinstance(metadata := yaml.safe_load(header[1]), dict):
            return metadata
    return {}


def _usage(gguf: Path, projector: Path | None, checks: Sequence[Check], warnings: Sequence[str]) -> str:
    commands = [f"llama-server --model {gguf.name} --jinja" + (f" --mmproj {projector.name}" if projector else "")]
    if is_file(gguf.with_name("Modelfile")):
        commands += ["ollama create my-model -f Modelfile", "ollama run my-model"]
    parts = ["## Usage of the GGUF file", "\n".join(["```bash", *commands, "```"])]
    if checks:
        parts.append("The file was compared with the model that it was converted from, using llama-server:")
        parts.append("\n".join(f"- {check.name}: `{check.result}`" for check in checks))
    if warnings:
        parts += ["Limitations:", "\n".join(f"- {warning}" for warning in warnings)]
    return "\n\n".join(parts)
