"""The masks for extreme ratios between the trainer and the engine. test_ppo_savings.py checks whole updates."""

import pytest
import torch
from transformers import AutoModelForCausalLM

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.objectives import PolicyLossInputs
from rlhf_cli.options.schema import PpoMethodConfig
from rlhf_cli.stages.ppo.mismatch import ratio_mask
from rlhf_cli.stages.ppo.plan import describe
from tests.support.installed_vllm import REAL_VLLM
from tests.support.ppo_models import write_policy_run
from tests.support.rl_cases import Runs, lines
from tests.support.tiny_models import noisy, small_config, tiny_tokenizer
from tests.support.vllm_cases import python as python

BRIEF = ["method=grpo", "ppo.num_iterations=2", "ppo.num_mini_batches=2", "data.validation_split_percentage=0"]


@pytest.mark.parametrize(
    ("tokens", "responses", "expected"),
    [
        ([0.5, 5], None, "10 111 01"),
        ([0, 3], None, "01 111 01"),
        (None, [0.9, 1.2], "11 111 00"),
        (None, [0.9, 1.05], "11 000 00"),
        ([0.5, 5], [0.9, 1.2], "10 111 00"),
    ],
)
def test_tokens_are_masked_by_their_ratio_and_responses_by_the_geometric_mean(tokens, responses, expected):
    ratios = torch.tensor([4, 0.25, 1.1, 1.1, 1.1, 9, 1])  # the geometric means are 1, 1.1 and 3
    engine = torch.linspace(-6, -3, 7)
    unused = torch.zeros(7)
    inputs = PolicyLossInputs(unused, engine + ratios.log(), None, unused, unused, [2, 3, 2])
    ppo = PpoMethodConfig(mask_tokens_outside=tokens, mask_responses_outside=responses)
    assert ratio_mask(inputs, engine, ppo).tolist() == [digit == "1" for digit in expected.replace(" ", "")]


@pytest.mark.parametrize(
    ("options", "is_rejected"),
    [
        ("ppo.mask_tokens_outside=[]", True),
        ("ppo.mask_tokens_outside=[5,0.5]", True),
        ("ppo.mask_responses_outside=[0.2,0.28]", True),
        ("ppo.mask_tokens_outside=[0.5,5] generation.top_k=20", False),
        ("ppo.mask_tokens_outside=[0.5,5] generation.top_k=20 generation.engine=vllm", True),
        ("ppo.mask_tokens_outside=[0,5] generation.top_k=20 generation.engine=vllm", False),
        ("ppo.mask_tokens_outside=[0.5,5] generation.top_p=0.95 generation.engine=vllm", False),
        ("ppo.mask_responses_outside=[0.99,1.01] generation.top_p=0.95 generation.engine=auto", True),
    ],
)
def test_bounds_that_would_mask_an_exact_engine_are_rejected(options, is_rejected):
    composed = compose_stage("grpo", options.split())
    keys = [problem.key for problem in composed.problems + composed.unmet]
    assert (options.partition("=")[0] in keys) == is_rejected


def test_the_dry_run_shows_the_bounds():
    assert "masked" not in dict(describe(compose_stage("grpo", []).config))
    assert "[0.5, 5.0]" in dict(describe(compose_stage("grpo", ["conf=qwen3_30b_a3b_lora"]).config))["masked"]


@pytest.fixture(scope="module")
def experts(tmp_path_factory, run_on_ranks):
    """Runs of a mixture of experts, with the narrowest layers that vLLM runs."""
    runs = Runs("ppo", tmp_path_factory.mktemp("mismatch"), run_on_ranks)
    config = small_config("qwen3_moe")
    config.update({"vocab_size": len(tiny_tokenizer()), "hidden_size": 64, "head_dim": 32, "moe_intermediate_size": 32})
    torch.manual_seed(0)
    model = noisy(AutoModelForCausalLM.from_config(config))
    runs.policy = write_policy_run(tmp_path_factory.mktemp("experts"), model=model)
    return runs


@pytest.mark.exhaustive
def test_a_mask_that_drops_every_stale_response_is_reported(experts, tmp_path):
    run_dir = tmp_path / "run"
    lag = ["ppo.lag=1", "generation.batch_size=64", "generation.max_new_tokens=4"]
    experts.run(run_dir, *BRIEF, *lag, "optim.lr=0.01", "ppo.mask_responses_outside=[0.999,1.001]")
    first, last = lines(run_dir)
    assert first["rollout/masked_tokens"] == 0
    assert "alarm/masked_tokens" not in first
    assert last["rollout/masked_tokens"] > 0.5
    assert last["alarm/masked_tokens"]
    assert "`ppo.mask_responses_outside=[0.999, 1.001]`" in (run_dir / "model" / "README.md").read_text()
    write_report([run_dir], tmp_path / "report.html")
    assert "Masked for extreme ratios" in (tmp_path / "report.html").read_text()


def test_the_sampling_options_of_the_builtin_engine_mask_nothing(experts, tmp_path):
    sampling = ["generation.temperature=0.7", "generation.top_p=0.6", "generation.top_k=5"]
    experts.run(tmp_path / "run", *BRIEF, *sampling, "ppo.mask_tokens_outside=[0.999,1.001]")
    assert [line["rollout/masked_tokens"] for line in lines(tmp_path / "run")] == [0, 0]


@pytest.mark.slow
@pytest.mark.skipif(not REAL_VLLM, reason="the stand-in does not load experts")
def test_vllm_with_adapted_experts_lowers_a_ratio_by_at_most_top_p(experts, python, tmp_path):
    options = ["generation.engine=vllm", f"generation.vllm.python={python}", "lora=r16", "optim.lr=0.01"]
    options += ["generation.temperature=0.7", "generation.top_p=0.9", "ppo.mask_tokens_outside=[0.899,1.001]"]
    experts.run(tmp_path / "run", *BRIEF, *options)
    assert [line["rollout/masked_tokens"] for line in lines(tmp_path / "run")] == [0, 0]
