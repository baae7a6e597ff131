"""The built-in engine between requests: pauses, turns that continue a kept cache, priorities, and the ranks' pause."""

from __future__ import annotations

import time
from contextlib import nullcontext
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.distributed import board
from rlhf_cli.distributed.ranks import barrier
from rlhf_cli.models.memory import estimate
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import drafts, sampler
from rlhf_cli.rollout.driver import run_jobs
from rlhf_cli.rollout.engine import BuiltinEngine
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.jobs import Job, Responses
from rlhf_cli.rollout.request import NOTHING, Request
from tests.support.rollout_cases import (
    OTHERS,
    SEED,
    TOKENIZER,
    VOCAB,
    ids,
    model_of,
    one_by_one,
    requests,
    run,
    run_ahead,
    use_small_cache,
)
from tests.support.tiny_models import ARCHS, noisy

KINDS = [*ARCHS, *OTHERS]


@pytest.fixture(autouse=True)
def without_drafts(monkeypatch):
    """These tests count steps."""
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {})


def opened(model, asked, stop=(), max_episodes=0, version=None, **sampling):
    settings = RolloutConfig(**{"batch_size": 4} | sampling)
    return sampler.open_slots(model, TOKENIZER, settings, stop, SEED, Demand(list(asked), max_episodes, version))


def in_pieces(models, asked, rounds, **options):
    """The responses, with a pause after so many rounds each time. Version v uses models[v], or the last of them."""
    left = dict(enumerate(asked))
    responses = {}
    version = 0
    while left:
        with opened(models[min(version, len(models) - 1)], left.values(), version=version, **options) as slots:
            slots.submit(left)
            for _ in range(rounds):
                responses.update(slots.collect())
            left = {key: replace(left[key], begun=begun) for key, begun in slots.pause().items()}
        version += 1
    return [responses[key] for key in range(len(asked))]


@pytest.mark.parametrize("kind", KINDS)
def test_a_pause_changes_no_response(kind):
    model = model_of(kind)
    asked = requests(8)
    asked += [replace(request, sample=key) for key, request in enumerate(asked[-3:])]  # groups
    responses = in_pieces([model], asked, rounds=3)
    assert ids(responses) == [one_by_one(model, request) for request in asked]
    assert max(len(set(response.versions)) for response in responses) > 2


@pytest.mark.parametrize("is_ahead", [False, True])
def test_each_token_keeps_the_log_probability_of_the_weights_that_sampled_it(is_ahead, monkeypatch):
    if is_ahead:
        run_ahead(monkeypatch)
    models = [model_of("llama"), noisy(model_of("llama"), seed=7)]
    asked = requests(8)
    responses = in_pieces(models, asked, rounds=2, temperature=0.7, top_k=20, min_new_tokens=1)
    assert any(response.versions[0] == 0 < response.versions[-1] for response in responses)
    for request, response in zip(asked, responses, strict=True):
        tokens = torch.tensor([[*request.prompt, *response.token_ids]])
        with torch.no_grad():
            logits = torch.cat([model(input_ids=tokens).logits[:, len(request.prompt) - 1 : -1] for model in models])
        sampled = (np.minimum(response.versions, 1), range(len(response.versions)), response.token_ids)
        np.testing.assert_allclose(response.logprobs, (logits / 0.7).log_softmax(-1).numpy()[sampled], atol=1e-4)


def test_paused_responses_to_one_prompt_read_it_once():
    model = model_of("llama")
    prompt = np.arange(3, 13, dtype=np.int32)
    asked = [Request(prompt, key, 9, NOTHING.extended([20 + key] * (2 + key), [0] * (2 + key), 0)) for key in range(3)]
    with opened(model, asked) as slots:
        slots.submit(dict(enumerate(asked)))
        slots.collect()
    assert slots.counts.prefilled == slots.counts.prefilled_again == 9 + 2 + 3 + 4


def test_a_stop_string_may_span_a_pause():
    model = model_of("llama")
    asked = requests(5)[-1:]
    (whole,) = run(model, asked)
    stop = (TOKENIZER.decode(whole.token_ids[1:3]),)
    (response,) = in_pieces([model], asked, rounds=2, stop=stop)
    assert response.ending == "stop"
    assert response.versions.tolist() == [0, 0, 1]


def converse(model, num_turns, **sampling):
    """Five conversations whose turns end at different times. Returns each request with its response, and the counts."""
    rng = np.random.default_rng(0)
    first = [Request(rng.integers(3, VOCAB, 2 + key).astype(np.int32), key, 50) for key in range(5)]
    current = dict(enumerate(first))
    turns = dict.fromkeys(current, 0)
    found = []
    with opened(model, first, stop=tuple("aeiot "), max_episodes=6, **sampling) as slots:
        slots.submit(current)
        while slots.is_busy:
            for key, response in slots.collect():
                request = current[key]
                found.append((request, response))
                turns[key] += 1
                context = np.concatenate([request.prompt, response.token_ids, rng.integers(3, VOCAB, 1 + key % 3)])
                if turns[key] < num_turns and len(context) < 50:
                    num_read = len(request.prompt) + len(response.token_ids) - 1
                    current[key] = Request(context, 100 * turns[key] + key, 50 - len(context), num_read=num_read)
                    slots.submit({key: current[key]})
    return found, slots.counts


