"""Find what openpyxl's streaming reader omits: hidden rows, merged cells, and formulas without a saved value."""

from __future__ import annotations

from dataclasses import dataclass
from typing import IO
from xml.etree import ElementTree

from openpyxl.utils import coordinate_to_tuple, range_boundaries


@dataclass
class SheetMarks:
    """Row numbers count from 1, as in the sheet.

    Attributes:
        hidden: The rows that are hidden, by hand or by a filter.
        unsaved: For each row, the columns (from 0) whose formula has no saved value.
        merged: For each row, the columns (from 0) in which a merged cell begins, with its last row.
        num_columns: Up to the last one with a value. Cells further right are at most formatted.
    """

    hidden: set[int]
    unsaved: dict[int, list[int]]
    merged: dict[int, dict[int, int]]
    num_columns: int = 0


def sheet_marks(xml: IO[bytes]) -> SheetMarks:
    """Scan the XML of a sheet. Raises ElementTree.ParseError.

    A cell is `<c r="B2" t="str"><f>formula</f><v>value</v></c>`. Without `r`, it follows the one before.
    """
    marks = SheetMarks(set(), {}, {})
    number = 0
    for _, row in ElementTree.iterparse(xml):
        if row.tag.endswith("}mergeCell"):
            left, top, _, bottom = range_boundaries(row.attrib["ref"])
            marks.merged.setdefault(top, {})[left - 1] = bottom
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
