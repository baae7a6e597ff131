"""The verdict on a reward model: its statistics, its baselines, and its way to the stages that optimize the model."""

import json
import random
from types import SimpleNamespace

import numpy as np
import pytest

from rlhf_cli.cli import main
from rlhf_cli.common import notices
from rlhf_cli.common.files import write_json
from rlhf_cli.common.stats.intervals import fraction_estimate
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.reward.quality.verdict import Baseline, make_verdict
from rlhf_cli.stages import ppo, raft
from rlhf_cli.stages.rm.baselines import fit_baselines
from rlhf_cli.stages.rm.examiner import knows_held_out_rows
from rlhf_cli.stages.rm.probes import probe_model
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.upgrade import MANIFEST_VERSION
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.supervised.row_prompts import held_out_units
from tests.support.data_tokenizers import byte_bpe
from tests.support.stage_cases import (
    NOUNS,
    compose,
    rm_words,
    sentence,
    words_from,
    write_pairs,
    write_prompts,
    write_rows,
)
from tests.support.tiny_models import comparison_rows

RUN = "tests.support.stage_cases:run_rm"


def verdict(correct, length, prompts=None, num_candidates=1, **more):
    baselines = {"chance": Baseline("chance", np.full(len(correct), 0.5)), "length": Baseline("longer wins", length)}
    prompts = np.arange(len(correct)) if prompts is None else prompts
    return make_verdict(correct.astype(float), prompts, baselines, "pairs", num_candidates, **more)


def test_the_best_of_ten_guesses_is_rarely_called_better_than_chance():
    guesses = np.random.default_rng(0).random((400, 10, 100)) < 0.5
    best = [tries[tries.mean(1).argmax()] for tries in guesses]

    def passing(num_candidates):
        verdicts = [verdict(correct, np.zeros(100), num_candidates=num_candidates) for correct in best]
        return np.mean([each["no_better_than"] is None for each in verdicts])

    assert passing(10) < 0.06 < 0.1 < passing(1)


def test_one_pair_more_than_the_length_baseline_is_no_lead_at_any_size():
    """Such a lead equals its standard error, so rounding must not decide."""
    for size in range(40, 80):
        length = (np.arange(size) >= 3).astype(float)
        assert verdict(np.arange(size) >= 2, length)["no_better_than"] == "length", size


def test_many_pairs_of_few_prompts_prove_little():
    correct = np.repeat([1, 1, 1, 0], 50)
    assert verdict(correct, np.zeros(200))["no_better_than"] is None
    found = verdict(correct, np.zeros(200), np.repeat(np.arange(4), 50))
    assert found["no_better_than"] == "chance"
    assert "4 prompts" in found["warning"]


def test_cross_validation_supports_a_lead_but_does_not_replace_it():
    def outcome(num_correct, num_validated):
        validated = fraction_estimate(np.arange(500) < num_validated, np.arange(500))
        found = verdict(np.arange(100) < num_correct, np.zeros(100), cross_validated=validated)
        return found["baselines"]["chance"]["outcome"]

    assert [outcome(58, 325), outcome(58, 265), outcome(52, 325)] == ["probably better", "no better", "no better"]


@pytest.mark.parametrize(("gained", "outcome"), [(10, "no better"), (16, "probably better"), (30, "better")])
def test_a_baseline_is_compared_row_by_row(gained, outcome):
    """The model loses 10 of 200 rows to length; the error of its lead is about sqrt(10 + gained) rows."""
    length = (np.arange(200) < 140).astype(float)
    correct = (np.arange(200) >= 10) & (np.arange(200) < 140 + gained)
    found = verdict(correct, length)
    assert found["baselines"]["length"]["outcome"] == outcome
    assert (found["warning"] is not None) == (outcome == "no better")


class Characters:
    def batch_decode(self, sequences):
        return ["x" * sum(ids) for ids in sequences]


def prepared(train, held_out, prompt_length=0):
    def rows(groups):
        trained = [np.arange(len(ids)) >= prompt_length for group in groups for ids in group]
        return comparison_rows(groups, trained=np.concatenate(trained))

    return PreparedComparisons(rows(train), rows(held_out), [], "", "pairs", (), templated=True)


