"""Training code never asks which release started a run; a function of `compat` gives it today's form."""

import ast
from pathlib import Path

from tests.support import ROOT

QUESTIONS = {"started_before", "last_started_before"}
MAY_ASK = ("rlhf_cli/compat/", "rlhf_cli/store/")


def asks_for_release(path: Path) -> bool:
    """Whether a file imports one of the questions, or takes it from its module."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    imported = {node.name for node in nodes if isinstance(node, ast.alias)}
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return bool(QUESTIONS & (imported | attributes))


def test_only_compat_and_the_store_ask_which_release_started_a_run():
    asking = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("rlhf_cli/**/*.py") if asks_for_release(path)]
    assert asking, "the questions were renamed"
    assert [name for name in asking if not name.startswith(MAY_ASK)] == []
