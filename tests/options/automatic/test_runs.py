"""For every rule, on real runs: typing its shown values changes nothing, and the dry run shows what the run does."""

import io
import math
import re
from importlib import import_module
from pathlib import Path
from statistics import pstdev
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file

from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.commands.report.settings import automatic_values
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.choices import record_choices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.automatic.block import as_arguments, from_json, shown_values, visible
from rlhf_cli.options.automatic.composed import planning
from rlhf_cli.options.automatic.table import RULES
from rlhf_cli.options.schema import STAGES, flatten
from rlhf_cli.reporting import metrics
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.runs.plan import plan_start
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.support.automatic import command_for, rule_id
from tests.support.ppo_models import write_policy_run, write_reward_run
from tests.support.rl_cases import function, rows
from tests.support.stage_cases import run_stage, write_pairs, write_prompts
from tests.support.tiny_models import tiny_model, tiny_tokenizer

pytestmark = pytest.mark.distributed
# A CPU has no memory plan. tests/training/plan/test_advice.py types the plans of GPUs.
TRAINING_RULES = [rule for rule in RULES if STAGES[command_for(rule)[0]].trains]
SHOWN_RULES = [rule for rule in TRAINING_RULES if rule.options]
TYPED_IN_CI = {"sft-batch_size", "ppo-rate", "raft-kl_coef"}
COMMANDS = sorted({command_for(rule) for rule in TRAINING_RULES})
# Adam's usual epsilon would turn the rounding of a gradient near 0 into a whole step.
COMMON = ["logging.tensorboard=false", "logging.progress=none", "optim.eps=1e-5"]
PPO = ["ppo.num_iterations=2", "ppo.rollout_batch_size=16", "ppo.result=last", "eval.num_prompts=4"]
PRINTED = r"automatic values \(the log has all\)"
RAFT = [
    "raft.num_iterations=1",
    "raft.batch_size=4",
    "raft.top_fraction=0.25",
    "raft.result=last",
    "eval.num_prompts=4",
]


def train_on_rank(ranks, stage, run_dir, words):
    """Returns what the user reads, and the config that trackers get."""
    terminal = io.StringIO()
    with mock.patch.object(metrics, "open_trackers", wraps=metrics.open_trackers) as opened:
        run_stage(stage, ranks, run_dir, words, terminal=terminal)
    return terminal.getvalue(), dict(flatten(opened.call_args.args[3])) if ranks.is_main else {}


def ending_policy(run_dir):
    """A random policy that ends after about eight tokens: one hidden unit is nearly constant, and raises EOS."""
    model = tiny_model(layers=1)
    model.config.max_position_embeddings = 2048
    vocab_size, width = model.lm_head.weight.shape
    with torch.no_grad():
        model.model.embed_tokens.weight[:, 0] = 5.0
        model.lm_head.weight[:, 0] = 0.0
        model.lm_head.weight[tiny_tokenizer().eos_token_id, 0] = math.log(vocab_size / 7) / width**0.5
    return write_policy_run(run_dir, model)


def reward_model(run_dir, scale):
    write_reward_run(run_dir)
    weights = {name: tensor.clone() for name, tensor in load_file(run_dir / "model/model.safetensors").items()}
    weights["score.weight"] *= scale
    save_file(weights, run_dir / "model/model.safetensors", {"format": "pt"})
    update_manifest(run_dir, reward={"type": "pairs", "mean": 1.0, "std": 5.0})
    return run_dir


