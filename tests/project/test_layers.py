"""Where things stand: imports go down only, the command line never loads torch (DESIGN.md), nothing is left out of
the installed package."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

from rlhf_cli import __version__
from tests.releases import RELEASES
from tests.support import ROOT

PACKAGE = ROOT / "rlhf_cli"
# From the bottom up. A package may import those of the layers below its own, but none beside it. The imports are read
# from the syntax trees, so that lazy ones count too.
LAYERS = [
    ("errors", "__init__"),
    ("common",),
    ("options",),
    ("node", "objectives", "ops", "store"),
    ("data",),
    ("models",),
    ("distributed",),
    ("reporting", "reward", "rollout"),
    ("environment",),
    ("runs",),
    ("config", "training"),
    ("launch", "stages"),
    ("commands",),
    ("api", "cli"),
    ("__main__",),
]
HEIGHT = {name: height for height, layer in enumerate(LAYERS) for name in layer}
# The subpackages of these layers, also from the bottom up.
INNER_LAYERS = {
    "training": ["run", "plan", "supervised", "rl"],
    "commands": ["download", "report", "chain", "browse", "sweep", "gpu_check"],
}


def may_import(importer, target) -> bool:
    mine = importer[0]
    theirs = "__init__" if target[0] == "__version__" else target[0]
    if mine == theirs == "stages":
        return tuple(target[:2]) == importer[:2]
    order = INNER_LAYERS.get(mine, [])
    if order and mine == theirs and len(target) > 1 and {importer[1], target[1]} <= set(order):
        return order.index(target[1]) <= order.index(importer[1])
    return mine == theirs or HEIGHT[theirs] < HEIGHT[mine]


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    """The imports and constants of a file. Parsing the package takes seconds."""
    nodes = ast.walk(ast.parse(path.read_bytes()))
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom | ast.Constant)]


def imported(path: Path) -> set[str]:
    """Modules of ours, without the package's name; `import x` as well as `from x import y`."""
    found = set()
    for node in nodes_of(path):
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            found |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
    return found


def test_imports_go_down_only() -> None:
    wrong = []
    for path in PACKAGE.rglob("*.py"):
        parts = path.relative_to(PACKAGE).with_suffix("").parts
        for package, _, name in (name.partition(".") for name in imported(path)):
            upward = package == "rlhf_cli" and not may_import(parts, name.split("."))
            if upward or (package == "deepspeed" and parts[0] != "distributed"):
                wrong.append(f"{path.relative_to(PACKAGE)} imports {package}.{name}")
    assert not wrong


MIGRATION = {PACKAGE / "store/upgrade.py", PACKAGE / "runs/upgrade.py"}


def test_only_the_migration_names_an_earlier_release():
    numbers = "|".join(map(re.escape, RELEASES))
    pattern = re.compile(
        rf"(?<![\d.])({numbers})(?!\.?\d)|release 0\.\d|(early|earlier|older)[ _]release", re.IGNORECASE
    )
    found = {path for path in PACKAGE.rglob("*.py") if pattern.search(path.read_text(encoding="utf-8"))}
    assert found - {PACKAGE / "__init__.py"} == MIGRATION


def test_only_the_migration_asks_which_release_made_a_run():
    """The manifest's writer copies `started_by`, and the report shows `versions`."""
    allowed = {"__init__.py": {__version__}, "runs/manifest.py": {"started_by"}, "store/manifest.py": {"started_by"}}
    names = {"started_by", "versions.rlhf-cli", __version__, *RELEASES}
    found = {}
    for path in set(PACKAGE.rglob("*.py")) - {PACKAGE / "store/upgrade.py"}:
        if used := {node.value for node in nodes_of(path) if isinstance(node, ast.Constant)} & names:
            found[str(path.relative_to(PACKAGE))] = used
        private = [name for name in imported(path) if name.startswith("rlhf_cli.store.upgrade._")]
        assert not private, path
    assert found == allowed


def test_all_top_level_names_are_on_the_design_page():
    packages = [path.parent for path in PACKAGE.glob("*/__init__.py")]
    names = {f"{path.name}/" for path in packages} | {path.name for path in PACKAGE.glob("[!_]*.py")}
    listing = (ROOT / "DESIGN.md").read_text(encoding="utf-8").split("```")[1]
    assert names == set(re.findall(r"(?m)^ (?:[├└]─|  ) (\w+/|\w+\.py) ", listing))
    assert all(ast.get_docstring(ast.parse((path / "__init__.py").read_bytes())) for path in packages)


def test_no_modules_import_each_other_in_a_cycle():
    """Also through imports that are lazy or only for type checking."""
    paths = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}
    paths = {name.removesuffix(".__init__"): path for name, path in paths.items()}
    graph = {}
    for module, path in paths.items():
        targets = {name if name in paths else name.rpartition(".")[0] for name in imported(path)}
        graph[module] = (targets & paths.keys()) - {module}
    assert "rlhf_cli.stages.ppo.update" in graph["rlhf_cli.stages.ppo.algorithm"]
    TopologicalSorter(graph).prepare()  # raises CycleError, which names the modules


def test_the_installed_package_has_everything() -> None:
    settings = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
    for path in (path for path in PACKAGE.rglob("*") if path.is_file() and path.suffix != ".pyc"):
        package = ".".join(path.parent.relative_to(PACKAGE.parent).parts)
        patterns = ["*.py", *settings["package-data"].get(package, [])]
        assert package in settings["packages"], "see [tool.setuptools]"
        assert any(map(path.match, patterns)), f"{path}: see [tool.setuptools.package-data]"


def test_the_front_loads_no_torch() -> None:
    program = (
        "import sys, rlhf_cli.cli; rlhf_cli.cli.main(['sft', '--help']); assert 'hydra' not in sys.modules;"
        "import rlhf_cli.api, rlhf_cli.launch.agent;"
        "from rlhf_cli.config.compose import compose_stage; compose_stage('sft', ['conf=shakespeare_bpe']);"
        "rlhf_cli.cli.main(['chat', '/no/such/run', 'temperature=1']);"
        "sys.exit(' '.join({'torch', 'numpy', 'transformers'} & set(sys.modules)) or 0)"
    )
    done = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_tool_server_loads_no_schema() -> None:
    program = "import sys, rlhf_cli.environment.worker; sys.exit('rlhf_cli.options.schema' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
