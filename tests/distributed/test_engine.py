"""The engine trains as plain PyTorch does, on any number of ranks and at any ZeRO stage."""

from __future__ import annotations

import ctypes
import gc
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from torch import nn

from rlhf_cli.distributed import engine as engines
from rlhf_cli.distributed import zero_state
from rlhf_cli.distributed.frozen import FrozenModel
from rlhf_cli.distributed.ranks import Ranks, barrier
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import DTYPES, load_policy
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory.estimate import steps_in_place
from rlhf_cli.options.schema import DeepspeedConfig, LoraConfig, ModelConfig
from rlhf_cli.reporting.metrics import private_memory_gb
from tests.support.dist_cases import (
    difference,
    first_moments,
    make,
    one_step,
    tiny_llama,
    train_plain,
    weights,
    zero_config,
)
from tests.support.families import FAMILIES, family_model
from tests.support.image_families import write_image_model
from tests.support.launch_case import until
from tests.support.ppo_models import open_train_read, ppo_config, write_adapter_run, write_policy_run
from tests.support.ranks import Pools
from tests.support.tiny_models import tiny_model

pytestmark = pytest.mark.distributed


@pytest.mark.parametrize(
    ("stage", "micro", "changes"),
    [
        (0, 1, {"max_grad_norm": 0.0}),
        (2, 4, {}),
        (2, 2, {"offload": True}),
        (3, 2, {}),
        (3, 2, {"offload": True}),
    ],
)
def test_fp32_equals_plain_torch(ranks: Ranks, stage: int, micro: int, changes: dict[str, Any]) -> None:
    """After each second step the model is read in every way. Under ZeRO-3 a forward without a backward would leave
    weights on their way that nobody waits for."""
    engine, tokens = make(ranks, stage, **changes), torch.arange(10)[None]
    done = []
    for step in range(5):
        done.append(one_step(engine, step, micro))
        if step % 2:
            continue
        with torch.no_grad():
            logits = engine.forward(input_ids=tokens).logits
        weights(engine)
        engine.module.train()
        with engines.gathered_for_generation(engine) as module, torch.inference_mode():
            assert not module.training
            for _ in range(1 + 3 * ranks.rank):  # ranks need not keep in step
                assert torch.equal(module(input_ids=tokens).logits, logits)
            module.generate(tokens[:, :3], do_sample=False, max_new_tokens=2 + 4 * ranks.rank, pad_token_id=0)
        assert engine.module.training
        with torch.inference_mode():
            assert torch.equal(engine.forward(input_ids=tokens).logits, logits)
        with engines.gathered(engine.module.parameters()):
            pass
    if stage == 3:
        traced = engine.inner.optimizer.parameter_offload.get_param_coordinator().is_complete_trace()
        assert traced, "each evaluation would slow the training after it down"
    found = weights(engine)
    engine.destroy()

    expected, plain = train_plain(**{key: value for key, value in changes.items() if key == "max_grad_norm"})
    assert sum(norm > 1.0 for _, norm in expected) >= 3  # clipping takes part
    assert np.allclose(done, expected, rtol=0, atol=1e-5)
    assert difference(found, plain) < 1e-5 if ranks.is_main else not found


@pytest.mark.parametrize(("stage", "dtype"), [(1, "bf16"), (3, "fp32")])
def test_a_broken_gradient_changes_nothing(ranks: Ranks, stage: int, dtype: str) -> None:
    """One that is NaN on the last rank, neither now nor in the good step after it."""
    good = []
    for broken in (False, True):
        engine = make(ranks, stage, dtype)
        if broken:
            before, factor = weights(engine), float("nan") if ranks.rank == ranks.world_size - 1 else 1.0
            assert (one_step(engine, 0, factor=factor)[1], engine.skipped) == (float("inf"), True)
            assert all(np.array_equal(before[n], w) for n, w in weights(engine).items())
        good.append((one_step(engine, 0), engine.skipped))
        engine.destroy()
    assert good[0] == good[1]
    assert not engine.skipped


# --- what is assumed about DeepSpeed's private parts: a failure after an upgrade says what no longer holds


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_unmanaged_accumulation(ranks: Ranks, stage: int) -> None:
    """Any number of backward calls add up in fp32, and step() clears them: with a first beta of 0 Adam's mean is the
    gradient, here after 3, 1 and 65 calls.

    Sums over the ranks, which see 1 and 2 times the inputs: 3 * 3 = 9; 3 * 2 = 6; 3 * (1 + 64/512) = 3.375. Summed in
    bf16, 3 + 3/512 would stay 3.
    """
    model = torch.nn.Linear(2, 1, bias=False)
    engine = make(ranks, stage, "bf16", model=model, betas=[0.0, 0.9], max_grad_norm=0.0)
    for inputs, total in (([1.0, 1.0, 1.0], 9.0), ([2.0], 6.0), ([1.0] + [2.0**-9] * 64, 3.375)):
        for value in inputs:
            engine.backward(engine.forward(torch.tensor([[value * (ranks.rank + 1), 0.0]]).bfloat16()).float().sum())
        engine.step(1e-3)
        found = float(first_moments(engine)["weight"][0, 0])
        assert found == total, f"managed_gradient_accumulation=false or data_types.grad_accum_dtype changed: {found}"
    engine.destroy()


