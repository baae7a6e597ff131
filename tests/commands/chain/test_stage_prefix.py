"""In a config of several stages, messages name the stage of each option, and leave all other text alone."""

import io
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.stage_prefix import naming_stages, with_stage
from rlhf_cli.config.owners import option_owners
from rlhf_cli.options.schema import STAGES
from rlhf_cli.reporting.closing import show_closing
from rlhf_cli.reporting.display import Display

OWNERS = option_owners(STAGES["ppo"], [STAGES["sft"], STAGES["rm"]])


@pytest.mark.parametrize(
    "marked",  # @ is where the prefix belongs
    [
        "set @ppo.kl_coef=0.1 @optim.lr=1e-5 (or @lora=r16).",
        "the policy's KL is high: lower @optim.lr. The sources' weights are in @reward.sources.0.weight",
        "to resume, set @resume=edited, or use a new @run_dir",
        "@reward.sources[0].path: no such file: reward.py",
        "set '@data.columns={prompt: q}' or @data.columns.prompt=q, and '@reward.rules=[]'",
        "it differs:\n  - @optim.lr: was 1",
        "it failed with ValueError: optim.lr=3 is mine; set @generation.engine=own",
        "merge it (rlhf merge-lora merge.adapter=a run_dir=b), or set @lora.enabled=false",
        "it said 'optim.lr=1', 'don't set optim.lr=2', \"a \\\" optim.lr=3\" and “set optim.lr=4”; lower @optim.lr",
        "  after: set optim.lr=1",
        "runs/lr/optim.lr=0.1_train.seed=0, ${optim.lr}, stages.sft.optim.lr=1, optim.rate=1, the reward of lora",
    ],
)
def test_only_options_get_the_prefix_and_only_once(marked):
    plain = marked.replace("@", "")
    with naming_stages(OWNERS):
        assert with_stage(plain) == with_stage(with_stage(plain)) == marked.replace("@", "stages.ppo.")
    assert with_stage(plain) == plain


def test_advice_from_the_reward_models_verdict_names_that_stage():
    assert with_stage("try rm.pooled_head=true", OWNERS) == "try stages.rm.rm.pooled_head=true"


def test_closing_lines_name_the_stage_except_in_responses_and_commands():
    terminal = io.StringIO()
    kept = ["  after: try optim.lr=1", "rlhf evaluate 'evaluate.policies=[a,b]' data.path=P"]
    with naming_stages(OWNERS):
        show_closing(Display(terminal, "none", "ppo"), ["Set ppo.kl_coef=0.1."], kept[:1], kept[1:], Path("log"))
    expected = ["", "Set stages.ppo.ppo.kl_coef=0.1.", kept[0], "details: log", f"next: {kept[1]}"]
    assert terminal.getvalue().splitlines() == expected


@pytest.mark.parametrize(
    "key", ["ppo.num_iterations", "ppo.num_iteratoins", "ppo.ppo.num_iterations", "stages.ppo.num_iterations"]
)
def test_a_script_that_calls_each_stage_itself_gets_the_working_spelling(key, new_project, capsys):
    assert main(["sft", "conf=conf/chain.yaml", f"{key}=10"]) == 2
    error = capsys.readouterr().err
    assert "stages.ppo.ppo.num_iterations" in error
    assert "max_steps" not in error


def test_an_error_names_the_stage_only_in_a_project(new_project, capsys):
    assert main(["sft", "conf=conf/chain.yaml", "logging.wandb_project=a"]) == 2
    assert " stages.sft.logging.wandb=true" in capsys.readouterr().err
    assert main(["sft", "conf=qwen3_8b", "logging.wandb_project=a"]) == 2
    assert " logging.wandb=true" in capsys.readouterr().err
