"""One file over HTTP: resumed where it stopped, checked, and only then under its final name."""

from __future__ import annotations

import contextlib
import fcntl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import httpx2
import huggingface_hub
from rich.console import Console
from rich.progress import DownloadColumn, Progress

from rlhf_cli.common.files import digest_file
from rlhf_cli.common.messages import tell
from rlhf_cli.common.presence import exists

SILENCE_SECONDS = 30  # a connection that says nothing for so long counts as cut
LONGEST_PAUSE_SECONDS = 60
HUB = "huggingface.co"
# Answers that another try may change: RFC 9110 (408, 425, 429, 500, 502, 503, 504).
PASSING = {408, 425, 429, 500, 502, 503, 504}


class DownloadError(Exception):
    """Something that stands between the user and the data. One clear message; exit_code is 2 for a wrong request."""

    exit_code = 1


class RequestError(DownloadError):
    exit_code = 2


class _Interrupted(Exception):
    """The transfer stopped early; what has come is kept, and another try may get the rest."""

    def __init__(self, message: str, pause_seconds: float = 0.0):
        super().__init__(message)
        self.pause_seconds = pause_seconds


class Original(NamedTuple):
    """name: path in the store; sha256 and num_bytes: None where they are not known beforehand."""

    name: str
    url: str
    sha256: str | None
    num_bytes: int | None


class Patience(NamedTuple):
    """retries: how often in a row without a byte of progress; wait_seconds: the first pause, doubled each time."""

    retries: int
    wait_seconds: float


class Fetched(NamedTuple):
    path: Path
    sha256: str


def fetch(original: Original, address: str, store: Path, patience: Patience) -> Fetched:
    """The checked file in the store, from there or from the network. Raises DownloadError.

    A file whose hash is not known beforehand is taken on trust once; its hash is kept beside it, for later comparison.
    """
    final = store / original.name
    part, record = final.with_name(final.name + ".part"), final.with_name(final.name + ".sha256")
    with locked(final.with_name(final.name + ".lock")):
        expected = original.sha256 or (record.read_text(encoding="utf-8").split()[0] if exists(record) else None)
        if exists(final):
            found = digest_file(final)
            if expected in (found, None):
                return Fetched(final, found)
            tell(f"  {original.name} is corrupt; downloading it again")
            final.unlink()
        resumed = exists(part)
        _receive_all(original, address, part, patience)
        found = digest_file(part)
        if resumed and expected not in (found, None):  # the beginning may be to blame; give the whole file one chance
            tell(f"  {original.name} has the wrong checksum after resuming; downloading it from the start")
            part.unlink()
            _receive_all(original, address, part, patience)
            found = digest_file(part)
        if expected not in (found, None):
            part.unlink()
            raise DownloadError(
                f"{original.name}: checksum mismatch from {address}\n"
                f"  expected sha256 {expected}\n  found sha256    {found}\n"
                "It was removed. Either the transfer was corrupted (run the command again), or this is another file"
                + (f": see RLHF_MIRROR, or {record} if the publisher has changed it" if not original.sha256 else "")
            )
        if expected is None:
            record.write_text(f"{found}  {final.name}\n", encoding="utf-8")
            tell(
                f"  {original.name}: the catalogue has no checksum, so this download is trusted.\n"
                f"    sha256 {found}, kept in {record}; later downloads must match it"
            )
        part.rename(final)
    return Fetched(final, found)


def address_of(url: str, environ: dict[str, str]) -> str:
    """Where a file is asked for: RLHF_MIRROR in place of scheme and host, or HF_ENDPOINT for files of the hub.

    Raises RequestError for a variable that holds no address.
    """
    host = urlsplit(url).netloc
    variable = "RLHF_MIRROR" if environ.get("RLHF_MIRROR") else "HF_ENDPOINT" if host == HUB else ""
    base = environ.get(variable, "")
    if not base:
        return url
    if urlsplit(base).scheme not in ("http", "https") or not urlsplit(base).netloc:
        raise RequestError(f"{variable}: {base!r} is not a URL; expected something like https://mirror.example/path")
    return base.rstrip("/") + url.split(host, 1)[1]


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Holds a lock that ends with the process, however it ends; waits for another process that has it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as handle:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            tell(f"  another download holds {path}, waiting for it")
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def _receive_all(original: Original, address: str, part: Path, patience: Patience) -> None:
    """Try until the part is the whole file."""
    if urlsplit(original.url).netloc == HUB and huggingface_hub.is_offline_mode():
        raise RequestError(
            f"{original.name} is a file of the Hub, and HF_HUB_OFFLINE is set. Unset it, or copy {address} to"
            f" {part.with_suffix('')}"
        )
    tell(f"  {original.name} from {address}")
    failures = 0
    while True:
        before = _size(part)
        try:
            return _receive(original, address, part)
        except (_Interrupted, httpx2.RequestError) as error:
            failures = 1 if _size(part) > before else failures + 1
            if failures > patience.retries:
                kept = "The partial download is kept. " if _size(part) else ""
                raise DownloadError(
                    f"{original.name}: {error}, {failures} times in a row, from {address}\n{kept}Run the command again"
                    " later. In a closed network, set RLHF_MIRROR, HF_ENDPOINT, or https_proxy and SSL_CERT_FILE."
                ) from error
            asked = error.pause_seconds if isinstance(error, _Interrupted) else 0.0
            pause = min(max(patience.wait_seconds * 2 ** (failures - 1), asked), LONGEST_PAUSE_SECONDS)
            tell(f"  {original.name}: {error}; trying again in {pause:g} s")
            time.sleep(pause)


def _receive(original: Original, address: str, part: Path) -> None:
    """One request for what is missing. Raises DownloadError where another try makes no sense."""
    have = _size(part)
    headers = {"Accept-Encoding": "identity"} | ({"Range": f"bytes={have}-"} if have else {})
    with httpx2.stream("GET", address, headers=headers, timeout=SILENCE_SECONDS, follow_redirects=True) as response:
        status = f"returned {response.status_code} {response.reason_phrase}"
        if response.status_code in PASSING:
            after = response.headers.get("Retry-After", "")
            raise _Interrupted(f"the server {status}", float(after) if after.isdigit() else 0.0)
        continues = response.headers.get("Content-Range", "").startswith(f"bytes {have}-")
        if response.status_code in (206, 416) and not continues:
            part.unlink(missing_ok=True)
            raise _Interrupted("the server cannot continue the partial download")
        if not response.is_success:
            raise DownloadError(
                f"{original.name}: {address} {status}\nRetrying will not help. If you use RLHF_MIRROR or HF_ENDPOINT,"
                " the mirror lacks the file; otherwise the publisher has moved it."
            )
        start = have if continues else 0  # a server without ranges sends the whole file
        total = start + int(length) if (length := response.headers.get("Content-Length")) else None
        if original.num_bytes is not None and total not in (None, original.num_bytes):
            part.unlink(missing_ok=True)
            raise DownloadError(
                f"{original.name}: a different file is at {address}\n  expected {original.num_bytes} bytes with sha256"
                f" {original.sha256}\n  found {total} bytes\nNothing was kept. Check the mirror, if you use one."
            )
        progress = Progress(*Progress.get_default_columns(), DownloadColumn(), console=Console(stderr=True))
        with progress, part.open("ab" if start else "wb") as handle:
            task = progress.add_task("", total=total, completed=start)
            for block in response.iter_raw():
                handle.write(block)
                handle.flush()  # a killed process leaves all that has come
                progress.advance(task, len(block))


def _size(path: Path) -> int:
    return path.stat().st_size if exists(path) else 0