def test_nothing_is_compiled(ranks: Ranks) -> None:
    from deepspeed import comm

    make(ranks, 1).destroy()
    from deepspeed.runtime.zero.muon.original_muon import muon_update

    assert comm.comm.cdb.shm_comm_op is None, "DeepSpeed no longer asks ops.__compatible_ops__ before it builds this"
    compiled = hasattr(muon_update, "_torchdynamo_orig_callable")
    assert not compiled, "DeepSpeed compiles Muon by another way than runtime.compiler.compile"


def test_the_names_that_we_only_assign_or_delete_exist(ranks: Ranks) -> None:
    """No other test would notice a new name. Those that we read raise in the tests of the files that read them."""
    from deepspeed.accelerator import cuda_accelerator
    from torch.distributed import distributed_c10d

    assert "pynvml" in cuda_accelerator.CUDA_Accelerator.available_memory.__code__.co_names
    assert "default_pg_nccl_timeout" in distributed_c10d._get_default_timeout.__code__.co_names
    engine = make(ranks, 3)
    one_step(engine, 0, 2)
    assert "_global_grad_norm" in type(engine.inner)._take_model_step.__code__.co_names
    found = {name for owner in [*engine.module.modules(), *engine.module.parameters()] for name in vars(owner)}
    assert found >= set(engines.LEFTOVERS)
    engine.destroy()


def test_engines_over_one_base_read_in_turns(ranks: Ranks, tmp_path: Path) -> None:
    """PPO's hydra under ZeRO-3: weights that one engine gathers ahead are the other one's, too."""
    policy, adapter = tmp_path / "sft", tmp_path / "rm"
    if ranks.is_main:
        write_adapter_run(adapter, write_policy_run(policy, tiny_model(layers=1)))
    barrier()
    found = []
    for stage in (2, 3):
        config = ppo_config(policy, [{"path": str(adapter)}], lora={"enabled": True, "r": 2}, sharing="hydra")
        config.deepspeed = zero_config(stage)
        _, trained, readings = open_train_read(ranks, str(tmp_path / str(stage)), config, steps=1)
        found.append(trained["policy"] | trained["critic"] | readings)
    assert difference(*found) < 1e-5


# --- weights that are loaded sharded


@pytest.mark.parametrize(("dtype", "lora", "rounding"), [("fp32", False, 1e-5), ("bf16", True, 3e-2)])
def test_sharded_loading(ranks: Ranks, tmp_path: Path, dtype: str, lora: bool, rounding: float) -> None:
    """A model that was loaded sharded, and got new tokens, trains as one that was loaded whole."""
    if ranks.is_main:
        tiny_llama(tied=not lora).save_pretrained(tmp_path)
    barrier()
    found = []
    for stage in (2, 3):
        with engines.sharded_loading(zero_config(stage), DTYPES[dtype]):
            model: Any = load_policy(ModelConfig(), tmp_path, DTYPES[dtype], num_tokens=36)
        assert any(hasattr(p, "ds_id") for p in model.parameters()) == (stage == 3)
        if lora:
            model = add_lora(model, LoraConfig(enabled=True, r=3), seed=ranks.rank)  # rank 0's is everybody's
            for parameter in model.parameters():
                if parameter.requires_grad:
                    parameter.data = parameter.data.float()  # what is added after loading may have another dtype
        assert enable_loss(model).path == "fused"
        engine = make(ranks, stage, dtype, model=model)
        before = weights(engine)
        losses = [one_step(engine, step)[0] for step in range(3)]
        trained = engines.gathered_state_dict(engine, only_trainable=True)
        assert all(n in trained or np.array_equal(before[n], weight) for n, weight in weights(engine).items())
        others = {n: (b.dtype, b.tolist()) for n, b in engine.module.named_buffers()}  # rotary frequencies stay fp32
        others |= {n: tensor.dtype for n, tensor in trained.items()}
        found.append((losses, {n: t.float().numpy() for n, t in trained.items()}, others))
        engine.destroy()
    assert np.allclose(found[0][0], found[1][0], rtol=0, atol=rounding)
    assert found[0][2] == found[1][2]
    if ranks.is_main:
        assert difference(found[0][1], found[1][1]) < rounding
        assert len(trained) == (28 if lora else 21)  # 2 layers x 7 x (A, B); both names of tied weights
        assert lora or trained["lm_head.weight"] is trained["model.embed_tokens.weight"]


