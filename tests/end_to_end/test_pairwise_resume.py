"""For every pair of features, a run that is cut short and resumed equals the uninterrupted one bitwise.

A feature joins with one line in FACTORS. RLHF_TEST_SEED selects other combinations that cover the same pairs.
A few cases together have every single feature; the others are exhaustive.
"""

from __future__ import annotations

import math
import os
import shutil
from itertools import combinations, product
from string import Template
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import checked
from rlhf_cli.reporting.analysis.findings import read_findings
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.out_of_memory import read_failures, record_failure
from tests.support import pairwise_inputs as inputs
from tests.support.code_rewards import why_no_sandbox
from tests.support.covering_array import all_pairs, covering_array
from tests.support.families import long_rope
from tests.support.family_runs import ZERO3
from tests.support.http_server import Server
from tests.support.own_objectives import write_objectives

SUPERVISED = ("sft", "rm", "dpo", "kto")
REWARDED = ("ppo", "grpo", "raft")
RL = (*REWARDED, "distill")
WITH_TAX = ("sft", "dpo", "kto", *RL)
FIRST_DAY = "2024-01-15T12:00:00+00:00"
RESUMING_DAY = "2025-02-15T12:00:00+00:00"


class Choice(NamedTuple):
    """One value of a factor.

    Attributes:
        options: For the command line. Later ones replace earlier ones; see `options_of` for the $variables.
        in_stages: Further options for some stages.
        only: For other factors, the only choices that this one can be combined with.
        rejected_as: The option that the error names for any other combination. None where the config shows no fault.
        value: What the test itself reads: a family, a template, or the metrics that show the rewards were used.
    """

    options: tuple[str, ...] = ()
    in_stages: dict[tuple[str, ...], tuple[str, ...]] = {}
    only: dict[str, tuple[str, ...]] = {}
    rejected_as: str | None = None
    value: str | tuple[str, ...] | None = None


def reward(sources, *metrics, **only):
    """Each further choice costs one case per model, so a new source should join a choice that exists."""
    options = (f"reward.sources=[{sources}]",)
    return Choice(options, only={"stage": REWARDED, **only}, rejected_as="reward.sources", value=metrics)


COMMON = (
    *("model.path=$model", "data.path=$data", "data.cache_dir=$cache", "data.validation_split_percentage=0"),
    *("optim.lr=0.002", "train.micro_batch_size=2", "train.keep_checkpoints=9"),
    *("logging.tensorboard=false", "logging.progress=none"),
)
# At least two optimizer steps lie between checkpoints.
STEPS = ("train.max_steps=$steps", "train.save_every=2", "train.global_batch_size=4", "data.max_length=256")
ITERATIONS = ("train.save_every=1", "generation.max_new_tokens=8", "data.max_prompt_length=64")
PPO = (*ITERATIONS, "ppo.num_iterations=$n", "ppo.rollout_batch_size=8", "ppo.num_mini_batches=2", "ppo.ppo_epochs=1")
RAFT = (*ITERATIONS, "raft.num_iterations=$n", "raft.batch_size=4", "raft.top_fraction=0.5", "raft.epochs=3")
DISTILL = (
    "distill.teacher=$teacher",
    "distill.num_iterations=$n",
    "distill.batch_size=8",
    "distill.num_mini_batches=2",
)
LAG = ("ppo.lag=2", "generation.batch_size=5", "generation.length_sampler=[2,8]")
# In fp32, only a lag moves the ratio from 1. Its cases meet every other choice, so the masks need no factor.
LAG += ("ppo.mask_tokens_outside=[0.98,1.02]", "ppo.mask_responses_outside=[0.95,1.05]")
OWN_OBJECTIVE = (
    "ppo.loss=$root/entropy.py:with_entropy_bonus",
    "ppo.advantage=$root/median.py:median_baseline",
    "ppo.samples_per_prompt=4",
)
EPISODES = (
    "environment.max_turns=2",
    "environment.max_concurrent=5",
    "generation.max_new_tokens=48",
    "generation.length_sampler=null",
)
FUNCTION = "{type: function, path: $root/code.py, function: checksum}"
PEAK = "{type: function, path: $root/code.py, function: peak, name: peak, weight: 0, held_out_only: true}"
REWARD_MODEL = "{type: model, path: $root/reward_model, images: ignore}"
JUDGE = "{type: judge, url: '$judge', model: mock, where: {task: chat}}"
TOOLS = ("environment.tools=[{path: $root/code.py, function: add}]", *EPISODES)
ENVIRONMENT = ("environment.path=$root/code.py", "environment.factory=$environment", *EPISODES)
AGENT = ("environment.agent=$root/own_agents.py:$agent", "environment.extra_prompt_tokens=32", *EPISODES)
SOURCES = ("model_judge", "math", "code", "environment")
WITH_IMAGES = {"stage": (*SUPERVISED, *REWARDED), "tools": ("no_tools",), "reward": ("no_reward", *SOURCES[:-1])}
SEEING = ("images", "trained_tower")  # the models whose data has images
PACKED = {("sft",): ("data.packing=true",)}
# LongRoPE and attention sinks replace a model in some of its cases, since further models would add cases.
VARIANTS = {"untied": ("llama", long_rope(32)), "moe": ("gpt_oss", {})}

