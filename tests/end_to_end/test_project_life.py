"""A project is moved, copied, edited, interrupted and cleaned, and its script repeats only what has changed."""

from __future__ import annotations

import json
import os
import random
import shutil
from collections import Counter
from pathlib import Path

import pytest
import torch

from rlhf_cli import cli
from rlhf_cli.commands.report.chain import make_chain
from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.common.files import digest_tree, write_json, write_rows
from rlhf_cli.common.notices import was_raised
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ModelError
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import ReadModelConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.runs.checkpoint_models import prepare_checkpoint
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.artifacts import find, find_readable
from rlhf_cli.store.manifest import read_manifest
from tests.releases import RELEASES, read_json, rewind, unpack
from tests.support.stored_runs import accepted_plan

REWARD = """import os, signal, threading
from life_scale import SCALE

calls = []

def length(prompts, responses):
    calls.append(len(responses))
    if len(calls) == 2 and os.environ.get("INTERRUPT"):
        os.kill(os.getpid(), signal.SIGTERM)
        for thread in threading.enumerate():
            if thread.name == "stop-watch":  # it ends once it has seen the request
                thread.join(30)
    return [len(response) * SCALE + {offset} for response in responses]
"""
# What each stage depends on, directly or through its parents.
INPUTS = {"sft": ["texts"], "rm": ["texts", "pairs"], "grpo": ["texts", "pairs", "reward", "module", "weight"]}


class Project:
    """A script of three stages with resume=redo, and a model of what it must do."""

    def __init__(self, root, monkeypatch):
        self.monkeypatch = monkeypatch
        self.root = root
        self.runs = Path("runs")
        self.files = Path("files")
        self.is_absolute = False
        self.names = (f"place{number}" for number in range(1000))
        self.versions = Counter()
        self.made_from = {}
        self.is_interrupted = False
        (root / self.files).mkdir(parents=True)
        monkeypatch.chdir(root)
        for name in INPUTS["grpo"]:
            self.edit(name)

    def edit(self, name):
        self.versions[name] += 1
        version = self.versions[name]
        rows = [{"prompt": f"Add {n}.", "chosen": f"It is {n + version}.", "rejected": "No."} for n in range(8)]
        if name == "reward":
            (self.files / "reward.py").write_text(REWARD.format(offset=version))
        elif name == "module":
            (self.files / "life_scale.py").write_text(f"SCALE = {version}\n")
        elif name != "weight":
            write_rows(self.files / f"{name}.jsonl", rows)

    def move_project(self):
        self.root = self.root.rename(self.root.with_name(next(self.names)))
        self.monkeypatch.chdir(self.root)

    def copy_project(self):
        """The copy has new modification times, and the original stays intact."""
        self.root = shutil.copytree(self.root, self.root.with_name(next(self.names)), copy_function=shutil.copy)
        self.monkeypatch.chdir(self.root)

    def move_runs(self):
        deeper = Path(next(self.names), "scratch")
        deeper.parent.mkdir()
        self.runs = self.runs.rename(deeper)

    def move_files(self):
        self.files = self.files.rename(next(self.names))

    def respell(self):
        self.is_absolute = not self.is_absolute

    def clean(self):
        assert cli.main(["clean", str(self.runs), "--delete"]) == 0
        shutil.rmtree(self.root.parent / "cache", ignore_errors=True)

    def command(self, stage):
        runs, files = (path.absolute() if self.is_absolute else path for path in (self.runs, self.files))
        tiny = "model=small_llama model.arch.hidden_size=16 model.arch.num_layers=1 model.arch.num_heads=2"
        step = "train.max_steps=1 train.global_batch_size=4 train.micro_batch_size=4"
        function = f"{{type:function,path:{files}/reward.py,function:length,weight:{self.versions['weight']}}}"
        lines = {
            "sft": f"{tiny} {step} data.path={files}/texts.jsonl data.template=chatml generation.num_prompts=0",
            "rm": f"model.path={runs}/sft {step} data.path={files}/pairs.jsonl lora=r16 lora.r=2",
            "grpo": f"model.path={runs}/sft data.path={files}/pairs.jsonl lora=r16 lora.r=2 ppo.num_iterations=4"
            f" reward.sources=[{{path:{runs}/rm}},{function}] ppo.rollout_batch_size=4 ppo.samples_per_prompt=2"
            " ppo.num_mini_batches=1 generation.max_new_tokens=2 train.micro_batch_size=4",
        }
        shared = f"data.validation_split_percentage=0 run_dir={runs}/{stage} resume=redo"
        return [stage, *lines[stage].split(), *shared.split()]

    def run_script(self, starts, interrupts):
        """Run all stages, and check that each is kept, resumed or trained as its inputs demand."""
        for stage, inputs in INPUTS.items():
            versions = [self.versions[name] for name in inputs]
            expected = ["resumed"] if stage == "grpo" and self.is_interrupted else []
            if self.made_from.get(stage) != versions:
                expected = ["trained"]
            is_cut = stage == "grpo" and expected == ["trained"] and interrupts
            self.monkeypatch.setenv("INTERRUPT", "1" if is_cut else "")
            starts.clear()
            assert (stage, cli.main(self.command(stage)), starts) == (stage, 143 if is_cut else 0, expected)
            self.made_from[stage] = versions
        self.is_interrupted = is_cut

    def check_results(self):
        runs = self.runs.resolve()
        for stage in ("rm",) if self.is_interrupted else ("rm", "grpo"):
            assert find(runs / stage).base == str(runs / "sft/model")
        assert Outdated().reasons(runs / "grpo") == []
        assert len(open_reward(self.runs / "rm").score(["Add 1."], ["It is 2."])) == 1
        policy = self.runs / ("sft" if self.is_interrupted else "grpo")
        model = open_policy(ReadModelConfig(path=str(policy)), "auto", torch.device("cpu")).model
        assert model(torch.tensor([[1, 2]])).logits.isfinite().all()


