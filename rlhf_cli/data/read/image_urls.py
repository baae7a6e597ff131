"""Download the image at a URL (`data.image_urls`)."""

from __future__ import annotations

import logging
import time

from rlhf_cli.data.images import BadImage

TIMEOUT_SECONDS = 30.0
MAX_BYTES = 64 << 20
FAILED = "an image that cannot be downloaded"


def shown_url(url: str) -> str:
    """Without the credentials and the query, which may hold a secret."""
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("?")[0].partition("/")
    return f"{scheme}://{host.rpartition('@')[2]}{slash}{path}"[:300]


def download_image(url: str) -> bytes:
    """Raises BadImage."""
    import httpx2  # local files do not need it

    logging.getLogger(httpx2.__name__).setLevel(logging.WARNING)  # it logs every URL
    deadline = time.monotonic() + TIMEOUT_SECONDS
    content = bytearray()
    try:
        with httpx2.stream("GET", url, timeout=TIMEOUT_SECONDS, follow_redirects=True) as response:
            if not response.is_success:
                raise BadImage(FAILED, f"{shown_url(url)}: HTTP status {response.status_code}")
            for block in response.iter_bytes():
                content += block
                if len(content) > MAX_BYTES:
                    raise BadImage(FAILED, f"{shown_url(url)} is larger than {MAX_BYTES >> 20} MB")
                if time.monotonic() > deadline:
                    raise BadImage(FAILED, f"{shown_url(url)} takes longer than {TIMEOUT_SECONDS:g} seconds")
    except (httpx2.HTTPError, httpx2.InvalidURL, UnicodeError) as error:
        raise BadImage(FAILED, f"{shown_url(url)}: {type(error).__name__}: {error}") from None
    return bytes(content)
