"""`rlhf chat` through pipes: what is said, what each policy has heard, and what a terminal gets to see."""

from __future__ import annotations

import io
import os
import pty
import re
import signal
import sys
import termios
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from rich.console import Console

from rlhf_cli import cli
from rlhf_cli.commands import chat
from rlhf_cli.commands.chat import Page, interruptible, open_all
from rlhf_cli.data.render.builtin_templates import CHATML
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import OBEYED, visible
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import ChatConfig, ReadModelConfig
from rlhf_cli.options.schema.generation import SamplingConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.request import Request
from tests.support.data_tokenizers import byte_bpe, chat_bpe
from tests.support.reward_models import write_decoder
from tests.support.tiny_models import write_chat_model

Talk = Callable[..., tuple[str, str]]
LENGTH = 12
SYSTEM = Message("system", "It is so.")


@pytest.fixture(scope="module")
def policy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("chat") / "tiny"
    write_chat_model(folder, chat_bpe())
    return folder


@pytest.fixture
def talk(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Talk:
    """talk(lines, *words) -> standard output, standard error."""
    monkeypatch.setattr(chat, "quieten_libraries", lambda: None)  # this process has others to hear

    def run(typed: str, *words: object) -> tuple[str, str]:
        capsys.readouterr()
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(typed.encode())))
        assert cli.main(["chat", f"max_new_tokens={LENGTH}", *map(str, words)]) == 0
        return capsys.readouterr()

    return run


class Alone:
    """The dialogue as one writes it down by hand: answers of the sampler, number by number."""

    def __init__(self, place: Path, **sampling: float):
        self.policy = open_policy(ReadModelConfig(path=str(place)), "auto", torch.device("cpu"))
        self.sampling = SamplingConfig(max_new_tokens=LENGTH, **{"temperature": 0.7, **sampling})

    def answer(self, number: int, *messages: Message, seed: int = 0) -> Message:
        model, tokenizer, template = self.policy
        request = Request(encode_prompt(make_encoder(tokenizer), template, messages), number, LENGTH)
        (response,) = generate(model, tokenizer, [request], self.sampling, template.stop, seed)
        return Message("assistant", response.text)


def shown(*answers: Message) -> str:
    return "".join(visible(answer.content.rstrip()) + "\n" for answer in answers)


def test_answers_are_those_of_the_sampler_to_the_dialogue_so_far(talk: Talk, policy: Path) -> None:
    alone, first, second = Alone(policy, top_k=40), Message("user", "What is a floor?"), Message("user", "And\na room?")
    one = alone.answer(0, first, seed=3)
    two = alone.answer(1, first, seed=3)
    three = alone.answer(2, first, two, second, seed=3)
    four = alone.answer(3, SYSTEM, first, two, second, three, first, seed=3)
    five = alone.answer(4, SYSTEM, second, seed=3)
    assert len({answer.content for answer in (one, two, three, four, five)}) == 5
    lines = ["What is a floor?", "/again", "", "And\\", "a room?", "/system It is so.", "What is a floor?", "/reset"]
    out, err = talk("\n".join([*lines, "And\\", "a room?", "/exit", "What?"]), policy, "seed=3", "top_k=40")
    assert out == shown(one, two, three, four, five)
    assert "system message: It is so." in err
    assert "truncated after 12 tokens" in err


def test_each_policy_has_its_own_dialogue_with_a_score_below_each_answer(
    talk: Talk, policy: Path, tmp_path: Path
) -> None:
    other = tmp_path / "other" / "tiny"
    other.parent.mkdir()
    write_chat_model(other, chat_bpe("<|more|>"))
    write_decoder(tmp_path / "rm", tokenizer=chat_bpe())
    reward, expected = open_reward(tmp_path / "rm", device="cpu"), ["", ""]
    for place in (policy, other):
        alone, dialogue = Alone(place), [SYSTEM]
        for number in (0, 1):
            dialogue.append(Message("user", "Why?"))
            answer = alone.answer(number, *dialogue)
            asked = [{"role": message.role, "content": message.content} for message in dialogue]
            (score,) = reward.score([asked], [answer.content])
            expected[number] += f"{place}\n{shown(answer)}reward {score:.3f}\n"
            dialogue.append(answer)
    out, _ = talk("Why?\nWhy?\n", policy, other, f"reward={tmp_path}/rm", f"system={SYSTEM.content}")
    assert out == "".join(expected)


def test_options_are_also_taken_under_the_names_that_errors_use(talk: Talk, policy: Path) -> None:
    out, err = talk("Why?\n", policy, "data.template=none", "model.dtype=fp32")
    assert "it continues your text" in err
    assert out == talk("Why?\n", policy, "template=none", "dtype=fp32")[0]


