"""A mock judge for the stored runs.

A verdict is stored under the judge's URL, so the URL must be the same whenever a run is made or resumed. The mock
therefore listens on a free loopback port as the HTTP proxy for a fixed URL.
"""

from __future__ import annotations

import json
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

URL = "http://judge.test/v1"


class MockJudge(NamedTuple):
    variables: dict[str, str]  # environment variables that send requests to the mock
    questions: list[str]  # received so far


@contextmanager
def mock_judge() -> Iterator[MockJudge]:
    """Serve verdicts that are arbitrary, but the same for the same question."""
    questions = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            question = request["messages"][0]["content"]
            questions.append(question)
            number = zlib.crc32(question.encode())
            verdict = "ABC"[number % 3] if "<answer_a>" in question else number % 11
            stated = json.dumps({"reason": "So it is.", "better" if "<answer_a>" in question else "grade": verdict})
            content = stated if "response_format" in request else f"[[{verdict}]]"  # as earlier releases ask for it
            choice = {"message": {"content": content}, "finish_reason": "stop"}
            body = json.dumps({"choices": [choice], "usage": {"prompt_tokens": 100, "completion_tokens": 5}}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(128)  # a judge opens many connections at once
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield MockJudge({"http_proxy": f"http://127.0.0.1:{server.server_port}", "no_proxy": ""}, questions)
        finally:
            server.shutdown()
