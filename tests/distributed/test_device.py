"""GPUs that torch cannot use. Stand-ins replace nvidia-smi and torch's native calls; its Python code is real."""

import importlib
import shlex
import sys
from types import SimpleNamespace

import pytest
import torch
from packaging.requirements import Requirement

from rlhf_cli.commands import chat
from rlhf_cli.distributed import device
from rlhf_cli.distributed import ranks as distributed
from rlhf_cli.errors import RunFailed
from rlhf_cli.launch.worker import plan_stage
from rlhf_cli.node.system import CUDA_TORCH
from rlhf_cli.options.schema import ChatConfig, MergeLoraConfig, SftConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.training.plan.predict import measure_device
from tests.support.notices import record_notices
from tests.support.pipeline_scripts import write_tool
from tests.support.reward_models import write_decoder, write_policy

NVIDIA_SMI = """#!/bin/sh
case "$1" in
    -L) echo "GPU 0: NVIDIA (UUID: GPU-1)" ;;
    --query-gpu=driver_version) echo {driver} ;;
    --query-gpu=compute_cap) echo {capability} ;;
esac
"""
TOO_OLD = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver"
NO_KERNELS = "CUDA error: no kernel image is available for execution on the device\nCUDA kernel errors might be ..."
NO_FABRIC = "Unexpected error from cudaGetDeviceCount(). Error 802: system not yet initialized"


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A function that makes this a node with one GPU, on which CUDA fails to start."""

    def install(driver="550.54.15", capability="8.0", cuda="13.0", failure=TOO_OLD):
        def fail(*arguments):
            raise RuntimeError(failure)

        write_tool(tmp_path / "bin/nvidia-smi", NVIDIA_SMI.format(driver=driver, capability=capability))
        monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
        monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # as DeepSpeed sets it
        monkeypatch.setattr(torch.version, "cuda", cuda)
        if cuda is None:
            monkeypatch.delattr(torch._C, "_cuda_getDeviceCount", raising=False)
            return
        monkeypatch.setattr(torch.cuda, "_cudart", object())
        monkeypatch.setattr(torch.cuda, "_raw_device_count_nvml", lambda: 1)
        monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", lambda: 0, raising=False)
        for name in ("_cuda_init", "_cuda_setDevice"):
            monkeypatch.setattr(torch._C, name, fail, raising=False)
        assert torch.cuda.is_available()

    return install


def rank_error():
    with pytest.raises(RunFailed) as raised:
        distributed.own_device(0)
    return str(raised.value)


@pytest.mark.parametrize(
    ("driver", "capability", "cuda", "failure", "build"),
    [
        ("550.54.15", "8.0", "13.0", TOO_OLD, "cu126"),
        ("570.148.08", "10.0", "13.0", TOO_OLD, "cu129"),
        ("", "", "13.0", TOO_OLD, "cu126"),
        ("550.54.15", "8.0", None, "", "cu126"),
        ("580.65.06", "9.0", None, "", "cu132"),
        ("580.65.06", "7.0", "13.0", NO_KERNELS, "cu126"),
        ("580.65.06", "12.0", "12.6", NO_KERNELS, "cu132"),
    ],
)
def test_the_error_has_a_command_that_replaces_the_build(node, driver, capability, cuda, failure, build):
    node(driver, capability, cuda, failure)
    (command,) = [shlex.split(line) for line in rank_error().splitlines() if "pip install" in line]
    *pip, requirement, option, index = command
    assert pip == [sys.executable, "-m", "pip", "install"]
    assert (option, index) == ("--index-url", f"https://download.pytorch.org/whl/{build}")
    version = {"cu126": "2.14.1", "cu129": "2.13.0"}.get(build, CUDA_TORCH)
    installed = [version, f"{version}+cpu", f"{version}+cu128", f"{version}+{build}"]
    assert list(Requirement(requirement).specifier.filter(installed)) == installed[-1:]


@pytest.mark.parametrize(
    ("driver", "capability", "cuda", "failure", "cause"),
    [
        ("470.256.02", "8.0", "13.0", TOO_OLD, "470.256.02"),
        ("580.65.06", "9.0", "13.0", NO_FABRIC, "Error 802"),
        ("580.65.06", "9.0", "12.6", NO_FABRIC, "Error 802"),
        ("580.65.06", "14.0", "13.2", NO_KERNELS, "no kernel image"),
    ],
)
def test_no_build_is_advised_if_none_would_help(node, driver, capability, cuda, failure, cause):
    node(driver, capability, cuda, failure)
    error = rank_error()
    assert cause in error
    assert "pip" not in error


def test_hidden_gpus_are_not_tried(node, monkeypatch):
    node()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert device.open_device(0) == device.CPU


def test_dry_runs_and_the_check_of_a_node_fail_like_ranks(node, monkeypatch):
    planned = []
    monkeypatch.setitem(sys.modules, "stage", SimpleNamespace(dry_run=lambda config, size: planned.append(config)))
    node()
    with pytest.raises(RunFailed, match="cu126"):
        measure_device()
    with pytest.raises(RunFailed, match="cu126"):
        plan_stage("stage", SftConfig(), 1)
    plan_stage("stage", MergeLoraConfig(), 1)
    assert planned == [MergeLoraConfig()]


def test_chat_and_the_python_api_warn_and_use_the_cpu(node, tmp_path):
    policy = write_policy(tmp_path / "policy")
    write_decoder(tmp_path / "reward")
    node()
    lines = record_notices()
    (speaker,), _ = chat.open_all(ChatConfig(), [str(policy)])
    assert speaker.policy.model.device == device.CPU
    assert "cu126" in lines[0]
    lines = record_notices()
    open_reward(type="rouge")
    assert not lines
    assert len(open_reward(tmp_path / "reward").score(["a"], ["b"])) == 1
    assert "cu126" in lines[0]
    with pytest.raises(RunFailed, match="cu126"):
        open_reward(tmp_path / "reward", device="cuda")


@pytest.mark.skipif(not hasattr(torch.backends, "python_native"), reason="this torch gives no operation to Triton")
@pytest.mark.parametrize("setting", [None, "0"])
def test_plain_operations_need_no_compiler(setting, monkeypatch):
    """Only a CUDA build registers torch's Triton kernels, so this test registers one for the CPU."""

    def build_kernel(tensor):
        raise FileNotFoundError("gcc")

    native = torch.backends.python_native
    registry = importlib.import_module("torch._native.registry")
    monkeypatch.setattr(importlib.import_module("torch._native.triton_utils"), "runtime_available", lambda: True)
    monkeypatch.setenv(device.NO_JIT_VARIABLE, "0")
    if setting is None:
        monkeypatch.delenv(device.NO_JIT_VARIABLE)
    native.triton.disable()
    registry.register_op_override("triton", "aten", "i0", "CPU", lambda tensor: True, build_kernel)
    native.triton.enable()
    try:
        device.start_gpu(device.CPU)
        if setting is None:
            assert torch.zeros(1).i0().item() == pytest.approx(1)
        else:
            with pytest.raises(FileNotFoundError):
                torch.zeros(1).i0()
    finally:
        native.triton.disable()
