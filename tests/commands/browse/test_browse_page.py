"""The page of `rlhf browse` in a real browser."""

import time

import pytest
from PIL import Image

from rlhf_cli.common.files import write_json, write_rows
from tests.support.chromium import chromium
from tests.support.screens import wait_for_frame
from tests.support.stored_runs import browsed, row, write_evaluation, write_iteration

MARKUP = (
    """</div></title>"'><i class=planted></i><script>document.title = 1</script><img src=x onerror=alert(1)>{{ 1 }}"""
)


@pytest.fixture(scope="module")
def driver():
    with chromium() as opened:
        yield opened


def texts(driver, selector):
    script = "return [...document.querySelectorAll(arguments[0])].map(element => element.textContent.trim())"
    return driver.execute_script(script, selector)


def click(driver, selector, url):
    """Click, and wait until the page at that URL has loaded."""
    driver.find_element("css selector", selector).click()
    deadline = time.monotonic() + 30
    while driver.execute_script("return document.readyState == 'complete' && location.href") != url:
        assert time.monotonic() < deadline, driver.current_url
        time.sleep(0.02)


def test_markup_stays_text_everywhere(driver, tmp_path):
    call = {"function": {"name": MARKUP, "arguments": MARKUP}}
    episode = [
        {"role": "assistant", "content": MARKUP, "reasoning_content": MARKUP, "tool_calls": [call]},
        {"role": "tool", "name": MARKUP, "content": MARKUP},
    ]
    columns = {"prompt_messages": [{"role": MARKUP, "content": MARKUP}], "reference": MARKUP, "ending": MARKUP}
    columns |= {f"reward/{MARKUP}": 1, "rules": [MARKUP]}
    for iteration in (1, 2):
        rows = [row(episode, 1, sampled_text=MARKUP, **columns), row("\x1b\u202e" + "w" * 500, **columns)]
        write_iteration(tmp_path, iteration, rows)
    with browsed(tmp_path) as server:
        driver.get(server.url + "?iteration=1")
        assert texts(driver, ".prompt .label, .prompt .formatted, .reference .content") == [MARKUP] * 3
        shown = texts(driver, ".response :is(.formatted p, samp, .content)")
        assert shown == [MARKUP, MARKUP, f"{MARKUP}({MARKUP})", MARKUP, MARKUP, r"\x1b\u202e" + "w" * 500]
        assert texts(driver, ".source") == [f"{MARKUP} 1"] * 2
        driver.execute_script(
            "for (const name of ['text', 'source', 'ending']) document.forms[0][name].value = arguments[0]", MARKUP
        )
        query = driver.execute_script("return new URLSearchParams(new FormData(document.forms[0])).toString()")
        driver.get(f"{server.url}?{query}")
        assert texts(driver, "mark") == [MARKUP] * 6
        assert texts(driver, "figcaption")[0].startswith(f"Mean {MARKUP}")
        assert texts(driver, ".planted, main script, img") == []
        assert driver.execute_script("return document.body.scrollWidth <= innerWidth")


def test_filter_follow_a_prompt_and_see_a_new_iteration(driver, tmp_path):
    def write(i):
        responses = [("no", -1), ("Sure!", 1)]
        rows = [row(f"{text} {i}{p}", score, p, advantage=score / 2) for p in (7, 8) for text, score in responses]
        write_iteration(tmp_path, i, rows)

    write(1)
    write(2)
    write_evaluation(tmp_path, 0, [row("sure, held out")])
    with browsed(tmp_path) as server:
        driver.get(server.url)
        left, right = (card.rect for card in driver.find_elements("css selector", ".response")[:2])
        assert (left["y"], left["x"] < right["x"]) == (right["y"], True)
        driver.find_element("name", "text").send_keys("sure")
        driver.find_element("name", "iteration").send_keys("1")
        click(driver, "form button", server.url + "?iteration=1&text=sure")
        assert texts(driver, "#count") == ["2 of 4 responses, in 2 groups"]
        assert texts(driver, ".other .formatted") == ["no 17", "no 18"]
        assert texts(driver, ".advantage") == ["+0.5", "-0.5"] * 2
        write(3)
        click(driver, ".follow", server.url + "?prompt=7&sort=oldest")
        assert texts(driver, ".prompt .formatted") == ["question 7"]
        assert texts(driver, ".response .formatted") == [f"{text} {i}7" for i in (1, 2, 3) for text in ("Sure!", "no")]
        click(driver, ".plot a:last-child", server.url + "?prompt=7&iteration=3&sort=oldest")
        click(driver, ".splits a:last-child", server.url + "?split=held-out&sort=oldest")
        assert texts(driver, "h2, .response .formatted") == ["Before training", "sure, held out"]


