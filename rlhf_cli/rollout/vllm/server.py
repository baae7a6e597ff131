"""vLLM's side of rollout/vllm/client.py. It runs in vLLM's own Python environment and imports nothing of this package.

Argument 1 lists the descriptors of sockets, one to each rank that shares this vLLM; argument 2 is the parent's pid.
Both sides write JSON, one object per line:

    {METHOD: ARGUMENTS}    calls a method of Server once all ranks have sent it; answered by {"done": true}

While `generate` runs, each rank sends these when it likes:

    {"submit": {"requests": [[KEY, PROMPT, MAXIMUM LENGTH, PRIORITY], ...]}}
    {"submit": {"requests": [...], "images": [DIGEST, ...], "pixels": {DIGEST: [WIDTH, HEIGHT, BASE64 RGB]}}}
                           requests whose prompts have the tokens of these images, in this order
    {"pause": {}}          ends its requests; `generate` is done when all ranks have paused

It receives {"key": KEY, "token_ids": [...], "logprobs": [...], "num_cached": N, "is_finished": BOOL} for each request,
when that ends or is paused, and {"progress": true} now and then while it has requests and tokens are being generated.

An exception is sent as {"error": TEXT}, and the program exits.
"""

from __future__ import annotations

import base64
import ctypes
import itertools
import json
import logging
import os
import queue
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing import resource_tracker
from typing import Any

PR_SET_PDEATHSIG = 1  # linux/prctl.h
PROGRESS_SECONDS = 0.5
WORKER_ERRORS = "RLHF_VLLM_WORKER_ERRORS"  # the variable that names a file; see `reporting_worker_errors`


class Connection:
    """The socket to one rank. A thread reads it, so that a rank can send while the server is sending to it."""

    def __init__(self, descriptor: int, arrived: threading.Event):
        self.socket = socket.socket(fileno=descriptor)
        self.socket.set_inheritable(False)
        self.socket.setblocking(True)
        self.lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self.arrived = arrived
        threading.Thread(target=self._read, daemon=True).start()

    def next_call(self) -> tuple[str, dict[str, Any]]:
        """The next method and its arguments. Raises EOFError when the rank has hung up."""
        line = self.lines.get()
        if not line.endswith(b"\n"):
            raise EOFError
        ((method, arguments),) = json.loads(line).items()
        return method, arguments

    def send(self, **content: Any) -> None:
        self.socket.sendall(json.dumps(content).encode() + b"\n")

    def _read(self) -> None:
        with suppress(ConnectionResetError):
            for line in self.socket.makefile("rb"):
                self.lines.put(line)
                self.arrived.set()
        self.lines.put(b"")
        self.arrived.set()


class ImagePrompts:
    """Makes vLLM's input from prompts that already have the tokens of their images.

    Args:
        placeholder_id: The token that vLLM expands to those of an image.
        token_id: The token at whose positions the model reads image features.
        reserved_ids: The tokens that are never sampled.
        backend: Of the trainer's image processor. The backends resize differently.
    """

    def __init__(self, placeholder_id: int, token_id: int, reserved_ids: list[int], backend: str):
        from transformers.models.auto.image_processing_auto import AutoImageProcessor

        self.placeholder_id = placeholder_id
        self.token_id = token_id
        self.logit_bias = dict.fromkeys(reserved_ids, float("-inf"))
        # vLLM would pass such an argument to the tokenizer as well, where it has another meaning.
        auto_class: Any = AutoImageProcessor
        auto_class.from_pretrained = partial(AutoImageProcessor.from_pretrained, backend=backend)

    def engine_input(self, renderer: Any, prompt: list[int], digests: Sequence[str], pixels: dict[str, Any]) -> Any:
        """An input with exactly the tokens of `prompt`.

        vLLM expands bare placeholders, and each image is then located in the prompt. Expanding the whole prompt again
        could tokenize the text next to an image differently.

        Raises:
            ValueError: vLLM has other tokens for an image than the prompt.
        """
        from vllm.multimodal.inputs import PlaceholderRange

        bare = {
            "prompt_token_ids": [self.placeholder_id] * len(digests),
            "multi_modal_data": {"image": [pixels[digest] for digest in digests]},
            "multi_modal_uuids": {"image": list(digests)},  # the key in its processor, encoder and prefix caches
        }
        (rendered,) = renderer.render_cmpl([bare])
        positions = [index for index, token in enumerate(prompt) if token == self.token_id]
        ranges: list[Any] = []
        num_located = 0
        for digest, placed in zip(digests, rendered["mm_placeholders"]["image"], strict=True):
            tokens = rendered["prompt_token_ids"][placed.offset : placed.offset + placed.length]
            own = [index for index, token in enumerate(tokens) if token == self.token_id]
            inner = slice(own[0], own[-1] + 1)
            length = inner.stop - inner.start
            start = positions[num_located] if num_located < len(positions) else len(prompt)
            num_located += len(own)
            is_last = len(ranges) + 1 == len(digests)
            following = prompt[start + length : None if is_last else start + length + 1]
            if prompt[start : start + length] != tokens[inner] or self.token_id in following:
                raise ValueError(
                    f"it makes {len(own)} image tokens of image {len(ranges) + 1} of a prompt"
                    f" ({pixels[digest].width}x{pixels[digest].height} pixels), which are not those in the prompt;"
                    " check that it supports model.processor_kwargs"
                )
            is_embed = None if placed.is_embed is None else placed.is_embed[inner]
            ranges.append(PlaceholderRange(offset=start, length=length, is_embed=is_embed))
        return rendered | {"prompt_token_ids": prompt, "mm_placeholders": {"image": ranges}}


