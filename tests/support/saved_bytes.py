"""Count what autograd keeps for the backward pass."""

from contextlib import contextmanager

import torch


@contextmanager
def saved_bytes(without=()):
    """Yields the bytes of each saved storage, by its address. The storages of the tensors `without` do not count."""
    skipped = {tensor.untyped_storage().data_ptr() for tensor in without}
    sizes = {}

    def note(tensor):
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in skipped:
            sizes[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        yield sizes
