"""Merging as PEFT's documentation does it: load everything, merge_and_unload, save."""

from __future__ import annotations

import time
from typing import Any

import peft
import torch
import transformers
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.models.llama import modeling_llama  # noqa: F401  before memory is read: the import is lazy

from harness.probe import Probe, job_from_argv, private_mib


def main(job: dict[str, Any]) -> None:
    versions = {module.__name__: module.__version__ for module in (torch, transformers, peft)}
    probe = Probe(private_mib(), times=[time.time()], versions=versions)
    model = AutoModelForCausalLM.from_pretrained("base", dtype="auto")
    merged = PeftModel.from_pretrained(model, "adapter").merge_and_unload()
    probe.peak_mib = private_mib()  # nothing is held later that is not held now
    merged.save_pretrained("peft", max_shard_size=job["shard"])
    AutoTokenizer.from_pretrained("adapter").save_pretrained("peft")
    probe.times.append(time.time())
    probe.write("peft.json")


if __name__ == "__main__":
    main(job_from_argv())
