"""A client for servers that take and return JSON: retries, rate limits, size and time limits, and hidden secrets."""

from __future__ import annotations

import ipaddress
import json
import logging
import math
import os
import re
import time
import urllib.parse
import weakref
from collections.abc import Callable
from functools import cached_property
from http import HTTPStatus
from typing import Any

import httpx2
import tenacity

from rlhf_cli import __version__
from rlhf_cli.common.notices import notify
from rlhf_cli.errors import ConfigError, Problem, RunFailed, within
from rlhf_cli.options.schema import JudgeConfig, RewardSourceConfig, public
from rlhf_cli.reward.source import Progress

MAX_WAIT_SECONDS = 600  # enough to restart a large model; a longer rate limit is a daily quota
MAX_PAUSE_SECONDS = 30  # between tries, when the server names no time
MAX_BODY_BYTES = 16 << 20
SHOWN_CHARS = 200  # of a body, in a message
MIN_SECRET_CHARS = 4  # longer than a status code
REFUSALS = (400, 403, 413, 422, 451)  # of one request's content, such as a filtered or overlong prompt
# The data of a data URI, or a PNG or JPEG file in base64 without one. JSON may escape its slashes.
BASE64_IMAGE = re.compile(r"(?:(?<=;base64,)|iVBORw0KGgo|\\?/9j\\?/)[A-Za-z0-9+/=\\]+(?:\.\.\.[A-Za-z0-9+/=\\]+)?")
QUOTA_USED_UP = "insufficient_quota"  # OpenAI's code for a 429 that waiting does not cure
NAMED_ERRORS = {  # codes and types in the APIs of OpenAI and Anthropic, with the statuses that they come with
    "context_length_exceeded": 400,
    "content_filter": 400,
    "invalid_request_error": 400,
    "invalid_api_key": 401,
    "authentication_error": 401,
    "model_not_found": 404,
    "rate_limit_exceeded": 429,
    "rate_limit_error": 429,
    QUOTA_USED_UP: 429,
}
logging.getLogger(httpx2.__name__).setLevel(logging.WARNING)  # it logs every URL, and a query may hold a secret


class Refused(RunFailed):
    """The server rejected the content of this request; others may succeed."""

    def __init__(self, text: str, body: bytes):
        super().__init__(text)
        self.body = body


class Transient(Exception):
    """A failure that may pass. `pause` is the server's Retry-After, in seconds."""

    def __init__(self, text: str, pause: int = 0):
        super().__init__(text)
        self.pause = pause


class RetryPolicy:
    """How long to wait before each retry of one request, and when to give up.

    Failures are waited out until no thread has had a response for MAX_WAIT_SECONDS. A server that has never been
    reached gets only `retries` retries, since its URL is probably wrong.
    """

    def __init__(self, server: JsonServer):
        self.server = server
        self.responses = -1
        self.failing_since = 0.0
        self.seconds_paused = 0

    def __call__(self, state: tenacity.RetryCallState) -> int:
        """The seconds to wait. Raises RunFailed to give up."""
        failure = state.outcome and state.outcome.exception()
        assert isinstance(failure, Transient)
        server = self.server
        who = server.who
        if failure.pause > MAX_WAIT_SECONDS:
            raise RunFailed(f"{who} asks to wait {failure.pause} s: {failure}. Run the same command again after that")
        if not server.was_reached and state.attempt_number > server.retries:
            advice = f"Check the server and {server.key}.url, or raise {server.key}.retries"
            raise RunFailed(f"{who} was not reached in {state.attempt_number} tries: {failure}. {advice}")
        if server.responses > self.responses:
            self.responses = server.responses
            self.failing_since = time.monotonic()
            self.seconds_paused = 0
        seconds = max(self.seconds_paused, time.monotonic() - self.failing_since)
        if server.was_reached and seconds >= MAX_WAIT_SECONDS:
            advice = f"Check the server and {server.key}.timeout, then run the same command again"
            raise RunFailed(f"{who} has failed for {seconds:.0f} s: {failure}. {advice}")
        wait: int = max(failure.pause, min(2 ** (state.attempt_number - 1), MAX_PAUSE_SECONDS))
        self.seconds_paused += wait
        notify("server_failed", f"{who}: {failure}; retrying in {wait} s", subject=server.key)
        return wait


