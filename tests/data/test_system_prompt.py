"""A run's system prompt and arguments are the defaults of its saved template, and later stages inherit them."""

import json

import pytest
from transformers import AutoTokenizer

from rlhf_cli.data.render.saved_template import saved_template
from rlhf_cli.data.render.score_token import OWN_TOKEN, tokenize_scored
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import DialogueRow, Message
from rlhf_cli.errors import ConfigError
from rlhf_cli.models.save.chat_template import update_processor_templates
from rlhf_cli.options.schema.data import PromptSourceConfig
from tests.support.chat_templates import TEMPLATES, with_template
from tests.support.data_tokenizers import byte_bpe
from tests.support.handoff_models import Variant, write_model
from tests.support.handoff_runs import ROWS, Project
from tests.support.stage_cases import compose, write_rows

TEXT = "Say \"hi\" and 'bye'.\n{a} {{ 1 + 1 }} {% endif %} {# c #} }] \\n \\中文\t😀 <think> image\r\n"
ASKED = {"role": "user", "content": "Why?"}
SAID = {"role": "assistant", "content": "So."}
PARTS = "{% for m in messages %}{{ m.role }}:{% for part in m.content %}{{ part.text }}{% endfor %};{% endfor %}"


def system(text):
    return {"role": "system", "content": text}


def resolved(tokenizer, **options):
    return resolve_template(PromptSourceConfig(path="rows", **options), None, tokenizer)


def trained(tokenizer, token=None, **options):
    """Give the tokenizer the template that a run with these options saves."""
    template = resolved(tokenizer, **options)
    tokenizer.chat_template = saved_template(template, tokenizer, token)
    return template


def rendered(tokenizer, *chat, **options):
    return tokenizer.apply_chat_template(list(chat), tokenize=False, **options)


@pytest.mark.parametrize("sentencepiece", [False, True])
@pytest.mark.parametrize("name", ["plain", "forgets", "chatml", "alpaca", "transcript"])
def test_the_default_is_rendered_like_a_system_message(name, sentencepiece, tmp_path):
    choice = "auto" if name in TEMPLATES else name
    reference = with_template(TEMPLATES.get(name, TEMPLATES["plain"]), sentencepiece)
    trained(reference, template=choice)
    tokenizer = with_template(TEMPLATES.get(name, TEMPLATES["plain"]), sentencepiece)
    template = trained(tokenizer, template=choice, system_prompt=TEXT)
    tokenizer.save_pretrained(tmp_path)
    saved = AutoTokenizer.from_pretrained(tmp_path)

    assert rendered(saved, ASKED, SAID) == rendered(reference, system(TEXT), ASKED, SAID)
    assert rendered(saved, system("Own."), ASKED) == rendered(reference, system("Own."), ASKED)
    expected = reference.apply_chat_template([system(TEXT), ASKED], add_generation_prompt=True, return_dict=False)
    for each in (template, resolved(saved), resolved(saved, template=choice)):
        assert encode_prompt(make_encoder(saved), each, [Message(**ASKED)]).tolist() == expected


def test_it_is_replaced_removed_and_not_given_to_raw_text():
    tokenizer = with_template(TEMPLATES["plain"])
    original = tokenizer.chat_template
    trained(tokenizer, system_prompt="FIRST")
    assert resolved(tokenizer, template="none").system_prompt == ""
    trained(tokenizer, system_prompt="SECOND")
    trained(tokenizer)
    text = rendered(tokenizer, ASKED)
    assert (text.count("FIRST"), text.count("SECOND")) == (0, 1)
    trained(tokenizer, system_prompt="")
    assert tokenizer.chat_template == original


def test_a_reward_model_reads_it_in_training_and_in_transformers():
    tokenizer = byte_bpe()
    template = trained(tokenizer, OWN_TOKEN, template="chatml", system_prompt=TEXT)
    row = DialogueRow((Message(**ASKED), Message(**SAID)))
    for each in (template, resolved(tokenizer)):
        (found,) = tokenize_scored(make_encoder(tokenizer), each, OWN_TOKEN, [row])
        text = tokenizer.decode(found.sequences[0].input_ids)
        assert text == rendered(tokenizer, ASKED, SAID)
        assert text.count(TEXT) == 1


