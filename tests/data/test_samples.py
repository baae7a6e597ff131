"""Generated responses as data: their endings, their verdicts, the held-out problems, and a column with reasoning."""

import json

import pytest

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.feedback import prepare_feedback
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.templates import TEMPLATES, resolve_template
from rlhf_cli.errors import DataError
from rlhf_cli.options import schema
from rlhf_cli.options.schema.options import UnsetFloat
from rlhf_cli.stages.annotate.items import read_items
from rlhf_cli.stages.annotate.results import write_results
from rlhf_cli.stages.annotate.study import Showing
from rlhf_cli.stages.score.comparisons import write_comparisons
from tests.support import chat_templates
from tests.support.stage_cases import write_rows
from tests.support.studies import make_study

TOKENIZER = chat_templates.with_template(chat_templates.TEMPLATES["forgets"])
STAGES = {
    "sft": (schema.DataConfig, prepare_text),
    "dpo": (schema.PreferenceDataConfig, prepare_comparisons),
    "rm": (schema.ComparisonDataConfig, prepare_comparisons),
    "kto": (schema.FeedbackDataConfig, prepare_feedback),
}
ASKED = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"
FINISHED = "<think>\nAdd.\n</think>\n\n4"
CUT = "<think>\nHmm, let me "


def template_named(name):
    if name in TEMPLATES:
        return TEMPLATES[name]
    return resolve_template("tokenizer", None, chat_templates.with_template(chat_templates.TEMPLATES[name]))


@pytest.fixture
def read(tmp_path):
    def prepare(stage, rows, template="forgets", **options):
        path = write_rows(tmp_path / "data.jsonl", rows) if isinstance(rows, list) else rows
        config, function = STAGES[stage]
        data = config(path=str(path), cache_dir=str(tmp_path / "cache"), **options)
        return function(data, TOKENIZER, "digest", template_named(template), print)

    return prepare


def texts(rows, only_trained=False):
    spans = map(slice, rows.offsets[:-1], rows.offsets[1:], strict=True)
    return [TOKENIZER.decode(rows.input_ids[s][rows.trained[s]] if only_trained else rows.input_ids[s]) for s in spans]


def sample(response, ending="eos", prompt="q", **columns):
    return {"prompt": prompt, "response": response, "policy": "p", "prompt_row": 0, "ending": ending, **columns}


def pair(rejected, prompt="q"):
    return {"prompt": prompt, "chosen": FINISHED, "rejected": rejected, "endings": [None, "length"]}


# --- endings


@pytest.mark.parametrize("name", ["plain", "keeps", "forgets", "opens", "strips", "returns"])
@pytest.mark.parametrize("sampled", ["<think>\nHmm, let me ", "<think>\nAdd.</think> It is ", "It is "])
def test_a_cut_response_follows_the_generation_prompt_as_it_was_sampled(read, name, sampled):
    tokenizer = chat_templates.with_template(chat_templates.TEMPLATES[name])
    question = [{"role": "user", "content": "q"}]
    prompt = tokenizer.apply_chat_template(question, tokenize=False, add_generation_prompt=True)
    opening = "<think>\n" if prompt.endswith("<think>\n") else ""  # `rlhf generate` stores it with the response
    rows = read("dpo", [pair(opening + sampled)], name).train
    assert texts(rows)[1] == prompt + sampled
    assert texts(rows, only_trained=True)[1] == sampled
    assert texts(rows)[0].endswith(("4<|im_end|>", "4" + TOKENIZER.eos_token))


@pytest.mark.parametrize(
    ("template", "prompt", "expected"),
    [
        ("hh", "q", " It is"),
        ("none", "q", "It is"),
        ("none", "\n\nHuman: q\n\nAssistant:", " It is"),
        ("forgets", [{"role": "user", "content": "q"}, {"role": "assistant", "content": "<think>\nSo:"}], "It is"),
    ],
)
def test_a_cut_response_gets_back_the_space_before_it(read, template, prompt, expected):
    assert texts(read("dpo", [pair("It is", prompt)], template).train, only_trained=True)[1] == expected


def test_kto_reads_the_ending_of_a_response_and_of_a_pair(read):
    single = [sample(FINISHED, label=True), sample(CUT, "length", label=False)]
    for rows in (single, [pair(CUT)]):
        assert texts(read("kto", rows).train) == [f"{ASKED}{FINISHED}<|im_end|>", ASKED + CUT]


def test_a_reward_model_reads_open_reasoning_unchanged_up_to_its_scored_token(read):
    end = f"<|im_end|>\n{TOKENIZER.eos_token}"
    assert texts(read("rm", [pair(CUT)]).train) == [ASKED + FINISHED + end, ASKED + CUT + end]


def test_only_the_last_turn_of_a_cut_episode_lacks_its_end(read):
    call = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f", "arguments": {}}}]}
    episode = [call, {"role": "tool", "content": "7"}, {"role": "assistant", "content": "It is"}]
    rows = read("kto", [sample(episode, "length", label=0), sample([call], "length", label=0)], "keeps").train
    called = '<call>{"name": "f", "arguments": {}}</call><|im_end|>'
    assert texts(rows, only_trained=True) == [called + "It is", called]


def test_sft_skips_and_counts_unfinished_responses(read):
    found = read("sft", [sample(ending, ending) for ending in ("eos", "stop", "length", "turns", "crash")], "plain")
    assert texts(found.train, only_trained=True) == ["eos<|im_end|>", "stop<|im_end|>"]
    assert found.info[0]["dropped"] == {"unfinished response": 3}
    assert "ending" not in found.info[0]["other_columns"]


