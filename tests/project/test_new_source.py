"""Add a reward source that reads a file to a copy of the package as DESIGN.md says, and score with it."""

import json
import re
import shutil

import pytest

from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.options import item_class, known_keys
from tests.support import ROOT
from tests.support.checkouts import rlhf
from tests.support.stage_cases import write_rows

SOURCE = """
from pathlib import Path


class Lexicon:
    def __init__(self, config, name, key, context):
        self.name = name
        self.description = f"counts the words of {config.word_file}"
        self.words = Path(config.word_file).read_text().split()

    def score(self, texts, progress):
        progress(len(texts))
        return [float(sum(word in self.words for word in text.response.split())) for text in texts]
"""
RECORD = """
    "lexicon": SourceType("listed words", "lexicon:Lexicon", "word_file", required={"word_file": "a list of words"}),
"""
OPTION = """
    word_file: str | None = opt(None, "lexicon: a file of words", names="file")
"""
# For each file, the text that is added, and the line that it follows.
EDITS = {
    "rlhf_cli/reward/TYPE.py": (SOURCE, ""),
    "rlhf_cli/options/schema/source_types.py": (RECORD, "SOURCE_TYPES = {"),
    "rlhf_cli/options/schema/reward.py": (OPTION, "class RewardSourceConfig(Options):"),
}
SCORE = ["score", "data.path=rows.jsonl", "reward.sources=[{type: lexicon, word_file: words.txt}]", "run_dir=scores"]


@pytest.fixture
def checkout(tmp_path):
    for folder in ("rlhf_cli", "conf"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for name, (text, line) in EDITS.items():
        file = tmp_path / name.replace("TYPE", "lexicon")
        file.write_text(file.read_text().replace(line, line + text) if line else text)
    write_rows(tmp_path / "rows.jsonl", [{"prompt": "Trees?", "response": "oak ash oak"}])
    (tmp_path / "words.txt").write_text("oak")
    return tmp_path


def test_the_design_page_lists_these_files():
    section = (ROOT / "DESIGN.md").read_text().partition("## A reward source\n")[2].partition("\n## ")[0]
    assert re.findall(r"(?m)^\d\. `(\S+)`", section) == list(EDITS)


def test_the_record_decides_which_options_are_accepted(checkout):
    sources = "reward.sources=[{type: lexicon}, {type: math, word_file: words.txt}]"
    output = rlhf(checkout, *SCORE, sources, exit_code=2)
    assert "reward.sources[0].word_file" in output
    assert "reward.sources[1].word_file" in output


@pytest.mark.slow
@pytest.mark.exhaustive
def test_editing_the_file_outdates_the_run(checkout):
    def score():
        return json.loads((checkout / "scores/scores.jsonl").read_text())["score"]

    assert re.search(r"trial of lexicon\W+2 ", rlhf(checkout, *SCORE, "--dry-run"))
    rlhf(checkout, *SCORE)
    assert score() == 2
    assert "outdated" not in rlhf(checkout, "status", "scores")
    (checkout / "words.txt").write_text("ash")
    assert "outdated" in rlhf(checkout, "status", "scores")
    rlhf(checkout, *SCORE, "resume=redo")
    assert score() == 1


@pytest.mark.parametrize("stage", STAGES.values(), ids=STAGES)
def test_paths_and_models_declare_what_they_name(stage):
    options = dict(stage.options)
    for key, field in stage.options.items():
        if item := item_class(field.type):
            options |= known_keys(item, f"{key}.")
    paths = [key for key in options if re.search(r"[._](path|file)$", key) and options[key].type is not bool]
    models = [model.option for model in stage.model_inputs]
    assert [key for key in (*paths, *models) if not options[key].metadata["names"]] == []