class Server:
    """One vLLM. In sleep mode it holds GPU memory only from `wake` to `sleep`, and reads its weights in `wake`."""

    def __init__(self, descriptors: list[int]):
        self.arrived = threading.Event()
        self.connections = [Connection(descriptor, self.arrived) for descriptor in descriptors]
        self.llm: Any = None
        self.images: ImagePrompts | None = None
        self.sleeps = False
        self.weights: dict[str, Any] = {}
        self.weight_loads = 0
        self.requests: dict[str, tuple[Connection, int]] = {}  # who asked, and the key, by vLLM's request ID
        self.request_ids = map(str, itertools.count())

    def serve(self) -> None:
        """Answer calls until a rank hangs up."""
        with suppress(EOFError):
            while True:
                calls = [connection.next_call() for connection in self.connections]
                method, arguments = calls[0]
                assert all(name == method for name, _ in calls), "the ranks made different calls"
                getattr(self, method)(**arguments)
                for connection in self.connections:
                    connection.send(done=True, weight_loads=self.weight_loads)

    def start(self, images: dict[str, Any] | None = None, **arguments: Any) -> None:
        """Construct `vllm.LLM` with `arguments`. In a run with images, `images` are the arguments of ImagePrompts."""
        from vllm import LLM, EngineArgs

        if hasattr(EngineArgs, "enable_extensible_kv_cache"):  # the memory plan assumes a cache of fixed size
            arguments.setdefault("enable_extensible_kv_cache", False)
        register_loader()
        if images is not None:
            self.images = ImagePrompts(**images)
        with reporting_worker_errors():
            self.llm = LLM(**arguments)
        self.sleeps = arguments.get("enable_sleep_mode", False)
        self.sleep()

    def set_weights(self, **weights: Any) -> None:
        """Use new weights; see `load_in_worker`. In sleep mode the files must exist until the next call."""
        self.weights = weights
        if not self.sleeps:
            self._load_weights()

    def wake(self) -> None:
        if self.sleeps:
            self.llm.wake_up(["weights"])
            self._load_weights()
            self.llm.wake_up(["kv_cache"])

    def sleep(self) -> None:
        if self.sleeps:
            self.llm.sleep(2)

    def generate(self, sampling: dict[str, Any]) -> None:
        """Serve requests with these `vllm.SamplingParams` until all ranks have paused."""
        engine = self.llm.llm_engine
        if self.images is not None:
            sampling = sampling | {"logit_bias": self.images.logit_bias}
        submitting = list(self.connections)
        next_report = 0.0
        lengths = None
        while True:
            self.arrived.clear()
            submitting = [connection for connection in submitting if self._take_calls(connection, sampling)]
            if not submitting:
                return
            if not self.requests:
                self.arrived.wait()
                continue
            for output in engine.step():
                self._send(output, is_finished=True)
            if time.monotonic() >= next_report:
                next_report = time.monotonic() + PROGRESS_SECONDS
                before = lengths
                states = engine.output_processor.request_states
                lengths = {name: state.detokenizer.num_output_tokens() for name, state in states.items()}
                if lengths != before:
                    for connection in {connection for connection, _ in self.requests.values()}:
                        connection.send(progress=True)

    def _load_weights(self) -> None:
        missing = sorted(set().union(*self.llm.collective_rpc(load_in_worker, kwargs=self.weights)))
        if missing:
            raise ValueError(f"{len(missing)} of its parameters received no weights: {', '.join(missing[:3])}")
        self.llm.reset_prefix_cache()
        if self.images is not None:
            self.llm.llm_engine.reset_encoder_cache()  # the processor cache holds pixels, which stay valid
        self.weight_loads += 1

    def _take_calls(self, connection: Connection, sampling: dict[str, Any]) -> bool:
        """Handle what a rank has sent. Returns False if it has paused."""
        while not connection.lines.empty():
            method, arguments = connection.next_call()
            if method == "pause":
                self._pause(connection)
                return False
            self._submit(connection, sampling, **arguments)
        return True

    def _submit(
        self,
        connection: Connection,
        sampling: dict[str, Any],
        requests: list[list[Any]],
        images: Sequence[str] = (),
        pixels: dict[str, list[Any]] | None = None,
    ) -> None:
        from vllm import SamplingParams
        from vllm.sampling_params import RequestOutputKind

        # Without these two, vLLM builds several Python objects per token, which takes longer than a step on a GPU.
        fast = {"flat_logprobs": True, "detokenize": bool(sampling["stop"])}
        engine = self.llm.llm_engine
        decoded = {digest: decode_pixels(*encoded) for digest, encoded in (pixels or {}).items()}
        for key, prompt, length, priority in requests:
            parameters = SamplingParams(
                **sampling, **fast, max_tokens=length, logprobs=0, output_kind=RequestOutputKind.FINAL_ONLY
            )
            request_id = next(self.request_ids)
            self.requests[request_id] = connection, key
            given = {"prompt_token_ids": prompt}
            if images:
                assert self.images is not None, "vLLM was started without images"
                given = self.images.engine_input(engine.renderer, prompt, images, decoded)
            engine.add_request(request_id, given, parameters, priority=priority)

    def _pause(self, connection: Connection) -> None:
        """Send every token of a rank's requests, and abort them.

        Streamed outputs would lack the newest tokens. Dropping those only from responses that have not ended would
        favor short responses.
        """
        from vllm.v1.engine import FinishReason

        engine = self.llm.llm_engine
        theirs = {request_id for request_id, (owner, _) in self.requests.items() if owner is connection}
        for state in engine.output_processor.request_states.values():
            if state.external_req_id in theirs:
                self._send(state.make_request_output([], None, FinishReason.ABORT, None), is_finished=False)
        engine.abort_request(list(theirs))

    def _send(self, output: Any, is_finished: bool) -> None:
        connection, key = self.requests.pop(output.request_id)
        response = output.outputs[0]
        token_ids = list(response.token_ids)
        logprobs = [response.logprobs.logprobs[start] for start in response.logprobs.start_indices]
        assert len(logprobs) == len(token_ids)
        num_cached = output.num_cached_tokens or 0
        connection.send(key=key, token_ids=token_ids, logprobs=logprobs, num_cached=num_cached, is_finished=is_finished)


