"""Reward functions in the calling conventions of TRL, verl and OpenRLHF, and what None does."""

import json
import multiprocessing
import textwrap
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.files import write_rows
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.prompts import open_row
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import ConfigError, DataError, RunFailed
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, SourceConfig, build, to_dict
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.function.conventions import detect_convention, read_parameters
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ResponseFormat, ScoredText, TrainerState
from rlhf_cli.training.run.result_key import result_key

QUESTION = {"prompt": "Capital of Peru?", "answer": "Lima"}
CHAT = {"prompt": [{"role": "user", "content": "Capital of Peru?"}], "answer": "Lima"}
FORMAT = ResponseFormat("", None, "", "", SimpleNamespace(decode=lambda ids: "".join(map(chr, ids))))


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def generated(row, *responses):
    """Responses to a prompt row as RL scores them. A token is a character, and the prompt renders as "<p>"."""
    write_rows(Path("rows.jsonl"), [row])
    data = SourceConfig(path="rows.jsonl")
    ((_, parsed),) = parsed_rows(data, open_sources(data, data.path))
    prompt = open_row(parsed)
    return [
        ScoredText(
            prompt.messages,
            response,
            prompt.columns,
            prompt.source,
            format=FORMAT,
            prompt_ids=np.array([*map(ord, "<p>")]),
            response_ids=np.array([*map(ord, response + "$")]),
        )
        for response in responses
    ]


def opened(code, names=("f",), **options):
    path = Path("mine.py").resolve()
    path.write_text("seen = []\n" + textwrap.dedent(code))
    sources = [{"type": "function", "path": str(path), "function": name, "name": name, **options} for name in names]
    return open_rewards(build(RewardConfig, {"sources": sources}), None)


def arguments_of(signature, texts, result="[0] * 1", **options):
    """What a function with this signature receives in its last call."""
    rewards = opened(f"def f({signature}):\n    seen.append(dict(locals()))\n    return {result}", **options)
    rewards.check_columns([text.columns for text in texts])
    rewards.score(texts)
    return rewards.sources[0].function.__globals__["seen"][-1]


@pytest.mark.parametrize(
    ("signature", "convention"),
    [
        ("p, r", "rlhf"),
        ("*args", "rlhf"),
        ("question, answer", "rlhf"),
        ("prompts, completions, answer, **kwargs", "rlhf"),
        ("prompts, responses, completion_ids", "rlhf"),
        ("prompts, responses, ground_truth", "rlhf"),
        ("completions, **kwargs", "trl"),
        ("completions, answer", "trl"),
        ("completions, prompts", "trl"),
        ("solution, completions, **kwargs", "trl"),
        ("prompts, completions, completion_ids, **kwargs", "trl"),
        ("completion_ids, **kwargs", "trl"),
        ("*, prompts, completions", "trl"),
        ("**kwargs", "trl"),
        ("data_source, solution_str, ground_truth, extra_info=None", "verl"),
        ("model_output, ground_truth", "verl"),
        ("queries, prompts, labels, **kwargs", "openrlhf"),
        ("responses, answer", None),
        ("text", None),
        ("p, r=None", "rlhf"),
        ("p=(), r=()", "rlhf"),
        ("reward_inputs, outputs", "rlhf"),
        ("completions, weight=0.5", "trl"),
        ("items, weight=0.5", None),
        ("text, mode='strict', **kwargs", None),
        ("predicts, ground_truths, format_weight=0.1", None),
    ],
)
def test_detection(signature, convention):
    parameters = read_parameters(eval(f"lambda {signature}: 0"))
    if convention is None:
        with pytest.raises(ConfigError, match=r"key\.convention"):
            detect_convention(parameters, "f", "key")
    else:
        assert detect_convention(parameters, "f", "key") == convention


