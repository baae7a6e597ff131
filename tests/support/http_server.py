"""A local HTTP server with scripted responses, and the messages of an LLM judge's API."""

from __future__ import annotations

import base64
import contextlib
import io
import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from PIL import Image


class Server:
    """One that ends with this process. answers: taken one after the other, the last one again and again; each is
    (status, body, *headers), JSON, or a function of the question that returns such a thing or yields raw bytes. asked:
    the questions so far; sent: path with query, and the header Authorization of each."""

    def __init__(self) -> None:
        self.answers: list[Any] = [lambda question: {"rewards": [len(r) for r in question["responses"]]}]
        self.asked: list[dict[str, Any]] = []
        self.agents: set[str] = set()
        self.sent: list[tuple[str, str | None]] = []
        outer = self
        lock = threading.Lock()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                question = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                sent = (self.path, self.headers["Authorization"])
                with lock:  # each request has a thread
                    outer.asked.append(question)
                    outer.sent.append(sent)
                    outer.agents.add(self.headers["User-Agent"])
                    answer = outer.answers.pop(0) if len(outer.answers) > 1 else outer.answers[0]
                answer = answer(question) if callable(answer) else answer
                if isinstance(answer, Iterator):
                    with contextlib.suppress(OSError):  # the other side has had enough
                        self.wfile.writelines(answer)
                    return
                status, body, *headers = answer if isinstance(answer, tuple) else (200, json.dumps(answer))
                self.send_response(status)
                for header in headers:
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(body.replace("{sent}", f"{sent}").encode())

            def log_message(self, *_: Any) -> None: ...

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.socket.listen(128)  # a judge opens many connections at once
        self.url = f"http://127.0.0.1:{server.server_address[1]}/score"
        threading.Thread(target=server.serve_forever, daemon=True).start()


def completion(content, finish_reason="stop"):
    choice = {"message": {"content": content}, "finish_reason": finish_reason}
    return {"choices": [choice], "usage": {"prompt_tokens": 100, "completion_tokens": 10}}


def verdict(value):
    """A judge's reply with a grade, or with the letter of the better response."""
    return completion(json.dumps({"reason": "So it is.", "better" if isinstance(value, str) else "grade": value}))


def tagged(request, tag):
    return re.search(rf"<{tag}>\n(.*?)\n</{tag}>", request["messages"][0]["content"], re.DOTALL)[1]


def decoded(uri):
    return Image.open(io.BytesIO(base64.b64decode(uri.partition(",")[2])))


def sent_reds(request):
    content = request["messages"][0]["content"]
    return [decoded(part["image_url"]["url"]).getpixel((0, 0))[0] for part in content if part["type"] == "image_url"]
