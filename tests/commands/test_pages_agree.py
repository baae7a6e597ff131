"""The report, `rlhf browse` and the annotation page show what a run has stored: all of it, and nothing else."""

import random
from urllib.parse import urlencode

import pytest

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.stages.annotate.items import read_items
from tests.support.chromium import chromium
from tests.support.random_texts import random_text
from tests.support.rater_browser import Browser
from tests.support.report_cases import make_run
from tests.support.screens import set_screen, wait_for_frame
from tests.support.stored_runs import browsed, row, write_evaluation, write_iteration
from tests.support.studies import ask, judgement, make_study, served

# The rendered text of each conversation, once it is unfolded.
SHOWN = """for (const fold of document.querySelectorAll("details")) fold.open = true;
    return [...document.querySelectorAll(".conversation")].map(conversation =>
        [...conversation.querySelectorAll("p")].map(block => block.innerText).join(""))"""
FOREIGN = """const elements = [...document.querySelectorAll(".conversation .window *")];
    return [
        ...elements.filter(element => !element.matches("div, p, span, details, summary")).map(each => each.tagName),
        ...elements.flatMap(element => element.getAttributeNames()).filter(name => !["class", "open"].includes(name)),
        ...performance.getEntriesByType("resource").map(entry => entry.name).filter(url => url.includes("planted")),
    ]"""
GENERATED = {"prompt": "Why?", "response": "So.", "policy": "a", "prompt_row": 0, "sample": 0, "ending": "eos"}


@pytest.fixture(scope="module")
def driver():
    with chromium() as opened:
        yield opened


def texts(driver, selector):
    """The words of each element, with a space wherever a child begins."""
    script = """const words = node => node.data ?? [...node.childNodes].map(words).join(" ");
        return [...document.querySelectorAll(arguments[0])].map(words)"""
    return [" ".join(text.split()) for text in driver.execute_script(script, selector)]


def open_report(driver, root):
    write_report([root], root / "report.html")
    driver.get((root / "report.html").as_uri())


def test_all_pages_show_the_stored_text_character_for_character(driver, tmp_path):
    rng = random.Random(0)
    conversations = [
        [f"{number}{place}: " * (place % 2) + random_text(rng) for place in range(10)] for number in range(6)
    ]
    expected = sorted(text for conversation in conversations for text in conversation)
    run = make_run(tmp_path / "run", "evaluate", [])
    rows = (
        GENERATED | {"prompt": prompt, "response": response, "policy": f"policy{place}", "prompt_row": number}
        for number, (prompt, *responses) in enumerate(conversations)
        for place, response in enumerate(responses)
    )
    write_rows(run / "responses.jsonl", rows)

    def shown():
        assert driver.execute_script(FOREIGN) == []
        return driver.execute_script(SHOWN)

    open_report(driver, run)
    assert sorted(shown()) == expected

    with browsed(run) as server:
        driver.get(server.url)
        assert sorted(shown()) == expected

    material = read_items(SourceConfig(path=str(run / "responses.jsonl")), AnnotationConfig(mode="rank"), print)
    judged = []
    with served(make_study(tmp_path / "labels", material.items, mode="rank"), tmp_path / "labels") as addresses:
        for number in range(6):
            driver.get(addresses["me"])
            Browser(driver).wait(f"{number} of 6", "#pace")
            judged += shown()
            ask(addresses["me"], "judge", judgement(ask(addresses["me"]).state, {"ranks": [1] * 9}))
    assert sorted(judged) == expected


def test_a_search_opens_the_place_of_its_match(driver, tmp_path):
    lines = "line\n" * 100
    write_iteration(tmp_path, 1, [row(f"{lines}It is **42**\n{lines}", prompt=f"{lines}Sum?\n{lines}")])
    is_in_view = """return [...document.querySelectorAll(".window")].map(frame => {
        const [outer, inner] = [frame, frame.querySelector("mark")].map(element => element.getBoundingClientRect());
        return outer.top <= inner.top && inner.bottom <= outer.bottom;
    })"""
    with browsed(tmp_path) as server:
        driver.get(f"{server.url}?{urlencode({'text': 'is **42**', 'prompt_text': 'sum'})}")
        wait_for_frame(driver)
        assert driver.execute_script(is_in_view) == [True, True]