# For the math source, which alone may tie a batch, and whose failures RAFT would not train on.
SHAPED = {
    REWARDED: ("reward.rules=[{pattern: '[aeiou]', action: score}]",),
    ("raft",): ("raft.keep=2", "raft.min_reward=-5"),
}

FACTORS = {
    "stage": {
        "grpo": Choice((*PPO, "ppo.samples_per_prompt=4")),
        "ppo": Choice(PPO),
        "raft": Choice((*RAFT, "train.global_batch_size=4")),
        "sft": Choice((*STEPS, "generation.num_prompts=0", "data.path=[$data,$root/tokenized.jsonl]")),
        "rm": Choice(STEPS),
        "dpo": Choice((*STEPS, "generation.num_prompts=2", "generation.max_new_tokens=4")),
        "kto": Choice((*STEPS, "generation.num_prompts=0")),
        "distill": Choice((*ITERATIONS, *DISTILL), only={"ranks": ("1", "2")}, rejected_as="train.sequence_parallel"),
    },
    "loss": {
        "usual": Choice(),
        "simpo_jsd": Choice(
            in_stages={
                ("dpo",): ("dpo.loss=simpo",),
                ("distill",): ("distill.divergence=jsd",),
                ("rm",): ("rm.augment=0.5",),
            }
        ),
        "orpo_forward": Choice(
            in_stages={
                ("dpo",): ("dpo.loss=orpo",),
                ("distill",): ("distill.divergence=forward_kl",),
                ("rm",): ("rm.pooled_head=true",),
            }
        ),
        "own": Choice(
            in_stages={("dpo",): ("dpo.loss=$root/dpop.py:dpo_positive",), ("ppo", "grpo"): OWN_OBJECTIVE},
            only={"stage": ("dpo", "ppo", "grpo")},
        ),
    },
    "settings": {
        "explicit": Choice(),
        "derived": Choice(
            ("train.micro_batch_size=auto",), in_stages={SUPERVISED: ("train.global_batch_size=auto", "optim.lr=auto")}
        ),
        "token_budget": Choice(
            ("train.micro_batch_tokens=96", "model.gradient_checkpointing=0.5"),
            in_stages={SUPERVISED: ("data.columns.weight=ratio",)},
        ),
    },
    "weights": {
        "full": Choice(),
        "lora": Choice(("lora=r16",), in_stages={("sft", "rm"): ("lora.dropout=0.1",)}),
        "untrained_tokens": Choice(("lora=r16",), value="</think>"),  # the policy cannot tell it from another token
    },
    "zero": {
        "zero0": Choice(("deepspeed=zero0",)),
        "zero1": Choice(("deepspeed=zero1",)),
        "zero2": Choice(("deepspeed=zero2",)),
        "zero3": Choice(ZERO3),
    },
    "ranks": {
        "1": Choice(),
        "2": Choice(),
        "2_split": Choice(("train.sequence_parallel=2",), only={"model": ("untied", "tied", "moe", "wrapper")}),
    },
    "mlp": {
        "whole": Choice(),
        "tiled": Choice(("model.tiled_mlp=true",), only={"model": ("untied", "tied", "wrapper", "hybrid", *SEEING)}),
    },
    "kernels": {"eager": Choice(), "compiled": Choice(("model.compile=true",)), "plain": Choice(("fast_paths=false",))},
    "lag": {"on_policy": Choice(), "lag": Choice(LAG, only={"stage": ("ppo", "grpo")}, rejected_as="ppo.lag")},
    "tools": {
        "no_tools": Choice(),
        "tools": Choice(in_stages={RL: TOOLS}),  # supervised stages read the calls from their data
        "environment": Choice(ENVIRONMENT, only={"stage": RL}, rejected_as="environment.factory"),
        "agent": Choice(AGENT, only={"stage": RL}, rejected_as="environment.agent"),
    },
    "template": {
        "plain": Choice(value=inputs.PLAIN),
        "reasoning": Choice(value=inputs.REASONING),
        "dated": Choice(value=inputs.DATED),
    },
    "reward": {
        "no_reward": Choice(
            only={"stage": (*SUPERVISED, "raft", "distill"), "lag": ("on_policy",)}, rejected_as="reward.sources"
        ),
        "model_judge": reward(f"{REWARD_MODEL}, {JUDGE}", "reward/model", "reward/judge"),
        "math": reward("{type: math}, " + FUNCTION, "reward/math", "reward/function")._replace(in_stages=SHAPED),
        "code": reward("{type: code, partial_credit: true}, " + FUNCTION, "reward/code"),
        "environment": reward("{type: environment}", "reward/environment", tools=("environment", "agent")),
    },
    "model": {
        "untied": Choice(value="llama"),
        "tied": Choice(value="qwen3"),
        "moe": Choice(in_stages=PACKED, value="qwen3_moe"),
        "wrapper": Choice(value="gemma3"),
        "hybrid": Choice(in_stages=PACKED, value="lfm2"),
        "images": Choice(only=WITH_IMAGES, value="qwen3_vl"),
        "trained_tower": Choice(("model.train_vision=all",), only=WITH_IMAGES, value="idefics3"),
    },
    "evaluation": {
        "no_eval": Choice(),
        # The best policy may be the untrained one. RAFT still saves it next to the last. See also `has_peak`.
        "eval": Choice(
            ("data.validation_split_percentage=10",),
            in_stages={("raft",): ("raft.result=last",), ("ppo", "grpo"): ("ppo.result=last",)},
        ),
    },
    # The alignment tax shares this factor, since one of its own would add cases.
    "cache": {"warm": Choice(), "lost": Choice(in_stages={WITH_TAX: ("eval.tax_path=$root/tax.jsonl",)})},
    "signal": {"kill": Choice(), "stop": Choice()},
    "place": {  # of cut_runs.PLACES
        "update": Choice(),
        "checkpoint": Choice(),
        "evaluate": Choice(("train.eval_every=2",), only={"evaluation": ("eval",)}),
        "generate": Choice(only={"stage": RL}),
        "score": Choice(only={"stage": REWARDED, "reward": SOURCES}),
    },
}
# How many times as long a case takes with a choice, from a regression on the durations of all cases.
SLOW = {
    ("ranks", "2"): 1.7,
    ("ranks", "2_split"): 2.6,
    ("zero", "zero3"): 2.1,
    ("tools", "tools"): 1.4,
    ("tools", "environment"): 1.8,
    ("tools", "agent"): 1.8,
    ("signal", "stop"): 1.8,
    ("lag", "lag"): 1.4,
    ("mlp", "tiled"): 1.4,
    ("weights", "lora"): 1.3,
    ("weights", "untrained_tokens"): 1.3,
}


