"""All reward sources agree on a response's final answer, in training and after a trip through a file."""

import json

import numpy as np
import pytest

from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.render.tokenize import make_encoder
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.options.schema import PromptDataConfig, RewardConfig, SourceConfig, build
from rlhf_cli.reward import split_reasoning
from rlhf_cli.reward.model.inputs import decoder_inputs
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText, response_format, scored_response, stored_response
from rlhf_cli.rollout.storage import response_row, sample_of
from rlhf_cli.stages.score.rows import scorable_rows
from rlhf_cli.training.rl.responses import response_columns
from tests.support.data_tokenizers import byte_bpe
from tests.support.stage_cases import write_rows

CODE = 'def strip(text):\n    return re.sub(r"<think>.*</think>", "", text).split(\'</think>\')'
FENCED = "```python\n# removes <think> blocks\npass\n```"


@pytest.mark.parametrize(
    ("response", "reasoning", "answer"),
    [
        ("  4", "", "  4"),
        ("<think>\na\n</think>\n\n4", "a", "4"),
        ("It's 3, isn't it?</think> No, it's 4", "It's 3, isn't it?", "No, it's 4"),
        ("<think>a, so 4", "a, so 4", ""),
        ("<think>a</think>3<think>b</think>4", "a\nb", "4"),
        ("<think>a</think>4<think>or", "a\nor", "4"),
        ("<think>a</think>\n\n    return 4", "a", "    return 4"),
        ('<think>an odd " and ```\n</think>"4"', 'an odd " and ```', '"4"'),
        ("[THINK]a[/THINK]4", "a", "4"),
        ("<|channel>thought\na<channel|>4", "a", "4"),
        ("<|channel|>analysis<|message|>a<|channel|>final<|message|>4", "a", "4"),
        ("4\n<reasoning>a</reasoning>", "a", "4\n"),
        ("<think>a</reasoning> 4", "a</reasoning> 4", ""),
        ("<|channel|>analysis<|message|>a<|channel|>final <|constrain|>json<|message|>4", "a", "4"),
        (CODE, "", CODE),
        (f"<think>a</think>\n{FENCED}", "a", FENCED),
        ("Use `<think>` tags.", "", "Use `<think>` tags."),
    ],
)
def test_the_final_answer_follows_the_reasoning(response, reasoning, answer):
    assert split_reasoning(response) == (reasoning, answer)


def template(opening, closing, opens):
    thought = f"{{% if m.reasoning_content %}}{opening}{{{{ m.reasoning_content }}}}{closing}{{% endif %}}"
    return (
        f"{{% for m in messages %}}<|im_start|>{{{{ m.role }}}}:{thought}{{{{ m.content }}}}<|im_end|>{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<|im_start|>assistant:{opening if opens else ''}{{% endif %}}"
    )


def generated(folder, row, jinja, responses):
    """The samples of a policy with this template, and their format."""
    tokenizer = byte_bpe()
    tokenizer.chat_template = jinja
    chosen = resolve_template("tokenizer", None, tokenizer)
    data = PromptDataConfig(path=str(write_rows(folder / "prompts.jsonl", [row])), validation_split_percentage=0)
    (prompt,) = prepare_prompts(data, tokenizer, chosen, print).train
    samples = []
    for text in responses:
        ids = np.array(tokenizer.encode(text, add_special_tokens=False), np.int32)
        samples.append(Sample.from_response(prompt, Response(ids, text, len(ids), "eos")))
    return samples, response_format(tokenizer, chosen)


def through_a_file(folder, rows):
    data = SourceConfig(path=str(write_rows(folder / "responses.jsonl", rows)))
    return [text for _, (text,) in scorable_rows(data)]


def scores(source, folder, samples, format):
    """The scores in training, after checking that the stored responses get the same."""
    rewards = open_rewards(build(RewardConfig, {"sources": [source]}), None)
    texts = [scored_response(sample, format) for sample in samples]
    rows = [response_columns(text, sample, "policy", 0) for text, sample in zip(texts, samples, strict=True)]
    in_training = rewards.score(texts).total.tolist()
    assert rewards.score(through_a_file(folder, rows)).total.tolist() == in_training
    return in_training


@pytest.mark.parametrize("opens", [True, False])
@pytest.mark.parametrize(("opening", "closing"), [("<think>", "</think>"), ("<muse>", "</muse>")])
@pytest.mark.parametrize("source", ["math", "rouge"])
def test_an_answer_counts_only_after_the_reasoning(tmp_path, source, opening, closing, opens):
    start = "" if opens else opening
    responses = [f"{start}Maybe 4", f"{start}Maybe 3.{closing}4", f"{start}Maybe 4.{closing}3"]
    row = {"prompt": "2 + 2?", "ground_truth": "4"}
    samples, format = generated(tmp_path, row, template(opening, closing, opens), responses)
    assert scores({"type": source}, tmp_path, samples, format) == [0, 1, 0]

    rows = [s.prompt_columns | response_row(s, stored_response(s, scored_response(s, format))) for s in samples]
    assert [text.final_answer for text in through_a_file(tmp_path, rows)] == ["", "4", "3"], "as RAFT stores them"
    assert [sample_of(samples[0].prompt, json.loads(json.dumps(row))).text for row in rows] == responses


