"""A policy and a teacher that end a turn with different tokens: runs against plain transformers."""

from __future__ import annotations

import io
from dataclasses import replace
from itertools import cycle
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, GenerationConfig

from rlhf_cli import api
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Episode
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from rlhf_cli.training.run.model.end_tokens import EndTokens, find_end_tokens
from tests.support.dense_divergence import dense_divergence, with_one_outcome
from tests.support.families import family_model
from tests.support.family_runs import ZERO3
from tests.support.stage_cases import run_stage, write_rows
from tests.support.tiny_models import tiny_tokenizer

EOS = 1
TURN, OTHER, CALL = range(43, 46)
TEMPLATE = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}"
    "{% if m.tool_calls %}{{ m.tool_calls | tojson }}<|call|>{% else %}<|turn|>{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)
# The last is an episode, in which RESULT is a tool's result.
RESULT = 20
RESPONSES = ([5, 6, EOS], [7, OTHER, TURN], [8, CALL], [9, EOS, RESULT, 10, EOS])
PPO = ("method=distill", "ppo.num_iterations=1", "ppo.rollout_batch_size=4", "ppo.num_mini_batches=1")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A base model whose row of TURN is untrained, and a teacher that ends with TURN or OTHER."""
    root = tmp_path_factory.mktemp("ends")
    for name, family, ends in (("student", "qwen3", [EOS]), ("teacher", "llama", [TURN, OTHER])):
        tokenizer = tiny_tokenizer()
        tokenizer.add_tokens(["<|turn|>", "<|other|>", "<|call|>"], special_tokens=True)
        assert (tokenizer.eos_token_id, len(tokenizer)) == (EOS, CALL + 1)
        tokenizer.eos_token = tokenizer.convert_ids_to_tokens(ends[0])
        tokenizer.chat_template = TEMPLATE
        tokenizer.save_pretrained(root / name)
        model = family_model(family, vocab_size=len(tokenizer))
        model.generation_config = GenerationConfig(eos_token_id=ends)
        model.lm_head.weight.data[TURN] *= 0 if name == "student" else 3
        model.save_pretrained(root / name)
    write_rows(root / "data.jsonl", [{"prompt": "No", "response": "ay"}] * 4)
    return root


def options(root, stage, *more):
    teacher = "distill.teacher" if stage == "distill" else "ppo.ref"
    return [
        *(f"model.path={root / 'student'}", f"{teacher}={root / 'teacher'}", f"data.path={root / 'data.jsonl'}"),
        *(f"data.eval_path={root / 'data.jsonl'}", "data.deduplicate=false", "generation.max_new_tokens=5"),
        *("data.max_prompt_length=16", "train.micro_batch_size=3", "logging.tensorboard=false", *more),
    ]


def run_on_responses(ranks, stage, run_dir, overrides):
    """Run a stage whose policy generates RESPONSES. Returns what it printed."""
    generate = SampleGenerator.generate

    def scripted(*args, **kwargs):
        samples = generate(*args, **kwargs)
        for key, ids in zip(samples, cycle(map(np.array, RESPONSES))):
            episode = Episode((), (Message("assistant", ""),)) if RESULT in ids else None
            sample = replace(samples[key], logprobs=None, versions=None)
            samples[key] = replace(sample, response_ids=ids, loss_mask=ids != RESULT, episode=episode)
        return samples

    terminal = io.StringIO()
    with mock.patch.object(SampleGenerator, "generate", scripted):
        run_stage(stage, ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


@pytest.fixture
def run(run_on_ranks, root, tmp_path):
    def start(stage, *more, ranks=1):
        arguments = {"stage": stage, "run_dir": str(tmp_path / "run"), "overrides": options(root, stage, *more)}
        printed = run_on_ranks(ranks, "tests.training.rl.test_end_tokens:run_on_responses", **arguments)[0]
        return printed, *read_metrics(tmp_path / "run")

    return start


def dense_logits(root, responses=RESPONSES):
    """The student, the sampled tokens, and both models' logits for them."""
    student, teacher = (AutoModelForCausalLM.from_pretrained(root / name) for name in ("student", "teacher"))
    tokenizer = tiny_tokenizer()
    prompt = [*tokenizer("u:No").input_ids, TURN, *tokenizer("a:").input_ids]
    parts = []
    for response in responses:
        ids = torch.tensor([prompt + response[:-1]])
        ours = student(ids).logits[0, -len(response) :]
        theirs = teacher(ids.where(ids != EOS, TURN)).logits[0, -len(response) :].detach()
        theirs[:, [OTHER, TURN]] = theirs[:, [OTHER, TURN]].sort().values
        tokens = torch.tensor(response)
        parts.append([values[tokens != RESULT] for values in (tokens, ours, theirs)])
    return student, *map(torch.cat, zip(*parts, strict=True))


