"""Run llama-server on loopback for the check of a GGUF file."""

from __future__ import annotations

import json
import os
import secrets
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.errors import RunFailed
from rlhf_cli.node.converter import log_tail

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 1800  # to load a large model, or to read one prompt with it on a few cores
# The limits of the check were measured on a CPU. An f16 KV cache would add its own error to that of the weights.
OPTIONS = "--offline --jinja --parallel 1 --device none --no-warmup --flash-attn off -ctk f32 -ctv f32"
MEDIA_MARKER = "<__media__>"  # the place of an image in a prompt
ADVICE = "Use a llama.cpp build as recent as the converter, or set export.verify=never to export without the check"


class Server(NamedTuple):
    port: int
    key: str
    log: Path

    def post(self, path: str, **body: Any) -> Any:
        """The JSON response to a request. Raises RunFailed."""
        try:
            status, content = self._request("POST", path, json.dumps(body))
            if status == HTTPStatus.OK:
                return json.loads(content)
            problem = f"status {status}, {content[:300].decode(errors='replace')}"
        except (OSError, HTTPException, ValueError) as error:
            problem = repr(error)
        raise RunFailed(f"llama-server failed on {path} ({problem}); see {self.log}. {ADVICE}")

    def is_ready(self) -> bool:
        with suppress(OSError, HTTPException):
            return self._request("GET", "/health", None)[0] == HTTPStatus.OK
        return False

    def _request(self, method: str, path: str, body: str | None) -> tuple[int, bytes]:
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.key}"}
        with closing(HTTPConnection(HOST, self.port, timeout=TIMEOUT_SECONDS)) as connection:  # never through a proxy
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()


@contextmanager
def serve(program: str, model: Path, context_length: int, log: Path, projector: Path | None = None) -> Iterator[Server]:
    """A running server with this model. Raises RunFailed if it does not start."""
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        server = Server(probe.getsockname()[1], secrets.token_hex(16), log)
    # LLAMA_ARG_* variables could replace the template or the model that is to be checked.
    env = {name: value for name, value in os.environ.items() if not name.startswith("LLAMA_")}
    env["LLAMA_API_KEY"] = server.key  # other users of this node can reach the port
    place = ["--host", HOST, "--port", str(server.port)]
    command = [program, "--model", str(model), *place, "--ctx-size", str(context_length), *OPTIONS.split()]
    if projector is not None:
        command += ["--mmproj", str(projector), "--no-mmproj-offload"]
        env["LLAMA_MEDIA_MARKER"] = MEDIA_MARKER
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env)
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not server.is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise RunFailed(
                    f"llama-server did not load the GGUF file. The end of {log}:\n{log_tail(log)}\n{ADVICE}"
                )
            time.sleep(0.05)
        yield server
    finally:
        process.kill()
        process.wait()
