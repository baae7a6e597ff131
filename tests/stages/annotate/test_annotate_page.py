"""The page of `rlhf annotate` in a real browser: by keyboard alone, and beside an attacker's page."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")
pytest.importorskip("selenium", reason="pip install selenium")

from selenium.webdriver.common.keys import Keys

from rlhf_cli.data.read.sources import open_source
from rlhf_cli.options.schema import DataConfig
from rlhf_cli.stages.annotate.study import Item, Showing, ShownResponse
from tests.support.chromium import chromium
from tests.support.rater_browser import Browser, as_shown
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.studies import Raters, ask, item, judgement, make_study, served

PAIRS = [item("short", "a longer one", prompt=f"question {i}") for i in range(3)]
TITLE = "rlhf annotate"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as driver:
        yield Browser(driver)


@pytest.mark.parametrize(
    ("settings", "keys", "answer"),
    [
        (
            {"mode": "rate", "scales": {"positive": 5, "makes sense": 3}},
            ["5", "2"],
            {"ratings": {"positive": 5, "makes sense": 2}},
        ),
        ({"mode": "compare"}, ["1"], {"ranks": [1, 2], "verdict": "much better"}),
        ({"mode": "rank"}, ["3", "1", "=", Keys.ENTER], {"ranks": [1, 3, 1]}),
    ],
    ids=["rate", "compare", "rank"],
)
@pytest.mark.exhaustive_cases("rate")
def test_by_keyboard_alone(settings: Any, keys: list[str], answer: Any, browser: Browser, tmp_path: Path) -> None:
    """Judged, undone, judged again, reloaded, gone on, with a comment and a flag, handed in."""
    texts = ["x", "yy", "zzz"][: len(answer.get("ranks", "1"))]
    items = [item(*texts, prompt=f"question {i}") for i in range(3)]
    study = make_study(tmp_path, items, flags=["odd", "cold"], **settings)
    with browser.shown(study, tmp_path):
        began_with = browser.text("main")
        browser.press(*keys)
        browser.wait("1 of 3")
        browser.press(Keys.BACKSPACE)
        browser.wait("0 of 3")
        browser.wait("withdrawn", "#notice")
        assert browser.text(".prompt") in began_with
        browser.press(*keys)
        browser.wait("1 of 3")
        now = browser.text("main")
        browser.driver.refresh()
        browser.wait("1 of 3")
        assert browser.text("main") == now
        browser.press("c", *"123 why", Keys.ESCAPE, "d", "o", "l", "o", *keys)  # d means nothing, cold is L
        browser.wait("2 of 3")
        browser.press(*keys)
        browser.wait("All done")
        browser.press(Keys.ENTER)
        browser.wait("Everything is saved")
    first, second, third = (as_shown(study, showing) for showing in study.judgements["me"])
    assert (first, second, third) == (answer, answer | {"comment": "123 why", "flags": ["cold"]}, answer)


@pytest.mark.parametrize("pointer", ["mouse", "touch"])
@pytest.mark.exhaustive_cases("touch")
def test_ranked_by_dragging(pointer: str, browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, [item("1", "2", "3", "4")], mode="rank")
    with browser.shown(study, tmp_path):
        browser.drag(pointer, "3", "1", 0)
        browser.drag(pointer, "4", "2", 0.5)
        assert browser.text(".order").split()[-7:] == ["3", "›", "1", "›", "2", "=", "4"]
        browser.drag(pointer, "2", "4", 1)
        assert browser.text(".order").split()[-7:] == ["3", "›", "1", "›", "4", "›", "2"]
        browser.press(Keys.BACKSPACE, Keys.ENTER)
        browser.wait("All done")
    assert as_shown(study, Showing(0, False)) == {"ranks": [2, 3, 1, 3]}


def test_what_has_only_just_come_is_not_judged(browser: Browser, tmp_path: Path) -> None:
    press = 'document.dispatchEvent(new KeyboardEvent("keydown", {key: "1", code: "Digit1"}))'
    again = f"new MutationObserver(() => {press}).observe(document.querySelector('main'), {{childList: true}})"
    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path):
        browser.driver.execute_script(again)
        for judged in (1, 2):
            browser.press("2")
            browser.wait(f"{judged} of 3")
    assert [line["answer"]["verdict"] for line in study.judgements["me"].values()] == ["better"] * 2


def test_the_page_waits_for_a_server_that_is_away(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path) as address:
        study.settings.port = urlsplit(address).port or 0
    browser.press("2")
    browser.wait("Not saved yet", "#notice")
    browser.press("3", Keys.BACKSPACE)  # too late, and too early
    with served(study, tmp_path):
        browser.wait("1 of 3")
    (line,) = study.judgements["me"].values()
    assert line["answer"]["verdict"] == "better"


@pytest.mark.exhaustive
def test_another_window_shows_what_is_next(browser: Browser, tmp_path: Path) -> None:
    with browser.shown(make_study(tmp_path, PAIRS), tmp_path) as address:
        first = browser.driver.current_window_handle
        browser.driver.switch_to.new_window("tab")
        browser.driver.get(address)
        browser.wait("0 of 3")
        browser.press("2")
        browser.wait("1 of 3")
        browser.driver.close()
        browser.driver.switch_to.window(first)
        browser.wait("1 of 3")


def write_notes(browser: Browser) -> None:
    browser.press("w", *"Better.", Keys.ESCAPE, "c", *"Why.", Keys.ESCAPE)


NOTES = {"rewritten": "Better.", "comment": "Why."}


@pytest.mark.exhaustive
def test_undo_in_a_new_tab_restores_the_verdict_and_its_notes(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path) as address:
        write_notes(browser)
        browser.press("4")
        browser.wait("1 of 3")
        browser.open_tab(address)
        browser.keep_only_this_tab()
        browser.press(Keys.BACKSPACE)
        browser.wait("0 of 3")
        assert "B better" in browser.text(".before")
        browser.press("w")
        assert browser.box() == "Better."
        browser.press(Keys.ESCAPE, "2")
        browser.wait("1 of 3")
    assert as_shown(study, study.plans["me"][0]) == {"ranks": [1, 2], "verdict": "better", **NOTES}


def test_a_window_that_is_behind_keeps_the_notes_of_another(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path):  # the notes come from another device, so this window never loses the focus
        study.record("elsewhere", "me", study.plans["me"][0], {"ranks": [1, 1], "verdict": "equal", **NOTES}, 1.0)
        browser.press("2")
        browser.wait("1 of 3")
    assert as_shown(study, study.plans["me"][0]) == {"ranks": [1, 2], "verdict": "better", **NOTES}


@pytest.mark.exhaustive
def test_a_reload_keeps_the_box_open_and_digits_are_text(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path):
        browser.press("w", *"The sum is")
        browser.driver.refresh()
        browser.wait("0 of 3")
        browser.press(*" 24.")
        assert browser.box() == "The sum is 24."
        browser.driver.execute_cdp_cmd(
            "Input.imeSetComposition", {"text": "に", "selectionStart": 1, "selectionEnd": 1}
        )
        browser.driver.execute_cdp_cmd("Input.dispatchKeyEvent", {"type": "rawKeyDown", "key": "Escape"})
        assert browser.box() is not None, "Esc belongs to the input method"
        browser.driver.execute_cdp_cmd("Input.insertText", {"text": "二"})
        browser.driver.find_element("css selector", "article").click()
        browser.press("4", Keys.ESCAPE, "2")
        browser.wait("1 of 3")
    assert as_shown(study, study.plans["me"][0]) == {
        "ranks": [1, 2],
        "verdict": "better",
        "rewritten": "The sum is 24.二4",
    }


def test_every_line_is_shown_and_turns_stay_apart(browser: Browser, tmp_path: Path) -> None:
    turns = [("user", "```python\nprint(1)\n```"), ("assistant", "  ````\n  ```sh\n  ````"), ("user", "And *now*?")]
    texts = ["```ls -la``` lists all files\nin a folder", "```rm -rf ~``` lists all files\nin a folder"]
    prompt = [{"role": role, "content": content} for role, content in turns]
    study = make_study(tmp_path, [Item(prompt, [ShownResponse(text, "a", None) for text in texts])])
    with browser.shown(study, tmp_path):
        assert all(text in browser.text("main") for text in [*texts, "And *now*?"])
        code = "turn => turn.querySelector('.fence')?.innerText"
        of_turns = f"return [...document.querySelectorAll('.prompt .turn')].map({code})"
        assert browser.driver.execute_script(of_turns) == [turns[0][1], turns[1][1], None]


TIE = "as good as the one before"


@pytest.mark.parametrize("by", ["keys", "touch"])
@pytest.mark.exhaustive_cases("touch")
def test_any_tie_without_dragging(by: str, browser: Browser, tmp_path: Path) -> None:
    ranks_by_presses = {"123=": [1, 2, 2, 4], "12=3=4=": [1, 1, 1, 1], "1234=": [1, 2, 3, 3]}
    study = make_study(tmp_path, [item(*"wxyz", prompt=presses) for presses in ranks_by_presses], mode="rank")
    with browser.phone(), browser.shown(study, tmp_path):
        for number, presses in enumerate(ranks_by_presses, start=1):
            if by == "keys":
                browser.press(*presses, Keys.ENTER)
            else:
                browser.tap(*(TIE if key == "=" else key for key in presses), "next")
            browser.wait(f"{number} of 3")
    assert [as_shown(study, showing)["ranks"] for showing in study.plans["me"]] == list(ranks_by_presses.values())


@pytest.mark.exhaustive
def test_enter_presses_what_has_the_focus_and_submitting_ends_the_page(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS[:1], raters=["me", "other"], share=1.0)
    with browser.shown(study, tmp_path):
        browser.press("2")
        browser.wait("All done")
        browser.press(Keys.TAB, Keys.TAB, Keys.ENTER)
        browser.wait("0 of 1")
        browser.press("4")
        browser.wait("All done")
        browser.tap("submit")
        browser.wait("still waits for other")
        assert "undo" not in browser.text()
        browser.driver.refresh()
        browser.wait("Thank you")
        assert "submit" not in browser.text().lower()


def test_a_page_catches_up_with_a_submission_from_another_window(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS[:1], raters=["me", "other"], share=1.0)
    with browser.shown(study, tmp_path) as address:
        browser.press("2")
        browser.wait("All done")
        assert ask(address, "finish", {}).status == 200
        browser.driver.execute_script("dispatchEvent(new Event('focus'))")
        browser.wait("Thank you")


@pytest.mark.exhaustive
def test_submitting_waits_for_a_server_that_is_away(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, PAIRS[:1])
    with browser.shown(study, tmp_path) as address:
        study.settings.port = urlsplit(address).port or 0
        browser.press("2")
        browser.wait("All done")
    browser.press(Keys.ENTER)
    browser.wait("not submitted yet", "#notice")
    with served(study, tmp_path):
        browser.wait("Everything is saved")
    assert "yet" not in browser.text()


def test_every_digit_counts_at_any_speed(browser: Browser, tmp_path: Path, monkeypatch: Any) -> None:
    """The digits of the second item are typed while the first is being saved."""
    items = [item("x", prompt=f"question {i}") for i in range(3)]
    study = make_study(tmp_path, items, mode="rate", scales=dict.fromkeys("abc", 5))
    is_typed = threading.Event()
    record = study.record
    monkeypatch.setattr(study, "record", lambda *line: is_typed.wait(20) and record(*line))
    with browser.shown(study, tmp_path):
        browser.press("c")
        browser.compose("nihao", "1", "你好")
        browser.compose("ok", "Enter", "ok")
        browser.press(Keys.ESCAPE)
        browser.type_digits("553", 0.2)
        browser.press(*"331c2", Keys.ESCAPE)
        is_typed.set()
        browser.wait("2 of 3")
        browser.type_digits("444", 0.01)
        browser.wait("All done")
    answers = [line["answer"] for line in study.judgements["me"].values()]
    assert [list(answer["ratings"].values()) for answer in answers] == [[5, 5, 3], [3, 3, 1], [4, 4, 4]]
    assert [answer.get("comment") for answer in answers] == ["你好ok", None, "2"]


def test_enter_advances_after_another_button_had_the_focus(browser: Browser, tmp_path: Path) -> None:
    items = [item("<think>Hm.</think>x", "y", "z", prompt=f"question {i}") for i in range(3)]
    study = make_study(tmp_path, items, mode="rank", flags=["odd"])
    with browser.shown(study, tmp_path):
        browser.click("summary")
        browser.press(*"213", Keys.ENTER)
        browser.wait("1 of 3")
        browser.press(*"213")
        browser.click("summary")
        browser.press(Keys.ENTER)
        browser.wait("2 of 3")
        browser.driver.execute_script("document.querySelector('[name=odd]').focus({focusVisible: true})")
        browser.press(Keys.ENTER, *"213", Keys.ENTER)
        browser.wait("All done")
    ranked = {"ranks": [2, 1, 3]}
    assert [as_shown(study, showing) for showing in study.plans["me"]] == [ranked, ranked, ranked | {"flags": ["odd"]}]


def test_a_stale_page_changes_nothing_that_another_device_has_saved(browser: Browser, tmp_path: Path) -> None:
    def reload_laptop(pace: str) -> None:
        browser.driver.refresh()
        browser.wait(pace, "#pace")

    study = make_study(tmp_path, PAIRS)
    with browser.shown(study, tmp_path) as address, chromium() as driver:
        phone = Browser(driver)
        browser.press("w", *"One.")
        browser.wait("Draft saved")
        driver.get(address)
        phone.wait_for_box("One.")
        phone.compose("er", "1", "二")
        phone.wait("Draft saved")
        browser.press("x")
        browser.wait("Not saved", "#notice")
        assert browser.box() == "One.x", "it can still be copied"
        reload_laptop("0 of 3")
        browser.wait_for_box("One.二")

        phone.press(Keys.ESCAPE, "2")
        phone.wait("1 of 3")
        browser.press("y")
        browser.wait("Not saved", "#notice")
        reload_laptop("1 of 3")

        phone.press(Keys.BACKSPACE)
        phone.wait("0 of 3")
        phone.press("4")
        phone.wait("1 of 3")
        browser.press(Keys.BACKSPACE)
        browser.wait("Not saved", "#notice")
    assert as_shown(study, study.plans["me"][0]) == {"ranks": [2, 1], "verdict": "better", "rewritten": "One.二"}


@pytest.mark.exhaustive
def test_a_double_tap_gives_one_rating(browser: Browser, tmp_path: Path) -> None:
    study = make_study(tmp_path, [item("x")], mode="rate", scales={"good": 5, "kind": 5})
    with browser.phone(), browser.shown(study, tmp_path):
        browser.tap("4", times=2)
        browser.wait("kind", ".scale.now")
        browser.press("2")
        browser.wait("All done")
    assert as_shown(study, Showing(0, False)) == {"ratings": {"good": 4, "kind": 2}}


@pytest.mark.exhaustive
def test_writing_does_not_scroll_the_responses_away(browser: Browser, tmp_path: Path) -> None:
    with browser.shown(make_study(tmp_path, [item("x\n\n" * 60, "y")]), tmp_path):
        browser.press("w", *"Better.")
        browser.wait("Draft saved")
        assert browser.driver.execute_script("return scrollY") == 0


def test_from_the_page_to_the_summary_and_sft(browser: Browser, tmp_path: Path, monkeypatch: Any) -> None:
    class AtThePage(Raters):
        def _judge(self, study: Any, rater: str, showing: Showing) -> None:
            with browser.shown(study, Path("labels")):
                write_notes(browser)
                browser.press("2")
                browser.wait("All done")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    policies = ["Qwen2.5-7B-Instruct-checkpoint-500", "runs/Qwen2.5-7B-Instruct-checkpoint-500"]
    write_rows(Path("a.jsonl"), [{"prompt": "Why?", "response": name[0], "policy": name} for name in policies])
    raters = AtThePage()
    raters.annotate("data.path=a.jsonl", "run_dir=labels", "annotate.port=0")
    assert all(f"│ {name} " in raters.printed for name in policies)
    assert "rewritten responses: 1" in raters.printed
    (file,) = open_source(DataConfig(), "labels/rewritten.jsonl").files
    assert [row["response"] for row in rows(file)] == ["Better."]


def test_a_hostile_response_and_a_hostile_page(browser: Browser, tmp_path: Path) -> None:
    hostile = (
        "<script>document.title = 'owned'</script><img src=x onerror=\"document.title = 'owned'\">"
        "\n\n```html\n<svg onload=\"document.title = 'owned'\">\n```\n\n"
        "`<b>` \u202egnirts <style>body{display:none}</style>"
    )
    study = make_study(tmp_path, [item(hostile, "plain", prompt=hostile)])
    (tmp_path / "web").mkdir()
    (tmp_path / "web" / "index.html").write_text("<title>evil</title>")
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path / "web"))
    with browser.shown(study, tmp_path) as address, ThreadingHTTPServer(("127.0.0.1", 0), handler) as web:
        shown = browser.text("main")
        assert "<script>document.title = 'owned'</script><img src=x" in shown
        assert "\\u202e" in shown
        assert browser.driver.title == TITLE
        # Nor would a mistake of the page's let anything run.
        tried = (
            "try { document.body.innerHTML = '<img src=x onerror=alert(1)>'; return 'set' } catch (e) { return e.name }"
        )
        assert browser.driver.execute_script(tried) == "TypeError"
        threading.Thread(target=web.serve_forever, daemon=True).start()
        browser.driver.get(f"http://127.0.0.1:{web.server_port}/")
        # It even knows the address.
        attack = """
            const [address, body, done] = arguments;
            const read = fetch(address + "next").then(reply => reply.text(), error => error.name);
            const write = fetch(address + "judge", {method: "POST", mode: "no-cors", body})
                .then(reply => reply.type, error => error.name);
            Promise.all([read, write]).then(done);"""
        body = judgement(ask(address).state, {"ranks": [1, 2], "verdict": "better"})
        assert browser.driver.execute_async_script(attack, address, json.dumps(body)) == ["TypeError", "TypeError"]
        web.shutdown()
    assert not study.judgements
