"""Where things stand: imports go down only, the command line never loads torch (docs/design.md), nothing is left out of
the installed package."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

from tests.support import ROOT

PACKAGE = ROOT / "rlhf_cli"
# From the bottom up; each may import those before it. Read from the syntax trees, so that lazy imports count too.
LAYERS = [
    *(
        "stage_prefix",
        "wrapping",
        "errors",
        "notices",
        "bundled",
        "install",
        "download",
        "files",
        "schema",
        "stored_heads",
        "store",
        "artifacts",
    ),
    *("sandbox", "user_code", "serving", "stats"),
    *("ops", "automatic", "objectives", "data", "analysis", "models", "runtime", "rollout", "reward", "environment"),
    *("annotate", "compat", "store.runs", "run", "plan", "supervised", "rl", "export", "stages"),
    *("config", "report", "launch", "chain", "browse", "commands", "gpu_check", "api", "cli", "__main__"),
]
# Released user code depends on these modules, so they belong to the layers that call it.
LOWER_COMPAT = {
    "compat.cells": "user_code",
    "compat.cell_flow": "user_code",
    "compat.cell_booleans": "user_code",
    "compat.cell_uses": "user_code",
    "compat.cell_calls": "reward",
}


def layer_of(parts) -> str:
    name = ".".join(parts[:2])
    return name if name in LAYERS else LOWER_COMPAT.get(name, parts[0])


def imported(path: Path) -> set[str]:
    """Modules of ours, without the package's name; `import x` as well as `from x import y`."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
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
        mine = layer_of(parts)
        below = [] if mine == "__init__" else LAYERS[: LAYERS.index(mine)]
        allowed = {*below, "__version__", mine if mine != "stages" else ""}
        for package, _, name in (name.partition(".") for name in imported(path)):
            is_own_stage = tuple(name.split(".")[:2]) == parts[:2]
            upward = package == "rlhf_cli" and layer_of(name.split(".")) not in allowed and not is_own_stage
            if upward or (package == "deepspeed" and mine != "runtime"):
                wrong.append(f"{path.relative_to(PACKAGE)} imports {package}.{name}")
    assert not wrong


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
    project = (PACKAGE.parent / "pyproject.toml").read_text(encoding="utf-8")
    packages = {".".join(path.parent.relative_to(PACKAGE.parent).parts) for path in PACKAGE.rglob("__init__.py")}
    others = {p.name for p in PACKAGE.rglob("*") if p.is_file() and p.suffix not in (".py", ".pyc")}
    assert packages | others < set(re.findall(r'"([\w.]+)"', project)), "see [tool.setuptools]"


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
