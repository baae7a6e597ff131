"""Rewards and judgements from a server: a real one on this machine, with the faults that servers have."""

from __future__ import annotations

import gc
import os
import re
import socket
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pytest

from rlhf_cli import __version__
from rlhf_cli.cli import main
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ConfigError, RunFailed
from rlhf_cli.options.schema import RewardSourceConfig, build
from rlhf_cli.options.schema.env_texts import FromEnv
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.http import HttpSource
from rlhf_cli.reward.shaping import REFUSED
from rlhf_cli.reward.source import RunContext, ScoredText, response_format
from tests.support.conversations import say
from tests.support.handoff_models import Variant, make_tokenizer, write_model
from tests.support.http_server import Server
from tests.support.launch_case import until

TEXTS = [ScoredText((Message("user", f"q{i}"),), "x" * i, {"id": i}) for i in range(5)]


@pytest.fixture
def server() -> Server:
    return Server()


def raw(head: bytes, chunk: bytes = b"", count: int = 0, pause: float = 0.0) -> Callable[..., Iterator[bytes]]:
    """An answer of these bytes: `head`, then `count` chunks with a pause before each."""

    def answer(question: Any) -> Iterator[bytes]:
        yield head
        for _ in range(count):
            time.sleep(pause)
            yield chunk

    return answer


def score(url: str, texts: list[ScoredText] = TEXTS, waits: list[float] | None = None, **options: Any) -> list[float]:
    """waits: where the pauses between tries are noted instead of taken."""
    progress = options.pop("progress", lambda n: None)
    config = RewardSourceConfig(type="http", url=url, **options)
    source = HttpSource(config, "judge", "reward.sources[0]", RunContext(batch_size=2))
    source.sleep = (waits if waits is not None else []).append
    return source.score(texts, progress)


def refused(url: str, message: str, *args: Any, **options: Any) -> str:
    with pytest.raises(RunFailed, match=message) as error:
        score(url, *args, **options)
    return str(error.value)


def test_batches_in_order(server: Server) -> None:
    done: list[int] = []
    assert score(server.url, progress=done.append) == [0, 1, 2, 3, 4]
    assert server.asked[0] == {
        "prompts": ["q0", "q1"],
        "responses": ["", "x"],
        "columns": {"id": [0, 1]},
        "messages": [[say("user", "q0"), say("assistant", "")], [say("user", "q1"), say("assistant", "x")]],
        "query": ["q0", "q1x"],
    }
    assert [len(question["responses"]) for question in server.asked] == done == [2, 2, 1]
    assert server.agents == {f"rlhf-cli/{__version__}"}


def test_a_server_gets_the_turns_and_the_query_of_openrlhf(server: Server, tmp_path: Path) -> None:
    variant = Variant("transformers", "newline")
    tokenizer = make_tokenizer(variant)
    chat = [say("system", "be brief"), say("user", "a bird"), say("assistant", "wren")]
    stored = ScoredText((Message("system", "be brief"), Message("user", "a bird")), "wren")
    sampled = replace(
        stored,
        format=response_format(tokenizer, resolve_template("auto", None, tokenizer)),
        prompt_ids=np.array(tokenizer.apply_chat_template(chat[:2], add_generation_prompt=True)["input_ids"]),
        response_ids=np.array(tokenizer.encode("wren<eos>")),
    )
    score(server.url, [sampled])
    score(server.url, [stored], tokenizer=str(write_model(tmp_path, variant)))
    query = "<|turn|>sbe brief<eos>\n<|turn|>ua bird<eos>\n<|turn|>awren<eos>"
    assert [(request["messages"], request["query"]) for request in server.asked] == [([chat], [query])] * 2


