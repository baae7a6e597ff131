"""The report in a browser: whole responses, a phone's screen, and one name for each reward."""

import re

import pytest

from rlhf_cli.commands.report.curves import chart_groups
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.common.files import write_json, write_rows
from tests.support.chromium import chromium
from tests.support.report_cases import PPO, RAFT, SFT, make_run, texts
from tests.support.screens import set_screen, wait_for_frame

PROMPT = "The start. " + "Some context. " * 200 + "The question?"
REASONING = "Let me see. " * 100
GAINS = [1.0, 1.2, 1.3, 1.3]


@pytest.fixture(scope="module")
def driver():
    with chromium() as opened:
        yield opened


def trained(place, **options):
    lines = [{"step": step, "eval_reward": step, "eval_kl": step, "objective/kl": step} for step in (0, 4)]
    metrics = {"iterations": 4, "eval_reward_before": 0.0, "eval_gain": sum(GAINS) / 4}
    run = make_run(place, "ppo", lines, manifest={"metrics": metrics}, **options)
    (run / "model").mkdir()
    for step, scores in ((0, [0.0] * 4), (4, GAINS)):
        rows = [
            {"prompt": f"{PROMPT} {i}", "response": f"<think>{REASONING}</think>\n  Answer of step {step}."}
            | {"score": score, "gain": score, "reward/model": score}
            for i, score in enumerate(scores)
        ]
        write_rows(run / "samples" / f"eval_{step:08d}.jsonl", rows)
    return run


def evaluated(run, sources):
    """Evaluate a run against its start. Each source, given by its name in the results, gains twice as much."""
    options = {"evaluate": {"policies": ["start", str(run)]}, "reward": {"sources": list(sources.values())}}
    place = make_run(run.with_name("evaluation"), "evaluate", [], **options)
    rows = [
        {"prompt": f"q{i}", "response": "r", "policy": policy, "sample": 0, "by_source": dict.fromkeys(sources, score)}
        for i, gain in enumerate(GAINS)
        for policy, score in (("start", 0), (str(run), 2 * gain))
    ]
    write_rows(place / "responses.jsonl", rows)
    means = {f"{kind}/{name}": 1.0 for name in sources for kind in ("reward", "gain")}
    policies = dict.fromkeys(("start", str(run)), means)
    origins = {str(run): {"run_dir": str(run), "step": 4}}
    evaluation = {"samples_per_prompt": 1, "policies": policies, "origins": origins, "win_rates": {}}
    write_json(place / "evaluation.json", evaluation)


def show(driver, root, width=1440):
    (root / "report.html").write_text(render(read_runs(find_runs([root]))), encoding="utf-8")
    set_screen(driver, width)
    driver.get((root / "report.html").as_uri())
    wait_for_frame(driver)


def find(driver, selector):
    return driver.find_elements("css selector", selector)


def test_the_answer_after_long_reasoning_is_visible_and_the_rest_expands(driver, tmp_path):
    trained(tmp_path / "ppo")
    show(driver, tmp_path)
    before, after = find(driver, "#recommendation .responses section")[:2]
    assert before.text.endswith("\n  Answer of step 0.")
    assert after.text.endswith("\n  Answer of step 4.")
    assert "Let me see" not in after.text
    find(after, "summary")[0].click()
    assert REASONING.strip() in after.text

    prompt = find(driver, "#recommendation .prompt")[0]
    (window,) = find(prompt, ".window")
    assert window.get_property("scrollHeight") > window.get_property("clientHeight")
    find(prompt, ".expand")[0].click()
    assert window.get_property("scrollHeight") == window.get_property("clientHeight")
    assert window.text == f"{PROMPT} 0"


def test_the_cases_of_an_annotation_are_whole(tmp_path):
    response = {"policy": "a", "people": 1, "score": 0, "response": f"<think>{REASONING}</think>Answer"}
    annotation = {"mode": "rank", "policies": {}, "agreement": {}, "raters": {}, "judgements": 1, "comparisons": 1}
    run = make_run(tmp_path / "judged", "annotate", [])
    write_json(run / "annotation.json", annotation | {"disagreements": [{"prompt": PROMPT, "responses": [response]}]})
    assert {PROMPT, "Answer"} <= set(texts(render(read_runs([run])), "p"))