def test_an_error_keeps_a_path_that_resembles_an_option(tmp_path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(chat, "quieten_libraries", lambda: None)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
    folder = tmp_path / "model.old"
    write_chat_model(folder, byte_bpe())
    (folder / "tokenizer.json").write_text("{")
    assert cli.main(["chat", str(folder)]) == 2
    assert str(folder) in capsys.readouterr().err.partition("error:")[2]


def test_a_model_without_a_template_goes_on_with_the_text(talk: Talk, tmp_path: Path) -> None:
    write_chat_model(tmp_path / "plain", byte_bpe())
    out, err = talk("It is\n a room\n", tmp_path / "plain")
    assert err.count("it continues your text") == 1
    alone = Alone(tmp_path / "plain")
    first = Message("user", "It is")
    answer = alone.answer(0, first)
    assert out == shown(answer, alone.answer(1, first, answer, Message("user", " a room")))


def test_what_is_too_long_is_forgotten_from_the_start(policy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (speaker,), _ = open_all(ChatConfig(), [str(policy)])
    speaker.policy.model.config.max_position_embeddings = 100
    turn = (Message("user", "What is a floor?"), Message("assistant", "It is the lower side of a room."))
    ask = lambda text: speaker.prompt("It is so.", text, max_new_tokens=20)
    lengths = [len(ask("Why?"))]
    for _ in range(6):
        speaker.dialogue += turn
        lengths.append(len(ask("Why?")))
    assert lengths[0] < lengths[1] <= lengths[-1] <= 80
    assert 0 < len(speaker.dialogue) < 12
    assert "It is so." in speaker.policy.tokenizer.decode(ask("Why?"))
    assert capsys.readouterr().err.count("oldest turns are now dropped") == 1
    before = speaker.dialogue
    with pytest.raises(chat.DataError, match=r"at most 80 tokens, and this one has \d+"):
        ask("why " * 100)
    assert speaker.dialogue == before


def test_a_template_that_leaves_earlier_thoughts_out(talk: Talk, tmp_path: Path) -> None:
    """As those of models that reason: an answer begins with <think>, which the dialogue does not keep."""
    tokenizer = chat_bpe()
    tokenizer.chat_template = CHATML.replace("'<|im_start|>assistant\\n'", "'<|im_start|>assistant\\n<think>'")
    write_chat_model(tmp_path / "tiny", tokenizer)
    out, err = talk("Why?\nWhy?\n", tmp_path / "tiny")
    assert "error" not in err
    assert out


def test_an_interrupted_answer_counts_as_far_as_it_went(policy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    speakers, _ = open_all(ChatConfig(), [str(policy)])
    talk = chat.Talk(ChatConfig(), speakers, None, has_person=False)
    talk.question = "What?"
    talk.answer(speakers[0], interrupted=[signal.SIGINT])
    asked, answer = speakers[0].dialogue
    whole = Alone(policy).answer(0, asked).content
    assert whole.startswith(answer.content)
    assert len(answer.content) < len(whole)
    assert "stopped\n" in capsys.readouterr().err


# --- the terminal


def test_ctrl_c_is_counted_and_typing_is_not_shown_while_an_answer_is_written() -> None:
    stdin, (keyboard, terminal) = os.dup(0), pty.openpty()
    os.dup2(terminal, 0)
    echoes = lambda: bool(termios.tcgetattr(0)[3] & termios.ECHO)
    try:
        with interruptible(has_person=True) as interrupted:
            signal.raise_signal(signal.SIGINT)
            assert interrupted == [signal.SIGINT]
            assert not echoes()
        assert echoes()
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    finally:
        os.dup2(stdin, 0)
        for descriptor in (stdin, keyboard, terminal):
            os.close(descriptor)


def page(text: str, step: int, width: int = 20, is_terminal: bool = True) -> str:
    """What is written of a text that grows by `step` characters."""
    out = io.StringIO()
    written = Page(Console(file=out, force_terminal=is_terminal, width=width), None)
    written.width = width
    for end in range(0, len(text), step):
        written.show(text[:end])
        assert OBEYED.search(out.getvalue()) is None
    written.show(text, is_whole=True)
    return out.getvalue().removesuffix("\n")


def test_a_text_that_grows_is_shown_in_lines_that_fit() -> None:
    text = (
        "The floor is the lower side of a room.\n\n  - a\tlong-word-without-any-end\r\n"
        "床は部屋の下側です。床は部屋。 x\x1b[2Jy\r \n"
    )
    wanted = (
        "The floor is the\nlower side of a\nroom.\n\n  - a\nlong-word-without-any-end\n"
        "床は部屋の下側です。\n床は部屋。 x\\x1b[2Jy"
    )
    assert {page(text, step) for step in (1, 2, 5, 1000)} == {wanted}
    assert page("https://no/room/for/this x", 4) == "https://no/room/for/this\nx"
    assert re.sub(r"\s+", "", page(text, 3, width=10**6)) == re.sub(r"\s+", "", wanted)