@pytest.mark.parametrize(
    ("prompt", "responses", "expected"),
    [
        ([{"role": "user", "content": "?"}, {"role": "assistant", "content": "<think>So"}], ["4", "</think>4"], [0, 1]),
        ([{"role": "user", "content": "?"}, {"role": "assistant", "content": "\\boxed{"}], ["4}", "4"], [1, 0]),
        ([{"role": "user", "content": "?"}, {"role": "assistant", "content": "\\boxed{4}? "}], ["No", "4"], [0, 1]),
        ([{"role": "user", "content": "?"}, {"role": "assistant", "content": "\\boxed{5}? "}], ["It is 4"], [1]),
        ("Start your response with:\n<think>", ["4", "<think>4"], [1, 0]),
    ],
)
def test_a_response_continues_what_its_prompt_started(tmp_path, prompt, responses, expected):
    row = {"prompt": prompt, "ground_truth": "4"}
    samples, format = generated(tmp_path, row, template("<think>", "</think>", opens=False), responses)
    assert scores({"type": "math"}, tmp_path, samples, format) == expected


def test_a_raw_prompt_can_open_the_reasoning(tmp_path):
    prompt = "User: 2 + 2?\nAssistant: <think>"
    jinja = template("<think>", "</think>", opens=False)
    samples, format = generated(tmp_path, {"text": prompt, "ground_truth": "4"}, jinja, ["4", "3</think>4"])
    assert scores({"type": "math"}, tmp_path, samples, format) == [0, 1]
    assert scored_response(samples[1], format).response == "3</think>4", "the prompt has the tag"
    foreign = through_a_file(tmp_path, [{"prompt": prompt, "response": sample.text} for sample in samples])
    assert [text.final_answer for text in foreign] == ["", "4"]


@pytest.mark.parametrize("response", ["Rude.<think></think>Kind.", "Kind.<thought>Rude.", "Rude.</think>Kind."])
def test_marks_within_a_response_hide_nothing_from_a_judge(response):
    assert ScoredText("", response).judged(with_reasoning=False) == response


@pytest.mark.parametrize("mark", ["think", "muse"])
def test_a_format_reward_sees_the_opening_tag_and_message_lists(tmp_path, mark):
    (tmp_path / "shape.py").write_text(
        "import re\n"
        "def shape(completions, **kwargs):\n"
        f"    return [type(c) is list and bool(re.match('<{mark}>.*</', c[0]['content'])) for c in completions]"
    )
    row = {"prompt": [{"role": "user", "content": "Start with <think>"}]}
    samples, format = generated(tmp_path, row, template(f"<{mark}>", f"</{mark}>", opens=True), [f"a</{mark}>4", "a"])
    source = {"type": "function", "path": str(tmp_path / "shape.py"), "function": "shape"}
    assert scores(source, tmp_path, samples, format) == [1, 0]


@pytest.mark.parametrize(("source", "expected"), [("math", [1, 0]), ("rouge", [0, 1])])
def test_a_stored_response_keeps_the_reference_that_its_source_uses(tmp_path, source, expected):
    messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "5"}]
    row = {"messages": messages, "ground_truth": "4"}
    samples, format = generated(tmp_path, row, template("<think>", "</think>", opens=False), ["4", "5"])
    assert scores({"type": source}, tmp_path, samples, format) == expected


@pytest.mark.parametrize("more", [{}, {"solution": "It is 4, checked in 3"}])
def test_an_answer_column_stays_the_reference(tmp_path, more):
    row = {"question": "2 + 2?", "answer": "4"} | more
    samples, format = generated(tmp_path, row, template("<think>", "</think>", opens=False), ["4", "3"])
    assert scores({"type": "math"}, tmp_path, samples, format) == [1, 0]


@pytest.mark.parametrize("response", ["a floor</think>4", "a floor"])
def test_a_reward_model_reads_the_opening_of_the_reasoning_once(tmp_path, response):
    (sample,), format = generated(tmp_path, {"prompt": "?"}, template("<think>", "</think>", opens=True), [response])
    texts = [scored_response(sample, format)]
    (ids,) = decoder_inputs(make_encoder(format.tokenizer), format.template, texts, 99).token_ids
    assert format.tokenizer.decode(ids).startswith(format.tokenizer.decode(sample.prompt_ids) + response)


@pytest.mark.parametrize("show_reasoning", [False, True])
def test_a_judge_sees_the_reasoning_only_on_request(tmp_path, show_reasoning):
    jinja = template("<think>", "</think>", opens=True)
    (sample,), format = generated(tmp_path, {"prompt": "?"}, jinja, ["Privately.</think>Publicly."])
    source = {"type": "judge", "url": "http://127.0.0.1:9/v1", "model": "m", "show_reasoning": show_reasoning}
    (judge,) = open_rewards(build(RewardConfig, {"sources": [source]}), None).sources
    question = judge.question([scored_response(sample, format)], 0).text
    assert "Publicly." in question
    assert ("<think>Privately." in question) is show_reasoning
