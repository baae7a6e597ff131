"""The score head that `rlhf rm` fits on the frozen model, and the choice of the best step."""

import json
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy, softplus
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.rm.linear import RowLosses, fit_factor, fit_head, sample_rows
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.support.stage_cases import rankings, rm_words, words_from, write_pairs, write_rows
from tests.support.tiny_models import comparison_rows

RUN = "tests.support.stage_cases:run_rm"
WIDTH = 48


def hidden_states(count, size, seed):
    """(count, size, WIDTH) like a language model's: a large mean, uneven scales, and a part that the prompt sets.

    Returns them and their true scores.
    """
    fixed = torch.Generator().manual_seed(0)
    scales = (2 * torch.randn(WIDTH, generator=fixed, dtype=torch.float64)).exp()
    mean = 30 * scales * torch.randn(WIDTH, generator=fixed, dtype=torch.float64)
    truth = 1.5 / WIDTH**0.5 * torch.randn(WIDTH, generator=fixed, dtype=torch.float64)
    draw = torch.Generator().manual_seed(seed)
    own = torch.randn(count, size, WIDTH, generator=draw, dtype=torch.float64)
    of_prompt = torch.randn(count, 1, WIDTH, generator=draw, dtype=torch.float64)
    return mean + scales * (own + of_prompt), own @ truth


def ranked(count, size, seed):
    """Sorted by their true scores plus Gumbel noise, so that each pair follows the Bradley-Terry model."""
    states, scores = hidden_states(count, size, seed)
    noise = torch.from_numpy(np.random.default_rng(seed).gumbel(size=scores.shape))
    order = (scores + noise).argsort(1, descending=True)
    return states.gather(1, order[..., None].expand_as(states))


def fit(states, prompts=None, num_labels=0, **columns):
    count, size, _ = states.shape
    source = comparison_rows([[[1]] * size] * count, **columns)
    losses = RowLosses(source, np.arange(count), num_labels)
    return fit_head(states.flatten(0, 1).clone(), losses, np.arange(count) if prompts is None else prompts)


def pair_loss(states, weight):
    return float(softplus(-(states[:, 0] - states[:, 1]) @ weight.double()).mean())


def newton(states, penalty):
    differences = states[:, 0] - states[:, 1]
    scale = differences.square().mean(0).sqrt()
    x = differences / scale
    weight = torch.zeros(WIDTH, dtype=torch.float64)
    for _ in range(8):
        p = torch.sigmoid(x @ weight)
        hessian = (x.T * p * (1 - p)) @ x + penalty * torch.eye(WIDTH)
        weight += torch.linalg.solve(hessian, x.T @ (1 - p) - penalty * weight)
    return weight / scale


@pytest.mark.parametrize(("count", "dtype"), [(200, torch.float64), (2000, torch.float64), (20000, torch.float32)])
@pytest.mark.exhaustive_cases("2000-*")
def test_the_head_is_as_good_as_newtons_with_the_best_penalty_and_is_centered(count, dtype):
    states = ranked(count, 2, seed=1)
    new = ranked(5000, 2, seed=2)
    (weight,) = fit(states.to(dtype)).weight
    best = min(pair_loss(new, newton(states, penalty)) for penalty in (3, 30, 300, 3000))
    assert pair_loss(new, weight) < best + 0.01 < 0.62
    assert abs((new @ weight.double()).mean()) < 0.2


@pytest.mark.exhaustive
def test_rankings_teach_more_than_their_best_and_second_response():
    states = ranked(100, 6, seed=1)
    new = ranked(5000, 2, seed=2)
    assert pair_loss(new, fit(states).weight[0]) < pair_loss(new, fit(states[:, :2]).weight[0]) - 0.05


def test_margins_and_repeats_count_as_in_training():
    states = ranked(300, 2, seed=1)

    def margin(**columns):
        return float(((states[:, 0] - states[:, 1]) @ fit(**{"states": states} | columns).weight[0].double()).mean())

    assert margin(margins=np.full(300, 2.0)) > margin() + 0.2
    both_orders = torch.cat([states, states.flip(1)])
    prompts = np.tile(np.arange(300), 2)
    assert margin(states=both_orders, prompts=prompts, repeats=np.repeat([9, 1], 300)) > 0.3
    assert margin(states=both_orders, prompts=prompts, repeats=np.repeat([1, 9], 300)) < -0.3


