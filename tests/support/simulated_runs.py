"""Run a recipe as rank 0 of 8 on the simulated GPU, and compare each phase's peak memory with the dry run's.

    python -m tests.support.simulated_runs [RECIPE ...]      all large recipes by default; minutes each

The stage's own code runs, with DeepSpeed, on tensors that have shapes but no values. All sequences have full length.
vLLM does not run: a stand-in takes the share of the GPU that vLLM is given, and fails if that is not free.
"""

import io
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
from transformers import LlamaConfig, PretrainedConfig, Qwen3Config, Qwen3MoeConfig

from rlhf_cli.distributed.board import Board
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models import load
from rlhf_cli.models.layout import probes
from rlhf_cli.models.memory import estimate as memory
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.rollout.vllm import client as vllm
from rlhf_cli.rollout.vllm import memory as vllm_memory
from rlhf_cli.rollout.vllm import weights as vllm_weights
from rlhf_cli.runs.directory import freeze
from rlhf_cli.stages import dpo, sft
from rlhf_cli.stages.ppo import algorithm as ppo
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.stages.raft import algorithm as raft
from rlhf_cli.stages.rm import objective as rm
from rlhf_cli.training.plan import choice, fit
from rlhf_cli.training.plan.overrides import with_overrides
from rlhf_cli.training.plan.rl.workload import RlWorkload
from rlhf_cli.training.rl import scoring
from rlhf_cli.training.rl.engine_check import EngineCheck
from rlhf_cli.training.rl.generation import SampleGenerator
from rlhf_cli.training.run.session import open_run
from rlhf_cli.training.supervised import loop as trainer
from rlhf_cli.training.supervised import text as language_model
from rlhf_cli.training.supervised.responses import ResponseReader
from tests.support import simulated_gpu
from tests.support.ranks import fork_context
from tests.support.simulated_gpu import GIB, held, hold
from tests.support.stage_cases import compose, quick, write_rows
from tests.support.tiny_models import tiny_tokenizer

