"""The column `documents` reaches the chat template."""

import json

import pytest

from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import exact_prompt_columns
from rlhf_cli.options.schema import DataConfig, PromptDataConfig
from tests.support.conversations import CHAT
from tests.support.data_tokenizers import chat_bpe, data_keys

DOCUMENTS = [[], [{"title": "a", "text": "An oak."}], [{"title": "a", "text": "An elm."}]]


@pytest.mark.parametrize("stored", [list, json.dumps, repr])
def test_rows_have_the_text_of_transformers(tmp_path, stored):
    tokenizer = chat_bpe()
    tokenizer.chat_template = "{% for d in documents or [] %}{{ d.text }}{% endfor %}" + tokenizer.chat_template
    template = resolve_template("auto", None, tokenizer)
    keys = data_keys(tmp_path, [{"messages": CHAT, "documents": stored(each)} for each in DOCUMENTS], deduplicate=True)
    text = prepare_text(DataConfig(**keys), tokenizer, "", template, print)
    prompts = prepare_prompts(PromptDataConfig(**keys), tokenizer, template, print).train
    for number, documents in enumerate(DOCUMENTS):
        expected = tokenizer.apply_chat_template(CHAT, documents=documents, tokenize=False)
        assert tokenizer.decode(text.train.row(number)[0]) + "\n" == expected
        assert tokenizer.decode(prompts[number].token_ids) + "Oak<|im_end|>\n" == expected
    assert not text.info[0].get("other_columns")
    assert exact_prompt_columns(prompts[1].messages, prompts[1].columns)["documents"] == stored(DOCUMENTS[1])


@pytest.mark.parametrize(("value", "entry"), [(DOCUMENTS[1], "template_notes"), (["An oak."], "other_columns")])
def test_documents_that_no_model_reads_are_reported(tmp_path, value, entry):
    tokenizer = chat_bpe()
    data = DataConfig(**data_keys(tmp_path, [{"messages": CHAT, "documents": value}]))
    (info,) = prepare_text(data, tokenizer, "", resolve_template("auto", None, tokenizer), print).info
    assert "documents" in str(info[entry])


def test_documents_leave_the_held_out_prompts_as_they_were(tmp_path):
    tokenizer = chat_bpe()

    def held_out(column):
        rows = [{"prompt": f"q{number}", column: [{"text": f"d{number}"}]} for number in range(400)]
        data = PromptDataConfig(**data_keys(tmp_path, rows, num_held_out=8))
        return [p.text for p in prepare_prompts(data, tokenizer, resolve_template("auto", None, tokenizer), print).eval]

    assert held_out("documents") == held_out("unread")