def buffers_that_sharding_changes(ranks, folder):
    changed = []
    for name in FAMILIES:
        path = Path(folder, name)
        model = family_model(name)
        model.save_pretrained(path)
        expected = dict(type(model).from_pretrained(path, dtype=torch.bfloat16).named_buffers())
        with engines.sharded_loading(zero_config(3), torch.bfloat16):
            sharded = load_policy(ModelConfig(), path, torch.bfloat16)
        assert all(hasattr(parameter, "ds_id") for parameter in sharded.parameters())
        for key, buffer in sharded.named_buffers():
            if buffer.dtype != expected[key].dtype or not torch.equal(buffer, expected[key]):
                changed.append(f"{name}: {key}")
    return changed


def test_sharded_loading_in_bf16_keeps_the_buffers_of_every_family(run_on_ranks, tmp_path):
    """The reference, vLLM and the saved model have RoPE's frequencies in fp32."""
    assert run_on_ranks(1, f"{__name__}:buffers_that_sharding_changes", folder=str(tmp_path)) == [[]]


def logits_after_a_sharded_load(ranks, path):
    assert "transformers.models.ministral3.modeling_ministral3" not in sys.modules
    with engines.sharded_loading(zero_config(3), torch.float32):
        load_policy(ModelConfig(), path, torch.float32)
    return load_policy(ModelConfig(), path, torch.float32)(torch.arange(8)[None]).logits.detach().numpy()


def test_a_wrapper_loads_again_after_its_first_load_was_sharded(tmp_path):
    model = family_model("mistral3")
    model.save_pretrained(tmp_path)
    with closing(Pools()) as fresh:
        [logits] = fresh.run(1, f"{__name__}:logits_after_a_sharded_load", path=str(tmp_path))
    np.testing.assert_allclose(logits, model.eval()(torch.arange(8)[None]).logits.detach(), atol=1e-5)


def shards_after_loading(ranks, path):
    with engines.sharded_loading(zero_config(3), torch.float32):
        sharded = load_policy(ModelConfig(), path, torch.float32)
    return {name: parameter.ds_tensor.numpy() for name, parameter in sharded.named_parameters()}


def test_sharded_loading_reads_a_wrapper_whose_part_class_cannot_be_imported(run_on_ranks, tmp_path):
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "head_dim": 8,
    }
    text = {**sizes, "num_key_value_heads": 2, "vocab_size": 64}
    config = transformers.VoxtralRealtimeConfig(text_config=text, audio_config=sizes)
    model = transformers.VoxtralRealtimeForConditionalGeneration(config)
    model.save_pretrained(tmp_path)
    shards = run_on_ranks(2, f"{__name__}:shards_after_loading", path=str(tmp_path))
    for name, expected in model.named_parameters():
        gathered = np.concatenate([shard[name] for shard in shards])[: expected.numel()]
        np.testing.assert_array_equal(gathered, expected.detach().flatten(), err_msg=name)


@pytest.mark.parametrize("is_transposed", [False, True], ids=["as_transformers_saves", "as_published"])
def test_sharded_loading_reads_both_layouts_of_experts(ranks, tmp_path, is_transposed):
    file = tmp_path / "model.safetensors"
    if ranks.is_main:
        write_image_model(tmp_path, "qwen3_vl_moe", moe_intermediate_size=24)
        stored = {name: tensor.clone() for name, tensor in load_file(file).items()}
        turned = {name: tensor.mT.contiguous() for name, tensor in stored.items() if ".experts." in name}
        save_file(stored | turned if is_transposed else stored, file, {"format": "pt"})
    barrier()
    experts = {name: t.mT if is_transposed else t for name, t in load_file(file).items() if ".experts." in name}
    with engines.sharded_loading(zero_config(3), torch.float32):
        model = load_policy(ModelConfig(), tmp_path, torch.float32)
    with engines.gathered(model.parameters()):
        found = {name: weight.data for name, weight in model.named_parameters() if ".experts." in name}
        assert found
        torch.testing.assert_close(found, experts, rtol=0, atol=0)


# --- models that are only read


