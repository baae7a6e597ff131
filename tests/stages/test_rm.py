"""`rlhf rm` as a whole, in pools of real ranks: what it learns, what it reports, what others make of its model; and its
evaluation of scores by hand."""

from __future__ import annotations

import json
import math
import random
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.rm.losses import class_weights, kwise_reward_loss
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.supervised.evaluation import evaluate_comparisons, evaluate_labels
from tests.support import ROOT
from tests.support.data_tokenizers import chat_bpe
from tests.support.stage_cases import rankings, rm_words, words_from, write_pairs, write_rows
from tests.support.tiny_models import comparison_rows, write_chat_model

RUN = "tests.support.stage_cases:run_rm"
STEADY = {"optim__schedule": "constant", "optim__warmup_ratio": 0}


def losses(run_dir: Path) -> list[float]:
    return [line["loss"] for line in read_metrics(run_dir)]


def read_rows(folder: Path, pattern: str) -> list[dict[str, Any]]:
    """The newest file of that name."""
    return [json.loads(line) for line in max(folder.glob(pattern)).read_text().splitlines()]


# --- what it learns and leaves


def test_a_planted_preference_is_learnt_and_reported(train: Any, policy: Path, pairs: Path) -> None:
    options = {"train__max_steps": 12, "train__eval_every": 6, "rm__num_worst": 3, "rm__head": "random"}
    options |= {"data__split_by": "row"}
    run_dir = train("run", words_from(policy, rm_words(pairs, **options)), plots=True)
    model = AutoModelForSequenceClassification.from_pretrained(run_dir / "model").eval()
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")

    def score(prompt: str, answer: str) -> float:
        """By transformers alone, with the saved chat template."""
        chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
        ids = tokenizer(tokenizer.apply_chat_template(chat, tokenize=False), return_tensors="pt").input_ids
        with torch.no_grad():
            return model(input_ids=ids).logits.item()

    held_out, sides = read_rows(pairs.parent, "pairs.jsonl")[120:], ("chosen", "rejected")  # 25 % of 160 rows
    scores = np.array([[score(row["prompt"], row[side]) for side in sides] for row in held_out])
    reported = read_rows(run_dir, "evaluation/scores_*.jsonl")
    np.testing.assert_allclose([[row[f"{side}_score"] for side in sides] for row in reported], scores, atol=1e-5)
    manifest, report = read_manifest(run_dir), json.loads((run_dir / "evaluation/step_00000012.json").read_text())
    assert manifest["metrics"]["eval_accuracy"] == np.mean(scores[:, 0] > scores[:, 1]) >= 0.95
    assert {f"eval_{name}": value for name, value in report["figures"].items()}.items() <= manifest["metrics"].items()
    assert report["reward"] == manifest["reward"] == model.config.reward
    assert manifest["reward"]["mean"] == pytest.approx(scores[:, 0].mean(), abs=1e-5)
    assert manifest["eval_rows_seen"] == [], "sft held the same rows out"
    worst = read_rows(run_dir, "samples/worst_00000012.jsonl")
    assert [row["line"] - 121 for row in worst] == np.argsort(scores[:, 0] - scores[:, 1])[:3].tolist()
    for row in worst:
        assert held_out[row["line"] - 121]["chosen"] in row["prompt"] + row["chosen"]
    for name in ("loss", "scores"):
        assert (run_dir / "plots" / f"{name}.png").stat().st_size > 5000
    logged = [line for line in read_metrics(run_dir) if "eval_accuracy" in line]
    assert [line["step"] for line in logged] == [6, 12]
    assert {"loss", "accuracy", "margin", "mean_reward", "grad_norm"} <= logged[0].keys()


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_a_planted_ranking_is_recovered_and_layouts_agree(train: Any, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "ranked.jsonl", rankings())
    options = STEADY | {"optim__lr": 0.01, "rm__center_coef": 0.01}
    one = train("one", rm_words(data, train__max_steps=12, **options))
    options |= {"deepspeed": "zero3", "train__micro_batch_size": 1, "rm__share_prompts": "never"}
    two = train("two", rm_words(data, train__max_steps=3, **options), 2)
    assert losses(two) == pytest.approx(losses(one)[:3], abs=1e-4)
    assert read_manifest(one)["metrics"]["eval_accuracy"] > 0.95
    # the order of scores is the order of ranks, row by row, where the model is sure
    row = max(read_rows(one, "evaluation/scores_*.jsonl"), key=lambda r: len(set(r["ranks"])))
    scores, ranks = np.array(row["scores"]), np.array(row["ranks"])
    means = [scores[ranks == rank].mean() for rank in sorted(set(ranks))]
    assert means == sorted(means, reverse=True)