def test_sft_takes_a_finished_response_of_the_best_rank(read):
    ranking = {"prompt": "q", "responses": ["a", "b", "c"], "endings": ["length", None, None]}
    found = read("sft", [ranking | {"scores": [1, 1, 0]}, ranking | {"scores": [2, 1, 0]}], "plain")
    assert texts(found.train, only_trained=True) == ["b<|im_end|>"]
    assert found.info[0]["dropped"] == {"unfinished response": 1}


def test_an_explicit_format_trains_cut_responses_without_an_end(read):
    assert texts(read("sft", [sample(CUT, "length")], format="text2text").train) == [ASKED + CUT]


@pytest.mark.parametrize("ending", ["happy", "crash", "They lived on.", None, ["length"], {"kind": "length"}])
def test_the_ending_of_a_story_is_only_a_column(read, ending):
    found = read("sft", [{"prompt": "q", "response": "Once.", "ending": ending}], "plain")
    assert texts(found.train, only_trained=True) == ["Once.<|im_end|>"]
    assert found.info[0]["other_columns"] == ["ending"]


def test_comparisons_keep_the_endings_also_when_they_are_scored_again(read, tmp_path):
    write_rows(tmp_path / "scores.jsonl", [sample(CUT, "length", score=0), sample(FINISHED, score=1)])
    for _ in range(2):
        write_comparisons(tmp_path)
        assert texts(read("dpo", tmp_path / "comparisons.jsonl").train)[0] == ASKED + CUT
        ranking = json.loads((tmp_path / "comparisons.jsonl").read_text())
        write_rows(tmp_path / "scores.jsonl", [ranking | {"ranks": [2, 1]}])


@pytest.mark.parametrize("mode", ["compare", "rank", "rate"])
def test_judgements_keep_the_endings(read, tmp_path, mode):
    path = write_rows(tmp_path / "responses.jsonl", [sample(CUT, "length"), sample(FINISHED)])
    items = read_items(schema.SourceConfig(path=str(path)), schema.AnnotationConfig(mode=mode), print).items
    study = make_study(tmp_path / "run", items, mode=mode)
    answers = [{"ratings": {"quality": n}} for n in (1, 5)] if mode == "rate" else [{"ranks": [2, 1]}]
    study.judgements["me"] = {Showing(number, False): {"answer": answer} for number, answer in enumerate(answers)}
    write_results(study, tmp_path / "run")
    found = read("dpo", tmp_path / "run/comparisons.jsonl").train
    assert set(texts(found)) == {f"{ASKED}{FINISHED}<|im_end|>", ASKED + CUT}


# --- verdicts


@pytest.mark.parametrize("options", [{}, {"format": "text2text"}])
def test_sft_trains_only_finished_and_correct_responses(read, options):
    rows = [sample(f"{correct}", score=1, correct=correct) for correct in (True, False, None)]
    found = read("sft", [*rows, sample("cut", "length", score=1, correct=True)], "plain", **options)
    assert texts(found.train, only_trained=True) == ["True<|im_end|>"]
    assert found.info[0]["dropped"] == {
        "incorrect response": 1,
        "response without a verdict": 1,
        "unfinished response": 1,
    }


@pytest.mark.parametrize("columns", [{"correct": False}, {"correct": "B", "score": 1}, {"correct": 0, "score": 1}])
def test_the_answer_to_a_question_is_not_a_verdict(read, columns):
    assert len(read("sft", [sample("No.", **columns)]).train) == 1


@pytest.mark.parametrize("percentage", [1.0, 10.0, 35.0, UnsetFloat(0.0)])
@pytest.mark.parametrize(("num_problems", "num_samples"), [(2, 30), (4, 13), (23, 3)])
def test_the_samples_of_a_problem_stay_on_one_side(read, percentage, num_problems, num_samples):
    rows = [sample(f"{p} {n}", prompt=f"q{p}") for n in range(num_samples) for p in range(num_problems)]
    found = read("sft", rows, "plain", validation_split_percentage=percentage)
    train, held_out = ({text.split()[0] for text in texts(side, only_trained=True)} for side in found[:2])
    assert train.isdisjoint(held_out)
    assert len(found.train) + len(found.eval) == len(rows)


# --- reasoning


@pytest.mark.parametrize(
    "columns",
    [
        {"reasoning_content": "Add."},
        {"reasoning": "Add."},
        {"thinking": "Add."},
        {"reasoning_content": None, "thinking": True, "reasoning": "Add."},
        {"reasoning": "Add.", "answer": FINISHED},
    ],
)
def test_a_column_with_reasoning_is_trained_once(read, columns):
    assert texts(read("sft", [{"question": "q", "answer": "4", **columns}]).train) == [f"{ASKED}{FINISHED}<|im_end|>"]


@pytest.mark.parametrize("value", ["on", "False", "1", True, 0, None, ""])
def test_a_flag_is_not_reasoning(read, value):
    found = read("sft", [{"question": "q", "answer": "4", "reasoning": value}], "keeps")
    assert texts(found.train) == [f"{ASKED}4<|im_end|>"]


def test_reasoning_in_steps_is_rejected_rather_than_dropped(read):
    with pytest.raises(DataError, match="'reasoning'"):
        read("sft", [{"question": "q", "answer": "4", "reasoning": ["Add.", "Check."]}])


def test_rewards_still_get_the_column_of_a_prompt(tmp_path):
    path = write_rows(tmp_path / "data.jsonl", [{"question": "q", "answer": "4", "reasoning": "Add."}])
    data = schema.PromptDataConfig(path=str(path), cache_dir=str(tmp_path / "cache"))
    (prompt,) = prepare_prompts(data, TOKENIZER, template_named("keeps"), print).train
    assert prompt.columns == {"reference": "4", "reasoning": "Add."}
