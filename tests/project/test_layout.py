"""The top level of a checkout has the files and folders that users are told of."""

import os

from tests.support import ROOT
from tests.support.pipeline_scripts import recorded


def test_the_top_level():
    assert (ROOT / "pyproject.toml").is_file()
    for folder, pattern in {"rlhf_cli": "__init__.py", "conf": "*.yaml", "scripts": "*.sh", "tests": "*.py"}.items():
        assert any((ROOT / folder).glob(pattern)), folder
    assert os.access(ROOT / "data/download.sh", os.X_OK)


def test_the_download_script_runs_the_command_from_any_folder(tmp_path):
    calls, _ = recorded(tmp_path, "../data/download.sh", "shakespeare", "--to", "my data")
    assert calls == [["download", "--to", str(ROOT / "data"), "shakespeare", "--to", "my data"]]
