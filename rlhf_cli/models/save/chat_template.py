"""Store a chat template in every place where the base stores its own, so that no reader finds the old one."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.common.files import write_text
from rlhf_cli.data.render.builtin_templates import without_bos
from rlhf_cli.data.render.defaults import saved_arguments, saved_system_prompt, with_defaults, without_defaults
from rlhf_cli.models.save.base import edited, find_files, read_settings, remove_files
from rlhf_cli.store.file_names import (
    PROCESSOR_FILES,
    PROCESSOR_TEMPLATE,
    TEMPLATE_FILE,
    TEMPLATE_FOLDER,
    TOKENIZER_CONFIG,
)

KEY = "chat_template"
DEFAULT = "default"
FILES = (TEMPLATE_FILE, f"{TEMPLATE_FOLDER}/*.jinja")
ChatTemplate = str | dict[str, str] | None


def named_templates(template: ChatTemplate) -> dict[str, str]:
    return {DEFAULT: template} if isinstance(template, str) else dict(template or {})


def stored_templates(folder: Path) -> dict[str, str]:
    """The templates of the tokenizer in a directory, by name. Template files take precedence over its config."""
    if files := find_files(folder, FILES):
        return {DEFAULT if file.parent == folder else file.stem: file.read_text(encoding="utf-8") for file in files}
    stored = read_settings(folder / TOKENIZER_CONFIG).get(KEY)
    if isinstance(stored, list):
        return {entry["name"]: entry["template"] for entry in stored}
    return named_templates(stored)


def replace_templates(directory: Path, templates: dict[str, str]) -> None:
    """Replace the tokenizer's templates. They are stored as files, and also in its config if that had any."""
    remove_files(directory, FILES)
    with edited(directory / TOKENIZER_CONFIG) as settings:
        if settings.get(KEY):
            listed = [{"name": name, "template": text} for name, text in templates.items()]
            settings[KEY] = templates[DEFAULT] if list(templates) == [DEFAULT] else listed or None
    add_template_files(directory, templates)


def add_template_files(directory: Path, templates: dict[str, str]) -> None:
    """Every result has chat_template.jinja. That file hides the config's templates, so the named ones get files too."""
    for name, text in templates.items():
        file = TEMPLATE_FILE if name == DEFAULT else f"{TEMPLATE_FOLDER}/{Path(name).name}.jinja"
        if not (directory / file).exists():
            write_text(directory / file, text)


def update_processor_templates(base: Path, directory: Path) -> None:
    """Give a wrapper's processor, which keeps its own copy, the tokenizer's template if that has changed."""
    if (directory / TEMPLATE_FOLDER).is_dir():  # transformers rejects the two together
        remove_files(directory, [PROCESSOR_TEMPLATE])
    templates = stored_templates(directory)
    if DEFAULT not in templates:
        return
    is_same = _sources(stored_templates(base)) == _sources(templates)
    system_prompt = saved_system_prompt(templates[DEFAULT])
    arguments = saved_arguments(templates[DEFAULT])
    for path in find_files(directory, (PROCESSOR_TEMPLATE, *PROCESSOR_FILES)):
        own = read_settings(path).get(KEY)
        if not own or (is_same and not isinstance(own, str)):
            continue
        jinja = with_defaults(own, system_prompt, arguments) if is_same else templates[DEFAULT]
        if jinja != own:
            with edited(path) as settings:
                settings[KEY] = jinja


def _sources(templates: dict[str, str]) -> dict[str, str]:
    """The templates without our statements. A processor adds BOS itself."""
    return {name: without_bos(without_defaults(jinja)) for name, jinja in templates.items()}