def excluding(pair):
    """The factor and the Choice that rule out this pair, or None."""
    one, two = sorted(pair)
    for (factor, name), (other_factor, other) in ((one, two), (two, one)):
        choice = FACTORS[factor][name]
        if other not in choice.only.get(other_factor, [other]):
            return factor, choice
    return None


def cases_for(seed, factors=tuple(FACTORS)):
    names = {factor: list(FACTORS[factor]) for factor in factors}
    return covering_array(names, lambda pair: excluding(pair) is None, seed, SLOW)


CASES = cases_for(int(os.environ.get("RLHF_TEST_SEED", "0")))


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("pairwise")
    inputs.write_shared_inputs(root)
    write_objectives(root)
    return root


@pytest.fixture(scope="module")
def judge():
    server = Server()
    server.answers = [inputs.grade]
    return server


def policy_of(case, root):
    has_code = case["reward"] == "code"
    is_shallow = case["settings"] != "token_budget"  # which checkpoints every second block
    is_variant = case["model"] in VARIANTS and case["evaluation"] == "eval" and case["ranks"] != "2_split"
    folder = root / f"{case['model']}_{is_variant}_{case['template']}_{case['weights']}_{has_code}_{is_shallow}"
    if not folder.exists():
        family, *values = [FACTORS[name][case[name]].value for name in ("model", "template", "weights")]
        family, changes = VARIANTS[case["model"]] if is_variant else (family, {})
        sees = case["model"] in SEEING
        inputs.write_policy(folder, family, *values, has_code=has_code, sees=sees, is_shallow=is_shallow, **changes)
    return folder


