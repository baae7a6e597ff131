"""Runs that depend on a GPU's memory or libraries."""

import shutil

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.store.manifest import read_manifest
from tests.support.null_cuda.node import GIB
from tests.support.null_runs import events, fallbacks, logged, run, write_model
from tests.support.quantized import quantize
from tests.support.stage_cases import write_rows

SFT = "sft data=hh data.path=data/quickstart/sft.jsonl data.limit=40 generation.num_prompts=0 optim.lr=0.01"
SFT += " train.max_steps=3 train.global_batch_size=6"
GRPO = "grpo data.template=hh data.path=data/quickstart/prompts.jsonl data.limit=40 data.num_held_out=0 optim.lr=1e-3"
GRPO += " ppo.num_iterations=3 ppo.rollout_batch_size=12 ppo.samples_per_prompt=4 generation.max_new_tokens=40"
REWARD = """
def score(prompts, responses):
    return [response.count("e") for response in responses]
"""
# A model small enough for the CPU has a KV cache that fits any GPU.
SMALL_CACHE = """
import pytest
from tests.support.rollout_cases import use_small_cache

use_small_cache(pytest.MonkeyPatch(), 400, page_tokens=16)
"""


@pytest.fixture
def rlhf(tmp_path):
    """rlhf(node, run name, command, *words) -> the run's directory. The model is that in tmp_path/model."""
    write_model(tmp_path / "model")

    def start(node, name, command, *words):
        common = [f"model.path={tmp_path / 'model'}", "logging.tensorboard=false", f"run_dir={tmp_path / name}"]
        run(node, ["rlhf", *command.split(), *words, *common])
        assert read_manifest(tmp_path / name)["status"] == "complete"
        return tmp_path / name

    return start


def reward(folder, code):
    (folder / "reward.py").write_text(code)
    return f"reward.sources=[{{type: function, path: {folder / 'reward.py'}, function: score}}]"


def assert_same_training(found, expected, tolerance=1):
    for name, relative in {"loss": 0.01, "grad_norm": 0.05}.items():
        assert logged(found, name) == pytest.approx(logged(expected, name), rel=tolerance * relative), name


def test_grpo_with_a_lag_and_a_cache_that_preempts_rows(node, rlhf, tmp_path):
    source = reward(tmp_path, SMALL_CACHE + REWARD)
    words = ["ppo.lag=1", "ppo.num_iterations=2", "generation.max_new_tokens=96", "launch.num_processes=2"]
    run_dir = rlhf(node._replace(num_gpus=2), "run", GRPO, source, *words)
    assert fallbacks(run_dir) == []
    assert "graph" in events(node)
    assert max(logged(run_dir, "rollout/lag")) > 0
    assert logged(run_dir, "rollout/prefilled_again_tokens")[0] > 0, "no response is paused yet, so some were preempted"
    assert logged(run_dir, "rollout/logprob_gap")[0] < 0.02
    assert min(logged(run_dir, "grad_norm")) > 0


def test_without_fast_paths_none_runs(node, rlhf, tmp_path):
    run_dir = rlhf(node, "run", GRPO, reward(tmp_path, REWARD), "ppo.num_iterations=1", "fast_paths=false")
    assert "_scaled_dot_product_efficient_attention" in events(node)
    assert not {"graph", "compiled", "_varlen_attn"} & events(node)
    assert logged(run_dir, "rollout/logprob_gap")[0] < 0.02


def test_qlora_trains_nearly_as_lora_does_on_the_cpu(node, rlhf, tmp_path):
    write_model(tmp_path / "model", hidden_size=64, intermediate_size=128)
    words = ["lora=qlora", "lora.r=4", "lora.dropout=0"]
    found = rlhf(node, "gpu", SFT, *words)
    assert "quantize_4bit" in events(node)
    assert_same_training(found, rlhf(None, "cpu", SFT, *words, "model.quantization=none"), tolerance=3)
    adapter = load_file(found / "model/adapter_model.safetensors")
    assert all(tensor.isfinite().all() and tensor.any() for tensor in adapter.values())


def test_offloading_trains_as_the_cpu_does(node, rlhf):
    expected = rlhf(None, "cpu", SFT)
    for layout in "zero2_offload", "zero3_offload":
        found = rlhf(node._replace(num_gpus=2), layout, SFT, f"deepspeed={layout}", "launch.num_processes=2")
        assert fallbacks(found) == []
        assert_same_training(found, expected)
    assert "_fused_adamw_" not in events(node), "the optimizer runs on the CPU"


