"""Write and check the projector: the second GGUF file, with the vision tower and the connector.

llama.cpp resizes an image and marks its place by its own rules. The check gives the source model the same input, so
that it compares the weights. Differences from the input of training become warnings.
"""

from __future__ import annotations

import base64
import math
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import torch
from PIL import Image
from torch import Tensor

from rlhf_cli.data.images import image_ref
from rlhf_cli.data.render.tokenize import encode_pieces, encode_prompt, make_encoder
from rlhf_cli.data.rows import Message, PlacedImage
from rlhf_cli.errors import RlhfError, RunFailed
from rlhf_cli.models.vision.inputs import TOKEN_TYPES
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.node.converter import run_converter
from rlhf_cli.node.llama_cpp import SERVER, find_program
from rlhf_cli.options.schema import ExportTargetConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.stages.export.gguf_header import set_scalars
from rlhf_cli.stages.export.probes import IMAGE_QUESTION, IMAGE_RESPONSE, draw_image
from rlhf_cli.stages.export.server import MEDIA_MARKER, Server, serve
from rlhf_cli.stages.export.source import Source, load_reference
from rlhf_cli.stages.export.verify import (
    MAX_KL,
    SERVER_CONTEXT_LENGTH,
    Verification,
    compare_position,
    next_tokens,
    summarize,
)

# The families for which `_image_input` has llama.cpp's rules (tools/mtmd in build 9222).
ANY_SIZE = ("glm4v", "mistral3", "qwen2_5_vl", "qwen2_vl", "qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe")
CHECKED = ("gemma3", "gemma4", "idefics3", *ANY_SIZE)
SMALLEST_MAX_KL = 0.01  # llama.cpp's image resizing and activation functions differ slightly, even in f32


class Projector(NamedTuple):
    """The outcome. file: None if the export reads only text. verification: None if no check was completed."""

    file: Path | None
    verification: Verification | None
    warnings: list[str]


class ImageInput(NamedTuple):
    """The probe image, with the tokens and the pixel tensors that llama.cpp makes of it."""

    image: Image.Image
    ids: list[int]
    pixels: dict[str, Tensor]


def projector_name(source: Source, settings: ExportTargetConfig, gguf_name: str) -> str | None:
    """mmproj-NAME-TYPE.gguf, by which Hub clients find it. None if no projector is to be written."""
    if not source.has_vision or settings.projector == "never":
        return None
    return f"mmproj-{gguf_name.rpartition('-')[0]}-{_weight_type(settings).upper()}.gguf"


def write_projector(
    source: Source, settings: ExportTargetConfig, model: Path, gguf: Path, logs: Path, display: Display
) -> Projector:
    """Write the projector next to the language model's GGUF file. One that fails its check is not kept.

    Raises:
        RunFailed: The conversion or the check failed, and export.projector is "always".
    """
    name = projector_name(source, settings, gguf.name)
    if name is None:
        return Projector(None, None, [])
    file = gguf.with_name(name)
    verification = None
    try:
        if settings.projector == "auto" and _omits_images(source):
            warning = "the export reads only text, because its chat template does not render images"
            return Projector(None, None, [f"{warning}; export.projector=always adds an unchecked projector"])
        display.say(f"converting to {name}")
        _convert(source, settings, model, file, logs / "convert-projector.log")
        program = find_program(settings, SERVER)
        if settings.verify == "never" or program is None:
            return Projector(file, None, [])
        if obstacle := _check_obstacle(source):
            return Projector(file, None, [f"the projector is unchecked, because {obstacle}"])
        display.say(f"comparing it with {source.found.named}")
        max_kl = settings.max_kl or max(MAX_KL[settings.quantization], SMALLEST_MAX_KL)
        verification, warnings = _verify(source, program, gguf, file, max_kl, model.parent, logs)
        (check,) = verification.checks
        if check.passed:
            return Projector(file, verification, warnings)
        problem = f"it differs from the model: {check.result}. To accept the difference, set export.max_kl"
    except RlhfError as error:
        problem = str(error)
    file.unlink(missing_ok=True)
    if settings.projector == "always":
        raise RunFailed(f"export.projector=always, but the projector cannot be exported: {problem}")
    display.say(f"the projector cannot be exported: {problem}")  # it has local paths, which the card must not have
    reason = "failed its check" if verification else "could not be converted or run"
    warning = f"the export reads only text, because its projector {reason}; export.projector=always tries again"
    return Projector(None, verification, [warning])


def _weight_type(settings: ExportTargetConfig) -> str:
    """The projector is small, so it is not quantized."""
    return settings.quantization if settings.quantization in ("f32", "bf16") else "f16"


def _processor(source: Source, **changes: Any) -> Processor:
    return Processor(source.found, source.settings.revision, replace(source.settings, processor_kwargs=changes))


def _convert(source: Source, settings: ExportTargetConfig, model: Path, file: Path, log: Path) -> None:
    options = ["--mmproj", "--outtype", _weight_type(settings), "--model-name", file.stem]
    run_converter(settings, model, file, options, log)
    if source.config.model_type == "idefics3" and not _processor(source).inner.image_processor.do_image_splitting:
        # The converter ignores this setting, and llama.cpp always splits. One tile is the closest to training.
        set_scalars(file, {"clip.vision.preproc_image_size": source.config.vision_config.image_size})


def _omits_images(source: Source) -> bool:
    processor = _processor(source)
    return processor.reads_images and processor.placeholder not in source.renderer.image_text