def test_baselines_by_hand():
    """Token 7 wins in training. Of the held-out pairs, 3 of 4 go to the side with fewer characters."""
    held_out = [[[7], [9]], [[1], [7]], [[2], [3]], [[7, 2], [2]]]
    found = fit_baselines(prepared([[[7, 1], [1]]] * 5, held_out), Characters(), None)
    assert (found["length"].label, found["length"].correct.tolist()) == ("shorter wins", [1, 1, 1, 0])
    assert found["bag_of_words"].correct.tolist() == [1, 0, 0.5, 1]


@pytest.mark.parametrize(("good", "bad"), [("中", "䭸"), ("кот", "ток")])
def test_the_bag_of_words_tells_apart_words_with_the_same_bytes(good, bad):
    assert sorted(good.encode()) == sorted(bad.encode())
    by_byte = SimpleNamespace(batch_decode=lambda rows: [bytes(ids).decode() for ids in rows])
    pair = [list(good.encode()), list(bad.encode())]
    found = fit_baselines(prepared([pair] * 5, [pair, pair[::-1]]), by_byte, None)
    assert found["bag_of_words"].correct.tolist() == [1, 0]


def test_rows_count_by_their_prompt_unless_the_dataset_has_only_a_few():
    first = [[[5, 1], [5, 2]], [[5, 1, 3], [5, 1, 4]]]
    second = [[[6, 1], [6, 2]]]
    units = held_out_units(prepared(second, first + second, prompt_length=1)).units
    assert units[0] == units[1] != units[2]
    new = held_out_units(prepared(second, first, prompt_length=1))
    assert (len(set(new.units)), new.num_trained_prompts) == (1, 0)
    trained = held_out_units(prepared(first + second, first + second, prompt_length=1))
    assert (len(set(trained.units)), trained.num_trained_prompts) == (3, 2)


def test_a_model_of_length_is_named_and_fails_the_repetition_probe(train, policy, tmp_path):
    draw = random.Random(0)
    rows = []
    for _ in range(160):
        shorter, longer = (" ".join(draw.choices(NOUNS, k=size)) for size in sorted(draw.sample(range(1, 24), 2)))
        rows.append({"prompt": f"{sentence(draw)}?", "chosen": longer, "rejected": shorter})
    data = write_rows(tmp_path / "longer.jsonl", rows)
    manifest = read_manifest(train("run", words_from(policy, rm_words(data, train__max_steps=8))))
    found = manifest["reward"]["verdict"]
    assert (found["no_better_than"], manifest["metrics"]["eval_length_baseline"]) == ("length", 1)
    assert found["probes"]["repeated"]["fails"]
    assert found["probes"]["cut_off"]["outcome"] == "passes"


@pytest.mark.exhaustive
def test_a_model_of_shuffled_labels_is_called_so_by_every_later_stage(policy, tmp_path, quick_rank, capfd):
    def rlhf(*words):
        assert main([*map(str, words)]) == 0

    def alarms(run_dir):
        return {alarm["name"]: alarm["message"] for alarm in read_manifest(run_dir)["alarms"]}

    data = write_pairs(tmp_path / "shuffled.jsonl", rows=160, flipped=1.0)
    rm = tmp_path / "rm"
    merged = tmp_path / "merged"
    words = [f"model.path={policy}", f"data.path={data}", "lora=r16", "train.max_steps=2", f"run_dir={rm}"]
    rlhf("rm", *words)
    found = read_manifest(rm)["reward"]["verdict"]
    assert alarms(rm)["weak_reward_model"].endswith(found["warning"])
    assert (found["no_better_than"], found["num_rows"]) == ("chance", 32)
    assert "with rm.pooled_head=true" in found["text"]
    rlhf("merge-lora", f"merge.adapter={rm}", f"run_dir={merged}")
    assert json.loads((merged / "model/config.json").read_text())["reward"]["verdict"] == found
    assert found["text"] in (merged / "model/README.md").read_text()

    words = [f"model.path={policy}", f"data.path={write_prompts(tmp_path / 'prompts.jsonl')}"]
    words += ["generation.max_new_tokens=4", f"run_dir={tmp_path / 'ppo'}"]
    source = f"reward.sources=[{{path: {merged}}}]"
    for name, stage in (("ppo", ppo), ("grpo", ppo), ("raft", raft)):
        notices.install(notices.Handler(print))
        stage.dry_run(compose(name, (*words, source)).config, 1)
        assert found["warning"] in capfd.readouterr().out
    watched = f"reward.sources=[{{path: {merged}, weight: 0}}, {{type: rouge}}]"
    notices.install(notices.Handler(print))
    ppo.dry_run(compose("ppo", (*words, watched)).config, 1)
    assert found["warning"] not in capfd.readouterr().out
    rlhf("ppo", *words, source, "ppo.num_iterations=1", "ppo.rollout_batch_size=8")
    assert alarms(tmp_path / "ppo")["weak_reward_model"].endswith(found["warning"])
    policies = f"evaluate.policies=[{policy},{tmp_path / 'ppo'}]"
    rlhf("evaluate", policies, *words[1:3], source, f"run_dir={tmp_path / 'compared'}")
    assert alarms(tmp_path / "compared")["weak_reward_model"].endswith(found["warning"])
    rlhf("report", rm, f"out={tmp_path}/report.html")
    assert found["text"].partition(",")[0] in (tmp_path / "report.html").read_text()


