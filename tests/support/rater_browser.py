"""A rater at the page of `rlhf annotate`, in Chromium."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from selenium import webdriver
from selenium.webdriver.common.actions.action_builder import ActionBuilder
from selenium.webdriver.common.actions.pointer_input import PointerInput
from selenium.webdriver.support.wait import WebDriverWait

from rlhf_cli.stages.annotate.study import Showing, Study
from tests.support.studies import served

DOUBLE_PRESS_SECONDS = 0.27  # a little more than the page's own limit


class Browser:
    """driver: of selenium."""

    def __init__(self, driver: Any):
        self.driver = driver

    def press(self, *keys: str) -> None:
        """To whatever has the focus, when the page no longer takes it for the second half of a double press."""
        time.sleep(DOUBLE_PRESS_SECONDS)
        webdriver.ActionChains(self.driver, duration=0).send_keys(*keys).perform()

    def type_digits(self, digits: str, seconds: float) -> None:
        """The events are stamped `seconds` apart, however busy the machine is."""
        time.sleep(DOUBLE_PRESS_SECONDS + seconds * len(digits))
        start = time.time() - seconds * len(digits)
        for number, digit in enumerate(digits):
            for kind in ("keyDown", "keyUp"):
                event = {"type": kind, "key": digit, "code": f"Digit{digit}", "timestamp": start + seconds * number}
                self.driver.execute_cdp_cmd("Input.dispatchKeyEvent", event)

    def compose(self, letters: str, key: str, text: str) -> None:
        """Type letters into an input method, and choose a text for them with a key."""
        for end in range(1, len(letters) + 1):
            composition = {"text": letters[:end], "selectionStart": end, "selectionEnd": end}
            self.driver.execute_cdp_cmd("Input.imeSetComposition", composition)
        event = {"type": "rawKeyDown", "key": key, "windowsVirtualKeyCode": 229}
        self.driver.execute_cdp_cmd("Input.dispatchKeyEvent", event)
        self.driver.execute_cdp_cmd("Input.insertText", {"text": text})

    def click(self, selector: str) -> None:
        time.sleep(DOUBLE_PRESS_SECONDS)
        self.driver.find_element("css selector", selector).click()

    def tap(self, *labels: str, times: int = 1) -> None:
        """Touch the first button that ends with each label, several times at the same place and 80 ms apart."""
        find = "return [...document.querySelectorAll('button')].find(b => b.textContent.endsWith(arguments[0]))"
        for label in labels:
            time.sleep(DOUBLE_PRESS_SECONDS + 0.08 * (times - 1))
            box = self.driver.execute_script(f"{find}.getBoundingClientRect()", label)
            point = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
            now = time.time()
            for number in reversed(range(times)):
                for kind, points in (("touchStart", [point]), ("touchEnd", [])):
                    event = {"type": kind, "touchPoints": points, "timestamp": now - 0.08 * number}
                    self.driver.execute_cdp_cmd("Input.dispatchTouchEvent", event)

    def box(self) -> str | None:
        """The text in the box, if that is open and has the focus."""
        return self.driver.execute_script("return document.activeElement.matches('#text') ? text.value : null")

    def wait_for_box(self, text: str) -> None:
        WebDriverWait(self.driver, 20, 0.02).until(lambda _: self.box() == text, f"the box lacks {text!r}")

    def return_to(self, tab: str) -> None:
        """Switch to a tab, and wait until it has asked the server what is new."""
        count = "return performance.getEntriesByName(new URL('next', location).href).length"
        self.driver.switch_to.window(tab)
        before = self.driver.execute_script(f"dispatchEvent(new Event('focus')); {count}")
        WebDriverWait(self.driver, 20, 0.02).until(lambda driver: driver.execute_script(count) > before)

    def open_tab(self, address: str) -> None:
        self.driver.switch_to.new_window("tab")
        self.driver.get(address)
        self.wait(" of ", "#pace")

    def keep_only_this_tab(self) -> None:
        own = self.driver.current_window_handle
        for other in set(self.driver.window_handles) - {own}:
            self.driver.switch_to.window(other)
            self.driver.close()
        self.driver.switch_to.window(own)

    @contextmanager
    def phone(self) -> Iterator[None]:
        screen = {"width": 390, "height": 700, "deviceScaleFactor": 1, "mobile": True}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        try:
            yield
        finally:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})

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


def as_shown(study: Study, showing: Showing) -> Any:
    """An answer, with the ranks in the order in which the rater saw the responses."""
    answer = study.judgements["me"][showing]["answer"]
    return answer | ({"ranks": [answer["ranks"][i] for i in study.order("me", showing)]} if "ranks" in answer else {})
