"""What a terminal of 80 columns shows of a run, and what only its log gets."""

import io
import math
import re
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from rlhf_cli import cli
from rlhf_cli.common.notices import Handler, Notice, install, notify
from rlhf_cli.distributed.process import ESCAPES, Terminal
from rlhf_cli.launch import job
from rlhf_cli.reporting.closing import describe_metrics, show_closing
from rlhf_cli.reporting.display import Display

ROW = {"reward": "0.250", "KL": "0.01 ± 0.02", "length": "9", "tokens/s": "395"}
TIMES = {"gen/score/train %": "11/18/70"}
LOG = Path("runs/ppo/logs/rank_0.log")


class Screen(Terminal):
    """A terminal that remembers what it was sent."""

    def __init__(self):
        self.log = io.StringIO()
        self.sent = ""
        self._isatty = True

    def write(self, text):
        self.sent += text
        return len(text)

    @property
    def lines(self):
        """Those that last."""
        return [ESCAPES.sub("", line.rpartition("\r")[2]) for line in self.sent.split("\n")[:-1]]


def opened(mode="bar", is_verbose=False):
    screen = Screen()
    display = Display(screen, mode, "ppo", is_verbose)
    display.console.size = (80, 24)
    return display, screen


def ends(line):
    """The columns at which the cells of a row end."""
    return [cell.end() for cell in re.finditer(r"\S+( \S+)*", line)]


def test_every_iteration_leaves_a_row_under_its_head():
    display, screen = opened("lines")
    display.start(0, 100, "iteration")
    display.iteration(1, ROW, TIMES)
    display.iteration(2, ROW | {"reward": "-0.125", "length": "1024"}, TIMES)
    display.held_out(2, {"reward": "0.500", "KL": "0.30 ± 0.10", "length": "12", "gain": "0.320 ± 0.100"})
    head, first, second, held_out = screen.lines
    assert head.split() == ["iteration", *ROW, "left", "gen/score/train", "%"]
    assert second.split()[:2] == ["2/100", "-0.125"]
    assert ends(head) == ends(first) == ends(second)
    assert ends(held_out)[:4] == ends(head)[:4]
    assert held_out.endswith("  gain 0.320 ± 0.100")


def test_wide_numbers_get_a_new_head_and_never_wrap():
    display, screen = opened("lines")
    display.start(0, 100, "iteration")
    wide = {"reward": "-1234.567", "KL": "1320.00 ± 100.25", "length": "16384", "tokens/s": "1,234,567"}
    for number, cells in enumerate([ROW, wide, ROW], start=1):
        display.iteration(number, cells, TIMES)
    _, _, head, second, third = screen.lines
    assert ends(head) == ends(second) == ends(third)
    assert all(cell in second for cell in wide.values())
    display.held_out(3, {f"reward/source_{number}": "0.500" for number in range(9)})
    assert max(map(len, screen.lines)) <= 80
    assert "".join(screen.lines).count("0.500") == 9


def test_without_progress_an_evaluation_has_labels():
    display, screen = opened("none")
    display.start(0, 9, "iteration")
    display.iteration(1, ROW, TIMES)
    display.held_out(1, {"reward": "0.500"})
    assert screen.lines == ["held-out 1/9  reward 0.500"]


def test_the_bar_keeps_reward_and_kl_through_the_phases():
    display, screen = opened()
    display.start(0, 200, "iteration")
    display.iteration(100, ROW, TIMES)
    for show in (display.phase, display.announce):
        show("generating 1000/1024")
        screen.sent = ""
        display._bar.refresh()
        frame = ESCAPES.sub("", screen.sent).rpartition("\r")[2]
        assert "reward 0.250  KL 0.01 ± 0.02  generating 1000/1024" in frame
        assert len(frame) <= 80
    display.stop()


def test_a_phase_before_the_bar_leaves_no_line():
    display, screen = opened()
    display.announce("loading the models")
    assert "loading the models" in screen.sent
    display.say("policy: a")
    assert screen.lines == ["policy: a"]
    assert "loading the models" in screen.log.getvalue()


@pytest.mark.parametrize("is_verbose", [False, True])
def test_details_are_printed_only_on_request(is_verbose):
    display, screen = opened(is_verbose=is_verbose)
    display.detail("a line")
    display.table("a table", [("eval_loss", "0.5")], is_detail=True)
    has_them, other = (screen.sent, screen.log.getvalue())[:: 1 if is_verbose else -1]
    assert "a line" in has_them
    assert "eval_loss" in has_them
    assert other == ""