@pytest.mark.parametrize("stage", ["generate", "evaluate"])
def test_the_columns_of_a_dataset_are_no_results(stage, driver, tmp_path):
    run = make_run(tmp_path / "run", stage, [])
    columns = dict.fromkeys(("score", "advantage", "judge", "reward/gold", "rank"), 98)
    columns |= {"by_source": {"gold": 98}, "rules": ["98"], "kept": False}
    if stage == "evaluate":  # with one source, so that only the name `score` is taken
        columns |= {"score": 0.5, "data_score": 98}
        evaluation = {"samples_per_prompt": 1, "policies": {"a": {"reward": 0.5}}, "win_rates": {}}
        write_json(run / "evaluation.json", evaluation)
    write_rows(run / "responses.jsonl", [GENERATED | columns])
    open_report(driver, run)
    assert texts(driver, "#responses h5") == ["a score 0.500" if stage == "evaluate" else "a"]
    with browsed(run) as server:
        driver.get(server.url)
        assert texts(driver, ".response") == ["a score 0.5 eos So." if stage == "evaluate" else "a eos So."]


def test_following_a_prompt_shows_all_of_its_responses(driver, tmp_path):
    write_evaluation(tmp_path, 0, [row("No.", -1), row("Other.", -1, 1)])
    write_evaluation(tmp_path, 4, [row("Sure!", 1), row("Other.", -1, 1)])
    with browsed(tmp_path) as server:
        driver.get(f"{server.url}?split=held-out&text=sure&min_score=0&iteration=4")
        driver.get(driver.find_element("css selector", ".follow").get_attribute("href"))
        assert texts(driver, "h2, .response .formatted") == ["Before training", "No.", "After iteration 4", "Sure!"]


def test_the_rows_of_a_score_run_are_shown(driver, tmp_path):
    run = make_run(tmp_path / "run", "score", [])
    lines = [
        {"prompt": "one", "response": "a", "score": 1, "advantage": 98, "ending": "happy"},
        {"prompt": "pair", "chosen": "b", "rejected": "c", "chosen_score": 2, "rejected_score": 3},
        {"prompt": "pair", "responses": ["d", "e"], "scores": [4, 5], "ranks": [2, 1], "by_source": {"gold": [6, 7]}},
        {"text": "f", "score": 8},
        {"text": "g", "score": None},
    ]
    write_rows(run / "scores.jsonl", [{"source": f"a.jsonl:{number}"} | line for number, line in enumerate(lines)])
    with browsed(run) as server:
        driver.get(server.url)
        assert texts(driver, "h2, .prompt, .response") == [
            *("Prompt", "one", "score 1 a"),
            *("Prompt", "pair", "chosen score 2 b", "rejected score 3 c"),
            *("Prompt", "pair", "response 1 score 4 gold 6 d rank in the data 2"),
            *("response 2 score 5 gold 7 e rank in the data 1", "Text", "score 8 f", "Text", "g"),
        ]
    open_report(driver, run)
    assert texts(driver, "#responses :is(.prompt, .responses section)") == [
        *("one", "response score 1.000 a", "response score 8.000 f", "response g"),
        *("pair", "chosen score 2.000 b", "rejected score 3.000 c"),
        *("pair", "response 1 score 4.000 rank in the data 2 d", "response 2 score 5.000 rank in the data 1 e"),
    ]


def test_browse_marks_the_delivered_model_and_names_a_reward_as_the_report_does(driver, tmp_path):
    run = make_run(tmp_path / "run", "ppo", [], manifest={"metrics": {"iterations": 4, "best_iteration": 2}})
    for iteration in (0, 2, 4):
        write_evaluation(run, iteration, [row("a", **{"reward/model": 1})])
    with browsed(run) as server:
        driver.get(f"{server.url}?split=held-out")
        assert texts(driver, "h2, h2 + .tag") == ["After iteration 4", "After iteration 2", "model/", "Before training"]
        assert set(texts(driver, ".source")) == {"rm 1"}


def test_the_legend_covers_no_heading_after_a_jump(driver, tmp_path):
    for number in range(12):
        write_rows(
            make_run(tmp_path / f"a_run_with_the_number_{number}", "generate", []) / "responses.jsonl", [GENERATED]
        )
    set_screen(driver, 390)
    open_report(driver, tmp_path)
    driver.find_element("link text", "Responses").click()
    wait_for_frame(driver)
    box = "document.querySelector('{}').getBoundingClientRect()".format
    assert driver.execute_script(f"return {box('#responses h2')}.top >= {box('#runs')}.bottom")