def test_a_split_keeps_the_filters_that_it_can_apply(driver, tmp_path):
    write_iteration(tmp_path, 1, [row("a", **{"reward/rm": 1})])
    write_evaluation(tmp_path, 0, [row("a", **{"reward/rm": 1, "reward/gold": 1})])
    with browsed(tmp_path) as server:
        driver.get(server.url + "?prompt_text=q&source=rm&min_score=0")
        click(driver, ".splits a:last-child", server.url + "?split=held-out&prompt_text=q&source=rm&min_score=0")
        driver.get(server.url + "?split=held-out&prompt_text=q&source=gold&min_score=0")
        click(driver, ".splits a:first-child", server.url + "?prompt_text=q")


def test_an_evaluation_shows_its_policies_side_by_side(driver, tmp_path):
    prompt = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hi"}]
    shared = {"prompt": prompt, "prompt_row": 3, "sample": 0, "num_tokens": 2}
    rows = [
        shared | {"response": f"of {policy}", "policy": policy, "score": score, "by_source": {"gold": score}}
        for policy, score in (("runs/sft", 0), ("runs/ppo", 1))
    ]
    write_rows(tmp_path / "responses.jsonl", rows)
    policies = {row["policy"]: {"reward/gold": row["score"]} for row in rows}
    write_json(tmp_path / "evaluation.json", {"policies": policies, "win_rates": {}})
    with browsed(tmp_path) as server:
        driver.get(server.url + "?source=gold&min_score=1")
        assert texts(driver, "h2, .role") == ["Prompt 3", "system", "user"]
        assert texts(driver, ".policy, .source") == ["runs/sft", "gold 0", "runs/ppo", "gold 1"]
        assert texts(driver, ".other .formatted") == ["of runs/sft"]
        driver.execute_script("document.forms[0].policy.value = 'runs/ppo'")
        click(driver, "form button", server.url + "?policy=runs%2Fppo&source=gold&min_score=1")
        assert texts(driver, ".response .formatted") == ["of runs/ppo"]


def test_a_long_response_expands(driver, tmp_path):
    response = "<think>hidden</think>**bold**\n\n```\ncode\n```\n" + "line\n" * 100
    write_iteration(tmp_path, 1, [row(response)])
    with browsed(tmp_path) as server:
        driver.get(server.url)
        body = driver.find_element("css selector", ".body")
        assert "hidden" not in body.text
        assert "monospace" in body.find_element("css selector", ".fence").value_of_css_property("font-family")
        wait_for_frame(driver)
        body.find_element("css selector", ".expand").click()
        window = body.find_element("css selector", ".window")
        assert window.get_property("scrollHeight") == window.get_property("clientHeight")


def test_a_copied_run_shows_its_own_images(driver, tmp_path):
    name = "ab" * 16 + ".png"
    content = [{"type": "image", "path": str(tmp_path / "original/images" / file)} for file in (name, "gone.png")]
    write_iteration(tmp_path, 1, [row("red", prompt_messages=[{"role": "user", "content": content}])])
    (tmp_path / "images").mkdir()
    Image.new("RGB", (30, 20), "red").save(tmp_path / "images" / name)
    with browsed(tmp_path) as server:
        driver.get(server.url)
        assert driver.execute_script("const [i] = document.images; return i.decode().then(() => i.naturalWidth)") == 30
        assert texts(driver, ".prompt .note") == ["[image: gone.png] no longer exists"]