@pytest.mark.parametrize("whole", ["/data/my runs/" + "long/" * 20, "`rlhf sft" + " optim.lr=0.1" * 8 + "`"])
def test_a_table_keeps_paths_and_commands_whole(whole):
    display, screen = opened()
    display.table("export", [("output", f"see {whole} for more"), ("[red]", "床前 word " * 20)])
    assert [line for line in screen.lines[1:] if cell_len(line) != 80] == [f"│        │ {whole}"]
    assert screen.sent.count("word") == 20
    assert "│ [red]  │" in screen.sent


def test_a_table_folds_the_text_of_a_dataset():
    display, screen = opened()
    display.table("first row", [("chosen", "床" * 200 + "\n\treturn 1")], breaks_words=True)
    assert set(map(cell_len, screen.lines[1:])) == {80}
    assert screen.sent.count("床") == 200


# --- the closing lines


def sentence(name, num_words):
    return " ".join(f"{name}{number}" for number in range(num_words))


@given(
    st.integers(1, 100),
    st.lists(st.tuples(st.integers(1, 90), st.booleans()), max_size=5),
    st.lists(st.integers(1, 40), max_size=6),
)
def test_a_run_ends_with_at_most_18_lines_and_states_each_word_once(reason, warnings, extras):
    display, screen = opened()
    codes = ["diverged", "truncated", "critic", "unscored", "kl_budget"][: len(warnings)]
    paragraphs = [sentence(f"extra{number}_", size) for number, size in enumerate(extras)]
    commands = ["rlhf evaluate " + "x" * 100, "rlhf browse runs/ppo", "rlhf report runs/ppo"]
    install(handler := Handler(display.say))
    for code, (size, is_deferred) in zip(codes, warnings, strict=True):
        notify(code, sentence(code, size), step=3, defer=is_deferred)
    show_closing(display, ["gain in reward: +0.500", sentence("why", reason)], paragraphs, commands, LOG)
    closing = screen.lines[screen.lines.index("gain in reward: +0.500") :]
    assert sum(math.ceil(len(line) / 80) for line in closing) <= 18
    assert closing[1].startswith("why0")
    assert f"next: {commands[0]}" in closing
    assert all(code in "".join(closing) for code in codes)
    counts = Counter(" ".join(screen.lines).split())
    texts = [sentence("why", reason), *(notice.message for notice in handler.notices)]
    assert {counts[word] for word in " ".join(texts).split()} == {1}
    assert set(" ".join(paragraphs).split()) <= set(f"{screen.sent} {screen.log.getvalue()}".split())


def test_the_closing_lines_state_a_warning_from_before_a_resume():
    display, screen = opened()
    install(handler := Handler(display.say))
    handler.restore([Notice("kl_budget", 3, "too far")])
    notify("kl_budget", "further still", step=5)
    notify("inherited_leakage", "leaked")
    show_closing(display, ["result"], [], [], LOG)
    assert screen.lines[:-1] == [
        "warning: leaked",
        "",
        "result",
        "warning: alarm kl_budget, first after iteration 3: too far",
        "warnings above: inherited_leakage",
    ]


@pytest.mark.parametrize("command", [["chain", "sft"], ["quickstart"]])
def test_only_a_stage_outside_a_chain_prints_next_commands(command, monkeypatch, tmp_path):
    display, screen = opened()

    def run(*_):
        show_closing(display, ["sft"], [], ["rlhf rm", "rlhf chat"], LOG)
        return job.Outcome(1, tmp_path)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("rlhf_cli.launch.job.run_composed", run)
    monkeypatch.setattr("rlhf_cli.commands.chain.command._is_first_node", lambda *_: False)
    cli.main(command)
    assert screen.lines == ["", "sft", f"details: {LOG}"]
    cli.main(["sft"])
    assert screen.lines[-2:] == ["next: rlhf rm", "      rlhf chat"]


def test_the_log_gets_the_closing_lines_unbroken():
    display, screen = opened()
    show_closing(display, [sentence("why", 30)], [], ["rlhf rm"], LOG)
    assert max(map(len, screen.lines)) <= 80
    assert sentence("why", 30) in screen.log.getvalue()


def test_the_main_metrics_say_whether_they_are_held_out():
    metrics = {"loss": 1.0, "eval_loss": 1.5, "eval_loss_before": 2.25}
    assert describe_metrics(metrics) == "held-out loss 2.250 → 1.500"
    assert describe_metrics({"loss": 1.0}) == "training loss 1.000; there is no held-out result"
    assert describe_metrics({"loss": 1.0, "raft/reward_policy": 0.5}).startswith("training reward 0.500;")