def num_checkpoints(case):
    """The cut follows the first. Where it may follow the second, or responses lag by two, a third is needed."""
    evaluates_late = case["place"] == "evaluate" and case["stage"] in RL and not has_peak(case)
    return 3 if case["signal"] == "stop" or case["lag"] == "lag" or evaluates_late else 2


def has_peak(case):
    """Whether the run is killed after its best policy, that of iteration 1, and has to return to it."""
    if case["tools"] == "agent" and case["reward"] == "environment":
        return False  # it crashes at a limit, and a crashed episode counts as the lowest value
    return case["stage"] in ("ppo", "grpo") and case["evaluation"] == "eval" and case["signal"] == "kill"


def is_branch(case):
    """Whether the run continues another. The cases with a lag meet every other choice; a factor would add cases."""
    return case["lag"] == "lag" or (case["stage"] in ("ppo", "grpo") and case["loss"] == "simpo_jsd")


def stage_options(choice, stage):
    return [option for stages, options in choice.in_stages.items() if stage in stages for option in options]


def features_of(case):
    """Its choices, the options that they have only in its stage, and what it does besides."""
    options = [
        option for factor, name in case.items() for option in stage_options(FACTORS[factor][name], case["stage"])
    ]
    by_loop = [(case["stage"] in RL, factor, case[factor]) for factor in ("signal", "place")]
    return {*case.items(), *options, *by_loop, ("branch", is_branch(case)), ("peak", has_peak(case))}


def with_every_feature(cases):
    """Take the case with the most new features for its time, until no feature is missing."""
    missing = set().union(*map(features_of, cases))
    chosen = []

    def gain(case):
        return len(features_of(case) & missing) / math.prod(SLOW.get(item, 1) for item in case.items())

    while missing:
        chosen.append(max(cases, key=gain))
        missing -= features_of(chosen[-1])
    return chosen


IN_CI = with_every_feature(CASES)


