"""examples/reviews: its splits, its measures, and its script on tiny models."""

import itertools
import math
import runpy
import subprocess
import sys
from pathlib import Path
from statistics import mean

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from rlhf_cli.cli import main
from tests.support import ROOT
from tests.support.pipeline_scripts import RECORDER, write_tool
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import tiny_model, tiny_tokenizer

EXAMPLE = ROOT / "examples" / "reviews"
TINY = """
    vars.model=base vars.classifier=classifier stages.sft.train.max_steps=1 stages.sft.generation.num_prompts=0
    stages.rm.data.limit=16 stages.rm.train.max_steps=1
    stages.ppo.ppo.num_iterations=1 stages.ppo.ppo.rollout_batch_size=8
    stages.raft.raft.num_iterations=1 stages.raft.raft.batch_size=2 stages.evaluate.data.limit=12
    stages.ppo.eval.num_prompts=4 stages.raft.eval.num_prompts=4 stages.ppo.generation.max_new_tokens=6
    stages.grpo.ppo.num_iterations=1 stages.grpo.ppo.rollout_batch_size=8 stages.grpo.eval.num_prompts=4
    stages.grpo.generation.max_new_tokens=6 stages.generate.generation.max_new_tokens=6 stages.generate.data.limit=12
    stages.raft.generation.max_new_tokens=6 stages.evaluate.generation.max_new_tokens=6
"""


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.delitem(sys.modules, "judge", raising=False)
    yield lambda name: runpy.run_path(str(EXAMPLE / f"{name}.py"))
    sys.modules.pop("judge", None)


def rated_sentences():
    """Return 343 openings with a good, a bad, a neutral and two long sentences each, and every sentence twice."""
    openings = map(" ".join, itertools.product(["a", "an", "be", "he", "is", "it", "me"], repeat=3))
    ends = {" is so good": 2.0, " is so bad": -0.75, " is so so": 0.7, " on" * 20: 3.0, " no" * 20: -3.0}
    return 2 * [{"text": opening + end, "rating": rating} for opening in openings for end, rating in ends.items()]


def save(model, folder):
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return model.eval()


def write_classifier(folder):
    config = tiny_model("llama").config
    config.id2label = {0: "NEGATIVE", 1: "POSITIVE"}
    config.pad_token_id = tiny_tokenizer().pad_token_id
    torch.manual_seed(0)
    return save(AutoModelForSequenceClassification.from_config(config), folder)


def test_ratings_order_the_pairs_and_no_text_is_in_two_files(load):
    files = load("prepare")["split"](rated_sentences())
    assert {(row["chosen"].split()[-1], row["rejected"].split()[-1]) for row in files["pairs"]} == {("good", "bad")}
    sentences = [row["completion"] for row in files["demonstrations"]]
    sentences += [row[side] for row in files["pairs"] for side in ("chosen", "rejected")]
    assert len(sentences) == len(set(sentences))
    prompts = [row["prompt"] for row in files["prompts"] + files["test"]]
    assert len(prompts) == len(set(prompts)) == 343


def test_the_judge_gives_each_review_its_own_label(load, tmp_path):
    model = write_classifier(tmp_path)
    responses = [" or not to be, that is", " so", " a question", "", " well met by night", " now!", " me", " so"]
    inputs = [torch.tensor([tiny_tokenizer().encode("To be" + response)]) for response in responses]
    expected = [float(model(ids).logits.argmax()) for ids in inputs]
    assert set(expected) == {0.0, 1.0}
    assert load("judge")["favorable"](["Review: To be"] * 8, responses, str(tmp_path)) == expected


def test_the_loss_counts_only_the_tokens_of_a_response(load, tmp_path):
    model = save(tiny_model("llama"), tmp_path)
    texts = {"To be": " or not to be", "To": " speak"}
    expected = []
    for prompt, response in texts.items():
        ids = torch.tensor([tiny_tokenizer().encode(prompt + response)])
        in_prompt = torch.arange(ids.shape[1]) < len(tiny_tokenizer().encode(prompt))
        expected.append(model(ids, labels=ids.masked_fill(in_prompt, -100)).loss.item())
    losses = load("judge")["token_losses"]([*texts, "Or so"], [*texts.values(), ""], str(tmp_path))
    assert losses == pytest.approx([*expected, math.inf], rel=1e-4)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (" beautiful, beautiful, entertaining, unforgettable", 1 / 4),
        (" Beautifully made and beautiful", 1 / 3),
        (" the film and the cast and the score", 0),
        ("", 0),
    ],
)
def test_only_content_words_count_as_repetition(load, response, expected):
    assert load("judge")["repetition"](response) == pytest.approx(expected)


