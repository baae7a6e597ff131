"""`type: math` gives an answer the same verdict in English, Chinese and Japanese."""

from pathlib import Path

import pytest

from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.math.cjk.numerals import with_digits
from rlhf_cli.reward.math.source import MathSource
from rlhf_cli.reward.source import RunContext, ScoredText, Stats

TABLE = Path(__file__).parents[1] / "support" / "math_languages.txt"
ROWS = [row.splitlines() for row in TABLE.read_text("utf-8").split("\n\n")[1:]]


@pytest.fixture(scope="module")
def source():
    return MathSource(RewardSourceConfig(type="math"), "math", "reward.sources[0]", RunContext())


def grade(source, reference, response, prompt=""):
    source.stats = Stats()
    return source.score([ScoredText(prompt, response, {"reference": reference})], lambda count: None)[0]


@pytest.mark.parametrize("language", [1, 2, 3], ids=["English", "Chinese", "Japanese"])
def test_labelled_answers(source, language):
    cases = []
    for row in ROWS:
        for references, reward in zip(row[0].split("|"), (1, 0), strict=True):
            response = row[language].replace("⏎", "\n")
            cases += [(each.strip(), response, reward) for each in references.split(";") if each.strip()]
    assert len(ROWS) >= 100
    assert [case for case in cases if grade(source, *case[:2]) != case[2]] == []


@pytest.mark.parametrize(
    "answer",
    [
        "三百五",
        "3万5",
        "十几个",
        "3万多",
        "30多万",
        "七八十",
        "8的一半",
        "3元5角",
        "3余2",
        "3加5",
        "3割5分",
        "5の倍数",
        "3ダース",
        "3到5",
        "无解",
    ],
)
@pytest.mark.parametrize("frame", ["先算4+5=9，答案是{}。", r"9个。\boxed{{{}}}", "<answer>{}</answer>"])
def test_an_unreadable_answer_matches_no_number_but_itself(source, frame, answer):
    response = frame.format(answer)
    for number in ("9", "2", "3", "5", "8", "10", "30", "305", "350", "30000", "35000", "300000"):
        assert grade(source, number, response) == 0
        assert source.stats.counts["no_answer"] == 1
    assert grade(source, answer, response) == 1


@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        (r"\boxed{\text{每天的收入是18元}}", "18", "8"),
        (r"\boxed{時速は60km}", "60", "60 cm"),
        (r"\boxed{\text{总数} = 42}", "42", "4"),
        (r"\boxed{第12天}", "12", "1"),
        ("所以正确的选项是D。", "D", "A"),
        (r"人口约为 \(\boxed{3}\) 万人。", "3万", "3"),
        (r"\boxed{24\text{厘米}^2}", "24平方厘米", "24厘米"),
        ("体积是24立方米，即24米³。", "24", "3"),
        (r"\boxed{\text{方程的根为}8}", "8", "64"),
        ("答案：超市还剩8箱", "8", "9"),
        ("答案：至少需要8辆车", "8", "9"),
        (r"\boxed{1,200}万元", "1200万", "1200"),
        (r"\boxed{3}千元", "3000", "3"),
        (r"\boxed{3}兆円", "3兆", "3"),
        (r"\[\boxed{8}\] 千万别忘了单位。", "8", "8000万"),
        ("答案是36。\n\n为了确认，我们重新计算一遍：36÷4=9，与题意相符。", "36", "9"),
        (r"利润为 **\(\boxed{-3}\)** 万元。", "-30000", "-3"),
        (r"\[\boxed{3}\] 百万円", "300万", "3"),
        (r"\(\boxed{3}\) 万亿元", "3万亿", "3万"),
        (r"\boxed{3} 万一算错了请指正。", "3", "30000"),
        ("方程的解为 $x_1=2$，$x_2=3$。", "2, 3", "3"),
        ("所以男女之比为3∶4。", "3:4", "4:3"),
        ("所以∠ABC=60°。", "60", "30"),
        (r"所以 $S_{\triangle ABC} = 12$。", "12", "6"),
        ("✅ **最终答案：42** 🎉", "42", "4"),
        ("The answer is 42. 谢谢", "42", "4"),
        ("So 小明 gets $x^2+1$ as the result.", "x^2+1", "1"),
    ],
)
def test_the_text_around_an_answer(source, response, right, wrong):
    assert [grade(source, reference, response) for reference in (right, wrong)] == [1, 0]


