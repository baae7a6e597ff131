"""Find the hidden rows of a sheet and its formulas without a saved value, which openpyxl's streaming reader omits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import IO
from xml.etree import ElementTree

from openpyxl.utils import coordinate_to_tuple


@dataclass
class SheetMarks:
    """Row numbers count from 1, as in the sheet.

    Attributes:
        hidden: The rows that are hidden, by hand or by a filter.
        unsaved: For each row, the columns (from 0) whose formula has no saved value.
        num_columns: Up to the last one with a value. Cells further right are at most formatted.
    """

    hidden: set[int]
    unsaved: dict[int, list[int]]
    num_columns: int = 0


def sheet_marks(xml: IO[bytes]) -> SheetMarks:
    """Scan the XML of a sheet. Raises ElementTree.ParseError.

    A cell is `<c r="B2" t="str"><f>formula</f><v>value</v></c>`. Without `r`, it follows the one before.
    """
    marks = SheetMarks(set(), {})
    number = 0
    for _, row in ElementTree.iterparse(xml):
        if not row.tag.endswith("}row"):
            continue
        number = int(float(row.get("r", number + 1)))
        if row.get("hidden") in ("1", "true"):
            marks.hidden.add(number)
        column = 0
        for cell in row:
            column = coordinate_to_tuple(cell.attrib["r"])[1] if "r" in cell.attrib else column + 1
            parts = {part.tag.rpartition("}")[2]: part.text for part in cell}
            is_text = "is" in parts or ("v" in parts and cell.get("t") == "str")  # which may be the empty string
            if is_text or parts.get("v"):
                marks.num_columns = max(marks.num_columns, column)
            elif "f" in parts:
                marks.unsaved.setdefault(number, []).append(column - 1)
        row.clear()
    return marks
