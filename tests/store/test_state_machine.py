"""What holds after any sequence of commands, failures, kills, moves and cleaning.

- No finished result is lost.
- A copy of a model has the outputs that it had when it was saved.
- A resumable run stays resumable.
- The predicted action is the executed one.
- A result does not depend on what its directory held, unless it was extended.
- Every judgement ever saved is read by the next `rm`, unless the user has removed it.

RLHF_TEST_SEED=1 tries other sequences.
"""

import json
import os
import shutil
import tempfile
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from rlhf_cli.commands.chain.check import check_chain
from rlhf_cli.common.files import read_yaml, whole_rows, write_rows
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import CheckpointError, ConfigError, DataError, ModelError
from rlhf_cli.options.schema import PreferenceDataConfig
from rlhf_cli.runs import comparison, plan
from rlhf_cli.store import artifacts, cleaning, needed
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.versions import is_set_aside
from tests.support.stand_in_project import FAILURES, KILLS, Killed, load, stand_in_project, weights_in
from tests.support.studies import Raters

FULL_RUNS = ("runs/full/a", "runs/full/b")
ADAPTERS = ("elsewhere/lora", "runs/lora/c")
BRANCH = "runs/full/branch"
READER = "runs/full/reader"
LABELS = "runs/full/labels"
RESPONSES = Path("responses.jsonl")
SHOWN_LIMIT = "generation.max_new_tokens=256"  # as every run measures it
SEEDS = st.integers(1, 3)
FAULTS = st.none() | st.sampled_from(FAILURES + KILLS)
RESUMES = st.sampled_from(["redo", "auto", "keep"])
LIMITS = st.sampled_from([1, 2, None])  # of each rater's judgements in one command


def is_complete(run):
    path = Path(run, "manifest.json")
    return path.is_file() and json.loads(path.read_text())["status"] == "complete"


def results_of(name):
    """Return the complete versions of a run, without the set-aside ones whose weights were cleaned."""
    run = Path(name)
    earlier = [path for path in run.parent.glob(f".replaced/{run.name}.*") if any(path.glob("model/*.safetensors"))]
    return [path for path in (run, *earlier) if is_complete(path)]


def identity(run):
    """Return what tells a directory from another that has taken its place."""
    return run.stat().st_ino if run.exists() else None


def has_trained(run):
    return (run / "metrics.jsonl").is_file()


def predicted(words):
    try:
        return check_chain(["grpo"], list(words))[0].plan.state
    except ConfigError:
        return "rejected"


def references():
    """Return, for each current run with a checkpoint, whether the model that it started from still exists."""
    models = {weights_in(file.parent).checksum for file in Path().rglob("model.safetensors")}
    states = [state for state in Path().rglob("checkpoints/step_*/policy") if not is_set_aside(state.parents[2])]
    return {identity(state.parents[2]): weights_in(state).origin in models for state in states}


def kill():
    raise Killed


def pairs_for_rm():
    """Return (rater, prompt, (chosen, rejected)) of each row that `rlhf rm` reads."""
    data = PreferenceDataConfig(path=LABELS)
    pairs = []
    for _, row in parsed_rows(data, open_sources(data, LABELS)):
        pairs.append((row.columns["rater"], row.prompt[0].content, (row.chosen[0].content, row.rejected[0].content)))
    return sorted(pairs)