@pytest.mark.parametrize("fault", [(503, ""), (429, "slow down"), raw(b""), (200, "\n \n")])
def test_trouble_that_passes_is_waited_for(server: Server, fault: Any) -> None:
    server.answers = [fault, fault, *server.answers]
    waits: list[float] = []
    assert score(server.url, TEXTS[:2], waits) == [0, 1]
    assert sum(waits) == 1 + 2
    assert server.asked[0] == server.asked[1] == server.asked[2]


def test_a_server_says_how_long_to_wait(server: Server) -> None:
    busy = lambda pause: (429, "slow down", ("Retry-After", pause))
    server.answers = [busy("20"), busy("Fri, 01 Jan 2100 00:00:00 GMT"), busy("0"), *server.answers]
    waits: list[float] = []
    assert score(server.url, TEXTS[:1], waits) == [0]
    assert sum(waits) == 20 + 2 + 4
    server.answers = [busy("40000")]
    refused(server.url, "asks to wait 40000 s: HTTP 429 .*slow down.*again after that")


@pytest.mark.parametrize("fault", [(429, ""), (503, ""), (529, ""), (200, ""), raw(b"")])
def test_a_failure_is_waited_out_for_ten_minutes_without_any_response(server: Server, fault: Any) -> None:
    good = server.answers
    waits: list[float] = []
    server.answers = [fault] * 7 + good
    assert score(server.url, TEXTS[:1], waits, retries=0) == [0]
    assert sum(waits) == 1 + 2 + 4 + 8 + 16 + 30 + 30
    server.answers = [fault]
    refused(server.url, "has failed for 601 s")

    source = HttpSource(
        RewardSourceConfig(type="http", url=server.url), "mine", "reward.sources[0]", RunContext(batch_size=1)
    )
    server.answers = [fault] * 30 + good

    def sleep(_: float) -> None:
        source.responses += 1  # to another thread

    source.sleep = sleep
    assert source.score(TEXTS[:1], lambda _: None) == [0]


def test_null_means_that_the_server_does_not_apply(server: Server) -> None:
    server.answers = [{"rewards": [1, None]}]
    assert open_reward(type="http", url=server.url).score(None, ["a", "b"]) == [1, None]


def refusing(word):
    def answer(request):
        is_refused = word in request["prompts"] + request["responses"]
        return (400, "no") if is_refused else {"rewards": [len(response) for response in request["responses"]]}

    return answer


def test_a_refused_response_gets_the_worst_reward_and_the_others_are_scored_together(server):
    server.answers = [refusing("poison")]
    assert open_reward(type="http", url=server.url).score(["q"] * 3, ["abc", "poison", "ab"]) == [3, 2, 2]
    assert server.asked[-1]["responses"] == ["abc", "ab"]
    assert score(server.url, [replace(TEXTS[0], response="poison")]) == [REFUSED]


@pytest.mark.parametrize(
    "answer",
    [(400, "no"), refusing("q1"), lambda request: (413, "no") if request["responses"][1:] else {"rewards": [1]}],
    ids=["outage", "row", "batch"],
)
def test_a_refusal_that_is_not_due_to_a_response_stops_the_run(server, answer):
    server.answers = [answer]
    refused(server.url, "refused the request: HTTP 4")


