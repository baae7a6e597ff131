"""Make the tokenizer files of an export give the prompts of training without the run's manifest.

The template is rebuilt, which gives BOS and the run's arguments to a model that was saved without them.
"""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from rlhf_cli.common.notices import fail_result
from rlhf_cli.data.render.builtin_templates import BOS_STATEMENTS
from rlhf_cli.data.render.defaults import assignment, default_statements, with_defaults, without_defaults
from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.saved_template import bos_statement
from rlhf_cli.models.save.base import edited, find_files
from rlhf_cli.models.save.chat_template import DEFAULT, replace_templates
from rlhf_cli.models.save.response_template import update_response_template
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.stages.export.probes import CONVERSATIONS
from rlhf_cli.stages.export.source import Source
from rlhf_cli.store.file_names import PROCESSOR_FILES, PROCESSOR_TEMPLATE, TOKENIZER_CONFIG


def prepare_for_transformers(source: Source, folder: Path) -> list[str]:
    """Write the template for transformers and vLLM, where a request can override its arguments. Returns warnings."""
    if source.template.name == "none" and not source.tokenizer.chat_template:
        return []
    bos = bos_statement(source.template, source.tokenizer)
    defaults = default_statements(source.template, source.tokenizer.special_tokens_map)
    _write_templates(source, folder, bos + defaults, keep_images=source.template.name == "tokenizer")
    update_response_template(folder, source.tokenizer)
    tokenizer = load_tokenizer(folder, trust_remote_code=source.settings.trust_remote_code)
    served = source.served_prompts()
    for name, expected in source.prompts().items():
        chat = source.renderer.chat(CONVERSATIONS[name][:-1])
        found = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=True)["input_ids"]
        if found != expected:
            problem = f"apply_chat_template does not give the tokens of training: {difference(source, expected, found)}"
            if found != served[name]:  # otherwise no template could
                fail_result(problem)
            return [problem]
    return []


def prepare_for_converter(source: Source, folder: Path) -> None:
    """Write the template for llama.cpp, and the tokenizer settings that its converter reads."""
    tokenizer = source.tokenizer
    arguments = dict(source.template.arguments or {})
    if source.stop_id != source.encoder.eos_id:  # the stop token becomes the file's EOS token
        arguments["eos_token"] = tokenizer.eos_token
    lines = [assignment(name, value) for name, value in arguments.items()]
    lines += [f"{{% set {name} = not_set_in_training %}}" for name in _unwanted_server_arguments(source)]
    bos = bos_statement(source.template, tokenizer) and BOS_STATEMENTS[""]  # llama.cpp adds SentencePiece's space
    system = default_statements(source.template._replace(arguments=None), tokenizer.special_tokens_map)
    # The line break after a statement is trimmed. It keeps the template's first line at the start of a line.
    _write_templates(source, folder, bos + system + "".join(f"{line}\n" for line in lines))

    with edited(folder / TOKENIZER_CONFIG) as settings:
        # The file gets this entry only if it is stated, and llama.cpp and Ollama have different defaults.
        settings["add_bos_token"] = source.encoder.bos_id is not None
        if not source.settings.trust_remote_code:
            settings.pop("auto_map", None)  # the converter would run it without asking


def difference(source: Source, expected: list[int], found: list[int]) -> str:
    """Describe the first place where two token sequences differ."""
    same = [ours == theirs for ours, theirs in zip(expected, found, strict=False)]
    start = same.index(False) if False in same else len(same)
    ours, theirs = (source.tokenizer.convert_ids_to_tokens(ids[start : start + 4]) for ids in (expected, found))
    return f"token {start + 1} of {len(expected)} starts {ours} in training, but {theirs} in the export"


def _unwanted_server_arguments(source: Source) -> list[str]:
    """The variables that llama-server passes to every template, if they would change this one's prompts."""
    passed = {"enable_thinking": True, "date_string": datetime.now().strftime("%d %b %Y")}
    question = CONVERSATIONS[next(iter(source.prompts()))][:-1]
    return [
        name
        for name, value in passed.items()
        if name not in (source.template.arguments or {})
        and renderer_for(source.template, source.tokenizer.special_tokens_map, {name: value}).prompt(question)
        != source.renderer.prompt(question)
    ]


def _write_templates(source: Source, folder: Path, prelude: str, keep_images: bool = False) -> None:
    """Replace all chat templates in a directory with those of training, each preceded by `prelude`.

    Args:
        keep_images: Do not replace a processor's template for images with one for text only.
    """
    template = source.template
    templates = {DEFAULT: template.jinja, "tool_use": template.tool_use_jinja}
    replace_templates(folder, {name: prelude + jinja for name, jinja in templates.items() if jinja})
    for path in find_files(folder, (PROCESSOR_TEMPLATE, *PROCESSOR_FILES)):  # a wrapper's processor has its own copy
        with edited(path) as settings:
            stored = settings.get("chat_template")
            if keep_images and isinstance(stored, str) and "image" in without_defaults(stored):
                jinja = template.jinja if "image" in template.jinja else stored  # the processor adds BOS itself
                settings["chat_template"] = with_defaults(jinja, template.system_prompt, template.arguments)
            elif stored:
                settings["chat_template"] = prelude + template.jinja
