"""Stands in for the package vllm, which lives in an environment of its own: the parts of its interface that
rollout/vllm/server.py uses, for Llamas without transformers, and for Idefics3 with it. `write_python` makes
the "Python" of that environment.

What it cannot show: that vLLM's own interface is still this. `rlhf install-vllm` pins the tested version.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import runpy
import sys
import time
import types
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import rms_norm, scaled_dot_product_attention, silu


def write_python(path: Path) -> Path:
    """A program that is called like the Python of vLLM's environment."""
    start = (
        f"import runpy, sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r});"
        " import tests.support.stand_in_vllm as s; s.install(); sys.argv = sys.argv[2:];"
        " runpy.run_path(sys.argv[0], run_name='__main__')"
    )
    path.write_text(f'#!/bin/sh\nexec {sys.executable} -c "{start}" "$@"\n')
    path.chmod(0o755)
    return path


def install() -> None:
    """Make `import vllm` find what is here."""
    vllm = types.ModuleType("vllm")
    registry = types.SimpleNamespace(get_supported_archs=lambda: {"LlamaForCausalLM"})
    vllm.__dict__.update(LLM=LLM, EngineArgs=object, ModelRegistry=registry, SamplingParams=types.SimpleNamespace)
    configs = types.ModuleType("vllm.transformers_utils.config")
    configs.__dict__.update(get_config=get_config)
    sampling = types.ModuleType("vllm.sampling_params")
    sampling.__dict__.update(RequestOutputKind=types.SimpleNamespace(FINAL_ONLY="final"))
    loader = types.ModuleType("vllm.model_executor.model_loader")
    loader.__dict__.update(DummyModelLoader=object, register_model_loader=lambda name: lambda loader: loader)
    engine = types.ModuleType("vllm.v1.engine")
    engine.__dict__.update(FinishReason=types.SimpleNamespace(ABORT="abort"))
    inputs = types.ModuleType("vllm.multimodal.inputs")
    inputs.__dict__.update(PlaceholderRange=types.SimpleNamespace)
    sys.modules |= {module.__name__: module for module in (vllm, configs, sampling, loader, engine, inputs)}


def get_config(model, trust_remote_code):
    """Its transformers is older than Qwen3."""
    config = types.SimpleNamespace(**json.loads(Path(model, "config.json").read_text()))
    if config.model_type == "qwen3":
        raise ValueError("The checkpoint has model type `qwen3`,\nwhich is not recognized")
    return config


class ForkedServer:
    """Replaces `subprocess.Popen` for the server, which then does not have to import transformers again."""

    def __init__(self, command, **_):
        self.process = multiprocessing.get_context("fork").Process(target=self._serve, args=(command,))
        self.process.start()
        self.pid = self.process.pid
        self.kill = self.process.kill

    def poll(self):
        return self.process.exitcode

    def wait(self, timeout=None):
        self.process.join(timeout)
        return self.process.exitcode

    @staticmethod
    def _serve(command):
        install()
        sys.argv = [str(word) for word in command[2:]]
        runpy.run_path(sys.argv[0], run_name="__main__")


class ParallelLMHead:
    """The class of vLLM's output heads."""


class Model:
    """A Llama's weights. Like vLLM's models, it rejects unknown names and reports those that it has loaded."""

    def __init__(self, num_layers: int):
        parts = ["input_layernorm", "post_attention_layernorm"]
        parts += [f"self_attn.{name}_proj" for name in "qkvo"] + [f"mlp.{name}_proj" for name in ("gate", "up", "down")]
        names = [f"model.layers.{layer}.{part}" for layer in range(num_layers) for part in parts]
        self.weights = {
            f"{name}.weight": torch.empty(0) for name in ("model.embed_tokens", "model.norm", "lm_head", *names)
        }

    def modules(self) -> list[Any]:
        return [ParallelLMHead()]

    def named_parameters(self) -> Any:
        return self.weights.items()

    def load_weights(self, weights: Any) -> set[str]:
        loaded = dict(weights)
        if unknown := loaded.keys() - self.weights.keys():
            raise ValueError(f"There is no module or parameter named {min(unknown)}")
        self.weights |= loaded
        return set(loaded)


