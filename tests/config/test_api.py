"""The Python API."""

from __future__ import annotations

from pathlib import Path

import pytest

from rlhf_cli import api
from rlhf_cli.errors import ConfigError


def test_from_python_everything_is_checked_before_it_starts(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match="unknown stage 'merge'; stages: sft, rm, dpo, kto, ppo, grpo, raft, distill, merge-lora"
    ):
        api.compose("merge", [])
    with pytest.raises(ConfigError, match=r"^merge\.adaptor: is not an option"):
        api.compose("merge-lora", ["merge.adaptor=x"])
    config = api.compose("merge_lora", [f"run_dir={tmp_path / 'run'}"])
    with pytest.raises(ConfigError, match=r"`rlhf rm` takes a RmConfig, .*; got MergeLoraConfig"):
        api.rm(config)
    with pytest.raises(ConfigError, match=r"merge\.adapter: is required"):
        api.merge_lora(config)
    config.merge.adapter = str(tmp_path / "nowhere")  # what is missing may be set on the config
    with pytest.raises(ConfigError, match="nowhere"):
        api.merge_lora(config)
    assert not (tmp_path / "run").exists()
