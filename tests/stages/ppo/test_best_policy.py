"""Which policy a run delivers. The sources follow a script by iteration, so the right answer is known."""

import json
import re
import shutil
from functools import partial
from statistics import fmean, pstdev

import pytest

from rlhf_cli.commands import status
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.ppo.state import PpoState
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.state import History
from tests.support.family_runs import ZERO3
from tests.support.rl_cases import Runs, assert_same_run, equal, rows, said, weights

SCRIPTED = """
import random

def letters(response):
    return str(response).count("e") / max(1, len(str(response)))

def rising(completions, trainer_state, **columns):
    return [trainer_state.global_step + letters(response) for response in completions]

def gold(completions, answer, trainer_state, **columns):
    return [[0, 5, -5, 9][trainer_state.global_step] + letters(response) for response in completions]

def noisy(completions, **columns):
    return [random.random() for response in completions]

def patchy(completions, trainer_state, answer=None, **columns):
    step = trainer_state.global_step
    is_held_out = bool(answer and answer[0])
    return [None if is_held_out and (step == 0 or i < 2) else 10 * step - 100 for i in range(len(completions))]

def low(completions, **columns):
    return [len(response) / 10 - 50 for response in completions]

def collapsing(completions, trainer_state, **columns):
    from rlhf_cli.training.rl.evaluation import held_out, signs

    def count_signs(responses, baseline):
        held_out.count_signs = signs.count_signs
        return signs.count_signs([response._replace(text="") for response in responses], baseline)

    if trainer_state.global_step == 3:
        held_out.count_signs = count_signs
    return [[0, 2, 5, 9][trainer_state.global_step] + letters(response) for response in completions]

def falling(completions, trainer_state, **columns):
    return [-trainer_state.global_step for response in completions]
"""
SMALL = ("ppo.rollout_batch_size=8", "ppo.ppo_epochs=1", "ppo.num_mini_batches=1", "generation.max_new_tokens=6")
SMALL += ("ppo.result=best",)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("best")
    (root / "scripted.py").write_text(SCRIPTED)
    for name, count in (("a", 9), ("b", 3)):
        held_out = [{"prompt": f"the {name} {i}", "answer": "x", "data_source": f"s{i % 2}"} for i in range(count)]
        (root / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in held_out))
    return root


@pytest.fixture(scope="module")
def ppo(root, run_on_ranks):
    return Runs("ppo", root, run_on_ranks)


def source(root, function, more=""):
    return f"{{type: function, path: {root}/scripted.py, function: {function}{more}}}"


def with_gold(root):
    """The training prompts lack the column that the gold needs, so it fails if it is called on them."""
    gold = source(root, "gold", ", name: gold, weight: 0, held_out_only: true")
    data = ["data.validation_split_percentage=0", f"data.eval_path=[{root}/a.jsonl,{root}/b.jsonl]"]
    sources = f"reward.sources=[{source(root, 'rising')}, {gold}]"
    return [
        *data,
        sources,
        "eval.select_by=gold",
        "train.eval_every=1",
        "train.save_every=1",
        "optim.schedule=constant",
    ]


def alarms(run_dir):
    return {alarm["name"]: alarm["step"] for alarm in read_manifest(run_dir)["alarms"]}


