"""Shared code reads a config's facts and its StageInfo instead of asking which stage is running (docs/design.md)."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from rlhf_cli.options.schema import STAGES
from tests.support import ROOT

BUDGET = 10
EXEMPT = ("options/", "stages/", "config/hints/", "commands/gpu_check/")
# Each training loop may ask for its own family. Any other config class stands for a list of stages.
FAMILIES = {"object", "StageConfig", "TrainingStageConfig", "SupervisedConfig", "RlConfig"}
CONFIGS = {cls.__name__ for stage in STAGES.values() for cls in stage.config.__mro__} - FAMILIES
# These also name phases, columns or modes, so they count only beside another stage's name or the word "stage".
AMBIGUOUS = {"score", "generate"}
# The purposes of tokenization are named after SFT and DPO, but any stage may choose any of them.
PURPOSE = re.compile(r"purpose (==|in) ")


def operands(node: ast.AST) -> Iterator[ast.AST]:
    """The alternatives in `a | b`, `(a, b)` and the like; of a dict, its keys."""
    if isinstance(node, ast.Tuple | ast.List | ast.Set | ast.Dict):
        for element in node.keys if isinstance(node, ast.Dict) else node.elts:
            yield from operands(element)
    elif isinstance(node, ast.BinOp):
        yield from operands(node.left)
        yield from operands(node.right)
    else:
        yield node


def stage_questions(source: str) -> list[int]:
    """The lines with a test for a stage's config or name, or with a table of stages."""
    tree = ast.parse(source)
    assignments = [node for node in tree.body if isinstance(node, ast.Assign)]
    constants = {ast.unparse(node.targets[0]): node.value for node in assignments}

    def mentioned(*nodes: ast.AST) -> set[str]:
        """The stages and config classes among the operands, also those behind a constant of the module."""
        names = set()
        for operand in (operand for node in nodes for operand in operands(node)):
            for leaf in operands(constants.get(operand.id, operand) if isinstance(operand, ast.Name) else operand):
                if isinstance(leaf, ast.Constant) and leaf.value in STAGES:
                    names.add(leaf.value)
                elif isinstance(leaf, ast.Name | ast.Attribute):
                    names |= {ast.unparse(leaf).rpartition(".")[2]} & CONFIGS
        return names

    def is_question(node: ast.AST) -> bool:
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("isinstance", "issubclass"):
            return bool(mentioned(node.args[1]))
        if isinstance(node, ast.MatchClass):
            return bool(mentioned(node.cls))
        if isinstance(node, ast.MatchValue):
            return bool(mentioned(node.value) - AMBIGUOUS)
        if isinstance(node, ast.Compare):
            names = mentioned(node.left, *node.comparators)
            return bool(names if "stage" in ast.unparse(node) else names - AMBIGUOUS)
        if isinstance(node, ast.Tuple | ast.List | ast.Set | ast.Dict):
            names = mentioned(node)
            return len(names) > 1 and bool(names - AMBIGUOUS)
        return False

    def lines(node: ast.AST) -> Iterator[int]:
        if isinstance(node, ast.Compare) and PURPOSE.match(ast.unparse(node)):
            return
        if is_question(node):
            yield node.lineno
        else:
            for child in ast.iter_child_nodes(node):
                yield from lines(child)

    return list(lines(tree))


def places(package: Path) -> list[str]:
    """Each question outside the exempt folders, as FILE:LINE: SOURCE."""
    quoted_stage = re.compile(rf"""\{{[{{%][^}}]*["']({"|".join(STAGES)})["']""")
    questions = []
    for path in sorted([*package.rglob("*.py"), *package.rglob("*.html")]):
        name = path.relative_to(package).as_posix()
        if name.startswith(EXEMPT):
            continue
        source = path.read_text(encoding="utf-8")
        source_lines = source.split("\n")
        if path.suffix == ".py":
            numbers = stage_questions(source)
        else:
            numbers = [number for number, line in enumerate(source_lines, start=1) if quoted_stage.search(line)]
        questions += [f"{name}:{number}: {source_lines[number - 1].strip()}" for number in numbers]
    return questions


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("isinstance(config, schema.RlConfig | schema.EvaluateConfig)", 1),
        ("Either = SftConfig | RmConfig\nisinstance(config, Either)", 1),
        ("isinstance(config, PreferenceConfig) or type(config) is KtoConfig", 2),
        ("match config:\n  case DpoConfig(): pass\n  case 'kto': pass", 2),
        ("run.stage in ('rm', 'dpo') or run.stage == 'score'", 2),
        ("MERGE = 'merge-lora'\nmethod != MERGE", 1),
        ("{'ppo': 'policy.png', 'raft': 'raft.png'}", 1),
        ("isinstance(config, SupervisedConfig | RlConfig)", 0),
        ("phase in ('generate', 'score', 'train')", 0),
    ],
)
def test_questions_are_recognized(source, count):
    assert len(stage_questions(source)) == count


def test_shared_code_rarely_asks_which_stage_is_running():
    questions = places(ROOT / "rlhf_cli")
    assert len(questions) <= BUDGET, "\n".join(["state a fact on the config or in its StageInfo:", *questions])
