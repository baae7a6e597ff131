"""model.compile gives the results of the plain model, compiles each kernel once, and falls back if it cannot."""

import copy
import functools
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch._dynamo.utils import counters
from transformers import CONFIG_MAPPING, AutoModelForCausalLM

from rlhf_cli.distributed.engine import gathered_for_generation
from rlhf_cli.distributed.frozen import FrozenModel
from rlhf_cli.distributed.ranks import Ranks, first_problem
from rlhf_cli.distributed.tiled_mlp import enable_tiled_mlp
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.compiled import probe
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.lora import add_lora, merged_copies
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.ops import compiler, fused, low_rank
from rlhf_cli.options.schema import LoraConfig
from rlhf_cli.rollout.builtin.decoder import open_decoder
from rlhf_cli.rollout.builtin.graphs import Graphs
from tests.support import rollout_cases, simulated_gpu
from tests.support.dist_cases import make
from tests.support.families import FAMILIES, family_model
from tests.support.notices import record_notices
from tests.support.ranks import fork_context
from tests.support.tiny_models import SIZES, noisy, tiny_model

ALONE = Ranks(0, 1, 0, torch.device("cpu"))
ALL_PARTS = "norms, MLP activations, RoPE, softmax"
PARTS = {
    "gpt2": "softmax",
    "opt": "softmax",
    "gpt_neox": "RoPE, softmax",
    "llama4": "norms, MLP activations",
    "gpt_oss": "norms, softmax",
    "deepseek_v3": "norms, MLP activations, softmax",
    "nemotron_h": "norms, softmax",
    "granitemoehybrid": "norms, MLP activations, softmax",
}


@contextmanager
def compiling_with(compile_function):
    with (
        mock.patch.object(compiler, "compile_function", compile_function),
        mock.patch.dict(compiler._compiled, clear=True),
    ):
        yield


@contextmanager
def counting_kernels():
    """The formulas run uncompiled. Yields the names of those that were called."""
    calls = []

    def counted(function):
        return lambda *args: calls.append(function.__name__) or function(*args)

    with compiling_with(counted):
        yield calls


def build(name="llama", **changes):
    model = family_model(name, **changes).train()
    enable_loss(model)
    return model


def compile_alone(model):
    """Returns the line that the user reads."""
    lines = []
    probe.compile_model(model, model, ALONE.device, record_notices(lines).append)
    (line,) = lines
    return line


def batch(shape=(2, 9), seed=0):
    tokens = torch.randint(5, 50, shape, generator=torch.Generator().manual_seed(seed))
    return {"input_ids": tokens, "targets": tokens.roll(-1, 1)}


