"""The HTTP server of one episode. It has its own port on loopback and its own key, and knows no other episode.

A repeated request gets the same turn if its first client disconnected or OpenAI's SDK marks it as a retry; otherwise it
is sampled again.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from rlhf_cli.environment.agent import chat, responses
from rlhf_cli.environment.agent.parameters import MAX_DEPTH, ApiError, Json, Query, Rejection, is_too_deep

HOST = "127.0.0.1"
APIS = {"/v1/chat/completions": chat, "/v1/responses": responses}
MODEL = {"id": "policy", "object": "model", "created": 0, "owned_by": "rlhf"}
MAX_BODY_BYTES = 8 << 20  # about two million tokens
KEEP_ALIVE_SECONDS = 24 * 3600  # closing an idle connection could race with the client's next request


@dataclass
class Exchange:
    """A query and its reply, which is a `Completion` or has the arguments of an ApiError under `error`.

    Attributes:
        num_waiting: Connected clients that wait for the reply.
        is_delivered: A client was connected when it was sent.
    """

    query: Query
    reply: asyncio.Future[Json] = field(default_factory=asyncio.Future)
    num_waiting: int = 0
    is_delivered: bool = False


class Endpoint:
    """Turns requests into exchanges.

    Args:
        sampling: See `make_query`.
        on_exchange: Called with each new exchange, in the server's event loop.

    Attributes:
        rejections: The errors that requests got without an exchange.
    """

    def __init__(self, sampling: Mapping[str, float], on_exchange: Callable[[Exchange], None]):
        self.sampling = sampling
        self.on_exchange = on_exchange
        self.key = f"rlhf-{secrets.token_hex(16)}"
        self.listener = socket.create_server((HOST, 0))
        self.listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.url = f"http://{HOST}:{self.listener.getsockname()[1]}/v1"
        self.exchanges: list[Exchange] = []
        self.rejections: list[Rejection] = []

    async def serve(self) -> None:
        await uvicorn.Server(server_config(self._handle)).serve([self.listener])

    async def _handle(self, request: Request) -> Response:
        if not secrets.compare_digest(request.headers.get("authorization", "").encode(), f"Bearer {self.key}".encode()):
            message = (
                "this is not the episode's key; use the environment variable OPENAI_API_KEY for the policy, and give"
                " the client of any other model, such as a judge, its own base_url"
            )
            return self._reject(ApiError(message, code="invalid_api_key", status=401))
        if (request.method, request.scope["path"]) == ("GET", "/v1/models"):
            return Response(json.dumps({"object": "list", "data": [MODEL]}), media_type="application/json")
        try:
            api = _api_of(request)
            body = await _read_body(request)
            exchange = self._exchange_for(api.read_query(body, self.sampling), request)
        except ApiError as error:
            return self._reject(error)
        except ClientDisconnect:
            return Response()
        if not await _wait_for_reply(exchange, request):
            return Response()
        reply = exchange.reply.result()
        if "error" in reply:
            return _error(ApiError(**reply["error"]))
        if body.get("stream"):
            return Response("".join(api.events(body, reply)), media_type="text/event-stream")
        return Response(json.dumps(api.response(body, reply)), media_type="application/json")

    def _reject(self, error: ApiError) -> Response:
        self.rejections.append(error.rejection)
        return _error(error)

    def _exchange_for(self, query: Query, request: Request) -> Exchange:
        """A retry gets the exchange of its first attempt. Any other repetition asks for another sample."""
        if self.exchanges and query["model"] != (first := self.exchanges[0].query["model"]):
            raise ApiError(
                f"model={query['model']!r:.60}, but this episode has called the policy {first!r:.60}. Use one name for"
                " the policy, and give the client of any other model, such as a judge, its own base_url and api_key",
                "model",
                "model_not_found",
            )
        equal = [exchange for exchange in self.exchanges if exchange.query == query]
        for exchange in equal:
            if not (exchange.is_delivered or exchange.num_waiting):
                return exchange
        if equal and request.headers.get("x-stainless-retry-count", "0") != "0":  # set by OpenAI's clients
            return equal[-1]
        self.exchanges.append(Exchange(query))
        self.on_exchange(self.exchanges[-1])
        return self.exchanges[-1]


def server_config(handle: Callable[..., Any]) -> uvicorn.Config:
    """Loading it imports the rest of the server."""
    config = uvicorn.Config(
        Starlette(routes=[Route("/{path:path}", handle, methods=["GET", "POST", "DELETE"])]),
        http="h11",
        ws="none",
        loop="asyncio",
        lifespan="off",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        timeout_keep_alive=KEEP_ALIVE_SECONDS,
    )
    config.load()
    return config


def _api_of(request: Request) -> ModuleType:
    path = request.scope["path"]
    if request.method != "POST" or path not in APIS:
        message = f"{request.method} {path:.80} is not supported; the policy serves POST {' and '.join(APIS)}"
        raise ApiError(f"{message}. Give a client of any other service its own base_url and api_key", status=404)
    return APIS[path]


async def _read_body(request: Request) -> Json:
    """The parameters that are not null. An oversized body is read to its end, so that the client gets the error."""
    data = bytearray()
    async for chunk in request.stream():
        if len(data) <= MAX_BODY_BYTES:
            data += chunk
    if len(data) > MAX_BODY_BYTES:
        raise ApiError(f"the request has more than {MAX_BODY_BYTES} bytes", code="request_too_large", status=413)
    try:
        body = json.loads(data)
        json.dumps(body, ensure_ascii=False).encode()  # fails for half a surrogate pair
    except (ValueError, RecursionError) as error:
        raise ApiError(f"the request is not valid JSON: {error!s:.200}") from None
    if not isinstance(body, dict) or is_too_deep(body):
        raise ApiError(f"the request must be a JSON object with at most {MAX_DEPTH} levels")
    return {name: value for name, value in body.items() if value is not None}


async def _wait_for_reply(exchange: Exchange, request: Request) -> bool:
    """Returns False if the client disconnects first."""
    disconnect = asyncio.ensure_future(request.receive())
    exchange.num_waiting += 1
    await asyncio.wait([exchange.reply, disconnect], return_when=asyncio.FIRST_COMPLETED)
    exchange.num_waiting -= 1
    is_connected = disconnect.cancel()
    exchange.is_delivered |= is_connected
    return is_connected


def _error(error: ApiError) -> Response:
    return Response(json.dumps(error.body), error.status, media_type="application/json")
