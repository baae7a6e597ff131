"""Prompts for a policy: which each format gives, their tokens, their counts, their order."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.data.prepare import parallel
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.prompts import PreparedPrompts, Prompt, cut_document, prepare_prompts
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.render.tokenize import make_encoder
from rlhf_cli.data.rows import Message, TextRow
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, PromptDataConfig
from tests.support.conversations import without_marks
from tests.support.data_tokenizers import byte_bpe, data_keys, sentencepiece_like
from tests.support.notices import record_notices
from tests.support.tiny_models import tiny_tokenizer

TOKENIZER, LLAMA = byte_bpe(), sentencepiece_like()
LONG = "long " * 50
Run = Callable[..., PreparedPrompts]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Prepares prompts of rows (texts, or values) or of a path; lines: what is reported."""

    def run(
        rows: Any, template: str = "hh", tokenizer: Any = TOKENIZER, lines: Any = None, **keys: Any
    ) -> PreparedPrompts:
        data = PromptDataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, rows, **keys))
        return prepare_prompts(data, tokenizer, TEMPLATES[template], record_notices(lines).append)

    return run


def texts(prompts: list[Prompt] | None) -> list[str]:
    return [prompt.text for prompt in prompts or []]


ASK, ANSWER = {"role": "user", "content": "What?"}, {"role": "assistant", "content": "That."}
HH = "\n\nHuman: What?\n\nAssistant: That.\n\nHuman: Why?\n\nAssistant:"
ASKED = (Message("user", "What?"),)
AGAIN = (*ASKED, Message("assistant", "That."), Message("user", "Why?"))


def test_what_each_format_asks(run: Run) -> None:
    for row, messages, text, columns in [
        ({"prompt": "What?", "gold": 2}, ASKED, "What?", {"gold": 2}),
        ({"prompt": "What?", "system": "Be."}, (Message("system", "Be."), *ASKED), "System: Be.\n\nUser: What?", {}),
        ({"text": "To be", "by": "W."}, None, "To be", {"by": "W."}),
        ({"text": "To be", "label": "sad"}, None, "To be", {"label": "sad"}),
        ({"prompt": "What?", "response": "That."}, ASKED, "What?", {"reference": "That."}),
        ({"prompt": "What?", "response": "That.", "reference": "Own."}, ASKED, "What?", {"reference": "Own."}),
        ({"messages": [ASK, ANSWER, {**ASK, "content": "Why?"}, ANSWER]}, AGAIN, None, {"reference": "That."}),
        ({"messages": [ASK, ANSWER, {**ASK, "content": "Why?"}]}, AGAIN, None, {}),
        ({"chosen": HH + " A.", "rejected": HH + " B."}, AGAIN, None, {}),
        ({"prompt": "What?", "responses": ["a", "b"], "ranks": [1, 2], "by": 3}, ASKED, "What?", {"by": 3}),
        ({"prompt": HH}, AGAIN, None, {}),
    ]:
        (prompt,) = run([row]).train
        expected = messages, text or "User: What?\n\nAssistant: That.\n\nUser: Why?", columns
        assert (without_marks(prompt.messages), prompt.text, dict(prompt.columns)) == expected
        assert prompt.source.endswith("a.jsonl:1")


def test_overlong_prompts(run: Run) -> None:
    rows, whole = ["a b c d e f g h", "a"], LLAMA("a b c d e f g h").input_ids
    lines: list[str] = []
    found = run(rows, tokenizer=LLAMA, lines=lines, max_prompt_length=4)
    assert texts(found.train) == ["a"]
    assert "1 of 2 rows (50.0%) exceed data.max_prompt_length=4" in lines[-1]
    assert found.info[0]["dropped"] == {"overlong": 1}
    assert (found.info[0]["rows"], found.info[0]["kept"], found.info[0]["tokens"]) == (2, 1, len(LLAMA("a").input_ids))
    found = run(rows, tokenizer=LLAMA, max_prompt_length=4, overlong="truncate")
    assert found.train[0].token_ids.tolist() == [whole[0], *whole[-3:]]  # BOS and the end
    assert found.train[0].text == LLAMA.decode(whole[-3:]) == "c d e f g h"  # a reward is told what the policy saw
    assert found.info[0]["overlong"] == {"truncate": 1}
    kept = run(rows, max_prompt_length=3, overlong="truncate").train[0].token_ids.tolist()
    assert kept == TOKENIZER("a b c d e f g h").input_ids[-3:]
    whole_dialogue = run([{"prompt": "What is it?"}]).train[0]
    cut = run([{"prompt": "What is it?"}], max_prompt_length=5, overlong="truncate").train[0]
    assert cut.token_ids.tolist() == whole_dialogue.token_ids[-5:].tolist()
    assert cut[1:] == whole_dialogue[1:]  # all its messages


