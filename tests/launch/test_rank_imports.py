"""The imports with which a rank starts."""

import importlib
import sys

from rlhf_cli.launch import worker

STAGE = """
try:
    import mlflow
except ImportError:
    mlflow = None
"""


def test_a_stage_is_imported_without_mlflow_and_a_tracker_still_finds_it(tmp_path, monkeypatch):
    (tmp_path / "optional_importer.py").write_text(STAGE)
    (tmp_path / "mlflow.py").write_text("is_stand_in = True")
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("mlflow", "optional_importer"):
        monkeypatch.setitem(sys.modules, name, None)  # so that the previous state is restored
        del sys.modules[name]
    assert worker._imported("optional_importer").mlflow is None
    mlflow = importlib.import_module("mlflow")
    assert mlflow.is_stand_in
    del sys.modules["optional_importer"]
    assert worker._imported("optional_importer").mlflow is mlflow
    assert sys.modules["mlflow"] is mlflow
