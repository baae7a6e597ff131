"""Spare mypy most of NumPy's overloads for indexing.

NumPy 2.6 has 63, to infer the number of dimensions, which our annotations never give. mypy tries them all, and again
for each index within an index, which took most of its time. The last five accept the same keys for any array.
"""

from mypy.plugin import Plugin
from mypy.types import Overloaded

INDEXING = "numpy.ndarray.__getitem__"
NUM_GENERAL = 5


class GeneralIndexing(Plugin):
    def get_method_signature_hook(self, fullname):
        """A hook could only change each overload, so this shortens their list for all later uses."""
        if fullname == INDEXING:
            method = self.lookup_fully_qualified(INDEXING).node
            method.type = Overloaded(method.type.items[-NUM_GENERAL:])


def plugin(version):
    return GeneralIndexing
