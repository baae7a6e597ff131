"""The project's modules that a file imports, compared with those that Python loads."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from rlhf_cli.common.user_code.imports import Imports

PROJECT = {
    "rewards/beside.py": "import cycle",
    "rewards/cycle.py": "import beside",
    "rewards/math.py": "raise SystemExit('hidden by the standard library')",
    "rewards/yaml.py": "raise SystemExit('hidden by an installed package')",
    "rewards/unrelated.py": "",
    "top.py": "PATTERN = '\\d'",
    "pkg/__init__.py": "from .base import X",
    "pkg/base.py": "X = 1",
    "pkg/unused.py": "",
    "pkg/sub/__init__.py": "",
    "pkg/sub/leaf.py": "from .. import sibling\nfrom . import twig\ndef f(): pass",
    "pkg/sub/twig.py": "",
    "pkg/sibling.py": "",
    "space/part.py": "",
    "listed/__init__.py": "__all__ = ['one']",
    "listed/one.py": "",
    "graders/a.py": "",
    "graders/b.py": "import top",
    "lib/far.py": "",
    "lib/top.py": "",
    "venv/site-packages/library.py": "",
}
LOADED = """
import json, os, sys
from rlhf_cli.common.user_code import import_name
import_name(sys.argv[1] or None, sys.argv[2], "key", "function")()
files = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
print(json.dumps([os.path.relpath(file) for file in files if file]))
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    root = Path(sys.modules["rlhf_cli"].__file__).parents[1]
    monkeypatch.setenv("PYTHONPATH", f"{root}:{tmp_path}/venv/site-packages")


def loaded(file: str, function: str) -> set[str]:
    done = subprocess.run([sys.executable, "-c", LOADED, file, function], check=True, capture_output=True)
    return set(json.loads(done.stdout)) & PROJECT.keys() - {"venv/site-packages/library.py"}


def found(imports: Imports) -> set[str]:
    return {str(file.resolve().relative_to(Path.cwd())) for file in imports.files.values()}


@pytest.mark.parametrize(
    ("body", "count"),
    [
        ("import math, yaml, library, rlhf_cli.errors, beside", 2),
        ("from pkg.sub.leaf import f; import top", 7),
        ("from space import part", 1),
        ("importlib.import_module('.base', package='pkg'); __import__('top')", 3),
        ("[importlib.import_module(f'graders.{name}') for name in 'ab']", 3),
        ("sys.path.insert(0, os.path.join(os.path.dirname(__file__), '..', 'lib')); import far", 1),
    ],
)
def test_the_modules_are_those_that_python_loads(body, count):
    Path("rewards/main.py").write_text(f"import importlib, os, sys\ndef f():\n    {body}")
    imports = Imports(Path("rewards/main.py"))
    assert found(imports) == loaded("rewards/main.py", "f")
    assert (len(imports.files), imports.unresolved) == (count, [])


def test_a_star_imports_submodules_only_through_all():
    Path("main.py").write_text("from pkg import *\nfrom listed import *\ndef f(): pass")
    assert found(Imports(Path("main.py"))) == loaded("main.py", "f")


def test_an_editors_swap_file_is_no_module():
    Path("main.py").write_text("import_module(f'pkg.{name}')")
    before = Imports(Path("main.py")).files
    Path("pkg/.base.py.swp").touch()
    assert Imports(Path("main.py")).files == before


@pytest.mark.parametrize(("folder", "module"), [("lib", "top"), ("rewards", "yaml")])
def test_a_folder_in_front_of_the_path_hides_other_modules(folder, module):
    edit = f"sys.path.insert(0, '{folder}'); sys.modules.pop('{module}', None)"
    Path("rewards/yaml.py").write_text("")
    Path("main.py").write_text(f"import sys\n{edit}\nimport {module}\ndef f(): pass")
    assert loaded("main.py", "f") == {f"{folder}/{module}.py"}
    assert f"{folder}/{module}.py" in found(Imports(Path("main.py")))


def test_editable_installs_below_the_working_directory_are_part_of_the_project(tmp_path_factory, monkeypatch):
    outside = tmp_path_factory.mktemp("outside")
    (outside / "foreign.py").touch()
    library = Path("venv/site-packages").absolute()
    (library / "editable.pth").write_text(f"# a comment\nimport os\n\n../../lib\n{outside}\n")
    (library / "sitecustomize.py").write_text(f"import site; site.addsitedir({str(library)!r})")
    Path("main.py").write_text("import far, foreign\ndef f(): import part")
    monkeypatch.setattr(sys, "path", [*sys.path, str(library), str(Path("space").absolute())])  # only in this process
    assert found(Imports(Path("main.py"))) == {"lib/far.py"}
    Path("main.py").write_text("import far, foreign\ndef f(): pass")
    assert loaded("main.py", "f") == {"lib/far.py"}

    finder = SimpleNamespace(MAPPING={"sub": str(Path("pkg/sub").absolute())})  # setuptools, for a flat layout
    monkeypatch.setitem(sys.modules, "__editable___sub_1_0_finder", finder)
    assert Imports("sub.twig").file == Path("pkg/sub/twig.py").absolute()


def test_a_dotted_name_includes_its_packages():
    imports = Imports("pkg.sub.leaf")
    assert imports.file == Path("pkg/sub/leaf.py")
    assert found(imports) | {"pkg/sub/leaf.py"} == loaded("", "pkg.sub.leaf.f")
    assert Imports("library").file is None


@pytest.mark.parametrize(
    "line",
    ["import_module(name)", "import_module(f'grader_{name}')", "runpy.run_path(x)", "sys.path.append(x); import far"],
)
def test_computed_imports_are_reported_and_nothing_is_run(line):
    Path("main.py").write_text(f"open('ran', 'w')\n{line}")
    assert Imports(Path("main.py")).unresolved == [f"{Path.cwd()}/main.py:2"]
    assert not Path("ran").exists()
