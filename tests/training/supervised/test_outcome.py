"""What a training run says about its result: the model's movement, samples before and after, the next command."""

import io
import json
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.rows import Message
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.metrics import PeakFlops
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.readable import last_user_message
from rlhf_cli.training.run.movement import (
    find_divergence,
    policy_movement,
    preference_movement,
    score_movement,
    text_movement,
)
from rlhf_cli.training.supervised import loop as trainer
from rlhf_cli.training.supervised import samples
from tests.support.rl_cases import Runs, equal, function, rows, said, weights
from tests.support.stage_cases import rm_words, run_stage, train_policy, words, words_from, write_rows
from tests.support.tiny_models import tiny_tokenizer

SAMPLES = ["generation.num_prompts=3", "generation.max_new_tokens=12"]


def run_and_read(ranks, stage, run_dir, overrides, has_room=True, eval_losses=None):
    """Return the terminal's text. eval_losses: replace those of the evaluations after step 0."""
    terminal = io.StringIO()
    compare = trainer.Loop._compare_with_best

    def compare_given(loop, metrics):
        compare(loop, metrics | {"eval_loss": eval_losses[loop.state.step - 1]} if eval_losses else metrics)

    with (
        mock.patch.object(samples, "has_room_to_gather", return_value=has_room),
        mock.patch.object(trainer.Loop, "_compare_with_best", compare_given),
    ):
        run_stage(stage, ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


@pytest.fixture
def run(run_on_ranks, policy, pairs, tmp_path):
    """run(stage, name, *overrides) -> the directory and the terminal's text, of a run without held-out rows."""

    def start(stage, name, *overrides, ranks=1, **more):
        usual = words_from(policy, rm_words(pairs, data__validation_split_percentage=0, train__max_steps=4))
        case = {"stage": stage, "run_dir": str(tmp_path / name), "overrides": [*usual, *overrides]}
        return tmp_path / name, run_on_ranks(
            ranks, "tests.training.supervised.test_outcome:run_and_read", **case, **more
        )[0]

    return start


def alarms(run_dir):
    return {alarm["name"]: alarm["message"] for alarm in read_manifest(run_dir)["alarms"]}


def movement(run_dir):
    return read_manifest(run_dir)["movement"]["value"]


def response_logprobs(run_dir, prompt_ids, response_ids):
    model = AutoModelForCausalLM.from_pretrained(run_dir / "model").eval()
    found = []
    for prompt, response in zip(prompt_ids, response_ids, strict=True):
        with torch.no_grad():
            logits = model(input_ids=torch.tensor([prompt + response])).logits[0, len(prompt) - 1 : -1]
        found.append(logits.log_softmax(-1)[range(len(response)), response].numpy())
    return found


def logprobs_by_transformers(run_dir, lines, side):
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
    prompts = [tokenizer(f"###Human: {line['prompt']}###Assistant:").input_ids for line in lines]
    ends = [tokenizer(f" {line[side]}", add_special_tokens=False).input_ids for line in lines]
    return response_logprobs(run_dir, prompts, [[*ids, tokenizer.eos_token_id] for ids in ends])


# --- movement


def test_the_measures_by_hand():
    is_chosen = np.array([True, False, True, False])
    assert preference_movement(np.array([0.1, -0.5, 0.3, -0.7]), is_chosen, ~is_chosen).value == pytest.approx(0.6)
    assert not preference_movement(np.array([9.0, -9.0, -9.0, 9.0]), is_chosen, ~is_chosen).is_small
    assert score_movement([np.array([5.0, 5.0]), np.array([1.0, 0.9])]).value == pytest.approx(0.05)
    # Two tokens in the proportions of p = (1/2, 1/2), and q = (1/4, 3/4): KL = ln(4/3) / 2.
    assert policy_movement(np.log([0.5, 0.5]), np.log([0.25, 0.75]), 2).value == pytest.approx(np.log(4 / 3) / 2)


@pytest.mark.parametrize(
    ("loss_before", "loss_after", "num_rows", "epochs", "is_small"),
    [
        (3.8, 3.15, 20, 8, True),
        (3.8, 0.5, 20, 8, False),
        (2.0, 1.9, 100_000, 1, False),
        (2.0, 1.9, 100_000, 0.001, True),
    ],
)
def test_more_is_expected_of_a_run_that_repeats_a_few_rows(loss_before, loss_after, num_rows, epochs, is_small):
    assert text_movement(np.array([-loss_before]), np.array([-loss_after]), num_rows, epochs).is_small == is_small


@pytest.mark.parametrize(
    ("stage", "more"),
    [("sft", []), ("rm", []), ("dpo", []), ("dpo", ["dpo.loss=ipo"])],
    ids=["sft", "rm", "dpo", "ipo"],
)
@pytest.mark.exhaustive_cases("ipo", "rm")
def test_a_useless_run_warns_and_a_useful_one_does_not(stage, more, run):
    more = [*more, "rm.head=random" if stage == "rm" else "generation.num_prompts=0"]
    weak, shown = run(stage, "weak", *more, "train.max_steps=1", "optim.lr=1e-9", "lora=r16")
    assert list(alarms(weak)) == ["hardly_moved"]
    assert all(f"warning: {message}" in shown for message in alarms(weak).values())
    assert "optim.lr=" in alarms(weak)["hardly_moved"]
    assert f"rlhf merge-lora merge.adapter={weak}" in shown
    useful, shown = run(stage, "useful", *more, "train.max_steps=20", "optim.lr=0.01")
    assert alarms(useful) == {}
    assert "warning: th" not in shown
    assert ("rlhf score" if stage == "rm" else f"rlhf chat {useful}") in shown


@pytest.mark.parametrize(("stage", "more"), [("sft", "generation.num_prompts=0"), ("rm", "rm.head=random")])
@pytest.mark.exhaustive_cases("rm-*")
def test_a_diverged_run_fails_and_is_given_a_lower_rate(stage, more, run, run_on_ranks, pairs, tmp_path):
    deep = train_policy(run_on_ranks, pairs, tmp_path / "deep", num_layers=4)  # whose loss explodes at this rate
    held_out = ["data.validation_split_percentage=10", "train.eval_every=2", "train.early_stopping.patience=9"]
    run_dir, _ = run(stage, "run", more, *held_out, f"model.path={deep}", "train.max_steps=6", "optim.lr=30")
    assert alarms(run_dir).keys() - {"inherited_leakage"} == {"failed_result"}
    assert float(read_manifest(run_dir)["failure"].rpartition("optim.lr=")[2]) < 0.01, (
        "a third of the rate is still too high"
    )


@pytest.mark.parametrize(
    ("losses", "has_diverged"),
    [
        ([0.69, 9.0, 3.0, 0.69], True),  # collapsed to constant scores
        ([0.69, 2.0, 0.6, 0.4], False),  # recovered
        ([0.69, 179.0, 0.53], True),  # one lucky batch is no recovery
        ([0.69, 1.6, 0.5, 0.7], False),  # one batch with confident errors
        ([0.69] + [2.5, 2.6] * 16, True),  # stuck far above its start
        ([0.69, 0.75, 0.66, 0.71], False),  # idle
        ([0.1, 0.5, 0.2, 0.3], False),  # a trained model, whose first batch was easy
    ],
)
def test_divergence_is_told_from_noise(losses, has_diverged):
    assert bool(find_divergence(score_movement([np.zeros(2)]), losses)) == has_diverged


def test_movement_is_what_transformers_finds(run, policy, pairs):
    probe = rows(pairs)[::10]  # 16 of 160
    sft, _ = run("sft", "sft", "generation.num_prompts=0", "data.packing=true", "data.max_length=64")
    before, after = (np.concatenate(logprobs_by_transformers(place, probe, "chosen")) for place in (policy, sft))
    assert movement(sft) == pytest.approx(np.abs(after - before).sum() / -before.sum(), rel=1e-3)
    dpo, _ = run("dpo", "dpo", "generation.num_prompts=0", "dpo.loss=ipo")
    totals = {
        (place, side): np.concatenate(logprobs_by_transformers(place, probe, side)).sum() / len(probe)
        for place in (policy, dpo)
        for side in ("chosen", "rejected")
    }
    expected = max(abs(totals[dpo, side] - totals[policy, side]) for side in ("chosen", "rejected"))
    assert movement(dpo) == pytest.approx(expected, rel=1e-3)


@pytest.mark.distributed
@pytest.mark.parametrize("stage", ["sft", "dpo"])
@pytest.mark.exhaustive
def test_a_resumed_and_sharded_run_reports_the_same(stage, run):
    options = [*SAMPLES, "optim.schedule=constant", "optim.warmup_ratio=0", "lora=r16"]
    whole, expected = run(stage, "whole", *options)
    for steps in (2, 4):
        sharded = ["deepspeed=zero3", "train.save_every=2", f"train.max_steps={steps}"]
        cut, shown = run(stage, "cut", *options, *sharded, ranks=2)
    assert "resumed from" in shown
    assert movement(cut) == pytest.approx(movement(whole), rel=1e-3)
    assert alarms(cut).keys() == alarms(whole).keys()
    assert sample_lines(shown) == sample_lines(expected)
    assert len(sample_lines(shown)) == 9


def sample_lines(shown):
    details = shown.rpartition("\n\n")[0]  # the closing lines repeat the first sample
    return [line for line in details.splitlines() if line.startswith(("  prompt:", "  before:", "  after:"))]


@pytest.mark.exhaustive
def test_early_stopping_reports_the_weights_that_it_keeps(run):
    options = [*SAMPLES, "data.validation_split_percentage=25", "optim.lr=0.01", "optim.schedule=constant"]
    options += ["optim.warmup_ratio=0", "train.eval_every=1"]
    one_step, expected = run("sft", "one", *options, "train.max_steps=1")
    stopping = ["train.max_steps=30", "train.early_stopping.patience=9"]
    stopped, shown = run("sft", "stopped", *options, *stopping, eval_losses=list(range(10)))
    assert read_manifest(stopped)["metrics"]["steps"] == 10
    assert movement(stopped) == movement(one_step)
    assert sample_lines(shown) == sample_lines(expected)
    assert "train.early_stopping.patience=0" in alarms(stopped)["hardly_moved"]


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.exhaustive_cases("raft")
def test_a_policy_that_rl_hardly_moved(stage, run_on_ranks, tmp_path):
    runs = Runs(stage, tmp_path, run_on_ranks)
    options = ["data.validation_split_percentage=0", f"{stage}.num_iterations=1", f"{stage}.kl_coef=0"]
    runs.run(tmp_path / "weak", *options, "optim.lr=1e-9", "lora=r16")
    assert list(alarms(tmp_path / "weak")) == ["hardly_moved"]
    assert f"{stage}.num_iterations=10" in alarms(tmp_path / "weak")["hardly_moved"]  # of 4 steps each
    assert f"rlhf browse {tmp_path / 'weak'}" in said(tmp_path / "weak")
    strong = tmp_path / "strong"
    runs.run(strong, *options, "optim.lr=0.01", "train.save_every=1")
    assert alarms(strong) == {}
    probe = json.loads(next(strong.glob("checkpoints/*/loop_state.json")).read_text())["loop"]["history"]["probe"]
    tokens = [[row[name] for row in probe] for name in ("prompt_ids", "response_ids")]
    before, after = (np.concatenate(response_logprobs(place, *tokens)) for place in (runs.policy, strong))
    ratios = np.exp(after - before)
    assert movement(strong) == pytest.approx((ratios - 1 - np.log(ratios)).sum() / len(probe), rel=1e-3)


def test_raft_fails_if_its_best_policy_is_the_initial_one(run_on_ranks, tmp_path):
    runs = Runs("raft", tmp_path, run_on_ranks)
    code = (
        "def score(completions, trainer_state, **_):\n    return [5 - trainer_state.global_step] * len(completions)\n"
    )
    (tmp_path / "falling.py").write_text(code)
    falling = f"{{type: function, path: {tmp_path}/falling.py, function: score}}"
    runs.run(tmp_path / "run", f"reward.sources=[{falling}]", "raft.num_iterations=1", "optim.lr=0.01")
    assert movement(tmp_path / "run") > 0
    assert "worse than the initial policy" in read_manifest(tmp_path / "run")["failure"]


def test_grpo_says_its_name_and_stores_its_alarms_across_a_resume(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    options = [f"reward.sources=[{function(tmp_path / 'constant.py', '0.5')}]", "ppo.advantage=grpo", "ppo.kl_coef=0"]
    options += ["data.validation_split_percentage=0", "logging.progress=lines"]
    runs.run(run_dir, *options, phase="generate", iteration=3)
    runs.run(run_dir, *options)
    shown = said(run_dir)
    assert "grpo generating" in shown
    assert "rlhf grpo" in shown
    assert "ppo generating" not in shown
    assert read_manifest(run_dir)["stage"] == "ppo"
    assert f"alarm equal_rewards: {alarms(run_dir)['equal_rewards']}" in shown
    assert "optim.lr" not in alarms(run_dir)["hardly_moved"]


# --- samples


def test_samples_are_comparable_and_leave_the_training_alone(run, pairs):
    options = ["data.validation_split_percentage=25", "train.eval_every=2", "logging.progress=lines"]
    sampled, shown = run("dpo", "sampled", *options, *SAMPLES)
    skipped, note = run("dpo", "skipped", *options, *SAMPLES, has_room=False)
    assert equal(weights(sampled), weights(skipped))
    assert note.count("skipping sample generation") == 1
    assert not sample_lines(note)
    assert sample_lines(shown)[0].replace(" ", "") == f"prompt:{rows(pairs)[120]['prompt']}".replace(" ", "")
    for phase in ("loading the model", "evaluating", "generating samples", "saving the model"):
        assert shown.count(f"{phase} ...") == 1
    assert "margin" in next(line for line in shown.splitlines() if line.startswith("dpo step"))
    _, shown = run("sft", "unchanged", *SAMPLES, "optim.lr=1e-9")
    assert sample_lines(shown)[2::3] == ["  after:  (the same)"] * 3


@pytest.mark.parametrize(("limit", "warns"), [(8, True), (1, False)])
@pytest.mark.exhaustive_cases("1-*")
def test_dpo_that_punishes_the_end_of_a_response(limit, warns, run_on_ranks, tmp_path):
    """With a limit of one token, no response ends before training either."""
    lines = [{"prompt": f"{noun}?", "chosen": "yes " * 20, "rejected": "yes"} for noun in ("king", "rose", "storm")]
    short = write_rows(tmp_path / "short.jsonl", [line | {"chosen": "yes", "rejected": "no"} for line in lines])
    sft = words(short, model__tokenizer__train="word", train__max_steps=20)
    run_on_ranks(1, "tests.support.stage_cases:run_sft", run_dir=str(tmp_path / "sft"), overrides=sft)
    options = {"generation__num_prompts": 3, "generation__max_new_tokens": limit, "generation__temperature": 0}
    dpo = words_from(tmp_path / "sft", words(write_rows(tmp_path / "long.jsonl", lines), **options))
    run_on_ranks(1, "tests.support.stage_cases:run_dpo", run_dir=str(tmp_path / "dpo"), overrides=dpo)
    assert [row["ending"] for row in rows(tmp_path / "dpo/samples/step_00000012.jsonl")] == ["length"] * 3
    assert ("stopped_ending" in alarms(tmp_path / "dpo")) == warns


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_prompt_is_shown_without_its_template(name):
    tokenizer = tiny_tokenizer()
    renderer = renderer_for(TEMPLATES[name], tokenizer.special_tokens_map)
    question = Message("user", "which user\nis first?")
    earlier = [[], [Message("system", "be brief")], [Message("user", "hello"), Message("assistant", "hi")]]
    for messages in earlier[: 1 if name == "none" else None]:
        prompt = renderer.prompt([*messages, question])
        shown = last_user_message(prompt, TEMPLATES[name], tokenizer)
        assert shown == question.content


# --- progress


def test_a_phase_is_named_once_and_not_without_progress():
    for mode, expected in (("lines", "evaluating ...\n"), ("none", "")):
        terminal = io.StringIO()
        display = Display(terminal, mode, "sft")
        display.announce("evaluating")
        display.announce("evaluating")
        assert terminal.getvalue() == expected


def test_the_time_left_is_estimated_from_the_steps_alone():
    terminal = io.StringIO()
    display = Display(terminal, "lines", "sft")
    with mock.patch("rlhf_cli.reporting.display.time") as clock:
        clock.monotonic.side_effect = [0.0, 600.0, 610.0, 610.0]
        display.start(0, 7)
        display.restart_clock()
        display.step(1, {})
    assert "left 0:01:00" in terminal.getvalue()


def test_a_peak_that_training_beats_is_measured_again():
    peak = PeakFlops(iter([10.0, 100.0, 50.0]).__next__)
    assert [peak.utilization(rate) for rate in (5.0, 28.0, 200.0)] == [0.5, 0.28, 1.0]
