"""A model without a chat template gets chatml for rows with roles, and nothing else changes."""

import csv
import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare.roles import has_roles
from rlhf_cli.options.automatic.composed import PlannedCommand, planning
from rlhf_cli.options.schema import DataConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.inputs import load_tokenizer_bundle
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.stage_cases import compose, words, words_from, write_rows

RUN = "tests.support.stage_cases:run_sft"
ASKED = {"role": "user", "content": "Hi"}
YES = {"role": "assistant", "content": "Yes"}
NO = {"role": "assistant", "content": "No"}
CHAT = {"messages": [ASKED, YES]}
PAIR = {"chosen": [ASKED, YES], "rejected": [ASKED, NO]}
STRINGS = {"prompt": "Hi", "response": "Yes"}
TRANSCRIPT = "\n\nHuman: Hi\n\nAssistant:"


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (CHAT, True),
        (PAIR, True),
        ({"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Yes"}]}, True),
        ({"prompt": [ASKED], "completion": [YES]}, True),
        ({"prompt": [ASKED], "responses": ["Yes", "No"], "ranks": [1, 2]}, True),
        ({"messages": [ASKED], "chosen": "Yes", "rejected": "No"}, True),
        ({"text": "Hi"}, False),
        (STRINGS, False),
        (STRINGS | {"system": "Be brief."}, False),
        ({"prompt": "Hi", "responses": ["Yes", "No"], "ranks": [1, 2]}, False),
        ({"chosen": TRANSCRIPT + " Yes", "rejected": TRANSCRIPT + " No"}, False),
        (STRINGS | {"prompt_messages": [ASKED], "prompt_transcript": TRANSCRIPT}, False),
        (CHAT | {"input_ids": [5, 6], "labels": [-100, 6]}, False),
    ],
)
def test_rows_with_roles(row, expected, tmp_path):
    assert has_roles(DataConfig(**data_keys(tmp_path, [row]))) == expected


def test_messages_count_in_any_file_and_after_a_bad_row(tmp_path):
    write_rows(tmp_path / "a.jsonl", [STRINGS] * 200)
    with (tmp_path / "b.csv").open("w") as file:
        csv.writer(file).writerows([["messages"], ["[{"], [json.dumps(CHAT["messages"])]])
    assert has_roles(DataConfig(path=str(tmp_path), limit=1))
    assert not has_roles(DataConfig(path=str(tmp_path), row_format="{messages}"))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    for name, model_class in {"base": LlamaForCausalLM, "head": LlamaForSequenceClassification}.items():
        model_class(LlamaConfig(vocab_size=340, num_labels=1, **sizes)).save_pretrained(folder / name)
        byte_bpe().save_pretrained(folder / name)
    write_rows(folder / "pairs.jsonl", [PAIR])
    return folder


def planned_template(models, stage, model, *options):
    config = compose(stage, (f"model.path={models / model}", f"data.path={models}/pairs.jsonl", *options)).config
    return load_tokenizer_bundle(config, models, None).template.name


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("sft base", "chatml"),
        ("rm base", "chatml"),
        ("rm head", "none"),
        ("dpo base", "none"),
        ("sft base data.template=none", "none"),
        ("sft base defaults_of=0.8.0", "none"),
        ("rm base defaults_of=0.5.0", "none"),
    ],
)
def test_only_sft_and_a_new_reward_model_choose_a_template(command, expected, models):
    assert planned_template(models, *command.split()) == expected


@pytest.mark.parametrize(("name", "expected"), [("auto", "chatml"), ("none", "none")])
def test_a_run_and_its_model_keep_their_template(name, expected, models, train, tmp_path):
    data = write_rows(tmp_path / "chats.jsonl", [CHAT] * 8)
    run = train("run", words(data, data__template=name, train__max_steps=1))
    for model in (run, run / "model"):
        assert (planned_template(models, "rm", model) == "none") == (expected == "none")
    with planning(PlannedCommand(resumed=run)):
        assert planned_template(models, "sft", "base") == expected
    if expected == "none":
        return
    tokenizer = AutoTokenizer.from_pretrained(run / "model")
    ids = tokenizer.apply_chat_template([ASKED], return_dict=False)
    assert tokenizer.decode(ids) == "<|im_start|>user\nHi<|im_end|>\n"

    write_json(run / "manifest.json", read_manifest(run) | {"started_by": "0.8.0", "template": None})
    with planning(PlannedCommand(resumed=run)):
        assert planned_template(models, "sft", "base") == "none"


def test_the_card_and_the_guide_give_pipeline_the_template_and_stops_of_an_adapter(models, train, tmp_path):
    data = write_rows(tmp_path / "chats.jsonl", [CHAT] * 8)
    options = words(data, data__template="auto", lora__enabled=True, train__max_steps=1)
    folder = train("run", words_from(models / "base", options)) / "model"
    guide = Path(__file__).parents[3] / "docs/guides/sft.md"
    for page, placeholder in [(folder / "README.md", "MODEL"), (guide, "runs/sft/model")]:
        example = page.read_text("utf-8").partition("```python")[2].partition("```")[0]
        variables = {}
        exec(example.replace(placeholder, str(folder)).replace("tokens=64", "tokens=1"), variables)
        generate = variables["generate"]
        forced = [[[generate.tokenizer.convert_tokens_to_ids("<|im_end|>")], 100.0]]
        (result,) = generate([ASKED], max_new_tokens=3, sequence_bias=forced, return_tensors=True)
        text = generate.tokenizer.decode(result["generated_token_ids"])
        assert text == "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n<|im_end|>"
