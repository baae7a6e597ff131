"""Options of `rlhf export`."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.model import ModelPlaceConfig
from rlhf_cli.options.schema.options import Options, opt, unread

REPOSITORY_ID = re.compile(r"(?!.*(--|\.\.|\.git$))(\w([\w.-]*\w)?/)?\w([\w.-]{0,94}\w)?", re.ASCII)


@dataclass
class ExportedModelConfig(ModelPlaceConfig):
    trust_remote_code: bool = opt(False, "run the model's own Python code; only for sources you trust")


@dataclass
class ExportTargetConfig(Options):
    format: Literal["gguf", "hf"] = opt(
        "gguf", "gguf: files for llama.cpp and Ollama; hf: a merged model directory for vLLM and transformers"
    )
    quantization: Literal["f32", "f16", "bf16", "q8_0", "q4_k_m"] = opt(
        "q8_0", "gguf: type of the weights; q4_k_m needs llama-quantize"
    )
    modelfile: bool = opt(True, "gguf: also write an Ollama Modelfile; false = the GGUF file alone")
    projector: Literal["auto", "always", "never"] = opt(
        "auto",
        "gguf: also export the vision tower; auto = continue with a text model if that fails",
        affects_result=False,
    )
    llama_cpp: str | None = opt(
        None, "gguf: a llama.cpp checkout, which has convert_hf_to_gguf.py", affects_result=False
    )
    llama_cpp_bin: str | None = opt(
        None,
        "gguf: directory of llama-server and llama-quantize; null = the checkout's build/bin, then $PATH",
        affects_result=False,
    )
    python: str | None = opt(
        None, "gguf: Python interpreter with the converter's requirements; null = that of rlhf", affects_result=False
    )
    verify: Literal["auto", "always", "never"] = opt(
        "auto", "gguf: compare the file with the source model; auto = if llama-server is found", affects_result=False
    )
    max_kl: float | None = opt(
        None,
        "gguf: largest accepted mean KL divergence from the source model, in nats per token; null = by quantization",
        gt=0,
        affects_result=False,
    )
    push_to_hub: str | None = opt(None, "upload the result to this Hub repository, as NAME or OWNER/NAME")
    private: bool = opt(True, "push_to_hub: create a private repository, and do not upload to a public one")

    def check(self) -> Iterator[Problem]:
        if self.format != "gguf":
            names = ("quantization", "modelfile", "llama_cpp", "llama_cpp_bin", "python", "verify", "max_kl")
            yield from unread(self, (*names, "projector"), "export.format=gguf")
        elif self.verify == "never":
            yield from unread(self, ("max_kl",), "export.verify=auto or always")
        if self.push_to_hub is None:
            yield from unread(self, ("private",), "export.push_to_hub")
        elif not REPOSITORY_ID.fullmatch(self.push_to_hub):
            allowed = "NAME or OWNER/NAME, of letters, digits, '_' and single '-' or '.' between them"
            yield Problem("push_to_hub", f"got {self.push_to_hub!r}; allowed: {allowed}")
