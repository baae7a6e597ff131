"""prepare_text(): which rows are trained on and evaluated on, what is said of the others, and which tokens are kept."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from rlhf_cli.common.files import write_rows
from rlhf_cli.data.arrays import TokenRows
from rlhf_cli.data.prepare import cache, parallel
from rlhf_cli.data.prepare.examples import eval_count, parsed_rows
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.prepare.text import PreparedText, prepare_text, train_texts
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.templates import TEMPLATES, Template
from rlhf_cli.data.rows import DialogueRow, LabelledRow, TextRow, row_digest
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import DataConfig, PromptDataConfig, SourceConfig
from tests.support.data_tokenizers import byte_bpe, data_keys

TOKENIZER = byte_bpe()
LONG = "long " * 50
NONE = TEMPLATES["none"]
Run = Callable[..., PreparedText]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Prepares rows (texts, or values), paths, or lists of them, three at a time."""
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 3 * parallel.EXAMPLE_SIZE)

    def run(*sources: Any, digest: str = "t", template: Template = NONE, report: Any = str, **keys: Any) -> Any:
        data = DataConfig(cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *sources, **keys))
        prepared = prepare_text(data, TOKENIZER, digest, template, report)
        if "max_length" not in keys:  # a tokenizer is trained on what the model is trained on
            assert list(train_texts(data, template)) == texts(prepared.train)
        return prepared

    return run


def texts(rows: TokenRows | None) -> list[str]:
    return [TOKENIZER.decode(rows.row(i).input_ids).removesuffix("<|end|>") for i in range(len(rows or []))]


def sides(prepared: PreparedText) -> tuple[list[str], list[str]]:
    return texts(prepared.train), texts(prepared.eval)


def test_columns_that_are_not_read_are_named(run: Run) -> None:
    """Alpaca's input is read, also where the first row has none."""
    lines: list[str] = []
    run([{"instruction": "q", "input": i, "output": "a", "topic": "x"} for i in ("", "b")], report=lines.append)
    assert lines[-1].endswith("a.jsonl: columns not used for training: topic")


def test_unused_columns_of_later_rows_are_named_also_from_the_cache(run: Run) -> None:
    extras = [{"id": 1}] * 7 + [{"topic": "x", "system": "s"}, {"level": 2, "system": None}, {"response": None}]
    rows = [{"prompt": "q", "response": "a", "w": 1} | extra for extra in extras]
    for _ in range(2):
        lines: list[str] = []
        run(rows, report=lines.append, columns={"weight": "w"}, on_bad_row="skip", max_length=64)
        assert any(line.endswith("columns not used for training: id, topic, level") for line in lines)


def test_rows_and_counts(run: Run, tmp_path: Path) -> None:
    lines: list[str] = []
    found = run(["one", "two", "", "one"], deduplicate=True, report=lines.append)
    assert sides(found) == (["one", "two"], [])
    trained, lengths = found.train.row(0).trained, found.train.lengths
    assert trained.tolist() == [False] + [True] * (len(trained) - 1)
    assert found.train.row_digests.tolist() == [row_digest(TextRow("one")), row_digest(TextRow("two"))]
    (info,) = found.info
    assert len(info.pop("digest")) == 32
    assert info == {
        "conversations": [],
        "path": str(tmp_path / "a.jsonl"), "formats": ["text_only"], "rows": 4, "kept": 2,
        "dropped": {"empty": 1, "duplicate": 1}, "overlong": {}, "sequences": 2, "tokens": lengths.sum(),
        "trained_tokens": lengths.sum() - 2, "other_columns": [],
    }  # fmt: skip
    assert lines == [
        f"data: {info['path']}: 2 of 4 rows, 2 sequences, {info['tokens']} tokens"
        f" ({info['trained_tokens']} in the loss); empty: 1; duplicate: 1"
    ]


@pytest.mark.parametrize(
    ("values", "format", "kind", "columns"),
    [
        ({"Text": "x", "Label": "y", "Group": 1}, "auto", LabelledRow, {"group": 1}),
        ({"Text": "x", "Label": "y"}, "labelled", LabelledRow, {}),
        ({"prompt": "x", "Answer": "y"}, "auto", DialogueRow, {"Answer": "y"}),
    ],
)
def test_columns_may_begin_with_capitals(
    tmp_path: Path, values: dict[str, Any], format: Any, kind: type, columns: dict[str, Any]
) -> None:
    write_rows(tmp_path / "a.jsonl", [values] * 2)
    data = SourceConfig(path=str(tmp_path / "a.jsonl"), format=format)
    found = [row for _, row in parsed_rows(data, open_sources(data, data.path))]
    assert [(type(row), row.columns) for row in found] == [(kind, columns)] * 2


