"""The command `rlhf browse` and its server."""

import http.client
import json
import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from rlhf_cli import cli
from rlhf_cli.commands.browse import command, index
from rlhf_cli.commands.browse.page import Pages
from rlhf_cli.commands.browse.server import Server
from rlhf_cli.common.files import write_rows
from rlhf_cli.options.schema import RaftConfig
from rlhf_cli.training.run.commands import next_commands
from tests.support import ROOT
from tests.support.run_files import write_config, write_manifest
from tests.support.stored_runs import browsed, row, write_iteration


def get(url, **headers):
    place = urlsplit(url)
    with closing(http.client.HTTPConnection(place.netloc, timeout=60)) as connection:
        connection.request("GET", url.removeprefix(f"http://{place.netloc}"), headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode(), reply.headers


def test_the_command_serves_without_torch_or_extras_and_leaves_the_run_unchanged(tmp_path):
    write_iteration(tmp_path / "optim.lr=1", 1, [row("the response")])
    before = list((tmp_path / "optim.lr=1").rglob("*"))
    program = (
        "import signal, sys; from rlhf_cli.cli import main; signal.signal(signal.SIGINT, signal.default_int_handler);"
        "sys.exit(main(['browse', 'optim.lr=1', 'port=0']) or ' '.join({'torch', 'starlette'} & set(sys.modules)) or 0)"
    )
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    arguments = [sys.executable, "-c", program]
    with subprocess.Popen(arguments, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline().startswith("1 training and 0 held-out")
            assert "the response" in get(process.stdout.readline().strip())[1]
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0
    assert list((tmp_path / "optim.lr=1").rglob("*")) == before


def test_only_requests_with_the_key_and_a_loopback_name_are_served(tmp_path):
    write_iteration(tmp_path, 1, [row("private")])
    with browsed(tmp_path) as server:
        assert server.socket.getsockname()[0] == "127.0.0.1"
        status, text, headers = get(server.url, Host="localhost:9000")
        assert (status, "private" in text) == (200, True)
        assert headers["Content-Security-Policy"].startswith("default-src 'none';")
        rejected = [
            get(server.url, Host="other.example"),
            get(server.url, Origin="http://other.example"),
            get(server.url.replace("/key/", "/")),
            get(server.url + "image/../rollouts/iteration_00000001.jsonl"),
            get(server.url + "?iteration=last"),
        ]
    assert [status for status, _, _ in rejected] == [400, 403, 404, 404, 400]
    assert not any("private" in text for _, text, _ in rejected)


def test_values_of_the_wrong_type_do_not_break_the_page(tmp_path):
    messages = [1, {"role": [], "content": [None, {"type": "image"}], "tool_calls": [2, {"function": {}}]}]
    odd = row(messages, "high", 10**30, prompt_messages=messages, kl=float("nan"), tokens=10**400, rules=3)
    path = write_iteration(tmp_path, 1, [row("fine")])
    with path.open("a") as file:
        file.write(json.dumps(odd) + "\n" + json.dumps(row("\ud800", ending="\ud800") | {"reward/\ud800": 1}) + "\n")
    with browsed(tmp_path) as server:
        status, text, _ = get(server.url)
    assert (status, text.count("<article")) == (200, 3)


def test_a_large_run_shows_its_newest_responses_as_incomplete(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "STEP_BYTES", 1)
    write_iteration(tmp_path, 1, [row("early") | {"reward/judge": 1}])
    write_iteration(tmp_path, 2, [row("the latest")])
    with closing(index.Index(tmp_path)) as opened, Server(Pages(opened), "key", 0) as server:
        _, text = server.pages.render("")
        assert all(part in text for part in ("the latest", "1 of 2 files", "1 response so far"))
        for query in ("text=early&source=judge", "split=held-out"):
            assert "No response matches so far" in server.pages.render(query)[1]
        server.service_actions()
        _, text = server.pages.render("text=early&source=judge")
    assert "<b>1</b> of 2 responses" in text
    assert not any(part in text for part in ("Incomplete", "so far"))


@pytest.mark.parametrize("name", ["responses.jsonl", "samples/step_00000005.jsonl"])
def test_the_responses_of_other_stages_are_served(name, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    pages = []
    monkeypatch.setattr(Server, "serve_forever", lambda server, _: pages.append(server.pages.render("")[1]))
    write_rows(tmp_path / "run" / name, [{"prompt": "p", "response": "first"}, {"prompt": "q", "response": "second"}])
    assert cli.main(["browse", str(tmp_path / "run"), "port=0"]) == 0
    assert capsys.readouterr().out.startswith("2 responses")
    assert ("second" in pages[0], "Held-out" in pages[0]) == (True, False)


@pytest.mark.parametrize(
    ("status", "shown"),
    [("complete", "Finished"), ("running", "Still running"), ("interrupted", "Not finished: interrupted")],
)
def test_the_page_says_whether_the_run_has_finished(status, shown, tmp_path):
    write_manifest(tmp_path, {"stage": "ppo", "status": status})
    with browsed(tmp_path) as server:
        assert f'id="status" class="note">{shown}' in get(server.url)[1]


def test_a_run_keeps_its_key(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert command._key(Path("a")) == command._key(Path("a")) != command._key(Path("b"))


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("", "RUN_DIR"),
        ("runs/ppo prot=1", "prot=1"),
        ("runs/ppo --port", "--port"),
        ("runs/ppo port=70000", "70000"),
        ("runs/ppo port=TAKEN", "TAKEN"),
        ("missing", "missing"),
        ("runs/sft", "no stored responses"),
        ("runs", "runs/ppo"),
    ],
)
def test_bad_arguments(words, named, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for stage in ("sft", "ppo"):
        (tmp_path / "runs" / stage).mkdir(parents=True)
        write_config(tmp_path / "runs" / stage, {"stage": stage})
    with browsed(tmp_path) as server:
        port = str(server.server_address[1])
        assert cli.main(["browse", *words.replace("TAKEN", port).split()]) == 2
    assert named.replace("TAKEN", port) in capsys.readouterr().err


def test_the_command_is_offered_after_a_run_that_stored_responses(tmp_path):
    def offered():
        manifest = {"output": {"kind": "policy", "task": "causal_lm"}}
        return f"rlhf browse {tmp_path}" in next_commands(RaftConfig(), tmp_path, manifest)

    assert not offered()
    write_iteration(tmp_path, 1, [row("a")])
    assert offered()