@pytest.fixture
def starts(quick_rank, tmp_path, monkeypatch):
    """For each start of the ranks, whether they had a checkpoint."""
    seen = []
    run_job = job.run_job

    def observed(run_dir, launch):
        seen.append("resumed" if any(run_dir.glob("checkpoints/step_*")) else "trained")
        result = run_job(run_dir, launch)
        # A real launcher has received the signal too.
        return JobResult(143) if read_manifest(run_dir)["status"] == "interrupted" else result

    monkeypatch.setattr(job, "run_job", observed)
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 6))])
def test_exactly_the_stages_whose_inputs_changed_are_repeated(seed, starts, tmp_path, monkeypatch):
    generator = random.Random(seed)
    project = Project(tmp_path / "project", monkeypatch)
    harmless = ["move_project", "copy_project", "move_runs", "move_files", "respell", "clean"]
    project.run_script(starts, interrupts=True)
    edits = generator.sample(INPUTS["grpo"], len(INPUTS["grpo"])) if seed else ["module"]
    for number, edit in enumerate([None, *(step for name in edits for step in (name, None))]):
        # The first round applies all actions to an interrupted run.
        for action in generator.sample(harmless, 2 if number else len(harmless)):
            print(action)
            getattr(project, action)()
        if edit:
            print("edit", edit)
            project.edit(edit)
        project.run_script(starts, interrupts=generator.random() < 0.5)
        project.check_results()


@pytest.fixture
def moved(release, tmp_path, monkeypatch):
    """The runs of a release, after their project was renamed and `runs` became `scratch`."""
    unpack(release, tmp_path / "made")
    monkeypatch.chdir((tmp_path / "made").rename(tmp_path / "moved"))
    return Path("runs").rename("scratch").resolve()


