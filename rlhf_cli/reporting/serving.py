"""Who may request a page of `rlhf annotate` or `rlhf browse`. Standard library only."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Collection, Mapping
from pathlib import Path

from rlhf_cli.common.presence import is_file

SECRET = ".secret"  # a file, so that an open page still works after a restart
LOOPBACK_NAMES = ("127.0.0.1", "localhost")
HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",  # the address is the key
    "X-Content-Type-Options": "nosniff",
}


class Rejected(Exception):
    """A request that gets only an HTTP status and a reason."""

    def __init__(self, status: int, reason: str):
        super().__init__(reason)
        self.status = status


def read_keys(folder: Path, names: list[str]) -> dict[str, str]:
    """The key in the address of each name, the same at every start. No key reveals another. Raises OSError."""
    path = folder / SECRET
    if not is_file(path):
        aside = path.with_suffix(".tmp")
        aside.unlink(missing_ok=True)
        aside.touch(0o600, exist_ok=False)
        aside.write_text(secrets.token_hex(32))
        aside.rename(path)
    secret = path.read_bytes()
    return {name: hmac.new(secret, name.encode(), "sha256").hexdigest()[:32] for name in names}


def admit(key: str, host: str | None, origin: str | None, keys: Mapping[str, str], hosts: Collection[str]) -> str:
    """Check a request, and return the name that its key belongs to.

    Args:
        key: The first part of its path.
        host: Its Host header. Any port is accepted, since an SSH tunnel may change it.
        origin: Its Origin header.
        keys: The valid keys by name.
        hosts: The server's names. Another name may be that of a site which has pointed it here (DNS rebinding).

    Raises:
        Rejected: The host or key is unknown, or the request comes from another site's page.
    """
    if host is None or host.partition(":")[0].lower() not in {name.lower() for name in hosts}:
        raise Rejected(400, "invalid Host header; the terminal shows the right URL")
    name = next((name for name, known in keys.items() if secrets.compare_digest(known.encode(), key.encode())), None)
    if name is None:
        raise Rejected(404, "no such page; the terminal shows the right URL")
    if origin is not None and origin.partition("://")[2] != host:
        raise Rejected(403, "cross-origin requests are not allowed")
    return name