WORLD_SIZE = 8
HOST_BYTES = 1024 * GIB  # of a DGX A100
USABLE = {40: int(39.4 * GIB), 80: int(79.2 * GIB)}  # what CUDA reports for an A100 of that size
QWEN3 = {"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 40960, "pad_token_id": 0}
QWEN3_8B = Qwen3Config(hidden_size=4096, num_hidden_layers=36, num_attention_heads=32, intermediate_size=12288, **QWEN3)
QWEN3_32B = Qwen3Config(
    hidden_size=5120, num_hidden_layers=64, num_attention_heads=64, intermediate_size=25600, **QWEN3
)
LLAMA3_70B = LlamaConfig(
    hidden_size=8192,
    num_hidden_layers=80,
    num_attention_heads=64,
    num_key_value_heads=8,
    intermediate_size=28672,
    vocab_size=128256,
    max_position_embeddings=8192,
    pad_token_id=0,
)
LLAMA3_1_8B = LlamaConfig(
    hidden_size=4096,
    num_hidden_layers=32,
    num_attention_heads=32,
    num_key_value_heads=8,
    intermediate_size=14336,
    vocab_size=128256,
    max_position_embeddings=131072,
    pad_token_id=0,
)
QWEN3_30B_A3B = Qwen3MoeConfig(
    hidden_size=2048,
    num_hidden_layers=48,
    num_attention_heads=32,
    num_experts=128,
    num_experts_per_tok=8,
    moe_intermediate_size=768,
    norm_topk_prob=True,
    **QWEN3 | {"num_key_value_heads": 4},
)
RECIPES = {
    "grpo/qwen3_8b": (QWEN3_8B, 80),
    "grpo/qwen3_8b_lora": (QWEN3_8B, 40),
    "grpo/qwen3_32b_lora": (QWEN3_32B, 80),
    "dpo/llama3_70b_lora": (LLAMA3_70B, 80),
    "sft/qwen3_30b_a3b_lora": (QWEN3_30B_A3B, 80),
    "sft/llama3_8b_128k": (LLAMA3_1_8B, 80),
    "sft/llama3_8b": (LLAMA3_1_8B, 80),
    "dpo/llama3_8b": (LLAMA3_1_8B, 80),
}
# The plan is for the plain path, which a run may fall back to. Compiled kernels keep fewer activations.
UNCOMPILED = "model.compile=false"
# The overrides that the recipes' headers show.
VARIANTS = {
    "sft/qwen3_30b_a3b_lora": [("model.gradient_checkpointing=false", "train.micro_batch_size=1")],
    "sft/llama3_8b_128k": [("train.sequence_parallel=2", "model.tiled_mlp=true")],
}


class Phase(NamedTuple):
    """Bytes on the GPU at most. `planned` is None for a phase that the dry run does not list."""

    simulated: int
    planned: int | None


class Finished(Exception):
    """All phases have been seen; what follows would save weights that have no values."""


class Peaks:
    """The peak of each phase so far."""

    def __init__(self):
        self.phase = "load"
        self.peaks = {}

    def enter(self, phase):
        self.peaks[self.phase] = max(self.peaks.get(self.phase, 0), held.peak)
        held.peak = held.now
        self.phase = phase

    @contextmanager
    def around(self, owner, name, phase, after, last_call=None):
        """Inside, calls of a function count as `phase`, and what follows them as `after`."""
        function = getattr(owner, name)
        calls = []

        def measured(*args, **kwargs):
            self.enter(phase)
            result = function(*args, **kwargs)
            self.enter(after)
            calls.append(name)
            if len(calls) == last_call:
                raise Finished
            return result

        with mock.patch.object(owner, name, measured):
            yield


class StandInProcess:
    """In place of VllmProcess. Every response has the maximum length."""

    shares = []
    has_failed = False

    def __init__(self, *_):
        self.messages = []

    def call(self, method, **arguments):
        if method == "start":
            self.num_bytes = round(arguments["gpu_memory_utilization"] * torch.cuda.mem_get_info()[1])
            self.shares.append(self.num_bytes)
            hold(vllm_memory.RESIDENT)
            self.call("wake")
            self.call("sleep")
        elif method == "wake":
            assert self.num_bytes <= torch.cuda.mem_get_info()[0], "vLLM is out of memory"
            hold(self.num_bytes)
        elif method == "sleep":
            hold(-self.num_bytes)

    def send(self, method, requests=(), sampling=None):
        for key, _, length, _ in requests:
            tokens = {"token_ids": [20] * length, "logprobs": [-1.0] * length}
            self.messages.append({"key": key, **tokens, "num_cached": 0, "is_finished": True})

    def receive(self, timeout=None):
        return self.messages.pop() if self.messages else {"done": True, "weight_loads": 0}


def load_without_values(config, settings, path, dtype, device, *_, **__):
    """In place of load_weights. Under ZeRO-3, transformers shards the model as it is built."""
    with torch.device("cuda" if device.type == "cuda" else "meta"):
        model = load.model_from_config(config, dtype=dtype)
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, torch.ones(buffer.shape, dtype=buffer.dtype, device="cuda"))
    return model, {"missing_keys": [], "unexpected_keys": []}


def loss_without_values(objective, engine, rows):
    """In place of DPO's loss, whose shapes depend on values. It adds only a few numbers per sequence."""
    reader = objective.reader
    return {"loss": reader.logprobs(engine, reader.collate(objective.data.train, rows)).sum()}


def score_by_position(models, samples, early=None, score=scoring.source_values):
    """Rewards that differ within every group, so that no response is left out of the update."""
    return {name: torch.arange(len(samples), dtype=torch.float64) for name in score(models, samples, early)}


def step_without_stopping(loop, step=trainer.Loop._step):
    """The flags that ask for a stop or a checkpoint have no values either."""
    line, *flags = step(loop)
    return line, *(False for _ in flags)


