"""Splits, configurations and revisions of datasets on the Hub and of their local copies."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import datasets
import filelock
import pytest

from rlhf_cli.common.files import write_rows
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.read.sources import (
    SourceError,
    open_eval_sources,
    open_source,
    open_sources,
    with_recorded_commits,
)
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import DataConfig, SourceConfig
from tests.support.tables import read_rows

COMMIT = "0123456789" * 4
CARD = """---
configs:
- config_name: main
  data_files:
  - split: train
    path: rows/a*
  - split: test
    path: [rows/b.jsonl]
- config_name: hard
  data_files: rows/c.jsonl
---
# A dataset
"""


def repository(folder, *names):
    """Create files whose rows are called NAME 0 to NAME 3."""
    for name in names:
        write_rows(folder / f"{name}.jsonl", [{"text": f"{name} {number}"} for number in range(4)])
    return folder


def texts(source):
    return [row.values["text"] for row in read_rows(source, {})]


def files_read(path, split="train"):
    return [text[:-2] for text in texts(open_source(SourceConfig(split=split), str(path)))[::4]]


@pytest.mark.parametrize("split", ["train_sft", "test_sft", "train_sft[1:6]", "train_sft[:50%]+test_sft[-1:]"])
def test_a_local_copy_has_the_rows_that_datasets_reads(tmp_path, split):
    shards = ["train_sft-00000-of-00002", "train_sft-00001-of-00002", "train_gen-00000-of-00001"]
    folder = repository(tmp_path / "copy", *(f"data/{name}" for name in (*shards, "test_sft-00000-of-00001")))
    (folder / "README.md").write_text("# A dataset")
    cache = str(tmp_path / "cache")
    expected = list(datasets.load_dataset(str(folder), split=split, cache_dir=cache)["text"])
    datasets.load_dataset(str(folder), cache_dir=cache).save_to_disk(tmp_path / "saved")
    for path in (folder, folder / "data", tmp_path / "saved"):
        source = open_source(SourceConfig(split=split), str(path))
        assert texts(source) == expected
        assert source.digest != open_source(SourceConfig(split="train_sft[2:7]"), str(path)).digest
        with pytest.raises(DataError, match=r"no split 'train'.*train_gen, train_sft|train_sft, train_gen"):
            texts(open_source(SourceConfig(), str(path)))


@pytest.mark.parametrize(
    ("names", "split", "expected"),
    [
        (["train", "test"], "train", ["train"]),
        (["my_train_1", "my_train_2", "my_val"], "train", ["my_train_1", "my_train_2"]),
        (["my_train", "my_val"], "validation", ["my_val"]),
        (["train_en", "train_de", "test_en"], "train_de", ["train_de"]),
        (["train_pairs", "test_pairs"], "train_pairs", ["train_pairs"]),
        (["train_pairs", "weight_training"], "train", ["train_pairs", "weight_training"]),
        (["a.train-1-of-2", "a.train-2-of-2", "a.dev"], "train", ["a.train-1-of-2", "a.train-2-of-2"]),
        (["a_train-00000-of-00001", "a_test-00000-of-00001"], "test", ["a_test-00000-of-00001"]),
        (["train/web_dev", "test/a"], "train", ["train/web_dev"]),
        (["train/a", "train/b", "test/a"], "test", ["test/a"]),
        (["eval_code", "eval_math"], "train", ["eval_code", "eval_math"]),
        (["dev", "test"], "test", ["test"]),
        (["extra", "train"], "train", ["extra", "train"]),
        (["contest", "train"], "train", ["contest", "train"]),
        (["train", "eval/test"], "train", ["train"]),
    ],
)
def test_splits_follow_from_names(tmp_path, names, split, expected):
    assert files_read(repository(tmp_path, *names), split) == expected


@pytest.mark.parametrize(
    ("names", "unclear"),
    [
        (["cooking", "web_dev", "unit_test_writing"], "unit_test_writing.jsonl, web_dev.jsonl"),
        (["web_design", "web_dev"], "web_dev.jsonl"),
        (["train", "test_writing"], "test_writing.jsonl"),
        (["train", "test", "extra"], "extra.jsonl"),
        (["train", "test", "train_more"], "train_more.jsonl"),
        (["cooking-00000-of-00001", "web_dev-00000-of-00001"], "web_dev-00000-of-00001.jsonl"),
    ],
)
def test_a_word_in_a_name_does_not_take_a_file_from_training(tmp_path, names, unclear):
    path = str(repository(tmp_path, *names))
    with pytest.raises(SourceError, match=rf"{unclear}.*data\.strict=false"):
        open_source(DataConfig(), path)
    problems = check_request(compose_stage("sft", [f"data.path={path}"]).config, 1, False, False)
    assert any(unclear in problem.message for problem in problems), "a chain finds it before its first stage"
    assert [file.stem for file in open_source(DataConfig(strict=False), path).files] == names[:1]
    assert len(open_source(DataConfig(), f"{path}/*.jsonl").files) == len(names)


def test_splits_and_configurations_of_a_dataset_card(tmp_path):
    repository(tmp_path, "rows/a1", "rows/a2", "rows/b", "rows/c")
    (tmp_path / "README.md").write_text(CARD)
    assert files_read(f"{tmp_path}:main") == ["rows/a1", "rows/a2"]
    assert files_read(f"{tmp_path}:main", "test") == ["rows/b"]
    assert files_read(f"{tmp_path}:hard") == ["rows/c"]
    with pytest.raises(DataError, match="main, hard"):
        files_read(tmp_path)
    with pytest.raises(DataError, match=r"main, hard.*data\.strict=false.*own\.jsonl"):
        files_read(repository(tmp_path, "own"))


def test_a_file_that_is_named_as_held_out_is_never_trained_on(tmp_path):
    def names(data):
        return [file.stem for file in open_sources(data, data.path)[0].files]

    mixed = str(repository(tmp_path / "mixed", "demos", "test", "more"))
    assert names(DataConfig(path=mixed)) == ["demos", "more"]
    assert names(SourceConfig(path=mixed)) == ["demos", "more", "test"], "scoring trains on nothing"
    shards = str(repository(tmp_path / "shards", "a_train-00000-of-00001", "a_test-00000-of-00001"))
    assert names(DataConfig(path=shards)) == ["a_train-00000-of-00001"]
    only = str(repository(tmp_path / "only", "test"))
    with pytest.raises(SourceError, match=r"data\.split=test"):
        names(DataConfig(path=only))
    assert names(DataConfig(path=only, split="test")) == ["test"]


def test_a_split_that_cannot_apply_is_rejected(tmp_path):
    plain = str(repository(tmp_path, "a", "b"))
    with pytest.raises(SourceError, match=r"^data\.split: .*'test'"):
        open_sources(SourceConfig(split="test"), plain)
    with pytest.raises(SourceError, match=r"^data\.eval_split: .*'test'"):
        open_eval_sources(DataConfig(eval_path=plain, eval_split="test"))
    with_splits = str(repository(tmp_path / "hub", "train", "test"))
    assert len(open_sources(SourceConfig(split="test"), [with_splits, plain])[1].files) == 2
    with pytest.raises(SourceError) as caught:
        open_eval_sources(DataConfig(path=str(tmp_path), eval_split="test"))
    assert caught.value.problem.key == "data.eval_split"


def test_the_evaluation_split_is_separate(tmp_path):
    first = str(repository(tmp_path / "first", "train", "test"))
    second = str(repository(tmp_path / "second", "train", "dev"))
    for options, expected in [
        ({"eval_split": "test"}, "test 0"),
        ({"eval_path": second, "eval_split": "dev"}, "dev 0"),
    ]:
        (source,) = open_eval_sources(DataConfig(path=first, **options))
        assert texts(source)[0] == expected
    with pytest.raises(SourceError, match=r"^data\.eval_path: .*no split 'test'"):
        open_eval_sources(DataConfig(path=first, eval_path=second, eval_split="test"))


def test_a_revision_is_requested_verified_and_recorded(tmp_path, monkeypatch):
    datasets.Dataset.from_list([{"text": "x"}]).save_to_disk(tmp_path / COMMIT)
    requests = []

    def load_dataset(name, config, split, revision=None):
        requests.append((name, config, revision))
        return datasets.load_from_disk(tmp_path / COMMIT)

    monkeypatch.setattr(datasets, "load_dataset", load_dataset)
    data = DataConfig(path=["o/n:c", "o/n:c@0123456"], revision="v1", eval_path="o/other")
    first, second, other = (source.as_info() for source in (*open_sources(data, data.path), *open_eval_sources(data)))
    assert requests == [("o/n", "c", "v1"), ("o/n", "c", "0123456"), ("o/other", None, None)]
    assert first["digest"] == second["digest"] != other["digest"]
    resumed = with_recorded_commits(data, [first, second, other])
    assert (resumed.path, resumed.eval_path) == ([f"o/n:c@{COMMIT}"] * 2, [f"o/other@{COMMIT}"])
    with pytest.raises(DataError, match=f"abcdef0.*{COMMIT}"):  # the library fell back to its cache
        texts(open_source(SourceConfig(), "o/n@abcdef0"))


def test_a_dataset_in_a_read_only_cache_is_read(tmp_path, monkeypatch):
    (tmp_path / "toy").mkdir()
    write_rows(tmp_path / "toy" / "train.jsonl", [{"text": "x"}])
    built = datasets.load_dataset(str(tmp_path / "toy"), split="train", cache_dir=str(tmp_path / "built"))
    shared = tmp_path / "shared"
    shutil.copytree(Path(built.cache_files[0]["filename"]).parent, shared / "acme___toy/default/0.0.0" / COMMIT)
    files = sorted(shared.rglob("*"))
    acquire = filelock.BaseFileLock.acquire

    def acquire_outside_shared(lock, *args, **kwargs):  # root ignores file modes
        if Path(lock.lock_file).resolve().is_relative_to(shared):
            raise OSError(errno.EROFS, "Read-only file system")
        return acquire(lock, *args, **kwargs)

    monkeypatch.setattr(filelock.BaseFileLock, "acquire", acquire_outside_shared)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", shared)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    assert texts(open_source(DataConfig(cache_dir=str(tmp_path / "own")), "acme/toy")) == ["x"]
    assert sorted(shared.rglob("*")) == files