def _check_obstacle(source: Source) -> str | None:
    if source.config.model_type not in CHECKED:
        return f"the check does not support {source.config.model_type} models"
    if _omits_images(source):
        return "the chat template of training does not render images"
    return None


def _verify(
    source: Source, program: str, gguf: Path, file: Path, max_kl: float, scratch: Path, logs: Path
) -> tuple[Verification, list[str]]:
    """Compare the probabilities of a response that describes an image. Also returns warnings."""
    shown = _image_input(source)
    path = scratch / "probe.png"
    shown.image.save(path)
    context_length = len(shown.ids) + SERVER_CONTEXT_LENGTH
    with serve(program, gguf, context_length, logs / "llama-server-projector.log", file) as server:
        served = _ask_server(source, server, path, shown.ids)
    longest = served[-1][0]
    served_prompt = served[0][0]
    logits = _source_logits(source, longest, shown.pixels, scratch)
    compared = [
        compare_position(logits[len(ids) - 1].double().log_softmax(-1), candidates)
        for ids, candidates in served
        if ids == longest[: len(ids)]  # else its last token has merged with the next word
    ]
    verification = summarize("image probabilities", compared, max_kl, metric_prefix="image_")
    return verification, _prompt_warnings(source, path, served_prompt)


def _image_input(source: Source) -> ImageInput:
    """The image has a size that llama.cpp keeps, and the processor gets the settings that llama.cpp assumes."""
    config = source.config
    changes: dict[str, Any] = {}
    if config.model_type in ANY_SIZE:
        side = 448  # a whole number of tokens of 28 or 32 pixels
    elif config.model_type == "gemma4":
        changes = {"max_soft_tokens": 280}
        side = math.isqrt(280) * config.vision_config.patch_size * config.vision_config.pooling_kernel_size
    else:
        side = config.vision_config.image_size
    if config.model_type == "idefics3":
        num_tokens = (side // config.vision_config.patch_size // config.scale_factor) ** 2
        changes = {"max_image_size": {"longest_edge": side}, "image_seq_len": num_tokens}
    processor = _processor(source, **changes)
    if config.model_type in ANY_SIZE:
        processor.inner.image_processor.do_resize = False  # as a change, it would be tried on an image of another size
    image = draw_image(side)
    text = source.renderer.image_text.replace(processor.placeholder, processor.expansion(image)).strip()
    pixels = processor.pixel_inputs([image])
    if config.model_type == "idefics3" and processor.num_tokens(image) == num_tokens:  # llama.cpp adds it as a tile
        text = f"{processor.inner.fake_image_token}<row_1_col_1>{processor.placeholder * num_tokens}\n\n{text}"
        pixels = processor.pixel_inputs([image, image])
    (ids,) = encode_pieces(source.encoder, [text], first=False)
    return ImageInput(image, ids.tolist(), pixels)


def _ask_server(
    source: Source, server: Server, image: Path, image_ids: list[int]
) -> list[tuple[list[int], dict[int, float]]]:
    """The tokens before each word of the response, with the server's most likely next tokens."""
    content = base64.b64encode(image.read_bytes()).decode()
    parts = [
        {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{content}"}},
        {"type": "text", "text": IMAGE_QUESTION},
    ]
    prompt = server.post("/apply-template", messages=[{"role": "user", "content": parts}])["prompt"]
    if prompt.count(MEDIA_MARKER) != 1:
        raise RunFailed("llama-server does not render an image once with this chat template; try a recent build")
    before, after = prompt.split(MEDIA_MARKER)
    start = server.post("/tokenize", content=before, add_special=True, parse_special=True)["tokens"] + image_ids
    first, *others = IMAGE_RESPONSE.split()
    served = []
    for response in accumulate(["", source.renderer.frame.lead + first, *(f" {word}" for word in others)]):
        end = server.post("/tokenize", content=after + response, add_special=False, parse_special=True)["tokens"]
        request = {"prompt_string": prompt + response, "multimodal_data": [content]}
        served.append((start + end, next_tokens(source, server, request)))
    return served


@torch.no_grad()
def _source_logits(source: Source, ids: list[int], pixels: dict[str, Tensor], scratch: Path) -> Tensor:
    """(T, V), from transformers' own forward pass."""
    input_ids = torch.tensor([ids])
    inputs = pixels | {"input_ids": input_ids, "attention_mask": torch.ones_like(input_ids)}
    inputs |= {name: (input_ids == source.config.image_token_id).long() for name in TOKEN_TYPES if name in pixels}
    model = load_reference(source, scratch)
    try:
        logits: Tensor = model(**inputs, use_cache=False).logits[0]
    except (ValueError, RuntimeError, IndexError) as error:  # training on text never ran the tower
        raise RunFailed(f"transformers cannot run the source model on an image ({error})") from error
    return logits


def _prompt_warnings(source: Source, image: Path, served: list[int]) -> list[str]:
    question = Message("user", IMAGE_QUESTION, images=(PlacedImage(0, image_ref(image)),))
    encoder = make_encoder(source.tokenizer, _processor(source), has_images=True)
    trained = encode_prompt(encoder, source.template, [question]).tolist()
    if trained == served:
        return []
    return [
        f"llama.cpp encodes images differently from training ({len(served)} tokens for a test prompt, and"
        f" {len(trained)} in training), so responses to images can differ"
    ]
