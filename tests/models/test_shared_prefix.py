"""Computing a prompt once for all of its responses: the same results, or a fallback."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from transformers import AttentionInterface, AttentionMaskInterface, AutoModelForCausalLM
from transformers.masking_utils import flash_attention_mask

from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.probes import why_not_shared
from rlhf_cli.models.load import turn_off_dropout
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.stages.ppo.update import mini_batches
from rlhf_cli.training.rl import forward
from rlhf_cli.training.rl.forward import CPU, collate_responses, collate_shared, predict_tokens
from rlhf_cli.training.rl.micro_batches import Batching, plan_micro_batches
from tests.support.ppo_models import as_samples
from tests.support.ppo_updates import config_of, grouped_texts, make_critic
from tests.support.tiny_models import noisy, small_config

# Prompts that are longer and shorter than their responses, one of a single token, one with a single response.
EXCHANGES = [
    (np.arange(3, 3 + prompt), np.random.default_rng([prompt, number]).integers(3, 20, length))
    for prompt, lengths in ((9, (3, 1, 5)), (3, (6, 4)), (1, (2, 2)), (7, (4,)), (6, (1, 1)))
    for number, length in enumerate(lengths)
]


def policy_of(kind, attention="sdpa", dtype=torch.float32, **options):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small_config(kind, **options), attn_implementation=attention, dtype=dtype)
    enable_loss(noisy(model, scale=0.1))
    turn_off_dropout(model)
    return model.train()


def obstacle(model):
    return why_not_shared(model, model, CPU)


def one_by_one(model):
    found = []
    for prompt, response in EXCHANGES:
        logits = model(input_ids=torch.tensor([[*prompt, *response]]), use_cache=False).logits[0, len(prompt) - 1 : -1]
        found.append(logits.log_softmax(-1)[range(len(response)), response])
    return torch.cat(found)


def with_gradients(model, logprobs):
    loss = (logprobs * torch.arange(len(logprobs)).cos()).mean()
    return logprobs.detach(), torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)


def shared(model):
    return predict_tokens(model, collate_shared(as_samples(EXCHANGES), range(len(EXCHANGES))), 1.0).logprobs


@pytest.mark.parametrize(
    ("kind", "checkpointing"),
    [
        ("llama", False),
        ("llama", True),
        ("qwen3", True),
        ("qwen3_moe", False),
        ("gpt2", False),
        ("gpt_neox", False),
        ("mistral", True),
    ],
)
def test_logprobs_and_gradients_are_those_of_one_response_at_a_time(kind, checkpointing, monkeypatch):
    model = policy_of(kind)
    expected = with_gradients(model, one_by_one(model))
    if checkpointing:
        enable_gradient_checkpointing(model)
    assert obstacle(model) is None
    torch.testing.assert_close(with_gradients(model, shared(model)), expected, atol=2e-6, rtol=1e-5)

    monkeypatch.setattr(forward, "GROUP_PADDING", 4)
    flat = collate_responses(as_samples(EXCHANGES), range(len(EXCHANGES)), 0, flat=True)
    assert 1 < len(flat.layout.groups) < len(EXCHANGES)
    found = with_gradients(model, predict_tokens(model, flat, 1.0).logprobs)
    torch.testing.assert_close(found, expected, atol=2e-6, rtol=1e-5)


def test_a_kernel_that_aligns_its_causal_mask_as_flash_attention_does():
    def flash(module, query, key, value, attention_mask, scaling, **kwargs):
        assert attention_mask is None
        mask = torch.ones(query.shape[2], key.shape[2]).tril(key.shape[2] - query.shape[2]).bool()
        output = torch.nn.functional.scaled_dot_product_attention(
            query, key, value, mask, scale=scaling, enable_gqa=True
        )
        return output.transpose(1, 2), None

    AttentionInterface.register("flash_stand_in", flash)
    AttentionMaskInterface.register("flash_stand_in", flash_attention_mask)
    model = policy_of("llama")
    expected = one_by_one(model)
    model.config._attn_implementation = "flash_stand_in"
    assert obstacle(model) is None
    torch.testing.assert_close(shared(model), expected)


@pytest.mark.parametrize(
    ("kind", "options", "reason"),
    [
        ("lfm2", {"layer_types": ["conv", "full_attention"]}, "recurrent"),
        ("llama", {"attention": "eager"}, "eager"),
        ("modernbert-decoder", {}, "no decoder"),
        ("bloom", {"attention": "eager"}, "attention interface"),
    ],
)
def test_architectures_that_cannot_share(kind, options, reason):
    assert reason in obstacle(policy_of(kind, **options))


def test_remote_code_gets_no_arguments_that_it_may_not_know():
    def own_forward(self, input_ids, position_ids, use_cache):
        raise AssertionError("called")

    model = policy_of("llama")
    namespace = {"forward": own_forward, "__module__": "transformers_modules.own.modeling"}
    model.model.__class__ = type("OwnModel", (type(model.model),), namespace)
    assert "remote code" in obstacle(model)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_probe_finds_what_a_config_does_not_tell(dtype, notice_handler):
    def mix_neighbors(module, inputs, output):
        return output + torch.nn.functional.pad(output, (0, 0, 1, -1))

    def ignore_positions(module, args, kwargs):
        return args[:1], {"position_ids": torch.arange(args[0].shape[1])[None]}

    model = policy_of("llama", dtype=dtype)
    assert obstacle(model) is None
    assert notice_handler.notices == []
    with model.model.layers[0].mlp.register_forward_hook(mix_neighbors):
        assert "other hidden states" in obstacle(model)
    assert [notice.name for notice in notice_handler.notices] == ["slow_path"], "which fails rlhf check-gpu"
    with model.model.rotary_emb.register_forward_pre_hook(ignore_positions, with_kwargs=True):
        assert "other hidden states" in obstacle(model)


def test_a_critic_with_a_zero_head_is_probed_by_its_hidden_states():
    critic = make_critic()
    torch.nn.init.zeros_(critic.score.weight)
    assert why_not_shared(critic, critic, CPU) is None


@given(st.integers(1, 30), st.integers(1, 5), st.integers(1, 9), st.none() | st.integers(1, 90), st.integers(1, 4))
def test_a_plan_has_each_response_once_within_the_budget(count, group_size, size, max_tokens, world_size):
    exchanges = grouped_texts(count, group_size)
    rows = [row for row in range(count) if row % 7 != 3]
    batching = Batching(size, max_tokens and TokenBudget(max_tokens), share_prompts=True)
    plan = plan_micro_batches(as_samples(exchanges), rows, batching, world_size)
    assert plan == plan_micro_batches(as_samples(exchanges), rows[::-1], batching, world_size)
    assert len({len(batches) for batches in plan.by_rank}) == 1
    batches = [batch for mine in plan.by_rank for batch in mine]
    assert sorted(row for batch in batches for row in batch) == rows
    lengths = [sum(map(len, pair)) - 1 for pair in exchanges]
    for batch in (batch for batch in batches if len(batch) > 1):
        tokens = len(batch) * max(lengths[row] for row in batch)
        if plan.flat:
            tokens = sum(lengths[row] for row in batch)
        if plan.shared:
            tokens = collate_shared(as_samples(exchanges), batch).input_ids.numel()
        assert tokens <= (max(max_tokens, *lengths) if max_tokens else size * max(lengths))


def test_prompts_are_shared_only_where_that_saves_tokens():
    def plan(prompt_length):
        exchanges = [(np.full(prompt_length, row // 4), np.ones(100)) for row in range(8)]
        return plan_micro_batches(as_samples(exchanges), range(8), Batching(4, share_prompts=True), 2)

    assert plan(100) == ([[[0, 1, 2, 3]], [[4, 5, 6, 7]]], True, False)
    assert not plan(5).shared


@pytest.mark.parametrize("max_tokens", [None, 120])
def test_rows_are_flat_only_where_that_saves_padding(max_tokens):
    def plan(lengths, share_prompts=True):
        samples = as_samples([(np.full(length, row), np.ones(1)) for row, length in enumerate(lengths)])
        return plan_micro_batches(
            samples, range(6), Batching(3, max_tokens and TokenBudget(max_tokens), share_prompts), 2
        )

    ragged = [60, 50, 30, 20, 20, 20]
    assert plan(ragged) == ([[[0, 3, 4]], [[1, 2, 5]]], False, True)
    assert not plan(ragged, share_prompts=False).flat
    assert not plan([40, 40, 40, 40, 39, 39]).flat


def test_a_token_budget_counts_the_copies_of_a_prompt_in_attention():
    samples = as_samples([(np.full(101, 3), np.ones(4)) for _ in range(25)])
    # n responses are 100 + 4n tokens, and 100 (n - 1) more places in attention: 186 for 6, 203 for 7.
    (batches,) = plan_micro_batches(samples, range(25), Batching(1, TokenBudget(200), share_prompts=True), 1).by_rank
    assert sorted(map(len, batches)) == [1, 6, 6, 6, 6]


def test_mini_batches_keep_groups_together():
    config = config_of(critic=False, shuffle="groups", samples_per_prompt=3)
    steps = list(mini_batches(config, 0, 12))
    assert sorted(np.concatenate(steps[:2])) == sorted(np.concatenate(steps[2:])) == list(range(12))
    assert all(len(set(rows // 3)) == 2 for rows in steps)
    assert len({tuple(sorted(rows)) for mine in range(4) for rows in mini_batches(config, mine, 12)}) > 2
