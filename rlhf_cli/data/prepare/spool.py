"""Keep parsed examples on disk, so that further passes neither parse them again nor hold them in memory."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile

from rlhf_cli.data.prepare.examples import Example


@contextmanager
def spooled(examples: Iterator[Example], folder: Path | None) -> Iterator[Callable[[], Iterator[Example]]]:
    """Write all examples to an unnamed file in `folder`, and yield a function that starts one pass at a time.

    `folder` must not be a cache entry: NFS and FUSE list such a file until some time after it is closed.
    """
    sources = []
    with TemporaryFile(dir=folder) as file:
        for example in examples:
            sources.append(example.source)
            pickle.dump(example, file)

        def read() -> Iterator[Example]:
            file.seek(0)
            for source in sources:
                example = pickle.load(file)
                example.source = source
                yield example

        yield read