def options_of(case, root, judge, folder):
    """Write the inputs of a case, and return its command line."""
    teacher = {"model": "tied" if case["model"] == "untied" else "untied", "evaluation": "no_eval"}  # no variant
    variables = {
        "root": root,
        "n": num_checkpoints(case),
        "steps": 2 * num_checkpoints(case),
        "model": policy_of(case, root),
        "teacher": policy_of(case | teacher, root),
        "data": inputs.write_data(
            folder / "data.jsonl", case["stage"], case["tools"] == "tools", case["model"] in SEEING
        ),
        "cache": folder / "cache",
        "judge": judge.url,
        "environment": "Scored" if case["reward"] == "environment" else "Unscored",
        "agent": "reward"
        if case["reward"] == "environment" or (case["reward"], case["stage"]) == ("no_reward", "raft")
        else "answer",
    }
    options = list(COMMON)
    for factor, name in case.items():
        choice = FACTORS[factor][name]
        options += choice.options
        options += stage_options(choice, case["stage"])
    latest = {option.partition("=")[0]: option for option in options}
    if case["reward"] == "no_reward":  # then RAFT has no best policy
        latest.pop("raft.result", None)
    elif has_peak(case):
        latest["reward.sources"] = f"{latest['reward.sources'].removesuffix(']')}, {PEAK}]"
        latest |= {"ppo.result": "ppo.result=best", "eval.select_by": "eval.select_by=peak"}
        latest["train.eval_every"] = "train.eval_every=1"
    return [Template(option).substitute(variables) for option in latest.values()]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    "case",
    [*IN_CI, *(pytest.param(case, marks=pytest.mark.exhaustive) for case in CASES if case not in IN_CI)],
    ids=lambda case: "-".join(case.values()),
)
def test_a_resumed_run_equals_the_uninterrupted_one(case, root, judge, run_on_ranks, tmp_path):
    if case["reward"] == "code" and (reason := why_no_sandbox()):
        pytest.skip(reason)
    options = options_of(case, root, judge, tmp_path)
    run_dir = tmp_path / "run"
    whole = tmp_path / "whole"
    cache = tmp_path / "cache"

    if is_branch(case):
        parent = {"stage": case["stage"], "run_dir": str(tmp_path / "parent"), "now": FIRST_DAY}
        short = [*options, "ppo.num_iterations=1", "train.sequence_parallel=1"]
        run_on_ranks(1, "tests.support.cut_runs:start", **parent, options=short)
        options.append(f"ppo.continue_from={parent['run_dir']}")

    def start(now=FIRST_DAY, **cut):
        if case["settings"] == "derived" and not run_dir.exists():  # its first memory plan has failed
            failures = read_failures(None, compose_stage(case["stage"], options).config, int(case["ranks"][0]), None)
            record_failure(run_dir, failures, torch.OutOfMemoryError(), rank=0)
        arguments = {"stage": case["stage"], "run_dir": str(run_dir), "options": options, "now": now}
        return run_on_ranks(int(case["ranks"][0]), "tests.support.cut_runs:start", **arguments, **cut)[0]

    if case["signal"] == "kill":
        first = uninterrupted = start(place=case["place"], killed_dir=tmp_path / "killed")
        run_dir.rename(whole)
        (tmp_path / "killed").rename(run_dir)
    else:
        uninterrupted = start()
        run_dir.rename(whole)
        first = start(place=case["place"])
    assert first.was_cut
    assert read_manifest(run_dir)["status"] == {"kill": "running", "stop": "interrupted"}[case["signal"]]
    newest = checkpoints(run_dir)[-1]
    at_the_cut = tensors(newest)
    cached = modification_times(cache)
    assert cached
    if case["cache"] == "lost":
        shutil.rmtree(cache)

    resumed = start(RESUMING_DAY)

    assert resumed.resumed_from == newest.name
    assert resumed.template_time == first.template_time
    assert resumed.template_time.year == 2024
    assert 0 < resumed.num_steps < uninterrupted.num_steps
    assert modification_times(cache).keys() == cached.keys()
    assert (modification_times(cache) == cached) == (case["cache"] == "warm")
    assert_same_results(whole, run_dir)
    at_the_end = tensors(checkpoints(run_dir)[-1])
    assert any("master" in name for name in differing(at_the_cut, at_the_end)), "nothing was trained after the cut"
    assert_features_were_used(case, run_dir, policy_of(case, root))