def loss_and_gradients(model, shape=(2, 9)):
    model.zero_grad()
    loss = model(**batch(shape))
    loss.backward()
    return {"loss": loss.detach()} | {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def assert_close(found, expected, tolerance=1e-5):
    assert found.keys() == expected.keys()
    floor = 1e-3 * max(value.norm() for name, value in expected.items() if name != "loss")  # some are zero in theory
    for name, value in expected.items():
        assert (found[name] - value).norm() <= tolerance * max(value.norm(), floor), name


@pytest.mark.parametrize("name", FAMILIES)
def test_every_family_has_the_plain_loss_and_gradients(name):
    model = build(name)
    expected = loss_and_gradients(model)
    parts = PARTS.get(name, ALL_PARTS)
    with counting_kernels() as calls:
        line = compile_alone(model)
        calls.clear()
        assert_close(loss_and_gradients(model), expected)
    assert line == f"model: compiled {parts}"
    assert ("_gradient" in calls) == ("softmax" in parts)
    assert ("_norm_gradients" in calls) == ("norms" in parts)
    assert bool({"_gate_gradients", "_halves_gradient"} & set(calls)) == ("MLP" in parts)
    assert ("_rotation_gradient" in calls) == ("RoPE" in parts)


@pytest.mark.parametrize("name", ["llama", "gemma3_text", "olmo3", "qwen3_moe"])
def test_bf16_rounds_where_the_family_does(name):
    model = build(name).bfloat16()
    expected = model(batch()["input_ids"]).logits
    with counting_kernels():
        assert compile_alone(model) == f"model: compiled {ALL_PARTS}"
        assert torch.equal(model(batch()["input_ids"]).logits, expected)


@pytest.mark.parametrize(
    ("kind", "settings", "parts"),
    [
        ("cohere", {}, "MLP activations"),  # RoPE on interleaved pairs
        ("seed_oss", {"residual_dropout": 1e-4}, "norms, RoPE"),
        ("llama", {"hidden_act": "relu"}, "norms, RoPE"),
        ("falcon_h1", {"mlp_multipliers": [2.0, 1.0], **FAMILIES["falcon_h1"].settings}, "norms, RoPE"),
    ],
)
def test_modules_that_compute_something_else_keep_their_code(kind, settings, parts):
    known = vars(CONFIG_MAPPING[kind]())
    sizes = {key: value for key, value in SIZES.items() if key in known}
    model = AutoModelForCausalLM.from_config(CONFIG_MAPPING[kind](**sizes | settings))
    enable_loss(model)
    with counting_kernels():
        assert compile_alone(model) == f"model: compiled {parts}, softmax"


def test_rope_is_compiled_inside_a_decorator_which_still_runs(monkeypatch):
    model = build()
    attention = type(model.model.layers[0].self_attn)
    forward = attention.forward

    @functools.wraps(forward)
    def doubled(*args, **kwargs):
        output, weights = forward(*args, **kwargs)
        return 2 * output, weights

    monkeypatch.setattr(attention, "forward", doubled)
    expected = loss_and_gradients(model)
    with counting_kernels() as calls:
        compile_alone(model)
        calls.clear()
        assert_close(loss_and_gradients(model), expected)
    assert "_rotation_gradient" in calls


def test_adapters_tiles_and_checkpointing_keep_their_gradients():
    model = noisy(add_lora(family_model("qwen3", use_cache=False), LoraConfig(enabled=True, r=2))).train()
    enable_gradient_checkpointing(plain_model(model))
    enable_tiled_mlp(model)
    enable_loss(model)
    expected = loss_and_gradients(model)
    with counting_kernels() as calls:
        compile_alone(model)
        calls.clear()
        assert_close(loss_and_gradients(model), expected)
    assert calls.count("_gate_gradients") == 2 * 8, "two blocks of eight tiles"


def adapted(**settings):
    model = add_lora(family_model("qwen2"), LoraConfig(enabled=True, r=2, **settings))  # some layers have a bias
    enable_loss(model.train())
    return model


@pytest.mark.parametrize(
    ("settings", "num_fused"), [({}, 14), ({"use_rslora": True}, 14), ({"use_dora": True}, 0), ({"dropout": 0.1}, 0)]
)
def test_plain_adapters_are_fused_with_the_gradients_of_peft(settings, num_fused):
    model = noisy(adapted(**settings))
    torch.manual_seed(0)
    expected = loss_and_gradients(model)
    with counting_kernels(), mock.patch.object(low_rank, "adapted_linear", wraps=low_rank.adapted_linear) as kernel:
        assert ("adapters" in compile_alone(model)) == bool(num_fused)
        kernel.reset_mock()
        torch.manual_seed(0)
        assert_close(loss_and_gradients(model), expected)
    assert kernel.call_count == num_fused


@pytest.mark.parametrize("alpha", [4, 3])
def test_an_adapter_rounds_exactly_as_in_peft(alpha):
    model = noisy(adapted(alpha=alpha)).bfloat16()
    expected = model(batch()["input_ids"]).logits
    with counting_kernels():
        assert "adapters" in compile_alone(model)
        assert torch.equal(model(batch()["input_ids"]).logits, expected)


def test_a_merged_adapter_is_not_added_again():
    model = noisy(adapted()).eval()
    expected = model(batch()["input_ids"]).logits
    with counting_kernels():
        compile_alone(model)
        with merged_copies(model):
            torch.testing.assert_close(model(batch()["input_ids"]).logits, expected)


def test_a_copy_uses_its_own_weights_and_other_models_are_unaffected():
    model = build()
    other = build()
    state = torch.get_rng_state()
    with counting_kernels() as calls:
        compile_alone(model)
        assert torch.equal(state, torch.get_rng_state())
        assert model.state_dict().keys() == other.state_dict().keys()
        twin = copy.deepcopy(model)
        noisy(model)
        calls.clear()
        expected = loss_and_gradients(other)
        assert not calls
        assert_close(loss_and_gradients(twin), expected)
        assert calls


def test_no_shape_or_mode_compiles_again():
    def without_code_generation(function, options, compile=torch.compile, **settings):
        return compile(function, backend="eager", **settings)

    model = build(use_cache=False)
    with compiling_with(compiler.compile_function), mock.patch.object(torch, "compile", without_code_generation):
        before = counters["stats"]["unique_graphs"]
        compile_alone(model)
        after = counters["stats"]["unique_graphs"]
        assert after - before == 10, "two passes each: norm, activation, RoPE of queries and of keys, softmax"
        for shape in ((1, 1), (1, 2), (3, 1), (1, 32), (2, 9)):
            loss_and_gradients(model, shape)
            with torch.no_grad():
                model(**batch(shape), logprobs=True, temperature=0.5)
        enable_gradient_checkpointing(model)
        loss_and_gradients(model)
        assert counters["stats"]["unique_graphs"] == after


@pytest.mark.slow
def test_inductor_builds_one_kernel_for_all_lengths():
    if missing := probe.missing_build_tools("c++"):
        pytest.skip(f"needs {missing}")
    norm = family_model("llama").model.norm
    form = fused.NormForm(norm.variance_epsilon, adds_one=False, rounds_first=True)
    before = counters["stats"]["unique_graphs"]
    # Testing the CPU's vector instructions, and precompiling headers, would take longer than the kernel.
    quickly = torch._inductor.config.patch({"cpp.vec_isa_ok": True, "cpp_cache_precompile_headers": False})
    with compiling_with(compiler.compile_function), quickly:
        for length in (probe.PROBE_ROWS, 2, 5000):
            hidden = torch.randn(1, length, len(norm.weight))
            torch.testing.assert_close(fused.rms_norm(hidden, norm.weight, form), norm(hidden))
    assert counters["stats"]["unique_graphs"] == before + 1


def test_a_failed_build_leaves_the_plain_model(monkeypatch):
    monkeypatch.setattr(probe, "missing_build_tools", lambda language: None)
    model = build()
    expected = model(**batch())
    with compiling_with(mock.Mock(side_effect=OSError("no compiler\nand a long trace"))):
        line = compile_alone(model)
        assert model(**batch()) == expected
    assert "OSError: no compiler)" in line
    assert "model.compile" in line


def test_a_missing_compiler_is_named(tmp_path, monkeypatch):
    monkeypatch.delenv("CXX", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    with compiling_with(mock.Mock(side_effect=OSError)):
        assert "C++ compiler (package build-essential)" in compile_alone(build())


def test_a_failure_of_the_reference_leaves_the_plain_model(monkeypatch):
    monkeypatch.setattr(torch.autograd, "grad", mock.Mock(side_effect=OSError))
    assert "uncompiled" in compile_alone(build())


@pytest.mark.parametrize(
    "wrong", ["norm_formula", "_norm_gradients", "_gate_gradients", "_rotation_gradient", "_statistics", "_gradient"]
)
@pytest.mark.parametrize("factor", [1.001, float("nan")])
def test_a_wrong_kernel_fails_the_probe(wrong, factor):
    def miscompile(function):
        def call(*args):
            result = function(*args)
            return (*result[:-1], result[-1] * factor) if isinstance(result, tuple) else result * factor

        return call if function.__name__ == wrong else function

    model = build()
    expected = loss_and_gradients(model)
    with compiling_with(miscompile):
        assert compile_alone(model).startswith("warning:")
        assert_close(loss_and_gradients(model), expected, tolerance=0)


@pytest.mark.parametrize("wrong", [None, "_noisy_argmax", "_logsumexp"])
def test_sampling_is_compiled_unless_a_single_row_is_wrong(wrong, monkeypatch, notice_handler):
    def miscompile(function):
        def call(*args):
            result = function(*args)
            result[0] -= int(function.__name__ == wrong)
            return result

        return call

    model = noisy(tiny_model())
    requests = rollout_cases.requests(6)
    expected = rollout_cases.ids(rollout_cases.run(model, requests))
    with compiling_with(miscompile):
        probe.compile_sampling(model, ALONE.device)
    with counting_kernels() as calls:
        assert rollout_cases.ids(rollout_cases.run(model, requests)) == expected
    assert bool(calls) == (wrong is None)
    assert len(notice_handler.notices) == (wrong is not None)


@pytest.mark.distributed
def test_all_ranks_fall_back_if_one_fails(ranks):
    model = build()
    lines = []
    with compiling_with(mock.Mock(side_effect=OSError) if ranks.rank == 1 else lambda function: function):
        assert not probe.compile_model(model, model, ranks.device, record_notices(lines).append, agree=first_problem)
    assert "OSError" in lines[0]


@pytest.mark.distributed
def test_a_sharded_reference_is_compiled(ranks):
    expected = build("qwen3_moe")(**batch())
    reference = FrozenModel(build("qwen3_moe"), "shard", ranks)
    lines = []
    with counting_kernels(), reference.gathered() as call:
        probe.compile_model(reference.module, call, ranks.device, record_notices(lines).append, agree=first_problem)
        assert call(**batch()).item() == pytest.approx(expected.item(), rel=1e-5)
    assert lines == [f"model: compiled {ALL_PARTS}"]


@pytest.mark.distributed
def test_zero3_trains_alike_and_generation_is_plain(ranks):
    def train(setting):
        engine = make(ranks, 3, model=build("qwen3_moe", mlp_only_layers=[0], use_cache=False))
        if probe.wants_compiling(setting, ranks.device):
            probe.compile_model(engine.module, engine.forward, ranks.device, print)
        calls.clear()
        found = []
        for step in range(2):
            loss = engine.forward(**batch((2, 5 + ranks.rank), step))
            engine.backward(loss)
            found += [loss.item(), engine.step(1e-3).item()]
        return found

    with counting_kernels() as calls:
        expected = train(None)
        assert not calls, "off by default on a CPU"
        assert train(True) == pytest.approx(expected, rel=1e-5)
        assert {"_norm_gradients", "_gate_gradients", "_halves_gradient", "_rotation_gradient"} <= set(calls)
        engine = make(ranks, 2, model=build())
        probe.compile_model(engine.module, engine.forward, ranks.device, print)
        calls.clear()
        with gathered_for_generation(engine) as model:
            model(input_ids=batch()["input_ids"])
        assert not calls


@pytest.mark.distributed
@pytest.mark.parametrize("stage", [2, 3])
def test_only_the_steps_of_a_graph_decode_with_the_compiled_kernels(ranks, stage):
    model = noisy(adapted()).eval()
    tokens = batch()["input_ids"]
    expected = model(tokens).logits[:, -1]
    engine = make(ranks, stage, model=model)
    lines = []
    with counting_kernels() as calls:
        probe.compile_model(engine.module, engine.forward, ranks.device, lines.append, twin=engine.unhooked)
        calls.clear()
        with gathered_for_generation(engine) as generating, torch.no_grad():
            decoder = open_decoder(plain_model(generating), 2, 16, 2)
            decoder.prefill(list(tokens.numpy()))
            step = lambda: (decoder.step(tokens[:, -1:], torch.full((2, 1), tokens.shape[1] - 1))[:, 0], None)
            torch.testing.assert_close(step()[0], expected)
            assert not calls
            with mock.patch.object(Graphs, "_graph", return_value=None):  # as in the first step of a shape
                torch.testing.assert_close(Graphs(decoder.model, list).run((2, 1), step), expected)
    assert set(calls) == {"norm_formula", "gate_formula", "rotation_formula"}
    assert ("adapters" in lines[0]) == (stage == 2), "ZeRO-3 gathers a weight when its module is called"


def on_simulated_gpu(breaks_products):
    """What the user reads, and the largest error of the log-probabilities, given the hidden states."""
    simulated_gpu.install()
    model = build().to(simulated_gpu.GPU, torch.bfloat16)
    model.lm_head.weight.data.mul_(10)
    addmm = torch.addmm
    if breaks_products:
        torch.addmm = lambda *args, **kwargs: addmm(*args, **kwargs | {"beta": 0})
    lines = []
    probe.compile_model(model, model, simulated_gpu.GPU, record_notices(lines).append)
    inputs = {name: tensor.cuda() for name, tensor in batch().items()}
    logits = model.model(inputs["input_ids"]).last_hidden_state.double() @ model.lm_head.weight.double().T
    expected = logits.log_softmax(-1).gather(-1, inputs["targets"][..., None]).flatten()
    return lines, (model(**inputs, logprobs=True).logprobs - expected).abs().max().item()


@pytest.mark.distributed
@pytest.mark.parametrize("breaks_products", [False, True])
def test_a_gpu_keeps_the_logits_in_fp32_if_its_products_pass_the_probe(breaks_products):
    with ProcessPoolExecutor(1, fork_context()) as pool:
        lines, error = pool.submit(on_simulated_gpu, breaks_products).result()
    assert lines[-1] == f"model: compiled {ALL_PARTS}"
    assert lines[0].startswith("warning:") == breaks_products
    assert error > 1e-2 if breaks_products else error < 1e-4