def test_trouble_that_stays_is_reported(server: Server) -> None:
    server.answers = [(500, "out of memory " * 40)]
    waits: list[float] = []
    message = r"'judge' \(http://127.*\) has failed for 601 s: HTTP 500 .*out of memory"
    assert len(refused(server.url, message, waits=waits)) < 450
    assert waits == [1] * 601
    server.asked.clear()
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    refused(f"http://127.0.0.1:{port}/", r"not reached in 3 tries: .*refused", retries=2)
    with pytest.raises(ZeroDivisionError):  # between tries the caller may stop
        score(server.url, progress=lambda scored: 1 // scored)
    assert len(server.asked) == 1


def test_a_server_that_restarts_is_waited_for(server: Server) -> None:
    config = RewardSourceConfig(type="http", url=server.url, retries=0)
    source = HttpSource(config, "mine", "reward.sources[0]", RunContext(batch_size=1))
    assert source.score(TEXTS[:1], lambda _: None) == [0]
    with socket.create_server(("127.0.0.1", 0)) as closed:
        source.url = f"http://127.0.0.1:{closed.getsockname()[1]}/"
    waits = []

    def sleep(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) == 300:
            source.url = server.url

    source.sleep = sleep
    assert source.score(TEXTS[1:2], lambda _: None) == [1]


OK, BUSY = b"HTTP/1.1 200 OK\r\n", b"HTTP/1.1 503 Busy\r\n"
SLOW = {"timeout": 0.3}


@pytest.mark.parametrize(
    ("answer", "options", "message"),
    [
        # Refusals and answers of no use are final.
        ((404, '{"detail": "no such model"}'), {}, "refused the request: HTTP 404 .*no such model"),
        ({"rewards": [1]}, {}, r"2 responses, 1 numbers\. The body: '\{\"rewards\""),
        ((429, '{"error": {"code": "insufficient_quota"}}'), {}, "HTTP 429 .*insufficient_quota"),
        ((307, "", ("Location", "/elsewhere")), {}, "HTTP 307"),
        ({"rewards": [1, "x"]}, {}, "returned 'x' for sample 1, which starts 'q1'"),
        ({"scores": [1, 2]}, {}, r'must return \{"rewards": \[...\]\}, got .*scores'),
        ([1, 2], {}, "must return"),
        ((200, "<html>Welcome"), {}, "did not return JSON: '<html>Welcome'"),
        # A server that promises more than it sends, as one does that is killed.
        (raw(BUSY + b"Content-Length: 100\r\n\r\nhalf"), {}, "has failed for 0 s: HTTP 503"),
        # One whose every byte is slow: of an error's body, of the body, of the head.
        (raw(BUSY + b"Content-Length: 9\r\n\r\n", b"x", 9, 0.5), SLOW, r"no response within"),
        (raw(OK + b"\r\n", b" ", 1000, 0.05), SLOW, r"no response within 0\.3 s"),
        (raw(OK + b"Date:", b" ", 1000, 0.05), SLOW, r"no response within 0\.3 s"),
        (raw(OK + b"\r\n", b" " * (1 << 20), 100), {}, "returns more than 16 MiB"),
    ],
)
def test_answers_that_are_of_no_use(server, monkeypatch, answer, options, message):
    monkeypatch.setattr("rlhf_cli.reward.client.MAX_WAIT_SECONDS", 0)
    server.answers = [answer]
    refused(server.url, message, **options)
    until(lambda: bool(server.asked))  # a request that timed out may not have arrived yet
    assert len(server.asked) == 1


def test_a_discarded_source_closes_its_connections(server):
    server.answers = [raw(OK + b'Content-Length: 16\r\n\r\n{"rewards": [3]}')]  # HTTP/1.1, so the client keeps it open
    before = set(threading.enumerate())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        assert score(server.url, TEXTS[:1]) == [3]
        for thread in set(threading.enumerate()) - before:
            thread.join()
        gc.collect()
    port = urlsplit(server.url).port
    assert not [warning for warning in caught if f"raddr=('127.0.0.1', {port})" in str(warning.message)]


@pytest.fixture
def proxy(monkeypatch):
    proxy = Server()
    proxy.answers = [(407, "who?")]
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HTTP_PROXY", f"http://me:secret@{urlsplit(proxy.url).netloc}")
    return proxy


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_server_on_loopback_is_reached_without_the_proxy(server, proxy, host):
    assert score(server.url.replace("127.0.0.1", host), TEXTS[:2]) == [0, 1]
    assert not proxy.asked


def test_other_errors_name_the_proxy(proxy, monkeypatch):
    message = f"through the proxy {urlsplit(proxy.url).netloc}.*HTTP 407"
    assert "secret" not in refused("http://judge.test/score", message)
    monkeypatch.setenv("ALL_PROXY", proxy.url.replace("http://", "gopher://me:secret@"))
    assert "secret" not in refused("http://judge.test/score", "ALL_PROXY: .*gopher")


# --- secrets


def test_headers_and_paths_of_the_environment(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AUTH", "Bearer a-secret\n")  # as `$(<file)` does not, but a mounted secret does
    headers = {"headers_env": {"Authorization": "AUTH"}}
    score(server.url, TEXTS[:1], **headers)
    assert server.sent == [("/score", "Bearer a-secret")]
    server.answers = [(404, "Cannot POST /score/a-secret/of")]
    url = FromEnv(f"{server.url}/a-secret/of", f"{server.url}/${{oc.env:PLACE}}/of")
    assert "secret" not in refused(url, r"Cannot POST /score/\*\*\*/of")
    monkeypatch.setenv("AUTH", "a\nb-secret")
    with pytest.raises(ConfigError, match=r"headers_env.Authorization: .* AUTH is not a valid header value") as error:
        score(server.url, **headers)
    assert "secret" not in str(error.value)


@pytest.mark.parametrize(
    ("option", "part"),
    [
        ({"url": "file:///etc/passwd"}, "url: got 'file:///etc/passwd'; allowed: http://... or https://..."),
        ({"url": "https://me:pass@host/score"}, "url: has a user or a password"),
        ({"url": "https://host/score?token=***"}, "url: holds ***"),
        ({"url": "https://host:pass/score"}, "url: has an invalid port"),
        ({"url": "https://host/score?token=pass\n"}, "url: has whitespace"),
        ({"url": "https://host", "headers_env": {"Authorization": "Bearer pass"}}, "is not the name of an environment"),
        ({"url": "https://host", "headers_env": {"Authorization: x": "AUTH"}}, "is not a header name"),
    ],
)
def test_urls_and_headers_that_cannot_be(option: dict[str, Any], part: str) -> None:
    with pytest.raises(ConfigError) as error:
        build(RewardSourceConfig, {"type": "http", **option})
    assert part in str(error.value)
    assert "pass" not in re.sub("passwo?r?d", "", str(error.value))


@pytest.mark.usefixtures("forked_rank")
def test_a_run_keeps_no_secret(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Of a server that fails and repeats what it was sent, first in passing, then for good."""
    monkeypatch.chdir(tmp_path)
    for name, value in {"AUTH": "Bearer secret-1", "TOKEN": "secret-2", "WHOLE": f"{server.url}?a=secret-3"}.items():
        monkeypatch.setenv(name, value)
    Path("rows.jsonl").write_text('{"text": "so"}\n')
    urls = [server.url + "?token=${oc.env:TOKEN}", "${oc.env:WHOLE}", f"{server.url}?key=secret-4"]
    sources = ",".join(f'{{type: http, url: "{url}", headers_env: {{Authorization: AUTH}}}}' for url in urls)
    words = ["score", f"reward.sources=[{sources}]", "data.path=rows.jsonl", "run_dir=run"]
    server.answers = [(503, "busy: {sent}"), {"rewards": [1]}, {"rewards": [1]}, (401, "who is {sent}?")]
    assert main(words) == 1
    queries = [path.partition("?")[2] for path, _ in server.sent[1:]]
    assert queries == ["token=secret-2", "a=secret-3", "key=secret-4"]
    assert main([*words, "--cfg", "job"]) == main(["report", "run"]) == 0
    out, err = capfd.readouterr()
    assert re.search(r"refused the request: HTTP 401 .*who is .*\*\*\*", err)
    assert "token=${oc.env:TOKEN}" in out
    assert "secret-" not in out + err
    kept = {path for path in Path().rglob("*") if path.is_file() and b"secret-" in path.read_bytes()}
    assert kept == {Path("run/config.yaml")}
    assert re.findall("secret-.", Path("run/config.yaml").read_text()) == ["secret-4"], "as it was written"
