"""A project's `./run.sh --dry-run` accepts the overrides that notices suggest, and keeps the runs of earlier stages.

The overrides are found in the source, so a new notice is tested without being listed here.
"""

import ast
import json
import re
import shlex
from collections import Counter, defaultdict
from functools import cache
from operator import attrgetter
from pathlib import Path

import pytest

from rlhf_cli.common import notices
from rlhf_cli.common.stage_prefix import naming_stages
from rlhf_cli.config.request import owners_in
from rlhf_cli.options.schema import STAGES
from rlhf_cli.reporting.analysis.advice import rules_override
from rlhf_cli.store.manifest import read_manifest
from tests.support.advised import COMPUTED, LITERAL, OVERRIDE, PACKAGE, strings

pytestmark = pytest.mark.slow

CHAIN = ["sft", "rm", "merge-lora", "ppo", "raft"]
ONE_STEP = [
    "train.max_steps=1",
    "stages.sft.model.arch.hidden_size=32",
    "ppo.num_iterations=1",
    "ppo.num_mini_batches=1",
    "ppo.ppo_epochs=1",
    "raft.num_iterations=1",
    "raft.batch_size=8",
    "raft.epochs=1",
]
# These word notices and closing lines for other modules, without importing `notices` themselves.
ADVISERS = re.compile(
    r"(training/(rl|supervised)|stages|reporting/analysis)/"
    r"|options/schema/(reward|stages/rl)|training/(run|plan)/advice"
)
# Values for overrides that a notice computes. Any other number gets 8 or 0.5, and any other option its default.
EXAMPLES = {
    "model.path": "runs/tiny/sft",
    "merge.base": "runs/tiny/sft",
    "data.columns": "{prompt: prompt}",
    "reward.sources": "[{path: runs/tiny/rm_merged}]",
}
GOLD = "{type: function, path: reward.py, function: brevity, name: gold, weight: 0, held_out_only: true}"
# The other options of a run that can get this message, or those that the message asks for in words.
CONTEXT = {
    "environment.timeout=0.5": ["environment.tools=[{path: reward.py, function: brevity}]"],
    "eval.select_by=gold": [f"reward.sources=[{{path: runs/tiny/rm_merged}}, {GOLD}]"],
    "generation.vllm.tensor_parallel=8": ["generation.engine=vllm", "launch.num_processes=8"],
    "ppo.sharing=hydra": ["lora=r16", "reward.sources=[{path: runs/tiny/rm}]"],
}
# The project has neither labeled rows nor a tool, so only the options and files of these can be checked.
UNPLANNED = {"data.columns.label=prompt", "environment.timeout=0.5"}


@cache
def suggestions():
    """Return the overrides in the modules that word notices, each under the first stage that can print it."""
    found = {stage: set() for stage in CHAIN}
    for path in PACKAGE.rglob("*.py"):
        module = path.relative_to(PACKAGE).with_suffix("")
        source = path.read_text(encoding="utf-8")
        if "notify(" in source or ADVISERS.match(str(module)):
            for key, value in overrides_in(source):
                for stage in stages_of(module, key)[:1]:
                    found[stage].add(f"{key}={example(stage, key, value.rstrip('.'))}")
    return found


def overrides_in(source):
    for text in strings(ast.parse(source)):
        advice = re.sub(r"\brlhf [a-z-]+ [^;)`]*", "", text)  # without complete commands
        advice = re.sub(rf"(?<!\S){COMPUTED}\.(?=\w+=)", "ppo.", advice)  # the stage's own section
        yield from OVERRIDE.findall(advice)
        yield from re.findall(r"\b(lora|deepspeed)=(\w+)", advice)


def stages_of(module, key):
    """Return the stages that can print a module's advice on an option. SFT is last, since no run precedes it."""
    stages = ["ppo", "raft", "rm", "merge-lora", "sft"]
    if module.parts[0] == "stages":
        stages = [stage for stage in stages if stage.replace("-", "_") == module.parts[1]]
    names = {key, key.rpartition(".")[0]}
    return [stage for stage in stages if "." not in key or names & STAGES[stage].options.keys()]


def example(stage, key, value):
    if LITERAL.fullmatch(value):
        return value
    if key in EXAMPLES:
        return EXAMPLES[key]
    option = STAGES[stage].options.get(key)
    if option is None:  # an entry of a mapping
        return "prompt"
    if "float" in str(option.type):
        return "0.5"
    if "int" in str(option.type):
        return "8"
    return json.dumps(attrgetter(key)(STAGES[stage].config())).strip('"')


