"""A saved model that fails its check fails its run, keeps its weights, and is accepted only on request."""

import shutil

import pytest
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from rlhf_cli.cli import main
from rlhf_cli.store.manifest import read_manifest
from tests.support.published import write_published, write_tokenizer
from tests.support.tiny_models import noisy


@pytest.mark.slow
@pytest.mark.parametrize("command", ["merge-lora merge.adapter=", "export export.format=hf model.path="])
def test_a_tokenizer_that_loads_as_another_fails_the_run(command, tmp_path, quick_rank, capfd):
    """transformers gives every qwen2 directory Qwen2's own pre-tokenizer."""
    base = AutoModelForCausalLM.from_pretrained(write_published(tmp_path / "base", "qwen2"))
    adapter = noisy(get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"])))
    adapter.save_pretrained(tmp_path / "adapter")
    shutil.copytree(write_tokenizer(tmp_path / "other"), tmp_path / "adapter", dirs_exist_ok=True)
    words = [*f"{command}{tmp_path}/adapter".split(), f"run_dir={tmp_path}/run"]
    assert [main(words), main(words)] == [3, 3]
    assert "resume=keep" in capfd.readouterr().err
    assert (tmp_path / "run/model/model.safetensors").is_file()
    assert [main([*words, "resume=keep"]), main(words)] == [0, 0]
    assert read_manifest(tmp_path / "run")["status"] == "complete"