def test_the_peak_of_the_gold_is_delivered_until_a_longer_run_beats_it(ppo, root, tmp_path, capsys):
    options = [*SMALL, *with_gold(root), "optim.warmup_ratio=0"]
    short, whole, cut = tmp_path / "short", tmp_path / "whole", tmp_path / "cut"
    ppo.run(short, *options, "ppo.num_iterations=1")
    metrics = ppo.run(whole, *options, "ppo.num_iterations=2")
    assert equal(weights(whole), weights(short))
    assert not equal(weights(whole), weights(whole, "last_policy"))
    _, peak, last = read_metrics(whole)
    assert metrics["best_iteration"] == 1
    for name in ("eval_reward/gold", "eval_reward", "eval_kl", "objective/scores"):
        assert metrics[name] == peak[name] != last[name]
    assert "reward/gold" not in last
    assert alarms(whole).items() >= {"select_by_drop": 2}.items()
    status.main([str(whole)])
    for text in (said(whole), (whole / "model/README.md").read_text(), capsys.readouterr().out):
        assert "the policy from iteration 1 of 2" in text
        assert "because it beats the last policy by" in " ".join(text.split())
    assert f"{whole}/last_policy, gain -5" in said(whole)

    evaluated = rows(whole / "samples/eval_00000002.jsonl")
    assert last["eval_by_file/b.jsonl/reward"] == pytest.approx(fmean(row["score"] for row in evaluated[9:]))
    for kind, names in (("file", ("a.jsonl", "b.jsonl")), ("data_source", ("s0", "s1"))):
        parts = [last[f"eval_by_{kind}/{name}/reward"] * last[f"eval_by_{kind}/{name}/num_prompts"] for name in names]
        assert sum(parts) / 12 == pytest.approx(last["eval_reward"])

    ppo.run(cut, *options, "ppo.num_iterations=2", phase="end", iteration=1, how="kill")
    ppo.run(cut, *options, "ppo.num_iterations=2")
    assert_same_run(whole, cut, "model", "last_policy", "critic")

    shutil.copytree(whole / "model", whole / "last_sound_policy")  # as release 0.11.0 may have left it
    assert "best_iteration" not in ppo.run(whole, *options, "ppo.num_iterations=3")
    assert read_manifest(whole)["selection"]["iteration"] == 3
    assert not list(whole.glob("*_policy"))


@pytest.mark.parametrize("num_ranks", [1, pytest.param(2, marks=pytest.mark.distributed)])
@pytest.mark.exhaustive_cases("2")
def test_the_last_eligible_policy_is_delivered_when_a_run_collapses_also_after_a_kill(
    ppo, root, tmp_path, num_ranks, notice_handler
):
    """The script makes the responses after iteration 3 count as blank."""
    options = [*SMALL, "data.validation_split_percentage=0", f"data.eval_path={root}/a.jsonl", "train.eval_every=1"]
    collapsing = source(root, "collapsing", ", responses_per_call: 1")  # so that every rank runs its patch
    options += [f"reward.sources=[{collapsing}, {{path: {ppo.reward}, weight: 1e-9}}]"]
    options += ["optim.schedule=constant", "optim.warmup_ratio=0", "train.save_every=1", "ppo.critic=policy"]
    options += ["ppo.kl_coef=0.05", "reward.normalize=false"]
    if num_ranks > 1:
        options += ["lora=r16", "lora.target_modules=[v_proj]", *ZERO3]
    run = partial(ppo.run, ranks=num_ranks)
    whole = tmp_path / "whole"
    cut = tmp_path / "cut"
    run(tmp_path / "short", *options, "ppo.num_iterations=2", "ppo.result=last")
    assert run(whole, *options, "ppo.num_iterations=3")["best_iteration"] == 2
    assert equal(weights(whole), weights(tmp_path / "short"))
    assert re.search(r"ineligible: a further \d+% of the responses are blank", (whole / "model/README.md").read_text())
    run(cut, *options, "ppo.num_iterations=3", phase="end", iteration=2, how="kill")
    run(cut, *options, "ppo.num_iterations=3")
    assert_same_run(whole, cut, "model", "last_policy")


def test_an_extended_run_remembers_a_final_evaluation_that_it_does_not_repeat(ppo, root, tmp_path):
    options = [*SMALL, *with_gold(root), "optim.warmup_ratio=0", "train.eval_every=2"]
    ppo.run(tmp_path / "run", *options, "ppo.num_iterations=1")
    delivered = weights(tmp_path / "run")
    assert ppo.run(tmp_path / "run", *options, "ppo.num_iterations=2")["best_iteration"] == 1
    assert equal(weights(tmp_path / "run"), delivered)


def test_unscored_responses_are_not_compared(ppo, root, tmp_path):
    """The first evaluation has no scores, and an eval_reward of 0 would be above the real -90."""
    options = [*SMALL, "data.validation_split_percentage=0", f"data.eval_path={root}/a.jsonl", "train.save_every=1"]
    options += [f"reward.sources=[{source(root, 'patchy')}]", "ppo.num_iterations=1", "ppo.missing_eos=subtract:1"]
    options += ["reward.normalize=true", "reward.moments=running"]
    run_dir = tmp_path / "run"
    metrics = ppo.run(run_dir, *options)
    assert "best_iteration" not in metrics
    assert (metrics.get("eval_reward_before"), metrics["eval_reward"]) == (None, -90)
    assert not any("worse" in name for name in alarms(run_dir))
    history = saved_state(run_dir / "checkpoints/step_00000001")["history"]
    first, last = (found["values"] for found in history["evaluations"])
    assert first["reward"] == first["score"] == [None] * 9
    assert last["reward"] == [None] * 2 + [-90] * 7
    assert last["score"][:2] == [None] * 2
    assert set(last["score"][2:]) <= {-90, -91}, "the real rewards, less the penalty"
    evaluated = rows(run_dir / "samples/eval_00000001.jsonl")
    assert {(row["score"], row["reference"]) for row in evaluated} == {(None, "x"), (-90, "x")}
    assert fmean(row["tokens"] for row in evaluated) == pytest.approx(metrics["eval_length"])