def test_a_link_unfolds_its_section(driver, tmp_path):
    trained(tmp_path / "ppo")
    show(driver, tmp_path)
    (section,) = find(driver, "#responses > details")
    assert not section.get_property("open")
    driver.find_element("link text", "Responses").click()
    wait_for_frame(driver)
    assert section.get_property("open")


def test_tables_and_charts_can_be_read_on_a_phone(driver, tmp_path):
    evaluated(
        trained(tmp_path / "a_run_with_a_long_name", optim={"lr": 0.1}), {"gold": {"type": "math", "name": "gold"}}
    )
    trained(tmp_path / "another", optim={"lr": 0.2})
    make_run(tmp_path / "sft", "sft", SFT)
    show(driver, tmp_path, width=390)
    driver.execute_script(
        "for (const section of document.querySelectorAll('main > section > details')) section.open = true"
    )
    outside = """return [...document.querySelectorAll("caption, tbody th, td")]
        .filter(cell => cell.checkVisibility() && cell.getBoundingClientRect().right > innerWidth)
        .map(cell => cell.textContent)"""
    assert driver.execute_script(outside) == []
    assert driver.execute_script("return document.documentElement.scrollWidth") <= 390
    label = "return getComputedStyle(document.querySelector('.ranking td:nth-of-type(2)'), '::before').content"
    assert driver.execute_script(label) == '"gain"'
    sizes = """return [...document.querySelectorAll("figure svg text")]
        .filter(text => text.closest("svg").checkVisibility())
        .map(text => parseFloat(getComputedStyle(text).fontSize) * text.closest("svg").getScreenCTM().a)"""
    assert min(driver.execute_script(sizes)) >= 10


@pytest.mark.parametrize(("given", "name"), [({"name": "helpful"}, "helpful"), ({}, "rm_merged")])
def test_a_reward_model_has_one_name(given, name, driver, tmp_path):
    model = {"type": "model", "path": "runs/rm_merged"}
    run = trained(tmp_path / "ppo", reward={"sources": [model], "normalize": True})
    evaluated(run, {"gold": {"type": "math", "name": "gold"}, given.get("name", "model"): model | given})
    show(driver, tmp_path)
    (result,) = find(driver, "#recommendation .result")
    assert re.findall(r"\) in (.+?) (?:and|over)", result.text) == ["gold", f"held-out {name}"]
    assert f"+2.400 (1.950 to 2.850) in {name} (raw scale)" in find(driver, "#recommendation")[0].text
    named = [each.text for each in find(driver, "figcaption, #results tbody th")]
    gains = {found[1] for text in named if (found := re.search(r"[Gg]ain in (\S+)", text))}
    assert gains == {"gold", name}


def test_an_evaluation_by_the_training_reward_confirms_nothing(tmp_path):
    evaluated(trained(tmp_path / "ppo"), {"model": {"path": "rm"}})
    assert "Check it with an independent reward" in render(read_runs(find_runs([tmp_path])))


def test_no_model_is_final_while_another_trains(tmp_path):
    sft = make_run(tmp_path / "sft", "sft", SFT)
    make_run(tmp_path / "grpo", "ppo", [], {"policy": sft}, {"status": "running"})
    assert texts(render(read_runs(find_runs([tmp_path]))), "h2")[0].startswith("The latest finished model is")


@pytest.mark.parametrize(("stage", "lines"), [("raft", RAFT), ("ppo", PPO)])
def test_the_reward_chart_says_which_responses_raft_counts(stage, lines, tmp_path):
    runs = read_runs([make_run(tmp_path / "run", stage, lines)])
    (group,) = chart_groups(runs, Legend(runs))
    (chart,) = [chart for chart in group.charts if chart.title == "Reward"]
    assert ("first response" in chart.note) == (stage == "raft")
