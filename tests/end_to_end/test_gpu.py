"""What a machine without a GPU can say of CUDA: the program on a device that is simulated (see simulated_gpu)."""

from __future__ import annotations

import math
import os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from transformers import LlamaConfig

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.distributed.engine import has_room_to_gather, make_engine, param_groups
from rlhf_cli.distributed.process import STORE_VARIABLE, rank_log
from rlhf_cli.launch import worker
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import load_policy, new_model
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory.estimate import TrainingMemory
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.options.schema import DeepspeedConfig, LoadedModelConfig, LoraConfig, OptimConfig, RolloutConfig
from rlhf_cli.reporting import metrics as flops
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.rollout.builtin import capacity, sampler, steps
from rlhf_cli.rollout.builtin.steps import Drawn
from rlhf_cli.rollout.request import Request
from rlhf_cli.runs.directory import freeze
from tests.support import ROOT, simulated_gpu
from tests.support.image_runs import Runs as ImageRuns
from tests.support.ranks import fork_context
from tests.support.stage_cases import quick
from tests.support.tiny_models import small_config, tiny_model, tiny_tokenizer

pytestmark = pytest.mark.distributed


def apart(function: Any, *args: Any) -> Any:
    """The function's result, from a process of its own."""
    with ProcessPoolExecutor(1, fork_context()) as pool:
        return pool.submit(function, *args).result()


# --- whole runs; tests/cuda has the five stages


def be_rank(folder: Path) -> None:
    """Make this process a job of one rank, with a device."""
    os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", STORE_VARIABLE: str(folder / "store")}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    simulated_gpu.install()


def run_rank(run_dir: Path) -> None:
    os.chdir(ROOT)
    be_rank(run_dir)
    with quick(plots=False):
        worker.main([str(run_dir / "config.yaml")])


def run_on_gpu(run_dir: Path, stage: str, options: list[str]) -> None:
    composed = compose_stage(stage, options)
    assert not composed.problems + composed.unmet, composed.problems + composed.unmet
    freeze(run_dir, composed.values | {"run_dir": str(run_dir)})
    (run_dir / "logs").mkdir()
    rank = fork_context().Process(target=run_rank, args=(run_dir,))
    rank.start()
    rank.join()
    assert rank.exitcode == 0, rank_log(run_dir, 0).read_text()[-3000:]


@pytest.mark.parametrize(
    ("family", "stage", "options"),
    [
        ("qwen3_vl_moe", "grpo", "ppo.num_iterations=1 ppo.kl_coef=0.1"),
        ("gemma4", "dpo", "train.max_steps=1 model.train_vision=all deepspeed=zero3 generation.num_prompts=0"),
    ],
)
@pytest.mark.exhaustive_cases("gemma4-*")
def test_images_run_on_a_gpu(tmp_path, family, stage, options):
    """Pixels, cached features and 3D positions start on the CPU."""
    run_on_gpu(tmp_path / "run", stage, ImageRuns(family, tmp_path, None).options(stage, *options.split()))
    (line,) = (line for line in read_metrics(tmp_path / "run") if "grad_norm" in line)
    assert 0 < line["grad_norm"] < math.inf


# --- what the host waits for


def waits(folder: Path) -> tuple[set[str], list[str]]:
    """Return the devices of a loaded policy's weights, and what the host waits for in a forward pass."""
    be_rank(folder)
    ranks = distributed.init(60.0)
    model = load_policy(LoadedModelConfig(path=str(folder)), str(folder), torch.bfloat16, ranks.device)
    places = {p.device.type for p in model.parameters()}
    enable_loss(model)
    engine = make_engine(model, param_groups(model, 0.0), OptimConfig(), DeepspeedConfig(), torch.bfloat16, ranks)
    ids = torch.ones(2, 8, dtype=torch.int64, device=ranks.device)
    for _ in range(3):  # DeepSpeed leaves its first steps out of what it measures
        engine.backward(engine.forward(input_ids=ids, targets=ids))
        engine.step(1e-3)
    simulated_gpu.waits.clear()
    engine.forward(input_ids=ids)
    return places, simulated_gpu.waits


def test_weights_are_loaded_to_the_gpu_and_no_pass_waits_for_it(tmp_path: Path) -> None:
    tiny_model().save_pretrained(tmp_path)
    places, forward = apart(waits, tmp_path)
    assert places == {"cuda"}, "each rank would hold a model in the machine's memory"
    assert forward in ([], ["_local_scalar_dense"]), "without a mask transformers asks once whether the rows are packed"