class JsonServer:
    """A server that is sent JSON and returns JSON. Threads may share it."""

    def __init__(self, config: RewardSourceConfig | JudgeConfig, what: str, key: str):
        """Nothing is sent yet. Raises ConfigError if the environment variable of a header is not set.

        Args:
            what: Names the server in messages.
            key: Its place in the config.
        """
        self.url = str(config.url)
        self.timeout = config.timeout
        self.retries = config.retries
        self.key = key
        self.sleep: Callable[[float], None] = time.sleep
        self.responses = 0  # so far, to all threads
        self.was_reached = False
        self.description = str(public(config.url))  # without secrets
        self._what = what
        self._proxy = ""  # HOST:PORT, once a connection has gone there
        self.headers = {
            header: _header_value(variable, f"{key}.headers_env.{header}")
            for header, variable in config.headers_env.items()
        }

    @property
    def who(self) -> str:
        route = f", through the proxy {self._proxy}" if self._proxy else ""
        return f"{self._what} ({self.description}{route})"

    @cached_property
    def _client(self) -> httpx2.Client:
        """It follows no redirects, so the headers reach no other server. Raises RunFailed for an unusable proxy."""
        headers = httpx2.Headers(
            {"Content-Type": "application/json", "Accept": "application/json", "User-Agent": f"rlhf-cli/{__version__}"}
        )
        headers.update(self.headers)
        limits = httpx2.Limits(max_connections=None)
        # A client with a transport of its own ignores the environment's proxies, but not its certificates.
        transport = httpx2.HTTPTransport(limits=limits) if _is_loopback(httpx2.URL(self.url).host) else None
        try:
            client = httpx2.Client(headers=headers, timeout=self.timeout, limits=limits, transport=transport)
        except (ImportError, ValueError) as error:
            raise RunFailed(f"{self.who}: cannot use HTTP_PROXY, HTTPS_PROXY or ALL_PROXY: {error}") from error
        weakref.finalize(self, client.close).atexit = False  # at exit, a request that timed out may still be reading
        return client

    def ask(self, request: dict[str, Any], waiting: Progress) -> tuple[Any, str]:
        """Send a request. Returns the parsed body, and the start of the body for messages.

        Args:
            waiting: Called with 0 every second between tries. It may raise to stop.

        Raises:
            Refused: The server rejected this request.
            RunFailed: There was no JSON response.
        """
        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception_type(Transient),
            wait=RetryPolicy(self),
            sleep=lambda seconds: self.pause(seconds, waiting),
        )
        content = retrying(self._post, json.dumps(request, default=str).encode())
        self.responses += 1
        shown = self._shown(content)
        try:
            return json.loads(content), shown
        except (ValueError, RecursionError) as error:
            raise RunFailed(f"{self.who} did not return JSON: {shown}") from error

    def pause(self, seconds: float, waiting: Progress) -> None:
        for _ in range(math.ceil(seconds)):
            self.sleep(1.0)
            waiting(0)

    def is_empty(self, content: bytes) -> bool:
        """Whether a successful response has no result. A gateway sends blank lines while its provider is slow."""
        return not content.strip()

    def _post(self, body: bytes) -> bytes:
        """The body of a successful response. Raises Transient, or RunFailed if a retry would not help."""
        try:  # the client's own timeout starts again with every byte that arrives
            response, content = within(self.timeout, lambda: self._exchange(body))
        except (TimeoutError, httpx2.TimeoutException) as error:
            raise Transient(f"no response within {self.timeout:g} s") from error
        except httpx2.RequestError as error:
            text = self.hide_secrets(f"{type(error).__name__}: {error}")
            if "CERTIFICATE_VERIFY_FAILED" in text:
                raise RunFailed(
                    f"{self.who}: {text}. Set SSL_CERT_FILE to a file with the certificates to trust"
                ) from error
            raise Transient(text) from error
        status = _error_status(content) if response.is_success else response.status_code
        if status is None and self.is_empty(content):
            raise Transient(f"an empty response: {self._shown(content)}")
        if status is None:
            return content
        text = f"HTTP {response.status_code} {self.hide_secrets(response.reason_phrase)}: {self._shown(content)}"
        is_rate_limit = status == HTTPStatus.TOO_MANY_REQUESTS and QUOTA_USED_UP.encode() not in content
        if is_rate_limit or status == HTTPStatus.REQUEST_TIMEOUT or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            pause = response.headers.get("Retry-After", "")  # seconds, or a date, which rate limits do not use
            seconds = math.ceil(float(pause)) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", pause) else 0
            raise Transient(text, seconds)
        if status in REFUSALS:
            raise Refused(f"{self.who} refused the request: {text}", content)
        raise RunFailed(f"{self.who} refused the request: {text}")

    def _exchange(self, body: bytes) -> tuple[httpx2.Response, bytes]:
        content = bytearray()
        with self._client.stream("POST", self.url, content=body, extensions={"trace": self._trace}) as response:
            try:
                for chunk in response.iter_bytes():
                    content += chunk
                    if len(content) > MAX_BODY_BYTES:
                        raise RunFailed(f"{self.who} returns more than {MAX_BODY_BYTES >> 20} MiB")
            except httpx2.RequestError:
                if response.is_success:  # of an error the status is enough
                    raise
        return response, bytes(content)

    def _trace(self, event: str, info: Any) -> None:
        if event.endswith("send_request_headers.started"):
            self.was_reached = True
        elif event.endswith("connect_tcp.started") and info["host"] != httpx2.URL(self.url).raw_host.decode():
            self._proxy = f"{info['host']}:{info['port']}"

    def _shown(self, content: bytes) -> str:
        return repr(self.hide_secrets(content[: 16 * SHOWN_CHARS].decode("utf-8", "replace"))[:SHOWN_CHARS])

    def hide_secrets(self, text: str) -> str:
        """Mask header values, the secret parts of the URL and images: some servers repeat what they reject."""
        text = BASE64_IMAGE.sub("...", text)
        parts = [part for part in re.split(r"[/?&=#]+", self.url) if part not in self.description]
        sent = [*self.headers.values(), *parts, *map(urllib.parse.unquote_plus, parts)]
        for word in sorted(" ".join(sent).split(), key=len, reverse=True):
            if len(word) >= MIN_SECRET_CHARS:
                text = text.replace(word, "***")
        return text


