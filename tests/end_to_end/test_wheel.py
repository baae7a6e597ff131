"""The package as users install it: built into a wheel and run in an empty directory, without the checkout."""

import ast
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from rlhf_cli.errors import EXTRAS, install_hint
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.short_quickstart import RUN_NAMES, SHORTENED

SOURCES = sorted((ROOT / "rlhf_cli").rglob("*.py"))
# `rlhf` with ranks that are forked, so that seven stages import torch once.
FORKING_RLHF = """
import sys
from rlhf_cli import cli
from rlhf_cli.launch import job
from tests.support import ranks
job.run_job = ranks.run_job
sys.exit(cli.main())
"""
# Imported only in vLLM's own environment.
UNDECLARED = {"vllm"}


def run(*command, cwd, **variables):
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """The bin/ of an environment with the wheel in it. It borrows the dependencies of this one."""
    folder = tmp_path_factory.mktemp("wheel")
    source = folder / "source"  # a copy, because a build writes into the source tree
    for name in ("rlhf_cli", "conf", "data/quickstart", "examples/chain"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    venv.create(folder / "env", symlinks=True)
    python = folder / "env" / "bin" / "python"
    site_packages = Path(sysconfig.get_path("purelib", vars={"base": folder / "env"}))
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    run(*pip, "wheel", "--no-build-isolation", "--no-index", "--no-deps", source, cwd=folder)
    shutil.rmtree(source)
    run(*pip, "--python", python, "install", "--no-index", "--no-deps", *folder.glob("*.whl"), cwd=folder)
    # Directories in a .pth file are plain path entries: the .pth of an editable install inside them is not run.
    borrowed = [entry for entry in sys.path if Path(entry).name in ("site-packages", "dist-packages")]
    (site_packages / "borrowed.pth").write_text("\n".join(borrowed))
    code = "import rlhf_cli, importlib.util as u; print(rlhf_cli.__file__, u.find_spec('conf'))"
    assert run(python, "-c", code, cwd=folder).split() == [str(site_packages / "rlhf_cli" / "__init__.py"), "None"]
    return python.parent


def test_the_wheel_has_every_file_of_the_package(installed):
    (package,) = installed.parent.glob("lib/*/site-packages/rlhf_cli")
    for source, target in (("rlhf_cli", ""), ("conf", "conf"), ("data/quickstart", "quickstart_data")):
        files = [path for path in (ROOT / source).rglob("*") if path.is_file() and path.suffix != ".pyc"]
        assert [path for path in files if not (package / target / path.relative_to(ROOT / source)).is_file()] == []


def test_tools_and_recipes_work_in_an_empty_directory(installed, tmp_path):
    assert "hh_rlhf" in run(installed / "rlhf", "download", "--list", cwd=tmp_path)
    assert "--build" in run(installed / "rlhf", "install-vllm", "--help", cwd=tmp_path)
    code = "from rlhf_cli import api; print(api.job.request_problems(api.compose('sft', ['conf=quickstart'])))"
    assert run(installed / "python", "-c", code, cwd=tmp_path) == "[]\n"
    assert not any(tmp_path.iterdir())


def test_init_writes_the_example_project_from_the_wheel(installed, tmp_path):
    def contents(folder):
        files = [path for path in folder.rglob("*") if path.is_file()]
        return {path.relative_to(folder): path.read_bytes() for path in files}

    run(installed / "rlhf", "init", "project", cwd=tmp_path)
    data = {"data/quickstart" / name: content for name, content in contents(ROOT / "data/quickstart").items()}
    sources = contents(ROOT / "examples/chain") | data
    assert contents(tmp_path / "project") == {name: sources[name] for name in sources if name.suffix != ".pyc"}
    for options in (["+experiment=brief"], ["size=gpus8"]):
        shown = run("./run.sh", *options, "--cfg=job", cwd=tmp_path / "project", PATH=f"{installed}:/usr/bin:/bin")
        assert "data/quickstart/prompts.jsonl" in shown


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_shortened_quickstart_runs_from_the_wheel(installed, tmp_path):
    variables = SHORTENED | {"RLHF_CACHE": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": ""}
    shutil.copytree(ROOT / "tests/support", tmp_path / "tests/support")  # a copy, which has no rlhf_cli beside it
    (tmp_path / "tests/__init__.py").touch()
    forking = [installed / "python", "-c", FORKING_RLHF]
    run(*forking, "quickstart", "logging.tensorboard=false", cwd=tmp_path, **variables)
    runs = tmp_path / "runs" / "quickstart"
    assert [read_manifest(runs / name)["status"] for name in RUN_NAMES] == ["complete"] * len(RUN_NAMES)
    assert (runs / "report.html").is_file()

    again = run(installed / "rlhf", "quickstart", "logging.tensorboard=false", cwd=tmp_path, **variables)
    assert again.count("nothing to do") == len(RUN_NAMES)

    script = [installed / "python", ROOT / "scripts" / "quickstart_table.py", runs]
    number = r"-?\d+\.\d+"
    table = run(*script, "--policies", "ppo", cwd=tmp_path, **variables)  # through the real launcher
    assert re.search(rf"^\| ppo \| {number} ± {number} \| {number} ± {number} \|", table, re.MULTILINE)
    assert re.search(rf"^\| raft \| 1 \| {number} \|", run(*script, "--iterations", cwd=tmp_path), re.MULTILINE)


def requirements():
    """The requirements of pyproject.toml, by the name of their list."""
    lists = re.findall(r"^(\w+) = (\[[^\]]*\])", (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    return {name: ast.literal_eval(text) for name, text in lists if name in ("dependencies", *EXTRAS)}


def test_install_hints_name_the_packages_of_each_extra():
    declared = requirements()
    assert {extra: tuple(declared[extra]) for extra in EXTRAS} == EXTRAS
    assert install_hint("wandb") == "pip install 'wandb>=0.20'"


@pytest.fixture(scope="module")
def nodes_by_file():
    return {path: list(ast.walk(ast.parse(path.read_text()))) for path in SOURCES}


def test_every_imported_package_is_declared(nodes_by_file):
    def normalized(requirement):
        return re.match(r"[\w-]+", requirement)[0].lower().replace("-", "_")

    declared = {normalized(entry) for entries in requirements().values() for entry in entries}
    imported = set()
    for nodes in nodes_by_file.values():
        for node in nodes:
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = [node.module] if isinstance(node, ast.ImportFrom) else [alias.name for alias in node.names]
                imported |= {name.partition(".")[0] for name in names}
    providers = packages_distributions()
    foreign = imported - sys.stdlib_module_names - UNDECLARED - {"rlhf_cli"}
    assert {name for name in foreign if not declared & set(map(normalized, providers.get(name, [name])))} == set()


def test_no_message_points_outside_the_wheel(nodes_by_file):
    texts = []
    for path, nodes in nodes_by_file.items():
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings = [node for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]
        texts += [(path.name, node.value) for node in strings if node not in docstrings]
    for path in (ROOT / "conf").rglob("*.yaml"):  # --help shows the first line, and examples
        first, *rest = path.read_text().splitlines()
        texts += [(path.name, line) for line in [first, *(line for line in rest if line.startswith("#   rlhf"))]]
    texts += [(path.name, path.read_text()) for path in (ROOT / "rlhf_cli").rglob("*.html")]
    outside = re.compile(r"(?<![\w/])(?:docs/[\w/-]+\.md|scripts/\w+\.\w+|data/download\.|rlhf.cli\[)|pip install -e")
    assert [(name, found) for name, text in texts for found in outside.findall(text)] == []