@pytest.mark.parametrize("answer", ["大于5", "人数超过5人", "不足5", "三万5", "根号5的两倍", "少于5个"])
def test_words_before_a_value_may_change_it(source, answer):
    assert grade(source, "5", rf"\boxed{{{answer}}}") == 0


@pytest.mark.parametrize("words", ["立方根", "未达到", "超出", "双倍的"])
def test_a_boxed_value_with_such_words_is_no_answer(source, words):
    assert grade(source, "8", rf"\boxed{{\text{{{words}8}}}}") == 0
    assert source.stats.counts["no_answer"] == 1


@pytest.mark.parametrize("question", ["求利息。", "利息是多少钱？", "利息是（ ）元。"])
def test_the_scale_of_a_given_quantity_is_not_that_of_the_answer(source, question):
    prompt = f"存入2万元，年利率3%，一年后{question}"
    assert [grade(source, "600", response, prompt) for response in ("答案是600元。", "答案是600万元。")] == [1, 0]


@pytest.mark.parametrize("unit", ["千円", "百万円", "万亿元"])
def test_a_question_may_ask_for_any_scale_that_follows_a_box(source, unit):
    assert [grade(source, value, rf"\(\boxed{{3}}\) {unit}", f"多少{unit}？") for value in ("3", "30")] == [1, 0]


def test_a_loop_of_numerals_is_no_answer(source):
    assert grade(source, "10000", "1万" * 100) == 0
    assert source.stats.counts["no_answer"] == 1


def test_words_are_compared_as_words(source):
    assert grade(source, "三角形", "答えは三角形です。") == grade(source, "甲", r"\boxed{\text{甲}}") == 1
    assert grade(source, "三角形", r"\boxed{3}") == grade(source, "第一象限", "答案是第二象限。") == 0
    assert source.stats.counts["unparsed_references"] == 1


def test_a_worked_reference(source):
    reference = "先算 5 + 3 = 8 本，所以答案是56。"
    assert [grade(source, reference, rf"\boxed{{{number}}}") for number in (8, 56)] == [0, 1]


def test_a_scale_in_the_question_is_a_unit(source):
    responses = ["答：产值是3.5万元。", r"\boxed{3.5}", "35000元", "3.5亿元", "35万元"]
    assert [grade(source, "3.5", response, "产值是多少万元？") for response in responses] == [1, 1, 1, 0, 0]
    assert grade(source, "3.5", responses[0], "去年是2万元，今年是多少元？") == 0


def test_repeating_the_question_is_not_an_answer(source):
    responses = ["答案是2+3。", "答えは２＋３です。", "2加3", "２＋３＝５です。"]
    assert [grade(source, "5", response, "２＋３等于几？") for response in responses] == [0, 0, 0, 1]


def spelled(number):
    """The Chinese numeral of a positive number below 10^12."""
    for name, scale in (("亿", 10**8), ("万", 10**4), ("千", 1000), ("百", 100), ("十", 10)):
        if number >= scale:
            head, rest = divmod(number, scale)
            return spelled(head) + name + ("零" * (rest < scale // 10) + spelled(rest) if rest else "")
    return "零一二三四五六七八九"[number]


def test_numerals():
    numbers = [*range(1, 1200), *range(1200, 10**6, 997), *(7**power for power in range(8, 15)), 10**8 + 1, 10**11]
    assert [number for number in numbers if with_digits(spelled(number)) != str(number)] == []
