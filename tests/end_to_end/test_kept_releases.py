"""A copy of last week's adapter keeps its outputs after its base has been trained again."""

import os
import shutil
from contextlib import nullcontext

import pytest
import torch
from peft import PeftModel
from torch.testing import assert_close

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ModelError
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import MergeConfig, ReadModelConfig
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.store.base_record import BASE_RECORD
from rlhf_cli.store.versions import next_aside_path
from rlhf_cli.training.merge import find_inputs
from tests.support.family_runs import FamilyRuns
from tests.support.rl_cases import rows
from tests.support.stored_runs import accepted_plan

pytestmark = [pytest.mark.distributed, pytest.mark.filterwarnings("ignore::UserWarning")]

IDS = torch.arange(3, 14)[None]


def set_aside(run_dir):
    aside = next_aside_path(run_dir)
    aside.parent.mkdir(exist_ok=True)
    return run_dir.rename(aside)


@pytest.fixture(scope="module")
def runs(tmp_path_factory, run_on_ranks):
    """Two weeks of SFT and PPO with LoRA. v1 and critic_v1 are copies from the first. `expected` is from PEFT."""
    runs = FamilyRuns("llama", tmp_path_factory.mktemp("weeks"), run_on_ranks)
    sft = runs.run("sft", "sft")
    ppo = runs.run("ppo", "ppo", f"model.path={sft}", "lora=r16", "ppo.result=last")
    shutil.copytree(ppo / "model", runs.folder / "v1")
    shutil.copytree(ppo / "critic", runs.folder / "critic_v1")
    runs.expected = PeftModel.from_pretrained(runs.load(sft / "model"), runs.folder / "v1")(input_ids=IDS).logits
    set_aside(sft)
    set_aside(ppo)
    runs.run("sft", "sft", "optim.lr=0.05")
    return runs


def test_a_copy_is_loaded_and_merged_with_its_own_base(runs):
    copy = runs.folder / "v1"
    opened = open_policy(ReadModelConfig(path=str(copy)), "auto", torch.device("cpu")).model
    assert_close(opened(input_ids=IDS).logits, runs.expected, atol=1e-4, rtol=1e-4)
    assert_close(runs.load(runs.merge(copy))(input_ids=IDS).logits, runs.expected, atol=1e-4, rtol=1e-4)
    assert find_readable(str(runs.folder / "critic_v1")).base == str(runs.folder / ".replaced/sft.1/model")
    on_new_base = PeftModel.from_pretrained(runs.load(runs.folder / "sft/model"), copy)
    assert not torch.allclose(on_new_base(input_ids=IDS).logits, runs.expected, atol=1e-2)


def test_a_copy_is_rejected_if_its_base_is_gone(runs):
    weights = runs.folder / ".replaced/sft.1/model/model.safetensors"
    hidden = weights.rename(runs.folder / "hidden")
    try:
        with pytest.raises(ModelError, match=r"sft/model is not the model that the adapter .*v1 was trained on"):
            find_readable(str(runs.folder / "v1"))
    finally:
        hidden.rename(weights)


@pytest.mark.parametrize("content", ["{", '{"version": 2, "files": {}}', '{"version": 1}'])
def test_an_unreadable_record_is_an_error(runs, tmp_path, content):
    copy = shutil.copytree(runs.folder / "v1", tmp_path / "copy")
    (copy / BASE_RECORD).write_text(content)
    with pytest.raises(ModelError, match=BASE_RECORD):
        find_readable(str(copy))


@pytest.mark.parametrize("is_older", [True, False])
def test_a_copy_without_a_record_is_rejected_if_it_is_older_than_its_base(runs, tmp_path, is_older):
    copy = shutil.copytree(runs.folder / "v1", tmp_path / "copy")
    (copy / BASE_RECORD).unlink()
    os.utime(copy / "adapter_model.safetensors", (1e9, 1e9) if is_older else None)
    with pytest.raises(ModelError, match=r"merge\.base") if is_older else nullcontext():
        assert find_readable(str(copy)).base == str(runs.folder / "sft/model")
    inputs = find_inputs(MergeConfig(adapter=str(copy), base=str(runs.folder / "sft")))
    assert inputs.base == str(runs.folder / "sft/model")


@pytest.fixture(scope="module")
def without_record(runs):
    """Last week's run and a copy of its adapter, as release 0.9.0 wrote them. Only the run finds its base."""
    run_dir = shutil.copytree(runs.folder / ".replaced/ppo.1", runs.folder / ".replaced/ppo.2")
    (run_dir / "model" / BASE_RECORD).unlink()
    # The copy gets a new time, since one that is older than its base is rejected.
    return run_dir, shutil.copytree(run_dir / "model", runs.folder / "old_copy", copy_function=shutil.copy)


def evaluation(runs, *policies):
    listed = ",".join(map(str, policies))
    return [f"evaluate.policies=[{listed}]", f"data.path={runs.folder}/prompts.jsonl", "generation.max_new_tokens=8"]


def evaluate(runs, run_dir, *policies):
    """Return how many responses were generated, and those of each policy."""
    words = evaluation(runs, *policies)
    (found,) = runs.run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(run_dir), overrides=words)
    responses = [row["response"] for row in rows(run_dir / "responses.jsonl")]
    return found["written"], [responses[number :: len(policies)] for number in range(len(policies))]


def test_equal_adapters_on_different_bases_do_not_share_responses(runs, without_record, tmp_path):
    old, copy = without_record
    _, (on_new_base, in_run, released) = evaluate(runs, tmp_path / "test", copy, old, runs.folder / "v1")
    assert in_run == released != on_new_base
    assert Outdated().reasons(old), "its parent has changed"
    assert not Outdated().reasons(tmp_path / "test")


def test_an_equal_adapter_on_another_base_is_another_input(runs, without_record, tmp_path):
    old, copy = without_record
    evaluate(runs, tmp_path / "test", copy)
    for policy, state in ((shutil.copytree(copy, tmp_path / "moved"), "finished"), (old, "unfinished")):
        request = compose_stage("evaluate", [*evaluation(runs, policy), f"run_dir={tmp_path / 'test'}"])
        assert accepted_plan(tmp_path / "test", request.values, "redo").state == state
