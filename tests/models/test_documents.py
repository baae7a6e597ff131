"""Attention without a dense mask gives the losses and gradients of one document at a time, or is not used."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from rlhf_cli.data.batches import IGNORED
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout import long_rows, varlen
from rlhf_cli.models.layout.documents import Documents, documents_min_length, takes_joined_rows, why_no_documents
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.recurrent import num_attention_layers
from rlhf_cli.models.layout.shared_prefix import PrefixLayout, _Select
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.training.run.model.attention import prepare_attention
from tests.support import flash_stand_in
from tests.support.families import FAMILIES, NOT_PACKED, automatic_model, family_model
from tests.support.flash_stand_in import forget_checks, varlen_on_cpu
from tests.support.notices import record_notices

CPU = torch.device("cpu")
ROWS = [(9, 1, 14), (17, 7)]  # the lengths of their documents; the windows of the families have 6 tokens


@pytest.fixture(autouse=True)
def one_rank_without_earlier_checks(monkeypatch):
    monkeypatch.setattr("rlhf_cli.distributed.ranks.gather_objects", lambda value: [value])
    forget_checks()
    yield
    forget_checks()


def prepared(name, is_packed=True, is_allowed=True):
    """A model after the start of a run, and the run's warnings."""
    model = automatic_model(name).train()
    enable_loss(model)
    said = record_notices()
    config = SimpleNamespace(model=SimpleNamespace(varlen_attention=is_allowed))
    run = SimpleNamespace(config=config, ranks=Ranks(0, 1, 0, CPU))
    prepare_attention(model, model, run, is_packed=is_packed)
    return model, said


def eager_model(name):
    model = family_model(name).train()
    model.set_attn_implementation("eager")
    return model


def documents_of(rows):
    generator = torch.Generator().manual_seed(0)
    return [[torch.randint(20, 50, (length,), generator=generator) for length in row] for row in rows]


def with_gradients(model, loss):
    return loss.detach(), torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)


def one_by_one(model, rows):
    documents = [ids for row in documents_of(rows) for ids in row]
    losses = [cross_entropy(model(ids[None]).logits[0, :-1], ids[1:], reduction="sum") for ids in documents]
    return with_gradients(model, sum(losses) / 40)


def together(model, rows):
    def joined(change):
        return torch.stack([torch.cat([change(ids) for ids in row]) for row in documents_of(rows)])

    loss = model(
        input_ids=joined(lambda ids: ids),
        position_ids=joined(lambda ids: torch.arange(len(ids))),
        targets=joined(lambda ids: torch.cat([ids[1:], torch.tensor([IGNORED])])),
    )
    return with_gradients(model, loss / 40)


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("name", [name for name in FAMILIES if name not in NOT_PACKED])
@pytest.mark.exhaustive_cases(
    "qwen2",
    "phi3",
    "olmo3",
    "smollm3",
    "granite",
    "gpt_neox",
    "qwen3_5_moe",
    "qwen3_vl",
    "gemma3",
    "mistral3",
    "mixtral",
    "glm4_moe",
    "qwen3_next",
)
def test_packed_rows_have_the_loss_and_gradients_of_separate_ones(name):
    with varlen_on_cpu() as calls:
        model, said = prepared(name)
        assert not said
        assert documents_min_length(model) == 0
        expected = one_by_one(eager_model(name), ROWS)
        calls.clear()
        assert_equal(together(model, ROWS), expected)
        lacks_kernel = name in ("deepseek_v3", "gemma2")  # two widths, a soft cap
        assert calls == ([] if lacks_kernel else [48] * num_attention_layers(model))
    assert_equal(together(model, ROWS), expected)  # one call for each document


def test_unpacked_rows_use_the_kernel_from_the_length_of_the_window():
    with varlen_on_cpu() as calls:
        model, _ = prepared("mistral", is_packed=False)
        enable_gradient_checkpointing(model)
        for length, num_calls in ((5, 0), (15, 4)):
            rows = [(length,), (length,)]
            expected = one_by_one(model, rows)
            calls.clear()
            assert_equal(together(model, rows), expected)
            assert len(calls) == num_calls


def test_flash_attention_keeps_its_own_call_for_packed_rows(monkeypatch):
    monkeypatch.setattr("rlhf_cli.models.layout.documents.why_no_layout", lambda model, with_borders: None)
    model = family_model("llama")
    assert why_no_documents(model) is None
    assert not takes_joined_rows(model)
    model.config._attn_implementation_internal = "flash_attention_2"
    assert "flash" in why_no_documents(model)
    assert takes_joined_rows(model)


def test_the_option_and_a_model_without_windows_keep_the_plain_path():
    assert documents_min_length(prepared("llama", is_packed=False)[0]) is None
    with varlen_on_cpu():
        assert documents_min_length(prepared("mistral", is_allowed=False)[0]) is None
        assert varlen.varlen_kernel(Heads(CPU, torch.float32, 4, 2, 8, 8), None, None) is None