class ImageModel(Model):
    """An Idefics3 and its renderer. Like vLLM's, it keeps pixel tensors and image features by the ID of the image."""

    def __init__(self, folder: str):
        import transformers

        self.processor = transformers.AutoProcessor.from_pretrained(folder)
        self.inner = transformers.Idefics3ForConditionalGeneration(transformers.AutoConfig.from_pretrained(folder))
        self.weights = dict(self.inner.eval().state_dict())
        self.processed = {}
        self.features = {}

    def load_weights(self, weights: Any) -> set[str]:
        loaded = super().load_weights(weights)
        self.inner.load_state_dict(self.weights)
        return loaded

    def render_cmpl(self, prompts):
        (prompt,) = prompts
        names = prompt["multi_modal_uuids"]["image"]
        assert prompt["prompt_token_ids"] == [self.processor.image_token_id] * len(names)
        tokens = []
        ranges = []
        for name, pixels in zip(names, prompt["multi_modal_data"]["image"], strict=True):
            if name not in self.processed:
                self.processed[name] = self.processor(text=["<image>"], images=[[pixels]], return_tensors="pt")
            ids = self.processed[name]["input_ids"][0]
            is_embed = ids == self.processor.image_token_id
            ranges.append(types.SimpleNamespace(offset=len(tokens), length=len(ids), is_embed=is_embed))
            tokens += ids.tolist()
        return [{"prompt_token_ids": tokens, "mm_hashes": {"image": names}, "mm_placeholders": {"image": ranges}}]

    def next_logits(self, given: dict[str, Any], ids: list[int]) -> Tensor:
        embeddings = self.inner.get_input_embeddings()(torch.tensor(ids))
        if "mm_hashes" in given:
            for name, placed in zip(given["mm_hashes"]["image"], given["mm_placeholders"]["image"], strict=True):
                if name not in self.features:
                    output = self.inner.model.get_image_features(self.processed[name]["pixel_values"])
                    self.features[name] = torch.cat(list(output.pooler_output)).flatten(0, -2)
                embeddings[placed.offset : placed.offset + placed.length][placed.is_embed] = self.features[name]
        return self.inner(inputs_embeds=embeddings[None]).logits[0, -1]


class RequestState:
    """A request with its tokens so far. It is its own detokenizer."""

    def __init__(self, request_id, given, sampling, priority):
        self.external_req_id = request_id
        self.given = given
        self.sampling = sampling
        self.priority = priority
        self.token_ids = []
        self.logprobs = []
        self.detokenizer = self

    def num_output_tokens(self):
        return len(self.token_ids)

    def make_request_output(self, *_):
        flat = types.SimpleNamespace(logprobs=self.logprobs, start_indices=range(len(self.logprobs)))
        written = types.SimpleNamespace(token_ids=self.token_ids, logprobs=flat)
        return types.SimpleNamespace(request_id=self.external_req_id, outputs=[written], num_cached_tokens=0)


