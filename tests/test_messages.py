"""Foreign text on its way to a terminal, a log and a page: nothing in it is obeyed, none of it is endless or secret."""

from __future__ import annotations

import io
import logging
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rlhf_cli import cli
from rlhf_cli.common.messages import tell
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.distributed.process import TQDM_IN_LOGS, LogFormatter
from rlhf_cli.errors import LONGEST, masked, message, visible
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.tables import Table

BIDI = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
OBEYED = re.compile(f"[\x00-\x08\x0b-\x1f\x7f-\x9f{BIDI}\ud800-\udfff]")
# What a hostile name is made of: escapes that colour, move the cursor, set titles and clipboards; markup of rich.
PIECES = ["\x1b[2J", "\x1b]0;x\x07", "\x9b31m", "\r", "\b", "\u202e", "[/red]", ":x:", "\ud800", "a", "\n", "é"]
TEXTS = st.lists(st.sampled_from(PIECES) | st.characters(codec=None), max_size=12).map("".join)


@given(TEXTS)
def test_nothing_is_obeyed_wherever_it_is_shown(text: str) -> None:
    terminal = io.StringIO()
    display = Display(terminal, "lines", "sft")
    display.start(0, 9)
    display.say(text)
    print_wrapped(text, terminal)
    display.step(1, {text: "1"})
    display.table(text, [(text, text)])
    display.grid(Table(text, [text], [[text]]))
    record = logging.LogRecord("x", logging.INFO, "", 0, text, None, None)
    shown = terminal.getvalue() + LogFormatter().format(record) + message(text)
    assert not OBEYED.search(shown)
    shown.encode()


def test_a_broken_rank_leaves_the_terminal_its_cursor() -> None:
    terminal = io.StringIO()
    terminal.isatty = lambda: True  # type: ignore[method-assign]
    display = Display(terminal, "bar", "sft")
    display.start(0, 9)
    display.step(1, {"loss": "1"})
    display.stop()
    assert "1/9" in terminal.getvalue()
    assert "\x1b[?25l" not in terminal.getvalue()


def test_what_can_be_read_stays_as_it_is() -> None:
    text = "žluť 床\t🏴󠁧󠁢󠁥󠁮󠁧󠁿 👩‍🚀 می‌خواهم\nline C:\\x1b"
    assert visible(text) == message(text) == text
    assert visible("\x1b[31m\u202e\udc80\r\n") == r"\x1b[31m\u202e\udc80" + "\n"


@pytest.mark.parametrize("text", ["a", "://", "?a", "&a=", "?a=b@ ", "\x1b", "http://a:b@c/?d=e "])
def test_a_message_has_an_end(text: str) -> None:
    shown = message(f"start {text * 100_000} end")  # for hours, if a pattern looked back
    assert len(shown) < LONGEST + 100
    assert re.match(r"(?s)start .*\[\.\.\. [\d,]+ more characters \.\.\.\].* end$", shown)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("https://me:pass@host:80/a?b=c&d=e#f", "https://***@host:80/a?b=***&d=***#f"),
        ("asked ('http://h/s?key=a%20b') twice", "asked ('http://h/s?key=***') twice"),
        ("Max retries exceeded with url: /s?key=x", "Max retries exceeded with url: /s?key=***"),
        ("http://h/?a=${oc.env:A}&b=${oc.env:B}x", "http://h/?a=${oc.env:A}&b=***"),
        ("me@host, a = b ? c : d, (?P<n>x)(?P=n)", "me@host, a = b ? c : d, (?P<n>x)(?P=n)"),
    ],
)
def test_urls_are_shown_without_their_secrets(text: str, shown: str) -> None:
    assert masked(text) == masked(shown) == shown


def test_the_lines_of_a_dry_run_hide_secrets_too(capsys: pytest.CaptureFixture[str]) -> None:
    print_wrapped("reading https://user:secret@example.org/rows.jsonl?key=secret")
    assert capsys.readouterr().out == "reading https://***@example.org/rows.jsonl?key=***\n"


def test_a_file_with_a_hostile_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["sft", f"data.path={tmp_path}/\x1b]0;owned\x07\u202e.jsonl", "model.path=[/x]"]) == 2
    told = capsys.readouterr().err
    assert r"\x1b]0;owned\x07\u202e.jsonl" in told
    assert not OBEYED.search(told)


def test_progress_bars_of_libraries_are_drawn_in_a_log() -> None:
    command = [sys.executable, "-c", "from tqdm import tqdm; tqdm(total=2, initial=1).refresh()"]
    shown = subprocess.run(command, env={**os.environ, **TQDM_IN_LOGS}, capture_output=True, text=True, check=True)
    assert "50%|#####     | 1/2" in shown.stderr


def test_a_summary_shows_all_of_a_value_without_spaces(capsys):
    Display(sys.stdout, "none", "rm").table("first row", [("chosen", "x" * 500 + "Z")])
    shown = capsys.readouterr().out
    assert (shown.count("x"), shown.count("Z")) == (500, 1)


def test_a_rank_cannot_write_between_a_message_and_its_newline():
    with mock.patch("sys.stderr") as terminal:
        terminal.isatty.return_value = False
        tell("\nstopping")
    assert [call.args[0] for call in terminal.write.call_args_list if call.args[0]] == ["\nstopping\n"]