@pytest.mark.exhaustive
def test_a_policy_that_learns_a_rule_is_kept_although_its_raw_rewards_are_below_the_rules_score(ppo, root, tmp_path):
    options = [*SMALL, f"reward.sources=[{source(root, 'low')}]", "reward.normalize=true", "ppo.advantage=rloo"]
    options += ["reward.rules=[{name: banned, pattern: '[a-n]', score: -5}]", "ppo.rollout_batch_size=32"]
    options += ["data.validation_split_percentage=0", f"data.eval_path=[{root}/a.jsonl,{root}/b.jsonl]"]
    run_dir = tmp_path / "run"
    metrics = ppo.run(run_dir, *options, "optim.lr=0.02", "ppo.kl_coef=0", "ppo.num_iterations=10")
    first, *_, last = read_metrics(run_dir)
    assert last["eval_rules/banned"] < first["eval_rules/banned"] - 0.3
    assert metrics["eval_rules/banned"] == last["eval_rules/banned"]
    assert not any("worse" in name or name == "rewarded_penalty" for name in alarms(run_dir))
    evaluated = rows(run_dir / "samples/eval_00000000.jsonl")
    raw = [row["reward/function"] for row in evaluated]
    penalty = fmean(raw) - 5 * pstdev(raw)
    expected = [penalty if re.search("[a-n]", row["response"]) else row["reward/function"] for row in evaluated]
    assert first["eval_reward"] == pytest.approx(fmean(expected))
    assert last["eval_reward"] > first["eval_reward"]


@pytest.mark.exhaustive
def test_a_resumed_run_keeps_the_scale_and_the_alarm_of_a_rule(ppo, root, tmp_path):
    options = [*SMALL, f"reward.sources=[{source(root, 'rising')}]", "reward.normalize=true", "train.eval_every=1"]
    options += ["reward.rules=[{pattern: '[a-d]', score: 5}]", "ppo.num_iterations=2", "ppo.rollout_batch_size=16"]
    options += ["data.validation_split_percentage=0", f"data.eval_path={root}/a.jsonl", "lora=r16", *ZERO3]
    options += ["lora.target_modules=[v_proj]", "train.micro_batch_size=8"]  # each weight and pass costs collectives
    ppo.run(tmp_path / "whole", *options, ranks=2)
    ppo.run(tmp_path / "cut", *options, ranks=2, phase="generate", iteration=1)
    ppo.run(tmp_path / "cut", *options, ranks=2)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    assert alarms(tmp_path / "cut")["rewarded_penalty"] == 1
    assert said(tmp_path / "cut").count("alarm rewarded_penalty:") == 1


@pytest.mark.exhaustive
def test_a_rule_has_no_held_out_score_before_the_rewards_have_a_scale(ppo, root, tmp_path):
    options = [*SMALL, "data.validation_split_percentage=0", f"data.eval_path={root}/a.jsonl", "ppo.num_iterations=1"]
    options += [f"reward.sources=[{source(root, 'patchy')}]", "reward.normalize=true"]
    assert "best_iteration" not in ppo.run(tmp_path / "run", *options, "reward.rules=[{pattern: '.', score: -5}]")
    assert not any("worse" in name for name in alarms(tmp_path / "run"))


@pytest.mark.exhaustive
def test_the_held_out_score_keeps_rising_beyond_the_clipping_range(ppo, root, tmp_path):
    options = [*SMALL, f"reward.sources=[{source(root, 'rising')}]", "reward.normalize=true", "reward.clip=0.5"]
    ppo.run(tmp_path / "run", *options, "ppo.missing_eos=subtract:0.1", "ppo.num_iterations=2", "train.eval_every=1")
    scores = [line["eval_score"] for line in read_metrics(tmp_path / "run")]
    assert scores[2] > scores[1] + 0.5


