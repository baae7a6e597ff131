"""No function of the package has more than 20 paths. radon also counts boolean operators and comprehensions."""

import ast

from radon.complexity import cc_visit_ast

from tests.support import ROOT

LIMIT = 20


def too_complex(source):
    """Return the name and complexity of each function above the limit. Nested ones count by themselves."""
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    functions = [cc_visit_ast(node)[0] for node in nodes]
    return [(function.name, function.complexity) for function in functions if function.complexity > LIMIT]


def test_no_function_is_too_complex():
    by_file = {str(path): too_complex(path.read_bytes()) for path in (ROOT / "rlhf_cli").rglob("*.py")}
    assert {path: functions for path, functions in by_file.items() if functions} == {}


def test_the_limit_counts_boolean_operators_in_nested_functions():
    source = "class A:\n  def outer(self):\n    def inner(x):\n      return x"
    assert too_complex(source + " or x" * 19) == []
    assert too_complex(source + " or x" * 20) == [("inner", 21)]
