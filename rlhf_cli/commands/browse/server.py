"""The server of `rlhf browse`: GET /KEY/?FILTERS and /KEY/image/NAME, on loopback only."""

from __future__ import annotations

import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qsl

from rlhf_cli.commands.browse.page import Pages
from rlhf_cli.commands.browse.view import read_view
from rlhf_cli.commands.report.images import UNREADABLE
from rlhf_cli.common.messages import tell_error
from rlhf_cli.data.images import image_ref
from rlhf_cli.data.shown_images import upright_file
from rlhf_cli.errors import ConfigError, RlhfError
from rlhf_cli.reporting.conversation import script_hash
from rlhf_cli.reporting.serving import HEADERS, LOOPBACK_NAMES, Rejected, admit

LOOPBACK = "127.0.0.1"
# Only the page's own script can run, whatever a response holds.
POLICY = (
    "default-src 'none'; script-src {}; style-src 'unsafe-inline'; img-src 'self'; form-action 'self';"
    " base-uri 'none'; frame-ancestors 'none'"
)
TEXT = {"Content-Type": "text/plain; charset=utf-8"}


class Server(ThreadingTCPServer):
    """Listens from its creation, which raises OSError if the port is taken.

    Browsers keep idle connections open, so each has a thread, but only one request is worked on at a time.
    """

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, pages: Pages, key: str, port: int):
        super().__init__((LOOPBACK, port), Handler)
        self.pages = pages
        self.key = key
        self.lock = threading.Lock()

    @property
    def url(self) -> str:
        return f"http://{LOOPBACK}:{self.server_address[1]}/{self.key}/"

    def service_actions(self) -> None:
        """Continue the index between requests."""
        with self.lock:
            self.pages.index.read_step()


class Handler(BaseHTTPRequestHandler):
    server: Server
    timeout = 60  # seconds

    def handle(self) -> None:
        with suppress(ConnectionError):  # the browser has left the page
            super().handle()

    def do_GET(self) -> None:
        try:
            status, headers, body = self._respond()
        except Rejected as error:
            status, headers, body = error.status, TEXT, str(error).encode()
        except Exception as error:
            tell_error(error)
            reason = str(error) if isinstance(error, RlhfError) else "internal error; see the terminal"
            status, headers, body = 500, TEXT, reason.encode(errors="replace")
        self.send_response(status)
        for name, value in (HEADERS | headers | {"Content-Security-Policy": POLICY.format(script_hash())}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _respond(self) -> tuple[int, dict[str, str], bytes]:
        server = self.server
        path, _, query = self.path.partition("?")
        key, slash, name = path.removeprefix("/").partition("/")
        admit(key, self.headers["Host"], self.headers["Origin"], {"reader": server.key}, LOOPBACK_NAMES)
        # A form also submits its empty fields, which would clutter a shared link.
        if not name and (not slash or parse_qsl(query) != parse_qsl(query, keep_blank_values=True)):
            with suppress(ConfigError):
                view = read_view(query)
                return 303, {"Location": f"/{key}/{view.url(page=view.page).removeprefix('./')}"}, b""
        with server.lock:
            if not name:
                status, document = server.pages.render(query)
                return status, {"Content-Type": "text/html; charset=utf-8"}, document.encode()
            if (image := server.pages.images.get(name.removeprefix("image/"))) is None:
                raise Rejected(404, "no such page")
            try:
                media_type, content = upright_file(image_ref(image))
            except UNREADABLE:
                raise Rejected(404, "the image cannot be read") from None
            return 200, {"Content-Type": media_type}, content

    def log_message(self, format: str, *args: object) -> None:
        """Requests are not logged."""
