"""The imports with which a rank starts."""

import importlib
import subprocess
import sys

import pytest
from transformers import LlamaConfig, LlamaForCausalLM

from rlhf_cli.launch import worker
from rlhf_cli.models.save import save_model
from tests.support.tiny_models import tiny_tokenizer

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


def test_saving_a_model_does_not_import_deepspeed(tmp_path, monkeypatch):
    tokenizer = tiny_tokenizer()
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes))
    (tmp_path / "deepspeed.py").write_text("class DeepSpeedEngine: ...")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "deepspeed", None)  # so that the previous state is restored
    del sys.modules["deepspeed"]
    save_model(model.config, model.state_dict(), tmp_path / "model", tokenizer)
    assert (tmp_path / "model/model.safetensors").is_file()
    assert "deepspeed" not in sys.modules


@pytest.mark.exhaustive
def test_a_process_that_has_imported_a_stage_reports_no_leaks():
    program = "from rlhf_cli.launch.worker import _imported; _imported('rlhf_cli.stages.sft')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "leaked" not in done.stderr