@contextmanager
def reporting_worker_errors() -> Iterator[None]:
    """Raise the error of a worker that could not start, which may be a lack of memory.

    vLLM 0.32 only logs it, in the worker, and raises "WorkerProc initialization failed".
    """
    with tempfile.NamedTemporaryFile("r", encoding="utf-8") as errors:
        os.environ[WORKER_ERRORS] = errors.name
        try:
            yield
        except Exception as error:
            if first := errors.readline():  # the other workers may have failed because of this one
                raise RuntimeError(f"a worker could not start: {json.loads(first)}") from error
            raise


def record_worker_error(record: logging.LogRecord) -> bool:
    """A log filter that keeps every record. A handler would be removed when vLLM configures logging."""
    if record.exc_info and "failed to start" in record.getMessage():
        error = record.exc_info[1]
        with suppress(OSError), open(os.environ[WORKER_ERRORS], "a", encoding="utf-8") as errors:
            errors.write(json.dumps(f"{type(error).__name__}: {error}") + "\n")
    return True


def decode_pixels(width: int, height: int, values: str) -> Any:
    from PIL import Image

    return Image.frombytes("RGB", (width, height), base64.b64decode(values))


def register_loader() -> None:
    """Make `load_format="dummy"` leave the buffers alone.

    vLLM's own loader also randomizes constants that no checkpoint restores, such as Gemma 4's embedding scales.
    """
    from vllm.model_executor.model_loader import DummyModelLoader, register_model_loader

    class RandomParameters(DummyModelLoader):
        def load_weights(self, model: Any, *arguments: Any) -> None:
            buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
            super().load_weights(model, *arguments)
            for buffer, value in buffers:
                buffer.copy_(value)

    register_model_loader("dummy")(RandomParameters)