def test_sharding_gives_memory_back(ranks: Ranks) -> None:
    """6 matrices of 2**24 bytes, half of which are this rank's."""

    def in_gb() -> float:
        ctypes.CDLL(None).malloc_trim(0)  # what is free counts as given back, see distributed.keep_freed_memory
        return private_memory_gb()

    before = in_gb()
    model = FrozenModel(nn.ParameterList(torch.ones(2048, 2048) for _ in range(6)), "shard", ranks)
    at_rest = in_gb() - before
    with model.gathered() as module:
        assert sum(float(p.sum()) for p in module.parameters()) != 0
        in_use = in_gb() - before
    assert at_rest < 0.6 * 6 / 64
    assert in_use > 1.4 * 6 / 64  # the share and the whole
    until(lambda: in_gb() - before < 0.6 * 6 / 64)  # gloo's thread may hold the gathered vector a little longer


# --- settings


def test_ds_config_passes_through_and_owns() -> None:
    user = {"zero_optimization": {"stage": 0, "reduce_bucket_size": 7}, "timers": {"throughput": {"enabled": True}}}
    config = engines.ds_config(DeepspeedConfig(json=user), torch.bfloat16, max_grad_norm=0.5)
    assert config["zero_optimization"] == {"stage": 1, "reduce_bucket_size": 7}
    assert config["timers"] == user["timers"]
    assert (config["bf16"], config["fp16"]) == ({"enabled": True}, {"enabled": False})
    assert config["gradient_clipping"] == 0.5
    assert user["zero_optimization"]["stage"] == 0
    assert config.keys() - user.keys() <= set(DeepspeedConfig.OWNED)  # the schema refuses these from the user


@pytest.mark.parametrize(
    ("json", "message"),
    [
        (
            {"zero_optimization": {"stage": 2, "reduce_bucket_size": "x", "nosuch": 1}},
            r"^deepspeed\.json\.zero_optimization\.reduce_bucket_size: got 'x'.*\n.*zero_optimization\.nosuch: got 1",
        ),
        ({"comms_logger": 3}, r"^deepspeed\.json: DeepSpeed cannot use these settings"),
    ],
)
def test_settings_that_deepspeed_refuses(json: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        engines.ds_config(DeepspeedConfig(json=json), torch.float32, max_grad_norm=0.5)


@pytest.mark.parametrize(
    ("world_size", "dtype", "zero", "expected"),
    [
        # One rank in fp32 divides no gradients; the bucket is no larger than the 6 elements of a Linear(2, 2).
        (1, "fp32", {"stage": 2, "overlap_comm": True}, {"stage": 1, "overlap_comm": False, "reduce_bucket_size": 6}),
        (1, "fp32", {"stage": 2, "cpu_offload": True}, {"stage": 2}),
        (1, "bf16", {"stage": 2}, {"stage": 2, "reduce_bucket_size": 6}),
        (1, "fp32", {"stage": 2, "offload_optimizer": {"device": "cpu"}}, {"stage": 2}),
        (1, "fp32", {"stage": 3, "reduce_bucket_size": 4}, {"stage": 3, "reduce_bucket_size": 4}),
        (2, "fp32", {"stage": 2}, {"stage": 2}),
    ],
)
def test_cheaper_settings_for_the_same_numbers(
    world_size: int, dtype: str, zero: dict[str, Any], expected: dict[str, Any]
) -> None:
    is_in_place = steps_in_place(DeepspeedConfig(json={"zero_optimization": zero}), DTYPES[dtype], world_size)
    engines._tune_zero(zero, engines.param_groups(nn.Linear(2, 2), 0.0), is_in_place)
    assert zero.items() >= expected.items()


def test_fp16_without_hardware_is_the_users_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engines.get_accelerator(), "is_fp16_supported", lambda: False)
    with pytest.raises(ModelError, match=r"^model\.dtype: fp16 does not run on this cpu; use bf16 or fp32$"):
        make(Ranks(0, 1, 0, torch.device("cpu")), 2, "fp16")


def bytes_in_tensors():
    storages = [found.untyped_storage() for found in gc.get_objects() if type(found) in (torch.Tensor, nn.Parameter)]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def test_zero3_holds_gradients_only_during_a_step(ranks):
    """Each of two ranks sums half of the 512 x 512 gradient in fp32, and has a bucket for all of it."""
    engine = make(ranks, 3, "fp32", nn.Sequential(nn.Linear(512, 512, bias=False)))
    zero_state.allocate_moments(engine)
    gc.collect()  # the ranks are reused, so the tensors of earlier tests could be freed between two counts
    sizes = [bytes_in_tensors()]
    for _ in range(2):
        engine.backward(engine.forward(torch.ones(1, 512)).sum())
        engine.inner.empty_partition_cache()
        sizes.append(bytes_in_tensors())
        assert engine.step(1e-3).item() == pytest.approx(2 * 512)
        sizes.append(bytes_in_tensors())
    growth = np.array(sizes) - sizes[0]
    assert growth / (4 * 512 * 512) == pytest.approx([0, 1.5, 0, 1.5, 0], abs=0.05), growth
