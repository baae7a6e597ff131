"""Without a chat template, a transcript stays as written."""

import json

import pytest

from rlhf_cli.data.parse.formats import detect_format, parse_row, to_training
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.render.templates import TEMPLATES, resolve_template
from rlhf_cli.data.render.tokenize import make_encoder, tokenize_rows
from rlhf_cli.data.rows import Row, exact_prompt_columns, plain_prompt
from rlhf_cli.options.schema import PromptDataConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.score.rows import row_texts, score_line
from rlhf_cli.store.upgrade import upgrade_manifest
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.reward_models import write_decoder

TOKENIZER = byte_bpe()
PROMPTS = [
    "\n\nHuman: What is a floor?\n\nAssistant:",
    "Human:a\n\nAssistant:  b \n\n\nHuman: c\n\nHuman:\n\nAssistant:",
    "\n\nHuman: a\n\nAssistant: b" * 7 + "\n\nHuman: c\n\nAssistant:",
]
RESPONSE = "  A side.\n"
LAYOUTS = {
    "whole pair": lambda prompt: {"chosen": prompt + RESPONSE, "rejected": prompt + " No."},
    "pair": lambda prompt: {"prompt": prompt, "chosen": RESPONSE, "rejected": " No."},
    "response": lambda prompt: {"prompt": prompt, "response": RESPONSE},
    "ranking": lambda prompt: {"prompt": prompt, "responses": [RESPONSE, " No."], "ranks": [1, 2]},
    "text": lambda prompt: {"text": prompt + RESPONSE},
}


def parsed(values):
    row = Row(values, "row")
    return parse_row(row, detect_format(row))


def tokens(values, purpose="sft", template=TEMPLATES["none"]):
    (found,) = tokenize_rows(make_encoder(TOKENIZER), template, [to_training(parsed(values))], purpose)
    (sequence,) = found.sequences
    return sequence


def prompt_texts(folder, rows, template=TEMPLATES["none"]):
    prompts = prepare_prompts(PromptDataConfig(**data_keys(folder, rows)), TOKENIZER, template, print).train
    return [TOKENIZER.decode(prompt.token_ids) for prompt in prompts]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("purpose", ["sft", "dpo", "reward"])
def test_training_reads_the_text_as_written(layout, purpose):
    for prompt in PROMPTS:
        ids, trained = tokens(LAYOUTS[layout](prompt), purpose)
        assert TOKENIZER.decode(ids) == prompt + RESPONSE + "<|end|>"
        assert TOKENIZER.decode(ids[trained]).endswith(RESPONSE + "<|end|>")
        assert ":" not in TOKENIZER.decode(ids[trained])


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_policy_gets_the_prompt_as_written(tmp_path, layout):
    assert prompt_texts(tmp_path, list(map(LAYOUTS[layout], PROMPTS))) == PROMPTS


def test_a_prompt_keeps_its_own_ending(tmp_path):
    prompts = [PROMPTS[0] + " ", PROMPTS[0] + " It is"]
    assert prompt_texts(tmp_path, [{"prompt": prompt} for prompt in prompts]) == prompts


@pytest.mark.parametrize("layout", ["whole pair", "pair", "response", "ranking"])
@pytest.mark.parametrize("purpose", ["sft", "dpo", "reward"])
@pytest.mark.parametrize(("name", "mark"), [("transcript", "\n\n"), ("hh", "###")])
def test_the_template_with_its_marks_gives_a_transcript_the_same_tokens(name, mark, layout, purpose):
    prompt = f"{mark}Human: a{mark}Assistant: b{mark}Human: c{mark}Assistant:"
    row = json.loads(json.dumps(LAYOUTS[layout](prompt)).replace("  A side.\\n", " A side."))
    ids, trained = tokens(row, purpose, TEMPLATES[name])
    assert ids.tolist() == tokens(row, purpose).input_ids.tolist()
    assert TOKENIZER.decode(ids) == prompt + " A side.<|end|>"
    assert TOKENIZER.decode(ids[trained]) == " A side.<|end|>"


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("purpose", ["sft", "dpo", "reward"])
def test_the_transcript_template_trains_on_the_whitespace_as_written(layout, purpose):
    row = LAYOUTS[layout]("\n\nHuman:  a\n\nAssistant: b \n\n\nHuman:\nc\n\nAssistant:")
    for ours, written in zip(tokens(row, purpose, TEMPLATES["transcript"]), tokens(row, purpose), strict=True):
        assert ours.tolist() == written.tolist()


def test_a_text_with_the_marks_of_lmflow_is_trained_whole():
    text = "###Human: a###Assistant: b"
    ids, trained = tokens({"text": text}, template=TEMPLATES["chatml"])
    assert TOKENIZER.decode(ids[trained]) == text + "<|end|>"


def test_a_chat_template_gets_only_the_content():
    ids, _ = tokens(LAYOUTS["pair"](PROMPTS[0]), template=TEMPLATES["hh"])
    assert TOKENIZER.decode(ids) == "###Human: What is a floor?###Assistant: A side.<|end|>"


@pytest.mark.parametrize("prompt", PROMPTS)
def test_output_files_keep_the_marks(prompt):
    row = parsed({"prompt": prompt, "response": " Yes."})
    (text,) = row_texts(row)
    sample = {"prompt": plain_prompt(text.prompt), "response": "Yes."} | exact_prompt_columns(text.prompt, {})
    for line in (score_line(row, [text], [0.0], {}), sample):
        assert TOKENIZER.decode(tokens(line).input_ids) == prompt + " Yes.<|end|>"
    edited = {"prompt": "Why?", "response": "Yes.", "prompt_transcript": prompt}
    assert TOKENIZER.decode(tokens(edited).input_ids) == "Why?Yes.<|end|>"


def test_a_published_reward_model_reads_the_text_as_written(tmp_path):
    write_decoder(tmp_path / "rm", is_published=True)
    (source,) = open_reward(tmp_path / "rm").rewards.sources
    pair = LAYOUTS["whole pair"](PROMPTS[1])
    assert source.reader.inputs(row_texts(parsed(pair))).token_ids == TOKENIZER(list(pair.values())).input_ids


def test_a_model_keeps_the_form_that_it_was_trained_on(tmp_path):
    """All cases share one cache."""
    on_transcripts = {"data": [{"formats": ["hh"]}]}
    cases = [
        ({"template": "none"} | on_transcripts, "What is a floor?"),
        ({"template": "none", "data": [{"formats": ["text_only"]}]}, PROMPTS[0]),
        (TEMPLATES["none"].manifest_entries | on_transcripts, PROMPTS[0]),
    ]
    for manifest, expected in cases:
        upgraded = upgrade_manifest(manifest | {"schema_version": 2}, tmp_path)
        template = resolve_template("auto", upgraded, TOKENIZER)
        assert prompt_texts(tmp_path, [{"prompt": PROMPTS[0]}], template) == [expected]
        assert resolve_template("auto", template.manifest_entries | on_transcripts, TOKENIZER) == template
