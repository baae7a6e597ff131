"""Score programs with the code reward, where a sandbox is available."""

from __future__ import annotations

import shutil
import subprocess
from typing import Any

import pytest

from rlhf_cli.distributed.device import CPU
from rlhf_cli.node.sandbox import bubblewrap
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.reward.code.source import CodeSource
from rlhf_cli.reward.source import RunContext, ScoredText


def why_no_sandbox() -> str:
    if shutil.which("bwrap") is None:
        return "bubblewrap is not installed"
    done = subprocess.run([*bubblewrap(), "/usr/bin/true"], capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


needs_bwrap = pytest.mark.skipif(bool(why_no_sandbox()), reason=why_no_sandbox())
ADD = {"tests": ["assert add(2, 3) == 5", "assert add(-1, 1) == 0"]}


def score(
    programs: list[str], columns: dict[str, Any], prompt: Any = "", try_it: bool = False, **options: Any
) -> list[float]:
    context = RunContext(device=CPU if try_it else None)
    source = CodeSource(RewardSourceConfig(type="code", **options), "code", "reward.sources[0]", context)
    return source.score([ScoredText(prompt, program, columns) for program in programs], lambda n: None)
