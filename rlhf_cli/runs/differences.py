"""Compare the options of a command with those of a stored run."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.secrets import is_secret
from rlhf_cli.options.automatic.afresh import resolve_afresh
from rlhf_cli.options.automatic.block import Lines, as_typed, repeated_values, visible
from rlhf_cli.options.automatic.optimization import BATCH, RATES
from rlhf_cli.options.automatic.resolver import Record
from rlhf_cli.options.automatic.rewards import KL_COEF, NORMALIZATION, NORMALIZED
from rlhf_cli.options.automatic.rule import Phase, is_automatic
from rlhf_cli.options.automatic.table import rules_of
from rlhf_cli.options.schema import STAGES, StageInfo, flatten, public, to_dict, written
from rlhf_cli.options.schema.building import collect
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.effects import CALL_OPTIONS, is_among, length_options, neutral_options
from rlhf_cli.options.schema.stages.ppo import AUTO_CAP
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.runs.variables import map_strings, strings
from rlhf_cli.store.manifest import (
    with_derived_values,
)

MICRO_BATCH = "train.micro_batch_size"


class Differences(NamedTuple):
    """How a command differs from a stored run.

    Attributes:
        changes: By option, a note for each one that calls for more work.
        conflicts: A line for each option that differs although it may not.
        values: The command's config. An automatic value that it only spells differently is as the run has stored it.
        rates: A line for each new learning rate that resume=edited accepts. Without it, they are also conflicts.
    """

    changes: dict[str, str]
    conflicts: list[str]
    values: dict[str, Any]
    rates: list[str]


@dataclass(frozen=True)
class EarlierValue:
    """The unknown value that a string with variables had in a run."""

    written: str

    def __repr__(self) -> str:
        return repr(self.written)


def compare_options(
    run: StoredRun, values: dict[str, Any], commanded: Collection[str], spelled: Callable[[str], str]
) -> Differences:
    """Compare values rather than spellings: paths by their content, and automatic options by what they stand for.

    A value from the environment is compared with its recorded digest. A secret has none, so it may change.

    Args:
        commanded: The options that the command sets itself.
        spelled: The name of an option in messages.
    """
    stage = STAGES[values["stage"]]
    config = collect(stage.config, values)[0]
    before, after = _meanings(run, values, config, commanded)
    neutral = neutral_options(config)
    conflicts: list[str] = []
    changes = {}
    for key in sorted(before.keys() | after.keys()):
        absent = "unset" if "_kwargs." in key else None  # None is not the default of a user's function
        was = before.get(key, absent)
        now = after.get(key, absent)
        if was == now or is_among(key, neutral) or (not was and not now and {} in (was, now)):
            continue
        name = spelled(key)
        if key in length_options(stage.config) and _is_higher(was, now):
            changes[name] = f"{name} is increased from {was} to {now}"
        elif key.startswith(stage.may_change):
            changes[key] = f"{key} has changed; {stage.change_note}"
        else:
            conflicts += _describe_change(name, was, now, run.path)
    rates = _new_rates(run, before, after, spelled) if changes or not run.is_complete else []
    if values["resume"] == "edited":
        conflicts = [line for line in conflicts if line not in rates]
    same = [key for key in _lasting_automatic_options(stage) if before.get(key) == after.get(key)]
    values = with_options(values, {key: option_in(run.config, key) for key in same})
    return Differences(changes, conflicts, values, rates)


def _new_rates(
    run: StoredRun, before: dict[str, Any], after: dict[str, Any], spelled: Callable[[str], str]
) -> list[str]:
    typed = [key for key in RATES if key in after and not is_automatic(key, after[key])]
    return [line for key in typed for line in _describe_change(spelled(key), before.get(key), after[key], run.path)]


def _is_higher(was: object, now: object) -> bool:
    return isinstance(was, int | float) and isinstance(now, int | float) and now > was


def _lasting_automatic_options(stage: StageInfo) -> list[str]:
    """Return the options that rules choose once for a whole training run."""
    rules = [rule for rule in rules_of(stage.stage) if rule.phase is not Phase.PLAN] if stage.trains else []
    return [key for rule in rules for key in rule.options]


def _meanings(
    run: StoredRun, values: dict[str, Any], config: Any, commanded: Collection[str]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the run's options and the command's by full key, in forms that are equal if they train alike."""
    stored = run.located_config(values)
    before = _compared(with_derived_values(_with_earlier_variables(stored, run, values), run.manifest))
    after = _compared(with_derived_values(values, run.manifest))
    if stored["stage"] != values["stage"]:
        return before, after
    record = Record.of(run.manifest)
    shown = repeated_values(dict(flatten(stored)), after, run.manifest)
    shown.pop(KL_COEF, None)  # its number has a meaning only together with the reward's scale
    before |= shown | _repeated_penalty(record.lines, after, commanded)
    if values["resume"] == "redo":  # any other command leaves what it does not set to the run
        for key, (was, now) in _chosen_differently(stored, config, record).items():
            before[key] = now if as_typed(was) == as_typed(now) else was
            after[key] = now
    return before, after


