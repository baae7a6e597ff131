"""Text wraps between words in a terminal, and nowhere else."""

import fcntl
import io
import os
import pty
import re
import struct
import termios

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rlhf_cli.commands.help import BASH_COMPLETION, COMMANDS
from rlhf_cli.common.wrapping import terminal_width, wrap, wrap_line
from rlhf_cli.distributed.process import Terminal
from rlhf_cli.errors import install_hint
from rlhf_cli.options.schema import STAGES
from rlhf_cli.reporting.display import Display
from tests.support.terminals import output_of


@pytest.fixture
def terminal(monkeypatch):
    """Both ends of a real terminal of 50 columns."""
    monkeypatch.delenv("COLUMNS", raising=False)
    reader, writer = pty.openpty()
    fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, 50, 0, 0))
    with open(writer, "w") as stream:
        yield reader, stream
    os.close(reader)


def test_the_width_is_that_of_the_stream_unless_columns_is_set(terminal, monkeypatch):
    assert terminal_width(terminal[1]) == 50
    monkeypatch.setenv("COLUMNS", "70")
    assert terminal_width(terminal[1]) == 70


@given(st.lists(st.sampled_from([*"a  -/='\"`[]{}(),\n床", "rlhf sft ", "pip install "])), st.integers(1, 30))
def test_only_blanks_change(parts, width):
    text = "".join(parts)
    assert wrap(text, width).split() == text.split()


@pytest.mark.parametrize(
    "whole",
    [
        "/data/a-long-folder/and-a-longer-file.jsonl",
        "/data/my runs/sft",
        "'runs/a b c'",
        "`rlhf clean runs --delete`",
        "(rlhf merge-lora merge.adapter=runs/rm merge.base=BASE)",
        "reward.sources=[{type: model, path: rm}]",
        "'reward.sources=[{path: rm}]' optim.lr=0.1",
        install_hint("annotate"),
    ],
)
def test_paths_and_commands_stay_whole(whole):
    for width in range(10, 100):
        lines = wrap_line(f"the run's input is wrong; use {whole}, or else the model's own", width)
        assert any(whole in line for line in lines)
        assert all(len(line) <= width or line == f"{whole}," for line in lines)


@pytest.mark.parametrize(
    "lines",
    [
        ["  - one two three", "    four"],
        ["  --flag: one two", "    three"],
        ["  sft   one two", "        three four"],
        ["床前明月光", "疑是地上霜"],
        ["next: ollama create my-model -f Modelfile"],
        ["  rlhf chain sft rm merge-lora ppo"],
        ["    return compute(first, second)"],
    ],
)
def test_layouts_at_20_columns(lines):
    assert wrap_line(" ".join([lines[0], *map(str.strip, lines[1:])]), 20) == lines


@pytest.mark.parametrize(
    "command",
    [
        "--help",
        *(f"{stage} --help-all" for stage in STAGES),
        *(f"{name} --help" for name in ["grpo", *COMMANDS] if name != "completion"),
        "sft --learning_rate 0.1 --bf16",
        "ppo optim.lrr=1 train.epochs=x",
        "download --list",
    ],
)
def test_help_and_errors_fit_80_columns(command):
    shown = re.sub(r"\x1b\[[\d;]*m", "", output_of(*command.split()))  # argparse adds colors
    piped = output_of(*command.split(), in_terminal=False)
    assert shown.split() == piped.split()
    examples = re.findall(r"(?m)^  rlhf .*", piped)
    assert set(examples) <= set(shown.splitlines())
    too_wide = [line for line in shown.splitlines() if len(line) > 80 and line not in examples]
    assert not [line for line in too_wide if " " in line.strip()]


def test_scripts_get_unbroken_lines(tmp_path):
    assert output_of("status", tmp_path).count("\n") > 1
    assert output_of("status", tmp_path, in_terminal=False).count("\n") == 1
    assert output_of("completion", "bash") == f"{BASH_COMPLETION}\n"


def test_a_rank_wraps_for_the_terminal_but_not_for_its_log(terminal):
    reader, stream = terminal
    log = io.StringIO()
    display = Display(Terminal(stream.fileno(), log), "none", "ppo")
    display.console.size = (20, 24)
    display.say("warning: most responses are truncated")
    display.say("done")
    shown = b""
    while not shown.endswith(b"done\r\n"):
        shown += os.read(reader, 1000)
    assert shown.decode().splitlines() == ["warning: most", "responses are", "truncated", "done"]
    assert log.getvalue() == "warning: most responses are truncated\ndone\n"
