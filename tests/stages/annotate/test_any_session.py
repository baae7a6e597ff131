"""Seeded sessions at the page, with undo, reloads, tabs and restarts: the last thing entered is what is stored."""

import os
import random
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")
pytest.importorskip("selenium", reason="pip install selenium")

from selenium.webdriver.common.keys import Keys

from rlhf_cli.stages.annotate.results import write_results
from rlhf_cli.stages.annotate.study import Study
from tests.support.chromium import chromium
from tests.support.rater_browser import Browser, as_shown
from tests.support.rl_cases import rows
from tests.support.studies import item, make_study, served

NUM_ITEMS = 4
NUM_ROUNDS = 4  # of all actions, each in another order
VERDICTS = {
    "1": {"ranks": [1, 2], "verdict": "much better"},
    "3": {"ranks": [1, 1], "verdict": "equal"},
    "4": {"ranks": [2, 1], "verdict": "better"},
}
TEXT_KEYS = {"comment": "c", "rewritten": "w"}


class Session:
    """A rater, and what they have entered for each item in the order of the page."""

    def __init__(self, browser, run_dir, servers, seed):
        self.browser = browser
        self.run_dir = run_dir
        self.servers = servers
        self.random = random.Random(seed)
        self.study = make_study(run_dir, [item("x", "y", prompt=f"question {i}") for i in range(NUM_ITEMS)])
        self.address = servers.enter_context(served(self.study, run_dir))["me"]
        self.study.settings.port = urlsplit(self.address).port
        self.entered = [{} for _ in range(NUM_ITEMS)]
        self.num_judged = 0
        self.open_text = None
        browser.driver.get(self.address)

    def check(self):
        """The page shows the right item with its open box, and the disk has what was entered."""
        self.browser.wait(f"{self.num_judged} of {NUM_ITEMS}", "#pace")
        if self.open_text:
            self.browser.wait_for_box(self.entered[self.num_judged][self.open_text])
        stored = Study(self.run_dir, self.study.settings)
        answers = [as_shown(stored, showing) for showing in stored.judgements.get("me", {})]
        assert answers == self.entered[: self.num_judged]

    def close_box(self):
        if self.open_text:
            self.browser.press(Keys.ESCAPE)
            self.open_text = None

    def judge(self):
        if self.num_judged < NUM_ITEMS:
            self.close_box()
            key = self.random.choice(list(VERDICTS))
            self.browser.press(key)
            self.entered[self.num_judged] |= VERDICTS[key]
            self.num_judged += 1

    def undo(self):
        if self.num_judged:
            self.close_box()
            self.browser.press(Keys.BACKSPACE)
            self.num_judged -= 1

    def write(self):
        if self.num_judged < NUM_ITEMS:
            if not self.open_text:
                self.open_text = self.random.choice(list(TEXT_KEYS))
                self.browser.press(TEXT_KEYS[self.open_text])
            words = f"{self.random.randrange(100)} cw. "
            self.browser.press(*words)
            answer = self.entered[self.num_judged]
            answer[self.open_text] = answer.get(self.open_text, "") + words
            self.browser.wait("Draft saved", "#draft")

    def reload(self):
        self.browser.driver.refresh()

    def change_tab(self):
        """Return to an earlier tab, which must catch up, or open a new one."""
        driver = self.browser.driver
        others = [tab for tab in driver.window_handles if tab != driver.current_window_handle]
        if others:
            self.browser.return_to(others[0])
        else:
            self.browser.open_tab(self.address)

    def restart(self):
        self.servers.close()
        self.study = Study(self.run_dir, self.study.settings)
        self.servers.enter_context(served(self.study, self.run_dir))


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_last_thing_entered_is_stored(tmp_path):
    with chromium() as driver, ExitStack() as servers:
        session = Session(Browser(driver), tmp_path, servers, seed=os.environ.get("RLHF_TEST_SEED", "0"))
        session.check()
        actions = [session.judge, session.write] * 2 + [
            session.undo,
            session.reload,
            session.change_tab,
            session.restart,
        ]
        for _ in range(NUM_ROUNDS):
            for action in session.random.sample(actions, len(actions)):
                action()
                session.check()
            while session.num_judged > session.random.randrange(NUM_ITEMS):
                session.undo()
                session.check()
        while session.num_judged < NUM_ITEMS:
            session.judge()
            session.check()
    write_results(session.study, tmp_path)
    expected = [answer["rewritten"] for answer in session.entered if "rewritten" in answer]
    assert sorted(row["response"] for row in rows(tmp_path / "rewritten.jsonl")) == sorted(expected)