class Runs(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.root = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))
        self.project = self.stack.enter_context(stand_in_project(self.root / "project"))
        self.commands = {}  # by name: the arguments of its last `Project.train`
        self.newest = {}  # by name: the weights of its newest finished result
        self.copies = {}  # by folder: the weights that were copied there
        self.num_moves = 0
        self.references = {}
        self.raters = Raters()
        self.names = ["one"]  # annotate.raters
        self.labels_are_stale = False  # after a kill or an edit, until the command is repeated
        self.change_responses(3, "bad")
        self.project.command = partial(self.predict_and_run, self.project.command)

    def teardown(self):
        self.stack.close()

    def predict_and_run(self, command, *words, fault=None):
        """Compare a chain's prediction with what happens to the directories."""
        (run,) = (Path(word.removeprefix("run_dir=")) for word in words if word.startswith("run_dir="))
        prediction = predicted(words)
        before = identity(run) if has_trained(run) else None
        set_aside = [identity(version) for version in run.parent.glob(f".replaced/{run.name}.*")]
        num_jobs = self.project.num_jobs
        try:
            has_succeeded = command(*words, fault=fault)
        except ConfigError, CheckpointError:
            self.the_prediction_holds(prediction, "rejected")
            raise
        if identity(run) in set_aside:
            action = "set aside"
        elif identity(run) != before:
            action = "changed" if before else "new"
        else:
            action = "unfinished" if self.project.num_jobs > num_jobs else "finished"
        self.the_prediction_holds(prediction, action)
        return has_succeeded

    def the_prediction_holds(self, prediction, action):
        assert prediction == action

    def the_command_alone_decides(self, name, words, options):
        """The limit of prompts is what the context leaves after a typed limit of responses, or else three quarters."""
        weights = load(name)
        assert weights.seed == options["seed"]
        if name != BRANCH:  # which has its parent's settings
            assert weights.prompt_limit == (2048 - 256 if SHOWN_LIMIT in words else 1536)
            assert weights.steps == 2 or read_manifest(Path(name))["extended_from"]

    def start(self, name, *words, fault=None, **options):
        self.commands[name] = (words, options)
        if SHOWN_LIMIT not in words:
            words = (*words, "generation.max_new_tokens=measured")
        try:
            has_succeeded = self.project.train(name, *words, fault=fault, **options)
        except ConfigError, CheckpointError:
            assert name not in FULL_RUNS, "only a run whose parent is unfinished or has changed may be rejected"
            return
        assert has_succeeded or fault
        if has_succeeded:
            self.the_command_alone_decides(name, words, options)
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
        self.use_a_model_as_a_reference(data, "kill after a step")
        self.annotate("redo", 2)
        self.copy_a_model(data)

    @rule(name=st.sampled_from(FULL_RUNS), seed=SEEDS, save_every=st.sampled_from([1, 0]))
    def train(self, name, seed, save_every):
        self.start(name, seed=seed, save_every=save_every)

    @rule(data=st.data(), seed=SEEDS)
    def redo(self, data, seed, fault=None):
        """With the same seed this resumes a run, and with an earlier one it restores a run."""
        name = self.draw_name(data)
        words, options = self.commands[name]
        self.start(name, *words, fault=fault, **options | {"seed": seed})

    @rule(data=st.data())
    def type_or_omit_a_shown_value(self, data):
        name = self.draw_name(data)
        words, options = self.commands[name]
        self.start(name, *sorted({*words} ^ {SHOWN_LIMIT}), **options)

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

    @rule(data=st.data(), fault=st.sampled_from(["kill after a step", None]))
    def use_a_model_as_a_reference(self, data, fault):
        models = [*filter(is_complete, FULL_RUNS), *sorted(Path("runs/full").glob("[ab]/checkpoints/step_*"))]
        if models:
            self.start(READER, model=data.draw(st.sampled_from(models)), seed=1, fault=fault)

    def train_adapter(self, data, name, bases):
        if bases:
            base = data.draw(st.sampled_from(bases))
            self.start(name, "lora.enabled=true", model=base, seed=1)
            assert load(name).origin == load(base).checksum

    @rule(data=st.data())
    def copy_a_model(self, data):
        if names := [name for name in sorted(self.newest) if is_complete(name)]:
            name = data.draw(st.sampled_from(names))
            folder = Path(f"releases/v{len(self.copies)}")
            shutil.copytree(Path(name, "model"), folder)
            self.copies[folder] = load(name)

    @rule(data=st.data(), name=st.sampled_from(ADAPTERS), parent=st.sampled_from(FULL_RUNS))
    def copy_an_adapter_and_retrain_its_base(self, data, name, parent):
        if is_complete(parent):
            self.train_adapter(data, name, [parent])
            self.copy_a_model(drawing(name))
            self.train(parent, seed=load(parent).seed % 3 + 1, save_every=1)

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

    @rule(num_prompts=st.integers(2, 5), worse=st.sampled_from(["bad", "no"]))
    def change_responses(self, num_prompts, worse):
        texts = ("better", worse)
        write_rows(RESPONSES, [{"prompt": f"q{i}", "response": text} for i in range(num_prompts) for text in texts])

    @rule(resume=RESUMES, most=LIMITS)
    def annotate(self, resume, most, *words, then=lambda: None):
        names = f"annotate.raters=[{','.join(self.names)}]"
        command = (f"data.path={RESPONSES}", f"run_dir={LABELS}", "annotate.repeats=0", names, f"resume={resume}")
        self.raters.annotate(*command, *words, most=most, then=then)
        self.labels_are_stale = False

    @rule(resume=RESUMES, most=LIMITS)
    def kill_the_annotation(self, resume, most):
        self.labels_are_stale = True
        with suppress(Killed):
            self.annotate(resume, most, then=kill)

    @rule(resume=RESUMES, option=st.sampled_from(["annotate.mode=rank", "data.limit=2"]))
    def annotate_with_a_conflicting_option(self, resume, option):
        with pytest.raises(ConfigError):
            self.annotate(resume, None, option)

    @rule(resume=RESUMES, most=LIMITS)
    def add_or_remove_a_rater(self, resume, most):
        self.names = sorted({*self.names} ^ {"two"})
        self.annotate(resume, most)

    @rule(data=st.data(), removes=st.booleans())
    def edit_a_judgement(self, data, removes):
        """The first one stays, so that there is always a row to read."""
        path = Path(LABELS, "judgements.jsonl")
        lines = whole_rows(path, "")
        saved = self.raters.saved
        number = data.draw(st.integers(0, len(lines) - 1))
        if removes and number:
            del lines[number], saved[number]
        else:
            lines[number]["answer"]["ranks"].reverse()
            saved[number] = (*saved[number][:2], saved[number][2][::-1])
        write_rows(path, lines)
        self.labels_are_stale = True

    @invariant()
    def rm_reads_every_judgement(self):
        """Stale results may be rejected instead."""
        expected = sorted(judgement for judgement in self.raters.saved if judgement[0] in self.names)
        with suppress(DataError) if self.labels_are_stale else nullcontext():
            assert pairs_for_rm() == expected, "a judgement is lost"

    @invariant()
    def results_load_and_the_newest_exists(self):
        for name, weights in self.newest.items():
            loaded = [load(run) for run in results_of(name)]
            assert weights in loaded, f"the newest result of {name} is lost"

    @invariant()
    def copies_keep_their_outputs(self):
        """`load` compares an adapter's base with the one that it was trained on."""
        for folder, weights in self.copies.items():
            assert load(folder) == weights

    @invariant()
    def a_resumable_run_keeps_its_reference(self):
        now = references()
        assert all(now[run] for run in now if self.references.get(run)), "a run can no longer resume"
        self.references = now


