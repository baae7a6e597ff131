"""What a node lacks to build kernels, with its real compiler."""

import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

from rlhf_cli.node.compilers import missing_build_tools
from tests.support.pipeline_scripts import write_tool

HAS_TOOLS = shutil.which("g++") and Path(sysconfig.get_path("include"), "Python.h").is_file()


@pytest.mark.skipif(not HAS_TOOLS, reason="needs g++ and Python.h")
@pytest.mark.parametrize("language", ["c", "c++"])
@pytest.mark.parametrize("has_compiler", [True, False])
@pytest.mark.parametrize("has_headers", [True, False])
def test_each_missing_package_is_named(language, has_compiler, has_headers, tmp_path, monkeypatch):
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.delenv("CXX", raising=False)
    write_tool(tmp_path / "bare", f"#!/bin/sh\necho {tmp_path}")
    if not has_compiler:
        monkeypatch.setenv("PATH", str(tmp_path))
    missing = missing_build_tools(language, sys.executable if has_headers else str(tmp_path / "bare"))
    assert (missing is None) == (has_compiler and has_headers)
    assert ("build-essential" in str(missing)) != has_compiler
    assert ("python3-dev" in str(missing)) != has_headers


def test_a_chosen_compiler_that_fails_is_named(monkeypatch):
    monkeypatch.setenv("CC", "/bin/false")
    assert "CC is /bin/false" in missing_build_tools("c")