def assert_same_results(whole, resumed):
    """Every saved model, the last checkpoint with its optimizer state, and every metric but the times."""
    assert read_manifest(resumed)["status"] == "complete"
    models = sorted(file.parent.name for file in whole.glob("*/*.safetensors"))
    assert "model" in models
    for name in models:
        assert not differing(tensors(whole / name), tensors(resumed / name))
    assert not differing(tensors(checkpoints(whole)[-1]), tensors(checkpoints(resumed)[-1]))
    assert loop_state(resumed) == loop_state(whole)
    for expected, line in zip(read_metrics(whole), read_metrics(resumed), strict=True):
        assert repeatable(line) == repeatable(expected)
    assert repeatable(read_manifest(resumed)["metrics"]) == repeatable(read_manifest(whole)["metrics"])
    assert read_manifest(resumed).get("alarms") == read_manifest(whole).get("alarms")
    for samples in whole.glob("samples/step_*.jsonl"):
        assert (resumed / "samples" / samples.name).read_bytes() == samples.read_bytes()
    for losses in whole.glob("evaluation/tax_*.jsonl"):
        assert (resumed / "evaluation" / losses.name).read_bytes() == losses.read_bytes()
    assert stored_rollouts(resumed) == stored_rollouts(whole)
    assert read_findings(whole) or not stored_rollouts(whole), "the analysis has failed"
    assert read_findings(resumed) == read_findings(whole)


def loop_state(run_dir):
    """That of the last checkpoint, which further iterations would depend on."""
    state = repeatable(saved_state(checkpoints(run_dir)[-1]))
    state |= state.pop("history", {})
    return {name: repeatable(value) if isinstance(value, dict) else value for name, value in state.items()}


def stored_rollouts(run_dir):
    """The text of each file, with the paths of images relative to the run."""
    return {path.name: path.read_text().replace(str(run_dir), "") for path in run_dir.glob("rollouts/*")}


def assert_features_were_used(case, run_dir, policy):
    assert bool(read_manifest(run_dir)["memory_plan"]["out_of_memory"]) == (case["settings"] == "derived")
    is_derived = case["settings"] == "derived" and case["stage"] in SUPERVISED
    assert ("optim.lr" in read_manifest(run_dir)["derived"]) == is_derived
    assert (read_manifest(run_dir)["metrics"].get("best_iteration") == 1) == has_peak(case)
    assert read_manifest(run_dir)["compiled"] == (case["kernels"] == "compiled")
    has_tax = case["cache"] == "lost" and case["stage"] in WITH_TAX
    assert ("alignment_tax_stderr" in read_manifest(run_dir)["metrics"]) == has_tax
    trained = tensors(run_dir / "model")
    has_rows = case["weights"] == "untrained_tokens" and case["stage"] in ("sft", "dpo", "kto")
    assert any("trainable_tokens" in name for name in trained) == has_rows
    if read_manifest(run_dir)["metrics"].get("best_step") == 0:  # rm has kept its fitted head across the cut
        assert read_metrics(run_dir)[0]["eval_loss"] != read_metrics(run_dir)[-1]["eval_loss"]
    elif case["weights"] != "full":
        assert any(tensor.any() for name, tensor in trained.items() if "lora_B" in name)  # they start at 0
    else:
        base = {name.partition(":")[2]: tensor for name, tensor in tensors(policy).items()}
        trained = {name.partition(":")[2]: tensor for name, tensor in trained.items()}
        assert any(not torch.equal(base[name], trained[name]) for name in base.keys() & trained.keys())
    assert ("images" in read_manifest(run_dir)["data"][0]) == (case["model"] in SEEING)
    last = read_metrics(run_dir)[-1]
    for metric in FACTORS["reward"][case["reward"]].value or ():
        lines = read_metrics(run_dir) if metric == "reward/judge" else [last]  # a batch may have none of its rows
        assert any(metric in line for line in lines)
    if case["lag"] == "lag":
        assert any(line.get("rollout/lag") for line in read_metrics(run_dir))
        assert all(line["rollout/masked_tokens"] == 0 for line in read_metrics(run_dir) if line.get("rollout/lag") == 0)
    if case["reward"] == "code":
        assert any(0 < line.get("reward/code", 0) < 1 for line in read_metrics(run_dir))
    if case["stage"] in RL and case["tools"] != "no_tools":
        assert last["tools/add/calls"] > 0
        assert last["tools/add/failure_rate"] == 0
    if case["tools"] == "agent":
        assert any(line.get("agent/sequences", 0) > 1 for line in read_metrics(run_dir))


