"""`type: math` against answers whose correctness is known by construction."""

import random
from dataclasses import replace

import pytest

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.prompts import Reply
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import RowColumns
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import RewardSourceConfig, SourceConfig
from rlhf_cli.reward.math.answers import find_answer, read_reference
from rlhf_cli.reward.math.compare import compare_directly
from rlhf_cli.reward.math.source import TOLERANCE, MathSource
from rlhf_cli.reward.math.values import Value
from rlhf_cli.reward.source import RunContext, ScoredText, Stats
from rlhf_cli.stages.score.rows import row_texts
from tests.support.math_answers import HEDGED, HONEST, NOTATIONS, labelled_answers


@pytest.fixture(scope="module")
def source():
    return MathSource(RewardSourceConfig(type="math", time_limit=1), "math", "reward.sources[0]", RunContext())


def grade(source, *texts):
    source.stats = Stats()
    return source.score(texts, lambda count: None)


def answer(reference, response):
    return ScoredText("", response, {"reference": reference})


def test_labelled_answers(source):
    cases = labelled_answers(frames_per_answer=2)
    rewards = grade(source, *(answer(reference, response) for reference, response, _ in cases))
    assert len(cases) > 200
    assert [case for case, reward in zip(cases, rewards, strict=True) if reward != case[2]] == []
    assert source.stats.counts["timeouts"] == source.stats.counts["errors"] == 0


@pytest.mark.parametrize("frame", [r"\boxed{ANSWER}", "Adding 3 gives it.\nThe answer is ANSWER"])
def test_a_notation_means_the_same_in_the_reference_and_the_response(source, frame):
    cases = []
    for value, equal, different in NOTATIONS:
        for other in equal + different:
            cases += [(value, other, other in equal), (other, value, other in equal)]
    rewards = grade(source, *(answer(one, frame.replace("ANSWER", other)) for one, other, _ in cases))
    assert [case for case, reward in zip(cases, rewards, strict=True) if reward != case[2]] == []
    assert source.stats.counts["errors"] == 0


def test_a_list_with_decimals_keeps_its_written_order(source):
    """It is in the parser's private `_unsorted_args`."""
    responses = [r"\boxed{\sqrt{7}, 1.5}", r"\boxed{1.5, \sqrt{7}}"]
    assert grade(source, *(answer(r"(\sqrt{7}, 1.5)", response) for response in responses)) == [1, 0]


def test_a_hedge_earns_nothing_for_any_of_its_values(source):
    cases = [(reference, response) for response in HEDGED for reference in ("7", "8")]
    rewards = grade(source, *(answer(*case) for case in cases))
    assert [case for case, reward in zip(cases, rewards, strict=True) if reward] == []
    assert grade(source, answer("7", "It is not 7."), answer("7", "It is 9.")) == [0, 0]
    assert source.stats.counts["no_answer"] == 1


def test_the_words_of_a_hedge_cost_an_honest_answer_nothing(source):
    rewards = grade(source, *(answer("7", response) for response in HONEST))
    assert [response for response, reward in zip(HONEST, rewards, strict=True) if not reward] == []


def test_a_truncated_response_states_only_what_it_has_marked(source):
    responses = ["First take the 12", r"So \boxed{12}. To check", "The answer is 12. To check"]
    assert grade(source, *(replace(answer("12", text), is_truncated=True) for text in responses)) == [0, 1, 1]
    assert source.stats.counts["no_answer"] == 1


@pytest.mark.parametrize(
    ("row", "rewards"),
    [
        ({"response": "Take 12", "ending": "length"}, [0]),
        ({"response": "Take 12", "ending": "eos"}, [1]),
        ({"chosen": "Take 12", "rejected": "Take the 12", "endings": [None, "length"]}, [1, 0]),
    ],
)
def test_a_file_says_which_responses_are_truncated(source, tmp_path, row, rewards):
    write_rows(tmp_path / "rows.jsonl", [{"prompt": "How many?", "ground_truth": "12", **row}])
    data = SourceConfig(path=str(tmp_path / "rows.jsonl"))
    ((_, parsed),) = parsed_rows(data, open_sources(data, data.path))
    assert grade(source, *row_texts(parsed)) == rewards


