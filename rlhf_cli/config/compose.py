"""From the words of a command line to a stage's checked config.

The layers are the defaults, the stored run, the files in the order of Hydra's defaults list, the shared arguments, the
stage's arguments, and a program's assignments. `config/merge.py` merges them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.common.secrets import HIDDEN, is_secret
from rlhf_cli.config import automatic
from rlhf_cli.config.branch_point import continued_run, with_branch_point
from rlhf_cli.config.choices import Origin, started_at
from rlhf_cli.config.deepspeed_file import changes_since
from rlhf_cli.config.layers import BY_STAGE, USER, VARS, Source, split_unknown, unknown_options
from rlhf_cli.config.line_breaks import with_line_breaks
from rlhf_cli.config.merge import Merged
from rlhf_cli.config.request import Draft, merge_request, read_request
from rlhf_cli.config.reward_run import with_reward_of_run
from rlhf_cli.config.spelling import Spelling, canonical
from rlhf_cli.config.stored import over_run
from rlhf_cli.config.switches import (
    unread_normalize,
    unread_options,
    with_iterations_of_epochs,
    with_lora_on,
    without_shared_clip,
)
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.block import as_arguments
from rlhf_cli.options.automatic.composed import PlannedCommand, read_chosen
from rlhf_cli.options.automatic.table import composed_options
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.edits import option_in
from rlhf_cli.options.schema.unread import reset_unread
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.runs.variables import strings
from rlhf_cli.store.policies import with_sweep_runs


class Composed(NamedTuple):
    """A config with everything that is wrong with it.

    Attributes:
        config: The typed config, with defaults where a value does not fit.
        values: The same as plain values.
        recipe: The name for the run directory.
        problems: Words that cannot be right (typos, types, choices).
        unmet: What the sections' checks find, required values among it.
        origin: Its layers, and the files and groups that the user named.
        notes: For the user, about hidden presets, and stored values that replace today's defaults.
        spelling: The user's names for options.
        fresh: Composes the same request without the values of the stored run, or with those of `stored_run`.
        resumed: The run whose stored values it has.
        unread: Warnings about options whose switch is off.
    """

    config: Any
    values: dict[str, Any]
    problems: list[Problem]
    unmet: list[Problem]
    origin: Origin
    notes: list[str]
    spelling: Spelling
    fresh: Callable[..., Composed]
    draft: Draft
    resumed: Path | None
    unread: list[Problem]
    recipe: str | None = None

    def warn(self) -> None:
        """Warn where the run, even a finished one, is not what the command describes."""
        for problem in self.unread:
            notify("ignored_option", str(problem))

    @property
    def planned(self) -> PlannedCommand:
        return PlannedCommand(read_chosen(self.resumed) if self.resumed else self.origin.chosen, self.resumed)

    # The rest of the store's `Command`.

    @property
    def commanded(self) -> set[str]:
        merged = self.origin.merged
        return set(merged.stage.options) if self.draft.is_constructed else merged.options_from(Source.SHIPPED, *USER)

    @property
    def is_valid(self) -> bool:
        return not (self.problems or self.unmet)

    def spelled(self, key: str) -> str:
        return self.spelling.shown(key)

    def over(self, run_dir: Path | None) -> Composed:
        return self.fresh(stored_run=run_dir)


def compose_stage(
    stage_name: str,
    words: list[str],
    run_dir: Path | None = None,
    *,
    now: datetime | None = None,
    resumes: bool = True,
    stored_run: Path | None = None,
    chain: Sequence[str] = (),
) -> Composed:
    """Compose and check a config without stopping at the first problem.

    Args:
        words: The command line after the stage, e.g. ["conf=hh_rlhf_llama_7b", "optim.lr=1e-5", "--config-dir=conf"].
        run_dir: Overrides the config's (sweeps).
        now: The time of `${now:...}` for a new run; by default the present.
        resumes: Whether the stored values of a run in the run directory fill in what the user did not set.
        stored_run: Without `resumes`, another run whose stored values do so.
        chain: The stages that get the same words, if this one runs in a chain.

    Raises:
        ConfigError: With all problems, if a file cannot be read or `${...}` cannot be resolved.
    """
    stage = STAGES[stage_name]
    now = now or datetime.now()
    request = read_request(stage, words, chain)
    draft = merge_request(stage, request, now)
    config = draft.origin.merged.checked[0]
    resumed = resumed_run(config, run_dir) if resumes else stored_run
    if resumed and draft.origin.time:
        draft = merge_request(stage, request, started_at(resumed) or now)
    if draft.origin.merged.values["run_dir"] != config.run_dir:  # it keeps today's time
        merged = draft.origin.merged.with_options({"run_dir": config.run_dir})
        draft = draft._replace(origin=draft.origin._replace(merged=merged))
    fresh = partial(compose_stage, stage_name, list(words), run_dir, now=now, resumes=False, chain=chain)
    try:
        if not chain:  # whose earlier stage may yet finish the parent
            draft = with_branch_point(draft, resumed)
        composed = complete(with_named_runs(draft), resumed, fresh)
    except ConfigError as error:
        raise ConfigError([*draft.problems, *error.problems]) from None
    if not draft.is_readable:
        raise ConfigError(composed.problems)
    return composed._replace(recipe=request.name)


def with_named_runs(draft: Draft) -> Draft:
    """Fill in the reward of `reward.run`, and the runs of the sweeps among an evaluation's policies."""
    merged = draft.origin.merged
    merged, stale = with_reward_of_run(merged) if option_in(merged.values, "reward.run") else (merged, draft.stale)
    named = option_in(merged.values, "evaluate.policies") or []
    policies, notes = with_sweep_runs(named)
    if policies != named:
        merged = merged.with_options({"evaluate.policies": policies})
    return draft._replace(origin=draft.origin._replace(merged=merged), stale=stale, notes=[*draft.notes, *notes])


