"""A model without a chat template gets the one that marks the turns of its data."""

import csv
import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare.roles import spellings
from rlhf_cli.errors import DataError
from rlhf_cli.options.automatic.composed import PlannedCommand, planning
from rlhf_cli.options.schema import DataConfig, PromptDataConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.rl.sources import find_paths
from rlhf_cli.training.run.data.inputs import load_policy_bundle, load_tokenizer_bundle
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.stage_cases import compose, rm_words, words, words_from, write_rows

RUN = "tests.support.stage_cases:run_sft"
ASKED = {"role": "user", "content": "Hi"}
YES = {"role": "assistant", "content": "Yes"}
NO = {"role": "assistant", "content": "No"}
CHAT = {"messages": [ASKED, YES]}
PAIR = {"chosen": [ASKED, YES], "rejected": [ASKED, NO]}
STRINGS = {"prompt": "Hi", "response": "Yes"}
TRANSCRIPT = "\n\nHuman: Hi\n\nAssistant:"
LMFLOW = "###Human: Hi###Assistant:"


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (CHAT, "messages"),
        (PAIR, "messages"),
        ({"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Yes"}]}, "messages"),
        ({"prompt": [ASKED], "completion": [YES]}, "messages"),
        ({"prompt": [ASKED], "responses": ["Yes", "No"], "ranks": [1, 2]}, "messages"),
        ({"messages": [ASKED], "chosen": "Yes", "rejected": "No"}, "messages"),
        ({"text": "Hi"}, None),
        ({"chosen": "Yes", "rejected": "No"}, None),
        (STRINGS, "strings"),
        (STRINGS | {"system": "Be brief."}, "columns"),
        (STRINGS | {"history": [["Who?", "Me."]]}, "columns"),
        ({"prompt": "Hi", "responses": ["Yes", "No"], "ranks": [1, 2]}, "strings"),
        ({"chosen": TRANSCRIPT + " Yes", "rejected": TRANSCRIPT + " No"}, "transcript"),
        ({"text": TRANSCRIPT + " Yes"}, "transcript"),
        ({"prompt": TRANSCRIPT, "response": " Yes"}, "transcript"),
        (STRINGS | {"prompt_messages": [ASKED], "prompt_transcript": TRANSCRIPT}, "transcript"),
        ({"positive": LMFLOW + " Yes", "negative": LMFLOW + " No"}, "hh"),
        ({"text": LMFLOW + " Yes"}, None),
        (CHAT | {"input_ids": [5, 6], "labels": [-100, 6]}, None),
    ],
)
def test_the_spelling_of_turns(row, expected, tmp_path):
    assert spellings(DataConfig(**data_keys(tmp_path, [row]))) == {expected} - {None}


def test_messages_count_in_any_file_and_after_a_bad_row(tmp_path):
    write_rows(tmp_path / "a.jsonl", [STRINGS] * 200)
    with (tmp_path / "b.csv").open("w") as file:
        csv.writer(file).writerows([["messages"], ["[{"], [json.dumps(CHAT["messages"])]])
    assert "messages" in spellings(DataConfig(path=str(tmp_path), limit=1))
    assert not spellings(DataConfig(path=str(tmp_path), row_format="{messages}"))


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
        ("dpo base", "chatml"),
        ("sft base data.template=none", "none"),
    ],
)
def test_a_stage_chooses_a_template_for_messages(command, expected, models):
    assert planned_template(models, *command.split()) == expected