def gradient_norm(loss, model):
    return torch.cat([part.flatten() for part in torch.autograd.grad(loss, model.parameters())]).norm().item()


def test_the_end_of_a_tool_call_stays_an_outcome_of_its_own(root):
    config = api.compose("distill", options(root, "distill"))
    ends = find_end_tokens(config, pretrained_tokenizer_bundle(config.model, config.data), print)
    assert ends == EndTokens(policy=(TURN, EOS), reference_only=(OTHER,), unexpected=(EOS,))


@pytest.mark.parametrize("origin", ["student", "data"])
def test_distillation_counts_the_end_tokens_as_one_outcome(run, root, tmp_path, origin):
    _, before, step = run("distill", "distill.num_iterations=1", "distill.batch_size=4", f"distill.responses={origin}")
    responses = RESPONSES if origin == "student" else [[*tiny_tokenizer()("ay").input_ids, TURN]]
    student, _, *logits = dense_logits(root, responses)
    loss = dense_divergence(*logits, 1, merged=(EOS, TURN)).mean()
    assert [step["loss"], before["eval_divergence"]] == pytest.approx([loss.item()] * 2, rel=1e-4)
    assert step["grad_norm"] == pytest.approx(gradient_norm(loss, student), rel=1e-4)
    assert set(GenerationConfig.from_pretrained(tmp_path / "run/model").eos_token_id) == {EOS, TURN, CALL}


def log_ratios(tokens, ours, theirs):
    """Of each token's outcome."""
    outcomes = with_one_outcome(torch.eye(CALL + 1)[tokens], (EOS, TURN)).bool()
    q, p = (with_one_outcome(logits.softmax(-1), (EOS, TURN))[outcomes] for logits in (ours, theirs))
    return (q / p).log().detach()


@pytest.mark.parametrize(
    ("settings", "ranks"),
    [
        ((), 1),
        (("ppo.kl_in=loss", "ppo.kl_estimator=k2"), 1),  # which has the same gradient
        pytest.param((*ZERO3, "train.sequence_parallel=2"), 2, marks=pytest.mark.distributed),
    ],
)
@pytest.mark.exhaustive_cases("*-2")
def test_ppo_penalizes_the_ratio_of_ending_at_all(run, root, settings, ranks):
    _, before, step = run("ppo", *PPO, *settings, ranks=ranks)
    student, tokens, ours, theirs = dense_logits(root)
    ratios = log_ratios(tokens, ours, theirs)
    assert [step["objective/kl"], before["eval_kl"]] == pytest.approx([ratios.sum().item() / 4] * 2, abs=1e-5)
    loss = (ratios * ours.log_softmax(-1)[range(len(tokens)), tokens]).mean()
    assert step["grad_norm"] == pytest.approx(gradient_norm(loss, student), rel=1e-4)


def test_an_adapter_needs_only_one_trained_end_token(run, root):
    printed, _, step = run("ppo", *PPO, "lora=r16")
    assert step["objective/kl"] == pytest.approx(log_ratios(*dense_logits(root)[1:]).sum().item() / 4, abs=1e-5)
    assert not [line for line in printed.splitlines() if "warning" in line and "<|turn|>" in line]