def _with_earlier_variables(stored: dict[str, Any], run: StoredRun, values: dict[str, Any]) -> Any:
    """Return a stored config in which a variable equals the command's value only if it had that value in the run."""
    references = strings(written(run.config))
    now = strings(values)
    earlier = {
        key: now[key] if is_same else EarlierValue(references[key])
        for key, is_same in run.compare_variables(values).items()
        if key in references
    }
    return map_strings(stored, earlier.get)


def _repeated_penalty(lines: Lines, after: dict[str, Any], commanded: Collection[str]) -> dict[str, Any]:
    """Return the command's KL penalty and reward scale, if it types the penalty that a normalized run has shown.

    That turns the automatic normalization off. The line names the scale unless training is the same without it.
    """
    shown = next((line.values for line in visible(lines).values() if KL_COEF in line.values), {})
    was_normalized = NORMALIZATION.name in lines and lines[NORMALIZATION.name].values == NORMALIZED
    scale = [key for key in NORMALIZED if key not in shown]
    is_typed = KL_COEF in commanded and all(as_typed(after[key]) == as_typed(value) for key, value in shown.items())
    if shown and was_normalized and is_typed and not any(key in commanded for key in scale):
        return {key: after[key] for key in (*shown, *scale)}
    return {}


def _chosen_differently(stored: dict[str, Any], config: Any, record: Record) -> dict[str, tuple[Any, Any]]:
    """Return the run's value and the command's, for the options that the rules would choose otherwise for the command.

    The run's own config is resolved too, so that a rule that has changed since its start makes no difference. Neither
    does the micro-batch to a run with an automatic batch, although a new run's would have at least that size.
    """
    own = resolve_afresh(collect(type(config), stored)[0], record)
    used = record.values["lengths"] | record.values["derived"]
    limits = [key for rule in rules_of(config.stage) if rule.stored_in == "lengths" for key in rule.options]
    values = to_dict(config)
    found = {}
    if BATCH in used:
        config = collect(type(config), with_options(values, {MICRO_BATCH: option_in(stored, MICRO_BATCH)}))[0]
    for key, value in resolve_afresh(config, record).items():
        was = option_in(stored, key)
        # A typed length limit also decides how long rows are treated, so no automatic one stands for it.
        if value != own.get(key) and (key not in limits or was == option_in(values, key)):
            found[key] = (used.get(key, was), value)
    return found


def _describe_change(name: str, was: Any, now: Any, run_dir: Path) -> Iterator[str]:
    """A line for each single value that differs, also within a list and its sections."""
    if was == now:
        return
    are_lists = isinstance(was, list) and isinstance(now, list)
    if are_lists and len(was) == len(now):
        for index, pair in enumerate(zip(was, now, strict=True)):
            yield from _describe_change(f"{name}[{index}]", pair[0], pair[1], run_dir)
    elif are_lists and any(isinstance(entry, dict) for entry in [*was, *now]):
        yield f"{name}: the number of entries was {len(was)} in this run, now {len(now)}"
    elif isinstance(was, dict) and isinstance(now, dict):
        for key in was | now:
            yield from _describe_change(f"{name}.{key}", was.get(key, "unset"), now.get(key, "unset"), run_dir)
    elif isinstance(was, EarlierValue):
        yield f"{name}: {was.written} had another value in this run"
    elif public(was, name) == public(now, name):
        advice = f"If only an access token has changed, update it in {run_dir / 'config.yaml'} too"
        reference = "a token given as ${oc.env:NAME} may change at any time"
        change = "has another value" if is_secret(name) else "a URL has a different query"
        yield f"{name}: {change} than in this run. {advice}; {reference}"
    else:
        yield f"{name}: was {public(was, name)!r} in this run, now {public(now, name)!r}"


def _compared(values: dict[str, Any]) -> dict[str, Any]:
    """The options by full name, without those of reward sources that may differ, and with a lag's default cap."""
    flat = dict(flatten(values))
    if isinstance(sources := flat.get("reward.sources"), list):
        # Outside training, a higher max_tokens is how the responses with truncated verdicts get their scores.
        names = [name for name in CALL_OPTIONS if name != "max_tokens" or STAGES[values["stage"]].trains]
        flat["reward.sources"] = [source | dict.fromkeys(names) for source in sources]
    if flat.get("ppo.lag") and flat.get("ppo.importance_cap") in ("auto", None):
        flat["ppo.importance_cap"] = AUTO_CAP
    return flat
