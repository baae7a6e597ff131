"""Under ZeRO-3 on two ranks, each stage gives the same results on a quantized base as on its dequantized copy."""

import io

import pytest
import torch

from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.options.schema import MergeConfig, MergeLoraConfig
from rlhf_cli.stages import merge_lora
from tests.support.family_runs import ZERO3, FamilyRuns, logged, saved_config, tensors
from tests.support.quantized import quantize

pytestmark = [
    pytest.mark.distributed,
    pytest.mark.slow,
    pytest.mark.exhaustive_cases("mxfp4-full", "fp8-lora"),
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

FAMILY = {"mxfp4": "gpt_oss", "fp8": "qwen3_moe"}
RAFT = ("raft.num_iterations=1", "raft.batch_size=8", "raft.top_fraction=0.5", "train.global_batch_size=4")


class Pair:
    """Runs on both bases, with LoRA or without."""

    def __init__(self, method, uses_lora, folder, run_on_ranks):
        self.runs = FamilyRuns(FAMILY[method], folder, run_on_ranks)
        self.bases = {"plain": self.runs.source, "quantized": quantize(self.runs.source, folder / "quantized", method)}
        self.words = [*ZERO3, "lora=r16"] if uses_lora else [*ZERO3]

    def run(self, stage, *words, name=None):
        """`{kind}` in a word stands for the kind of base."""
        run_dirs = []
        for kind, base in self.bases.items():
            own = [word.replace("{kind}", str(self.runs.folder / kind)) for word in words]
            run_dirs.append(
                self.runs.run(f"{kind}_{name or stage}", stage, f"model.path={base}", *self.words, *own, ranks=2)
            )
        return run_dirs

    def rewards(self):
        self.run("rm")
        return "reward.sources=[{type: model, path: {kind}_rm}]"


@pytest.fixture(scope="module", params=["mxfp4-lora", "fp8-full", "mxfp4-full", "fp8-lora"])
def pair(request, tmp_path_factory, run_on_ranks):
    method, _, weights = request.param.partition("-")
    return Pair(method, weights == "lora", tmp_path_factory.mktemp(request.param), run_on_ranks)


def assert_same_weights(expected, found):
    assert tensors(expected)
    torch.testing.assert_close(tensors(found), tensors(expected), rtol=0, atol=0)
    if (expected / "config.json").exists():
        assert saved_config(found) == saved_config(expected)


def assert_same_runs(expected, found, *metrics):
    assert min(logged(expected, "grad_norm")) > 0
    for name in ("grad_norm", *metrics):
        assert logged(found, name) == logged(expected, name) != []
    assert_same_weights(expected / "model", found / "model")


def test_sft(pair):
    expected, found = pair.run("sft")
    assert_same_runs(expected, found, "loss", "eval_loss")
    assert logged(found, "loss")[0] == pytest.approx(pair.runs.first_step["loss"], rel=2e-4)


@pytest.mark.exhaustive_cases("mxfp4-lora")
def test_rm(pair):
    assert_same_runs(*pair.run("rm"), "loss", "eval_loss")


@pytest.mark.exhaustive_cases("fp8-full")
def test_merge_lora(pair):
    merged = []
    for run_dir in pair.run("sft") if "lora=r16" in pair.words else pair.run("sft", "lora=r16", name="adapter"):
        target = run_dir.with_name(f"{run_dir.name}_merged")
        target.mkdir()
        config = MergeLoraConfig(merge=MergeConfig(adapter=str(run_dir), output_dtype="fp32"))
        merge_lora.run(config, target, RankProcess(0, 1, io.StringIO(), StopListener(target, 0)))
        merged.append(target / "model")
    assert_same_weights(*merged)


@pytest.mark.exhaustive
def test_ppo(pair):
    """The critic starts from the base too."""
    expected, found = pair.run("ppo", pair.rewards(), "ppo.critic=policy")
    assert_same_runs(expected, found, "objective/kl")
    assert_same_weights(expected / "critic", found / "critic")


@pytest.mark.exhaustive
def test_raft(pair):
    assert_same_runs(*pair.run("raft", pair.rewards(), *RAFT))
