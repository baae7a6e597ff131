"""An edit during a run reaches neither a lazy import nor a new tool process."""

from __future__ import annotations

import sys
from contextlib import closing

import pytest

from rlhf_cli.common.user_code import import_afresh, import_name
from rlhf_cli.common.user_code.pinned import pin
from rlhf_cli.environment.sessions import Session, ToolServer
from rlhf_cli.options.schema import EnvironmentConfig
from rlhf_cli.options.schema.building import collect

TOOL = "def scaled():\n    from pinned_scale import SCALE\n    return 2 * SCALE\n"


@pytest.fixture
def tool(tmp_path, monkeypatch):
    """A file that gives 2 * 3 as it was pinned, and 5 * 7 as it is now."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.chdir(tmp_path)  # import_afresh unloads the modules of the working directory
    file = tmp_path / "tool.py"
    file.write_text(TOOL.replace("2", "5"))
    (tmp_path / "pinned_scale.py").write_text("SCALE = 7")
    pin({str(file): TOOL.encode(), str(tmp_path / "pinned_scale.py"): b"SCALE = 3"})
    yield file
    pin({})
    sys.modules.pop("pinned_scale", None)


def test_lazy_imports_and_agents(tool):
    assert import_name(str(tool), "scaled", "key", "function")() == 6
    assert import_afresh(tool, "scaled", "key")() == 6
    pin({})
    assert import_afresh(tool, "scaled", "key")() == 35


def test_tool_processes(tool):
    config, *_ = collect(EnvironmentConfig, {"tools": [{"path": str(tool), "function": "scaled"}]})
    with closing(ToolServer(config)) as server, closing(Session(server, seed=0)) as session:
        assert session.request("call", name="scaled", arguments={}) == {"text": "6"}