def test_a_processor_keeps_its_own_template_and_gets_the_prompt_as_a_part(tmp_path):
    tokenizer = with_template(TEMPLATES["plain"])
    tokenizer.save_pretrained(tmp_path / "base")
    trained(tokenizer, system_prompt="Be brief.")
    tokenizer.save_pretrained(tmp_path / "model")
    file = tmp_path / "model/chat_template.json"
    file.write_text(json.dumps({"chat_template": PARTS}))
    update_processor_templates(tmp_path / "base", tmp_path / "model")
    question = {"role": "user", "content": [{"type": "text", "text": "Why?"}]}
    own = json.loads(file.read_text())["chat_template"]
    assert rendered(tokenizer, question, chat_template=own) == "system:Be brief.;user:Why?;"


@pytest.mark.parametrize(
    "jinja",
    [
        "{% for m in messages if m.role != 'system' %}{{ m.content }}{% endfor %}",
        "{% for m in messages %}{{ raise_exception('no') if m.role == 'system' else m.content }}{% endfor %}",
    ],
)
def test_a_template_without_system_messages_is_an_error(jinja):
    with pytest.raises(ConfigError, match=r"data\.system_prompt"):
        resolved(with_template(jinja), system_prompt="Be brief.")


@pytest.mark.parametrize(
    ("word", "expected"),
    [("'{{ a }}, \"b\": 中文'", '{{ a }}, "b": 中文'), ("''", ""), ("", ""), ("null", None)],
)
def test_its_argument_stays_text(word, expected, tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", [{"text": "a"}])
    words = ("model.path=owner/name", f"data.path={data}", f"data.system_prompt={word}")
    assert compose("sft", words).config.data.system_prompt == expected


def test_arguments_become_defaults_that_can_be_overridden_and_removed():
    tokenizer = with_template("{{ persona | default('') | tojson }}" + TEMPLATES["forgets"])
    original = tokenizer.chat_template
    arguments = {"enable_thinking": False, "persona": {"name": TEXT, "age": [None, 1.5]}}
    expected = rendered(tokenizer, ASKED, add_generation_prompt=True, **arguments)
    trained(tokenizer, chat_template_kwargs=arguments | {"other": 1})
    assert rendered(tokenizer, ASKED, add_generation_prompt=True) == expected
    assert "</think>" not in rendered(tokenizer, ASKED, add_generation_prompt=True, enable_thinking=True)
    assert resolved(tokenizer).arguments == arguments
    trained(tokenizer, chat_template_kwargs=dict.fromkeys(arguments))
    assert tokenizer.chat_template == original


def test_a_misspelled_argument_is_an_error():
    with pytest.raises(ConfigError, match=r"chat_template_kwargs.*'thinking'.*'enable_thinking'"):
        resolved(with_template(TEMPLATES["forgets"]), chat_template_kwargs={"thinking": False})


@pytest.mark.slow
def test_the_system_message_of_all_rows_becomes_the_default(run_on_ranks, tmp_path):
    def default_of(run):
        return (
            rendered(AutoTokenizer.from_pretrained(run / "model"), ASKED).partition("###Human")[0].removeprefix("<s>")
        )

    project = Project(tmp_path, run_on_ranks)
    write_model(tmp_path / "base", Variant("rm", "eos"))
    words = (f"model.path={tmp_path}/base", "data.template=hh")
    rows = [{"system": "be kind", "prompt": prompt, "response": chosen} for prompt, chosen, _ in ROWS]
    write_rows(tmp_path / "sft.jsonl", rows)
    sft = project.run("sft", *words)
    assert default_of(sft) == default_of(project.run("dpo", f"model.path={sft}")) == "be kind"
    assert "the system prompt 'be kind'" in (tmp_path / "sft.log").read_text()
    assert default_of(project.run("sft", *words, "data.system_prompt=''", name="private")) == ""

    write_rows(tmp_path / "sft.jsonl", [rows[0], rows[0] | {"system": "be brief"}, *rows])
    assert default_of(project.run("sft", *words, name="mixed")) == ""
