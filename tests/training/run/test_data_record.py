"""A run resumes only on the data that it started with, and only if data.json can tell."""

from __future__ import annotations

import json
import shutil

import pytest
from transformers import AutoTokenizer

from rlhf_cli import cli
from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare.cache import READING
from rlhf_cli.data.render.builtin_templates import CHATML
from rlhf_cli.errors import CheckpointError
from rlhf_cli.training.run.data.record import read_record
from tests.releases import read_json, rewind, unpack
from tests.support.rl_cases import Runs
from tests.support.stage_cases import words, words_from, write_dialogues

DIGEST = "d" * 32
RECORD = {"run_digest": DIGEST, "parser": f"0.4.0/{READING}", "digest": DIGEST, "entry": None}
RECORD |= {"sources": [], "options": {}}


def change_parser(run_dir):
    stored = json.loads((run_dir / "data.json").read_text())
    stored["datasets"]["data"] |= {"parser": "0.1.0/3", "entry": f"{DIGEST}-3"}
    write_json(run_dir / "data.json", stored)


def change_folder(root):
    write_dialogues(root / "rows/a.jsonl", seed=1)


def change_template(root):
    (root / "template.jinja").write_text(CHATML.replace("<|im_start|>", "<|im_begin|>"))


def change_tokenizer(root, folder="copy"):
    """Exchange the ids of two tokens, which leaves all counts as they were."""
    path = root / folder / "tokenizer.json"
    stored = json.loads(path.read_text())
    vocabulary = stored["model"]["vocab"]
    used = AutoTokenizer.from_pretrained(path.parent).tokenize("the king")
    first, second = used[0], used[-1]
    vocabulary[first], vocabulary[second] = vocabulary[second], vocabulary[first]
    path.write_text(json.dumps(stored))


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize(
    ("stage", "change"),
    [
        ("sft", change_folder),
        ("sft", change_template),
        ("sft", change_tokenizer),
        ("ppo", change_folder),
        ("ppo", change_template),
    ],
)
@pytest.mark.exhaustive_cases("*template-False", "*folder-True")
def test_a_run_does_not_resume_on_changed_inputs(run_on_ranks, tmp_path, stage, change, is_older):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    (tmp_path / "rows").mkdir()
    write_dialogues(tmp_path / "rows/a.jsonl")
    (tmp_path / "template.jinja").write_text(CHATML)
    template = tmp_path / "template.jinja"
    if stage == "sft":
        # The model's folder without its run, whose digest the manifest would check first.
        given = words(tmp_path / "rows", data__template=template, train__max_steps=1, train__save_every=1)
        given = words_from(shutil.copytree(runs.policy / "model", tmp_path / "copy"), given)
    else:
        given = runs.words("method=grpo", "ppo.num_iterations=1", "train.save_every=1")
        given += [f"data.path={tmp_path}/rows", f"data.template={template}"]
    case = {"stage": stage, "run_dir": str(tmp_path / "run"), "words": given}
    run_on_ranks(1, "tests.support.rl_cases:run", **case)
    if is_older:
        change_parser(tmp_path / "run")
    change(tmp_path)

    (error,) = run_on_ranks(1, "tests.support.rl_cases:run", **case, refused=True)

    edited = {change_folder: "rows", change_template: "template.jinja", change_tokenizer: "copy"}[change]
    assert f"({tmp_path / edited})" in error


def test_the_same_parser_notices_an_edit_of_a_trained_tokenizer(tmp_path, monkeypatch, forked_rank, capfd):
    unpack("0.10.0", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    rewind(tmp_path / "runs/sft")
    stored = json.loads((tmp_path / "runs/sft/data.json").read_text())
    record = stored["datasets"]["data"]
    record["entry"] = f"{record['digest']}-{READING}"
    write_json(tmp_path / "runs/sft/data.json", stored)
    change_tokenizer(tmp_path, "runs/sft/tokenizer")

    assert cli.main(read_json("0.10.0", "commands.json")["sft"]) == 2

    assert "its tokenizer" in " ".join(capfd.readouterr().err.split())


@pytest.fixture
def run_dir(tmp_path):
    """A current run with a checkpoint and without data.json."""
    (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    write_json(tmp_path / "checkpoints/step_00000001/loop_state.json", {"loop": {"data_digest": DIGEST}})
    write_json(tmp_path / "manifest.json", {"schema_version": 2, "started_by": "0.4.0"})
    write_json(tmp_path / "choices.json", {})
    return tmp_path


def record_file(version=1, **changes):
    return json.dumps({"version": version, "datasets": {"data": RECORD | changes}})


CORRUPT = ["", "[]", record_file()[:-9], record_file(sources=[3]), record_file(parser=3), record_file(version=2)]
INCOMPLETE = [None, '{"version": 1, "datasets": {}}', record_file(run_digest="another run's")]


@pytest.mark.parametrize("text", [*CORRUPT, *INCOMPLETE])
def test_a_run_with_a_checkpoint_needs_its_record(run_dir, text):
    if text is not None:
        (run_dir / "data.json").write_text(text)
    with pytest.raises(CheckpointError, match=r"data\.json"):
        read_record(run_dir, "data")


def test_a_corrupt_checkpoint_does_not_discredit_the_record(run_dir):
    (run_dir / "data.json").write_text(record_file())
    (run_dir / "checkpoints/step_00000002").mkdir()
    write_json(run_dir / "checkpoints/step_00000002/loop_state.json", {"loop": {"data_digest": "x" * 32}})
    assert read_record(run_dir, "data")._asdict() == RECORD


def test_a_run_without_a_checkpoint_needs_no_record(run_dir):
    (run_dir / "data.json").write_text("{")
    shutil.rmtree(run_dir / "checkpoints")
    assert read_record(run_dir, "data") is None