def test_a_quantized_base_trains_under_zero3_as_its_dequantized_copy_does_on_the_cpu(node, rlhf, tmp_path):
    quantized = quantize(tmp_path / "model", tmp_path / "quantized", "fp8", block=(2, 2))
    words = ["lora=r16", "lora.dropout=0"]
    expected = rlhf(None, "cpu", SFT, *words)
    shutil.copytree(quantized, tmp_path / "model", dirs_exist_ok=True)
    found = rlhf(node._replace(num_gpus=2), "gpu", SFT, *words, "deepspeed=zero3", "launch.num_processes=2")
    assert fallbacks(found) == []
    assert_same_training(found, expected)


def test_an_offloaded_reference_stays_the_initial_policy(node, rlhf, tmp_path):
    words = [reward(tmp_path, REWARD), "ppo.frozen=offload", "ppo.num_iterations=2", "generation.max_new_tokens=6"]
    run_dir = rlhf(node, "run", GRPO.replace("grpo", "ppo"), *words, "optim.lr=0.01")
    first, second = logged(run_dir, "objective/kl")
    assert first == pytest.approx(0, abs=1e-3), "the reference is the initial policy"
    assert abs(second) > 0.01


def test_a_run_restarts_after_the_allocator_fails(node, rlhf, tmp_path):
    """The GPU reports memory that it then lacks, as when another program takes it."""
    write_model(tmp_path / "model", intermediate_size=4096)
    rows = [{"prompt": f"{number}?", "response": "# " * 60} for number in range(64)]
    words = [f"data.path={write_rows(tmp_path / 'rows.jsonl', rows)}", "data.limit=64", "train.global_batch_size=64"]
    words += ["data.validation_split_percentage=0", "train.max_steps=2", "model.compile=false"]
    found = rlhf(node._replace(gpu_bytes=4 * GIB, allocatable_bytes=GIB // 2), "gpu", SFT, *words)
    assert read_manifest(found)["memory_plan"]["out_of_memory"] != []
    assert torch.OutOfMemoryError.__name__ in "".join(log.read_text() for log in found.glob("logs/**/*.log"))
    assert_same_training(found, rlhf(None, "cpu", SFT, *words))


def test_a_run_restarts_after_nccl_runs_out_of_memory(node, rlhf, tmp_path):
    failure = tmp_path / "failure"
    failure.touch()
    gpus = node._replace(num_gpus=2, nccl_failure=failure)
    found = rlhf(gpus, "gpu", SFT, "launch.num_processes=2", "model.compile=false")
    assert not failure.exists()
    assert read_manifest(found)["memory_plan"]["out_of_memory"] != []
    assert_same_training(found, rlhf(None, "cpu", SFT))


def test_short_passes_recompute_less_under_zero3(node, rlhf, tmp_path):
    """The GPUs are too small for the budget's activations. Only the trial's passes are that large."""
    write_model(tmp_path / "model", intermediate_size=4096)
    words = ["train.micro_batch_tokens=4000", "model.tiled_mlp=false", "model.compile=false"]
    gpus = node._replace(num_gpus=2, gpu_bytes=int(1.35 * GIB))
    found = rlhf(gpus, "gpu", SFT, *words, "deepspeed=zero3", "launch.num_processes=2")
    assert "shorter passes recompute fewer blocks" in " ".join((found / "logs/rank_0.log").read_text().split())
    assert_same_training(found, rlhf(None, "cpu", SFT, *words))


def test_generate_and_chat_use_the_compiled_kernels(node, tmp_path):
    model = write_model(tmp_path / "model")
    prompts = ["data.template=hh", "data.path=data/quickstart/prompts.jsonl", "data.limit=4"]
    run_dir = tmp_path / "run"
    run(
        node, ["rlhf", "generate", f"model.path={model}", *prompts, "generation.max_new_tokens=8", f"run_dir={run_dir}"]
    )
    assert fallbacks(run_dir) == []
    assert "policy: compiled norms, MLP activations, RoPE" in (run_dir / "logs/rank_0.log").read_text()
    node.events.unlink()
    run(node, ["bash", "-c", f"echo Hello | rlhf chat {model} max_new_tokens=8"])
    assert "compiled" in events(node)
