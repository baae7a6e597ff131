"""From files with images to tokens, compared with the processors of transformers."""

import json

import pytest

from rlhf_cli.data.images import load_image
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.feedback import prepare_feedback
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.schema import ComparisonDataConfig, DataConfig, FeedbackDataConfig, PreferenceDataConfig, PromptDataConfig
from tests.image_families import IMAGE_FAMILIES, our_processor, plain_processor, write_image, write_image_model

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


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    made = {}

    def model(name):
        if name not in made:
            made[name] = Model(write_image_model(tmp_path_factory.mktemp(name), name), name)
        return made[name]

    return model


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.fixture
def images(folder):
    return [write_image(folder, seed) for seed in range(3)]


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


@pytest.mark.parametrize("name", IMAGE_FAMILIES)
def test_tokens_equal_those_of_the_processor(models, folder, images, name):
    model = models(name)
    plain = plain_processor(model.folder, name)
    cases = [
        (chat("<image>What?", "Red"), [1]),
        (chat("No image", "Yes"), []),
        ([{"role": "system", "content": "Look."}, *chat("A\n<image> and <image><image>\nB", "Same")], [2, 0, 1]),
        (chat("One <image>", "Ok", "<image> two", "Fine"), [1, 2]),
    ]
    rows = [{"messages": messages, "images": [f"{seed}.png" for seed in seeds]} for messages, seeds in cases]
    path = write_rows(folder, *rows)
    train = model.prepare("sft", path).train
    prompts = model.prepare("prompts", path).train
    for number, (messages, seeds) in enumerate(cases):
        own = tuple(images[seed] for seed in seeds)
        ids, trained = train.row(number)
        assert ids.tolist() == reference_ids(plain, messages, own)
        responses = [message["content"] for message in messages if message["role"] == "assistant"]
        assert model.tokenizer.decode(ids[trained]) == "".join(text + model.tokenizer.eos_token for text in responses)
        assert prompts[number].token_ids.tolist() == reference_ids(
            plain, messages[:-1], own, add_generation_prompt=True
        )
        assert train.images_of(number) == prompts[number].images == own
        assert [image.path for image in train.images_of(number)] == [image.path for image in own]


@pytest.mark.parametrize("stage", ["rm", "dpo", "kto"])
def test_the_sides_of_a_pair_share_the_images_of_their_prompt(models, folder, images, stage):
    model = models("qwen3_vl")
    plain = plain_processor(model.folder, model.name)
    path = write_rows(
        folder,
        {"prompt": "Text", "chosen": "a", "rejected": "b", "images": None},
        {"prompt": "Which?", "chosen": "a", "rejected": "b", "images": ["0.png", "1.png"]},
        {"chosen": chat("See <image>", "a"), "rejected": chat("See <image>", "b"), "images": "2.png"},
    )
    train = model.prepare(stage, path).train
    assert list(train.images) == [(), tuple(images[:2]), (images[2],)]
    assert list(train.part(1, 3).images) == list(train.images)[1:]
    for group, question in enumerate(["Text", "<image><image>Which?", "See <image>"]):
        for sequence, response in zip(train.sequences(group), "ab", strict=True):
            ids = train.ids(sequence)
            assert ids.tolist() == reference_ids(plain, chat(question, response), train.images_of(group))
            assert model.processor.token_id not in ids[train.prompt_lengths[group] :]