def drawing(*values):
    """Stand in for Hypothesis's `data`."""
    return mock.Mock(**{"draw.side_effect": values})


@pytest.fixture
def machine():
    """For the shortest sequence that puts each invariant at risk, which random ones seldom reach."""
    runs = Runs()
    runs.train(FULL_RUNS[0], seed=1, save_every=1)
    yield runs
    runs.teardown()


def test_extending_a_run_leaves_its_reader_resumable(machine):
    machine.use_a_model_as_a_reference(drawing(f"{FULL_RUNS[0]}/checkpoints/step_00000001"), "kill after a step")
    machine.a_resumable_run_keeps_its_reference()
    machine.extend(drawing(FULL_RUNS[0]), None)
    machine.a_resumable_run_keeps_its_reference()
    assert machine.project.command(f"run_dir={READER}")


def test_it_is_predicted_that_a_run_cannot_resume_on_another_reference(machine):
    machine.use_a_model_as_a_reference(drawing(FULL_RUNS[0]), "kill after a step")
    machine.redo(drawing(FULL_RUNS[0]), seed=2)
    machine.extend(drawing(READER), None)
    assert machine.project.command(f"run_dir={READER}", "model.path=runs/full/.replaced/a.1")


def test_typing_a_shown_value_gives_the_result_of_a_new_directory(machine):
    for _ in range(2):
        machine.type_or_omit_a_shown_value(drawing(FULL_RUNS[0]))
    assert machine.project.num_steps == 4, "the first run is restored"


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
@pytest.mark.parametrize("num_examples", [3, pytest.param(40, marks=pytest.mark.exhaustive)])
def test_no_sequence_of_steps_loses_a_result(num_examples):
    explore(num_examples)


