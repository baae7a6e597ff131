"""The HTTP server of the page.

Each rater has a secret, which stands in the address and says who it is. Below /SECRET/, GET returns the page, its
files, `next` and `image/DIGEST`, and POST takes `draft`, `judge` and `finish`. All requests are answered by one thread,
one after the other, writing included.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from rlhf_cli.data.shown_images import upright_file
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.reporting import conversation
from rlhf_cli.reporting.serving import HEADERS, LOOPBACK_NAMES, Rejected, admit, read_keys
from rlhf_cli.stages.annotate.desk import Desk, OutdatedPage
from rlhf_cli.stages.annotate.study import Line, Study

MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
LONGEST = 600_000  # bytes of a request, which may hold three versions of a response that the rater has written
# The page loads only from this server, and inserts HTML in only one place: what the server has rendered.
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; img-src 'self';"
    " form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types rendered"
)

Answerer = Callable[[Request, str], Awaitable[Response]]


def serve(study: Study, run_dir: Path, say: Callable[[str], None], tick: Callable[[], bool]) -> None:
    """Show the page until everything is judged and handed in, or until `tick`, which is asked every second, says so.

    say: shows the addresses, and who is awaited. Raises DataError when the port is taken, or the host none of this
    machine.
    """
    settings = study.settings
    listener = open_port(settings.host, settings.port)
    address = reachable_address(settings.host)
    keys = read_keys(run_dir, settings.raters)
    desk = Desk(study, run_dir, say)

    async def look() -> None:
        server.should_exit = server.should_exit or tick()

    def end() -> None:
        server.should_exit = True

    app = make_app(desk, keys, {address, *LOOPBACK_NAMES, socket.gethostname()}, end)
    server = uvicorn.Server(
        uvicorn.Config(
            app,
            http="h11",
            ws="none",
            loop="asyncio",
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            proxy_headers=False,
            timeout_notify=0,
            callback_notify=look,
            timeout_graceful_shutdown=2,
        )
    )
    for rater, key in keys.items():
        say(f"{rater}: http://{address}:{listener.getsockname()[1]}/{key}/")
    desk.say_awaited()
    server.run(sockets=[listener])


def open_port(host: str, port: int) -> socket.socket:
    """A socket that listens there."""
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
        listener.listen()  # whoever comes from now on waits
    except OSError as error:
        raise DataError(
            f"annotate.host={host}, annotate.port={port}: cannot listen there ({error.strerror}). Choose another"
            " port, or 0 for any free one; the host must be 127.0.0.1, 0.0.0.0 or an address of this machine"
        ) from None
    return listener


def reachable_address(host: str) -> str:
    """What to type on another device; of several networks the one that leads further."""
    if host != "0.0.0.0":
        return host
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # RFC 5737: nobody's; nothing is sent
        except OSError:
            return "127.0.0.1"
        return str(probe.getsockname()[0])


def make_app(desk: Desk, keys: Mapping[str, str], hosts: set[str], end: Callable[[], None]) -> Starlette:
    """hosts: names by which this server may be called. Others are those of an attacker who has made his own name point
    here (DNS rebinding). end: called when the last rater has handed in."""
    files = page_files()

    def guarded(answer: Answerer) -> Callable[[Request], Awaitable[Response]]:
        """Only for who has a secret, and for no page but our own."""

        async def handle(request: Request) -> Response:
            host = request.headers.get("host")
            try:
                rater = admit(request.path_params["key"], host, request.headers.get("origin"), keys, hosts)
            except Rejected as error:
                response: Response = PlainTextResponse(str(error), error.status)
            else:
                response = await answer(request, rater)
            response.headers.update(HEADERS)
            return response

        return handle

    async def file(request: Request, rater: str) -> Response:
        name = request.path_params.get("name", "page.html")
        if name not in files:
            return PlainTextResponse("no such file", 404)
        return Response(files[name], 200, {"Content-Security-Policy": POLICY}, MEDIA_TYPES[Path(name).suffix])

    async def show(request: Request, rater: str) -> Response:
        return as_json(desk.state(rater))

    async def image(request: Request, rater: str) -> Response:
        found = desk.study.images.get(request.path_params["digest"])
        if found is None:
            return PlainTextResponse("no such image", 404)
        try:
            media_type, content = upright_file(found)
        except DataError:
            return PlainTextResponse("the image in the run directory is missing or has changed", 500)
        return Response(content, media_type=media_type)

    def posted(change: Callable[[str, Line], Line]) -> Answerer:
        async def answer(request: Request, rater: str) -> Response:
            size = request.headers.get("content-length", "")
            if not size.isdecimal() or int(size) > LONGEST:
                return PlainTextResponse("the text is too long; shorten it", 413)
            try:
                reply = change(rater, json.loads(await request.body()))
            except OutdatedPage:
                return as_json(desk.state(rater), 409)
            except RunFailed as error:
                return PlainTextResponse(str(error), 507)
            except (ValueError, TypeError, KeyError, RecursionError) as error:
                return PlainTextResponse(f"invalid request ({error!r:.200}); reload the page", 400)
            if not desk.awaited:
                end()
            return as_json(reply)

        return answer

    routes = [
        Route("/{key}/", guarded(file)),
        Route("/{key}/next", guarded(show)),
        Route("/{key}/image/{digest}", guarded(image)),
        Route("/{key}/draft", guarded(posted(desk.write)), methods=["POST"]),
        Route("/{key}/judge", guarded(posted(desk.judge)), methods=["POST"]),
        Route("/{key}/finish", guarded(posted(desk.submit)), methods=["POST"]),
        Route("/{key}/{name}", guarded(file)),
    ]
    return Starlette(routes=routes)


def page_files() -> dict[str, str]:
    """The content of the page, its styles and its scripts, by name."""
    own = [path for path in Path(__file__).parent.iterdir() if path.suffix in MEDIA_TYPES]
    shared = {"conversation.css": conversation.stylesheet(), "conversation.js": conversation.script()}
    return {path.name: path.read_text(encoding="utf-8") for path in own} | shared


def as_json(value: Line, status: int = 200) -> Response:
    """In ASCII, since a text may have half a surrogate pair, which has no UTF-8."""
    return Response(json.dumps(value), status, media_type="application/json")
