"""`rlhf raft` in the ranks of a test pool: cut short and gone on with, what it leaves, what it learns."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from tests.support.ppo_updates import naive_logprobs
from tests.support.rl_cases import Runs, assert_same_run, done, equal, function, lines, rows, said, weights
from tests.support.stage_cases import write_prompts


@pytest.fixture(scope="module")
def raft(tmp_path_factory: pytest.TempPathFactory, run_on_ranks: Any) -> Runs:
    return Runs("raft", tmp_path_factory.mktemp("given"), run_on_ranks)


def responses(run_dir: Path, iteration: int, name: str = "generated") -> list[dict[str, Any]]:
    return rows(run_dir / "samples" / f"iteration_{iteration:02d}" / f"{name}.jsonl")


# --- cut short, and started again


@pytest.fixture(scope="module")
def whole(raft: Runs, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that nothing interrupts."""
    run_dir = tmp_path_factory.mktemp("whole") / "run"
    raft.run(run_dir, "raft.optimizer=continue")
    return run_dir


def test_cut_in_any_phase_it_ends_with_the_same_weights_and_does_nothing_twice(
    raft: Runs, whole: Path, tmp_path: Path
) -> None:
    """Each start is cut in the count-th call of another phase. Before the first stop there is no checkpoint."""
    cut, words = tmp_path / "run", ["raft.optimizer=continue", "train.save_every=0"]
    phases = {"write": 7, "score": 3, "publish": 1, "tune": 2}
    cuts = [("kill", 0, phase, count) for phase, count in phases.items()]
    cuts += [("stop", 1, phase, count) for phase, count in phases.items()]
    for how, iteration, phase, count in [*cuts, ("stop", 1, "evaluate", 1), ("kill", 2, "tune", 2)]:
        raft.run(cut, *words, phase=phase, iteration=iteration, count=count, how=how)
        assert read_manifest(cut)["status"] == ("running" if how == "kill" else "interrupted")
        if phase == "write":
            assert len(done(cut, "generated")) % 16, "in the middle"
        if phase == "score":
            assert len(done(cut, "scored")) % 4, "in the middle"
        if (how, phase) == ("stop", "publish"):
            steps = [path.name for path in (cut / "checkpoints").glob("step*")]
            assert steps == ["step_00000004"], "nothing is begun between a request to stop and the stop"
    raft.run(cut, *words)
    assert_same_run(whole, cut, "model", *(path.name for path in whole.glob("*_policy")))
    for iteration in (1, 2, 3):
        assert responses(whole, iteration) == responses(cut, iteration)
    for kind in ("generated", "scored"):
        assert done(whole, kind) == done(cut, kind), kind
    assert len(set(done(cut, "generated"))) == 48, "each has noise of its own"
    assert "responses from the interrupted run" in said(cut)


@pytest.mark.distributed
def test_two_ranks_write_and_choose_the_same_and_one_goes_on(raft: Runs, whole: Path, tmp_path: Path) -> None:
    run_dir, words = tmp_path / "run", ["raft.optimizer=continue"]
    raft.run(run_dir, *words, "deepspeed=zero3", ranks=2, phase="write", iteration=1, count=4, how="kill")
    parts = run_dir / "samples" / ".iteration_02"
    assert [len(rows(parts / f"written_{rank}.jsonl")) for rank in (0, 1)] == [3, 3]
    with (parts / "written_1.jsonl").open("a") as file:
        file.write('{"sample": 12, "respo')
    raft.run(run_dir, *words)
    assert "reusing 6 of 16" in said(run_dir)
    for iteration in (1, 2, 3):
        for key in ("prompt", "token_ids", "ending", "reward", "rank", "kept", "why_not"):
            one, two = ([row[key] for row in responses(run, iteration)] for run in (whole, run_dir))
            assert one == two, (iteration, key)
    assert done(run_dir, "generated") == done(whole, "generated")
    known = [["perf/mfu" in line, "perf/samples_per_s" in line] for line in lines(run_dir)]
    assert known == [[True] * 2, [False] * 2, [True] * 2], "how long the six took is not known"


def test_other_data_and_lost_responses(raft: Runs, tmp_path: Path) -> None:
    prompts = Path(shutil.copy(raft.prompts, tmp_path / "prompts.jsonl"))
    run_dir, words = tmp_path / "run", [f"data.path={prompts}", "raft.num_iterations=2"]
    raft.run(run_dir, *words, phase="tune", count=2)
    write_prompts(prompts, seed=1)
    assert "the data has changed since" in raft.run(run_dir, *words, refused=True)
    shutil.copy(raft.prompts, prompts)
    (run_dir / "samples" / "iteration_01").rename(tmp_path / "elsewhere")
    told = "iteration_01 is missing, but iteration 1"
    assert told in raft.run(run_dir, *words, refused=True)


# --- what it learns and leaves


