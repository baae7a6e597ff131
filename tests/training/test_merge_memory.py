"""`rlhf merge-lora` holds far less than the model, from loading to the verification."""

import io

import pytest
import torch
from peft import LoraConfig, get_peft_model
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from rlhf_cli.options.schema import MergeConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.training.merge import find_inputs, write_merged_model
from tests.support.tiny_models import small_config, tiny_tokenizer

LARGE_BYTES = 2**15


def is_mapped_from_a_file(address):
    with open("/proc/self/maps") as regions:
        for region in regions:
            start, _, rest = region.partition("-")
            if int(start, 16) <= address < int(rest.partition(" ")[0], 16):
                return region.split()[4] != "0"  # the inode
    raise AssertionError(address)


class PrivateTensors(TorchDispatchMode):
    """Track the peak size of the live tensors that no file backs, among those that any operator has used."""

    def __init__(self):
        super().__init__()
        self.sizes = {}
        self.peak_bytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        for tensor in (result, *args):
            if isinstance(tensor, torch.Tensor) and tensor.is_cpu and tensor.nbytes >= LARGE_BYTES:
                self.add(tensor.untyped_storage())
        return result

    def add(self, storage):
        reference = StorageWeakRef(storage)
        if reference not in self.sizes:
            self.sizes = {known: size for known, size in self.sizes.items() if not known.expired()}
            self.sizes[reference] = 0 if is_mapped_from_a_file(storage.data_ptr()) else storage.nbytes()
            self.peak_bytes = max(self.peak_bytes, sum(self.sizes.values()))


@pytest.mark.parametrize(
    ("family", "task", "stored_dtype"),
    [
        ("llama", "CAUSAL_LM", torch.float32),
        ("llama", "SEQ_CLS", torch.bfloat16),  # converted while loading, since its config says fp32
        ("mixtral", "CAUSAL_LM", torch.float32),  # its experts are fused while loading, and split while saving
    ],
)
def test_a_base_in_one_file_is_merged_within_the_memory_of_one_shard(family, task, stored_dtype, tmp_path, monkeypatch):
    monkeypatch.setattr("rlhf_cli.models.save.mapped.LARGE_BYTES", LARGE_BYTES)
    monkeypatch.setattr("rlhf_cli.models.save.mapped.M_MMAP_THRESHOLD", 0)  # leave this process's allocator alone
    shape = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 8, "num_labels": 1}
    base = AutoModelForCausalLM.from_config(small_config(family, vocab_size=len(tiny_tokenizer()), **shape))
    shard_bytes = base.get_memory_footprint() // 4
    base.to(stored_dtype).save_pretrained(tmp_path / "base")
    base.config.dtype = torch.float32
    base.config.save_pretrained(tmp_path / "base")
    tiny_tokenizer().save_pretrained(tmp_path / "base")
    loader = AutoModelForCausalLM if task == "CAUSAL_LM" else AutoModelForSequenceClassification
    targets = ["up_proj", "down_proj"] if family == "llama" else ["q_proj"]
    lora = LoraConfig(r=2, task_type=task, target_modules=targets, init_lora_weights=False)
    get_peft_model(loader.from_pretrained(tmp_path / "base"), lora).save_pretrained(tmp_path / "adapter")
    settings = MergeConfig(adapter=str(tmp_path / "adapter"), max_shard_size=f"{shard_bytes // 1000}KB")

    with PrivateTensors() as tensors:
        result = write_merged_model(find_inputs(settings), settings, tmp_path, Display(io.StringIO(), "none", "merge"))

    assert result.verification["max_abs_difference"] < 1e-4
    assert result.metrics["shards"] >= 4
    assert 0 < tensors.peak_bytes < shard_bytes
