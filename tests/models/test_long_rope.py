"""With LongRoPE, each row gets what transformers computes for it alone."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models import long_rope
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.rollout.builtin.sampler import generate, open_slots
from rlhf_cli.rollout.generation import Demand
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.training.run.model.attention import prepare_attention
from tests.support.families import family_model
from tests.support.rollout_cases import run_ahead
from tests.support.tiny_models import tiny_tokenizer

CPU = torch.device("cpu")
LIMIT = 12
TEXTS = torch.randint(5, 50, (5, 30), generator=torch.Generator().manual_seed(0))


def phi(short_factor=1.0):
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [short_factor] * 4, "long_factor": [4.0] * 4}
    return family_model("phi3", original_max_position_embeddings=LIMIT, rope_parameters=rope).eval()


def assert_as_alone(model, reference, rows):
    """rows: the lengths of their documents. They are padded to 30 tokens."""
    positions = torch.arange(30).repeat(len(rows), 1)
    targets = torch.full_like(positions, IGNORED)
    expected = 0
    for row, lengths in enumerate(rows):
        start = 0
        for length in lengths:
            ids = TEXTS[row, start : start + length]
            positions[row, start:] = torch.arange(30 - start)
            targets[row, start : start + length - 1] = ids[1:]
            expected += cross_entropy(reference(ids[None]).logits[0, :-1], ids[1:], reduction="sum")
            start += length
    enable_loss(model)
    enable_gradient_checkpointing(model.train())
    found = model(input_ids=TEXTS[: len(rows)], position_ids=positions, targets=targets)
    torch.testing.assert_close(found, expected)
    gradients = [torch.autograd.grad(loss, [*of.parameters()]) for loss, of in ((found, model), (expected, reference))]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("rows", [[[5], [LIMIT], [LIMIT + 1], [30]], [[4, LIMIT + 1, LIMIT], [20, 3]]])
def test_padded_and_packed_rows(rows):
    assert_as_alone(phi(), phi(), rows)


def test_dynamic_rope_is_constant_within_the_context_length():
    rope = {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 4.0}
    models = [family_model("llama", max_position_embeddings=30, rope_parameters=rope) for _ in range(2)]
    assert_as_alone(*models, [[5], [30]])


@pytest.mark.parametrize(("max_model_len", "short_factor"), [(LIMIT, 1.0), (LIMIT + 1, 4.0)])
def test_training_follows_vllm(max_model_len, short_factor):
    model = phi()
    long_rope.follow_vllm(model, max_model_len)
    assert_as_alone(model, phi(short_factor), [[5], [LIMIT]])
    assert (why_not_shared(model, model, CPU) is None) == (max_model_len > LIMIT)


@pytest.mark.parametrize("is_ahead", [False, True])
@torch.no_grad()
def test_each_token_has_the_logits_of_its_row_alone(is_ahead, monkeypatch):
    """Rows cross the limit in a step or between turns, and beside one with the same prompt that has not."""
    if is_ahead:
        run_ahead(monkeypatch)
    model = phi()
    sizes = [(3, 4), (3, LIMIT), (LIMIT - 2, 6), (LIMIT - 2, 2), (LIMIT, 3), (LIMIT + 1, 3), (LIMIT + 2, 2)]
    asked = {key: Request(TEXTS[0, :length].numpy(), key, new) for key, (length, new) in enumerate(sizes)}
    asked[7] = replace(asked[2], begun=NOTHING.extended([5, 6, 7], [0.0] * 3, 0))
    room = Demand([Request(TEXTS[0, :1].numpy(), 0, 40)] * 8, max_episodes=8, version=0)
    sampling = RolloutConfig(batch_size=3, stop=list("aeiou"))
    with open_slots(model, tiny_tokenizer(), sampling, (), 0, room) as slots:
        slots.submit(asked)
        while slots.is_busy:
            for key, response in slots.collect():
                request = asked[key]
                text = np.concatenate([request.prompt, response.token_ids])
                for place in range(len(request.context), len(text)):
                    expected = model(torch.tensor(text[None, :place])).logits[0, -1].log_softmax(-1)[text[place]]
                    assert response.logprobs[place - len(request.prompt)] == pytest.approx(expected.item(), abs=1e-4)
                assert response.ending != "length" or len(response.token_ids) == request.max_new_tokens
                if len(text) <= LIMIT:
                    asked[key] = Request(np.append(text, [5, 6]), 100 + key, 4)
                    slots.submit({key: asked[key]})


def test_greedy_responses_are_those_of_transformers():
    model = phi()
    prompts = [TEXTS[text, :length] for text, length in enumerate((3, 9, 20))]
    requests = [Request(prompt=ids.numpy(), max_new_tokens=8, sample=0) for ids in prompts]
    responses = generate(model, tiny_tokenizer(), requests, SamplingConfig(temperature=0), (), 0)
    for ids, response in zip(prompts, responses, strict=True):
        expected = model.generate(ids[None], max_new_tokens=8, do_sample=False, use_cache=False)
        assert list(response.token_ids) == expected[0, len(ids) :].tolist()


def test_a_run_warns_of_rope_that_it_cannot_reach(notice_handler):
    model = phi()
    config = SimpleNamespace(model=SimpleNamespace(varlen_attention=True))
    run = SimpleNamespace(config=config, ranks=Ranks(0, 1, 0, CPU))
    prepare_attention(model, model, run)
    assert not notice_handler.notices
    del model.model.rotary_emb
    prepare_attention(model, model, run)
    assert len(notice_handler.notices) == 1
