"""The imports of released examples and scripts work at their old paths."""

import importlib
import pickle
import re
import shutil
import subprocess
import sys

import pytest

from rlhf_cli.compat.moved import MOVED
from rlhf_cli.options.schema import OptimConfig
from rlhf_cli.reporting.analysis import favored
from rlhf_cli.training.rl import evaluation
from rlhf_cli.training.rl.evaluation import gain_limit
from tests.support import ROOT

# All that the examples, the scripts for users and the manual of releases 0.1.0 to 0.8.0 took from modules that moved.
RELEASED = [
    "from rlhf_cli.analysis.favored import Corpus",
    "from rlhf_cli.analysis.stored import read_responses, rollout_files",
    "from rlhf_cli.download import command",
    "from rlhf_cli.install.system import TORCH_INDEX",
    "from rlhf_cli.ops.defaults import RL_RATE, policy_rate",
    "from rlhf_cli.ops.schedule import rate_for_size",
    "from rlhf_cli.report.gains import mean_and_error",
    "from rlhf_cli.rl.evaluation.gain_limit import find_excess, find_excesses",
    "from rlhf_cli.rl.evaluation.record import Evaluation",
    "from rlhf_cli.rl.evaluation.selection import Evaluation",
    "from rlhf_cli.stats.means import mean_over_seeds",
    "from rlhf_cli.supervised.tax import paired_tax",
    "from rlhf_cli import schema; schema.STAGES",
]
# These also run with the package of an earlier release.
USE_OLD_NAMES = {"tests/releases/interface.py", "tests/releases/settings.py", "scripts/benchmarks/tokenization.py"}


@pytest.mark.parametrize("statement", RELEASED)
def test_a_released_import_works(statement):
    names = {}
    exec(statement, names)
    assert statement.partition(" import ")[2].replace(";", ",").split(",")[0] in names


def test_an_old_name_is_the_same_module():
    assert importlib.import_module("rlhf_cli.analysis.favored") is favored
    assert favored.__spec__.name == "rlhf_cli.reporting.analysis.favored"


def test_a_star_import_of_an_old_package_has_its_names():
    names = {}
    exec("from rlhf_cli.schema import *", names)
    assert names["OptimConfig"] is OptimConfig


def test_an_old_import_leaves_todays_package_unchanged():
    assert importlib.import_module("rlhf_cli.rl.evaluation.gain_limit") is not gain_limit
    assert evaluation.gain_limit is gain_limit


def test_an_old_package_has_the_old_module_where_todays_has_the_same_name():
    old = importlib.import_module("rlhf_cli.rl.evaluation")
    vars(old).pop("gain_limit", None)  # which an earlier import has bound
    assert callable(old.gain_limit.find_excess)


def test_an_unknown_module_is_reported_by_the_name_that_was_asked_for():
    with pytest.raises(ModuleNotFoundError, match=r"rlhf_cli\.rl\.nothing"):
        importlib.import_module("rlhf_cli.rl.nothing")


def test_a_config_that_a_program_has_pickled_loads():
    stored = pickle.dumps(OptimConfig(lr=0.25), protocol=2).replace(b"rlhf_cli.options.schema", b"rlhf_cli.schema")
    assert b"rlhf_cli.schema" in stored
    assert pickle.loads(stored) == OptimConfig(lr=0.25)


def test_a_released_program_runs_in_a_bare_checkout_with_leftover_folders(tmp_path):
    shutil.copytree(ROOT / "rlhf_cli", tmp_path / "rlhf_cli", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "rlhf_cli/install/__pycache__").mkdir(parents=True)
    command = [sys.executable, "-S", "-m", "rlhf_cli.install.vllm", "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "usage" in done.stdout.lower(), done.stderr


def test_the_functions_of_the_earlier_example():
    old = importlib.import_module("rlhf_cli.rl.evaluation.gain_limit")
    # The scores have a standard deviation of 1.03, so the gains are about 0.9, 3 and 5, and the limit is 1 or 2.5.
    evaluations = [
        {"iteration": step, "values": {"reward/proxy": [gain - 1, gain + 1] * 8, "kl": [100.0] * 16}, "crashed": []}
        for step, gain in ((0, 0.0), (10, 0.9), (20, 3.0), (30, 5.0))
    ]
    assert old.find_excess(evaluations, {"proxy": 1.0}, 1.0, 1.0).last_candidate == 10
    assert old.find_excess(evaluations, {"proxy": 1.0}, 2.5, 1.0).last_candidate == 20
    assert old.find_excess(evaluations, {"proxy": 1.0}, 9.0, 1.0) is None
    # The prompts' means are 1 and 3, and the seeds agree.
    assert importlib.import_module("rlhf_cli.report.gains").mean_and_error([[1.0, 3.0], [1.0, 3.0]]) == (2.0, 1.0)


def test_the_project_uses_only_todays_names():
    names = "|".join(re.escape(name.removeprefix("rlhf_cli.")) for name in MOVED)
    old_name = re.compile(rf"rlhf_cli(?:\.| import (?:\w+, )*)(?:{names})\b")
    folders = ("rlhf_cli", "conf", "data", "examples", "scripts", "tests")
    files = [file for folder in folders for suffix in ("py", "sh") for file in (ROOT / folder).rglob(f"*.{suffix}")]
    users = {str(file.relative_to(ROOT)) for file in files if old_name.search(file.read_text(encoding="utf-8"))}
    assert users == USE_OLD_NAMES | {"rlhf_cli/compat/moved.py", "tests/compat/test_moved.py"}
