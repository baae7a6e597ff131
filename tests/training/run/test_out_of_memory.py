"""A run that runs out of memory on one rank continues with a smaller plan, and trains the same weights."""

import json
import os
from unittest import mock

import pytest
import torch

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.distributed.engine import Engine
from rlhf_cli.node.host_memory import total_host_bytes
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.rollout.builtin.slots import Slots
from rlhf_cli.rollout.vllm.process import VllmProcess
from rlhf_cli.store.layout import OUT_OF_MEMORY
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.model import trial
from rlhf_cli.training.run.session import Run
from tests.support import simulated_gpu
from tests.support.family_runs import ZERO3, FamilyRuns, logged, run_words, tensors
from tests.support.forked_job import start
from tests.support.same_runs import assert_same
from tests.support.stand_in_vllm import write_python

pytestmark = pytest.mark.distributed
PLACES = {"generation": (Slots, "collect"), "scoring": (ModelSource, "_logits"), "training": (Engine, "backward")}


@pytest.fixture(scope="module")
def runs(tmp_path_factory, run_on_ranks):
    return FamilyRuns("llama", tmp_path_factory.mktemp("out_of_memory"), run_on_ranks)


def fail_in(owner, name, is_due):
    method = getattr(owner, name)

    def failing(*args, **kwargs):
        if is_due(**kwargs):
            raise torch.OutOfMemoryError("injected")
        return method(*args, **kwargs)

    setattr(owner, name, failing)


def fail_after_checkpoint(run_dir, phase, step):
    if os.environ["RANK"] == "1":
        fail_in(*PLACES[phase], lambda **_: (run_dir / "checkpoints" / f"step_{step:08d}").exists())


def on_small_gpu(run_dir, max_tokens):
    simulated_gpu.install()
    fail_in(Engine, "forward", lambda input_ids, **_: torch.is_grad_enabled() and input_ids.numel() > max_tokens)


@pytest.mark.slow
def test_failures_in_each_phase_leave_the_weights_unchanged(runs, tmp_path):
    options = ["ppo.num_iterations=4", "train.save_every=1", "train.micro_batch_size=auto", "ppo.frozen=shard"]
    options += [f"reward.sources=[{{path: {runs.run('rm', 'rm')}}}]", "data.num_held_out=0"]
    words = runs.words("ppo", *options)
    for step, phase in enumerate(PLACES, start=1):
        report = start(tmp_path, "ppo", words, 2, fail_after_checkpoint, phase, step)
        assert (report.kind, report.rank) == ("restart", 1), report
    assert start(tmp_path, "ppo", words, 2) is None

    plan = read_manifest(tmp_path)["memory_plan"]
    assert plan["out_of_memory"] == list(PLACES)
    halved = {"generation.batch_size=2", "reward.batch_size=2", "train.micro_batch_size=2"}  # a rank has 4 responses
    assert halved <= set(plan["arguments"].split())
    undisturbed = runs.run("undisturbed", "ppo", *options)
    assert logged(tmp_path, "grad_norm") == pytest.approx(logged(undisturbed, "grad_norm"), rel=1e-3)
    for name in ("model", "critic"):  # each step moves a weight by up to 0.003
        torch.testing.assert_close(tensors(tmp_path / name), tensors(undisturbed / name), atol=5e-5, rtol=0)
    assert plan["arguments"] in (tmp_path / "model" / "README.md").read_text()
    write_report([tmp_path], tmp_path / "report.html")
    assert plan["arguments"] in (tmp_path / "report.html").read_text()


def test_the_trial_fails_before_the_first_step(runs, tmp_path):
    words = runs.words("sft", runs.held_out, "train.micro_batch_size=auto", "model.compile=false", "train.max_steps=1")
    assert start(tmp_path, "sft", words, 1, on_small_gpu, 100).kind == "restart"
    assert not logged(tmp_path, "loss")
    assert start(tmp_path, "sft", words, 1, on_small_gpu, 100) is None
    assert read_manifest(tmp_path)["memory_plan"]["out_of_memory"] == [trial.TRIAL]


