"""Run every stage on a tiny model of every family, compare with transformers and PEFT, and print the matrix.

    python scripts/model_matrix.py                        # all families of tests/support/families.py
    python scripts/model_matrix.py gemma3 lfm2 -k lora    # some families; other arguments go to pytest

The checks are those of tests/end_to_end/test_families.py, of which the suite runs only one family of each kind.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest
from rich.console import Console
from rich.table import Table

ROOT = Path(__file__).resolve().parent.parent
CELL = re.compile(r"::test_(?P<check>\w+)\[(?P<family>\w+)\]")


class Matrix:
    """A pytest plugin that collects the outcome of each check on each family."""

    def __init__(self) -> None:
        self.outcomes: dict[str, dict[str, str]] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        cell = CELL.search(report.nodeid)
        if cell and (report.when == "call" or report.failed):
            self.outcomes.setdefault(cell["family"], {})[cell["check"]] = "ok" if report.passed else "FAILED"

    def table(self) -> Table:
        checks = list(dict.fromkeys(check for row in self.outcomes.values() for check in row))
        table = Table("family", *checks)
        for family, row in self.outcomes.items():
            table.add_row(family, *(row.get(check, "") for check in checks))
        return table


def main(arguments: list[str]) -> int:
    os.chdir(ROOT)
    sys.path.insert(0, str(ROOT))
    from tests.support.families import FAMILIES

    count = next((index for index, argument in enumerate(arguments) if argument.startswith("-")), len(arguments))
    families = arguments[:count] or list(FAMILIES)
    if unknown := [name for name in families if name not in FAMILIES]:
        sys.exit(f"unknown family {unknown[0]}; allowed: {', '.join(FAMILIES)}")
    os.environ["RLHF_TEST_FAMILIES"] = " ".join(families)
    matrix = Matrix()
    code = pytest.main(["tests/end_to_end/test_families.py", *arguments[count:]], plugins=[matrix])
    Console(width=120).print(matrix.table())
    return int(code)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