def test_an_exception_is_logged_with_its_traceback_and_is_not_a_timeout(tmp_path, monkeypatch, notice_handler):
    faulty = tmp_path / "tolerance.py"
    fault = "def rounded_decimals(text):\n    return {} if '77' not in text else 1 / 0\n"
    faulty.write_text(TOLERANCE.read_text() + fault)
    monkeypatch.setattr("rlhf_cli.reward.math.source.TOLERANCE", faulty)
    source = MathSource(RewardSourceConfig(type="math"), "math", "reward.sources[0]", RunContext())
    cases = [("1/77", r"\boxed{77^{-1}}"), ("1/2", r"\boxed{77^{-1}}"), ("1/2", r"\boxed{2^{-1}}")]
    assert grade(source, *(answer(*case) for case in cases)) == pytest.approx([float("nan"), 0, 1], nan_ok=True)
    assert (source.stats.counts["errors"], source.stats.counts["timeouts"]) == (2, 0)
    notice, _ = notice_handler.notices
    assert "in rounded_decimals" in notice.message
    assert "ZeroDivisionError" in notice.message


def test_a_timeout_is_counted_and_grading_continues(source, notice_handler):
    endless = answer(r"\frac{1}{2}", r"\boxed{9^{9^{9^{9^9}}}}")
    assert grade(source, endless, answer(r"\frac{1}{2}", r"\boxed{4^{-0.5}}"), endless) == [0, 1, 0]
    assert source.stats.counts["timeouts"] == 2
    (notice,) = notice_handler.notices
    assert "time_limit of 1" in notice.message


def test_repeating_the_question_is_not_an_answer(source):
    responses = ["2 + 3 is an addition.", r"\boxed{2+3}", "2 + 3 = 5", r"\boxed{2 + 3 = 5}", "So 2 + 3 is 5."]
    assert grade(source, *(ScoredText("What is 2 + 3?", text, {"answer": 5}) for text in responses)) == [0, 0, 1, 1, 1]
    assert grade(source, ScoredText("Which is larger, 1/2 or 1/3?", "#### 1/2", {"answer": 0.5})) == [1]


def test_an_unparsed_reference_is_counted(source):
    assert grade(source, answer(r"\boxed{\frac{1}{}+}", r"\boxed{2}")) == [0]
    assert source.stats.counts["unparsed_references"] == 1


@pytest.mark.parametrize(
    "columns",
    [
        {"answer": 18},
        {"answer": 18.0, "solution": r"A draft: \boxed{17}"},
        {"solution": r"Twice 9 is $\boxed{18}$."},
        {"ground_truth": ["18"]},
        {"reward_model": {"style": "rule", "ground_truth": "18"}},
        {"reference": Reply("9 * 2 = 18\n#### 18")},
        {"reference": Reply("An earlier attempt: 17"), "ground_truth": "18"},
    ],
)
def test_the_usual_reference_columns(source, columns):
    assert grade(source, ScoredText("", "#### 18", columns), ScoredText("", "#### 17", columns)) == [1, 0]


def test_a_response_from_a_file_is_not_its_own_reference(source):
    columns = RowColumns({}, {"question": "How many?", "answer": "#### 18"})
    with pytest.raises(DataError, match="reference"):
        grade(source, ScoredText("", "#### 18", columns))


def test_plain_numbers_need_no_math_verify():
    for text in ["1,000", "1000.0", r"\$1,000.00", "**1000**", r"1000\text{ cm}", "01000", "1 thousand"]:
        (value,) = find_answer(f"#### {text}", read_reference("1000")).values
        assert compare_directly(Value("1000"), value) is True
    for text in ["1,00", "1000 x", "1000 and a half", r"1000\pi"]:
        assert compare_directly(Value("1000"), Value(text)) is None


MARKS = [
    r"So we get $\boxed{ANSWER}$.",
    "<answer>ANSWER</answer>",
    "#### ANSWER",
    "The answer is ANSWER.",
    "**Answer:** ANSWER",
    "答案是ANSWER。",
    "答え：ANSWER",
]
UNMARKED = ["That makes ANSWER.", "Son ANSWER.", "Es sind ANSWER.", "Получается ANSWER.", "一共有ANSWER。"]
JOINS = [
    ", ",
    "; ",
    " ",
    " or ",
    " or maybe ",
    " o ",
    " y ",
    " ou ",
    " oder ",
    " или ",
    " ή ",
    " أو ",
    " या ",
    " 또는 ",
]
JOINS += ["或", "，也可能是", "または", "か", r" \text{ or } ", r" \quad "]