def test_the_peak_speed_is_measured_on_random_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU multiplies constants faster. The generator that a resumed run goes on with is left alone."""
    spreads, before = [], torch.get_rng_state()
    monkeypatch.setattr(torch.Tensor, "__matmul__", lambda a, b: spreads.append(float(a.std())))
    flops.measured_peak_flops(torch.device("cpu"), torch.float32)
    assert min(spreads) > 0.9
    assert torch.equal(torch.get_rng_state(), before)


# --- memory


def bytes_held(lora: LoraConfig, group: str, num_layers: int) -> tuple[int, int]:
    """(held by rank 0 of 8 while a Llama as wide as 7B learns from 4 x 512 tokens, as the dry run says)."""
    simulated_gpu.install_shapes(8)
    ranks = distributed.Ranks(0, 8, 0, simulated_gpu.GPU)
    zero = yaml.safe_load((ROOT / f"conf/deepspeed/{group}.yaml").read_text())["json"]
    deepspeed = DeepspeedConfig(json=zero)
    config = LlamaConfig(architectures=["LlamaForCausalLM"], num_hidden_layers=num_layers)
    with torch.device("cuda"):
        model = new_model(config, torch.bfloat16, 0)
    enable_gradient_checkpointing(model)
    if lora.enabled:
        model = add_lora(model, lora)
    enable_loss(model)
    engine = make_engine(model, param_groups(model, 0.0), OptimConfig(), deepspeed, torch.bfloat16, ranks)
    model.train()
    simulated_gpu.held.peak = 0  # what opening took is another matter
    ids = torch.zeros(4, 512, dtype=torch.int64, device="cuda")
    for _ in range(2):  # Adam's moments are made in the first step
        engine.backward(engine.forward(input_ids=ids, targets=ids))
        engine.step(1e-5)
    settings = LoadedModelConfig(path="x", gradient_checkpointing=True)
    said = TrainingMemory(config, settings, lora, deepspeed, torch.bfloat16, 8, 512, on_cpu=False).estimate(4, 1.0)
    return simulated_gpu.held.peak, sum(said.device.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lora", "group", "num_layers"),
    [(True, "zero2", 12), (False, "zero1", 12), (False, "zero2_offload", 4), (False, "zero3", 32)],
)
@pytest.mark.exhaustive_cases("*-zero1-*", "*-zero3-*")
def test_the_dry_run_says_what_a_7b_holds(lora: bool, group: str, num_layers: int) -> None:
    held, said = apart(bytes_held, LoraConfig(enabled=lora, r=16, alpha=32), group, num_layers)
    assert said == pytest.approx(held, rel=0.1)


def room_for_samples(share: float) -> bool:
    """Whether a GPU with this share of a model's bytes left takes all weights of which it has an eighth."""
    simulated_gpu.install_shapes(8)
    with torch.device("cuda"):
        model = new_model(small_config("llama"), torch.bfloat16, 0)
    size = int(share * sum(p.nbytes for p in model.parameters()))
    torch.cuda.mem_get_info = lambda device=None: (size, size)  # type: ignore[assignment]
    zero = DeepspeedConfig(json={"zero_optimization": {"stage": 3}})
    ranks = distributed.Ranks(0, 8, 0, simulated_gpu.GPU)
    engine = make_engine(model, param_groups(model, 0.0), OptimConfig(), zero, torch.bfloat16, ranks)
    return has_room_to_gather(engine)


def test_samples_are_written_where_there_is_room_for_all_weights() -> None:
    assert apart(room_for_samples, 1.2)
    assert not apart(room_for_samples, 1.05), "a tenth is spared"


def held_while_writing(gigabytes: int) -> tuple[int, int, int, int, int]:
    """With batch_size=auto: bytes that the weights take, most while responses are written, how many at once; how many
    beside a rank with less room; how often a rank has told its room, the last time without anything to write."""
    simulated_gpu.install_shapes(1)
    told: list[int] = []
    others: list[int] = []
    capacity.gather_objects = lambda room: (told.append(room), [room, *others])[1]  # a group for shapes brings nothing
    torch.nn.functional.scaled_dot_product_attention = lambda query, *_, **__: torch.empty_like(query)
    with torch.device("cuda"):  # as wide as 7B
        model = new_model(LlamaConfig(architectures=["LlamaForCausalLM"], num_hidden_layers=4), torch.bfloat16, 0)
    weights, size, rows = simulated_gpu.held.now, gigabytes * simulated_gpu.GIB, []
    torch.cuda.mem_get_info = lambda device=None: (size - simulated_gpu.held.now, size)  # type: ignore[assignment]
    simulated_gpu.held.peak = 0
    steps.Drawn = lambda counts, states, *others: Drawn(counts, 0 * states, *others)  # unknown values read as 1
    opened = sampler.open_decoder
    sampler.open_decoder = lambda *args: (rows.append(args[-1] // 10), opened(*args))[1]  # a row takes ten pages
    requests = [Request(np.full(600, 5 + i, np.int32), i, 4 + 4 * (i % 2)) for i in range(150)]
    config = RolloutConfig(max_new_tokens=8)
    write = lambda requests: sampler.generate(model.eval(), tiny_tokenizer(), requests, config, [], 0)
    write(requests)
    peak, alone = simulated_gpu.held.peak, rows[-1]
    size *= 10  # enough, whatever of the first ones is not collected yet
    others.append(0)
    write(requests[:9])
    beside = rows[-1]
    write([])
    return weights, peak, alone, beside, len(told)


def test_responses_take_the_memory_that_is_left_and_no_more() -> None:
    weights, held, rows, beside, told = apart(held_while_writing, 10)
    assert weights < 3 * simulated_gpu.GIB
    assert 0.75 < held / (10 * simulated_gpu.GIB) < 0.9, "a tenth is spared"
    assert 64 < rows < 150
    assert beside == 1, "all ranks write what the fullest holds"
    assert told == 3, "one that has nothing to write would keep the others waiting"
