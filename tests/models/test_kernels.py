"""A hybrid model without its GPU kernels gets a line that says what to install."""

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

import torch

from rlhf_cli.models import kernels
from rlhf_cli.models.load import meta_model
from tests.support import ROOT
from tests.support.families import FAMILIES, family_config
from tests.support.notices import record_notices

DELTA_NET = ["fla", "causal_conv1d"]
MAMBA = ["mamba_ssm", "causal_conv1d"]
NEEDED = dict.fromkeys(["qwen3_5", "qwen3_5_moe", "qwen3_next"], DELTA_NET) | {"lfm2": ["causal_conv1d"]}
NEEDED |= dict.fromkeys(["granitemoehybrid", "nemotron_h", "falcon_h1"], MAMBA)


def config_of(name):
    config = family_config(name)
    config.architectures = [FAMILIES[name].architecture]
    return config


def test_the_packages_of_each_family():
    found = {name: kernels.kernel_packages(meta_model(config_of(name))) for name in [*NEEDED, "llama", "gemma4"]}
    assert {name: packages for name, packages in found.items() if packages} == NEEDED
    assert {name for name, family in FAMILIES.items() if family.kind == "hybrid"} <= set(NEEDED)
    project = (ROOT / "pyproject.toml").read_text()
    for extra, packages in (("deltanet", DELTA_NET), ("mamba", MAMBA)):
        assert f"{extra} = {[kernels.REQUIREMENTS[name] for name in packages]}".replace("'", '"') in project


def test_only_what_is_missing_or_broken_is_named(monkeypatch):
    config = config_of("qwen3_next")

    def warnings():
        lines = record_notices()
        kernels.warn_of_missing_kernels(meta_model(config))
        return lines

    (line,) = warnings()
    assert line.endswith("pip install --no-build-isolation 'flash-linear-attention>=0.6' 'causal-conv1d>=1.7'")
    monkeypatch.setattr(kernels, "find_spec", lambda name: ModuleSpec(name, None))
    assert warnings() == [], "installed, on a node without a GPU"
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setitem(sys.modules, "fla", ModuleType("fla"))
    (line,) = warnings()
    assert "import causal_conv1d" in line
    assert "fla" not in line
