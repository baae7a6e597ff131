"""Measure what Python allocates."""

import tracemalloc


def peak_bytes(function, *arguments):
    """The most memory that a call has allocated at a time. Call it once before, if it imports modules."""
    tracemalloc.start()
    try:
        function(*arguments)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
