"""Read input/output cases in the layouts of APPS, TACO, CodeContests and LiveCodeBench."""

from __future__ import annotations

import base64
import json
import pickletools
import re
import zlib
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from rlhf_cli.reward.code.syntax import BadTests

MAX_DECOMPRESSED_BYTES = 1 << 30
STRING_OPCODES = ("BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8", "UNICODE")
FRAMING_OPCODES = ("PROTO", "FRAME", "MEMOIZE", "BINPUT", "PUT", "STOP")


class Cases(NamedTuple):
    """Inputs and their expected outputs.

    Attributes:
        function: The function or method of `Solution` to call; "" for a program that reads standard input.
        inputs: Texts for standard input, or lists of arguments.
        outputs: Texts, or return values.
        is_wrapped: Every return value is in a list of one, as in part of APPS.
    """

    function: str
    inputs: list[Any]
    outputs: list[Any]
    is_wrapped: bool = False


def load_json(text: str | bytes) -> Any:
    """As `json.loads`, without Python's limit on the digits of an integer."""
    return json.loads(text, parse_int=lambda digits: int(digits if len(digits) < 600 else Decimal(digits)))


def decode(value: Any) -> Any:
    """The cases in a column: as they are, from JSON, or from LiveCodeBench's compressed form. None for code."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return value if all(isinstance(case, Mapping) for case in value) else None
    if not isinstance(value, str):
        return None
    if re.fullmatch(r"e[AFJN][A-Za-z0-9+/]{14,}={0,2}", value):  # the header of zlib in base64
        value = _pickled_string(value)
    try:
        parsed = load_json(value)
    except ValueError:
        return None
    return None if isinstance(parsed, str) else decode(parsed)


def _pickled_string(encoded: str) -> str:
    """Read the string out of a compressed pickle. `genops` only lists the opcodes, so nothing is executed."""
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(encoded), MAX_DECOMPRESSED_BYTES)
        if data.startswith((b"[", b"{")):
            return data.decode()
        operations = [(op.name, text) for op, text, _ in pickletools.genops(data) if op.name not in FRAMING_OPCODES]
    except (ValueError, zlib.error) as error:
        raise BadTests(f"its compressed tests are corrupt: {error}") from None
    if len(operations) != 1 or operations[0][0] not in STRING_OPCODES:
        raise BadTests("its tests are a pickle of more than a string, and are never unpickled; store them as JSON")
    return str(operations[0][1])


def read_cases(groups: list[Any], columns: Mapping[str, Any]) -> Cases:
    """Join the decoded columns of a row. Raises BadTests."""
    metadata = decode(columns.get("metadata"))
    holders = [columns, metadata if isinstance(metadata, Mapping) else {}]
    pairs = []
    for group in groups:
        pairs += _pairs(group)
        holders += [group] if isinstance(group, Mapping) else group
    if not pairs:
        raise BadTests("it has no test cases")
    function = next((holder[key] for holder in holders for key in ("fn_name", "func_name") if holder.get(key)), "")
    starter = re.sub(r"#.*", "", str(columns.get("starter_code") or ""))
    if not function:
        if "class Solution" in starter or any(holder.get("testtype") == "functional" for holder in holders):
            raise BadTests("its cases are for a function, but no `fn_name` or `metadata.func_name` names it")
        cases = Cases("", [_text(given) for given, _ in pairs], [_text(expected) for _, expected in pairs])
        if not any(output.strip() for output in cases.outputs):
            raise BadTests("all its expected outputs are empty")
        return cases
    if node := re.search(r"\b(?:List|Tree)Node\b", starter):
        raise BadTests(f"its function takes or returns a {node[0]}, which its cases do not build")
    return _call_cases(str(function), pairs)


def _pairs(group: Any) -> list[tuple[Any, Any]]:
    if not isinstance(group, Mapping):
        return [_input_and_output(case) for case in group]
    inputs, outputs = _input_and_output(group)
    if not isinstance(inputs, list | tuple) or not isinstance(outputs, list | tuple):
        raise BadTests("its inputs and outputs are not two lists")
    if len(inputs) != len(outputs):
        raise BadTests(f"it has {len(inputs)} inputs and {len(outputs)} outputs")
    return list(zip(inputs, outputs, strict=True))


def _input_and_output(holder: Mapping[str, Any]) -> tuple[Any, Any]:
    keys = [("inputs", "outputs"), ("input", "output"), ("input", "expected_output"), ("stdin", "stdout")]
    present = [(holder[given], holder[expected]) for given, expected in keys if {given, expected} <= holder.keys()]
    if not present:
        raise BadTests(f"its cases have the keys {', '.join(holder) or '(none)'} instead of input and output")
    return next((pair for pair in present if pair[0] is not None), present[0])  # a table fills in missing keys


def _text(value: Any) -> str:
    """APPS has some inputs and outputs as lists of lines."""
    lines = value if isinstance(value, list | tuple) else [value]
    if not all(isinstance(line, str | int | float) for line in lines):
        raise BadTests(f"{value!r:.60} is not the text of an input or output, and no `fn_name` names a function")
    return "\n".join(map(str, lines))


def _call_cases(function: str, pairs: list[tuple[Any, Any]]) -> Cases:
    if all(isinstance(given, list | tuple) for given, _ in pairs):
        outputs = [expected for _, expected in pairs]
        is_wrapped = all(isinstance(output, list) and len(output) == 1 for output in outputs)
        return Cases(function, [[*map(_with_integer_keys, given)] for given, _ in pairs], outputs, is_wrapped)
    try:  # LiveCodeBench: one JSON value per line
        inputs = [[load_json(line) for line in given.split("\n") if line.strip()] for given, _ in pairs]
        return Cases(function, inputs, [load_json(expected) for _, expected in pairs])
    except ValueError, TypeError, AttributeError:
        raise BadTests(f"the cases for {function} are neither lists of arguments nor lines of JSON") from None


def _with_integer_keys(argument: Any) -> Any:
    """JSON has turned the integer keys of APPS into strings."""
    if isinstance(argument, dict) and all(re.fullmatch(r"0|-?[1-9][0-9]*", str(key)) for key in argument):
        return {int(key): value for key, value in argument.items()}
    return argument