def convert_nothing(shell, weights):
    return {}


@contextmanager
def without_values():
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(load, "load_weights", load_without_values))
        stack.enter_context(mock.patch.object(choice, "total_host_bytes", return_value=HOST_BYTES / WORLD_SIZE))
        stack.enter_context(mock.patch.object(vllm, "VllmProcess", StandInProcess))
        stack.enter_context(mock.patch.object(vllm, "tied_head_name", return_value=None))
        stack.enter_context(mock.patch.object(vllm_weights, "checkpoint_weights", convert_nothing))
        stack.enter_context(mock.patch.object(dpo.PreferenceObjective, "loss", loss_without_values))
        stack.enter_context(mock.patch.object(scoring, "source_values", score_by_position))
        stack.enter_context(mock.patch.object(probes._Probe, "verdict", return_value=None))
        stack.enter_context(mock.patch.object(Board, "is_finished", True))  # the other ranks never report
        stack.enter_context(mock.patch.object(trainer.Loop, "_step", step_without_stopping))
        yield


def for_all_ranks(owner, name):
    """A patch with which rank 0 does the other ranks' share of a method too, since they do not exist."""
    method = getattr(owner, name)

    def alone(self, *args, **kwargs):
        with mock.patch.object(self.run, "ranks", self.run.ranks._replace(world_size=1)):
            return method(self, *args, **kwargs)

    return mock.patch.object(owner, name, alone)