class LLM:
    """A step samples one token for each of the most urgent requests. It is its own engine and its only worker."""

    def __init__(self, model: str, seed: int, load_format: str, **arguments: Any):
        assert load_format == "dummy"
        torch.manual_seed(seed)
        torch.set_num_threads(1)
        self.config = json.loads(Path(model, "config.json").read_text())
        self.has_images = "limit_mm_per_prompt" in arguments
        self.model = ImageModel(model) if self.has_images else Model(self.config["num_hidden_layers"])
        self.renderer = self.model
        self.llm_engine = self
        self.output_processor = self
        self.request_states = {}
        self.max_num_seqs = arguments.get("max_num_seqs")
        self.hangs_in = arguments.get("hangs_in")  # for generation.vllm.arguments
        if self.hangs_in == "start":
            time.sleep(600)
        self.asleep: set[str] = set()

    def collective_rpc(self, function: Any, kwargs: dict[str, Any]) -> list[Any]:
        return [function(self, **kwargs)]

    def get_model(self) -> Model:
        return self.model

    def reload_weights(self, weights_iterator: Any) -> None:
        assert "weights" not in self.asleep
        self.model.load_weights(weights_iterator)

    def sleep(self, level: int) -> None:
        assert level == 2, "which discards the weights"
        self.model = Model(self.config["num_hidden_layers"])
        self.asleep = {"weights", "kv_cache"}

    def wake_up(self, tags: list[str]) -> None:
        for tag in tags:
            self.asleep.remove(tag)

    def reset_prefix_cache(self) -> None:
        """There is none. With this variable, a batch's noise does not depend on the batches before it."""
        if "STAND_IN_REPEATS_NOISE" in os.environ:
            torch.manual_seed(0)

    def reset_encoder_cache(self):
        self.model.features.clear()

    def add_request(self, request_id, prompt, sampling, priority):
        self.request_states[request_id] = RequestState(request_id, prompt, sampling, priority)

    def abort_request(self, request_ids):
        for request_id in request_ids:
            del self.request_states[request_id]

    @torch.no_grad()
    def step(self):
        assert not self.asleep
        if self.hangs_in == "step":
            time.sleep(0.01)
            return []
        outputs = []
        for state in sorted(self.request_states.values(), key=lambda state: state.priority)[: self.max_num_seqs]:
            sampling = state.sampling
            ids = state.given["prompt_token_ids"] + state.token_ids
            if self.has_images:
                scores = self.model.next_logits(state.given, ids)
            else:
                scores = next_logits(self.config, self.model.weights, ids).float()
            for token, bias in getattr(sampling, "logit_bias", {}).items():
                scores[token] += bias
            if sampling.top_k:
                scores[scores < scores.topk(sampling.top_k).values[-1]] = float("-inf")
            logs = (scores / (sampling.temperature or 1.0)).log_softmax(-1)
            token = int(torch.multinomial(logs.exp(), 1) if sampling.temperature else logs.argmax())
            state.token_ids.append(token)
            state.logprobs.append(float(logs[token]))
            if token in sampling.stop_token_ids or len(state.token_ids) == sampling.max_tokens:
                outputs.append(self.request_states.pop(state.external_req_id).make_request_output())
        return outputs


def next_logits(config: dict[str, Any], weights: dict[str, Tensor], ids: list[int]) -> Tensor:
    """(V,) of a Llama after these tokens; weights: by their names in a checkpoint."""
    width = config["head_dim"]
    norm = lambda x, name: rms_norm(x, x.shape[-1:], weights[f"{name}.weight"], config["rms_norm_eps"])
    speeds = config["rope_parameters"]["rope_theta"] ** -(torch.arange(0, width, 2) / width)
    angles = torch.outer(torch.arange(len(ids)), speeds).repeat(1, 2)
    rotate = lambda x: x * angles.cos() + torch.cat([-x[..., width // 2 :], x[..., : width // 2]], -1) * angles.sin()
    x = weights["model.embed_tokens.weight"][ids]
    for layer in range(config["num_hidden_layers"]):
        block = f"model.layers.{layer}"
        linear = lambda x, name, block=block: x @ weights[f"{block}.{name}.weight"].T
        read = norm(x, f"{block}.input_layernorm")
        q, k, v = (linear(read, f"self_attn.{name}_proj").view(len(ids), -1, width).transpose(0, 1) for name in "qkv")
        seen = scaled_dot_product_attention(rotate(q), rotate(k), v, is_causal=True, enable_gqa=True)
        x = x + linear(seen.transpose(0, 1).flatten(1), "self_attn.o_proj")
        read = norm(x, f"{block}.post_attention_layernorm")
        x = x + linear(silu(linear(read, "mlp.gate_proj")) * linear(read, "mlp.up_proj"), "mlp.down_proj")
    return norm(x[-1], "model.norm") @ weights["lm_head.weight"].T
