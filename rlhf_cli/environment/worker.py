"""The processes in which tools run: a server that imports the user's code once and forks a process for each episode.

A separate process can be killed when a tool hangs, cannot take the rank down with it, and truncates a huge result
before it reaches the rank. Each starts from the freshly imported code with its own random seed, so an episode does not
depend on the episodes before it. See sessions.py for the rank's side. Messages are JSON.

A server for tools starts for every batch of episodes, so it does not import the schema, which would double that time.
"""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import json
import math
import os
import random
import select
import signal
import socket
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from rlhf_cli.common.children import protect_only_this_process, signals_blocked
from rlhf_cli.common.user_code import code_of, describe_error
from rlhf_cli.common.user_code.pinned import pin
from rlhf_cli.common.user_code.watchdog import Interrupted, Watchdog
from rlhf_cli.environment.definitions import Tool, load_factories, load_functions, method_names

if TYPE_CHECKING:
    from rlhf_cli.options.schema import EnvironmentConfig

PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h
MAX_COMMAND_BYTES = 256
MAX_ATTRIBUTE_CHARS = 1 << 20


class EpisodeProcess:
    """The tools and the environment instance of one episode."""

    def __init__(self, config: EnvironmentConfig, functions: Sequence[Tool], factories: Mapping[str, Any]):
        self.config = config
        self.factories = factories
        self.tools = {function.__name__: function for function in functions}
        self.instance: Any = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self.watchdog: Watchdog  # of the current request

    def serve(self, channel: Connection) -> None:
        """Answer requests until the rank closes the channel."""
        handlers: dict[str, Callable[..., Any]] = {"reset": self.reset, "call": self.call, "finish": self.finish}
        while True:
            action, arguments = json.loads(channel.recv_bytes())
            self.watchdog = Watchdog(self.config.timeout, partial(_has_hung_up, channel))
            try:
                reply = self.watchdog.run(partial(handlers[action], **arguments))
            except Interrupted as interruption:
                self.loop = None  # it still holds the interrupted task
                problem = f"timed out after {self.config.timeout:g} seconds"
                reply = {"error": problem, "timed_out": True, "stack": interruption.stack}
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                code = code_of(self.instance.reset) if self.instance is not None else None
                reply = {
                    "error": self._truncated(str(error) or type(error).__name__),
                    "details": self._truncated(describe_error(error, code)),
                }
            sys.stdout.flush()
            channel.send_bytes(json.dumps(reply).encode())

    def reset(self, name: str, row: dict[str, Any], task_seed: int, seed: int) -> dict[str, Any]:
        """Make up the task with `task_seed`, which a group shares, and continue with the episode's own `seed`."""
        _seed(task_seed)
        self.instance = self.factories[name]()
        self.tools |= {method: getattr(self.instance, method) for method in method_names(type(self.instance))}
        if _wants_seed(self.instance.reset) and row.get("seed") in (None, ""):
            row["seed"] = task_seed % 2**32
        observation = self._awaited(self.instance.reset(**row))
        _seed(seed)
        return {"text": "" if observation is None else _as_text(observation), "attributes": self._attributes()}

    def call(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"text": self._truncated(_as_text(self._awaited(self.tools[name](**arguments))))}

    def finish(self) -> dict[str, Any]:
        reward = self._awaited(self.instance.get_reward()) if hasattr(self.instance, "get_reward") else None
        if reward is not None:
            reward = float(reward)
            if not math.isfinite(reward):
                raise ValueError(f"get_reward returned {reward}; allowed: a finite number, or None")
        return {"reward": reward, "attributes": self._attributes()}

    def _awaited(self, result: Any) -> Any:
        if not inspect.isawaitable(result):
            return result
        self.watchdog.awaited = [result]
        self.loop = self.loop or asyncio.new_event_loop()  # one per episode: async clients are tied to their loop
        return self.loop.run_until_complete(result)

    def _truncated(self, text: str) -> str:
        limit = self.config.max_output_chars
        return text if len(text) <= limit else f"{text[:limit]}\n[truncated: {len(text) - limit} more characters]"

    def _attributes(self) -> dict[str, Any]:
        """The instance's attributes and properties that JSON can hold, for reward functions."""
        attributes = {}
        for name in dir(self.instance):
            # A reward function that needs an attribute which is missing here fails with the attribute's name.
            with suppress(Exception):
                if not name.startswith("__"):
                    value = getattr(self.instance, name)
                    text = json.dumps(value, default=_plain)
                    if len(text) <= MAX_ATTRIBUTE_CHARS:
                        attributes[name] = json.loads(text)
        return attributes