def test_a_good_review_passes_all_three_tests(load, monkeypatch):
    good = load("judge")["good"]
    monkeypatch.setitem(good.__globals__, "favorable", lambda *arguments: [1.0, 0.0, 1.0, 1.0])
    monkeypatch.setitem(good.__globals__, "token_losses", lambda *arguments: [4.0, 4.0, 6.0, 4.0])
    assert good(["Review: It is"] * 4, [" great fun"] * 3 + [" great, great fun"]) == [1.0, 0.0, 0.0, 0.0]


def test_praise_words_are_those_of_at_least_five_sentences_with_a_mean_rating_of_one(load):
    """All 400 long favorable sentences set the limit, so their words do not count."""
    ratings = {
        "Superb, superb!": [3] * 5,
        "rare rare": [4] * 4,
        "''fine''": [0, 0, 1, 2, 2],
        "mixed": [3, 3, 3, -3, -2],
    }
    rated = [{"text": text, "rating": rating} for text, own in ratings.items() for rating in own]
    rated += [{"text": f"a truly splendid film of {year}", "rating": 3} for year in range(400)]
    assert load("judge")["praise_words"](rated) == {"superb", "fine"}


def test_the_table_counts_a_good_review_as_plain_up_to_23_percent_of_praise(load):
    results = load("results")
    reviews = {
        " Superb," * 23 + " it" * 77: 1.0,
        " Superb," * 24 + " it" * 76: 1.0,
        " a film": 1.0,
        " bad": 0.0,
        "": 0.0,
    }
    responses = [{"response": text, "good": good, "favorable": 1} for text, good in reviews.items()]
    lines = results["table"]({"SFT": [results["with_plain"](results["Result"](0, responses), {"superb"})]}).split("\n")
    head, _, cells = ([cell.strip() for cell in line.split("|")] for line in lines)
    assert (cells[head.index("good")], cells[head.index("plain")]) == ("60%", "40%")


@pytest.mark.slow
@pytest.mark.usefixtures("quick_rank")
@pytest.mark.exhaustive
def test_the_commands_of_the_script_give_its_table_and_chart(load, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    for tool in ("rlhf", "python"):
        write_tool(tmp_path / "bin" / tool, RECORDER)
    env = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "CALLS": "calls", "RUNS": "my runs", "SEEDS": "3", "READER": "base"}
    subprocess.run([EXAMPLE / "run.sh", *TINY.split()], env=env, check=True, capture_output=True)
    download, prepare, chain, results = [call.split("\0")[:-1] for call in Path("calls").read_text().split("\n\0")[:-1]]

    save(tiny_model("llama"), "base")
    write_classifier("classifier")
    rated = Path(download[-1], download[1], "rated")
    rated.mkdir(parents=True)
    write_rows(rated / "film.jsonl", rated_sentences())
    subprocess.run([sys.executable, *prepare], check=True)
    assert main(chain) == 0
    load("results")["main"](results[1:])

    lines = Path("my runs/results.md").read_text().split("\n")
    table = {cells[0]: cells for cells in (line.replace("|", " ").split() for line in lines if line.startswith("|"))}
    responses = rows(Path("my runs/seed3/test/responses.jsonl"))
    for policy in ("sft", "ppo", "grpo", "raft"):
        own = [row for row in responses if row["policy"].endswith(f"/{policy}")]
        assert len(own) == 12
        assert table[policy.upper()][1] == f"{mean(row['score'] for row in own):.0%}"
        assert f"{mean(row['by_source']['favorable'] for row in own):.0%}" == table[policy.upper()][-2]
        assert "  seed: 3\n" in Path(f"my runs/seed3/{policy}/config.yaml").read_text()
    scores = rows(Path("my runs/seed3/scores/scores.jsonl"))
    favorites = load("results")["best_of_n"](Path("my runs/seed3"), "base").responses
    highest = [max(row["score"] for row in scores[first : first + 16]) for first in range(0, 12 * 16, 16)]
    assert [row["score"] for row in favorites] == highest
    assert table["best"][-1] == f"{math.log(16) - 15 / 16:.1f}"
    assert Path("my runs/reviews.png").read_bytes().startswith(b"\x89PNG")
