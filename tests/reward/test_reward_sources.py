"""Rewards from functions and references, several sources together, running moments, and rules on responses."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from rouge_score.rouge_scorer import RougeScorer
from rouge_score.tokenize import tokenize

from rlhf_cli.common.words import has_repeated_ngram
from rlhf_cli.data.parse.formats import detect_format, parse_row
from rlhf_cli.data.prepare.prompts import open_row
from rlhf_cli.data.rows import Message, Row
from rlhf_cli.errors import ConfigError, DataError, RlhfError
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, RlRewardConfig, RuleConfig, build
from rlhf_cli.options.schema.reward import ScorePlan
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.rouge import rouge_score, rouge_words
from rlhf_cli.reward.rules import has_run, rule_names
from rlhf_cli.reward.shaping import Response, RunningMoments, Tier, shape
from rlhf_cli.reward.source import ScoredText
from tests.support.reward_models import write_decoder, write_run

CPU = torch.device("cpu")
TEXTS = [
    ScoredText((Message("user", "Why?"),), "So.", {"id": 7, "gold": "So it is."}, "a.jsonl:1"),
    ScoredText("", "Raw text", {"id": 8}, "a.jsonl:2"),
    ScoredText((Message("system", "Be kind."), Message("user", "Hi")), "Hey", {}, "a.jsonl:3"),
]


def scores(texts: list[ScoredText], **source: Any) -> list[float]:
    """By one source with these options."""
    return open_rewards(RewardConfig(sources=[RewardSourceConfig(**source)]), CPU).score(texts).total.tolist()


def by_function(path: Path | None, function: str = "f", texts: list[ScoredText] = TEXTS) -> list[float]:
    return scores(texts, type="function", name="mine", path=path and str(path), function=function)


def by_reference(kind: str, reference: Any, *responses: str, **options: Any) -> list[float]:
    """type: kind, of responses whose row has this text in the column `gold`."""
    columns = {} if reference is ... else {"gold": reference}
    texts = [ScoredText("", response, columns) for response in responses]
    return scores(texts, type=kind, reference="gold", **options)


# --- functions


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (
            "def f(prompts, responses, gold=None, missing=5):\n"
            "    assert prompts == ['Why?', '', 'System: Be kind.\\n\\nUser: Hi'], prompts\n"
            "    assert responses == ['So.', 'Raw text', 'Hey']\n"
            "    assert (gold, missing) == (['So it is.', None, None], 5), gold\n"
            "    return [1, 2.5, True]\n",
            [1.0, 2.5, 1.0],
        ),
        (
            "import torch\ndef f(prompts, responses, **columns):\n"
            "    assert columns == {'id': [7, 8, None], 'gold': ['So it is.', None, None]}, columns\n"
            "    return torch.tensor([1., 2., 3.])\n",
            [1, 2, 3],
        ),
        (
            "from __future__ import annotations\nimport numpy as np, torch\nfrom dataclasses import dataclass\n"
            "from beside_the_reward import length\n@dataclass\nclass A:\n    x: int\n"
            "def f(p, r): return [np.float32(A(1).x), torch.tensor(2), *length(p, r)[2:]]\n",
            [1, 2, 3],
        ),
    ],
)
def test_what_a_function_gets_and_gives(tmp_path: Path, code: str, expected: list[float]) -> None:
    (tmp_path / "beside_the_reward.py").write_text("def length(p, r): return [len(x) for x in r]\n")
    (tmp_path / "json.py").write_text(code)  # as a module of the library
    assert by_function(tmp_path / "json.py") == expected
    assert sys.modules["json"] is json


def test_a_dotted_name_and_nothing_to_score(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "somewhere_else.py").write_text("def length(p, r):\n    assert r\n    return [len(x) for x in r]\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert by_function(None, "somewhere_else.length") == [3, 8, 3]
    assert by_function(None, "somewhere_else.length", []) == []
    with pytest.raises(ConfigError, match=r"\[0\]\.function: no_such_module_here cannot be imported"):
        by_function(None, "no_such_module_here.f")


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("def f(p, r): return [1, 2]", r"'mine' \(f, .*mine\.py:1\) must .* per response: 3 responses, 2 numbers"),
        ("def f(p, r): return None", "must return a list of 3 numbers, got NoneType"),
        ("def f(p, r): return [1, float('nan'), 2]", r"returned nan for sample 1 \(a\.jsonl:2\), .* 'Raw text'"),
        ("def f(p, r): return ['1', 2, 3]", "returned '1' for sample 0"),
        ("def f(p, r): return [10**400, 2, 3]", "returned 10000"),
        ("import json\ndef f(p, r):\n    json.loads('x')", r"'mine' .* raised JSONDecodeError: .*mine\.py:3\)"),
        ("def f(p, r):\n    raise SystemExit(0)", r"raised SystemExit: 0 \(in .*mine\.py:2\)"),
        ("def f(p, r, referense): return []", r"needs the column 'referense'.*columns are id, gold"),
        ("f = 3\ndef g(p, r): return []", r"\[0\]\.function: .*has no function 'f'; its functions are g"),
        ("def f(prompts): return []", "f.prompts. fits no calling convention"),
        ("def f(:", r"sources\[0\]\.path: .*mine.py is not valid Python: .*mine.py:1: "),
        ("import nothing_like_it", r"cannot be imported: ModuleNotFoundError: .*nothing_like_it.* .*mine.py:1\)"),
        ("raise SystemExit(0)", "cannot be imported: SystemExit: 0"),
    ],
)
def test_a_function_that_is_of_no_use_is_one_line(tmp_path: Path, code: str, message: str) -> None:
    (tmp_path / "mine.py").write_text(code + "\n")
    with pytest.raises(RlhfError, match=message) as error:
        by_function(tmp_path / "mine.py")
    assert "\n" not in str(error.value)


# --- references


def test_rouge_by_hand() -> None:
    """6 words, and 3 of which 2 are common: precision 2/3, recall 2/6, F = 2PR/(P+R) = 4/9."""
    rouge = lambda kind: by_reference("rouge", "The cat sat on the mat.", "the cat lay", rouge=kind)
    assert rouge("rouge1") == pytest.approx([4 / 9])
    assert rouge("rouge2") == pytest.approx([2 / 7]), "1 common pair of 2 and 5: P = 1/2, R = 1/5"
    assert rouge("rougeL") == pytest.approx([4 / 9]), "longest common subsequence: the cat"


@pytest.mark.parametrize(
    ("reference", "response", "expected"),
    [
        ("手机支持5G。", "5G是垃圾", 2 / 9),  # 1 common word of 5 and 4
        ("手机支持5G。", "手机支持五代", 8 / 11),
        ("手机支持5G。", "手机支持５ｇ", 1),
        ("ที่นี่ดี", "ที่นี่", 4 / 5),  # consonants with their marks: 2 of 3
        ("Кот спит.", "кот ест", 1 / 2),
        ("très âgé", "tre\u0300s agé", 1 / 2),
        ("यह किताब", "यह कातिब", 1 / 2),  # the same consonants with other vowels
    ],
)
def test_rouge_reads_every_script(reference: str, response: str, expected: float) -> None:
    assert by_reference("rouge", reference, response) == pytest.approx([expected])


@given(st.text(st.characters(max_codepoint=127) | st.sampled_from("’—…²½™°😀\ufe0f")))
def test_rouge_reads_english_as_the_package_does(text: str) -> None:
    assert rouge_words(text) == tokenize(text, None)


ROUGE_WORDS = st.sampled_from(["a", "I", "cat", "cats", "Кот", "手", "机", "ที่", "５ｇ", "!", "running", "run"])
ROUGE_TEXTS = (st.lists(ROUGE_WORDS, max_size=5) | st.lists(ROUGE_WORDS, min_size=70, max_size=150)).map(" ".join)


@given(ROUGE_TEXTS, ROUGE_TEXTS)
def test_rouge_equals_the_package_to_the_last_bit(reference: str, response: str) -> None:
    scorer = RougeScorer(["rouge1", "rouge2", "rougeL"], tokenizer=SimpleNamespace(tokenize=rouge_words))
    for kind, expected in scorer.score(reference, response).items():
        assert rouge_score(kind, reference, response) == expected.fmeasure, kind


@pytest.mark.parametrize("columns", [{"gold": "？"}, {}])
def test_a_reference_that_rouge_cannot_use_is_rejected_before_training(columns: dict[str, str]) -> None:
    source = {"type": "rouge", "reference": "gold", "where": {"task": "summary"}}
    rewards = open_rewards(build(RewardConfig, {"sources": [source]}), None)

    def prompts(task: str) -> list[Any]:
        rows = [{"gold": "床前明月光", "task": "summary"}, columns | {"task": task}]
        return [SimpleNamespace(messages=(), text="p", columns=row, source=f"d:{n}") for n, row in enumerate(rows)]

    rewards.check_prompts(prompts("other"), None, False)
    with pytest.raises(DataError, match="d:1"):
        rewards.check_prompts(prompts("summary"), None, False)


GSM8K = "She sells 16 - 3 - 4 = <<16-3-4=9>>9 eggs for 9 * 2 = $<<9*2=18>>18.\n#### 18"


def test_functions_get_the_answer_of_a_row_by_its_name(tmp_path: Path) -> None:
    """And know before anything is written whether the data has what they need."""
    code = "def right(prompts, completions, answer, level=1): return [len(a or '') for a in answer]"
    (tmp_path / "my.py").write_text(code)
    source = {"type": "function", "path": str(tmp_path / "my.py"), "function": "right"}
    row = Row({"question": "How much?", "answer": GSM8K}, "test.jsonl:1")
    columns = open_row(parse_row(row, detect_format(row))).columns
    rewards = open_rewards(build(RewardConfig, {"sources": [source, {"type": "math"}]}), None)
    rewards.check_columns([columns])
    beside = [ScoredText("", "18", columns), ScoredText("", "", {"answer": "no"}), ScoredText("", "", {"id": 3})]
    assert rewards.sources[0].score(beside, lambda count: None) == [len(GSM8K), 2, 0]
    row.values["reference"] = "https://source.org"  # of its own, which is no answer
    with pytest.raises(DataError, match=r"needs the column answer; .* has reference\."):
        rewards.check_columns([open_row(parse_row(row, detect_format(row))).columns])


@pytest.mark.parametrize(
    ("kind", "reference", "message"),
    [
        ("rouge", ..., r"in the column 'gold' for sample 0.*columns are \(none\)"),
        ("math", None, "the column holds None"),
        ("rouge", "？…", "finds no word in the reference"),
        ("math", r"\boxed{}", "has no answer"),
    ],
)
def test_references_that_are_of_no_use(kind: str, reference: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        by_reference(kind, reference, "4")


# --- several sources


def test_weighted_sum_clip_and_descriptions(tmp_path: Path) -> None:
    """The description of a model needs no weights."""
    code = tmp_path / "two.py"
    code.write_text(
        "def length(prompts, responses): return [len(p) + len(r) for p, r in zip(prompts, responses)]\n"
        "def gold(prompts, responses, gold): return gold\n"
    )
    function = lambda which, **more: RewardSourceConfig(type="function", path=str(code), function=which, **more)
    functions = [function("length", weight=0.5), function("gold", weight=-2.0, name="gold")]
    texts = [ScoredText("", "abcd", {"gold": 1.0}), ScoredText("", "", {"gold": -3}), ScoredText("", "ab", {"gold": 0})]
    scored = open_rewards(RewardConfig(sources=functions), CPU).score(texts)
    assert {n: values.tolist() for n, values in scored.by_source.items()} == {"function": [4, 0, 2], "gold": [1, -3, 0]}
    assert scored.total.tolist() == [0.5 * 4 - 2 * 1, 0 + 2 * 3, 0.5 * 2 - 0]
    clipped = open_rewards(RewardConfig(sources=functions, clip=0.75), CPU).score(texts)
    assert (clipped.total.tolist(), clipped.by_source["gold"].tolist()) == ([0.0, 0.75, 0.75], [1, -3, 0])
    # with running moments their keeper normalises first, and clips then
    running = RlRewardConfig(sources=functions, clip=0.75, normalize=True, moments="running")
    assert open_rewards(running, CPU).score(texts).total.tolist() == scored.total.tolist()

    write_decoder(tmp_path / "run" / "model", labels=["no", "yes"])
    write_run(tmp_path / "run", template="chatml")
    (tmp_path / "run" / "model" / "model.safetensors").unlink()
    source = RewardSourceConfig(type="classifier", path=str(tmp_path / "run"), label="yes", weight=2)
    model = f"{tmp_path / 'run'} (LlamaForSequenceClassification, log_prob of yes, template chatml), weight 2"
    described = open_rewards(RewardConfig(sources=[source, functions[0]]), device=None).describe()
    assert described == {
        "reward classifier": model,
        "reward function": f"length, {code}:1, rlhf convention with strings, weight 0.5",
    }

    reward = open_reward(code, type="function", function="length", weight=2)  # prompts: text, messages, none
    assert reward.score(["abc", [{"role": "user", "content": "ab"}], None], ["x", "", "yy"]) == [2 * 4, 2 * 2, 2 * 2]
    assert open_reward(code, type="function", function="gold").score(None, ["x", "y"], {"gold": [1, 2]}) == [1, 2]


@given(st.lists(st.lists(st.floats(-1e3, 1e3), min_size=1, max_size=8), min_size=1, max_size=8))
def test_running_moments_are_those_of_all_values(batches: list[list[float]]) -> None:
    moments = RunningMoments()
    for batch in batches:
        moments = moments.updated(torch.tensor(batch, dtype=torch.float64))
        moments = RunningMoments(**json.loads(json.dumps(moments._asdict())))  # as a checkpoint keeps them
    values = np.concatenate(batches)
    assert (moments.count, moments.mean) == (len(values), pytest.approx(values.mean(), abs=1e-9))
    assert (moments.m2 / len(values)) ** 0.5 == pytest.approx(values.std(), abs=1e-6)  # of the population
    if values.std() > 0.01:
        assert moments.std == pytest.approx(values.std())


@pytest.mark.parametrize("value", [0.1, -7.3, 0.0, 1e9 / 3])
def test_without_spread_only_the_mean_is_taken_off(value: float) -> None:
    moments = RunningMoments()
    for count in (1, 3, 7, 30):  # equal numbers whose sum is rounded
        moments = moments.updated(torch.full((count,), value, dtype=torch.float64))
        assert moments.std == 1.0
    moments = moments.updated(value + 1e-8 * value * torch.randn(50, dtype=torch.float64))
    assert moments.std == 1.0


# --- rules


def test_runs_by_hand() -> None:
    smile = "\U0001f600"
    for text, longest in {
        "hahaha!": 3, "!!!!": 4, ":-) :-) :-)": 3, ":-):-):-)": 3, ":-) so :-) so :-)": 1, smile * 3: 3,
        f"{smile} {smile}\n{smile}": 3, "very very\tvery much": 3, "very, very, very much": 2,
        "12345678123456781234567": 2, "123456781234567812345678": 3,
        "123456789" * 3: 1,  # nine characters are more than a piece; between blanks any word is one
        "123456789 " * 3: 3, "a a": 2, "ab": 1, "": 1, "a\n\n\n\nb": 1, "    ": 1,
    }.items():  # fmt: skip
        assert longest == 1 or has_run(text, longest), text
        assert not has_run(text, longest + 1), text


@given(st.lists(st.sampled_from("ab"), max_size=15), st.integers(1, 4), st.integers(2, 5))
def test_ngrams_against_counting_each(words: list[str], n: int, times: int) -> None:
    grams = [words[i : i + n] for i in range(len(words) - n + 1)]
    assert has_repeated_ngram(" ".join(words), n, times) == any(grams.count(g) >= times for g in grams)


def test_what_rules_hit_and_what_they_do() -> None:
    rules = [
        RuleConfig(pattern="#", score=-2.0), RuleConfig(pattern="^x?!", score=-5.0),
        RuleConfig(pattern="x", action="discard", score=-9.0), RuleConfig(min_tokens=3),
        RuleConfig(repeat=3), RuleConfig(repeat=3, ngram=2),
    ]  # fmt: skip
    texts = ["fine!", "#", "!#", "x", "x!", "two tokens", "be be be", "to be or not to be is to be"]
    responses = [Response(text, num_text_tokens=2 if text == "two tokens" else 3) for text in texts]
    found = shape(ScorePlan([], rules=rules), {}, responses)
    assert {name: hits.nonzero().flatten().tolist() for name, hits in found.hits.items()} == {
        "#": [1, 2], "^x?!": [2, 4], "x": [3, 4],
        "under_3_tokens": [5], "repeated_3_times": [6], "2_words_3_times": [7],
    }  # fmt: skip
    # Of several, the lowest applies. A discarded response ranks below all others, whatever its rule's score.
    assert found.score.tolist() == pytest.approx([0, -2, -5, -5.1, -5.1, -1, -1, -1])
    assert (found.tiers == Tier.DISCARDED).tolist() == [text[0] == "x" for text in texts]
    assert rule_names([*rules[:1], *rules[:1], RuleConfig(pattern="x", name="#_2")]) == ["#", "#_3", "#_2"]
    for values in ({}, {"pattern": "#", "repeat": 3}, {"pattern": "("}, {"min_tokens": 2, "ngram": 2}):
        with pytest.raises(ConfigError):
            build(RuleConfig, values)


@pytest.mark.parametrize("roles", [["user"], ["system", "user"]], ids=str)
@pytest.mark.parametrize("messages", [None, False, True])
@pytest.mark.parametrize("parameters", ["completions, **kwargs", "prompts, completions"])
def test_the_description_names_the_form_that_a_function_gets(parameters, messages, roles, tmp_path: Path) -> None:
    file = tmp_path / "form.py"
    file.write_text(f"def f({parameters}): return [float(isinstance(c, list)) for c in completions]")
    source = RewardSourceConfig(type="function", path=str(file), function="f", messages=messages)
    rewards = open_rewards(RewardConfig([source]), None)
    texts = [ScoredText(tuple(Message(role, "q") for role in roles), "a")]
    (line,) = rewards.describe(lambda: texts).values()
    assert ("with message lists" if rewards.score(texts).total.item() else "with strings") in line
