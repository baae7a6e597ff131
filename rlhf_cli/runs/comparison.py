"""Gather the facts about a stored run and a command, from which the table in store/decision.py decides."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from rlhf_cli.errors import CheckpointError
from rlhf_cli.options.schema import STAGES
from rlhf_cli.runs.differences import Differences, compare_options
from rlhf_cli.runs.input_files import record_inputs, recorded_inputs
from rlhf_cli.runs.inputs import ComparedInput, Upcoming
from rlhf_cli.runs.manifest import accept_code_edits, reads_model_again
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.decision import Fact
from rlhf_cli.store.judgements import has_judgements, has_stale_results
from rlhf_cli.store.layout import has_checkpoint, has_iterations, has_parts
from rlhf_cli.store.upgrade import retyped_tables


class Command(Protocol):
    """A composed config, as far as the store needs it."""

    @property
    def values(self) -> dict[str, Any]:
        """The nested config, with the stored run's values for the options that the command does not set."""

    @property
    def commanded(self) -> Collection[str]:
        """The options that it sets itself."""

    @property
    def is_valid(self) -> bool: ...

    def spelled(self, key: str) -> str:
        """Return the user's name for an option."""

    def over(self, run_dir: Path | None) -> Self:
        """Compose it again with the stored values of another run, or of none."""


class RunComparison(NamedTuple):
    """The facts, with the details that messages need.

    Attributes:
        increases: A note for each option that makes training longer.
        outdated: A line for each input that has other content, or is about to.
    """

    facts: Fact
    options: Differences
    increases: list[str]
    outdated: list[str]


def compare(run: StoredRun, command: Command, upcoming: Upcoming) -> RunComparison:
    """Compare a command with a run that has made progress. Raises ConfigError if its config is corrupt."""
    values = command.values
    resume = values["resume"]
    stage = STAGES[values["stage"]]
    options = compare_options(run, values, command.commanded, command.spelled)
    increases = [note for name, note in options.changes.items() if not name.startswith(stage.may_change)]
    is_judged = has_judgements(run.path)
    inputs = []
    if (run.is_complete or is_judged or resume == "redo") and not options.conflicts:
        accepts_edits = resume == "edited" and stage.trains and bool(options.changes or run.missing_result)
        inputs = _binding(run.compare_inputs(values, upcoming), tuple(options.changes), accepts_edits)
    outdated = [f"{command.spelled(entry.input.option)}: {_describe(entry)}" for entry in inputs if entry.differs]
    holds = {
        Fact.REDO: resume == "redo",
        Fact.KEEP: resume == "keep",
        Fact.TRAINS: stage.trains,
        Fact.REPEATS: stage.repeat_note,
        Fact.UPLOADS: values.get("export", {}).get("push_to_hub"),
        Fact.COMPLETE: run.is_complete and not has_stale_results(run.path),
        Fact.LOST: run.missing_result,
        Fact.CHECKPOINT: has_checkpoint(run.path),
        Fact.PARTS: has_parts(run.path),
        Fact.JUDGED: is_judged,
        Fact.OTHER_STAGE: run.config["stage"] != stage.stage,
        Fact.CONFLICTS: options.conflicts,
        Fact.CHANGES: options.changes,
        Fact.LONGER: increases,
        Fact.OUTDATED: outdated,
        Fact.INPUT_MISSING: any(entry.state == "missing" for entry in inputs),
    }
    facts = Fact(sum(fact.value for fact, is_true in holds.items() if is_true))
    return RunComparison(facts, options, increases, outdated)


def _binding(inputs: list[ComparedInput], changed: tuple[str, ...], accepts_edits: bool) -> list[ComparedInput]:
    """Drop the inputs that the stage itself deals with: those of changed options, and code that may be edited."""
    inputs = [entry for entry in inputs if not entry.input.option.startswith(changed)]
    return [entry for entry in inputs if not (accepts_edits and entry.input.kind == "code")]


def _describe(entry: ComparedInput) -> str:
    change = "is replaced by an earlier stage" if entry.state == "upcoming" else "has changed"
    return f"{entry.input.path} {change}"


def require_resumable(run: StoredRun, values: dict[str, Any], upcoming: Upcoming | None = None) -> None:
    """Raise CheckpointError if saved work would continue with other frozen models or other code.

    The ranks ask again, since they may restart days later. They alone can compare data, by its tokens.
    """
    if run.has_saved_work and values["resume"] != "edited" and (tables := retyped_tables(run.manifest, values)):
        problem = f"the code of {run.path} now gets the numbers in {tables[0]} as values, and no longer also as text"
        raise CheckpointError(f"{problem}; adapt it if it expects strings, and set resume=edited")
    if not (has_checkpoint(run.path) or has_iterations(run.path)):
        return
    for named, state in run.compare_inputs(values, upcoming):
        is_frozen = named.kind in ("model", "base") and (named.option != "model.path" or reads_model_again(values))
        if state == "upcoming" and (is_frozen or named.kind == "data"):
            problem = f"{run.path} was started from {named.path}, which an earlier stage replaces"
            raise CheckpointError(f"{problem}; set resume=redo to train it again")
        if is_frozen and state == "changed":
            problem = f"{named.path} has changed since {run.path} was started from it"
            advice = "restore it, name the original (it may be in .replaced/), or set resume=redo to start over"
            raise CheckpointError(f"{problem}; {advice}")
        if is_frozen and run.inputs[named.option].may_differ(named, state):
            problem = f"{named.path} no longer has the files with which {run.path} was started"
            raise CheckpointError(f"{problem}; restore them, or use another run_dir")
    records = record_inputs(values, recorded_inputs(run.path, run.manifest))
    accept_code_edits(run.path, values, run.manifest, records, is_resumed=True)
