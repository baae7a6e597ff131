"""The first command of each stage's guide needs only a new project, public models and the runs that the guide names."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import STAGES, flatten
from tests.support import ROOT

GUIDES = {
    "sft": "sft",
    "merge-lora": "sft",
    "rm": "rm",
    "dpo": "dpo",
    "kto": "dpo",
    "ppo": "ppo",
    "raft": "ppo",
    "grpo": "grpo",
    "distill": "distill",
    "evaluate": "evaluate",
    "generate": "annotate",
    "annotate": "annotate",
    "export": "export",
}
PUBLIC_MODELS = {"HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct", "distilbert/distilgpt2"}
INPUTS = ("model.path", "data.path", "merge.adapter", "distill.teacher", "evaluate.policies", "reward.sources")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = tmp_path_factory.mktemp("project")
    assert main(["init", str(directory)]) == 0
    return directory


@pytest.fixture(scope="module")
def chain_runs(project):
    """The run directories that ./run.sh writes."""
    stages = re.search(r"rlhf chain ([a-z -]+)", (project / "run.sh").read_text())[1].split()
    return {compose_stage(stage, [f"conf={project}/conf/chain.yaml"]).config.run_dir for stage in stages}


def guide_of(stage):
    return (ROOT / f"docs/guides/{GUIDES[stage]}.md").read_text("utf-8").replace("\\\n", "")


def first_command(stage):
    """Return the arguments of the stage's first command, and the text of its guide before it."""
    guide = guide_of(stage)
    found = re.search(rf"(?m)^rlhf {stage} (.*)$", guide)
    return shlex.split(found[1]), guide[: found.start()]


def inputs_of(values):
    options = dict(flatten(values))
    for value in filter(None, map(options.get, INPUTS)):
        for entry in value if isinstance(value, list) else [value]:
            yield entry["path"] if isinstance(entry, dict) else entry


def test_every_stage_has_a_guide():
    assert STAGES.keys() - GUIDES.keys() == {"score"}  # a section of rm.md, on the reader's own file


@pytest.mark.parametrize("stage", GUIDES)
def test_the_first_command_composes_and_its_inputs_exist(stage, project, chain_runs, monkeypatch):
    monkeypatch.chdir(project)
    arguments, before = first_command(stage)
    composed = compose_stage(stage, arguments)
    assert composed.problems + composed.unmet == []

    available = PUBLIC_MODELS | (chain_runs if "`./run.sh`" in before else set())
    for earlier in GUIDES:
        if GUIDES[earlier] == GUIDES[stage] and len(first_command(earlier)[1]) < len(before):
            available |= {word.removeprefix("run_dir=") for word in first_command(earlier)[0] if "run_dir=" in word}
    inputs = list(inputs_of(composed.values))
    assert inputs
    assert [path for path in inputs if path not in available and not Path(path).is_file()] == []

    for path in (path for path in inputs if path.endswith(".jsonl")):
        assert set(Path(path).read_text("utf-8").splitlines()) & set(before.splitlines()), f"show a row of {path}"


def test_the_first_commands_can_share_one_project(chain_runs):
    run_dirs = [word for stage in GUIDES for word in first_command(stage)[0] if word.startswith("run_dir=")]
    assert len(set(run_dirs) - {f"run_dir={run}" for run in chain_runs}) == len(GUIDES)
