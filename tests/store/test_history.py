"""An extension or another change during a run is shown wherever its config would otherwise stand for it."""

import shutil
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.files import read_yaml, write_json
from rlhf_cli.store.history import history_of, note_history, noted_history
from tests.support import stage_cases

HISTORY = {
    "extended_from": {"train.epochs": [1, 2]},
    "rate_changes": [{"option": "optim.lr", "before": 1, "after": 2, "step": step} for step in (0, 5, None)],
    "code_changes": [{"path": "/home/a/reward.py", "step": 3, "before": "ab"}],
    "data_changes": [{"changes": ["/home/a/rows.jsonl"]}],
}
PHRASES = [
    "train.epochs was extended from 1, then from 2",
    "optim.lr went from 1 to 2 after step 5",
    "optim.lr went from 1 to 2",
    "reward.py was edited after step 3",
    "the data changed when the run was resumed",
]


def test_each_change_has_a_phrase_without_directories():
    assert [change.text for change in history_of(HISTORY)] == PHRASES
    assert history_of({"extended_from": 1, "rate_changes": "x", "code_changes": [1]}) == []


def test_the_comment_follows_the_manifest(tmp_path):
    config = tmp_path / "config.yaml"
    config.write_text("stage: sft\n")
    for manifest, phrases in ((HISTORY, PHRASES), (HISTORY, PHRASES), ({"stage": "sft"}, [])):
        write_json(tmp_path / "manifest.json", manifest)
        note_history(tmp_path)
        assert noted_history(config.read_text()) == phrases
        assert read_yaml(config) == {"stage": "sft"}


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_config_of_an_extended_run_warns_wherever_it_is(quick_rank, pairs, tmp_path, monkeypatch, capfd):
    def warns(*words):
        capfd.readouterr()
        assert main(["sft", *words]) == 0
        return "train.max_steps was extended from 1" in " ".join(capfd.readouterr().err.split())

    monkeypatch.chdir(tmp_path)
    words = [*stage_cases.words(pairs), "train.save_every=1", "run_dir=run"]
    assert not warns(*words, "train.max_steps=1")
    assert not warns(*words, "train.max_steps=2")
    assert "train.max_steps was extended from 1" in Path("run/model/README.md").read_text()
    assert not warns("conf=run/config.yaml", "run_dir=run")
    shutil.copy("run/config.yaml", "handed_on.yaml")
    assert warns("conf=handed_on.yaml", "run_dir=from_copy")
    assert not noted_history(Path("from_copy/config.yaml").read_text())
    Path("run/config.yaml").write_text(Path("handed_on.yaml").read_text().partition("\n")[2])  # as 0.9.0 wrote it
    assert warns("conf=run/config.yaml", "run_dir=again")