def test_copies_of_a_prompt_do_not_make_noise_look_predictable():
    noise = hidden_states(60, 2, seed=1)[0].repeat(5, 1, 1)
    noise = noise[np.random.default_rng(7).permutation(300)]
    prompts = np.unique(noise[:, 0, 0].numpy(), return_inverse=True)[1]
    assert fit(noise).loss < 0.5
    assert fit(noise, prompts).loss > 0.68


def test_repeated_partitions_do_not_narrow_the_cross_validated_interval():
    accuracy = fit(hidden_states(500, 2, seed=1)[0]).accuracy
    assert accuracy.high - accuracy.low > 0.98 * 2 * 1.96 * (0.25 / 500) ** 0.5


def test_a_classifier_without_a_bias_learns_how_common_each_label_is():
    states = hidden_states(1000, 1, seed=1)[0]
    labels = np.random.default_rng(0).choice(3, 1000, p=[0.8, 0.15, 0.05])
    logits = hidden_states(1000, 1, seed=2)[0][:, 0] @ fit(states, num_labels=3, labels=labels).weight.double().T
    entropy = -sum(p * np.log(p) for p in np.bincount(labels) / 1000)
    assert float(cross_entropy(logits, torch.from_numpy(labels))) == pytest.approx(entropy, abs=0.01)


@pytest.mark.parametrize("states", [ranked(1, 2, seed=1), ranked(3, 2, seed=1), torch.ones(9, 2, WIDTH).double()])
def test_too_little_to_fit_gives_a_finite_head(states):
    assert fit(states).weight.isfinite().all()


def test_the_sample_keeps_to_its_budget_and_to_rows_that_are_trained_on():
    source = comparison_rows([[[1], [2]]] * 1000, repeats=np.arange(1000) % 2)
    rows = sample_rows(source, source.counts, 200)
    assert len(rows) == 100
    assert (rows % 2 == 1).all()
    assert 30 < (rows < 500).sum() < 70


def factor_of(scores):
    source = comparison_rows([[[1], [2]]] * len(scores))
    return fit_factor(scores.reshape(-1, 1).double(), RowLosses(source, np.arange(len(scores)), 0))


@pytest.mark.parametrize("scale", [0.1, 1, 30])
def test_the_factor_restores_the_scale_of_true_scores(scale):
    draw = np.random.default_rng(0)
    scores = torch.from_numpy(draw.normal(size=(5000, 2)))
    order = (scores + torch.from_numpy(draw.gumbel(size=scores.shape))).argsort(1, descending=True)
    assert factor_of(scale * scores.gather(1, order)) == pytest.approx(1 / scale, rel=0.07)


def test_the_factor_is_moderate_for_perfect_scores_and_never_reverses_wrong_ones():
    scores = torch.tensor([[1.0, 0.0]] * 50)
    assert 3 < factor_of(scores) < 7
    assert 0.01 < factor_of(-scores) < 0.2
    assert factor_of(0 * scores) == pytest.approx(1)