def test_evaluation_prompts_are_the_last_ones_or_others(run: Run) -> None:
    rows: list[Any] = ["a", "b", "c", LONG, "d"]
    found = run(rows, validation_split_percentage=40, max_prompt_length=20)  # before overlong ones go
    assert (texts(found.train), texts(found.eval)) == (["a", "b", "c"], ["d"])
    found = run(rows, eval_rows=["e", "e"], max_prompt_length=20)
    assert (texts(found.eval), [info["kept"] for info in found.info]) == (["e", "e"], [4, 2])


def test_cached_prompts_equal_fresh_ones(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def values(prompts: PreparedPrompts) -> Any:
        return [(p.token_ids.tolist(), *p[1:]) for p in (*prompts.train, *prompts.eval)], prompts.info, prompts.digest

    rows = [{"prompt": LONG, "response": "a"}, {"prompt": "b", "response": "c", "gold": [1]}]
    options = {"max_prompt_length": 30, "overlong": "truncate", "eval_rows": [LONG]}
    first = run(rows, **options)
    assert run(rows, tokenizer=LLAMA, **options).entry != first.entry != run(rows, "chatml", **options).entry
    with monkeypatch.context() as patch:
        patch.delattr(parallel, "tokenize_rows")
        assert values(run(rows, **options)) == values(first)


def test_prompts_need_no_writable_cache(run: Run, tmp_path: Path) -> None:
    (tmp_path / "cache").write_text("a file")
    found = run(["a"])
    assert (texts(found.train), found.entry) == (["a"], None)


def test_weights_mix_the_training_prompts(tmp_path: Path) -> None:
    keys = data_keys(tmp_path, [f"a{i}" for i in range(400)], ["b0", "b1"], eval_rows=["c"], weights=[0.25, 3])
    found = prepare_prompts(PromptDataConfig(cache_dir=str(tmp_path), **keys), TOKENIZER, TEMPLATES["hh"], str)
    assert texts(found.train)[-6:] == ["b0"] * 3 + ["b1"] * 3
    assert 57 < len(set(texts(found.train)[:-6])) == len(found.train) - 6 < 143  # 100, with a standard deviation of 8.7
    assert texts(found.eval) == ["c"]


def test_rows_that_ask_nothing(run: Run) -> None:
    rows = [{"prompt": "a", "chosen": "b", "rejected": "c"}, {"chosen": "a", "rejected": "b"}]
    with pytest.raises(DataError, match=r"a\.jsonl:2: two raw texts without a prompt.*data\.on_bad_row=skip"):
        run(rows)
    assert texts(run(rows, on_bad_row="skip").train) == ["a"]
    with pytest.raises(DataError, match=r"left; of 3 rows overlong: 2, empty: 1. Check data.max_p"):
        run(["a b c", "d e f", ""], max_prompt_length=1)
    with pytest.raises(DataError, match="no prompt is left to evaluate on"):
        run(["a"], eval_rows=[LONG], max_prompt_length=9)


def test_prompts_cut_from_a_text(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "play.txt"
    tokenizer = tiny_tokenizer("word")  # words, single blanks and signs; unknown words are <unk>
    path.write_text("All:\nSpeak, speak.\n\nFirst Citizen:\n  Before\nSpeak.\n")
    lines: list[str] = []
    found = run(path, "none", tokenizer, lines, prompt_tokens=4)
    # "All" ":" "\n" "Speak" | "Speak" "," " " "speak" | "First" " " "Citizen" ":" | "Speak" "." "\n" is too short
    assert texts(found.train) == ["All:\nSpeak", "Speak, speak", "First Citizen:"]
    assert [p.source for p in found.train] == [f"{path}:1", f"{path}:2", f"{path}:4"]
    assert all(p.messages is None and len(p.token_ids) == 4 for p in found.train)
    assert (found.info[0]["rows"], found.info[0]["kept"]) == (3, 3)
    assert any("from the start of each line that begins with a word" in line for line in lines)
    found = run(path, "none", tokenizer, prompt_tokens=4, limit=2)
    assert (len(found.train), found.info[0]["rows"]) == (2, 2)
    with pytest.raises(DataError, match=r"a .txt file is one plain text, .* or write one prompt per line as .jsonl"):
        run(path, format="prompts")
    with pytest.raises(DataError, match=r"no prompt is left; of 0 rows none was dropped.*prompt_tokens=99"):
        run(path, "none", tokenizer, prompt_tokens=99)


@settings(max_examples=40)
@given(st.text(alphabet="ab c\n", max_size=60), st.integers(2, 6), st.sampled_from([TOKENIZER, LLAMA]))
def test_a_cut_has_the_tokens_of_the_text_from_there_on(text: str, length: int, tokenizer: Any) -> None:
    """Independent: the rest of the text tokenised whole, for texts in which no token spans a line end."""
    lines = text.split("\n")
    expected = []
    for number, line in enumerate(lines):
        ids = tokenizer("\n".join(lines[number:])).input_ids
        if line[:1].strip() and len(ids) >= length:
            expected.append((f"t:{number + 1}", ids[:length]))
    cuts = cut_document(TextRow(text, "t"), make_encoder(tokenizer), length)
    assert [(cut.source, cut.token_ids.tolist()) for cut in cuts] == expected


def test_a_cut_does_not_end_inside_a_character() -> None:
    assert len(TOKENIZER("é").input_ids) == 2  # it knows bytes
    for length, text in ((2, "z"), (3, "zé")):
        (cut,) = cut_document(TextRow("zé zé", "t"), make_encoder(TOKENIZER), length)
        assert (cut.text, len(cut.token_ids)) == (text, 2 * len(text) - 1)


def test_each_pass_takes_every_prompt_once_in_an_order_of_its_own() -> None:
    order, other = (BatchSchedule(np.ones(50, np.int64), 1, seed).rows for seed in (0, 1))
    again = [order(cursor)[0] for cursor in reversed(range(100))][::-1]  # nothing but the cursor matters
    passes = [again[:50], again[50:], [other(cursor)[0] for cursor in range(50)]]
    assert len(set(map(tuple, passes))) == 3
    assert [sorted(taken) for taken in passes] == [list(range(50))] * 3


@pytest.mark.parametrize(("num_prompts", "num_held_out"), [(49, 0), (50, 10), (400, 64)])
def test_sampled_held_out_prompts_are_not_trained_on(run: Run, num_prompts: int, num_held_out: int) -> None:
    rows = [{"prompt": f"What is {number}?"} for number in range(num_prompts)] * 2
    lines: list[str] = []
    prepared = run(rows, lines=lines, num_held_out=64)
    held_out = texts(prepared.eval)
    assert len(held_out) == len(set(held_out) - set(texts(prepared.train))) == num_held_out
    assert len(prepared.train) == 2 * (num_prompts - num_held_out)
    assert (prepared.eval is None) == any("data.eval_path" in line for line in lines) == (num_held_out == 0)
    assert set(texts(run(rows[::-1], num_held_out=64).eval)) == set(held_out)
    assert len(run(rows, num_held_out=64, validation_split_percentage=50).eval) == num_prompts


def test_a_reward_model_holds_out_the_sampled_prompts_too(run: Run, tmp_path: Path) -> None:
    rows = [{"prompt": f"What is {number}?", "chosen": "That.", "rejected": "No."} for number in range(200)]
    data = ComparisonDataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, rows))
    pairs = prepare_comparisons(data, TOKENIZER, "digest", TEMPLATES["hh"], [].append).eval
    unseen = "".join(TOKENIZER.decode(pairs.ids(number)) for number in range(len(pairs.owners)))
    held_out = texts(run(rows, num_held_out=20).eval)
    assert [text in unseen for text in held_out] == [True] * 20
