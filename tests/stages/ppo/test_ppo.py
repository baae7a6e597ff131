"""`rlhf ppo` from its config to its run directory, in the ranks of a test pool."""

from __future__ import annotations

import json
import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import RlhfError
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.ppo.alarms import EXPLAINED
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import Runs, assert_same_run, beside, equal, function, lines, rows, weights


@pytest.fixture(scope="module")
def ppo(tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> Runs:
    return Runs("ppo", tmp_path_factory.mktemp("given"), run_on_ranks)


def samples(run_dir: Path, iteration: int = 0) -> list[dict[str, Any]]:
    return rows(run_dir / "samples" / f"iteration_{iteration:08d}.jsonl")


# --- a run that learns what a reward model and a function like


@pytest.fixture(scope="module")
def learnt(ppo: Runs, tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_dir = tmp_path_factory.mktemp("learnt") / "run"
    metrics = ppo.run(
        run_dir, f"reward.sources=[{{type: model, path: {ppo.reward}, name: liked, weight: 0.1}}, {ppo.letters}]",
        "ppo.num_iterations=8", "ppo.rollout_batch_size=32", "ppo.kl_coef=0.01", "optim.lr=0.01",
        "train.micro_batch_size=16", "train.save_every=4", "logging.log_samples_every=4", plots=True,
    )  # fmt: skip
    assert read_manifest(run_dir)["metrics"] == metrics
    return run_dir


def test_the_policy_learns_and_every_line_says_how_far_it_has_come(learnt: Path) -> None:
    found = list(read_metrics(learnt))
    name = "eval_reward/function"
    assert found[-1][name] > found[0][name] + 0.1, "share of the letter e on held-out prompts"
    assert found[-1]["objective/kl"] > 0.1
    assert not any("alarm/negative_kl" in line for line in found)
    assert [line["step"] for line in found] == list(range(9))
    assert found[-1]["optimizer_steps"] == 8 * 2 * 2
    counters = {"step", "epoch", "num_tokens", "samples", "seconds"}
    assert all(counters <= line.keys() for line in found), "that of the evaluation before the first iteration, too"
    assert (found[0]["samples"], found[0]["num_tokens"]) == (0, 0)
    assert all(earlier["seconds"] < later["seconds"] for earlier, later in pairwise(found)), "evaluations count as well"
    for earlier, later in pairwise(found):
        phases = [value for name, value in later.items() if re.fullmatch(r"perf/[a-z]+_s", name)]
        assert sum(phases) == pytest.approx(later["seconds"] - earlier["seconds"], abs=0.002)
    assert found[4]["perf/checkpoint_s"] > found[3]["perf/checkpoint_s"]
    assert "perf/eval_s" in found[-1]
    penalty = -found[-1]["objective/kl_coef"] * found[-1]["objective/kl"]
    assert found[-1]["objective/non_score_reward"] == pytest.approx(penalty, abs=1e-6)
    assert found[-1].keys() >= {
        "objective/entropy", "objective/rlhf_reward", "policy/approxkl_avg", "policy/clipfrac_avg", "loss/policy_avg",
        "val/clipfrac_avg", "val/ratio_var", "val/num_eos_tokens", "eval_reward/liked", "perf/samples_per_s",
        "perf/tokens_per_s", "perf/peak_memory_gb", "perf/generate_s", "perf/score_s", "perf/train_s", "perf/mfu",
    }  # fmt: skip


def test_every_iteration_is_stored_under_its_number_in_the_log(learnt):
    for line in lines(learnt):
        stored = rows(learnt / "rollouts" / f"iteration_{line['step']:08d}.jsonl")
        assert {row["iteration"] for row in stored} == {line["step"]}
        assert [row["group"] for row in stored] == list(range(32))
        assert sum(row["score"] for row in stored) / 32 == pytest.approx(line["objective/scores"], abs=1e-6)
        assert sum(row["advantage"] * row["tokens"] for row in stored) == pytest.approx(0, abs=1e-3), "whitened"
    for row, sample in zip(rows(learnt / "rollouts/iteration_00000005.jsonl"), samples(learnt, 4), strict=True):
        assert row.items() >= (sample | {"iteration": 5}).items()


def test_the_run_directory(learnt: Path) -> None:
    policy = AutoModelForCausalLM.from_pretrained(learnt / "model")
    AutoTokenizer.from_pretrained(learnt / "model")
    critic = AutoModelForSequenceClassification.from_pretrained(learnt / "critic")
    assert (critic.config.vocab_size, critic.config.num_labels) == (policy.config.vocab_size, 1)
    first, *_ = lines(learnt)
    assert first[EXPLAINED] == pytest.approx(0, abs=1e-6), "a new critic has the same value for all"
    factor, shift = critic.config.score_scale
    assert factor > 0
    assert shift == pytest.approx(first["objective/scores"], abs=0.2), "that of the first returns"
    assert (learnt / "plots" / "policy.png").stat().st_size > 10_000
    assert sorted(p.name for p in (learnt / "checkpoints").iterdir()) == ["step_00000004", "step_00000008"]
    assert sorted(p.name for p in (learnt / "samples").glob("it*")) == [f"iteration_0000000{i}.jsonl" for i in (0, 4)]
    for row in samples(learnt) + samples(learnt, 4):
        assert row["score"] == pytest.approx(0.1 * row["reward/liked"] + row["reward/function"], abs=1e-5)
        assert row["reward/function"] == row["response"].count("e") / max(1, len(row["response"]))
    assert all(row["kl"] == 0.0 for row in samples(learnt)), "the policy is the reference, bit for bit"
    manifest = read_manifest(learnt)
    assert manifest["output"] == {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"}
    assert [parent["role"] for parent in manifest["parents"]] == ["policy", "reward"]


@pytest.mark.exhaustive
def test_a_policy_learns_from_a_teacher_alone(ppo: Runs, learnt: Path, tmp_path: Path) -> None:
    """From the one above, whose start was the same."""
    words = ["method=distill", f"ppo.ref={learnt}", "reward.sources=[]", "ppo.num_iterations=8", "optim.lr=0.01"]
    metrics = ppo.run(tmp_path / "run", *words, "ppo.rollout_batch_size=32", "train.micro_batch_size=16")
    distances = [line["objective/kl"] for line in lines(tmp_path / "run")]
    assert distances[-1] < distances[0] / 2
    assert "eval_reward" not in metrics
    assert 0 < metrics["eval_kl"] < metrics["eval_kl_before"] / 2, "on held-out prompts, too"


def test_a_reward_finds_its_column_where_no_prompts_are_held_out(ppo: Runs, tmp_path: Path) -> None:
    data = tmp_path / "a.jsonl"
    data.write_text("".join(json.dumps({"question": f"the king {i}", "answer": "the rose"}) + "\n" for i in range(8)))
    words = ["reward.sources=[{type: rouge}]", "ppo.num_iterations=1", "ppo.rollout_batch_size=8"]
    metrics = ppo.run(tmp_path / "run", f"data.path={data}", "data.validation_split_percentage=0", *words)
    assert metrics["objective/scores"] >= 0
    assert "eval_reward" not in metrics


@pytest.mark.parametrize(("trained", "shared"), [(range(2, 9), "2 of 4"), (range(4, 9), None)])
@pytest.mark.exhaustive_cases("*None")
def test_the_pretraining_text_is_dropped_from_the_tax_text(ppo, tmp_path, capsys, trained, shared):
    for name, numbers in {"tax": range(6), "ptx": trained}.items():
        texts = [json.dumps({"text": f"the king sees the rose {i}"}) + "\n" for i in numbers]
        (tmp_path / f"{name}.jsonl").write_text("".join(texts))
    words = ["ppo.num_iterations=1", "ppo.rollout_batch_size=8", f"eval.tax_path={tmp_path}/tax.jsonl"]
    words += ["eval.tax_rows=4", "ppo.ptx.coef=1.0", "ppo.ptx.batch_size=4", f"ppo.ptx.data.path={tmp_path}/ptx.jsonl"]
    words += [f"ppo.ptx.data.cache_dir={tmp_path}"]
    dry_run(compose_stage("ppo", ppo.words(*words)).config, 1)
    ppo.run(tmp_path / "run", *words)
    for printed in (capsys.readouterr().out, beside(tmp_path / "run", "said").read_text()):
        assert set(re.findall(r"(\d+ of \d+) rows of eval.tax_path are also trained on", printed)) == (
            {shared} if shared else set()
        )


def test_a_dry_run_names_a_source_by_its_place_in_the_config(ppo):
    sources = f"reward.sources=[{{path: {ppo.reward}}}, {{type: function, function: math.absent}}]"
    with pytest.raises(RlhfError, match=r"reward\.sources\[1\]"):
        dry_run(compose_stage("ppo", ppo.words(sources)).config, 1)


# --- cut short, and started again


@pytest.mark.distributed
def test_two_ranks_end_where_one_does_whatever_happens_to_them(ppo: Runs, tmp_path: Path) -> None:
    """One rank has models that stand alone. Two have them on one base and sharded, lose a server, and fill the disk."""
    one, two, text = tmp_path / "1", tmp_path / "2", tmp_path / "text.jsonl"
    text.write_text("".join(json.dumps({"text": f"the king sees the rose {i}"}) + "\n" for i in range(20)))
    tax = tmp_path / "tax.jsonl"
    tax.write_text(text.read_text().replace("rose ", "rose 10"))
    # One that is only watched has weights of its own also where the other one is on the policy's base.
    watched = f"{{type: model, path: {ppo.reward}, weight: 0, name: watched}}"
    words = [
        f"reward.sources=[{watched}, {{type: model, path: {ppo.adapter}}}]", "ppo.critic=reward",
        "ppo.num_iterations=2", "ppo.rollout_batch_size=8", "ppo.num_mini_batches=1", "ppo.ema=0.9",
        "ppo.ptx.coef=1.0", "ppo.ptx.batch_size=4", f"ppo.ptx.data.path={text}", f"ppo.ptx.data.cache_dir={tmp_path}",
        f"eval.tax_path={tax}", "eval.tax_rows=4", "lora.enabled=true", "lora.r=4", "lora.target_modules=[q_proj]",
        "optim.lr=auto", "optim.schedule=constant", "optim.warmup_ratio=0",
    ]  # fmt: skip
    metrics = ppo.run(one, *words)
    zero = "deepspeed.json.zero_optimization"
    words += [
        "ppo.sharing=hydra",
        "deepspeed=zero3",
        f"{zero}.stage3_param_persistence_threshold=20",
    ]  # so small a model
    assert "the server is gone" in ppo.run(two, *words, phase="source", iteration=1, how="fail", ranks=2)
    assert [path.name for path in (two / "checkpoints").iterdir()] == ["step_00000001"]
    told = ppo.run(two, *words, phase="save", iteration=1, how="fail", ranks=2)
    assert "results could not be written: File too large. A checkpoint of the last step is kept" in told
    ppo.run(two, *words, ranks=2)

    responses = [[row["response"] for row in samples(run_dir)] for run_dir in (one, two)]
    assert responses[0] == responses[1], "the same noise on any number of ranks"
    names = ("objective/kl", "objective/scores", "loss/value_avg", "loss/ptx", "policy/entropy_avg", "val/ratio")
    (first, second), others = lines(one), lines(two)
    for ours, theirs in zip((first, second), others, strict=True):
        assert {name: theirs[name] for name in names} == pytest.approx({n: ours[n] for n in names}, abs=1e-4)
    assert others[0]["objective/kl"] == 0.0 != others[1]["objective/kl"]
    assert second["loss/ptx"] < first["loss/ptx"]
    assert metrics["alignment_tax"] < 0, "text like its pretraining text gets likelier"
    assert first["learning_rate"] == pytest.approx(10 * 3e-5 * 576 / 32), "by the model's size"
    assert read_manifest(two)["output"]["kind"] == "adapter"
    for model in ("model", "last_policy", "critic"):
        ours, theirs = weights(one, model), weights(two, model)
        assert max((ours[name] - theirs[name]).abs().max().item() for name in ours) < 2e-4


def test_cut_in_every_phase_it_ends_with_the_same_weights(ppo: Runs, tmp_path: Path) -> None:
    """Each start is cut in another phase."""
    whole, cut = tmp_path / "whole", tmp_path / "cut"
    words = [
        "ppo.num_iterations=6", "train.eval_every=2", "train.save_every=2", "ppo.ema=0.9",
        "ppo.kl_controller=adaptive", "ppo.kl_target=0.5", "reward.normalize=true", "reward.moments=running",
        "optim.lr=auto", "optim.schedule=constant",
    ]  # fmt: skip
    ppo.run(whole, *words)
    average = weights(whole)
    assert not equal(average, weights(whole, "last_policy"))
    assert not equal(average, weights(ppo.policy))
    first, *_, last = lines(whole)
    assert last["learning_rate"] == last["critic_lr"] == pytest.approx(3e-5 * 576 / 32)
    assert last["epoch"] == 3, "6 x 16 responses to 32 prompts"
    assert last["objective/kl_coef"] != first["objective/kl_coef"], "it is controlled"
    assert abs(first["objective/scores"]) < 1e-6 < abs(last["objective/scores"]), "less the mean of all rewards so far"
    stops = {"generate": 0, "measure": 1, "update": 2, "evaluate": 3}
    kills = {"update": 4, "checkpoint": 5, "end": 5}
    cuts = [("stop", *stop) for stop in stops.items()] + [("kill", *kill) for kill in kills.items()]
    for how, phase, iteration in cuts:
        ppo.run(cut, *words, phase=phase, iteration=iteration, how=how)
        assert read_manifest(cut)["status"] == ("running" if how == "kill" else "interrupted"), phase
        if phase == "measure":
            assert (cut / "checkpoints" / "step_00000001").is_dir(), "where none would be saved without the stop"
    ppo.run(cut, *words)
    assert_same_run(whole, cut, "model", "last_policy", "critic")


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_an_alarm_stops_and_hands_over_the_best_policy(ppo: Runs, tmp_path: Path) -> None:
    metrics = ppo.run(
        tmp_path, "ppo.num_iterations=9", "train.eval_every=1", "ppo.alarms.action=stop", "ppo.alarms.window=1",
        "ppo.alarms.separator_drop=1e-6", "ppo.ema=0.9", "optim.lr=0.01", ranks=2,
    )  # fmt: skip
    found = lines(tmp_path)
    assert len(found) < 9
    assert "alarm/separator_drop" in found[-1]
    evaluations = {line["step"]: line["eval_reward"] for line in list(read_metrics(tmp_path))[:-1]}
    best = max(evaluations, key=lambda step: (evaluations[step], -step))
    assert (metrics["best_iteration"], metrics["eval_reward"]) == (best, evaluations[best])
    assert not equal(weights(tmp_path), weights(ppo.policy))
    assert not equal(weights(tmp_path), weights(tmp_path, "last_policy"))
    assert not list((tmp_path / "checkpoints").glob("best_*"))


# --- responses and their scores


def test_values_that_mean_nothing() -> None:
    refused = {
        "ppo.missing_eos=never": "got 'never'; allowed: auto, none, last, ignore, set:VALUE",
        "generation.length_sampler=[9,3]": "generation.length_sampler",
        "ppo.sharing=hydra": "hydra trains adapters",
        "ppo.advantage=rloo": "rloo rewards whole responses: only 1 is possible",
        "ppo.kl_horizon=25": "25: one step of 128 responses (ppo.rollout_batch_size) could make the coefficient zero",
    }
    found = str(compose_stage("ppo", [*refused, "ppo.gamma=0.9", "ppo.kl_controller=adaptive"]).unmet)
    for told in refused.values():
        assert told in found, told


def test_ends_and_rules(ppo: Runs, tmp_path: Path) -> None:
    """A match ranks below all other responses, although the source gives the rule's score."""
    ppo.run(
        tmp_path, f"reward.sources=[{function(tmp_path / 'minus.py', '-1.0')}]", "ppo.missing_eos='subtract:5'",
        "reward.rules=[{name: river, pattern: r, score: -1}, {name: no_k, pattern: k, action: discard}]",
        "generation.stop=[' ', e]", "generation.length_sampler=[2,6]", "ppo.num_iterations=1",
    )  # fmt: skip
    found, line = samples(tmp_path), lines(tmp_path)[0]
    assert {(row["ending"] == "length", bool(row["rules"])) for row in found} >= {(True, True), (True, False)}
    assert "stop" in {row["ending"] for row in found}
    for row in found:
        assert not {" ", "e", "k"} & set(row["response"])
        letters = re.sub(r"<\|\w+\|>", "#", row["response"])  # a random policy also writes <|pad|>
        assert row["tokens"] == len(letters) + (row["ending"] != "length")
        assert row["tokens"] <= 6
        assert row["tokens"] >= 2 or row["ending"] != "length"
        assert row["score"] == pytest.approx(-6.1 if row["rules"] else -6.0 if row["ending"] == "length" else -1.0)
    assert (len(found), line["rules/no_k"]) == (16, 0)
    assert line["rules/no_k_redrawn"] > 0
    told = ppo.run(tmp_path / "all", "reward.rules=[{name: short, min_tokens: 1000, action: discard}]", refused=True)
    assert told.startswith(
        "after 8 attempts 16 of 16 responses still hit a rule with action: discard (short 128 times)"
    )


def test_groups_without_a_difference_are_replaced_and_long_responses_get_less(ppo: Runs, tmp_path: Path) -> None:
    ppo.run(
        tmp_path, f"reward.sources=[{function(tmp_path / 'rare.py', '1.0 * (len(response) > 11)')}]",
        "ppo.advantage=grpo", "ppo.drop_equal_groups=3", "ppo.overlong_tokens=8", "ppo.num_iterations=1",
    )  # fmt: skip
    line, found = lines(tmp_path)[0], samples(tmp_path)
    groups = [found[i : i + 4] for i in range(0, 16, 4)]
    assert all(len({row["prompt"] for row in group}) == 1 for group in groups), "answers to a prompt stand together"
    assert len({row["response"] for row in found}) > 8, "each has noise of its own"
    equal = [len({row["reward"] for row in group}) == 1 for group in groups]
    assert sum(equal) / 4 == line["rollout/equal_groups_kept"] < line["rollout/equal_groups"]
    for row in found:
        assert row["score"] == pytest.approx(row["reward"] - max(0, row["tokens"] - 4) / 8)
    assert not (tmp_path / "critic").exists()


def test_responses_without_an_end_teach_nothing_if_they_are_ignored(ppo: Runs, tmp_path: Path) -> None:
    ppo.run(
        tmp_path, "generation.min_new_tokens=12", "ppo.missing_eos=ignore", "ppo.advantage=rloo",
        "ppo.num_iterations=1",
    )  # fmt: skip
    assert equal(weights(tmp_path), weights(ppo.policy))
