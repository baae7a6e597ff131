"""An error is never an absent file: the package asks common/presence.py, not pathlib, os.path or glob."""

import ast
import errno
import os

import pytest

from rlhf_cli.common.presence import entries, exists
from tests.support import ROOT

PACKAGE = ROOT / "rlhf_cli"
LENIENT = {"exists", "is_file", "is_dir", "isfile", "isdir", "glob", "iglob", "rglob"}
# Folders, files and FILE:FUNCTION that may take an error for absence, by reason.
EXEMPT = {
    "looks at programs, configs or typed words": """
        cli.py node/ common/bundled.py common/user_code/ config/deepspeed_file.py config/recipes.py config/request.py
        config/search_path.py commands/gpu_check/ commands/init.py commands/install_vllm.py commands/quickstart.py
        commands/sweep/words.py rollout/engine.py rollout/vllm/ training/plan/overrides.py data/read/attachments.py
    """,
    "searches places that may be somebody else's": """
        store/locate.py:find_input store/versions.py:in_renamed_runs store/versions.py:in_other_versions
        store/versions.py:_runs_in store/artifacts.py:_as_adapter store/artifacts.py:_search_base
        store/artifacts.py:_find_base store/bases.py:unmark_base runs/inputs.py runs/upgrade.py
        training/run/data/leakage.py
        commands/report/runs.py:_runs_below commands/report/chain.py commands/report/images.py commands/browse/page.py
        data/read/image_files.py reward/columns.py
    """,
    "polls, estimates or saves a model, which an error must not stop": """
        distributed/process.py launch/ models/save/ training/run/model/writer.py training/plan/disk.py
        training/run/saving/space.py
    """,
    "examines each folder first": "data/read/folders.py:matching_files",
    "asks the members of an archive": "commands/download/convert.py",
}


def lenient_checks(path):
    """Yield the place and the syntax node of each use of a lenient check in a file."""
    for top in ast.parse(path.read_bytes()).body:
        place = f"{path.relative_to(PACKAGE)}:{getattr(top, 'name', '')}"
        for node in ast.walk(top):
            if isinstance(node, ast.Attribute) and node.attr in LENIENT and ast.unparse(node.value) != "presence":
                yield place, node
            elif isinstance(node, ast.ImportFrom) and node.module in ("glob", "os.path"):
                yield from ((place, node) for alias in node.names if alias.name in LENIENT)


def test_no_error_is_taken_for_an_absent_file():
    exempt = tuple(" ".join(EXEMPT.values()).split())
    checks = (check for path in PACKAGE.rglob("*.py") for check in lenient_checks(path))
    assert not [f"{place}:{node.lineno}" for place, node in checks if not place.startswith(exempt)]


@pytest.mark.parametrize("pattern", ["*", "[!.]*", "*/*.json", "a/*", "a/b", "**/*", "**/x.json", "*/**/*", "none/*"])
def test_entries_are_those_of_pathlib(tmp_path, pattern):
    for name in ("x.json", ".hidden/x.json", "a/y.json", "a/b/x.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to("a")
    (tmp_path / "dangling").symlink_to("gone")
    assert entries(tmp_path, pattern) == sorted(tmp_path.glob(pattern))


def test_a_folder_that_cannot_be_listed_is_an_error(tmp_path, monkeypatch):
    scandir = os.scandir

    def denying(path):
        if str(path).endswith(("locked", "lost+found")):
            raise OSError(errno.EACCES, "Permission denied")
        return scandir(path)

    monkeypatch.setattr(os, "scandir", denying)
    (tmp_path / "lost+found").mkdir()
    assert entries(tmp_path, "*/*") == []
    (tmp_path / "locked").mkdir()
    for pattern in ("*/*", "**/*"):
        with pytest.raises(PermissionError):
            entries(tmp_path, pattern)


def test_an_impossible_name_is_absent():
    assert not any(map(exists, ("x" * 5000, "a\0b")))
