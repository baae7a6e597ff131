"""Write a GGUF file and its Modelfile, and check them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from rlhf_cli.common.files import write_text
from rlhf_cli.models.architecture import is_wrapper
from rlhf_cli.models.save.base import copy_files, model_folder, read_settings
from rlhf_cli.node.converter import convert, try_converter
from rlhf_cli.node.llama_cpp import INSTALL, SERVER, find_program
from rlhf_cli.options.schema import ExportTargetConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.stages.export.gguf_header import set_scalars
from rlhf_cli.stages.export.modelfile import TAKE_PROJECTOR, OllamaChat, modelfile_text
from rlhf_cli.stages.export.projector import ANY_SIZE
from rlhf_cli.stages.export.source import Source
from rlhf_cli.stages.export.tokenizer_files import prepare_for_converter
from rlhf_cli.stages.export.verify import MAX_KL, Verification, verify
from rlhf_cli.store.file_names import GENERATION_CONFIG, TOKENIZER_FILES
from rlhf_cli.store.layout import CONFIG
from rlhf_cli.store.locate import run_of


def file_name(source: Source, settings: ExportTargetConfig) -> str:
    """NAME-TYPE.gguf, after the source's run or directory. Hub clients find the type in the name."""
    place = Path(source.found.path)
    name = (run_of(place) or place).resolve().name if source.found.is_local else place.name
    return f"{re.sub(r'[^A-Za-z0-9_.-]+', '_', name).strip('._-') or 'model'}-{settings.quantization.upper()}.gguf"


def gguf_warnings(
    source: Source, settings: ExportTargetConfig, chat: OllamaChat | None, has_projector: bool
) -> Iterator[str]:
    """What the user must know to serve the file as it was trained."""
    yield from chat.warnings if chat else ()
    if has_projector and chat and source.config.model_type not in TAKE_PROJECTOR:
        yield "the Modelfile omits the projector, on which Ollama can fail; serve images with llama-server"
    if has_projector and source.config.model_type in (*ANY_SIZE, "gemma4"):
        yield "llama-server has its own limits for the size of an image; set --image-min-tokens and --image-max-tokens"
    if has_projector and getattr(source.config, "audio_config", None) is not None:
        yield "audio input is unchecked"
    if is_wrapper(source.config) and (settings.projector == "never" or not source.has_vision):
        yield "the GGUF file has the language model only; image and audio encoders are not exported"
    if source.served_prompts() != source.prompts():
        yield "a server can merge tokens across the end of an earlier response, which training never does"
    stop_token = source.tokenizer.convert_ids_to_tokens(source.stop_id)
    if stops := [stop for stop in source.template.stop if stop != stop_token]:
        yield f'a GGUF file cannot store stop strings; send llama-server "stop": {json.dumps(stops)}'
    if settings.verify == "never":
        yield "the GGUF file is unchecked (export.verify=never)"
    elif find_program(settings, SERVER) is None:
        yield f"the GGUF file is unchecked, because {SERVER} was not found; {INSTALL}"


def will_be_checked(settings: ExportTargetConfig) -> bool:
    return settings.format == "gguf" and settings.verify != "never" and find_program(settings, SERVER) is not None


def check_requirements(source: Source, settings: ExportTargetConfig) -> None:
    """Raise ConfigError if the converter lacks a package that it needs for this model."""
    with TemporaryDirectory() as name:
        trial = Path(name)
        if folder := model_folder(source.config):
            copy_files(folder, trial, (CONFIG, *TOKENIZER_FILES))
        prepare_for_converter(source, trial)
        try_converter(settings, trial)


def write_gguf(
    source: Source, settings: ExportTargetConfig, model: Path, target: Path, logs: Path, display: Display
) -> Verification | None:
    """Convert the model directory, which is a temporary copy, and check the result. None if it is unchecked."""
    prepare_for_converter(source, model)
    display.say(f"converting to {target.name}")
    convert(settings, model, target, logs)
    # The converter takes these from the tokenizer, but training follows the chat template.
    entries = {"add_bos_token": source.adds_bos, "add_eos_token": False, "eos_token_id": source.stop_id}
    set_scalars(target, {f"tokenizer.ggml.{name}": value for name, value in entries.items()})
    program = find_program(settings, SERVER)
    if settings.verify == "never" or program is None:
        return None
    display.say(f"comparing it with {source.found.named}")
    max_kl = settings.max_kl or MAX_KL[settings.quantization]
    return verify(source, program, target, max_kl, model.parent, logs / "llama-server.log")


def write_modelfile(source: Source, chat: OllamaChat, model: Path, gguf: Path, projector: Path | None) -> None:
    """Write the Modelfile next to the GGUF file, with the sampling settings of the model directory."""
    generation = read_settings(model / GENERATION_CONFIG)
    projector_name = projector.name if projector and source.config.model_type in TAKE_PROJECTOR else None
    write_text(gguf.with_name("Modelfile"), modelfile_text(chat, gguf.name, generation, projector_name))
