"""Drafts change the number of steps, and nothing else."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from rlhf_cli.models.memory import estimate
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import RolloutConfig
from rlhf_cli.rollout.builtin import drafts, sampler
from rlhf_cli.rollout.builtin.decoder import open_decoder
from rlhf_cli.rollout.generation import Counts, Demand
from rlhf_cli.rollout.request import Request
from tests.support.families import family_model
from tests.support.rollout_cases import SEED, TOKENIZER, VOCAB, model_of, run_ahead


def by_search(text, count):
    """The draft, by comparing the end of a text with every earlier place."""

    def matched(end):
        sizes = range(1, min(end, drafts.MAX_MATCH) + 1)
        return max([0, *(size for size in sizes if text[end - size : end] == text[-size:])])

    start = max(range(1, len(text)), key=lambda end: (matched(end), end))
    return (text[start:] * count)[:count]


def test_a_draft_continues_the_latest_of_the_longest_matches():
    rng = np.random.default_rng(0)
    text = torch.tensor(rng.integers(0, 4, (300, 24)), dtype=torch.int32)
    lengths = rng.integers(2, 21, 300)
    found = drafts.look_up(text, torch.tensor(lengths)[:, None], 4)
    assert found.tolist() == [by_search(row[:n].tolist(), 4) for row, n in zip(text, lengths, strict=True)]


def repeating(kind):
    """A model that cycles through five letters, except where its own logits or the noise outweigh that."""
    model = model_of(kind)
    letters = TOKENIZER.convert_tokens_to_ids(list("abcde"))
    bias = torch.zeros(VOCAB, VOCAB)
    bias[:, letters[0]] = 4
    bias[letters] = 5 * torch.eye(VOCAB)[letters[1:] + letters[:1]]

    def add_bias(module, args, kwargs, output):
        output.logits += bias[kwargs["input_ids"]]

    model.register_forward_hook(add_bias, with_kwargs=True)
    return model


def converse(model, settings, pause_every):
    """Two turns of each of four episodes, paused as with `ppo.lag`. Returns the responses and the counts."""
    rng = np.random.default_rng(0)
    left = {key: Request(rng.integers(3, VOCAB, 3 + 2 * key).astype(np.int32), key, 17 + key) for key in range(4)}
    room = [Request(np.zeros(1, np.int32), 0, 63)] * 4
    responses = {}
    counts = Counts()
    while left:
        with sampler.open_slots(model, TOKENIZER, settings, (), SEED, Demand(room, 4, version=0)) as slots:
            slots.submit(left)
            while slots.is_busy and slots.num_rounds < pause_every:
                for key, response in slots.collect():
                    request = left.pop(key)
                    responses[request.sample] = response
                    if request.sample == key:
                        left[key] = Request(np.concatenate([request.prompt, response.token_ids, [7]]), 10 + key, 15)
                        slots.submit({key: left[key]})
            left = {key: replace(left[key], begun=begun) for key, begun in slots.pause().items()}
        counts += slots.counts
    return responses, counts


@pytest.mark.parametrize(
    ("kind", "sampling", "pause_every", "is_ahead"),
    [
        ("llama", {"temperature": 0}, 99, False),
        ("llama", {"temperature": 0.6, "top_p": 0.95, "stop": ["dea"]}, 99, True),
        ("gemma2", {"temperature": 1.0, "top_k": 4, "stop": ["cd"], "min_new_tokens": 9}, 5, False),
        ("mistral", {"temperature": 0.8}, 4, True),
    ],
)
def test_responses_are_those_without_drafts(kind, sampling, pause_every, is_ahead, monkeypatch):
    monkeypatch.setattr(estimate, "PAGE_TOKENS", 4)
    if is_ahead:
        run_ahead(monkeypatch, 2)
    model = repeating(kind)
    settings = RolloutConfig(batch_size=3, **sampling)
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {})
    expected, plain = converse(model, settings, 999)
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {("cpu", 4): 12})
    monkeypatch.setattr(drafts, "MIN_CHANCE", 0.01)
    found, counts = converse(model, settings, pause_every)
    assert found.keys() == expected.keys()
    for sample, response in found.items():
        assert response.token_ids.tolist() == expected[sample].token_ids.tolist()
        assert (response.text, response.ending) == (expected[sample].text, expected[sample].ending)
        np.testing.assert_allclose(response.logprobs, expected[sample].logprobs, atol=1e-4)
    assert ("stop" in sampling) == any(response.ending == "stop" for response in found.values())
    assert plain.sampled == plain.sampling_slots == counts.sampled > 1.15 * counts.sampling_slots


@torch.no_grad()
def rule_for(name):
    return drafts.DraftRule(open_decoder(family_model(name).eval(), 1, 1, 1))


def test_the_rule_follows_the_rows_and_the_acceptance(monkeypatch):
    monkeypatch.setattr(drafts, "CHEAP_TOKENS", {("cpu", 4): 256})
    rule = rule_for("llama")
    for rule.hits, expected in ((5, [1, 1, 1, 1]), (12, [2, 2, 2, 1]), (16, [3, 3, 2, 1]), (20, [4, 3, 2, 1])):
        assert [rule.num_tokens(rows) for rows in (1, 85, 128, 129)] == expected
    experts = rule_for("qwen3_moe")
    experts.hits = 20
    assert [experts.num_tokens(rows) for rows in (experts.min_rows - 1, experts.min_rows)] == [1, 4]


def test_a_cpu_drafts_for_one_row_unless_it_has_states_or_no_fast_paths(monkeypatch):
    assert [rule_for("llama").num_tokens(rows) for rows in (1, 2)] == [2, 1]
    assert rule_for("lfm2").num_tokens(1) == 1
    monkeypatch.setattr(fast_paths, "are_on", False)
    assert rule_for("llama").num_tokens(1) == 1