@pytest.mark.parametrize("name", ["llama", "gemma3_text"])
def test_shared_prompts_take_one_call_per_layer(name):
    groups = [(9, (3, 8)), (0, (2, 4)), (2, (7,))]
    ids = torch.randint(20, 50, (1, 35), generator=torch.Generator().manual_seed(0))
    ranges = [part for n, lengths in groups for part in (range(n), *(range(n, n + length) for length in lengths))]
    inputs = {"input_ids": ids, "position_ids": torch.tensor([[i for part in ranges for i in part]]), "targets": ids}

    def computed(model):
        return with_gradients(model, model(**inputs, **PrefixLayout(groups, CPU).model_inputs(CPU)) / 35)

    model, _ = prepared(name)
    expected = computed(model)  # tests/models/test_shared_prefix.py compares this path with plain rows
    with varlen_on_cpu() as calls:
        computed(model)
        calls.clear()
        assert_equal(computed(model), expected)
        assert calls == [35, 35]


def test_the_gradients_of_a_shared_prompt_are_summed_in_fp32():
    states = torch.ones(1, 1, dtype=torch.bfloat16, requires_grad=True)
    _Select.apply(states, torch.zeros(512, dtype=torch.int64)).sum().backward()
    assert states.grad.item() == 512  # sums in bf16 stop growing at 256


@pytest.mark.parametrize(("rows", "varlen_tokens"), [(ROWS, [10, 7]), ([(15,), (15,)], []), ([(3, 12), (15,)], [3])])
def test_long_documents_get_calls_of_their_own(rows, varlen_tokens, monkeypatch):
    monkeypatch.setattr(long_rows, "has_cudnn", lambda device: True)
    monkeypatch.setattr(long_rows, "MIN_TOKENS", 12)
    monkeypatch.setattr(long_rows, "LENGTH_STEP", 4)
    with varlen_on_cpu() as calls:
        model, said = prepared("llama")
        expected = one_by_one(model, rows)
        calls.clear()
        assert_equal(together(model, rows), expected)
    assert (calls, said) == (varlen_tokens * 2, [])


def merging_documents(kernel, first):
    def changed(*args, **options):
        query_starts, key_starts = (torch.cat([starts[:1], starts[2:]]) for starts in args[first : first + 2])
        return kernel(*args[:first], query_starts, key_starts, *args[first + 2 :], **options)

    return changed


def with_option(kernel, name, change):
    return lambda *args, **options: kernel(*args, **options | {name: change(options[name])})


def longer(window):
    return window + (window >= 0)


def unavailable(*args, **options):
    raise RuntimeError("no kernel image")


FAULTS = {
    "merged documents": {"forward": merging_documents(flash_stand_in.forward, 3)},
    "merged documents in the backward pass": {"backward": merging_documents(flash_stand_in.backward, 6)},
    "longer window": {"forward": with_option(flash_stand_in.forward, "window_size_left", longer)},
    "longer window in the backward pass": {
        "backward": with_option(flash_stand_in.backward, "window_size_left", longer)
    },
    "default scale": {"forward": with_option(flash_stand_in.forward, "scale", lambda scale: None)},
    "no kernel": {"forward": unavailable},
}


@pytest.mark.parametrize("fault", [None, *FAULTS])
def test_the_check_tells_faults_from_rounding_in_bf16(fault, notice_handler):
    with varlen_on_cpu(**FAULTS.get(fault, {})):
        kernel = varlen.varlen_kernel(Heads(CPU, torch.bfloat16, 4, 2, 128, 128), 4096, None)
        assert (kernel is None) == bool(notice_handler.notices) == (fault is not None)


def test_a_run_with_a_wrong_kernel_warns_and_computes_the_right_result():
    with varlen_on_cpu(**FAULTS["longer window"]) as calls:
        model, said = prepared("mistral")
        calls.clear()
        assert_equal(together(model, ROWS), one_by_one(model, ROWS))
    assert not calls
    assert ["varlen" in line for line in said] == [True]


def test_a_layout_that_merges_documents_fails_the_probe_of_the_model():
    with mock.patch.object(Documents, "attend", lambda layout, kernels, *states: kernels.rows(*states)):
        model, said = prepared("llama")
    assert documents_min_length(model) is None
    assert len(said) == 1


def test_a_check_inside_a_checkpointed_block_leaves_no_trace():
    def block(states):
        attend = varlen.varlen_kernel(Heads.of(states, states, states), None, None)
        return attend(states, states, states, varlen.Spans.of([2, 3], [2, 3], CPU)).square().sum()

    states = torch.randn(5, 2, 8, requires_grad=True)
    random_state = torch.get_rng_state()
    with varlen_on_cpu():
        found = torch.autograd.grad(checkpoint(block, states, use_reentrant=False), states)
        assert_equal(found, torch.autograd.grad(block(states), states))
    assert torch.equal(torch.get_rng_state(), random_state)