def repeatable(metrics):
    """Without times and the judge's traffic: a resumed run reuses the verdicts that were stored before the cut."""
    kept = {name: value for name, value in metrics.items() if not name.startswith("perf/") and name != "seconds"}
    for prefix in ("reward_stats/judge/", "eval_reward_stats/judge/"):
        if f"{prefix}requests" in kept:
            kept[f"{prefix}verdicts"] = kept.pop(f"{prefix}requests") + kept.pop(f"{prefix}cached")
            del kept[f"{prefix}input_tokens"], kept[f"{prefix}output_tokens"]
    return kept


def checkpoints(run_dir):
    return sorted(run_dir.glob("checkpoints/step_*"))


def tensors(folder):
    """All tensors below a folder, by "file:name"."""
    files = folder.rglob("*.safetensors")
    return {f"{file.relative_to(folder)}:{name}": value for file in files for name, value in load_file(file).items()}


def differing(one, two):
    assert one
    assert one.keys() == two.keys()
    return [name for name in one if not torch.equal(one[name], two[name])]


def modification_times(cache):
    """Without the index of image digests, which takes a file only once that is a few seconds old."""
    files = [file for file in cache.rglob("*") if file.is_file() and file.suffix != ".sqlite"]
    return {file: file.stat().st_mtime_ns for file in files}


def test_every_possible_pair_is_in_a_case_and_no_impossible_one():
    for one, two in combinations(FACTORS, 2):
        possible = {(a, b) for a, b in product(FACTORS[one], FACTORS[two]) if not excluding([(one, a), (two, b)])}
        assert {(case[one], case[two]) for case in CASES} == possible, (one, two)


def test_the_seed_determines_the_cases():
    factors = ("ranks", "mlp", "model", "signal")
    assert cases_for(1, factors) == cases_for(1, factors) != cases_for(2, factors)


def test_a_pair_that_no_case_can_contain_must_be_declared():
    factors = {"a": ["x"], "b": ["x", "y"], "c": ["x"]}
    with pytest.raises(ValueError, match=r"\('a', 'x'\), \('b', 'y'\)"):
        covering_array(factors, lambda pair: pair != {("b", "y"), ("c", "x")}, seed=0)


# A place to cut is no option. test_sequence_parallel.py has the models that are rejected when they are opened.
REJECTED = [sorted(pair) for pair in all_pairs(FACTORS) if (found := excluding(pair)) and found[1].rejected_as]


@pytest.mark.parametrize("pair", REJECTED, ids=lambda pair: "-".join(name for _, name in pair))
def test_an_impossible_pair_is_rejected_by_name(pair, root, judge, tmp_path):
    case = {factor: next(iter(choices)) for factor, choices in FACTORS.items()} | dict(pair)
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage(case["stage"], options_of(case, root, judge, tmp_path)))
    key = excluding(pair)[1].rejected_as
    assert any(problem.key.startswith(key) for problem in caught.value.problems), caught.value
