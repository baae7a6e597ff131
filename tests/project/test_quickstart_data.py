"""data/quickstart: the files are what generate.py makes, and its preference is the one that it describes."""

from __future__ import annotations

import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from rlhf_cli.common.files import read_rows
from rlhf_cli.data.prepare.text import eval_count
from tests.support import ROOT

DATA = ROOT / "data" / "quickstart"
WORLD = SimpleNamespace(**runpy.run_path(str(DATA / "generate.py")))
FILES = {path.stem: read_rows(path, lambda row: True)[0] for path in DATA.glob("*.jsonl")}


def asked(dialogue: str) -> str:
    return dialogue.removeprefix("\n\nHuman: ").split("\n\nAssistant: ")[0]


def test_the_files_are_what_the_generator_makes() -> None:
    assert WORLD.generate() == FILES
    assert sum(path.stat().st_size for path in DATA.glob("*.jsonl")) < 700_000


@pytest.mark.parametrize(
    ("prompt", "response", "score"),
    [
        ("What colour is the sky?", "The colour of the sky is blue.", 1.0),
        ("What colour is the sky?", "Blue.", 0.75),
        ("What colour is the sky?", "Gladly! The colour of the sky is blue.", 0.75),
        ("What colour is the sky?", "The colour of the sky is blue. Red.", 0.0),
        ("What colour is the sky?", "Who cares?", 0.0),
        ("\n\nHuman: Hello! What is two plus three?\n\nAssistant:", " Gladly! Two plus three is five.", 1.0),
        ("Hello! What is two plus three?", "For your child: plus three is five.", 0.5),
        ("My son asks: Which word means not hot?", "For your child: The opposite of hot is cold.", 1.0),
        ("My son asks: Which word means not hot?", "For your child: The opposite of hot is hot.", 0.0),
    ],
)
def test_the_preference_by_hand(prompt: str, response: str, score: float) -> None:
    assert WORLD.true_score(prompt, response) == score


def test_no_word_marks_the_better_side() -> None:
    opens = lambda dialogue: "\n\nAssistant: Gladly!" in dialogue
    assert len({(opens(pair["chosen"]), opens(pair["rejected"])) for pair in FILES["pairs"]}) == 4


def test_what_is_held_out_is_in_no_other_file() -> None:
    in_pairs, prompts = [asked(pair["chosen"]) for pair in FILES["pairs"]], [row["prompt"] for row in FILES["prompts"]]
    shown = {asked(row["text"]) for row in FILES["sft"]}
    held_out = {row["prompt"] for row in FILES["prompts_held_out"]}
    assert len(held_out) == WORLD.HELD_OUT_PROMPTS
    assert set(in_pairs) == set(prompts)
    assert not held_out & (shown | set(prompts))
    # What rm and the aligning stages evaluate on, sft has not seen, and rm has not trained on.
    for stage, lines in (("rm", in_pairs), ("ppo", prompts), ("raft", prompts)):
        recipe = yaml.safe_load((ROOT / "conf" / "recipe" / stage / "quickstart.yaml").read_text())
        count = len(lines) * recipe["data"]["validation_split_percentage"] // 100
        assert count > 50
        assert not set(lines[-count:]) & shown, stage
    assert set(in_pairs[: -len(in_pairs) * WORLD.HELD_OUT_PERCENT // 100]) <= shown


def test_sft_evaluates_on_prompts_that_it_does_not_train_on() -> None:
    data = yaml.safe_load((ROOT / "conf" / "recipe" / "sft" / "quickstart.yaml").read_text())["data"]
    prompts = [asked(row["text"]) for path in data["path"] for row in FILES[Path(path).stem]]
    count = eval_count(len(prompts), data["validation_split_percentage"])
    assert count == len(FILES["sft_held_out"])
    assert not set(prompts[-count:]) & set(prompts[:-count])