def test_it_finds_cleaning_that_deletes_the_model_of_a_checkpoint(machine, monkeypatch):
    """Release 0.6.0 took that model for a part of the checkpoint, and kept it only for a reader nearby."""
    own_files = cleaning._own_files

    def with_model(folder):
        is_step = folder.name.startswith("step_")
        return [path for path in folder.rglob("*") if path.is_file()] if is_step else own_files(folder)

    monkeypatch.setattr(cleaning, "_own_files", with_model)
    monkeypatch.setattr(needed, "has_model", lambda checkpoint: False)
    machine.use_a_checkpoint_as_a_base(drawing(f"{FULL_RUNS[0]}/checkpoints/step_00000001"), ADAPTERS[0])
    machine.clean(drawing(["runs"]))
    with pytest.raises(ModelError, match=r"base model is missing .*step_"):
        machine.results_load_and_the_newest_exists()


def test_it_finds_cleaning_that_ignores_an_unfinished_replacement(machine, monkeypatch):
    monkeypatch.setattr(needed, "is_superseded", is_set_aside)
    machine.fail(drawing(FULL_RUNS[0]), 2, FAILURES[0])
    machine.clean(drawing(["runs"]))
    with pytest.raises(AssertionError, match="the newest result of"):
        machine.results_load_and_the_newest_exists()


def test_a_copied_adapter_finds_its_base_after_retraining_cleaning_and_moves(machine):
    steps = [
        partial(machine.copy_an_adapter_and_retrain_its_base, drawing(FULL_RUNS[0]), ADAPTERS[0], FULL_RUNS[0]),
        partial(machine.clean, drawing(["runs"])),
        partial(machine.copy_an_adapter_and_retrain_its_base, drawing(FULL_RUNS[0]), ADAPTERS[1], FULL_RUNS[0]),
        partial(machine.use_a_result_as_a_base, drawing(FULL_RUNS[0]), ADAPTERS[0]),
        partial(machine.copy_a_model, drawing(ADAPTERS[0])),
        partial(machine.move, FULL_RUNS[0]),
        partial(machine.move, None),
    ]
    for step in steps:
        step()
        machine.copies_keep_their_outputs()


def test_it_finds_a_copied_adapter_that_names_its_base_only_by_its_path(machine, monkeypatch):
    """As those of release 0.9.0 do."""
    monkeypatch.setattr(artifacts, "read_base_record", lambda adapter: {})
    monkeypatch.setattr(artifacts, "_is_newer", lambda base, adapter: False)  # as after a copy that renews the times
    machine.copy_an_adapter_and_retrain_its_base(drawing(FULL_RUNS[0]), ADAPTERS[0], FULL_RUNS[0])
    with pytest.raises(AssertionError, match="has got another base"):
        machine.copies_keep_their_outputs()


def test_labels_survive_new_responses_a_kill_and_a_correction(machine):
    steps = [
        partial(machine.annotate, "redo", 1),
        partial(machine.kill_the_annotation, "redo", 1),
        partial(machine.change_responses, 4, "no"),
        partial(machine.add_or_remove_a_rater, "redo", None),
        partial(machine.edit_a_judgement, drawing(1), False),
        partial(machine.clean, drawing(["runs"])),
        partial(machine.add_or_remove_a_rater, "redo", None),
    ]
    for step in steps:
        step()
        machine.rm_reads_every_judgement()


def test_it_finds_a_redo_that_sets_judgements_aside(machine, monkeypatch):
    """Release 0.9.0 replaced such a run like any other."""
    monkeypatch.setattr(comparison, "has_judgements", lambda run_dir: False)
    monkeypatch.setattr(plan, "_require_movable", lambda run_dir, values: None)
    machine.annotate("redo", None)
    machine.change_responses(4, "bad")
    machine.annotate("redo", 1)
    with pytest.raises(AssertionError, match="a judgement is lost"):
        machine.rm_reads_every_judgement()