def test_the_split_is_the_last_rows(run: Run) -> None:
    counts = [(30, 10), (31, 10), (5, 0.1), (1000, 0.1), (3, 0), (7, 99)]
    assert [eval_count(rows, percentage) for rows, percentage in counts] == [3, 4, 1, 1, 0, 7]  # rounded up, exactly
    # of all paths: 30 % of the 5 rows that are left are 1.5, so 2
    found = run(["a", "b", "c"], ["d", "", "e"], validation_split_percentage=30, hold_out_per_path=False)
    assert sides(found) == (["a", "b", "c"], ["d", "e"])
    assert [info["kept"] for info in found.info] == [3, 2]
    # before overlong ones go
    found = run(["a", "b", "c", LONG, "d"], validation_split_percentage=40, max_length=20, overlong="drop")
    assert sides(found) == (["a", "b", "c"], ["d"])
    # after data.limit
    found = run(["", "b", "c"], ["d", "e"], limit=4, validation_split_percentage=1, hold_out_per_path=False)
    assert sides(found) == (["b", "c"], ["d"])
    assert [info["rows"] for info in found.info] == [3, 1]


def test_a_lone_txt_is_cut_at_a_line_break(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "play.txt"
    path.write_text("Say it.\nIt is so.\nA floor.\nA room.\n")  # 8 + 10 + 9 + 8 = 35 characters
    # 25 % = 8.75, so 9 for evaluation: the boundary is 26, the last line break before it ends line 2
    found = run(path, validation_split_percentage=25)
    assert sides(found) == (["Say it.\nIt is so.\n"], ["A floor.\nA room.\n"])
    assert (found.info[0]["rows"], found.info[0]["kept"]) == (1, 1)
    found = run(path, ["b"], validation_split_percentage=1, hold_out_per_path=False)
    assert sides(found) == ([path.read_text()], ["b"])  # two are two rows
    found = run(path, max_length=9)  # windows, which overlap by a token
    windows = [found.train.row(i).input_ids for i in range(len(found.train))]
    assert TOKENIZER.decode(np.concatenate([windows[0], *(w[1:] for w in windows[1:])])) == path.read_text() + "<|end|>"
    assert len(windows) > len(set(found.train.row_digests.tolist())) == 1
    assert found.info[0]["overlong"] == {"split": 1}
    path.write_text("One line.")
    with pytest.raises(DataError, match="one side would be empty"):
        run(path, validation_split_percentage=99)


def test_weights_act_per_path_on_the_training_side(run: Run, tmp_path: Path) -> None:
    rows = [[f"{name} {i}" for i in range(400)] for name in "ab"]
    found = run(*rows, weights=[0.3, 1.5], eval_rows=["c", "d"])
    repeats = found.train.repeats
    assert (set(repeats[:400]), set(repeats[400:])) == ({0, 1}, {1, 2})
    # binomial, n = 400: 120 with a standard deviation of 9.2 for p = 0.3, and 200 with 10 for 0.5; 5 of them
    assert 74 < repeats[:400].sum() < 166
    assert 550 < repeats[400:].sum() < 650
    assert found.eval is not None
    assert (texts(found.eval), found.eval.repeats.tolist()) == (["c", "d"], [1, 1])
    assert [Path(info["path"]).name for info in found.info] == ["a.jsonl", "b.jsonl", "eval.jsonl"]
    again = run(*rows[::-1], weights=[1.5, 0.3]).train  # the place of a row does not matter
    of_each = lambda rows: dict(zip(rows.row_digests, rows.repeats, strict=True))
    assert of_each(again) == of_each(found.train)
    windows = run(["Say it. " * 999] * 2, max_length=9, weights=[0.5]).train.repeats  # one by one, not row by row
    assert len(windows) * 0.4 < windows.sum() < len(windows) * 0.6


NO_SYSTEM = Template(
    "tokenizer",
    "{% for m in messages %}{% if m['role'] == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    "{{ m['content'] }}{% endfor %}",
)


def test_bad_rows_stop_the_run_or_are_counted(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "bad.jsonl"
    for line, reason in {
        '{"text"': "not valid JSON",
        '{"prompt": null, "response": "a"}': "field 'prompt' is null",
        '{"prompt": "q", "response": "cut \\ud83d"}': "half a character",
        '{"prompt": "q", "response": "a", "system": "s"}': "rejected by the chat template",
    }.items():
        path.write_text('{"prompt": "q", "response": "a"}\n' + line + "\n")
        with pytest.raises(DataError, match=rf"bad\.jsonl:2: {reason}.*data\.on_bad_row=skip"):
            run(path, template=NO_SYSTEM)
        found = run(path, template=NO_SYSTEM, on_bad_row="skip", max_length=99)
        assert (texts(found.train), found.info[0]["dropped"]) == (["qa"], {reason: 1})


def test_nothing_left_lists_the_reasons(run: Run) -> None:
    limits = "Check data.max_length=8, data.overlong=drop$"
    with pytest.raises(DataError, match=rf"left to train on; of 2 rows empty: 1, overlong: 1. {limits}"):
        run([LONG, ""], max_length=8, overlong="drop")
    with pytest.raises(DataError, match=r"left to evaluate on; of 1 rows overlong: 1.*data\.max_length"):
        run(["x"], eval_rows=[LONG], max_length=8, overlong="drop")


# --- the cache


def test_an_entry_is_found_again(run: Run, tmp_path: Path) -> None:
    """Whatever its files are called, and with other options that leave the tokens as they are."""
    write_rows(tmp_path / "x.jsonl", [{"text": text} for text in ("one", "two")])
    first, lines = run(tmp_path / "x.jsonl"), []
    path = (tmp_path / "x.jsonl").rename(tmp_path / "y.jsonl")
    path.touch()
    again = run(path, weights=[2.0], packing=True, report=lines.append)
    assert "from the cache" in lines[0]
    assert (again.digest, again.info) == (first.digest, [first.info[0] | {"path": str(path)}])
    assert (texts(again.train), again.train.repeats.tolist()) == (texts(first.train), [2, 2])
    assert run(path, max_length=100).digest != first.digest != run(["one", "too"]).digest


def test_the_digest_of_prompts_is_that_of_the_releases(tmp_path: Path) -> None:
    """Checkpoints and unfinished generations hold it."""
    write_rows(tmp_path / "a.jsonl", [{"text": "a", "by": 1}])
    data = PromptDataConfig(path=str(tmp_path / "a.jsonl"), max_prompt_length=256, cache_dir=str(tmp_path))
    assert prepare_prompts(data, TOKENIZER, TEMPLATES["hh"], str).digest == "e241ad64104d50f8352181904ac9e5f6"


def test_raising_the_row_size_limit_restores_skipped_rows(run: Run) -> None:
    assert texts(run(["a", LONG], on_bad_row="skip", max_row_mb=0.0001).train) == ["a"]
    assert texts(run(["a", LONG], on_bad_row="skip").train) == ["a", LONG]


def test_each_file_of_a_folder_has_its_own_format(run: Run, tmp_path: Path) -> None:
    write_rows(tmp_path / "rows" / "a.jsonl", [{"prompt": "a", "response": "b"}])
    write_rows(tmp_path / "rows" / "b.jsonl", [{"Text": "c"}])
    found = run(tmp_path / "rows")
    assert (texts(found.train), found.info[0]["formats"]) == (["ab", "c"], ["text2text", "text_only"])


def test_the_cache_does_not_hide_an_unknown_label(run: Run) -> None:
    rows = [{"prompt": "q", "completion": "a", "label": "physics"}]
    assert len(run(rows, strict=False).train) == len(run(rows, columns={"topic": "label"}).train) == 1
    with pytest.raises(DataError, match="physics"):
        run(rows)


def test_sft_skips_the_undesirable_half_of_a_kto_file(run: Run) -> None:
    rows = [{"prompt": "q", "completion": answer, "label": answer == "good"} for answer in ("good", "bad")]
    assert texts(run(rows).train) == ["qgood"]


def test_the_evaluation_split_of_the_same_folder(run: Run, tmp_path: Path) -> None:
    for split in ("train", "test"):
        write_rows(tmp_path / "rows" / f"{split}.jsonl", [{"text": split}])
    assert sides(run(tmp_path / "rows", eval_split="test")) == (["train"], ["test"])


@pytest.mark.parametrize("damage", ["cut", "flip", "missing", "info", "no info"])
def test_a_damaged_entry_is_built_again_and_nothing_half_written_stays(run: Run, tmp_path: Path, damage: str) -> None:
    entry = tmp_path / "cache" / f"{run(['one', 'two']).digest}-{cache.READING}"
    ids, info = entry / "train" / "input_ids.int32", entry / cache.INFO
    content = ids.read_bytes()
    changed = {"cut": content[:-4], "flip": content[:-1] + bytes([content[-1] ^ 1])}
    if damage in changed:
        ids.write_bytes(changed[damage])
    elif damage == "info":
        info.write_text('{"info": {')
    else:
        (ids if damage == "missing" else info).unlink()
    process = subprocess.Popen(["true"])
    process.wait()
    entry.with_name(f"{entry.name}.tmp-{socket.gethostname()}-{process.pid}").mkdir()  # of a killed process
    assert texts(run(["one", "two"]).train) == ["one", "two"]
    assert ids.read_bytes() == content
    with pytest.raises(DataError):
        run(["one", "two"], loss_on="completion")
    assert list(entry.parent.iterdir()) == [entry]


def test_the_first_complete_entry_stays(tmp_path: Path) -> None:
    """Another process finishes while this one writes."""
    entry, other = tmp_path / "cache" / "digest", tmp_path / "other" / "digest"
    with cache.new_entry(entry) as (_, info):
        info["value"] = 1
        with cache.new_entry(other) as (_, theirs):
            theirs["value"] = 2
        other.rename(entry)
    assert cache.load_entry(entry) == ({"value": 2}, {})
    assert list(entry.parent.iterdir()) == [entry]


def test_where_the_cache_is(run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "cache").write_text("a file")
    with pytest.raises(DataError, match=r"token cache in .*cache: .*set data\.cache_dir or \$RLHF_CACHE"):
        run(["one"])
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path))
    assert (cache.cache_root(None), cache.cache_root("~/x")) == (tmp_path, Path.home() / "x")
    monkeypatch.delenv("RLHF_CACHE")
    assert cache.cache_root(None) == Path.home() / ".cache" / "rlhf"
