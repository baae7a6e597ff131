"""A pass recomputes the blocks that it needs, under ZeRO-3 on any rank, and the gradients stay the same."""

from unittest import mock

import pytest
import torch
from deepspeed.runtime.zero.partitioned_param_coordinator import PartitionedParameterCoordinator

from rlhf_cli.distributed.engine import make_engine, param_groups
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.row_layout import enable_layouts
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.load import new_model
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.recomputation import PassLimit, PlannedRecomputation, enable_gradient_checkpointing
from rlhf_cli.options.schema import LoraConfig
from tests.support.dist_cases import ODD, VOCABULARY, first_moments, optim_config, token_loss_sum, zero_config
from tests.support.gradient_cases import assert_same_gradients
from tests.support.tiny_models import small_config

pytestmark = pytest.mark.distributed
PLANNED = PlannedRecomputation(0.75, [PassLimit(6, 0.0), PassLimit(10, 0.25), PassLimit(14, 0.5)])
# The tokens of each pass on two ranks, and the number of blocks that the longer one must recompute.
PASSES = [((20, 3), 3), ((4, 6), 0), ((2, 7), 1), ((14, 11), 2), ((5, 15), 3), ((10, 10), 1), ((3, 2), 0), ((9, 12), 2)]


def four_blocks(lora=False):
    sizes = ODD | {"vocab_size": VOCABULARY, "num_hidden_layers": 4, "pad_token_id": None, "eos_token_id": None}
    model = new_model(small_config("llama", **sizes, initializer_range=0.3, use_cache=False), torch.float32, 0)
    if lora:
        torch.manual_seed(0)
        model = add_lora(model, LoraConfig(enabled=True, r=2, dropout=0.0))
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                torch.nn.init.normal_(parameter, std=0.1)
    return model.train()


def engine_of(ranks, stage, model):
    """Its first moments are the last gradient."""
    enable_gradient_checkpointing(model, PLANNED.fraction)
    optim = optim_config(betas=[0.0, 0.9], max_grad_norm=0.0)
    return make_engine(model, param_groups(model, 0.0), optim, zero_config(stage), torch.float32, ranks, PLANNED)


def row_of(length):
    return [torch.randint(0, VOCABULARY, (length,), generator=torch.Generator().manual_seed(length))]


def backward_counting(engine, loss):
    """Return the number of blocks that the backward pass has recomputed."""
    norms = [module for name, module in engine.module.named_modules() if name.endswith(".input_layernorm")]
    calls = []
    hooks = [norm.register_forward_pre_hook(lambda *_: calls.append(None)) for norm in norms]
    engine.backward(loss)
    for hook in hooks:
        hook.remove()
    return len(calls)


@pytest.mark.parametrize(("stage", "lora"), [(2, False), (3, False), (3, True)])
@pytest.mark.exhaustive_cases("3-True")
def test_gradients_equal_those_without_recomputation(ranks, stage, lora):
    plain = four_blocks(lora)
    for lengths, _ in PASSES:
        for length in lengths:
            token_loss_sum(plain, row_of(length)).backward()
    expected = {name: parameter.grad for name, parameter in plain.named_parameters() if parameter.requires_grad}
    engine = engine_of(ranks, stage, four_blocks(lora))
    for _ in range(2):
        for lengths, num_recomputed in PASSES:
            loss = token_loss_sum(engine.forward, row_of(lengths[ranks.rank]))
            own = sum(lengths[ranks.rank] > limit for limit in (6, 10, 14))
            assert backward_counting(engine, loss) == (num_recomputed if stage == 3 else own)
        engine.step(0.0)
        assert_same_gradients(first_moments(engine), expected)


def test_zero3_prefetches_in_every_pass_but_the_first_with_its_number_of_blocks(ranks):
    engine = engine_of(ranks, 3, four_blocks())
    fetch = PartitionedParameterCoordinator.fetch_sub_module
    has_trace = []

    def noting(coordinator, *args, **kwargs):
        has_trace.append(coordinator.is_complete_trace())
        fetch(coordinator, *args, **kwargs)

    prefetched = []
    with mock.patch.object(PartitionedParameterCoordinator, "fetch_sub_module", noting):
        for lengths, _ in 2 * PASSES:
            has_trace.clear()
            engine.backward(token_loss_sum(engine.forward, row_of(lengths[ranks.rank])))
            with torch.no_grad():
                token_loss_sum(engine.forward, row_of(30))
            prefetched.append(all(has_trace))
    assert prefetched == [False] * 4 + [True] * 12


def test_the_copies_of_a_shared_prompt_count_as_tokens(ranks):
    """A prompt of 6 tokens and 4 responses of 1 are 10 tokens. Attention has 28 places, which count as 2 more."""
    model = four_blocks()
    enable_loss(model)
    enable_layouts(model)
    engine = engine_of(ranks, 2, model)
    tokens = row_of(10)[0][None]
    inputs = {"input_ids": tokens, "position_ids": torch.arange(10).clamp(max=6)[None], "targets": tokens}
    shared = PrefixLayout([(6, [1, 1, 1, 1])], tokens.device).model_inputs(tokens.device)
    assert backward_counting(engine, engine.forward(**inputs)) == 1
    assert backward_counting(engine, engine.forward(**inputs, **shared)) == 2
