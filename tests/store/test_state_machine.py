"""No sequence of commands, failures, kills, moves and cleaning loses a finished result.

RLHF_TEST_SEED=1 tries other sequences.
"""

import json
import os
import tempfile
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from rlhf_cli.errors import CheckpointError, ConfigError, ModelError
from rlhf_cli.files import read_yaml
from rlhf_cli.store import cleaning
from rlhf_cli.store.versions import is_set_aside
from tests.support.stand_in_project import FAILURES, KILLS, load, stand_in_project

FULL_RUNS = ("runs/full/a", "runs/full/b")
ADAPTERS = ("elsewhere/lora", "runs/lora/c")
BRANCH = "runs/full/branch"
SEEDS = st.integers(1, 3)
FAULTS = st.none() | st.sampled_from(FAILURES + KILLS)


def is_complete(run):
    path = Path(run, "manifest.json")
    return path.is_file() and json.loads(path.read_text())["status"] == "complete"


def results_of(name):
    """Return the complete versions of a run, without the set-aside ones whose weights were cleaned."""
    run = Path(name)
    earlier = [path for path in run.parent.glob(f".replaced/{run.name}.*") if any(path.glob("model/*.safetensors"))]
    return [path for path in (run, *earlier) if is_complete(path)]


class Runs(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.root = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.project = self.stack.enter_context(stand_in_project(self.root / "project"))
        self.commands = {}  # by name: the arguments of its last `Project.train`
        self.newest = {}  # by name: the weights of its newest finished result
        self.num_moves = 0

    def teardown(self):
        self.stack.close()

    def start(self, name, *words, fault=None, **options):
        self.commands[name] = (words, options)
        try:
            has_succeeded = self.project.train(name, *words, fault=fault, **options)
        except (ConfigError, CheckpointError):
            assert name not in FULL_RUNS, "only a run whose parent is unfinished or has changed may be rejected"
            return
        assert has_succeeded or fault
        if has_succeeded:
            assert load(name).seed == options["seed"]
        self.note_result(name)

    def note_result(self, name):
        if is_complete(name):
            self.newest[name] = load(name)

    def draw_name(self, data):
        return data.draw(st.sampled_from(sorted(self.commands)))

    @initialize(data=st.data(), save_every=st.sampled_from([1, 0]))
    def first_runs(self, data, save_every):
        """Start with something to lose, since Hypothesis enables only some of the rules in each sequence."""
        self.start(FULL_RUNS[0], seed=1, save_every=save_every)
        self.use_a_checkpoint_as_a_base(data, ADAPTERS[0])

    @rule(name=st.sampled_from(FULL_RUNS), seed=SEEDS, save_every=st.sampled_from([1, 0]))
    def train(self, name, seed, save_every):
        self.start(name, seed=seed, save_every=save_every)

    @rule(data=st.data(), seed=SEEDS)
    def redo(self, data, seed, fault=None):
        """With the same seed this resumes a run, and with an earlier one it restores a run."""
        name = self.draw_name(data)
        words, options = self.commands[name]
        self.start(name, *words, fault=fault, **options | {"seed": seed})

    @rule(data=st.data(), seed=SEEDS, fault=st.sampled_from(FAILURES))
    def fail(self, data, seed, fault):
        self.redo(data, seed, fault)

    @rule(data=st.data(), seed=SEEDS, fault=st.sampled_from(KILLS))
    def kill(self, data, seed, fault):
        self.redo(data, seed, fault)

    @rule(data=st.data(), fault=FAULTS)
    def extend(self, data, fault):
        name = self.draw_name(data)
        if not Path(name, "config.yaml").is_file():
            return
        steps = read_yaml(Path(name, "config.yaml"))["ppo"]["num_iterations"] + 2
        must_start = name in FULL_RUNS and any(Path(name).glob("checkpoints/step_*"))
        with nullcontext() if must_start else suppress(ConfigError, CheckpointError):  # another may be outdated
            if self.project.extend(name, steps, fault):
                assert load(name).steps == steps
        self.note_result(name)

    @rule(parent=st.sampled_from(FULL_RUNS), seed=SEEDS, fault=FAULTS)
    def branch(self, parent, seed, fault):
        if is_complete(parent):
            self.start(BRANCH, f"ppo.continue_from={parent}", seed=seed, fault=fault)
            assert fault or load(BRANCH).origin == load(parent).checksum

    @rule(data=st.data(), name=st.sampled_from(ADAPTERS))
    def use_a_checkpoint_as_a_base(self, data, name):
        self.train_adapter(data, name, sorted(Path("runs/full").glob("[ab]/checkpoints/step_*")))

    @rule(data=st.data(), name=st.sampled_from(ADAPTERS))
    def use_a_result_as_a_base(self, data, name):
        self.train_adapter(data, name, [run for run in FULL_RUNS if is_complete(run)])

    def train_adapter(self, data, name, bases):
        if bases:
            base = data.draw(st.sampled_from(bases))
            self.start(name, "lora.enabled=true", model=base, seed=1)
            assert load(name).origin == load(base).checksum

    @rule(name=st.sampled_from([None, *FULL_RUNS, *ADAPTERS, BRANCH]))
    def move(self, name):
        """Rename a finished run, or else the whole project."""
        self.num_moves += 1
        if name and is_complete(name):
            moved = f"{name}_{self.num_moves}"
            Path(name).rename(moved)
            self.newest[moved] = self.newest.pop(name)
        else:
            os.chdir(Path.cwd().rename(self.root / f"project_{self.num_moves}"))

    @rule(data=st.data())
    def clean(self, data):
        runs = [path.parent for path in Path().rglob("config.yaml")]
        folders = sorted({folder for run in runs for folder in (run, *run.parents)})
        for folder in data.draw(st.lists(st.sampled_from(folders), min_size=1, max_size=3)):
            assert self.project.clean(folder) == 0

    @invariant()
    def results_load_and_the_newest_exists(self):
        for name, weights in self.newest.items():
            loaded = [load(run) for run in results_of(name)]
            assert weights in loaded, f"the newest result of {name} is lost"


def explore(num_examples):
    """Run the machine. A failure prints its steps; shrinking them would take minutes."""
    options = settings(
        max_examples=num_examples,
        stateful_step_count=25,
        database=None,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(seed(int(os.environ.get("RLHF_TEST_SEED", "0")))(Runs), settings=options)


@pytest.mark.slow
@pytest.mark.parametrize("num_examples", [15, pytest.param(100, marks=pytest.mark.exhaustive)])
def test_no_sequence_of_steps_loses_a_result(num_examples):
    explore(num_examples)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_it_finds_cleaning_that_deletes_the_model_of_a_checkpoint(monkeypatch):
    """Release 0.6.0 took that model for a part of the checkpoint, and kept it only for a reader nearby."""
    own_files = cleaning._own_files

    def with_model(folder):
        is_step = folder.name.startswith("step_")
        return [path for path in folder.rglob("*") if path.is_file()] if is_step else own_files(folder)

    monkeypatch.setattr(cleaning, "_own_files", with_model)
    monkeypatch.setattr(cleaning, "has_model", lambda checkpoint: False)
    with pytest.raises(ModelError, match=r"base model is missing .*step_"):
        explore(100)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_it_finds_cleaning_that_ignores_an_unfinished_replacement(monkeypatch):
    monkeypatch.setattr(cleaning, "is_superseded", is_set_aside)
    with pytest.raises(AssertionError, match="the newest result of"):
        explore(100)
