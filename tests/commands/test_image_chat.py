"""`/image` in `rlhf chat`, against greedy generation by the plain model."""

import io
import shutil
import sys
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoModelForImageTextToText

from rlhf_cli import cli
from rlhf_cli.commands import chat
from rlhf_cli.data.images import load_image
from rlhf_cli.data.read.attachments import user_message
from rlhf_cli.data.rows import Message, images_in
from rlhf_cli.errors import visible
from rlhf_cli.reward.source import ScoredText
from tests.support.data_tokenizers import chat_bpe
from tests.support.image_families import plain_processor, write_image, write_old_checkpoint
from tests.support.image_reward_models import Family
from tests.support.reward_models import write_decoder
from tests.support.tiny_models import write_chat_model

LENGTH = 6


@pytest.fixture(scope="module")
def family(tmp_path_factory):
    return Family(tmp_path_factory.mktemp("chat"), "idefics3")


@pytest.fixture
def talk(monkeypatch, capsys):
    monkeypatch.setattr(chat, "quieten_libraries", lambda: None)

    def run(lines, *words, fails=False):
        capsys.readouterr()
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("\n".join(lines).encode())))
        assert bool(cli.main(["chat", f"max_new_tokens={LENGTH}", "temperature=0", *map(str, words)])) == fails
        return capsys.readouterr()

    return run


def response(family, *messages):
    model = AutoModelForImageTextToText.from_pretrained(family.policy)
    tokenizer = family.processor.tokenizer
    text = tokenizer.apply_chat_template([m.as_dict() for m in messages], tokenize=False, add_generation_prompt=True)
    images = [load_image(image) for image in images_in(messages)]
    inputs = family.processor(text=[text], images=[images] if images else None, return_tensors="pt")
    suppressed = [model.config.image_token_id, *range(len(tokenizer), model.config.text_config.vocab_size)]
    with torch.no_grad():
        ids = model.generate(**inputs, max_new_tokens=LENGTH, do_sample=False, suppress_tokens=suppressed)
    return Message("assistant", tokenizer.decode(ids[0, inputs["input_ids"].shape[1] :]))


def shown(message):
    return visible(message.content.rstrip()) + "\n"


def test_images_stay_in_the_conversation_until_it_is_reset(talk, family, tmp_path):
    a, b = (write_image(tmp_path, seed) for seed in (0, 3))
    spaced = shutil.copy(b.path, tmp_path / "my image.png")
    first = user_message("What?", (a, b))
    one = response(family, first)
    two = response(family, first, one, Message("user", "Why?"))
    three = response(family, user_message("What?", (b,)))
    four = response(family, Message("user", "What?"))
    assert len({one, three, four}) == 3
    lines = [f"/image '{spaced}'", "What?", "/again", "Why?", "/reset", f"/image {spaced}", "What?"]
    out, _ = talk([*lines, f"/image {a.path}", "/reset", "What?"], family.policy, f"image={a.path}")
    assert out == "".join(map(shown, (one, one, two, three, four)))


def test_an_image_brings_the_template_of_the_processor(talk, tmp_path):
    policy = write_old_checkpoint(tmp_path / "llava", "llava")
    processor = plain_processor(policy, "llava")
    processor.tokenizer.chat_template = processor.chat_template
    image = write_image(tmp_path, 0)
    expected = response(SimpleNamespace(policy=policy, processor=processor), user_message("What?", (image,)))
    assert talk([f"/image {image.path}", "What?"], policy).out == shown(expected)


def test_every_policy_and_the_reward_model_get_the_image(talk, family, tmp_path):
    image = write_image(tmp_path, 0)
    question = user_message("What?", (image,))
    expected = response(family, question)
    score = family.score(family.inputs(ScoredText((question,), expected.content)))
    other = shutil.copytree(family.policy, tmp_path / "other")
    out, _ = talk(["What?"], family.policy, other, f"reward={family.path}", f"image=[{image.path}]")
    assert out.count(f"{shown(expected)}reward {score:.3f}\n") == 2


def test_an_image_goes_with_its_turn_when_the_context_is_full(talk, family, tmp_path):
    a, b = (write_image(tmp_path, seed) for seed in (0, 3))
    long = "?!" * 150
    out, err = talk([f"/image {a.path}", long, f"/image {b.path}", long], family.policy)
    assert out.endswith(shown(response(family, user_message(long, (b,)))))
    assert "no longer sees 0.png" in err


def test_what_cannot_take_an_image_is_named(talk, family, tmp_path):
    command = f"/image {write_image(tmp_path, 0).path}"
    write_chat_model(tmp_path / "blind", chat_bpe())
    write_decoder(tmp_path / "rm")
    (tmp_path / "notes.png").write_text("text")
    (tmp_path / "tools.py").write_text('def now() -> str:\n    """Tell the time."""\n    return "noon"\n')
    tools = f"environment.tools=[{{path: {tmp_path / 'tools.py'}, function: now}}]"
    cases = [
        (command, [tmp_path / "blind"], "blind (llama)"),
        (command, [f"reward={tmp_path / 'rm'}"], f"reward={tmp_path / 'rm'}"),
        (command, ["template=chatml"], "chatml"),
        ("", [tools, "image=0.png"], "image: "),
        ("/image nowhere.png", [], "nowhere.png"),
        (f"/image {tmp_path / 'notes.png'}", [], "notes.png"),
        (command, ["processor_kwargs.tiles=1"], "'tiles'"),
    ]
    for line, words, named in cases:
        _, err = talk([line], family.policy, *words, fails=True)
        assert named in err.partition("error")[2]
