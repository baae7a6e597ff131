"""Find the `option=value` in the strings of the package's source."""

import ast
import re
from collections.abc import Iterator

from rlhf_cli.options.schema import STAGES
from tests.support import ROOT

PACKAGE = ROOT / "rlhf_cli"
SECTIONS = {key.partition(".")[0] for stage in STAGES.values() for key in stage.options if "." in key}
OVERRIDE = re.compile(rf"(?<![\w./-])((?:{'|'.join(SECTIONS)})(?:\.\w+)+)=([^\s;,:)`\"']*)")
COMPUTED = "§"
LITERAL = re.compile(r"[a-z0-9_.+-]*[a-z0-9+]")


def strings(tree: ast.AST) -> Iterator[str]:
    """Yield the strings of some code, without its docstrings."""
    nodes = list(ast.walk(tree))
    skipped = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            skipped.update(map(id, node.values))
            yield "".join(part.value if isinstance(part, ast.Constant) else COMPUTED for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in skipped:
            yield node.value
