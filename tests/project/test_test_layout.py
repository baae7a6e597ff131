"""The layout of the tests: folders follow the package, and shared code is in tests/support."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.support import ROOT

TESTS = ROOT / "tests"
FOLDERS_WITHOUT_PACKAGE = {"support", "releases", "cuda", "end_to_end", "project"}
TEST_MODULE = re.compile(r"\btests(?:\.\w+)*?\.test_\w+")


def dotted_names(path: Path) -> Iterator[str]:
    """Yield everything that a file imports, and its strings, which can name a function to run on ranks."""
    package = path.parent.relative_to(ROOT).parts
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parent = package[: len(package) + 1 - node.level] if node.level else ()
            module = ".".join(filter(None, [*parent, node.module]))
            yield from (f"{module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def test_no_file_imports_a_test_file() -> None:
    imports = []
    for path in sorted(TESTS.rglob("*.py")):
        own_module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        modules = {module for name in dotted_names(path) for module in TEST_MODULE.findall(name)}
        imports += [f"{own_module} uses {module}" for module in sorted(modules - {own_module})]
    assert not imports, "move the shared code to tests/support"


def test_every_folder_mirrors_a_folder_of_the_package() -> None:
    folders = {path.parent.relative_to(TESTS) for path in TESTS.rglob("*.py")} - {Path()}
    mirrors = {folder for folder in folders if folder.parts[0] not in FOLDERS_WITHOUT_PACKAGE}
    assert not {folder for folder in mirrors if not (ROOT / "rlhf_cli" / folder / "__init__.py").is_file()}
