"""A saved chat template gives transformers, and every later stage, the tokens of training with one BOS."""

import pytest
from tokenizers import pre_tokenizers
from transformers import AutoTokenizer

from rlhf_cli.data.render.saved_template import saved_template
from rlhf_cli.data.render.score_token import OWN_TOKEN, ScoreToken, tokenize_for_training
from rlhf_cli.data.render.templates import TEMPLATES, resolve_template
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import DialogueRow, Message
from rlhf_cli.models.save import save_tokenizer
from rlhf_cli.options.schema import DataConfig
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like

MESSAGES = (Message("user", "a floor"), Message("assistant", "Yes"))
CHAT = [message.as_dict() for message in MESSAGES]
OWN = "  {% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}{{ '[assistant]' * add_generation_prompt }}"


def mistral_like():
    """Puts a space before a text, but not after a special token."""
    tokenizer = sentencepiece_like()
    tokenizer.backend_tokenizer.normalizer = None
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    return tokenizer


def prompt_in_transformers(tokenizer):
    return tokenizer.apply_chat_template(CHAT[:1], add_generation_prompt=True, return_dict=False)


@pytest.mark.parametrize("name", [*TEMPLATES, "tokenizer"])
@pytest.mark.parametrize(("make", "num_bos"), [(byte_bpe, 0), (sentencepiece_like, 1), (mistral_like, 1)])
def test_every_reader_of_a_policy_gets_the_prompt_of_training(make, num_bos, name):
    tokenizer = make()
    tokenizer.chat_template = OWN
    encoder = make_encoder(tokenizer)
    template = resolve_template(DataConfig(template=name, add_special_tokens=True), None, tokenizer)
    trained = encode_prompt(encoder, template, MESSAGES[:1]).tolist()
    assert trained.count(tokenizer.bos_token_id) == num_bos

    tokenizer.chat_template = saved_template(template, tokenizer)
    assert prompt_in_transformers(tokenizer) == trained
    for manifest in (template.manifest_entries, None):
        later = resolve_template("auto", manifest, tokenizer)
        assert (later.jinja, later.stop) == (template.jinja, template.stop)
        assert encode_prompt(encoder, later, MESSAGES[:1]).tolist() == trained
        assert saved_template(later, tokenizer) == tokenizer.chat_template
        plain = resolve_template(DataConfig(add_special_tokens=False), manifest, tokenizer)
        assert encode_prompt(encoder, plain, MESSAGES[:1]).tolist() == trained[num_bos:]


@pytest.mark.parametrize(("jinja", "adds"), [(OWN, False), ("{{ bos_token }}" + OWN, True)])
def test_a_template_stays_if_training_added_no_bos(jinja, adds):
    tokenizer = mistral_like()
    tokenizer.chat_template = jinja
    template = resolve_template(DataConfig(add_special_tokens=adds), None, tokenizer)
    assert saved_template(template, tokenizer) == jinja


@pytest.mark.parametrize("starts_from_saved_policy", [False, True])
@pytest.mark.parametrize("token", [OWN_TOKEN, ScoreToken("chat_or_text"), ScoreToken("eos"), ScoreToken("last")])
def test_a_reward_model_has_bos_exactly_if_its_training_had(token, starts_from_saved_policy):
    tokenizer = mistral_like()
    tokenizer.chat_template = TEMPLATES["chatml"].jinja
    if starts_from_saved_policy:
        tokenizer.chat_template = saved_template(TEMPLATES["chatml"], tokenizer)
    template = resolve_template("auto", None, tokenizer)
    (row,) = tokenize_for_training(make_encoder(tokenizer), template, token, [DialogueRow(MESSAGES, "row")])
    ((ids, is_response),) = row.sequences
    assert ids.tolist().count(tokenizer.bos_token_id) == (starts_from_saved_policy or token == OWN_TOKEN)
    assert tokenizer.decode(ids[is_response]).startswith("Yes")

    tokenizer.chat_template = saved_template(template, tokenizer, token)
    assert tokenizer.apply_chat_template(CHAT, return_dict=False) == ids.tolist()


def test_an_end_mark_of_plain_text_is_not_part_of_a_parsed_response(tmp_path):
    def saved(source, name):
        tokenizer = AutoTokenizer.from_pretrained(tmp_path / source)
        tokenizer.chat_template = saved_template(TEMPLATES[name], tokenizer)
        (tmp_path / name).mkdir()
        save_tokenizer(tokenizer, tmp_path / name)
        return AutoTokenizer.from_pretrained(tmp_path / name)

    mistral_like().save_pretrained(tmp_path / "base")
    tokenizer = saved("base", "chatml")
    prompt = tokenizer.decode(prompt_in_transformers(tokenizer))
    for content, ending in [("Yes ", "<|im_end|></s><pad>"), ("Yes", "</s>"), ("Ye", ""), ("", "<|im_end|></s>")]:
        assert tokenizer.parse_response(content + ending, prefix=prompt) == {"role": "assistant", "content": content}
    assert saved("chatml", "hh").response_template is None