def with_small_vllm(run_dir, max_fraction):
    """The server answers `wake` with vLLM's error if it was started with more than this fraction of the GPU."""
    simulated_gpu.install()
    send = VllmProcess.send
    started = {}

    def send_or_fail(process, method, **arguments):
        started.update(arguments)
        if method == "wake" and started["gpu_memory_utilization"] > max_fraction:
            process._unread += b'{"error": "RuntimeError: CUDA Error: out of memory at cumem_allocator.cpp:62"}\n'
        else:
            send(process, method, **arguments)

    VllmProcess.send = send_or_fail


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_vllm_that_cannot_wake_restarts_with_less_memory(runs, tmp_path):
    python = write_python(runs.folder / "python")
    words = runs.words("grpo", "generation.engine=vllm", f"generation.vllm.python={python}", "model.dtype=fp32")
    report = start(tmp_path, "ppo", [*words, "method=grpo"], 1, with_small_vllm, 0.85)
    assert report.kind == "restart", report
    assert start(tmp_path, "ppo", [*words, "method=grpo"], 1, with_small_vllm, 0.85) is None
    plan = read_manifest(tmp_path)["memory_plan"]
    assert plan["out_of_memory"] == ["vLLM"]
    assert "generation.vllm.memory=0.807" in plan["arguments"], "79 of 80 GiB are free, less 10% and 8%"


def test_with_fixed_options_only_a_real_pass_ends_the_run(runs, tmp_path):
    fixed = ["deepspeed=zero2", "model.gradient_checkpointing=false", "model.tiled_mlp=false"]
    words = runs.words("sft", runs.held_out, *fixed, "model.compile=false")
    for _ in range(2):
        assert start(tmp_path, "sft", words, 1, on_small_gpu, 1).kind == "restart"
    assert json.loads((tmp_path / OUT_OF_MEMORY).read_text())["phases"] == [trial.TRIAL, "training"]
    report = start(tmp_path, "sft", words, 1, on_small_gpu, 1)
    assert (report.kind, report.exit_code) == ("user", 1)
    assert all(key in report.message for key in ("train.micro_batch_size", "model.gradient_checkpointing", "deepspeed"))
    assert not (tmp_path / OUT_OF_MEMORY).exists(), "the next command starts with the fastest plan"


def run_with_trial(ranks, **arguments):
    with (
        mock.patch.object(Run, "tries_largest_pass", mock.PropertyMock(return_value=True)),
        mock.patch.object(trial, "_summed_output", side_effect=trial._summed_output) as passes,
    ):
        run_words(ranks, **arguments)
    return passes.call_count


@pytest.mark.parametrize(
    ("stage", "world_size", "options"),
    [
        ("sft", 1, []),
        ("sft", 2, ["deepspeed=zero1", "model.dtype=bf16"]),
        ("rm", 2, ["deepspeed=zero2_offload"]),
        ("dpo", 2, ["deepspeed=zero3_offload", "train.sequence_parallel=2"]),
        ("grpo", 2, ["model.dtype=bf16"]),
        ("ppo", 2, ZERO3),
    ],
)
@pytest.mark.exhaustive_cases("sft-2-*", "rm-*", "dpo-*", "grpo-*")
def test_the_trial_changes_nothing(run_on_ranks, tmp_path, stage, world_size, options):
    dropout = {"attention_dropout": 0.1} if stage == "sft" else {}
    runs = FamilyRuns("llama", tmp_path, run_on_ranks, **dropout)
    options = [*options, "optim.weight_decay=0.1"]
    arguments = {"stage": stage, "run_dir": str(tmp_path / "tried"), "words": runs.words(stage, *options)}
    assert run_on_ranks(world_size, f"{__name__}:run_with_trial", **arguments)[0] == (6 if stage == "ppo" else 3)
    assert_same(tmp_path / "tried", runs.run("plain", stage, *options, ranks=world_size))


@pytest.mark.parametrize(
    ("line", "limits"),
    [
        ("0::/slurm/job/step", {"slurm/job/step/memory.max": "max", "slurm/job/memory.max": "5000"}),
        ("4:memory:/docker/1f", {"memory/memory.limit_in_bytes": "5000"}),
    ],
)
def test_cpu_memory_is_limited_by_control_groups(tmp_path, line, limits):
    files = {"proc/self/cgroup": line} | {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    assert total_host_bytes(tmp_path) == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert total_host_bytes(tmp_path) == 5000
