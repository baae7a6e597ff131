"""The process of an agent's episode. The agent has the main thread, and its endpoint runs in another.

The rank sends `start`, and then a reply to each query. It gets one event for each message: the agent's next query, or
the outcome of its function.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import json
import math
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from rlhf_cli.common.user_code import code_of, describe_error, import_afresh
from rlhf_cli.common.user_code.watchdog import Interrupted, Watchdog
from rlhf_cli.environment.agent.endpoint import HOST, Endpoint, Exchange, server_config
from rlhf_cli.environment.agent.parameters import Json
from rlhf_cli.environment.agent.warm_up import warm_up
from rlhf_cli.errors import ConfigError

MAX_ERROR_CHARS = 1000
MAX_REJECTIONS = 100  # that one event reports
NOWHERE = f"http://{HOST}:0/v1"  # no server can have this port


def prepare(agent: str) -> None:
    """Import the agent's libraries before the episodes are forked."""
    for name in ("OPENAI_API_KEY", "OPENAI_BASE_URL"):
        if name in os.environ:
            os.environ[f"ORIGINAL_{name}"] = os.environ[name]
    _point_clients_at(NOWHERE, "none")
    os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"  # the Agents SDK would upload every episode
    os.environ["OPENAI_DEFAULT_MODEL"] = "policy"  # for its own default, it sets a reasoning effort
    exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if exempt != "*":
        os.environ.update(dict.fromkeys(["no_proxy", "NO_PROXY"], f"{exempt},{HOST}" if exempt else HOST))
    server_config(print)
    with suppress(ConfigError):  # the first episode reports it
        _load(agent)
    warm_up()
    gc.freeze()  # or each episode's collector would copy all pages


def _point_clients_at(url: str, key: str) -> None:
    os.environ.update(OPENAI_BASE_URL=url, OPENAI_API_BASE=url, OPENAI_API_KEY=key)


def _load(agent: str) -> Callable[..., Any]:
    """Run the agent's own files again, since a client reads its address when it is created."""
    file, _, name = agent.rpartition(":")
    return import_afresh(Path(file), name, "environment.agent")


class AgentProcess:
    """One run of the agent.

    Args:
        set_seed: Seeds the random generators.
    """

    def __init__(self, agent: str, channel: Connection, set_seed: Callable[[int], None], watchdog: Watchdog):
        self.agent = agent
        self.channel = channel
        self.set_seed = set_seed
        self.watchdog = watchdog
        _, self.start = json.loads(channel.recv_bytes())
        self.events: asyncio.Queue[Exchange | Json] = asyncio.Queue()
        self.abandoned: list[Exchange] = []  # unanswered when the agent ended
        self.loop = asyncio.new_event_loop()
        self.endpoint = Endpoint(self.start["sampling"], self.events.put_nowait)

    def run(self) -> None:
        """Return when the rank has the outcome."""
        _point_clients_at(self.endpoint.url, self.endpoint.key)
        thread = threading.Thread(target=self.loop.run_until_complete, args=[self._relay()], daemon=True)
        thread.start()
        self.set_seed(self.start["task_seed"])
        try:
            outcome = self.watchdog.run(self._call_agent)
        except Interrupted as interruption:
            outcome = {"stack": interruption.stack}
        sys.stdout.flush()
        self.loop.call_soon_threadsafe(self._report, outcome)
        thread.join()

    def _call_agent(self) -> Json:
        """Returns `reward` and `answer`, `error` if it raised, or `fault` if the policy cannot be the cause."""
        try:
            function = _load(self.agent)
        except ConfigError as error:
            return {"fault": error.problems[0].message}
        try:
            result = function(self.start["row"])
            if inspect.isawaitable(result):
                self.watchdog.awaited = [result]
                result = asyncio.new_event_loop().run_until_complete(result)
        except BaseException as error:
            return {"error": _shortened(describe_error(error, code_of(function)))}
        if result is None or isinstance(result, str):
            return {"reward": None, "answer": result}
        with suppress(TypeError, ValueError, OverflowError):
            if math.isfinite(result):
                return {"reward": float(result), "answer": None}
        return {"fault": f"it returned {result!r:.80}; return a finite number (its reward), a string or None"}

    def _report(self, outcome: Json) -> None:
        self.abandoned = [exchange for exchange in self.endpoint.exchanges if not exchange.is_delivered]
        self.events.put_nowait(outcome)

    async def _relay(self) -> None:
        server = asyncio.ensure_future(self.endpoint.serve())
        while isinstance(event := await self.events.get(), Exchange):
            self._send({"query": event.query})
            _, reply = json.loads(await asyncio.to_thread(self.channel.recv_bytes))
            if event is self.endpoint.exchanges[0]:  # until here, the episodes of a group make up the same task
                self.set_seed(self.start["seed"])
            event.reply.set_result(reply)
        has_given_up = any("error" not in exchange.reply.result() for exchange in self.abandoned)
        self._send(event | {"has_given_up": has_given_up})
        server.cancel()

    def _send(self, event: Json) -> None:
        rejections = self.endpoint.rejections[:MAX_REJECTIONS]
        self.endpoint.rejections.clear()
        self.channel.send_bytes(json.dumps(event | {"rejections": rejections}).encode())


def _shortened(text: str) -> str:
    """Its end names the file and the line."""
    half = MAX_ERROR_CHARS // 2
    return text if len(text) <= MAX_ERROR_CHARS else f"{text[:half]} ... {text[-half:]}"
