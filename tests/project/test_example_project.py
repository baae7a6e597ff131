"""examples/chain and `rlhf init`, which copies it: the script trains five stages, and later only those that changed."""

import os
import runpy
import subprocess
from pathlib import Path

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.files import read_yaml
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import flatten
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.pipeline_scripts import write_tool
from tests.support.run_files import write_config

EXAMPLE = ROOT / "examples" / "chain"
RUNS = ("sft", "rm", "rm_merged", "ppo", "raft")
CHAIN = f"conf={EXAMPLE}/conf/chain.yaml"
STAGES = ("sft", "rm", "merge-lora", "ppo", "raft")
SIZES = sorted(path.stem for path in EXAMPLE.glob("conf/size/*.yaml"))
EXPERIMENTS = sorted(path.stem for path in EXAMPLE.glob("conf/experiment/*.yaml"))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def run_script(tmp_path, quick_rank):
    write_tool(tmp_path / "tools" / "rlhf", '#!/bin/bash\nprintf "%s\\t" "$@"\necho')

    def run_script(*words):
        """Run the script's commands in this process. Returns when each run was finished."""
        variables = {"PATH": f"{tmp_path}/tools:/usr/bin:/bin"}
        arguments = ["size=tiny", f"vars.runs={tmp_path}/runs", *words]
        script = subprocess.run([EXAMPLE / "run.sh", *arguments], env=variables, capture_output=True, check=True)
        for line in script.stdout.decode().splitlines():
            assert main(line.strip().split("\t")) == 0
        assert all(read_manifest(tmp_path / "runs" / name)["status"] == "complete" for name in RUNS)
        return {name: (tmp_path / "runs" / name / "config.yaml").stat().st_mtime_ns for name in RUNS}

    return run_script


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_changed_option_repeats_exactly_the_stages_that_depend_on_it(run_script, capsys):
    first = run_script()
    assert run_script() == first
    second = run_script("stages.rm.optim.lr=1e-2")
    assert [name for name in RUNS if second[name] != first[name]] == ["rm", "rm_merged", "ppo", "raft"]
    assert run_script("stages.rm.optim.lr=1e-2") == second
    capsys.readouterr()
    assert main(["status"]) == 0
    assert capsys.readouterr().out.count(" complete ") == len(RUNS)


def options(stage, *words):
    composed = compose_stage(stage, list(words))
    assert composed.problems + composed.unmet == []
    return dict(flatten(composed.values))


def store_ppo_config(*words):
    """Write the config of the project's PPO run, from which the evaluation takes its reward."""
    composed = compose_stage("ppo", [CHAIN, *words])
    write_config(Path(composed.config.run_dir), composed.values)
    return composed.config


@pytest.mark.parametrize("experiment", [None, *EXPERIMENTS])
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.exhaustive_cases("*-careful", "small-*", "smollm2-brief", "gpus8-brief")
def test_the_evaluation_has_the_reward_of_training(size, experiment):
    words = [f"size={size}", *([f"+experiment={experiment}"] if experiment else [])]
    trained = store_ppo_config(*words, "stages.ppo.generation.max_new_tokens=48")
    evaluated = compose_stage("evaluate", [CHAIN, *words]).config
    assert evaluated.reward.sources == trained.reward.sources
    assert evaluated.reward.normalize == trained.reward.normalize
    has_stored_scale = size in ("tiny", "small") and experiment != "brief"
    assert evaluated.reward.normalizes_models == trained.reward.normalizes_models == has_stored_scale
    assert [*trained.reward.ignored(), *evaluated.reward.ignored()] == []
    assert evaluated.data.cell_types == trained.data.cell_types == "text"
    assert evaluated.generation.max_new_tokens == 48
    assert evaluated.evaluate.policies[0] == trained.model.path  # its scores set the scale of a normalized total