@pytest.fixture(scope="module")
def learnt(raft: Runs, tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_dir = tmp_path_factory.mktemp("learnt") / "run"
    metrics = raft.run(
        run_dir, "reward.rules=[{name: r, pattern: r}, {name: k, pattern: k, action: score, score: 0.5}]",
        "raft.num_iterations=5", "raft.batch_size=16", "raft.epochs=4", "optim.lr=0.01", "generation.batch_size=64",
        "train.global_batch_size=8", "train.micro_batch_size=8", "raft.keep_models=true", "raft.result=last",
        "raft.alarms.separator_drop=1e-6", "raft.alarms.window=1", "logging.log_samples_every=1", "train.save_every=2",
        "generation.length_sampler=[4,10]", "logging.progress=lines", "raft.missing_eos=none", "raft.min_reward=null",
        plots=True,
    )  # fmt: skip
    assert read_manifest(run_dir)["metrics"] == metrics
    return run_dir


def test_the_policy_learns_what_a_function_and_a_rule_like(learnt: Path) -> None:
    metrics, found = read_manifest(learnt)["metrics"], lines(learnt)
    assert metrics["eval_reward"] > metrics["eval_reward_before"] + 0.1, "on held-out prompts"
    assert found[-1]["raft/reward_policy"] > found[0]["raft/reward_policy"] + 0.1
    assert all(line["raft/reward_selected"] > line["raft/reward_policy"] for line in found)


def test_each_response_with_its_rewards(learnt: Path) -> None:
    limits = []
    for iteration in range(1, 6):
        found = responses(learnt, iteration)
        assert [row["sample"] for row in found] == list(range(64))
        assert responses(learnt, iteration, "selected") == [row for row in found if row["kept"]]
        assert [len({row["prompt"] for row in found[i : i + 4]}) for i in range(0, 64, 4)] == [1] * 16
        limits.append([row["tokens"] if row["ending"] == "length" else None for row in found])
        for row in found:
            text = row["response"]
            assert "!" not in text
            assert row["reward"] == row["reward/function"] == text.count("e") / max(1, len(text))
            assert row["rules"] == [letter for letter in "rk" if letter in text]
            assert row["score"] == (None if "r" in text else 0.5 if "k" in text else row["reward"])
    assert all(limit is None or 4 <= limit <= 10 for of_iteration in limits for limit in of_iteration)
    assert any(a != b for a, b in zip(*limits[:2], strict=True) if a and b), "drawn anew in each iteration"


def test_the_metrics_are_those_of_the_responses(learnt: Path) -> None:
    found, steps = lines(learnt), 0
    assert [line["step"] for line in read_metrics(learnt)] == list(range(6))
    for line in found:
        written = responses(learnt, line["step"])
        held_out = rows(learnt / "samples" / f"eval_{line['step']:08d}.jsonl")
        steps += 4 * -(-sum(row["kept"] for row in written) // 8)  # four passes over those selected, eight at a time
        by_rule = [
            (0.5 if "k" in row["response"] else row["reward/function"], "r" in row["response"]) for row in held_out
        ]
        expected = {
            "text/length": np.mean([row["tokens"] for row in written[::4]]), "raft/reward_eval": line["eval_reward"],
            "eval_reward": np.mean([-0.1 if is_discarded else reward for reward, is_discarded in by_rule]),
            "optimizer_steps": steps, "learning_rate": 0.01,
        }  # fmt: skip
        assert {name: line[name] for name in expected} == pytest.approx(expected)
        for name in ("raft/distinct_1", "raft/distinct_2", "loss", "grad_norm", "perf/generate_s", "perf/score_s",
                     "perf/train_s", "perf/rollout_tokens_per_s", "perf/mfu", "rules/r", "rules/k"):  # fmt: skip
            assert line[name] >= 0, name
    assert (found[0]["raft/kl"] == 0.0, found[-1]["raft/kl"] == 0.0) == (True, False)
    assert found[-1]["num_tokens"] == sum(row["tokens"] for i in range(1, 6) for row in responses(learnt, i))
    metrics = read_manifest(learnt)["metrics"]
    assert (metrics["optimizer_steps"], metrics["episodes"]) == (steps, 5 * 64)
    assert metrics["eval_reward"] == found[-1]["eval_reward"], "of the last policy, which is model/"
    assert metrics["raft/reward_selected"] == found[-1]["raft/reward_selected"]


def test_models_beside_and_what_was_said(raft: Runs, learnt: Path) -> None:
    assert equal(weights(learnt), weights(learnt, "models/iteration_05"))
    assert not equal(weights(learnt), weights(learnt, "models/iteration_02"))
    AutoModelForCausalLM.from_pretrained(learnt / "model")
    AutoTokenizer.from_pretrained(learnt / "model")
    assert (learnt / "plots" / "raft.png").stat().st_size > 10_000
    words = said(learnt)
    assert words.count("alarm separator_drop: the fraction of spaces") == 1
    assert len(re.findall(r"│ +[1-4] +│", words)) >= 3, "responses have their rank beside them"
    checkpoints = sorted(path.name for path in (learnt / "checkpoints").glob("step_*"))
    assert checkpoints == [f"step_{lines(learnt)[i]['optimizer_steps']:08d}" for i in (1, 3, 4)]


def test_an_alarm_stops_and_the_best_adapter_is_the_result(raft: Runs, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    metrics = raft.run(
        run_dir, "raft.num_iterations=6", "raft.alarms.action=stop", "raft.alarms.separator_drop=1e-6",
        "raft.alarms.window=1", "raft.result=last", "lora.enabled=true", "lora.r=4", "optim.lr=0.02",
    )  # fmt: skip
    reached = len(lines(run_dir))
    assert reached < 6
    assert f"stopped by an alarm after iteration {reached}" in said(run_dir)
    assert metrics["best_iteration"] < reached, "what raised the alarm is not handed over, however high its reward"
    assert metrics["raft/reward_policy"] == read_metrics(run_dir)[-1]["raft/reward_policy"], "as in release 0.4.0"
    assert read_manifest(run_dir)["output"]["kind"] == "adapter"
    assert any(tensor.any() for name, tensor in weights(run_dir).items() if "lora_B" in name)
    assert not equal(weights(run_dir), weights(run_dir, "last_policy"))


def test_iterations_without_a_passing_response_resume_like_others(raft: Runs, tmp_path: Path) -> None:
    """Their checkpoints have the same number, that of the optimizer steps."""
    options = [f"reward.sources=[{function(tmp_path / 'wrong.py', '0')}]", "data.validation_split_percentage=0"]
    assert raft.run(tmp_path / "whole", *options)["optimizer_steps"] == 0
    raft.run(tmp_path / "cut", *options, phase="score", iteration=2, how="kill")
    raft.run(tmp_path / "cut", *options)
    assert "resumed from" in said(tmp_path / "cut")
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")


def test_nothing_is_learnt_where_all_is_discarded(raft: Runs, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    metrics = raft.run(run_dir, "reward.rules=[{name: short, min_tokens: 1000}]", "raft.num_iterations=1")
    assert metrics["optimizer_steps"] == 0
    assert equal(weights(run_dir), weights(raft.policy))
    assert "iteration 1 has no response to train on" in said(run_dir)
    assert {row["why_not"] for row in responses(run_dir, 1)} == {"discarded: short"}
    (line,) = lines(run_dir)
    assert (line["raft/discarded"], line["raft/skipped_prompts"]) == (1.0, 4)
    assert not {"raft/reward_selected", "raft/distinct_2_selected", "loss"} & line.keys()


def test_ranked_by_the_policy_itself_less_its_distance(raft: Runs, tmp_path: Path) -> None:
    """No source, four prompts, all to learn from: iteration 2 against the models of iterations 0 and 1, one response
    after the other."""
    run_dir, prompts = tmp_path / "run", write_prompts(tmp_path / "prompts.jsonl", rows=4)
    raft.run(
        run_dir, "reward.sources=[]", f"data.path={prompts}", "data.validation_split_percentage=0",
        "raft.kl_coef=0.1", "raft.keep_models=true", "raft.num_iterations=2", "generation.temperature=0.7",
        "optim.lr=0.01",
    )  # fmt: skip
    assert "ranked by their mean token log-probability under the policy itself" in said(run_dir)
    found, tokenizer = responses(run_dir, 2), AutoTokenizer.from_pretrained(run_dir / "model")
    prompt_of = lambda row: tokenizer(row["prompt"], add_special_tokens=False).input_ids
    pairs = [(np.array(prompt_of(row)), np.array(row["token_ids"])) for row in found]
    own, cooler, reference = (
        naive_logprobs(AutoModelForCausalLM.from_pretrained(model), pairs, temperature).sum(1).numpy()
        for model, temperature in (
            (run_dir / "models" / "iteration_01", 1.0), (run_dir / "models" / "iteration_01", 0.7),
            (raft.policy / "model", 0.7),
        )
    )  # fmt: skip
    mean, kl = own / [len(response) for _, response in pairs], cooler - reference
    assert np.abs(kl).max() > 0.1
    assert [row["reward"] for row in found] == pytest.approx(mean, abs=1e-5)
    assert [row["kl"] for row in found] == pytest.approx(kl, abs=1e-4)
    scores = [row["score"] for row in found]
    assert scores == pytest.approx(mean - 0.1 * kl, abs=1e-4)
    assert [row["kept"] for row in found] == [scores[i] == max(scores[i // 4 * 4 :][:4]) for i in range(16)]
    assert [line["step"] for line in read_metrics(run_dir)] == [1, 2], "nothing to evaluate on"
    assert not (run_dir / "last_policy").exists()