class Trainer:
    def __init__(self, root, run_on_ranks):
        self.root = root
        self.run_on_ranks = run_on_ranks
        self.runs = {}
        self.outputs = {}
        self.policy = ending_policy(root / "policy")
        letters = function(root / "letters.py", "response.count('e')")
        prompts = f"data.path={write_prompts(root / 'prompts.jsonl', rows=60)}"
        rewarded = [prompts, f"reward.sources=[{{path: {reward_model(root / 'rm', 40)}}}, {letters}]"]
        pairs = f"data.path={write_pairs(root / 'pairs.jsonl', rows=4)}"
        self.own = {stage: [pairs, "generation.num_prompts=0"] for stage in ("sft", "dpo", "kto")}
        self.own["sft"].append("data.packing=true")
        self.own |= {"rm": [pairs], "ppo": rewarded + PPO, "grpo": rewarded + PPO, "raft": rewarded + RAFT}
        teacher = f"distill.teacher={write_policy_run(root / 'teacher')}"
        self.own["distill"] = [prompts, teacher, "distill.num_iterations=1", "distill.batch_size=4"]
        self.own["distill"].append("generation.max_new_tokens=8")

    def words(self, stage, *more):
        return [f"model.path={self.policy}", *COMMON, *self.own[stage], *more]

    def __call__(self, stage, *more, ranks=1) -> Path:
        if (stage, more, ranks) not in self.runs:
            run_dir = self.root / f"run{len(list(self.root.glob('run*')))}"
            run_dir.mkdir()
            words = self.words(stage, *more)
            record_choices(run_dir, compose_stage(stage, words).origin, is_new=True)
            case = {"stage": stage, "run_dir": str(run_dir), "words": words}
            self.outputs[run_dir] = self.run_on_ranks(ranks, f"{__name__}:train_on_rank", **case)[0]
            self.runs[stage, more, ranks] = run_dir
        return self.runs[stage, more, ranks]


@pytest.fixture(scope="module")
def trained(tmp_path_factory, run_on_ranks):
    return Trainer(tmp_path_factory.mktemp("automatic"), run_on_ranks)


def lines_of(run_dir):
    return visible(from_json(read_manifest(run_dir)["automatic"]))


def typed_line(run_dir, name):
    return as_arguments(lines_of(run_dir)[name].values).split()


def distance(first, second):
    ours, theirs = (load_file(run_dir / "model/model.safetensors") for run_dir in (first, second))
    return (
        float(sum((ours[name] - theirs[name]).double().square().sum() for name in ours.keys() & theirs.keys())) ** 0.5
    )


def assert_same_training(first, second, start):
    assert distance(first, second) < 1e-3 * distance(first, start)


@pytest.mark.parametrize("rule", SHOWN_RULES, ids=rule_id)
@pytest.mark.exhaustive_cases(*({rule_id(rule) for rule in SHOWN_RULES} - TYPED_IN_CI))
def test_typing_a_shown_line_gives_the_same_training(trained, rule):
    command = command_for(rule)
    automatic = trained(*command)
    assert_same_training(automatic, trained(*command, *typed_line(automatic, rule.name)), trained.policy)


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.exhaustive_cases("* *", "rm", "dpo", "kto", "distill", "grpo")
def test_typing_a_shown_line_leaves_a_finished_run_as_it_is(trained, command):
    run_dir = trained(*command)
    everything = as_arguments(shown_values(lines_of(run_dir))).split()
    cases = [("auto", everything), ("redo", everything)]
    cases += [("redo", typed_line(run_dir, name)) for name in lines_of(run_dir) if "kl" in name or "penalty" in name]
    for resume, typed in cases:
        composed = compose_stage(command[0], trained.words(*command, *typed, f"run_dir={run_dir}", f"resume={resume}"))
        plan = plan_start(composed, run_dir)
        assert (plan.state, plan.reasons, plan.error) == ("finished", [], None), typed


def test_the_shown_critic_is_accepted_with_running_normalization(trained):
    words = trained.words("ppo", "reward.normalize=true", "reward.moments=running", "ppo.critic=reward")
    assert not check_request(compose_stage("ppo", words).config, 1, False, True)


def entries_in(text, title):
    """Return each line of options under this title, with its reason."""
    blocks = re.findall(rf"(?m)^{title}:\n((?:  .*\n)+)", text)
    return sorted(re.findall(r"(?m)^  \S.*\n(?:   .*\n)*", "".join(blocks)))


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.exhaustive_cases("* *")
def test_the_dry_run_the_log_the_report_and_the_trackers_agree(trained, command, capsys):
    run_dir = trained(*command)
    said, tracked = trained.outputs[run_dir]
    composed = compose_stage(command[0], trained.words(*command))
    with planning(composed.planned):
        import_module(STAGES[command[0]].module).dry_run(composed.config, 1)
    planned = entries_in(capsys.readouterr().out, "automatic values")
    assert planned == entries_in(said, f"(?:{PRINTED}|other automatic values)") != []
    for options, reason in automatic_values(read_run(run_dir, "run")).rows:
        assert f"{options} {reason}" in " ".join(said.split())
    shown = shown_values(lines_of(run_dir))
    if "raw_kl_coef" in lines_of(run_dir):
        shown |= {"ppo.kl_coef": 0.2, "reward.normalize": True}
    shown.pop("raft.kl_coef", None)  # trackers are opened before the first rewards, and get it as a metric
    assert tracked.items() >= shown.items()