@pytest.mark.parametrize("kind", KINDS)
def test_a_turn_reads_only_its_new_tokens_and_samples_as_without_a_cache(kind, monkeypatch):
    monkeypatch.setattr(estimate, "PAGE_TOKENS", 4)
    model = model_of(kind)
    if kind == "llama":
        run_ahead(monkeypatch)
    found, counts = converse(model, num_turns=4, version=0)
    assert len(found) > 12
    for request, response in found:
        tokens = torch.tensor([[*request.prompt, *response.token_ids]])
        with torch.no_grad():
            logprobs = model(input_ids=tokens).logits[0, len(request.prompt) - 1 : -1].log_softmax(-1).numpy()
        expected = logprobs[range(len(logprobs)), response.token_ids]
        np.testing.assert_allclose(response.logprobs, expected, atol=1e-4)
    again = sum(request.num_read for request, _ in found) if kind == "lfm2" else 0  # its states cannot be kept
    assert counts.prefilled_again == again
    assert counts.prefilled == again + sum(len(request.prompt) - 1 - request.num_read for request, _ in found)


def test_turns_and_pauses_are_the_same_in_a_cache_that_preempts_rows(monkeypatch):
    model = model_of("llama")
    use_small_cache(monkeypatch, 112)
    found, counts = converse(model, num_turns=4, batch_size="auto")
    assert counts.prefilled_again
    for request, response in found:
        assert ids([response]) == [one_by_one(model, replace(request, max_new_tokens=len(response.token_ids)))]
    asked = requests(8)
    responses = in_pieces([model], asked, rounds=5, batch_size="auto")
    assert ids(responses) == [one_by_one(model, request) for request in asked]


def test_kept_turns_take_no_more_room_than_the_cache():
    model = model_of("llama")
    first = [Request(np.arange(3, 23, dtype=np.int32) + key, key, 10) for key in range(6)]
    with opened(model, first, stop=tuple("aeiot "), max_episodes=6, batch_size=2) as slots:
        slots.submit(dict(enumerate(first)))
        while slots.is_busy:
            slots.collect()
        assert len(slots.kept) == 2  # of a page each, beside the two pages of the rows


def test_there_are_no_more_slots_than_episodes_in_progress():
    with opened(model_of("llama"), requests(8), max_episodes=3, batch_size=8) as slots:
        assert slots.max_rows == 3


def test_slots_go_to_the_lowest_priority_value():
    asked = [replace(request, max_new_tokens=3, priority=-key // 2) for key, request in enumerate(requests(6))]
    with opened(model_of("llama"), asked, batch_size=3, min_new_tokens=3) as slots:
        slots.submit(dict(enumerate(asked)))
        slots.collect()
        assert {key for key, begun in slots.pause().items() if len(begun.token_ids)} == {3, 4, 5}


def pause_after(ranks, slow_rank):
    """Rank r needs one response of 3 + 9r tokens, and has a longer one that it does not need."""
    model = model_of("llama")
    model.register_forward_hook(lambda *_: time.sleep(0.02 * (ranks.rank == slow_rank)))
    prompt = Prompt(np.array([5, 6], np.int32), None, "", {}, "")
    jobs = {key: Job(prompt, Request(prompt.token_ids, key, n)) for key, n in enumerate([3 + 9 * ranks.rank, 40])}
    engine = BuiltinEngine(lambda: nullcontext(model), TOKENIZER, SEED)
    sampling = RolloutConfig(min_new_tokens=40)
    outcome = run_jobs(engine, Responses(), jobs, sampling, [], on_sample=print, should_stop=bool, needed=[0])
    return list(outcome.samples), len(outcome.unfinished[1].begun.token_ids)


@pytest.mark.distributed
@pytest.mark.parametrize("slow_rank", [0, 1])
def test_every_rank_pauses_after_the_steps_that_the_longest_response_needs(run_on_ranks, slow_rank):
    assert run_on_ranks(2, f"{__name__}:pause_after", slow_rank=slow_rank) == [([0], 12), ([0], 12)]


def wait_for_rank_1(ranks, is_alive, timeout_seconds):
    """Rank 1 works for 4.5 s and reports its progress if it `is_alive`. Otherwise it never reports."""
    barrier()
    with mock.patch.object(board, "launch_timeout", return_value=timeout_seconds):
        progress = board.Board()
    error = None
    if ranks.is_main:
        progress.report("finished", 0)
        try:
            while not progress.is_finished:
                progress.sleep()
                progress.update(0)
        except RuntimeError as raised:
            error = str(raised)
    elif is_alive:
        for position in range(150):
            time.sleep(0.03)
            progress.update(position)
        progress.report("finished", 150)
    barrier()
    return error, progress.furthest


@pytest.mark.distributed
def test_a_rank_waits_for_as_long_as_another_shows_life(run_on_ranks):
    case = f"{__name__}:wait_for_rank_1"
    assert run_on_ranks(2, case, is_alive=True, timeout_seconds=3.0)[0] == (None, 150)
    assert "timed out after 0.5 s" in run_on_ranks(2, case, is_alive=False, timeout_seconds=0.5)[0][0]