def test_trl_gets_strings_or_messages_as_the_data_has_them():
    seen = arguments_of("completions, answer, **kwargs", generated(QUESTION | {"level": 3}, "Cusco"))
    assert (seen["completions"], seen["answer"]) == (["Cusco"], ["Lima"])
    assert (seen["kwargs"]["prompts"], seen["kwargs"]["level"]) == (["Capital of Peru?"], [3])
    assert seen["kwargs"]["completion_ids"] == [[*map(ord, "Cusco$")]]
    seen = arguments_of("completions, prompts", generated(CHAT, "Cusco"))
    assert seen == {"completions": [[{"role": "assistant", "content": "Cusco"}]], "prompts": [CHAT["prompt"]]}
    assert arguments_of("completions", generated(CHAT, "Cusco"), messages=False) == {"completions": ["Cusco"]}


def test_an_ambiguous_signature_keeps_its_strings_unless_told_otherwise():
    texts = generated(CHAT | {"level": 3}, "Cusco")
    seen = arguments_of("prompts, completions, **kwargs", texts)
    kwargs = {"reference": ["Lima"], "level": [3]}
    assert seen == {"prompts": ["Capital of Peru?"], "completions": ["Cusco"], "kwargs": kwargs}
    assert arguments_of("prompts, completions, **kwargs", texts, convention="trl")["prompts"] == [CHAT["prompt"]]


@pytest.mark.parametrize(
    "body",
    [
        "[c[0]['content'] == a for c, a in zip(completions, kwargs['answer'])]",
        "[c[-1].get('content') == 'Lima' for c in completions]",
        "[(p + c)[-1]['content'] == 'Lima' for p, c in zip(prompts, completions)]",
        "[c[0]['content'] == 'Lima' for c in __import__('copy').deepcopy(completions)]",
        "[['', 'Lima'].index(c[0]['content']) for c in completions]",
        "[len(ids) == 5 for ids in kwargs['completion_ids']]",
    ],
)
def test_an_ambiguous_function_that_needs_trls_arguments_gets_them(body):
    rewards = opened(f"def f(prompts, completions, **kwargs): return {body}")
    assert rewards.score(generated(CHAT, "", "Lima")).total.tolist() == [0, 1]
    assert rewards.sources[0].convention == "trl"


JSON_REWARD = """
    import json
    def f({signature}):
        def score(completion):
            try:
                parsed = json.loads(completion)
            except Exception:
                return 0
            return {lookup} == 4
        return [score(completion) for completion in completions]
"""
FOR_SOME_ROWS = "def f(completions, task): return [t and c[0]['content'] == 'x' for c, t in zip(completions, task)]"


@pytest.mark.parametrize("signature", ["completions, **kwargs", "prompts, completions"])
@pytest.mark.parametrize("lookup", ["parsed.get('answer')", "parsed['answer']"])
def test_a_response_that_makes_a_function_raise_does_not_change_its_arguments(signature, lookup):
    rewards = opened(JSON_REWARD.format(signature=signature, lookup=lookup))
    for _ in "first call", "later call":
        with pytest.raises(RunFailed, match=r"AttributeError|TypeError"):
            rewards.score(generated(QUESTION, '{"answer": 4}', '"four"'))
        assert rewards.score(generated(QUESTION, '{"answer": 4}', "no")).total.tolist() == [1, 0]


def test_a_resumed_run_keeps_the_form_until_the_function_is_edited(tmp_path):
    def start(code):
        rewards = opened(code)
        rewards.bind(tmp_path, 0)
        return rewards

    start(FOR_SOME_ROWS).score(generated(QUESTION | {"task": 0}, "x"))
    with pytest.raises(RunFailed, match=r"\.messages"):
        start(FOR_SOME_ROWS).score(generated(QUESTION | {"task": 1}, "x"))
    assert start(FOR_SOME_ROWS + " # edited").score(generated(QUESTION | {"task": 1}, "x")).total.tolist() == [1]