def test_the_held_out_kl_is_measured_at_the_temperature_of_the_evaluation(ppo, root, tmp_path):
    """Near temperature 0, the reference gives almost no probability to a token that is not its own first choice."""
    options = [*SMALL, "ppo.num_iterations=1", "ppo.result=last", "optim.lr=0.05", "eval.temperature=0.001"]
    metrics = ppo.run(tmp_path / "run", *options)
    evaluated = rows(tmp_path / "run/samples/eval_00000001.jsonl")
    assert metrics["eval_kl"] / fmean(row["tokens"] for row in evaluated) > 20


@pytest.mark.exhaustive
def test_the_kl_limit_applies_at_the_temperature_of_training(ppo, tmp_path):
    options = [*SMALL, "ppo.num_iterations=2", "optim.lr=0.01", f"reward.sources=[{{path: {ppo.reward}}}]"]
    warm = ppo.run(tmp_path / "warm", *options)
    ppo.run(tmp_path / "cold", *options, "eval.temperature=0.001")
    last = read_metrics(tmp_path / "cold")[-1]
    assert last["eval_kl"] > 30 > last["eval_training_kl"]
    assert last["eval_training_kl"] == pytest.approx(read_metrics(tmp_path / "warm")[-1]["eval_kl"])
    assert "eval_training_kl" not in warm
    assert "kl_budget" not in alarms(tmp_path / "cold")


def test_edited_code_starts_new_statistics():
    history = History(eval_moments={"count": 3}, watched=[{"reward": 1.0, "KL": 2.0}])
    state = PpoState("", moments={"count": 9}, history=history)
    state.forget_scores()
    assert (state.moments, state.history.eval_moments, state.history.watched) == (None, None, [{"KL": 2.0}])


@pytest.mark.exhaustive
def test_raft_stops_when_the_gold_falls(root, run_on_ranks, tmp_path):
    raft = Runs("raft", tmp_path, run_on_ranks)
    metrics = raft.run(tmp_path / "run", *with_gold(root), "raft.alarms.action=stop", "raft.epochs=1")
    assert (metrics["best_iteration"], metrics["iterations"]) == (1, 2)
    assert alarms(tmp_path / "run")["select_by_drop"] == 2


def test_a_run_that_ends_below_its_start_fails_with_its_trained_policy(ppo, root, tmp_path):
    options = [*SMALL, f"reward.sources=[{source(root, 'falling')}]", "ppo.num_iterations=1", "ppo.ema=0.9"]
    options += ["ppo.missing_eos=subtract:1"]
    metrics = ppo.run(tmp_path / "best", *options)
    assert metrics["eval_score"] == pytest.approx(metrics["eval_ended"] - 2), "a reward of -1, less the penalty"
    ppo.run(tmp_path / "last", *options, "ppo.result=last")
    assert equal(weights(tmp_path / "best", "best_policy"), weights(ppo.policy))
    assert equal(weights(tmp_path / "best"), weights(tmp_path / "last"))
    assert equal(weights(tmp_path / "best", "last_policy"), weights(tmp_path / "last", "last_policy"))
    for name in ("best", "last"):
        assert "worse than the initial" in read_manifest(tmp_path / name)["failure"]


@pytest.mark.exhaustive
def test_automatic_evaluations_do_not_change_training(ppo, root, tmp_path):
    """The reward samples from the global generator, and its running statistics and the lag have state."""
    options = [*SMALL, f"reward.sources=[{source(root, 'noisy')}]", "reward.normalize=true", "reward.moments=running"]
    options += ["ppo.num_iterations=13", "ppo.lag=1", "ppo.advantage=grpo", "eval.num_prompts=4"]
    options.append("eval.temperature=0.9")  # so that the batches in flight wait during an evaluation
    ppo.run(tmp_path / "auto", *options)
    ppo.run(tmp_path / "none", *options, "train.eval_every=0", "ppo.result=last")
    assert {line["step"] for line in read_metrics(tmp_path / "auto") if "eval_kl" in line} >= {0, 5, 10, 13}
    last = "last_policy" if (tmp_path / "auto/last_policy").exists() else "model"
    assert equal(weights(tmp_path / "auto", last), weights(tmp_path / "none"))