def held_out_scores(run_dir, step):
    lines = (run_dir / f"evaluation/scores_{step:08d}.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


def test_the_fitted_head_is_kept_if_training_only_harms_it(train, policy, pairs):
    run_dir = train("run", words_from(policy, rm_words(pairs, train__max_steps=2, optim__lr=10)))
    metrics = read_manifest(run_dir)["metrics"]
    assert [line["step"] for line in read_metrics(run_dir) if "eval_loss" in line] == [0, 1, 2]
    assert metrics["best_step"] == 0
    assert metrics["eval_loss"] == metrics["eval_loss_before"] < 0.6
    start = load_file(policy / "model/model.safetensors")
    weights = load_file(run_dir / "model/model.safetensors")
    assert all(torch.equal(weights[name], start[name]) for name in weights.keys() - {"score.weight"})
    model = AutoModelForSequenceClassification.from_pretrained(run_dir / "model")
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
    stored = held_out_scores(run_dir, 0)[0]
    row = json.loads(pairs.read_text().splitlines()[stored["line"] - 1])
    chat = [{"role": "user", "content": row["prompt"]}, {"role": "assistant", "content": row["chosen"]}]
    score = model(**tokenizer.apply_chat_template(chat, return_dict=True, return_tensors="pt")).logits.item()
    assert score == pytest.approx(stored["chosen_score"], abs=1e-3)

    last = train("last", words_from(policy, rm_words(pairs, train__max_steps=2, optim__lr=10, rm__result="last")))
    assert read_manifest(last)["metrics"]["eval_loss"] == read_metrics(run_dir)[-1]["eval_raw_loss"]
    assert not torch.equal(load_file(last / "model/model.safetensors")["model.norm.weight"], start["model.norm.weight"])


def margins_of(model, rows):
    reward = open_reward(str(model))
    chosen, rejected = (
        torch.tensor(reward.score([row["prompt"] for row in rows], [row[side] for row in rows]))
        for side in ("chosen", "rejected")
    )
    return chosen - rejected, chosen


def test_an_overconfident_step_wins_and_is_saved_with_its_factor(train, policy, tmp_path):
    data = write_pairs(tmp_path / "train.jsonl", rows=160)
    noisy = write_pairs(tmp_path / "noisy.jsonl", rows=100, seed=1, flipped=0.4)
    clean = write_pairs(tmp_path / "clean.jsonl", rows=20, seed=2)
    options = {"train__max_steps": 40, "train__eval_every": 10, "rm__head": "random", "optim__lr": 0.01}
    options |= {"data__validation_split_percentage": 0, "data__eval_path": f"[{noisy},{clean}]"}
    run_dir = train("run", words_from(policy, rm_words(data, **options)))
    metrics = read_manifest(run_dir)["metrics"]
    evaluations = [line for line in read_metrics(run_dir) if "eval_loss" in line]
    assert metrics["eval_loss"] == min(line["eval_loss"] for line in evaluations)
    assert metrics["eval_raw_loss"] > min(line["eval_raw_loss"] for line in evaluations)

    rows = [json.loads(line) for path in (noisy, clean) for line in path.read_text().splitlines()]
    margins, _ = margins_of(run_dir, rows)
    losses = [float(softplus(-factor * margins).mean()) for factor in (1, 0.8, 1.25)]
    assert metrics["eval_loss"] == pytest.approx(losses[0], abs=1e-4)
    assert losses[0] == min(losses)
    assert metrics["eval_by_file/noisy.jsonl/accuracy"] == pytest.approx(float((margins[:100] > 0).double().mean()))
    assert metrics["eval_by_file/clean.jsonl/accuracy"] == pytest.approx(float((margins[100:] > 0).double().mean()))


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_the_last_adapter_is_saved_too_with_its_own_statistics(train, policy, pairs):
    options = {"train__max_steps": 2, "optim__lr": 1, "lora": "r16", "deepspeed": "zero3"}
    run_dir = train("run", words_from(policy, rm_words(pairs, **options)), 2)
    assert read_manifest(run_dir)["metrics"]["best_step"] == 0
    update_manifest(run_dir, status="complete", failure=None)  # as resume=keep accepts it
    lines = pairs.read_text().splitlines()
    for name, step in (("model", 0), ("last_model", 2)):
        stored = held_out_scores(run_dir, step)
        _, chosen = margins_of(run_dir / name, [json.loads(lines[row["line"] - 1]) for row in stored])
        np.testing.assert_allclose(chosen, [row["chosen_score"] for row in stored], atol=2e-3)
        assert find(run_dir / name).moments["mean"] == pytest.approx(float(chosen.mean()), abs=2e-3)


@pytest.mark.exhaustive
def test_the_first_step_sees_the_fitted_head_without_the_models_dropout(train, policy, pairs, tmp_path):
    start = shutil.copytree(policy / "model", tmp_path / "start")
    config = json.loads((start / "config.json").read_text())
    (start / "config.json").write_text(json.dumps(config | {"attention_dropout": 0.5}))
    options = {"train__max_steps": 1, "train__global_batch_size": 160, "train__micro_batch_size": 160}
    options |= {"data__validation_split_percentage": 0, "data__eval_path": pairs}
    run_dir = train("run", words_from(start, rm_words(pairs, **options)))
    before, first = read_metrics(run_dir)
    assert first["loss"] == pytest.approx(before["eval_raw_loss"], abs=1e-4)
    assert json.loads((run_dir / "model/config.json").read_text())["attention_dropout"] == 0.5


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_an_adapter_under_zero3_gets_the_head_of_a_full_model_on_one_rank(train, policy, tmp_path):
    data = write_rows(tmp_path / "ranked.jsonl", rankings())
    options = {"train__max_steps": 1, "optim__lr": 1e-12, "rm__result": "last"}
    one = train("one", words_from(policy, rm_words(data, **options)))
    two = train("two", words_from(policy, rm_words(data, deepspeed="zero3", lora="r16", **options)), 2)
    expected = np.concatenate([row["scores"] for row in held_out_scores(one, 0)])
    assert expected.std() > 0.3
    for step in (0, 1):  # the step would restore the random head if the optimizer's copy had kept it
        scores = np.concatenate([row["scores"] for row in held_out_scores(two, step)])
        np.testing.assert_allclose(scores, expected, atol=2e-3)