def load_in_worker(worker: Any, files: list[str], tied_head: str | None) -> list[str]:
    """Replace the weights of one worker, which takes its own shard of each tensor.

    Args:
        files: Safetensors files that together are a checkpoint.
        tied_head: The name of the head's weight if that equals the input embeddings. Some of vLLM's models have no
            head of their own.

    Returns:
        The names of the parameters that received nothing. vLLM itself would only log them.
    """
    import torch
    from safetensors import safe_open

    model = worker.get_model()
    has_head = any(type(module).__name__ == "ParallelLMHead" for module in model.modules())
    # Scalars are the scales of a quantized KV cache, which have defaults.
    expected = {name for name, parameter in model.named_parameters() if parameter.dim()}
    load_weights = model.load_weights

    def read() -> Iterator[tuple[str, Any]]:
        for file in files:
            with safe_open(file, framework="pt") as opened:
                for name in opened.keys():  # noqa: SIM118 - not a dict
                    if has_head or name != tied_head:
                        yield name, opened.get_tensor(name)

    def load_and_record(weights: Any) -> Any:
        sinks: dict[str, Any] = {}
        if type(model).__name__ == "GptOssForCausalLM":
            weights = through_gpt_oss_loaders(weights, sinks)
        loaded = load_weights(weights)
        if sinks:
            load_lost_sinks(model, sinks)
        if loaded is None:
            raise ValueError(f"{type(model).__name__} does not report which weights it has loaded")
        lost = lost_parameters(model)
        expected.difference_update(name for name in loaded if name not in lost)
        return loaded

    if not has_head and tied_head is None:
        raise ValueError(f"{type(model).__name__} uses its input embeddings as its head, but the policy's differ")
    model.load_weights = load_and_record
    try:
        worker.reload_weights(weights_iterator=read())
    finally:
        del model.load_weights
    if torch.cuda.is_available():
        torch.cuda.empty_cache()  # the KV cache is mapped next, outside torch's allocator
    else:
        pack_cpu_experts(model)
    return sorted(expected)


def lost_parameters(model: Any) -> set[str]:
    """The parameters whose layer has received nothing during a reload, whatever the model reports.

    vLLM reloads into placeholders without storage, and keeps only what passes through their `weight_loader`.
    """
    placeholders = [name for name, parameter in model.named_parameters() if parameter.is_meta]
    if not placeholders:
        return set()
    from vllm.model_executor.model_loader.reload.layerwise import get_layerwise_info

    layers = {name: model.get_submodule(name.rpartition(".")[0]) for name in placeholders}
    return {name for name, layer in layers.items() if not get_layerwise_info(layer).load_numel}


def through_gpt_oss_loaders(weights: Iterator[tuple[str, Any]], sinks: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """vLLM 0.32 would lose gpt-oss's stacked experts; see `lost_parameters`. It keeps single experts.

    Args:
        sinks: Receives the attention sinks, by their names in vLLM.
    """
    for name, tensor in weights:
        if name.endswith(".sinks"):
            sinks[name.replace(".self_attn.", ".attn.")] = tensor
        if ".experts." in name:
            for number, expert in enumerate(tensor):
                yield name.replace(".experts.", f".experts.{number}."), expert
        else:
            yield name, tensor


def load_lost_sinks(model: Any, sinks: dict[str, Any]) -> None:
    """vLLM 0.32 loses gpt-oss's sinks. A release that loads them itself also takes the worker's shard itself."""
    from vllm.distributed import get_tensor_model_parallel_rank

    for name in sinks.keys() & lost_parameters(model):
        parameter = model.get_parameter(name)
        parameter.weight_loader(parameter, sinks[name].split(len(parameter))[get_tensor_model_parallel_rank()])


def pack_cpu_experts(model: Any) -> None:
    """vLLM 0.32 packs the experts for its CPU kernel at start only, and would compute nonsense with reloaded ones."""
    for module in model.modules():
        kernel = getattr(getattr(module, "quant_method", None), "moe_kernel", None)
        if kernel is not None and hasattr(module, "w13_weight"):
            kernel.fused_experts.process_weights_after_loading(module)


def keep_sigterm_blocked() -> None:
    """Start multiprocessing's resource tracker before vLLM spawns workers: older Pythons then unblock SIGTERM."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    resource_tracker.ensure_running()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def main() -> None:
    parent = int(sys.argv[2])
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if os.getppid() != parent:  # it has died already
        return
    keep_sigterm_blocked()
    server = Server([int(descriptor) for descriptor in sys.argv[1].split(",")])
    try:
        server.serve()
    except Exception as error:
        traceback.print_exc()  # first: a rank that receives the error may kill this process
        for connection in server.connections:
            with suppress(OSError):
                connection.send(error=f"{type(error).__name__}: {error}")
        sys.exit(1)


if __name__ == "__main__":
    main()
elif __name__ == "__mp_main__":  # in a worker that vLLM has spawned
    logging.getLogger("vllm.v1.executor.multiproc_executor").addFilter(record_worker_error)
    register_loader()
