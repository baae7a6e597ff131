"""`rlhf dpo`: its losses by hand, and whole runs against plain transformers."""

from __future__ import annotations

import io
import json
import math
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.ops.losses import best_and_worst
from rlhf_cli.options.schema import DpoConfig, DpoMethodConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.dpo import PreferenceLoss, PreferenceObjective
from rlhf_cli.stages.rm.losses import kwise_reward_loss
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run import resumable_pass
from rlhf_cli.training.supervised.responses import ResponseReader
from tests.support.families import write_family
from tests.support.preference_losses import preference_loss
from tests.support.stage_cases import rankings, rm_words, run_stage, words_from, write_rows
from tests.support.tiny_models import comparison_rows

RUN = "tests.support.stage_cases:run_dpo"
OPTIONS = {"optim__lr": 0.003, "optim__schedule": "constant", "optim__warmup_ratio": 0, "train__max_steps": 3}
OPTIONS |= {"dpo__sft_coef": 0}


# --- the loss


def test_the_loss_by_hand() -> None:
    rewards, ranks = torch.tensor([0.5, -0.3, 0.1]), torch.tensor([0.0, 2.0, 1.0])
    log_sigmoid = lambda x: -math.log1p(math.exp(-x))
    one, differences = torch.zeros(3), (0.8, 0.4, 0.4)  # 0 over 1, 0 over 2, 2 over 1
    expected = {
        ("sigmoid", 0.0): [-log_sigmoid(d) for d in differences],
        ("sigmoid", 0.1): [-0.9 * log_sigmoid(d) - 0.1 * log_sigmoid(-d) for d in differences],
        ("ipo", 0.0): [(d / 0.2 - 2.5) ** 2 for d in differences],
    }
    for (kind, smoothing), losses in expected.items():
        loss, stats = preference_loss(rewards, ranks, one, 0.2, kind, smoothing)  # type: ignore[arg-type]
        assert loss.item() == pytest.approx(sum(losses) / 3, rel=1e-5)
        assert stats.accuracy == 1
    assert preference_loss(rewards, ranks, one, 0.2)[0] == kwise_reward_loss(rewards, ranks, one)[0]
    best, worst = best_and_worst(torch.tensor([0.0, 0.0, 1.0, 3.0, 2.0]), torch.tensor([7, 7, 7, 1, 1]))
    assert (best.tolist(), worst.tolist()) == ([0.5, 0.5, 0, 0, 1], [0, 0, 1, 1, 0])


def test_the_losses_of_given_log_probabilities() -> None:
    """Of two pairs, read in another order than they are kept in. Those of ipo and the best answers' own loss are means
    over an answer's tokens."""
    logprobs, theirs = torch.tensor([-3.0, -2.0, -1.0, -6.0]), torch.tensor([-2.0, -3.0, -3.0, -4.0])
    answers, beta = ([4], [5, 6, 7], [4, 5], [6]), 0.5
    rows = comparison_rows([[[1, 2, *answer] for answer in pair] for pair in (answers[:2], answers[2:])])
    rows = replace(rows, trained=np.concatenate([np.arange(n) > 1 for n in rows.lengths]))
    config = DpoConfig(dpo=DpoMethodConfig(beta=beta, share_prompts="never"))
    bundle: Any = SimpleNamespace(tokenizer=SimpleNamespace(pad_token_id=0), used_processor=None)
    run: Any = SimpleNamespace(ranks=Ranks(0, 0, 1, torch.device("cpu")), say=lambda text: None)
    data = PreparedComparisons(rows, None, [], "", "pairs", (), True)

    def loss() -> float:
        pair_loss = PreferenceLoss.load(config.dpo, print)
        objective: Any = PreferenceObjective(config, pair_loss, data, {"train": theirs}, bundle, run, None)
        objective.reader = SimpleNamespace(collate=objective.reader.collate, logprobs=lambda *_: logprobs)
        return objective.loss(None, [1, 0])["loss"].item()

    # log π − log π_ref of the pairs: 0 and 2, 1 and -3
    assert loss() == pytest.approx(math.log1p(math.exp(beta * 2)) + math.log1p(math.exp(-beta * 4)))
    config.dpo.loss = "ipo"
    plain = ((0 - 2) - 1 / (2 * beta)) ** 2 + ((1 + 1) - 1 / (2 * beta)) ** 2
    assert loss() == pytest.approx(plain)
    config.dpo.sft_coef = 2.0
    assert loss() == pytest.approx(plain + 2 * (3 / 2 + 1 / 1))


# --- whole runs


def given(start: Path, data: Path, **more: Any) -> list[str]:
    """The words of a run of three steps from the policy `start`."""
    return words_from(start, rm_words(data, **OPTIONS | more))