def test_labels_are_learnt_and_kept_with_their_names(train: Any, tmp_path: Path) -> None:
    """Three labels told by a noun, sorted by label as such files often are."""
    draw, rows = random.Random(0), []
    for label, noun in (("calm", "garden"), ("grim", "storm"), ("proud", "king")):
        for _ in range(30):
            text = [noun, *draw.choices(["sees", "takes", "loves", "letter", "horse"], k=draw.randint(2, 7))]
            rows.append({"sample": " ".join(draw.sample(text, len(text))), "sentiment": label})
    data = write_rows(tmp_path / "labels.jsonl", rows)
    run_dir = train("run", rm_words(data, train__max_steps=40, rm__class_weights="balanced", optim__lr=0.005))
    manifest = read_manifest(run_dir)
    assert manifest["metrics"]["eval_accuracy"] >= 0.95
    assert manifest["metrics"]["eval_majority"] == pytest.approx(1 / 3)  # drawn class by class
    assert {f"eval_length_correlation_{label}" for label in ("calm", "grim", "proud")} <= manifest["metrics"].keys()
    assert manifest["reward"]["labels"] == ["calm", "grim", "proud"]
    config = json.loads((run_dir / "model" / "config.json").read_text())
    assert config["id2label"] == {"0": "calm", "1": "grim", "2": "proud"}
    # the moments of log p(grim), from the logits of the evaluation rows
    logits = torch.tensor([row["logits"] for row in read_rows(run_dir, "evaluation/scores_*.jsonl")])
    log_prob = torch.log_softmax(logits.double(), -1)[:, 1]
    expected = {"mean": log_prob.mean().item(), "std": log_prob.std(correction=0).item()}
    assert manifest["reward"]["by_label"]["grim"]["log_prob"] == pytest.approx(expected)


# Begins with BOS and a line break, as Llama 3's and others do; it has another one behind the token that ends a turn.
FOREIGN = """{{ bos_token }}
{% set shown = messages %}
{%- for message in shown %}
    {{- message['role'] + ': ' + message['content'] + eos_token + '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{- 'assistant: ' }}{%- endif %}
"""