def moved_command(release, name):
    return [word.replace("runs/", "scratch/") for word in read_json(release, "commands.json")[name]]


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.exhaustive_cases(*RELEASES[1:-1])
def test_a_moved_project_of_a_release_is_finished_and_loads(release, moved):
    def state(name):
        stage, *words = moved_command(release, name)
        return accepted_plan(moved / name, compose_stage(stage, [*words, "resume=redo"]).values, "redo").state

    names = {"rm", "merge", "ppo", "evaluate"} & read_json(release, "commands.json").keys()
    assert {name: state(name) for name in names} == dict.fromkeys(names, "finished")
    assert len(open_reward(moved / "rm").score(["red"], ["cat"])) == 1
    (box,) = make_chain(read_runs([moved / "ppo"]))[-1]
    assert [parent.key for _, parent in box.parents] == [str(moved / "sft"), str(moved / "merge")]
    Path("pairs.jsonl").write_text(json.dumps({"prompt": "a", "chosen": "b", "rejected": "c"}))
    assert state("rm") == "changed"


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.5.0"])
def test_moved_runs_of_a_release_resume(release, moved, starts):
    rewind(moved / "ppo")
    assert cli.main(["ppo", "run_dir=scratch/ppo"]) == 0, "its stored paths are followed"
    assert starts == ["resumed"]
    assert read_manifest(moved / "ppo")["parents"][0]["run_dir"] == str(moved / "sft")


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("release", ["0.5.0"])
def test_a_checkpoint_becomes_a_model_between_two_moves(release, moved):
    checkpoint = "rm/checkpoints/step_00000002"
    prepare_checkpoint(str(moved / checkpoint))
    runs = moved.rename(moved.with_name("again"))
    assert find_readable(str(runs / checkpoint)).base == str(runs / "sft/model")
    assert Outdated().reasons(runs / checkpoint) == []


@pytest.mark.parametrize("release", [RELEASES[0], RELEASES[-1]])
def test_an_adapter_takes_only_its_own_base(release, tmp_path):
    original = tmp_path / "original"
    unpack(release, original)
    shutil.rmtree(original / "runs/export", ignore_errors=True)  # the same model, which would serve as the base
    copy = shutil.copytree(original, tmp_path / "copy")
    adapters = [copy / "runs/rm", shutil.copytree(copy / "runs/rm/model", copy / "runs/rm/last_policy")]
    assert {find_readable(str(adapter)).base for adapter in adapters} == {str(copy / "runs/sft/model")}
    (copy / "runs/sft/model/model.safetensors").write_text("other weights")
    for adapter in adapters:
        with pytest.raises(ModelError, match="copy/runs/sft/model is not the model"):
            find_readable(str(adapter))
    # A run that was moved alone passes over another run of its base's name.
    lodger = (original / "runs/rm").rename(copy / "runs/lodger")
    assert find_readable(str(lodger)).base == str(original / "runs/sft/model")
    lodger.rename(original / "runs/rm")
    (original / "runs/sft").rename(original / "runs/renamed")
    found = Path(find_readable(str(original / "runs/rm")).base)  # other runs have the same model
    assert digest_tree(found) == digest_tree(original / "runs/renamed/model")


@pytest.fixture(params=["files", "digest"])
def adapter(request, tmp_path):
    """A policy's adapter on runs/sft. Its run has recorded the base's files, or only their digest as up to 0.4.0."""
    unpack("0.5.0", tmp_path / "project")
    run_dir = tmp_path / "project/runs/rm"
    manifest = read_manifest(run_dir) | {"started": "2100-01-01T00:00:00+00:00"}
    manifest["output"]["task"] = "causal_lm"
    if request.param == "digest":
        del manifest["made_from"]
    write_json(run_dir / "manifest.json", manifest)
    return run_dir


@pytest.mark.parametrize("name", ["README.md", "generation_config.json", "config.json", "tokenizer_config.json"])
def test_a_policy_adapter_needs_only_the_weights_of_its_base(adapter, name):
    base = adapter.with_name("sft") / "model"
    (base / name).write_text("{}")
    assert find_readable(str(adapter)).base == str(base)
    is_harmless = name in ("README.md", "generation_config.json") and "made_from" in read_manifest(adapter)
    assert was_raised("changed_input") != is_harmless
    (base / "model.safetensors").write_text("other weights")
    os.utime(base / "model.safetensors", (5e9, 5e9))
    with pytest.raises(ModelError, match="is not the model"):
        find_readable(str(adapter))


def test_a_reward_adapter_needs_its_base_config_but_no_generation_config(tmp_path):
    unpack("0.5.0", tmp_path / "project")
    runs = tmp_path / "project/runs"
    (runs / "sft/model/generation_config.json").write_text("{}")
    assert find_readable(str(runs / "rm")).base == str(runs / "sft/model")
    (runs / "sft/model/config.json").write_text("{}")
    with pytest.raises(ModelError, match="is not the model"):
        find_readable(str(runs / "rm"))
