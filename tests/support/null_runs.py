"""Run commands and functions on a node with null GPUs, each in a new process."""

import json
import os
import subprocess
import sys
from pathlib import Path

import torch
from transformers import Qwen3Config, Qwen3ForCausalLM

from rlhf_cli.common.notices import stored_notices
from rlhf_cli.models.tokenizer import train_tokenizer
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT

CALL = """
import importlib, json, sys
module, name, args = json.loads(sys.argv[1])
print("\\n" + json.dumps(getattr(importlib.import_module(module), name)(*args)))
"""


def write_model(folder, **changes):
    """Write a random Qwen3 whose heads suit flash attention, with a tokenizer for the quickstart's data."""
    tokenizer = train_tokenizer("bpe", (ROOT / "data/quickstart/sft.jsonl").read_text().splitlines(), 701)
    sizes = {"hidden_size": 36, "intermediate_size": 50, "num_hidden_layers": 2, "vocab_size": len(tokenizer)}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16}
    tokens = {"eos_token_id": tokenizer.eos_token_id, "pad_token_id": tokenizer.pad_token_id}
    config = Qwen3Config(**sizes | heads | tokens | changes, max_position_embeddings=512, initializer_range=0.1)
    torch.manual_seed(0)
    Qwen3ForCausalLM(config).bfloat16().save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def environment_of(node, **variables):
    """Return the variables of a node, or for None those of a CPU. `rlhf` is that of this Python."""
    found = node.environment() if node else os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    path = os.pathsep.join([str(Path(sys.executable).parent), found["PATH"]])
    return found | {"PATH": path, "COLUMNS": "400"} | variables


def run(node, command, folder=ROOT, exit_code=0, **variables):
    """Return all that a command prints."""
    environment = environment_of(node, **variables)
    done = subprocess.run(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    assert done.returncode == exit_code, done.stdout
    return done.stdout


def call(node, function, *args):
    """Return the result of a function of a test file. Arguments and result pass through JSON."""
    output = run(node, [sys.executable, "-c", CALL, json.dumps([function.__module__, function.__name__, args])])
    return json.loads(output.splitlines()[-1])


def logged(run_dir, name):
    return [line[name] for line in read_metrics(run_dir) if name in line]


def events(node):
    return set(node.events.read_text().split())


def fallbacks(run_dir):
    """Return the warnings that a run lacks a fast path, or that its engine disagrees with its policy."""
    notices = stored_notices(read_manifest(run_dir))
    return [notice.message for notice in notices if notice.name in ("slow_path", "failed_result")]