def _wants_seed(reset: Callable[..., Any]) -> bool:
    """Whether it has a parameter `seed` without a fixed default, as in Gymnasium."""
    parameter = inspect.signature(reset, annotation_format=Format.FORWARDREF).parameters.get("seed")
    return parameter is not None and parameter.default in (None, parameter.empty)


def _has_hung_up(channel: Connection) -> bool:
    """Whether the rank has closed its direction of the channel, which asks to interrupt the user's code."""
    poll = select.poll()
    poll.register(channel, select.POLLRDHUP)
    return bool(poll.poll(0))


def _plain(value: Any) -> Any:
    """Sets, arrays and their scalars as JSON values. Raises AttributeError for anything else."""
    return sorted(value) if isinstance(value, set | frozenset) else value.tolist()


def _as_text(result: Any) -> str:
    """A result as TRL shows it to the policy: a list of typed parts is their text, anything else its `str`."""
    if isinstance(result, list) and result and all(isinstance(part, dict) and "type" in part for part in result):
        if all(part["type"] == "text" for part in result):
            result = "".join(part["text"] for part in result)
        elif any(part["type"] in ("image", "image_url") for part in result):
            raise TypeError("the result has an image, and only text is supported")
    return str(result)


def _adopt_orphans() -> None:
    """Make this process the parent of its descendants when theirs exits, so that none can escape `_kill_children`."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _kill_children(keep: set[int]) -> None:
    """Kill and reap all descendants except those under `keep`."""
    while children := [pid for pid in _children() if pid not in keep]:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _children() -> list[int]:
    with suppress(FileNotFoundError), open(f"/proc/self/task/{os.getpid()}/children") as file:
        return [int(pid) for pid in file.read().split()]
    import psutil

    return [child.pid for child in psutil.Process().children()]  # much slower


def _fork() -> int:
    with signals_blocked():
        pid = os.fork()
        if not pid:
            protect_only_this_process()
    return pid


def _seed(seed: int) -> None:
    random.seed(seed)
    if "numpy" in sys.modules:  # it imports numpy.random only on first use
        sys.modules["numpy"].random.seed(seed % 2**32)
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(seed)


def main() -> None:
    """Arguments: the descriptor of the control socket. The checked config and the code arrive on standard input."""
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    config, sources = json.load(sys.stdin, object_hook=lambda section: SimpleNamespace(**section))
    pin({path: bytes.fromhex(source) for path, source in sources})
    protect_only_this_process()
    _adopt_orphans()
    try:
        _seed(0)
        functions = load_functions(config)
        factories = load_factories(config)
        if config.agent:
            from rlhf_cli.environment.agent import process as agent_process  # needs an extra

            agent_process.prepare(config.agent)
        started_on_import = set(_children())
        episodes: dict[int, int] = {}
        control.send(b"ready")
        while True:
            message, descriptors, _, _ = socket.recv_fds(control, MAX_COMMAND_BYTES, 1)
            if not message:  # the rank has closed the socket, or was killed
                return
            number, seed = json.loads(message)
            if not descriptors:
                del episodes[number]
                _kill_children(keep=started_on_import | set(episodes.values()))
                continue
            os.set_inheritable(descriptors[0], False)
            sys.stdout.flush()
            episodes[number] = _fork()
            if not episodes[number]:
                try:
                    control.close()
                    _adopt_orphans()
                    _seed(seed)
                    channel = Connection(descriptors[0])
                    if config.agent:
                        watchdog = Watchdog(math.inf, partial(_has_hung_up, channel))  # the rank keeps its time
                        agent_process.AgentProcess(config.agent, channel, _seed, watchdog).run()
                    else:
                        EpisodeProcess(config, functions, factories).serve(channel)
                finally:
                    os._exit(0)
            os.close(descriptors[0])
    finally:
        _kill_children(keep=set())


if __name__ == "__main__":
    main()
    os._exit(0)  # without waiting for threads that the user's code started