def test_ranks_that_settle_on_different_forms_stop_the_run(tmp_path):
    first, second = opened(FOR_SOME_ROWS), opened(FOR_SOME_ROWS)
    first.bind(tmp_path, 0)
    second.bind(tmp_path, 1)

    def let_the_other_rank_finish(*arguments, call=second.sources[0].function, **named):
        first.score(generated(QUESTION | {"task": 0}, "x"))
        return call(*arguments, **named)

    second.sources[0].function = let_the_other_rank_finish
    with pytest.raises(RunFailed, match=r"sources\[0\]\.messages to true"):
        second.score(generated(QUESTION | {"task": 1}, "x"))


def test_a_numeric_answer_stays_a_number():
    texts = generated({"prompt": "9 + 9?", "answer": 18}, "x")
    assert arguments_of("prompts, responses, **columns", texts)["columns"] == {"answer": [18]}
    assert arguments_of("prompts, responses, answer", texts)["answer"] == [18]
    assert arguments_of("completions, answer", texts)["answer"] == [18]


def test_other_errors_are_not_taken_for_a_convention():
    with pytest.raises(RunFailed, match="TypeError"):
        opened("def f(prompts, completions): return [c + 1 for c in completions]").score(generated(CHAT, "x"))
    with pytest.raises(DataError, match="convention"):
        opened("def f(task, completions): return [0]").score(generated(CHAT | {"task": "geo"}, "x"))


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"answer": 18}, "18"),
        ({"solution": 18}, 18),
        ({"reward_model": {"ground_truth": "18"}}, "18"),
        ({"answer": "eighteen", "solution": "18"}, "18"),
    ],
)
def test_a_reference_parameter_takes_any_usual_column(row, expected):
    assert arguments_of("completions, solution", generated({"prompt": "?"} | row, "x"))["solution"] == [expected]


def test_trls_state_and_logs(tmp_path):
    rewards = opened("""
        def f(completions, trainer_state, log_metric, log_extra):
            log_metric("length", len(completions[0]))
            log_extra("upper", [completion.upper() for completion in completions])
            return [trainer_state.global_step / trainer_state.max_steps]
    """)
    rewards.bind(tmp_path, 0, lambda: TrainerState(3, 4))
    assert [rewards.score(generated(QUESTION, text)).total.item() for text in ("ab", "abcd")] == [0.75, 0.75]
    assert rewards.take_metrics() == {"reward_stats/f/length": 3}
    assert rewards.take_metrics() == {}
    lines = (tmp_path / "reward_logs" / "rank_0.jsonl").read_text().splitlines()
    assert [json.loads(line)["upper"] for line in lines] == ["AB", "ABCD"]


def test_verl():
    row = CHAT | {"data_source": "geo", "reward_model": {"ground_truth": 7}, "extra_info": {"index": 1}}
    seen = arguments_of("data_source, solution_str, ground_truth, extra_info=None", generated(row, "7"), "1")
    assert seen == {"data_source": "geo", "solution_str": "7", "ground_truth": 7, "extra_info": {"index": 1}}
    gsm8k = generated({"question": "?", "answer": "Add them.\n#### 1,200"}, "1200", "5")
    rewards = opened(
        "def f(output, ground_truth): return {'score': 2 * (output == ground_truth), 'pred': output, 'n': 4}"
    )
    assert rewards.score(gsm8k).total.tolist() == [2, 0]
    assert rewards.take_metrics() == {"reward_stats/f/n": 4}
    batch = opened("def f(solution_strs, ground_truths): return [a == b for a, b in zip(solution_strs, ground_truths)]")
    assert batch.score(gsm8k).total.tolist() == [1, 0]