def _is_loopback(host: str) -> bool:
    """Whether a host is this node, which a proxy would take for itself. Servers print 0.0.0.0 as their address."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def _error_status(content: bytes) -> int | None:
    """The status that an error within a successful response stands for; None if there is no error.

    Gateways send their status before the model runs, and report a later failure in the body or in its first choice.
    """
    try:
        body = json.loads(content)
    except ValueError, RecursionError:
        return None
    if not isinstance(body, dict) or body.get("rewards") is not None:
        return None
    choices = body.get("choices")
    holder = choices[0] if isinstance(choices, list) and choices and isinstance(choices[0], dict) else body
    error = holder.get("error")
    if not error and holder.get("finish_reason") != "error":
        return None
    fields = error if isinstance(error, dict) else {}
    for code in map(str, (fields.get("code"), fields.get("status"), fields.get("type"))):
        if re.fullmatch(r"[45][0-9][0-9]", code):
            return int(code)
        if code in NAMED_ERRORS:
            return NAMED_ERRORS[code]
    return HTTPStatus.BAD_GATEWAY  # of an unknown kind, so it is worth a retry


def _header_value(variable: str, key: str) -> str:
    value = os.environ.get(variable, "").strip()  # a secret that was read from a file ends in a newline
    if not (value and value.isascii() and value.isprintable()):
        problem = "is not a valid header value (it has a newline or is not ASCII)" if value else "is not set"
        raise ConfigError(Problem(key, f"the environment variable {variable} {problem}"))
    return value
