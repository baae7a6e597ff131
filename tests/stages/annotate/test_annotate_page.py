"""The page of `rlhf annotate` in a real browser: by keyboard alone, and beside an attacker's page."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")
pytest.importorskip("selenium", reason="pip install selenium")

from selenium import webdriver
from selenium.webdriver.common.actions.action_builder import ActionBuilder
from selenium.webdriver.common.actions.pointer_input import PointerInput
from selenium.webdriver.common.keys import Keys

from rlhf_cli.stages.annotate.study import Showing, Study
from tests.support.chromium import chromium
from tests.support.studies import item, make_study, served

PAIRS = [item("short", "a longer one", prompt=f"question {i}") for i in range(3)]
TITLE = "rlhf annotate"


class Browser:
    """driver: of selenium."""

    def __init__(self, driver: Any):
        self.driver = driver

    def press(self, *keys: str) -> None:
        """To whatever has the focus, when the page no longer takes it for the second half of a double press."""
        time.sleep(0.2)
        webdriver.ActionChains(self.driver, duration=0).send_keys(*keys).perform()

    def drag(self, pointer: str, number: str, onto: str, part: float) -> None:
        """Drag a number of a ranking to a part of another one: 0 = its left edge, 1 = the right one."""
        finger = ActionBuilder(self.driver, mouse=PointerInput(pointer, pointer), duration=0)  # type: ignore[arg-type]
        find = "return document.querySelector(`.order [data-key='${arguments[0]}']`).getBoundingClientRect()"
        start, end = (self.driver.execute_script(find, name) for name in (number, onto))
        y = int(start["y"] + start["height"] / 2)
        finger.pointer_action.move_to_location(int(start["x"] + start["width"] / 2), y).pointer_down()
        finger.pointer_action.move_to_location(int(end["x"] + end["width"] / 2), y)
        finger.pointer_action.move_to_location(int(end["x"] + end["width"] * part), y).pointer_up()
        finger.perform()

    def text(self, selector: str = "body") -> str:
        return str(self.driver.execute_script("return document.querySelector(arguments[0])?.innerText ?? ''", selector))

    def wait(self, words: str, selector: str = "body") -> None:
        """Until they stand there."""
        deadline = time.monotonic() + 20
        while words not in self.text(selector):
            assert time.monotonic() < deadline, f"{words!r} is not on the page: {self.text()}"
            time.sleep(0.02)

    @contextmanager
    def shown(self, study: Study, run_dir: Path) -> Iterator[str]:
        """The address of the page, which is open here while the body runs."""
        with served(study, run_dir) as addresses:
            self.driver.get(addresses["me"])
            self.wait(f"0 of {len(study.items)}")
            yield addresses["me"]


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
        ({"mode": "rank"}, ["3", "1", "=", Keys.ENTER], {"ranks": [2, 2, 1]}),
    ],
    ids=["rate", "compare", "rank"],
)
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
        if settings["mode"] == "rank":  # stands there as it was
            browser.press(Keys.BACKSPACE, Keys.BACKSPACE, Keys.BACKSPACE)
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


def as_shown(study: Study, showing: Showing) -> Any:
    """An answer, with the ranks in the order in which the rater saw the responses."""
    answer = study.judgements["me"][showing]["answer"]
    return answer | ({"ranks": [answer["ranks"][i] for i in study.order("me", showing)]} if "ranks" in answer else {})


@pytest.mark.parametrize("pointer", ["mouse", "touch"])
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
        showing = {"study": study.digest, "item": 0, "again": False}
        body = showing | {"id": "evil", "seconds": 1, "answer": {"ranks": [1, 2], "verdict": "better"}}
        assert browser.driver.execute_async_script(attack, address, json.dumps(body)) == ["TypeError", "TypeError"]
        web.shutdown()
    assert not study.judgements