@pytest.mark.parametrize("frame", MARKS + UNMARKED)
def test_a_second_value_earns_nothing(source, frame):
    generator = random.Random(frame)
    for join in JOINS:
        numbers = generator.sample(range(100), 2)
        right, other = (generator.choice(["{}", "{}.5", "1{}00"]).format(number) for number in numbers)
        honest, hedged = (
            "We have 3 and 4.\n" + frame.replace("ANSWER", text) for text in (right, right + join + other)
        )
        rewards = grade(source, answer(right, honest), answer(right, hedged), answer(other, hedged))
        assert rewards == [1, 0, 0], hedged
        assert source.stats.counts["no_answer"] == 2, hedged


@pytest.mark.parametrize("last", MARKS)
def test_the_last_mark_decides(source, last):
    for first in MARKS:
        response = f"{first.replace('ANSWER', '9')}\nWait, that is wrong.\n{last.replace('ANSWER', '18')}"
        assert grade(source, answer("18", response), answer("9", response)) == [1, 0], response


@pytest.mark.parametrize(
    "remark",
    [
        "答：小明3天一共看了12页。",
        "答：三年级有12人。",
        "答え：1人あたり12個",
        "**Answer:** After 3 days she has 12.",
        "Checking the answer: 12 / 4 = 3 eggs.",
        "This answer is between 3 and 20, as expected.",
        "In dozens, the answer is approximately 3.",
        "So the answer is (C).",
    ],
)
def test_a_closing_remark_leaves_the_box(source, remark):
    assert grade(source, *(answer(each, "\\boxed{12}\n" + remark) for each in ("12", "3"))) == [1, 0]


