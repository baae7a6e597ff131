"""Ordinary nodes that lack a compiler, Python's headers or a recent driver."""

import sys

import pytest

from rlhf_cli.store.manifest import read_manifest
from tests.support.null_runs import events, fallbacks, run, write_model
from tests.support.pipeline_scripts import write_tool

RM = "rlhf rm data=hh data.path=data/quickstart/pairs.jsonl data.limit=24 train.max_steps=1 train.global_batch_size=8"
# The real compiler, without the directories that hold Python.h.
WITHOUT_HEADERS = """#!/bin/bash
for argument; do
    [[ "$argument" == -I* && -f "${argument#-I}/Python.h" ]] || kept+=("$argument")
done
exec gcc "${kept[@]}"
"""


@pytest.fixture
def command(tmp_path):
    return [*RM.split(), f"model.path={write_model(tmp_path / 'model')}", f"run_dir={tmp_path / 'run'}"]


@pytest.mark.parametrize(("compiler", "missing"), [("without_headers", "python3-dev"), ("absent", "C compiler")])
def test_training_continues_uncompiled(node, command, tmp_path, compiler, missing):
    write_tool(tmp_path / "without_headers", WITHOUT_HEADERS)
    caches = {name: str(tmp_path / name) for name in ("TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR")}
    run(node, command, CC=str(tmp_path / compiler), CUDA_HOME=str(tmp_path / "absent"), **caches)
    assert read_manifest(tmp_path / "run")["status"] == "complete"
    (warning,) = fallbacks(tmp_path / "run")
    assert missing in warning
    assert "_varlen_attn_backward" in events(node), "this fast path needs no compiler"


def test_an_old_driver_gets_the_pip_command(node, command, tmp_path):
    check = ["rlhf", "check-gpu", "--quick", f"run_dir={tmp_path / 'check'}"]
    for words in [*command, "--dry-run"], command, check:
        output = run(node._replace(driver="550.54.15"), words, exit_code=1)
        assert f"{sys.prefix}/bin/python" in output
        assert "-m pip install torch==2.14.1+cu126 --index-url https://download.pytorch.org/whl/cu126\n" in output
        assert 'File "' not in output


def test_a_dry_run_allocates_no_tensor_on_the_gpu(node, command):
    assert "GPUs of 79 GiB" in run(node._replace(allocatable_bytes=1), [*command, "--dry-run"])