def test_a_continued_model_cannot_win_with_rows_that_it_was_trained_on(train, policy, pairs):
    options = {"train__max_steps": 1, "optim__lr": 1e-9, "data__validation_split_percentage": 0}
    first = train("first", words_from(policy, rm_words(pairs, **options)))
    manifest = read_manifest(train("second", words_from(first, rm_words(pairs, train__max_steps=1, optim__lr=10))))
    assert manifest["metrics"]["eval_loss_before"] < manifest["metrics"]["eval_loss"]
    assert f"trained on {manifest['reward']['verdict']['num_rows']} of" in manifest["reward"]["verdict"]["text"]
    assert "fitted_head" not in manifest


@pytest.mark.parametrize(
    ("task", "num_seen", "expected"),
    [("sequence_classification", 500, True), ("sequence_classification", 1, False), ("causal_lm", 2000, False)],
)
def test_only_a_reward_model_that_saw_many_rows_can_know_them_by_heart(tmp_path, task, num_seen, expected):
    leaks = [{"run_dir": str(tmp_path / "earlier"), "rows": num_seen}, {"run_dir": str(tmp_path / "run"), "rows": 900}]
    for name, manifest in (("earlier", {"output": {"task": task}}), ("run", {"eval_rows_seen": leaks})):
        (tmp_path / name).mkdir()
        write_json(tmp_path / name / "manifest.json", {"schema_version": MANIFEST_VERSION} | manifest)
    assert knows_held_out_rows(tmp_path / "run", num_rows=2000) == expected


def test_the_rows_that_several_reward_models_saw_add_up(tmp_path):
    manifests = {name: {"output": {"task": "sequence_classification"}} for name in "ab"}
    leaks = [{"run_dir": str(tmp_path / name), "rows": 30} for name in manifests]
    for name, manifest in (manifests | {"run": {"eval_rows_seen": leaks}}).items():
        (tmp_path / name).mkdir()
        write_json(tmp_path / name / "manifest.json", {"schema_version": MANIFEST_VERSION} | manifest)
    assert knows_held_out_rows(tmp_path / "run", num_rows=2000)


def test_probes_change_only_the_final_answer():
    tokenizer = byte_bpe()
    texts = ["Q", "<think>hm</think>Yes it is"]
    prompt, response = (tokenizer.encode(text, add_special_tokens=False) for text in texts)
    ids = [*prompt, *response, tokenizer.eos_token_id]
    source = comparison_rows([[ids, ids]], trained=np.tile(np.arange(len(ids)) >= len(prompt), 2))
    scored = []

    def score(rows):
        scored.extend(tokenizer.decode(rows.ids(row), skip_special_tokens=True) for row in range(len(rows)))
        return rows.lengths[:, None].astype(float)

    results = probe_model(score, source, np.zeros(1), TokenizerBundle(tokenizer, TEMPLATES["none"], 0), len(ids) + 12)
    answers = ["Yes it is", "Yes it is\n\nYes it is", "Yes", ""]
    assert scored == [f"Q<think>hm</think>{answer}" for answer in answers]
    assert (results["thanks"]["num_truncated"], results["repeated"]["rises"]) == (1, 1)