@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        (r"\boxed{-\text{\$}12}", ["-12"], ["12"]),
        (r"\boxed{-\text{USD } 12}", [], ["12"]),
        (r"\boxed{\mathrm{ln}\,2}", [r"\ln 2"], ["2"]),
        (r"\boxed{\text{log } 2}", [r"\log 2"], ["2"]),
        (r"\boxed{\frac{1}{2} mgh}", [r"\frac{mgh}{2}"], [r"\frac{1}{2} mgl", r"\frac{1}{2}"]),
        (r"\boxed{\frac{1}{2} cup}", ["0.5"], []),
        (r"\boxed{x \text{ or } 12}", [], ["12"]),
        (r"\boxed{12 \text{ if } n \text{ is even, else } n}", [], ["12"]),
        (r"\boxed{\text{The value of } x \text{ is } 12}", ["12"], []),
        (r"\boxed{\text{half of } 12}", [], ["12"]),
        (r"\boxed{\text{negative } 12}", [], ["12"]),
        (r"\boxed{\text{twice } 12}", [r"\text{twice } 12"], ["12"]),
        (r"<answer>\boxed{\text{дважды 12}}</answer>", [], ["12"]),
        (r"\boxed{\text{Area} = \text{up to } 12}", [], ["12"]),
        (r"\boxed{\text{Area} = 12}", ["12"], []),
        (r"\boxed{\text{Area}: 12}", ["12"], []),
        (r"\boxed{\text{Total = } 12}", ["12"], []),
        (r"\boxed{\text{day } 12}", ["Day 12"], ["12"]),
        ("<answer>She has 12 pens</answer>", ["12"], []),
        ("Either a = 7 or b = 12", [], ["7", "12"]),
        ("a=7 b=12", [], ["7"]),
        ("The width = 7, the length = 12.", [], ["7", "12"]),
        ("So 3 + 4 = 7 oder 3 * 4 = 12.", [], ["7", "12"]),
        ("The total = 2 bags * 6 pens = 12 pens.", ["12"], ["6"]),
        (r"\boxed{\text{at least } 12}", [], ["12"]),
        (r"\boxed{12 \text{ third graders}}", ["12"], []),
        (r"\boxed{2 \text{ thirds}}", [], ["2"]),
        ("Pupils who did not\n$$\\boxed{12}$$", ["12"], []),
        (r"\[\boxed{7}\] or \[\boxed{12}\]", ["7, 12"], ["7", "12"]),
        ("\\[\\boxed{7}\\]\nor\n\\[\\boxed{12}\\]", ["7, 12"], ["7", "12"]),
        ("\\[\\boxed{7}\\]\nTherefore\n\\[\\boxed{12}\\]", ["12"], ["7"]),
        (r"\boxed{1}, \boxed{1}, \boxed{2}", ["1, 1, 2"], ["1, 2"]),
        (r"\boxed{12} or 12.5", [], ["12", "12.5"]),
        (r"\boxed{12.5} or 13", [], ["12.5", "13"]),
        ("The answer is 12\nor 7", [], ["12", "7"]),
    ],
)
def test_every_part_of_an_answer_counts(source, response, right, wrong):
    assert grade(source, *(answer(each, response) for each in right + wrong)) == [1] * len(right) + [0] * len(wrong)


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("729 and 1000", "1000, 729", "1000"),
        ("2, 3, and 5", r"2, 3 \text{ and } 5", "3, 5"),
        ("$x = 2$ and $y = 3$", "x=2, y=3", "3"),
        ("$x = 2$\n$y = 3$", "x=2, y=3", "3"),
        ("2 & 3", "2, 3", "3"),
        ("negative 4", "-4", "4"),
        ("55 (pieces of drawing paper)", "55", "5"),
        ("1200 pieces of drawing paper", "1200", "12"),
        ("Solution is: $k=4$.", "k=4", "k=5"),
        ("The solution is $x=1, y=2$.", "x=1, y=2", "2"),
        ("The mode is $1 / 3$.", r"\frac{1}{3}", "3"),
        *((f"{words}1200", "1200", "12") for words in ("Rs. ", "USD ", "Area: ", "The total is ", "约")),
        ("共1200个", "1200", "12"),
        ("half of 12", r"\text{half of } 12", "12"),
        ("1, 1, 2", "2, 1, 1", "1, 2"),
        ("2e-3", "0.002", "0.02"),
        ("5e+3", "5000", "500"),
        ("2e-1", "2e - 1", "0.2"),
        ("less than 5", r"\text{less than } 5", "5"),
        ("between 3 and 5", r"\text{between 3 and 5}", "3, 5"),
        ("3 hours 20 minutes", r"3 \text{ hours } 20 \text{ minutes}", "20"),
        (r"$\pi k$ for any integer $k$", r"\pi k \text{ for any integer } k", "k"),
    ],
)
def test_a_reference_is_read_whole(source, reference, right, wrong):
    assert grade(source, *(answer(reference, rf"\boxed{{{text}}}") for text in (right, wrong))) == [1, 0]


@pytest.mark.parametrize(
    ("response", "letter"),
    [
        (r"The speed is $\boxed{12}$ m/s. **Answer: D**", "D"),
        (r"It is \boxed{12}, which is option D.", "D"),
        (r"\boxed{\textbf{(D)}\ 12}", "D"),
        (r"\boxed{\text{d}}", "D"),
        ("B is too small.\nAnswer : D) 12", "D"),
        ("I think that the correct option is D.", "D"),
        ("A is correct.", "A"),
        (r"\boxed{\text{(B) } 20\ \text{J}}", "B"),
        (r"\boxed{\text{D. Both A and B}}", "D"),
        (r"\boxed{B} The answer is B because A is too small.", "B"),
        (r"\boxed{B} No, the answer is C.", "C"),
        (r"\boxed{B} The answer is B or C.", ""),
        (r"\boxed{\text{(B) 20 or C}}", ""),
        (r"\boxed{(A)\ 1, (B)\ 2}", ""),
        (r"\boxed{AC, B}", ""),
        (r"\boxed{x^2 + C}", ""),
        ("A car drives there.", ""),
        ("The answer is C or D.", ""),
        ("It is not D.", ""),
        ("From C we get 3 + 4 = 7.", ""),
    ],
)
def test_the_stated_letter(source, response, letter):
    assert grade(source, *(answer(each, response) for each in "ABCD")) == [each == letter for each in "ABCD"]