def test_openrlhf():
    texts = generated({"prompt": "?", "label": "Lima"}, "Lima", "Cusco")
    seen = arguments_of("queries, prompts, labels", texts, "{'rewards': [0]}")
    assert seen == {"queries": ["<p>Cusco$"], "prompts": ["<p>"], "labels": ["Lima"]}
    rewards = opened("""
        import torch
        def f(queries, prompts, labels, **kwargs):
            right = torch.tensor([label in query for query, label in zip(queries, labels)]).float()
            return {"rewards": 2 * right, "scores": right, "extra_logs": {"accuracy": right.mean()}}
    """)
    assert rewards.score(texts).total.tolist() == [2, 0]
    assert rewards.take_metrics() == {"reward_stats/f/scores": 0.5, "reward_stats/f/accuracy": 0.5}


def test_async_functions_run_concurrently_on_one_loop():
    rewards = opened(
        """
        import asyncio
        async def f(solution_str, ground_truth):
            seen.append(asyncio.get_running_loop())
            await asyncio.sleep(0)
            return len(seen) if len(set(seen)) == 1 else -1
        async def g(completions, **kwargs):
            if completions[0] == "exit":
                raise SystemExit(0)
            return [len(completion) for completion in completions]
        """,
        names="fg",
    )
    assert rewards.score(generated(QUESTION, "a", "bb")).total.tolist() == [2 + 1, 2 + 2]
    with pytest.raises(RunFailed, match="SystemExit"):
        rewards.score(generated(QUESTION, "exit"))
    assert rewards.score(generated(QUESTION, "a")).by_source["f"].item() == 4


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize(("ending", "code"), [("sys.exit(7)", 7), ("sys.exit()", 0), ("1 / 0", 1), ("return [9]", 0)])
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_ends_where_it_leaves_the_function(kind, ending, code):
    rewards = opened(
        f"""
        import os, sys
        {kind} f(prompts, responses):
            if not (child := os.fork()):
                {ending}
            return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])]
        """
    )
    assert rewards.score(generated(QUESTION, "a")).total.item() == code


def test_a_change_of_directory_lasts_only_for_the_function(tmp_path):
    Path("a/a/a").mkdir(parents=True)
    Path("mine.py").write_text(
        "import os\nos.chdir('a')\n"
        "def f(prompts, responses):\n    os.chdir('a')\n    return [os.getcwd().count('/') - __file__.count('/')]\n"
    )
    open_reward("mine.py", type="function", function="f")  # a run imports it twice
    reward = open_reward("mine.py", type="function", function="f")
    assert [reward.score(None, ["x"]) for _ in range(2)] == [[1], [2]]
    assert Path.cwd() == tmp_path