@pytest.mark.exhaustive
def test_the_snippets_of_the_page_score_as_the_runs_do(
    train: Any, pairs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a chat model that pads with the token that ends a turn. Without evaluation data the moments of the scores
    come from training rows."""
    tokenizer = chat_bpe()
    tokenizer.chat_template = FOREIGN
    write_chat_model(tmp_path / "models" / "base", tokenizer)
    options = {"data__template": "auto", "train__max_steps": 3, "data__validation_split_percentage": 0}
    overrides = words_from(tmp_path / "models/base", rm_words(pairs, **options))
    page = (ROOT / "docs/reference/reward-models.md").read_text()
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {}
    snippets = [code for code in re.findall(r"```python\n(.*?)```", page, re.S) if "AutoModelForSequence" in code]
    for snippet, run, more in zip(snippets, ("runs/rm", "runs/rm_lora"), ([], ["lora=r16"]), strict=True):
        train(run, [*overrides, *more])
        exec(snippet, names)
        with torch.no_grad():
            scores = names["model"].eval()(**names["inputs"]).logits.flatten().tolist()
        expected = open_reward(run).score([names["question"]] * len(names["answers"]), names["answers"])
        assert scores == pytest.approx(expected, rel=1e-6, abs=1e-5)
        assert max(expected) - min(expected) > 1e-3, "for this to mean anything"
        manifest = read_manifest(Path(run))
        assert manifest["reward"]["std"] > 0
        assert "eval_accuracy" not in manifest["metrics"]
        assert resolve_template("auto", None, names["tokenizer"]).jinja == FOREIGN, "for what starts from it"


# --- evaluation data


def test_scores_that_are_not_finite_end_the_run(run_on_ranks: Any, pairs: Path, tmp_path: Path) -> None:
    """The loss of the only step still is, those of the evaluation after it are not."""
    options = STEADY | {"optim__lr": 1e30, "optim__min_warmup_steps": 0, "model__arch__type": "gpt2"}
    overrides = rm_words(pairs, train__max_steps=1, data__split_by="row", **options)
    (told,) = run_on_ranks(1, RUN, run_dir=str(tmp_path), overrides=overrides, refused=True)
    assert f"80 of 80 scores are not finite, the first at {pairs}:121." in told


def test_with_early_stopping_model_and_metrics_are_those_of_the_best_step(train: Any, tmp_path: Path) -> None:
    """Labels drawn at random: what is learnt by heart makes the evaluation worse."""
    data = write_pairs(tmp_path / "pairs.jsonl", rows=160, flipped=1.0)
    options = {"train__max_steps": 60, "train__eval_every": 1, "train__early_stopping__patience": 3}
    run_dir = train("run", rm_words(data, **options))
    manifest, metrics = read_manifest(run_dir), read_manifest(run_dir)["metrics"]
    assert metrics["best_step"] < metrics["steps"]
    report = json.loads((run_dir / f"evaluation/step_{int(metrics['best_step']):08d}.json").read_text())
    assert (metrics["eval_accuracy"], manifest["reward"]) == (report["figures"]["accuracy"], report["reward"])
    assert abs(metrics["eval_accuracy"] - 0.5) <= 3 * metrics["eval_accuracy_stderr"], "nothing leaks into training"
    # a run that starts from it and learns nothing has its head, and so its scores
    again = read_manifest(train("again", words_from(run_dir, rm_words(data, train__max_steps=1, optim__lr=1e-30))))
    assert again["metrics"]["eval_raw_loss"] == pytest.approx(metrics["eval_loss"], abs=1e-5)
    assert again["parents"][0]["role"] == "reward"


def test_a_run_that_goes_on_equals_one_that_never_stopped(train: Any, policy: Path, pairs: Path) -> None:
    """With an adapter, its evaluations, and the moments of its scores. Half of the rows that it holds out are known to
    sft, which held out a quarter of them all."""
    options = STEADY | {"train__save_every": 2, "train__eval_every": 2, "train__early_stopping__patience": 9}
    options |= {"lora": "r16", "lora__dropout": 0.1, "data__validation_split_percentage": 50}
    options |= {"data__split_by": "row"}
    run = lambda name, steps: train(name, words_from(policy, rm_words(pairs, train__max_steps=steps, **options)))
    run("parts", 2)
    runs = run("whole", 3), run("parts", 3)
    whole, parts = (load_file(run_dir / "model" / "adapter_model.safetensors") for run_dir in runs)
    assert all(torch.equal(whole[name], parts[name]) for name in whole)
    a, b = ([(x["step"], x.get("loss"), x.get("eval_loss")) for x in read_metrics(run_dir)] for run_dir in runs)
    assert a == b
    one, two = (read_manifest(run_dir) for run_dir in runs)
    assert one["reward"] == two["reward"]
    assert one["output"] == {"kind": "adapter", "task": "sequence_classification", "path": "model", "format": "peft"}
    assert one["base_digest"] == one["parents"][0]["digest"]
    assert one["eval_rows_seen"] == [{"run_dir": str(policy.resolve()), "rows": 40}]
    row = read_rows(pairs.parent, "pairs.jsonl")[-1]
    scores = read_rows(runs[0], f"evaluation/scores_{int(one['metrics']['best_step']):08d}.jsonl")[-1]
    answers = [row["chosen"], row["rejected"]]
    expected = [scores["chosen_score"], scores["rejected_score"]]
    update_manifest(runs[0], status="complete", failure=None)  # it has diverged at this rate
    assert open_reward(str(runs[0])).score([row["prompt"]] * 2, answers) == pytest.approx(expected, 1e-6, 1e-5)


# --- the evaluation of scores


def test_metrics_of_rankings_by_hand() -> None:
    """An answer above two equal ones, one of which scores as high, and a pair whose better answer scores lower."""
    rows = comparison_rows([[[7, 1, 1, 1], [7, 2], [7, 3, 3]], [[8, 4], [8, 5]]], ranks=np.array([1.0, 2, 2, 1, 2]))
    scores = np.array([2, 2, 0, 1, 1.5])
    mean_loss, _ = kwise_reward_loss(*map(torch.tensor, (scores, rows.ranks, rows.owners)))
    found = evaluate_comparisons("rankings", rows, scores, mean_loss.item(), num_worst=1)
    loss = lambda margin: math.log1p(math.exp(-margin))
    wanted = {
        "loss": ((loss(0) + loss(2)) / 2 + loss(-0.5)) / 2, "margin": ((0 + 2) / 2 - 0.5) / 2,
        "accuracy": (0.75 + 0) / 2, "accuracy_stderr": 0.375 / math.sqrt(2), "mean_reward": (4 / 3 + 2.5 / 2) / 2,
        "chosen_mean": 1.5, "chosen_std": 0.5, "rejected_mean": 3.5 / 3, "rejected_std": np.std([2, 0, 1.5]),
        "longer_wins": (1 + 0.5) / 2,
    }  # fmt: skip
    assert {name: found.report["figures"][name] for name in wanted} == pytest.approx(wanted, abs=1e-12)
    (worst,) = found.worst
    assert (worst["line"], worst["margin"], worst["chosen_score"], worst["rejected_score"]) == (2, -0.5, 1, 1.5)
    assert [worst[part].tolist() for part in ("prompt", "chosen", "rejected")] == [[8], [4], [5]]


def test_balanced_class_weights_count_repeats() -> None:
    """Two rows of the label 0 and one of the label 1 that an epoch sees four times: 6 / (2 x 2) and 6 / (2 x 4)."""
    rows = comparison_rows([[[1]]] * 3, labels=np.array([0, 1, 0]), repeats=np.array([1, 4, 1]))
    data = PreparedComparisons(rows, None, [], "", "labels", ("a", "b"), templated=False)
    assert class_weights(data).tolist() == [1.5, 0.75]


def test_of_many_labels_those_with_the_most_mistakes_are_shown() -> None:
    """One row of each of 21 labels and one more of the last; the model is sure of all, and wrong about the last two."""
    names, truth, predicted = tuple(f"l{i}" for i in range(21)), [*range(21), 20], [*range(20), 0, 1]
    rows = comparison_rows([[[1]]] * 22, labels=np.array(truth))
    report = evaluate_labels(names, rows, 5.0 * np.eye(21)[predicted], loss=0.0, num_worst=20).report
    assert report["figures"]["accuracy"] == pytest.approx(20 / 22)
    assert tuple(report["reward"]["by_label"]) == names, "nothing is left out here"
    title, lines = report["tables"][0]
    assert (title, len(lines)) == ("labels of the evaluation rows", 21)
    assert ("l20", "0 of 2 correct (1 as l0, 1 as l1)") in lines
    assert lines[-1] == ("...", "1 more labels with fewer errors")
    assert not [name for name in report["figures"] if name.startswith("length_correlation")]
    assert set(report["histogram"]) == {"edges", "all labels"}