def write_inputs(folder, stage, model, given):
    """The model's config, and rows whose every letter is a token. Returns the overrides to add to those `given`."""
    model.architectures = [f"{type(model).__name__.removesuffix('Config')}ForCausalLM"]
    model.save_pretrained(folder / "model")
    tiny_tokenizer().save_pretrained(folder / "model")
    words = [f"model.path={folder / 'model'}", f"data.path={folder / 'rows.jsonl'}", "data.overlong=truncate"]
    words += ["data.validation_split_percentage=0", "train.eval_every=0"]
    words += ["logging.tensorboard=false", "logging.progress=none"]
    long = "speak, " * 700
    if stage == "sft":
        config = compose(stage, (*given, *words)).config
        num_rows = config.train.micro_batch_size
        if isinstance(num_rows, Unset):
            num_rows = max(1, 16384 // config.data.max_length)
        num_rows *= config.train.data_size(WORLD_SIZE)
        rows = [{"prompt": f"{i}?", "response": "speak, " * (config.data.max_length // 6)} for i in range(num_rows)]
        words += [f"train.global_batch_size={num_rows}", "train.epochs=4"]
        words += [f"data.cache_dir={folder / 'cache'}", "generation.num_prompts=0"]
    elif stage == "dpo":
        rows = [{"prompt": f"{i}?", "chosen": f"yes {long}", "rejected": f"no {long}"} for i in range(32)]
        words += ["train.global_batch_size=32", "train.epochs=4", f"data.cache_dir={folder / 'cache'}"]
        words += ["generation.num_prompts=0"]  # the other ranks' samples would be missing
    else:
        rows = [{"question": f"{long} {i}", "answer": "1"} for i in range(16)]
        (folder / "reward.py").write_text("def score(prompts, responses):\n    return list(range(len(prompts)))\n")
        words += [f"reward.sources=[{{type: function, path: {folder / 'reward.py'}, function: score}}]"]
        words += [
            "ppo.num_mini_batches=2",
            "ppo.lag=0",  # the other ranks' responses would be missing; vLLM's share does not depend on it
            "train.share_prompts=never",
            "eval.num_prompts=64",
        ]
    write_rows(folder / "rows.jsonl", rows)
    return words


def run_stage(stage, ranks, run_dir, words):
    composed = compose(stage, tuple(words))
    freeze(Path(run_dir), composed.values | {"run_dir": run_dir})
    process = RankProcess(0, WORLD_SIZE, io.StringIO(), StopListener(Path(run_dir), 0))
    with quick(plots=False):
        run = open_run(composed.config, Path(run_dir), process, ranks)
        {"sft": sft, "rm": rm, "dpo": dpo, "ppo": ppo, "grpo": ppo, "raft": raft}[stage].train(run.config, run)


def noting_plan(planned):
    """A patch that fills `planned` with the chosen options and the bytes of each phase."""

    def note(chosen, *args, check=choice.check):
        search = chosen.search
        names = {"training": "train", "the reference": "reference"}
        planned.update({names.get(name, name): sum(sizes.values()) for name, sizes in chosen.plan.needs.phases.items()})
        planned["train, with its margin"] = fit.with_margin(chosen.plan.needs.phases["training"])
        planned["options"] = chosen.arguments
        if isinstance(search.workload, RlWorkload):
            plan = search.workload.estimate(with_overrides(search.config, chosen.overrides), search.hardware.gpu_bytes)
            planned.update({phase: plan.total(phase) for phase in plan.phases})
            planned["vLLM's share"] = plan.phases["generate"].get("vLLM")
        check(chosen, *args)

    return mock.patch.object(choice, "check", note)


def simulate(recipe: str, model: PretrainedConfig, gpu_bytes: int, overrides=()) -> dict[str, Phase]:
    """Call it in a process of its own, which it leaves believing in a GPU."""
    simulated_gpu.install_shapes(WORLD_SIZE, gpu_bytes - memory.CUDA_CONTEXT, gpu_bytes)
    ranks = Ranks(0, WORLD_SIZE, 0, simulated_gpu.GPU)
    stage, name = recipe.split("/")
    peaks = Peaks()
    planned = {}

    patches = [
        noting_plan(planned),
        for_all_ranks(SampleGenerator, "generate"),
        for_all_ranks(ResponseReader, "measure"),
        mock.patch.object(language_model.TextObjective, "probe", return_value=[]),  # other ranks' rows are missing
        mock.patch.object(EngineCheck, "result", return_value=None),  # invented probabilities would end the run
        peaks.around(ppo, "generate_rollout", "generate", "score"),  # the reward function needs no GPU
        peaks.around(Updater, "update", "train", "score", last_call=2),
        peaks.around(dpo, "reference_logprobs", "reference", "load"),
        # ZeRO-3 prefetches only once it has traced a step; the probe's forward passes delay that.
        peaks.around(trainer.Loop, "_step", "train", "train", last_call=4),
    ]
    with tempfile.TemporaryDirectory() as folder, without_values(), ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch)
        words = [f"conf={name}", *overrides]
        words += write_inputs(Path(folder), stage, model, words)
        if stage == "grpo":  # only ZeRO-2 holds more in a step's second micro-batch than in its first
            words.append(f"ppo.rollout_batch_size={32 if name.endswith('lora') else 64}")
        try:
            run_stage(stage, ranks, f"{folder}/run", words)
        except Finished:
            peaks.peaks |= dict(zip(["vLLM's share"], StandInProcess.shares, strict=False))
            return {phase: Phase(peak, planned.get(phase)) for phase, peak in peaks.peaks.items()}
    raise AssertionError("the run ended before all phases were seen")


def main(recipes):
    print("| recipe | GPU | phase | dry run, GiB | simulated, GiB | ratio |\n|---|---:|---|---:|---:|---:|")
    for recipe in recipes or RECIPES:
        model, size = RECIPES[recipe]
        for overrides in [(), *VARIANTS.get(recipe, [])]:
            with ProcessPoolExecutor(1, fork_context()) as pool:
                phases = pool.submit(simulate, recipe, model, USABLE[size], (*overrides, UNCOMPILED)).result()
            label = " ".join([recipe, *overrides])
            for name, (simulated, planned) in phases.items():
                plan = f"{planned / GIB:.1f}" if planned else ""
                ratio = f"{planned / simulated:.2f}" if planned else ""
                print(f"| {label} | {size} | {name} | {plan} | {simulated / GIB:.1f} | {ratio} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