def test_a_run_prints_only_its_rates_its_kl_coefficient_and_its_lengths(trained):
    said, _ = trained.outputs[trained("ppo")]
    entries = entries_in(said, f"(?:{PRINTED}|measured values)")
    assert [entry.split("=")[0].strip() for entry in entries] == ["data.max_prompt_length", "optim.lr", "ppo.kl_coef"]
    assert "?" not in "".join(entries)


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
@pytest.mark.exhaustive_cases("grpo")
def test_the_raw_scale_gives_the_same_training_with_a_large_kl_and_truncated_responses(trained, stage):
    command = (stage, "ppo.ppo_epochs=1", "optim.lr=0.02", "generation.max_new_tokens=8", "ppo.missing_eos=last")
    automatic = trained(*command)
    typed = typed_line(automatic, "raw_kl_coef")
    assert_same_training(automatic, trained(*command, *typed), trained.policy)
    other = trained(*command, "ppo.kl_coef=0.05")
    assert distance(automatic, other) > 1e-2 * distance(automatic, trained.policy)
    assert f"`{typed[0]}`" in (automatic / "model/README.md").read_text()


def test_an_unnormalized_run_measures_its_coefficient_on_the_first_rewards(trained):
    raft = trained("raft")
    rewards = [row["score"] for row in rows(raft / "samples/iteration_01/generated.jsonl")]
    assert read_metrics(raft)[-1]["raft/kl_coef"] == pytest.approx(0.2 * pstdev(rewards), rel=0.01)
    first, second = read_metrics(trained("grpo", "reward.normalize=false", "ppo.missing_eos=none"))[-2:]
    assert first["objective/kl_coef"] == second["objective/kl_coef"]
    assert first["objective/kl_coef"] == pytest.approx(0.2 * first["objective/scores_std"], rel=0.05)
    parent = trained("grpo", "reward.normalize=false", "ppo.missing_eos=none")
    branch = trained("grpo", f"ppo.continue_from={parent}", "ppo.kl_controller=fixed")
    assert read_metrics(branch)[-1]["objective/kl_coef"] == first["objective/kl_coef"]


@pytest.mark.exhaustive
def test_a_branch_takes_the_coefficient_on_the_scale_that_its_parent_has_shown(trained):
    command = ("ppo", "optim.lr=0.02", "generation.max_new_tokens=8", "ppo.missing_eos=last")
    parent = trained(*command)
    typed = typed_line(parent, "raw_kl_coef")
    branch = trained("ppo", f"ppo.continue_from={parent}")
    assert typed_line(branch, "raw_kl_coef") == typed
    assert_same_training(branch, trained("ppo", f"ppo.continue_from={parent}", *typed), parent)
    assert not compose_stage("ppo", [f"conf={parent}", *typed]).config.reward.normalize


def test_a_branch_measures_again_for_another_reward_and_a_lower_limit(trained):
    parent = trained("grpo")
    other = f"reward.sources=[{{path: {reward_model(trained.root / 'larger', 400)}}}]"
    branch = trained("grpo", f"ppo.continue_from={parent}", other, "generation.max_new_tokens=4")
    assert [read_manifest(run)["derived"]["ppo.missing_eos"] for run in (parent, branch)] == ["last", "none"]
    first = read_metrics(branch)[-2]
    assert (first["objective/scores"], first["objective/scores_std"]) == pytest.approx((0, 1), abs=0.05)


def test_two_ranks_choose_as_one_does(trained):
    one, two = (shown_values(lines_of(trained("ppo", ranks=ranks))) for ranks in (1, 2))
    assert two == one | {"ppo.kl_coef": pytest.approx(one["ppo.kl_coef"], rel=1e-4)}


def test_the_weights_of_several_sources_include_a_models_stored_deviation(trained):
    assert "0.2, " in lines_of(trained("raft", "reward.normalize=true"))["effective weights"].reason