def batches(overrides):
    """Group overrides that do not replace each other, since every dry run takes a second."""
    groups = defaultdict(list)
    seen = Counter()
    for override in sorted(overrides):
        key = "lora" if override.startswith("lora") else override.partition("=")[0]
        seen[key] += 1
        groups[override if override in CONTEXT else seen[key]].append(override)
    return groups.values()


def as_printed(stage, overrides):
    """Return the words of a notice of this stage that suggests these overrides."""
    lines = []
    notices.install(notices.Handler(lines.append))
    with naming_stages(owners_in(stage, ["conf=conf/chain.yaml"])):
        notices.notify("few_steps", f"set: {shlex.join(overrides)}")
    return shlex.split(lines[0].partition("set: ")[2])


@pytest.fixture
def fault(trained_project, run_sh, capsys):
    """Return a function that returns the output of a dry run if it fails or would change an earlier stage's run."""

    def dry_run(stage, words, plans=False):
        capsys.readouterr()
        exit_code = run_sh(*words, "--dry-run", plans=plans)
        output = capsys.readouterr().err
        kept = re.findall(r"^(\S+) +\S+ \(finished\)$", output, re.MULTILINE)
        earlier = CHAIN[: CHAIN.index(stage)]
        return f"{words}: {output[-400:]}" if exit_code or kept[: len(earlier)] != earlier else None

    return dry_run


def test_advice_without_its_stage_or_for_an_earlier_one_is_a_fault(fault):
    assert fault("rm", ["train.max_steps=40"])
    assert fault("rm", ["stages.sft.train.max_steps=40"])


@pytest.mark.exhaustive
def test_the_warnings_of_a_chain_with_one_step_in_each_stage(fault, run_sh, capsys):
    assert run_sh(*ONE_STEP, "--dry-run") == 0
    planned = re.findall(r"warning: (this run has only 1 optimizer step.*)", capsys.readouterr().err)
    assert run_sh(*ONE_STEP) == 0
    for stage, few_steps in zip(("sft", "rm", "ppo", "raft"), planned, strict=True):
        raised = notices.stored_notices(read_manifest(Path("runs/tiny", stage)))
        messages = {notice.name: notice.message for notice in raised}
        assert "few_steps" not in messages
        for text in (few_steps, *messages.values()):
            assert fault(stage, [*ONE_STEP, *re.findall(r"[\w.]+=[\w.+/-]*\w", text)]) is None
        for text in (few_steps, messages["hardly_moved"]) if stage in ("ppo", "raft") else ():
            assert run_sh(*ONE_STEP, *text.rpartition(": ")[2].split(), "--dry-run", plans=False) == 0
            assert f"runs/tiny/{stage} (unfinished)" in capsys.readouterr().err, "the advice extends the run"


def test_the_search_finds_literal_and_computed_advice():
    assert {"ppo.num_iterations=8", "deepspeed=zero3"} <= suggestions()["ppo"]
    assert {"rm.pooled_head=true", "train.max_steps=8"} <= suggestions()["rm"]


@pytest.mark.exhaustive_cases("alone")
@pytest.mark.parametrize("grouping", ["together", "alone"])
def test_every_override_in_the_source_of_a_notice(grouping, fault):
    def faults(stage, overrides):
        """Try overrides together. If that fails, try each half, since they may exclude each other."""
        context = [word for override in overrides for word in CONTEXT.get(override, [])]
        plans = grouping == "alone" and UNPLANNED.isdisjoint(overrides)
        found = fault(stage, as_printed(stage, [*context, *overrides]), plans)
        if found and len(overrides) > 1:
            yield from faults(stage, overrides[::2])
            yield from faults(stage, overrides[1::2])
        elif found:
            yield found

    for stage, overrides in suggestions().items():
        groups = batches(overrides) if grouping == "together" else [[override] for override in sorted(overrides)]
        assert [found for group in groups for found in faults(stage, group)] == []


def test_a_suggested_rule_and_a_suggested_branch(fault):
    with naming_stages(owners_in("ppo", ["conf=conf/chain.yaml"])):
        rule = rules_override(["{pattern: 'set optim.lr=1', score: -1}"])
    assert shlex.split(rule) == ["stages.ppo.reward.rules=[{pattern: 'set optim.lr=1', score: -1}]"]
    branch = as_printed("ppo", ["run_dir=runs/longer", "ppo.continue_from=runs/tiny/ppo", "ppo.num_iterations=4"])
    assert fault("ppo", [*shlex.split(rule), *branch], plans=True) is None