@pytest.mark.parametrize(
    ("row", "options", "in_sft", "in_dpo"),
    [
        ({"text": "Hi"}, {"data__template": "none"}, "chatml", "chatml"),
        (STRINGS, {}, "chatml", "none"),
        ({"text": TRANSCRIPT + " Yes"}, {}, "transcript", "transcript"),
    ],
)
def test_the_template_for_messages_after_an_earlier_run(row, options, in_sft, in_dpo, models, train, tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", [row] * 8)
    run = train("run", words(data, **{"data__template": "auto", "train__max_steps": 1} | options))
    assert (planned_template(models, "sft", run), planned_template(models, "dpo", run)) == (in_sft, in_dpo)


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

    write_json(
        run / "manifest.json", read_manifest(run) | {"schema_version": 2, "started_by": "0.8.0", "template": None}
    )
    with planning(PlannedCommand(resumed=run)):
        assert planned_template(models, "sft", "base") == "none"


@pytest.mark.parametrize(("prompt", "expected"), [([ASKED], "strings"), ([ASKED, YES, ASKED], "messages")])
def test_a_prompt_of_one_message_has_no_turns(prompt, expected, tmp_path):
    assert spellings(PromptDataConfig(**data_keys(tmp_path, [{"prompt": prompt}]))) == {expected}


def test_the_turns_of_an_agent_get_marks_or_an_error(models, train, tmp_path):
    prompts = write_rows(tmp_path / "prompts.jsonl", [{"prompt": "Hi"}])
    (tmp_path / "agent.py").write_text("def solve(prompt, base_url): ...")
    options = (f"data.path={prompts}", "reward.sources=[{type: math}]", f"environment.agent={tmp_path}/agent.py:solve")
    assert load_policy_bundle(compose("grpo", (f"model.path={models}/base", *options)).config).template.name == "chatml"

    run = train("run", words(write_rows(tmp_path / "rows.jsonl", [STRINGS] * 8), data__template="auto"))
    with pytest.raises(DataError, match=r"data\.strict_template=false"):
        load_policy_bundle(compose("grpo", (f"model.path={run}", *options)).config)
    accepted = compose("grpo", (f"model.path={run}", *options, "data.strict_template=false")).config
    template = load_policy_bundle(accepted).template
    assert (template.name, template.has_read) == ("none", ("prompts",))

    write_rows(prompts, [{"prompt": LMFLOW}])
    assert load_policy_bundle(compose("grpo", (f"model.path={models}/base", *options)).config).template.name == "hh"


@pytest.mark.parametrize(
    "shared", [{"data__template": "chatml"}, {"data__template": "auto", "data__system_prompt": "x"}]
)
def test_a_shared_format_does_not_reach_a_reward_model_for_plain_text(shared, models, train, tmp_path):
    data = write_rows(tmp_path / "texts.jsonl", [{"chosen": f"Yes {n}", "rejected": f"No {n}"} for n in range(8)])
    options = words_from(models / "base", rm_words(data, train__max_steps=1, **shared))
    run = train("run", options, case="tests.support.stage_cases:run_rm")
    assert open_reward(run).score(["Yes"], [" 1"]) == pytest.approx(open_reward(run).score(None, ["Yes 1"]))


def test_a_reward_model_that_read_transcripts_without_a_template_rejects_other_prompts(models, train, tmp_path):
    rows = [{"chosen": f"{TRANSCRIPT} Yes {n}", "rejected": f"{TRANSCRIPT} No"} for n in range(8)]
    data = write_rows(tmp_path / "pairs.jsonl", rows)
    options = words_from(models / "base", rm_words(data, data__template="none", train__max_steps=1))
    run = train("run", options, case="tests.support.stage_cases:run_rm")
    manifest = read_manifest(run)
    del manifest["template_options"]["has_read"]  # as in release 0.9.0
    write_json(run / "manifest.json", manifest | {"schema_version": 2, "started_by": "0.9.0"})
    marked = open_reward(run, template="transcript").score(["Hi"], ["Yes"])
    assert open_reward(run, strict_template=False).score(["Hi"], ["Yes"]) != marked
    with pytest.raises(DataError, match="template=transcript"):
        open_reward(run).score(["Hi"], ["Yes"])


def test_a_reward_model_keeps_the_system_message_of_all_its_rows(models, train, tmp_path):
    rows = [{"system": "Be kind.", "prompt": f"Hi {n}", "chosen": "Yes", "rejected": "No"} for n in range(8)]
    options = words_from(models / "base", rm_words(write_rows(tmp_path / "pairs.jsonl", rows), train__max_steps=1))
    reward = open_reward(train("run", options, case="tests.support.stage_cases:run_rm"))
    own, other = reward.score(
        [[{"role": "system", "content": text}, ASKED] for text in ("Be kind.", "No.")], ["Yes"] * 2
    )
    assert reward.score(["Hi"], ["Yes"])[0] == pytest.approx(own) != other


def test_the_reference_may_lack_the_template_that_the_prompts_give_the_policy(models, train, tmp_path):
    run = train("run", words(write_rows(tmp_path / "texts.jsonl", [{"text": "Hi"}] * 8), data__template="auto"))
    prompts = write_rows(tmp_path / "prompts.jsonl", [{"prompt": [ASKED, YES, ASKED]}])
    options = (f"model.path={run}", f"ppo.ref={run}", f"data.path={prompts}", "reward.sources=[{type: math}]")
    config = compose("ppo", options).config
    bundle = load_policy_bundle(config)
    assert bundle.template.name == "chatml"
    assert find_paths(config, bundle)[1] == str(run / "model")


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