def complete(draft: Draft, resumed: Path | None, fresh: Callable[..., Composed]) -> Composed:
    """Add the layers of a branch's parent, of the rules and of the resumed run, and check the result."""
    requested = draft.origin.merged
    parent = continued_run(requested.checked[0])
    is_branch = bool(option_in(requested.values, "ppo.continue_from"))  # which trains the same weights as its parent
    merged, notes = (requested, []) if draft.is_lenient or is_branch else with_lora_on(requested)
    stored = StoredRun.open(resumed).config if resumed and requested.values["resume"] != "redo" else {}
    origin = draft.origin._replace(merged=without_shared_clip(with_line_breaks(merged, stored)))
    of_runs: list[str] = []
    if not draft.is_constructed:
        origin, of_runs = _with_rules(origin, parent)
    origin = origin._replace(merged=with_iterations_of_epochs(origin.merged))
    if resumed:
        merged, of_runs = over_run(origin, resumed, Source.STORED)
        of_runs += changes_since(resumed, origin.deepspeed_file, merged.values)
        origin = origin._replace(merged=merged, chosen=read_chosen(resumed))
    merged = origin.merged
    config, _, unmet = merged.checked
    errors, unread = unread_options(merged, draft.is_lenient, bool(resumed))
    if not resumed:
        errors += unread_normalize(merged)
    problems = [*draft.problems, *_value_problems(requested, merged), *_as_shown(requested, errors)]
    reported = {canonical(merged.stage, problem.key) for problem in problems}
    return Composed(
        config=copy.deepcopy(config),
        values=to_dict(config),
        problems=problems,
        unmet=_as_shown(requested, [problem for problem in unmet if problem.key not in reported]),
        origin=origin,
        notes=[*draft.notes, *notes, *of_runs],
        spelling=requested.spelling,
        fresh=fresh,
        draft=draft,
        resumed=resumed,
        unread=_as_shown(requested, unread),
    )


def _with_rules(origin: Origin, parent: Path | None) -> tuple[Origin, list[str]]:
    """Return the layers of a new run or a branch, and notes for the user."""
    before, notes = over_run(origin, parent, Source.INHERITED) if parent else (origin.merged, [])
    options, chosen = automatic.choose(origin, before, parent)
    merged = before.with_options(options, Source.RULE)
    if parent:
        differences = before.differences(merged.values)
        if changed := {key: differences[key] for key in composed_options(merged.stage.stage) if key in differences}:
            notes.append(f"{parent}: the branch has other automatic values: {as_arguments(changed)}")
        values = reset_unread(merged.stage.config, merged.values, merged.own_values)
        merged = merged.with_options(merged.differences(values))
    return origin._replace(merged=merged, chosen=chosen), notes


def _value_problems(requested: Merged, merged: Merged) -> list[Problem]:
    """Return the problems with unknown keys and with single values, of the command and then of a stored run."""
    stage = merged.stage
    written = [layer.spelled for layer in requested.layers if not layer.is_deletion]
    problems = [Problem(key, f"{message}; give the list first") for key, message in merged.unplaced.items()]
    for key, message in unknown_options(requested.spelling, split_unknown(stage.config, requested.raw)[1]):
        if f"${{{key}}}" in str(written):
            message += f". A value that exists only for ${{...}} goes under `{VARS}`: ${{{VARS}.{key}}}"
        elif any(key in other.options for other in STAGES.values()) and requested.place(key):
            message += f". A file for several stages lists them under `{BY_STAGE}`"
        problems.append(Problem(key, message))
    hidden = [key for key, text in strings(requested.values).items() if text == HIDDEN and is_secret(key)]
    problems += [Problem(key, "is masked in this copy of a config; give its value again") for key in hidden]
    unfit = requested.checked[1]
    problems = _as_shown(requested, problems + unfit)
    return problems + _as_shown(merged, [problem for problem in merged.checked[1] if problem not in unfit])


def _as_shown(merged: Merged, problems: list[Problem]) -> list[Problem]:
    """Return problems in the user's spelling, with their files and lines unless that is a shipped preset."""
    placed = []
    for problem in problems:
        layer = merged.layer(problem.key)
        if layer and layer.file and (layer.file.is_recipe or not layer.file.is_shipped):
            problem = problem._replace(message=f"{problem.message} (in {merged.place(problem.key)})")
        placed.append(problem)
    return merged.spelling.applied(placed)


def resumed_run(config: Any, run_dir: Path | None) -> Path | None:
    """The run directory that this config resumes, if any."""
    if run_dir is None and config.run_dir:
        run_dir = Path(config.run_dir).expanduser()
    return run_dir if run_dir and config.resume != "never" and StoredRun.open(run_dir).has_progress else None