def answer_logprob(model: Any, tokenizer: Any, prompt: str, answer: str) -> float:
    """By transformers alone: Σ log p of an answer's tokens, its end included."""
    chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
    encode = lambda text: tokenizer(text).input_ids
    start = len(encode(tokenizer.apply_chat_template(chat[:1], tokenize=False, add_generation_prompt=True)))
    ids = torch.tensor([*encode(tokenizer.apply_chat_template(chat, tokenize=False)), tokenizer.eos_token_id])
    logits = model(input_ids=ids[None]).logits[0, start - 1 : -1]
    return torch.log_softmax(logits, -1).gather(-1, ids[start:, None]).sum().item()


def test_a_planted_preference_is_learnt_and_told_rightly(train: Any, policy: Path, pairs: Path) -> None:
    options = {"train__max_steps": 12, "train__eval_every": 6, "dpo__num_worst": 3, "dpo__sft_coef": 0.1}
    run_dir = train("run", given(policy, pairs, optim__lr=0.01, **options))
    manifest, lines = read_manifest(run_dir), list(read_metrics(run_dir))
    assert manifest["metrics"]["eval_rewards/accuracies"] >= 0.9
    assert manifest["output"] == {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"}
    assert {"loss", "rewards/chosen", "rewards/rejected", "logps/chosen"} <= lines[0].keys()
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
    after, before = (AutoModelForCausalLM.from_pretrained(place / "model").eval() for place in (run_dir, policy))
    difference = lambda *text: answer_logprob(after, tokenizer, *text) - answer_logprob(before, tokenizer, *text)
    held_out = [json.loads(line) for line in pairs.read_text().splitlines()][-40:]
    with torch.no_grad():
        rewards = np.array(
            [[0.1 * difference(r["prompt"], r[side]) for side in ("chosen", "rejected")] for r in held_out]
        )
    loss = np.log1p(np.exp(rewards[:, 1] - rewards[:, 0])).mean()
    assert manifest["metrics"]["eval_loss"] == pytest.approx(loss, abs=1e-5)
    assert manifest["metrics"]["eval_rewards/chosen"] == pytest.approx(rewards[:, 0].mean(), abs=1e-4)
    assert len((run_dir / "samples/worst_00000012.jsonl").read_text().splitlines()) == 3
    # The reference is what a run starts from, also where another one's log-probabilities of the same answers are known,
    # and with an adapter.
    again = train("again", given(run_dir, pairs, train__max_steps=1, lora="r16"))
    adapter = {"kind": "adapter", "task": "causal_lm", "path": "model", "format": "peft"}
    assert read_manifest(again)["output"] == adapter
    first = [next(iter(read_metrics(run)))["rewards/margins"] for run in (run_dir, again)]
    assert first == pytest.approx([0, 0], abs=1e-5)


def test_the_error_of_the_accuracy_counts_prompts(train, policy, pairs, tmp_path):
    by_prompt = {row["prompt"]: row for row in map(json.loads, pairs.read_text().splitlines())}
    rows = [row | {"prompt": f"the {row['prompt']}"} for row in list(by_prompt.values())[:12]]
    rows[:4] = [row | {"chosen": row["rejected"], "rejected": row["chosen"]} for row in rows[:4]]
    held_out = write_rows(tmp_path / "held_out.jsonl", rows * 4)
    run_dir = train("run", given(policy, pairs, data__eval_path=held_out, data__validation_split_percentage=0))
    metrics = read_manifest(run_dir)["metrics"]
    accuracy = metrics["eval_rewards/accuracies"]
    assert 0 < accuracy < 1
    assert metrics["eval_rewards/accuracies_stderr"] == pytest.approx(math.sqrt(accuracy * (1 - accuracy) / 12))


def run_and_read(ranks: Ranks, run_dir: str, overrides: list[str]) -> str:
    """What the user reads."""
    terminal = io.StringIO()
    run_stage("dpo", ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


@pytest.mark.exhaustive
def test_steps_that_are_too_small_are_told(run_on_ranks: Any, policy: Path, pairs: Path, tmp_path: Path) -> None:
    for rate, is_told in ((1e-7, True), (0.01, False)):
        case = {"run_dir": str(tmp_path / str(rate)), "overrides": given(policy, pairs, optim__lr=rate)}
        (shown,) = run_on_ranks(1, "tests.stages.test_dpo:run_and_read", **case)
        assert ("the policy has hardly moved" in shown) == is_told


@pytest.mark.distributed
def test_layouts_agree_even_if_the_run_is_continued(train: Any, policy: Path, tmp_path: Path) -> None:
    """Prompts shared or not, one rank or two with sharded weights, in one go or in two; the second run finds the
    reference where the first one kept it."""
    data = write_rows(tmp_path / "ranked.jsonl", rankings()[:30])
    options = {"dpo__sft_coef": 0.5, "dpo__loss": "ipo"}
    one = train("one", given(policy, data, **options))
    options |= {"deepspeed": "zero3", "dpo__share_prompts": "never", "train__micro_batch_size": 2}
    for steps in (1, 3):
        two = train("two", given(policy, data, **options, train__save_every=1, train__max_steps=steps), 2)
    for name in ("loss", "rewards/margins", "logps/chosen"):
        found, expected = ([line[name] for line in read_metrics(run)] for run in (two, one))
        assert found == pytest.approx(expected, rel=1e-4, abs=1e-5)


class Killed(Exception):
    pass


def read_reference(ranks: Ranks, run_dir: str, overrides: list[str], killed_in: int | None = None) -> Any:
    """The first row of each window that the reference read, and what the user saw."""
    firsts = []
    terminal = io.StringIO()
    measure = ResponseReader.measure

    def recorded(reader, score, model, source, rows=None, stoppable=True):
        if not isinstance(model, Engine):
            if len(firsts) == killed_in:
                raise Killed
            firsts.append(int(rows[0]))
        return measure(reader, score, model, source, rows, stoppable)

    with (
        mock.patch.object(ResponseReader, "measure", recorded),
        mock.patch.object(resumable_pass, "SAVE_SECONDS", 0),
        suppress(Killed),
    ):
        run_stage("dpo", ranks, run_dir, overrides, terminal=terminal)
    return firsts, terminal.getvalue()


def test_the_reference_pass_shows_progress_and_resumes(run_on_ranks, policy, pairs, tmp_path):
    def start(name, **cut):
        options = {"data__cache_dir": tmp_path / f"{name}_cache", "train__micro_batch_size": 2, "train__max_steps": 2}
        overrides = given(policy, pairs, logging__progress="lines", **options)
        return run_on_ranks(
            1, "tests.stages.test_dpo:read_reference", run_dir=str(tmp_path / name), overrides=overrides, **cut
        )[0]

    firsts, shown = start("whole")
    assert firsts == [0, 32, 64, 96, 0, 32]  # 120 rows to train on, 40 to evaluate on
    assert "reference row 160/160" in shown
    assert start("cut", killed_in=3)[0] == [0, 32, 64]
    (last_part,) = tmp_path.glob("cut_cache/*.parts/train-64/part/*")
    last_part.write_bytes(last_part.read_bytes()[::-1])
    assert start("cut", killed_in=3)[0] == [64, 96, 0]
    firsts, shown = start("cut")
    assert firsts == [32]
    assert "152 of 160" in shown
    assert not list(tmp_path.glob("cut_cache/*.parts"))
    for name in ("loss", "eval_loss"):
        assert list(read_metrics(tmp_path / "cut"))[-1][name] == list(read_metrics(tmp_path / "whole"))[-1][name]


def test_labels_are_refused(run_on_ranks: Any, policy: Path, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "labels.jsonl", [{"text": "the king", "label": "calm"}] * 4)
    case = {"run_dir": str(tmp_path / "run"), "overrides": given(policy, data), "refused": True}
    assert "labels.jsonl:1: is a labelled text" in run_on_ranks(1, RUN, **case)[0]


def run_without_a_compiler(ranks, run_dir, overrides):
    with mock.patch("rlhf_cli.models.compiled.probe._first_problem", return_value="there is no compiler"):
        run_stage("dpo", ranks, run_dir, overrides)


def test_a_fallback_is_an_alarm_and_leaves_no_cached_reference(train, tmp_path):
    model = write_family(tmp_path / "model", "llama")
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Speak.", "chosen": "We are all.", "rejected": "No."}])
    words = f"""model.path={model} data.path={data} data.cache_dir={tmp_path / "cache"} train.max_steps=1
        generation.num_prompts=0 logging.tensorboard=false logging.progress=none""".split()
    run_dir = train("run", [*words, "model.compile=true"], case=f"{__name__}:run_without_a_compiler")
    assert [alarm["name"] for alarm in read_manifest(run_dir)["alarms"]].count("slow_path") == 2
    assert not list((tmp_path / "cache").rglob("reference*"))
    train("plain", words)
    assert list((tmp_path / "cache").rglob("reference*"))


def test_the_cached_reference_is_not_used_with_another_attention_kernel(train, tmp_path):
    """The kernels round differently in bf16, and the difference would count as a reward."""
    model = write_family(tmp_path / "model", "llama")
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Speak.", "chosen": "We are all.", "rejected": "No."}])
    words = f"""model.path={model} data.path={data} data.cache_dir={tmp_path / "cache"} train.max_steps=1
        model.dtype=bf16 generation.num_prompts=0 logging.tensorboard=false logging.progress=none""".split()
    first = {}
    for kernel in ("eager", "sdpa"):
        (first[kernel],) = read_metrics(train(kernel, [*words, f"model.attn_implementation={kernel}"]))
    assert first["eager"]["logps/chosen"] != first["sdpa"]["logps/chosen"]
    assert [line["rewards/chosen"] for line in first.values()] == [0, 0]
