"""Write data files with images, and prepare them for a tiny model."""

import functools
import json

from rlhf_cli.data.images import load_image
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.feedback import prepare_feedback
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import images_in
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.options.schema import (
    ComparisonDataConfig,
    DataConfig,
    FeedbackDataConfig,
    PreferenceDataConfig,
    PromptDataConfig,
    SourceConfig,
)
from tests.support.image_families import our_processor, write_image_model

STAGES = {
    "sft": (DataConfig, prepare_text),
    "rm": (ComparisonDataConfig, prepare_comparisons),
    "dpo": (PreferenceDataConfig, prepare_comparisons),
    "kto": (FeedbackDataConfig, prepare_feedback),
}


class Model:
    def __init__(self, folder, name, **kwargs):
        self.folder = folder
        self.name = name
        self.tokenizer = load_tokenizer(folder)
        self.processor = our_processor(folder, **kwargs)
        self.printed = []

    def prepare(self, stage, path, **options):
        options = {"path": str(path), "cache_dir": str(path.parent.parent / "cache")} | options
        data = (PromptDataConfig if stage == "prompts" else STAGES[stage][0])(**options)
        template = resolve_template(data, None, self.tokenizer)
        self.printed = []
        if stage == "prompts":
            return prepare_prompts(data, self.tokenizer, template, self.printed.append, processor=self.processor)
        return STAGES[stage][1](data, self.tokenizer, "t", template, self.printed.append, processor=self.processor)


@functools.cache
def image_model(root, name):
    return Model(write_image_model(root / f"image-data-{name}", name), name)


def write_rows(folder, *rows, name="rows.jsonl"):
    (folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder / name


def chat(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def reference_ids(plain, messages, images, **options):
    """What the processor of transformers makes of messages with placeholders."""
    remaining = iter(images)
    typed = []
    for message in messages:
        first, *others = message["content"].split("<image>")
        parts = [{"type": "text", "text": first}]
        for text in others:
            parts += [{"type": "image", "image": load_image(next(remaining))}, {"type": "text", "text": text}]
        typed.append({"role": message["role"], "content": [part for part in parts if part.get("text") != ""]})
    found = plain.apply_chat_template(typed, tokenize=True, return_dict=True, **options)
    return [int(token) for token in found["input_ids"][0]]


def images_of(path):
    """Of each row, as the next stage reads them."""
    data = SourceConfig(path=str(path))
    found = [row for _, row in parsed_rows(data, open_sources(data, data.path))]
    return [images_in(getattr(row, "prompt", None) or row.messages) for row in found]