def test_a_function_in_a_package_gets_forked_children_too(tmp_path, monkeypatch):
    Path("start_method.py").write_text(
        "import multiprocessing\n"
        "def f(prompts, responses):\n    return [float(multiprocessing.get_start_method() == 'fork')]\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    multiprocessing.set_start_method(None, force=True)
    assert open_reward(type="function", function="start_method.f").score(None, ["x"]) == [1]


TASKS = """
def sums(completions, task, **kwargs):
    return [float(c == "7") if t == "sum" else None for c, t in zip(completions, task)]

def length(prompts, responses, task):
    return [len(r) if t != "other" else None for r, t in zip(responses, task)]

def broken(completions, **kwargs):
    return [len(ids) for ids in kwargs["tokens"]]
"""


@pytest.mark.usefixtures("forked_rank")
def test_score_with_none_and_its_dry_run(capfd):
    Path("tasks.py").write_text(TASKS)
    rows = [("7", "sum"), ("hat", "rhyme"), ("?", "other")]
    write_rows(Path("rows.jsonl"), [{"prompt": "p", "response": response, "task": task} for response, task in rows])

    def score(*names):
        sources = ",".join(f"{{type: function, path: tasks.py, function: {name}, name: {name}}}" for name in names)
        return ["score", f"reward.sources=[{sources}]", "data.path=rows.jsonl", "run_dir=run"]

    assert main([*score("broken"), "--dry-run"]) != 0
    assert "KeyError: 'tokens'" in capfd.readouterr().err
    assert main(score("sums", "length")) == 0
    lines = [json.loads(line) for line in Path("run/scores.jsonl").read_text().splitlines()]
    assert [line["score"] for line in lines] == [2, 3, None]
    assert lines[1]["by_source"] == {"sums": None, "length": 3}
    metrics = json.loads(Path("run/manifest.json").read_text())["metrics"]
    assert (metrics["unscored"], metrics["mean"], metrics["mean_sums"]) == (1, 2.5, 1)


# --- kwargs and include_prompt


@pytest.mark.parametrize(
    ("signature", "result"),
    [
        ("prompts, responses, scale, **columns", "[scale]"),
        ("completions, scale=1, **kwargs", "[scale]"),
        ("completions, **kwargs", "[kwargs['scale']]"),
        ("data_source, solution_str, ground_truth, extra_info=None, scale=1", "scale"),
        ("solution_strs, *, scale", "[scale]"),
        ("text, ground_truth, scale=1", "scale"),
        ("queries, prompts, labels, scale=1", "{'rewards': [scale]}"),
        ("scale, shift=0", "lambda completions, **kwargs: [scale + shift]"),
        ("shift=0, power=1, scale=1", "lambda solution_str: scale**power + shift"),
    ],
)
def test_kwargs_reach_the_function_or_its_factory_in_place_of_a_column(signature, result):
    rewards = opened(f"def f({signature}): return {result}", kwargs={"scale": 3})
    rewards.check_columns([QUESTION])
    assert rewards.sources[0].score(generated(QUESTION | {"scale": 7}, "Lima"), lambda count: None) == [3]


@pytest.mark.parametrize(
    ("signature", "name", "advice"),
    [
        ("prompts, responses, scale=1", "size", "allowed: scale"),
        ("completions, max_len=1, **kwargs", "maxlen", "did you mean max_len"),
        ("completions, **kwargs", "completions", "none"),
        ("asked, given, *more, scale=1", "given", "allowed: scale"),
        ("min_value=0, max_len=1", "max_length", "did you mean max_len"),
        ("ngram_size, max_penalty", "ngram_size", "max_penalty"),
    ],
)
def test_wrong_kwargs_are_rejected_when_the_source_is_opened(signature, name, advice):
    with pytest.raises(ConfigError, match=rf"sources\[0\]\.kwargs.*{advice}"):
        opened(f"def f({signature}): pass", kwargs={name: 3})


def test_kwargs_and_include_prompt_enter_the_keys_of_stored_scores():
    def key(**options):
        return result_key(to_dict(RewardSourceConfig(type="function", **options)))

    assert len({key(), key(kwargs={"timeout": 1}), key(kwargs={"timeout": 2}), key(include_prompt=True)}) == 4


def test_open_reward_takes_kwargs():
    reward = open_reward(lambda prompts, responses, scale: [scale * len(responses[0])], kwargs={"scale": 3})
    assert reward.score(["?"], ["Lima"]) == [12]


def test_include_prompt_puts_the_rendered_prompt_into_solution_str():
    texts = generated(QUESTION, "Lima")
    assert arguments_of("solution_str", texts, "0", include_prompt=True)["solution_str"] == "<p>Lima$"
    with pytest.raises(ConfigError, match=r"include_prompt.*trl"):
        opened("def f(completions): pass", include_prompt=True)


EASYR1 = """
def grade(item, cost):
    right = float(item["response"] == item["ground_truth"])
    return {"overall": right - cost * item["response_length"], "accuracy": right, "format": None}
"""


@pytest.mark.parametrize(
    ("code", "options"),
    [
        ("def f(reward_inputs): return [grade(x, 0.5) for x in reward_inputs]", {}),
        ("def f(reward_inputs, cost=0.5): return [grade(x, cost) for x in reward_inputs]", {}),
        ("def f(reward_inputs, cost): return [grade(x, cost) for x in reward_inputs]", {"kwargs": {"cost": 0.5}}),
        ("def f(xs, cost): return [grade(x, cost) for x in xs]", {"kwargs": {"cost": 0.5}, "convention": "easyr1"}),
        ("def f(reward_input, cost=9): return grade(reward_input, cost)", {"kwargs": {"cost": 0.5}}),
        ("REWARD_TYPE = 'sequential'\ndef f(x, cost=0.5): return grade(x, cost)", {}),
        ("def f(cost): return lambda reward_input: grade(reward_input, cost)", {"kwargs": {"cost": 0.5}}),
    ],
)
def test_easyr1_gets_dicts_and_returns_overall(code, options):
    rewards = opened(EASYR1 + code, **options)
    assert rewards.score(generated(QUESTION, "Lima", "Cusco")).score.tolist() == [1 - 0.5 * 5, 0 - 0.5 * 6]


@pytest.mark.parametrize(("answer", "expected"), [("7", "7"), (7, 7), ("3 + 4\n#### 7", "7")])
def test_easyr1_gets_the_answer_in_its_stored_type(answer, expected):
    seen = arguments_of("reward_inputs", generated(QUESTION | {"answer": answer}, "8"))
    assert seen == {"reward_inputs": [{"response": "8", "response_length": 2, "ground_truth": expected}]}


@pytest.mark.parametrize("use", ["['response_length']", ".get('response_length', 0)"])
def test_easyr1_needs_a_tokenizer_for_the_length_of_a_stored_response(use):
    rewards = opened(f"def f(reward_input): return reward_input{use}")
    with pytest.raises(RunFailed, match=r"response_length.*tokenizer"):
        rewards.score([ScoredText("a", "b", {"ground_truth": "b"})])


@pytest.mark.parametrize(
    ("signature", "convention"),
    [
        ("reward_inputs, *, limit", "auto"),
        ("reward_inputs, limit: int", "auto"),
        ("solution_str, ground_truth, limit", "auto"),
        ("output, ground_truth, limit", "auto"),
        ("queries, prompts", "auto"),
        ("text", "rlhf"),
        ("prompts, responses", "easyr1"),
    ],
)
def test_a_function_that_its_convention_cannot_call_is_rejected_when_it_is_opened(signature, convention):
    with pytest.raises(ConfigError, match=r"sources\[0\]\.convention"):
        opened(f"def f({signature}): return 0", convention=convention)


def test_a_verl_function_with_another_name_for_the_response_is_told_the_right_one():
    with pytest.raises(ConfigError, match=r"'extra_info'.*solution_str"):
        open_reward(lambda solution, ground_truth, extra_info: 1.0)


@pytest.mark.parametrize(
    ("code", "is_needed"),
    [
        ("def f(data_source, solution_str, ground_truth, extra_info): return solution_str == ground_truth", True),
        ("def f(data_source, solution_str, ground_truth, extra_info): return len(solution_str)", False),
        ("def f(data_source, solution_str, ground_truth=None): return solution_str == ground_truth", False),
        ("def f(queries, prompts, labels): return {'rewards': [labels[0] in query for query in queries]}", True),
        ("def f(queries, prompts, labels): return {'rewards': [len(query) for query in queries]}", False),
        ("def f(reward_inputs): return [{'overall': len(x['ground_truth'])} for x in reward_inputs]", True),
        ("def f(reward_inputs): return [{'overall': len(x['response'])} for x in reward_inputs]", False),
    ],
)
def test_only_a_function_that_reads_its_reference_needs_a_row_with_one(code, is_needed):
    rewards = opened(code)
    rewards.check_columns([{}, {"answer": "7"}])
    with pytest.raises(DataError, match="ground_truth") if is_needed else nullcontext():
        rewards.check_columns([{"topic": "sums"}])
    if is_needed and "solution_str" in code:
        with pytest.raises(DataError, match=r"sources\[0\]\.reference"):
            rewards.score([ScoredText("3 + 4?", "7", {})])
