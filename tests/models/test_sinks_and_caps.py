"""gpt-oss and Gemma 2 give the results of transformers' eager attention, in memory that is linear in the length."""

from contextlib import nullcontext

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from rlhf_cli.models.layout import blockwise
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.row_layout import enable_layouts
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.layout.sinks_and_caps import BLOCKWISE
from rlhf_cli.models.layout.varlen_sinks import sink_kernel
from rlhf_cli.models.load import load_policy, meta_model
from rlhf_cli.models.memory import block_sizes
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.options.schema import ReadModelConfig
from tests.support import flash_stand_in
from tests.support.families import automatic_model, family_config, write_family
from tests.support.flash_stand_in import varlen_on_cpu
from tests.support.saved_bytes import saved_bytes

CPU = torch.device("cpu")
CHANGES = {"gpt_oss": {}, "gemma2": {"attn_logit_softcapping": 0.5, "query_pre_attn_scalar": 2}}
IDS = torch.randint(5, 50, (2, 19), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(blockwise, "MAX_BLOCK", 8)


@pytest.fixture(params=["gemma2", "gpt_oss", "gpt_oss-fused"])
def models(request, tmp_path):
    """Ours and transformers'."""
    name, _, is_fused = request.param.partition("-")
    write_family(tmp_path, name, **CHANGES[name])
    model = load_policy(ReadModelConfig(), tmp_path, torch.float32)
    assert model.config._attn_implementation == BLOCKWISE
    with varlen_on_cpu() if is_fused else nullcontext() as calls:
        yield model, AutoModelForCausalLM.from_pretrained(tmp_path, attn_implementation="eager")
    assert not is_fused or min(calls) <= IDS.numel(), "the kernel ran only in its check"


def assert_same(models, *logits):
    results = []
    for model, found in zip(models, logits, strict=True):
        results.append((found, torch.autograd.grad(found.sin().mean(-1).sum(), list(model.parameters()))))
    torch.testing.assert_close(*results, atol=2e-5, rtol=1e-4)


def test_rows_with_and_without_padding(models):
    enable_gradient_checkpointing(models[0].train())
    for padding in (0, 7):
        mask = torch.arange(19) >= torch.tensor([[0], [padding]])
        assert_same(models, *(model(IDS, attention_mask=mask).logits[mask] for model in models))


def test_shared_prompts(models):
    model, eager = models
    enable_layouts(model)
    positions = torch.tensor([[*range(13), *range(9, 15)]])
    found = model(IDS[:1], position_ids=positions, **PrefixLayout([(9, (4, 6))], CPU).model_inputs(CPU)).logits
    second = eager(torch.cat([IDS[:1, :9], IDS[:1, 13:]], 1)).logits[:, 9:]
    assert_same(models, found, torch.cat([eager(IDS[:1, :13]).logits, second], 1))


@torch.no_grad()
def test_prefill_and_decoding(models):
    model, eager = models
    options = {"max_new_tokens": 3, "return_dict_in_generate": True, "output_logits": True, "use_cache": True}
    torch.testing.assert_close(model.generate(IDS, **options).logits, eager.generate(IDS, **options).logits)


class LargestTensor(TorchDispatchMode):
    size = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        if isinstance(result, torch.Tensor):
            self.size = max(self.size, result.numel())
        return result


@pytest.mark.parametrize("name", CHANGES)
def test_memory_and_its_estimate_are_linear(name, monkeypatch):
    monkeypatch.setattr(blockwise, "MAX_BLOCK", 64)
    model = automatic_model(name)
    sizes = []
    for length in (256, 512):
        with LargestTensor() as largest, saved_bytes(model.parameters()) as saved:
            model(torch.full((1, length), 7), use_cache=False).logits.sum().backward()
        planned = sum(block_sizes.activations_per_position(model, torch.float32, length, by_document=True))
        sizes.append(torch.tensor([largest.size, sum(saved.values()), length * planned]))
    assert (sizes[1] / sizes[0]).max() < 2.05
    assert 512 * block_sizes.scores_per_position(model, torch.float32, 512) == pytest.approx(4 * largest.size, rel=0.01)


def ignoring_the_given_sums(gradient, query, key, value, output, log_sums, *spans, **options):
    own = flash_stand_in.forward(query, key, value, *spans, **options)[:2]
    return flash_stand_in.backward(gradient, query, key, value, *own, *spans, **options)


@pytest.mark.parametrize("backward", [flash_stand_in.backward, ignoring_the_given_sums])
def test_the_check_tells_a_wrong_gradient_from_rounding_in_bf16(backward, notice_handler):
    with varlen_on_cpu(backward=backward):
        kernel = sink_kernel(Heads(CPU, torch.bfloat16, 8, 1, 64, 64), 128, None, torch.zeros(8))
    assert (kernel is None) == bool(notice_handler.notices) == (backward is ignoring_the_given_sums)


def test_eager_attention_stays_if_it_is_asked_for_or_has_another_formula(monkeypatch, notice_handler):
    assert meta_model(family_config("gpt_oss"), attn_implementation="eager").config._attn_implementation == "eager"
    function = "transformers.models.gpt_oss.modeling_gpt_oss.eager_attention_forward"
    monkeypatch.setattr(function, lambda layer, query, *_, **__: (query.transpose(1, 2), None))
    assert meta_model(family_config("gpt_oss")).config._attn_implementation == "eager"
    assert len(notice_handler.notices) == 1
