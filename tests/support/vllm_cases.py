"""The Python that runs vLLM or its stand-in, and the weights that are sent to it."""

from contextlib import closing
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.models.load import make_config, new_model
from rlhf_cli.options.schema import ArchConfig
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.rollout.vllm.weights import WeightFiles
from tests.support.installed_vllm import REAL_VLLM
from tests.support.ppo_models import write_policy_run
from tests.support.stand_in_vllm import write_python
from tests.support.tiny_models import noisy, tiny_tokenizer


def write_vllm_policy(run_dir, noise=0.05):
    """A random policy with the narrowest attention heads that vLLM runs."""
    shape = ArchConfig(hidden_size=64, num_layers=2, num_heads=2, num_kv_heads=1)
    model = noisy(new_model(make_config(shape, tiny_tokenizer(), 64), torch.float32, seed=0), scale=noise)
    return write_policy_run(run_dir, model=model)


def sent_weights(model, num_parts=1, with_towers=False):
    weights = {}
    for part in range(num_parts):
        with closing(WeightFiles()) as files:
            for block in map(load_file, files.write_part(model, part, num_parts, with_towers)):
                assert not weights.keys() & block.keys()
                weights |= {name: tensor.clone() for name, tensor in block.items()}
    return weights


@pytest.fixture(scope="module", params=[pytest.param("vllm" if REAL_VLLM else "stand_in", marks=pytest.mark.vllm)])
def python(tmp_path_factory: Any) -> str:
    """The engine's interpreter. Its parameter gives the mark `vllm` to every test that uses it."""
    if REAL_VLLM:
        return str(VllmConfig().python_path)
    return str(write_python(tmp_path_factory.mktemp("vllm") / "python"))