@pytest.mark.parametrize("experiment", EXPERIMENTS)
@pytest.mark.exhaustive_cases("careful")
def test_an_experiment_changes_only_ppo_and_has_its_own_directories(experiment):
    store_ppo_config()
    store_ppo_config(f"+experiment={experiment}")
    for stage in (*STAGES, "evaluate"):
        usual = options(stage, CHAIN)
        changed = options(stage, CHAIN, f"+experiment={experiment}")
        assert (changed != usual) == (changed["run_dir"] != usual["run_dir"]) == (stage in ("ppo", "evaluate"))


# --- sizes


@pytest.mark.parametrize(
    ("words", "exit_code", "is_suggested"),
    [("size=tiny", 0, True), ("size=tiny", 130, False), ("size=tiny --dry-run", 0, False), ("", 0, False)],
)
def test_a_finished_tiny_chain_suggests_the_default_size(words, exit_code, is_suggested, tmp_path):
    assert main(["init", "."]) == 0
    write_tool(tmp_path / "tools" / "rlhf", f"#!/bin/bash\nexit {exit_code}")
    variables = {"PATH": f"{tmp_path}/tools:/usr/bin:/bin"}
    done = subprocess.run(["./run.sh", *words.split()], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code
    assert done.stdout.endswith(" ./run.sh\n") == is_suggested


@pytest.mark.parametrize("size", ["small", "smollm2", "gpus8"])
@pytest.mark.parametrize("stage", ["sft", "rm"])
def test_held_out_rows_are_sampled_by_their_content(stage, size):
    assert options(stage, CHAIN, f"size={size}")["data.validation_split_percentage"] == "auto"


def test_a_size_chooses_its_own_held_out_rows():
    assert main(["init", "project"]) == 0
    size = Path("project/conf/size/small.yaml").read_text().replace("percentage: auto", "percentage: 7")
    Path("project/conf/size/own.yaml").write_text(size)
    assert options("sft", "conf=project/conf/chain.yaml", "size=own")["data.validation_split_percentage"] == 7


def test_the_toy_sizes_keep_their_released_options():
    released = {"launch.num_processes": 1, "train.seed": 1}
    policy = released | {"generation.max_new_tokens": 32, "reward.normalize": True, "optim.lr": 3e-4}
    expected = {
        "sft": released | {"data.template": "hh", "data.max_length": 96, "optim.lr": 3e-3},
        "rm": released | {"lora.enabled": True, "data.template": "hh", "data.max_length": 256, "optim.lr": 2e-3},
        "ppo": policy,
        "raft": policy,
    }
    for size in ("tiny", "small"):
        for stage, values in expected.items():
            actual = options(stage, CHAIN, f"size={size}")
            assert {key: actual[key] for key in values} == values


@pytest.mark.parametrize("stage", ["sft", "rm", "ppo", "raft"])
def test_the_size_for_8_gpus_equals_the_recipes_so_nothing_of_the_toy_is_in_it(stage):
    actual = options(stage, CHAIN, "size=gpus8")
    policy = ["model.path=runs/gpus8/sft", "reward.sources=[{path: runs/gpus8/rm_merged}]", "data.cell_types=text"]
    inputs = {
        "sft": ["model.path=Qwen/Qwen3-8B-Base"],
        "rm": ["model.path=runs/gpus8/sft", "lora=r16", "optim.lr=5e-5"],  # the recipe's own override for LoRA
    }
    shared = [f"data.path={actual['data.path']}", f"run_dir=runs/gpus8/{stage}"]
    if stage == "ppo":  # the recipe stays on-policy, as it was released
        shared.append("ppo.lag=1")
    if stage == "sft":  # the sample data has duplicates
        shared += ["data.deduplicate=true", "data.validation_split_percentage=auto"]
    assert actual == options(stage, "conf=qwen3_8b", *inputs.get(stage, policy), *shared)
    assert actual["launch.num_processes"] == 8


def test_every_size_composes_and_has_its_own_runs():
    directories = {}
    for size in (EXAMPLE / "conf/size").glob("*.yaml"):
        store_ppo_config(f"size={size.stem}")
        runs = [options(stage, CHAIN, f"size={size.stem}")["run_dir"] for stage in (*STAGES, "evaluate")]
        (directories[size.stem],) = {Path(run).parent.name for run in runs}
    assert directories == {"tiny": "tiny", "small": "chain", "smollm2": "smollm2", "gpus8": "gpus8"}


def test_no_option_is_both_in_the_chain_and_in_a_size():
    def keys(path):
        """The options of a file, once for each stage to which they apply."""
        written = [key for key, _ in flatten(read_yaml(path)) if key != "defaults"]
        stages = (*STAGES, "evaluate")
        return {key if key.startswith("stages.") else f"stages.{stage}.{key}" for key in written for stage in stages}

    conf = EXAMPLE / "conf"
    for size in (conf / "size").rglob("*.yaml"):
        assert keys(size) & keys(conf / "chain.yaml") == set(), size
    for size in ("tiny", "small"):
        assert keys(conf / f"size/{size}.yaml") & keys(conf / "size/shared/toy.yaml") == set()


# --- the reward file


@pytest.mark.parametrize("place", ["checkout", "project", "beside the project"])
def test_the_script_finds_the_reward_and_the_data_in_a_checkout_and_in_a_moved_project(place, tmp_path, monkeypatch):
    assert main(["init", str(tmp_path / "first")]) == 0
    project = (tmp_path / "first").rename(tmp_path / "it's moved")
    script, start, home, source = {
        "checkout": ("examples/chain/run.sh", ROOT, ROOT, EXAMPLE),
        "project": ("./run.sh", project, project, project),
        "beside the project": (project / "run.sh", tmp_path, project, project),
    }[place]
    write_tool(tmp_path / "tools" / "rlhf", '#!/bin/bash\nprintf "%s\\t" "$PWD" "$@"\necho')
    variables = {"PATH": f"{tmp_path}/tools:/usr/bin:/bin"}
    printed = subprocess.check_output([script, "+experiment=brief"], cwd=start, env=variables, text=True)
    call = printed.strip().split("\t")
    assert call[:7] == [str(home), "chain", *STAGES]

    monkeypatch.chdir(home)
    config = compose_stage("ppo", call[7:]).config
    assert Path(config.data.path).is_file()
    function = config.reward.sources[1]
    assert Path(function.path).resolve() == source / "reward.py"
    assert not Path(function.path).is_absolute()
    assert runpy.run_path(function.path)[function.function](["?", "?"], ["Yes.", "It is so."]) == [-1, -2]


# --- rlhf init


def test_init_keeps_other_files_and_prints_the_next_commands(tmp_path, capsys):
    project = tmp_path / "my project"
    (project / "conf").mkdir(parents=True)
    (project / "conf/mine.yaml").write_text("mine")
    assert main(["init", str(project)]) == 0
    assert (project / "conf/mine.yaml").read_text() == "mine"
    assert f"  cd '{project}'\n  ./run.sh " in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["file", "dangling link"])
@pytest.mark.parametrize("name", ["project", "project/run.sh", "project/data", "project/data/quickstart/sft.jsonl"])
def test_init_writes_nothing_if_something_is_in_the_way(name, kind, tmp_path, capsys):
    obstacle = tmp_path / name
    obstacle.parent.mkdir(parents=True, exist_ok=True)
    if kind == "file":
        obstacle.write_text("mine")
    else:
        obstacle.symlink_to(tmp_path / "nowhere")
    before = sorted(tmp_path.rglob("*"))
    assert main(["init", str(tmp_path / "project")]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert error.startswith(f"error: {obstacle} ")
    assert sorted(tmp_path.rglob("*")) == before
    assert obstacle.is_symlink() or obstacle.read_text() == "mine"


def test_init_writes_nothing_if_a_directory_is_not_writable(tmp_path, monkeypatch, capsys):
    locked = tmp_path / "data"
    locked.mkdir()
    monkeypatch.setattr(os, "access", lambda path, mode: path != locked)  # permissions do not bind root
    assert main(["init", str(tmp_path)]) == 2
    assert capsys.readouterr().err.startswith(f"error: {locked} ")
    assert list(tmp_path.rglob("*")) == [locked]
