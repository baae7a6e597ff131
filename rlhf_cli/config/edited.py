"""Check a config that a Python program has built or edited, as compose.py does for a command line."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from typing import Any

from rlhf_cli.compat.recipe_lag import without_recipe_lag
from rlhf_cli.config import automatic
from rlhf_cli.config.choices import Origin
from rlhf_cli.config.compose import Composed, continued_run, expand_sweeps, names_a_run, resumed_run, with_stored_values
from rlhf_cli.config.provenance import Provenance, Source
from rlhf_cli.config.reward_run import with_reward_of_run
from rlhf_cli.config.spelling import Spelling
from rlhf_cli.config.stored import assigned
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import STAGES, to_dict
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.options import collect


def compose_edited(
    stage_name: str, config: Any, source: Composed | None, resumes: bool = True, stored_run: Path | None = None
) -> Composed:
    """Check a config that a Python program has built or edited, and restore the stored values if it resumes a run.

    source: what `config` was composed as before the edits; None if it was built from the schema's defaults.
    """
    schema = STAGES[stage_name].config
    _reject_late_edits(config, source)
    values = to_dict(config)
    origin = source.origin if source else Origin(stage_name, None, {}, {}, line=f"rlhf {stage_name}")
    origin = origin._replace(line=f"{origin.line}  # from Python, which may have set other options")
    notes = source.notes if source else []
    spelling = source.spelling if source else Spelling(STAGES[stage_name])
    edited, unfit, unmet = collect(schema, values)
    if not unfit:
        origin = _with_assigned(origin, edited, source)
        edited, unfit, unmet = collect(schema, without_recipe_lag(values, origin.given))
    stale = source.stale if source else ()
    if not unfit and names_a_run(edited):
        origin = origin._replace(given=copy.deepcopy(origin.given))
        values, stale = with_reward_of_run(to_dict(edited), origin.given)
        edited, unfit, unmet = collect(schema, values)
    edited, unmet, sweep_notes = expand_sweeps(edited, unmet)
    notes = [*notes, *sweep_notes]
    resumed = resumed_run(edited, None) if resumes else stored_run
    provenance = _edited_provenance(stage_name, config, source)
    if not unfit and edited.resume == "redo":  # the run that it resumes, if any, fills in its own below
        edited, unfit, unmet = collect(schema, _without_stored_values(to_dict(edited), source, provenance))
    if not unfit and (not resumed or edited.resume == "redo"):
        values, origin, provenance = _choose_for_edits(edited, origin, provenance)
        edited, unfit, unmet = collect(schema, values)
    if not unfit and resumed:
        values, provenance, more_notes = with_stored_values(to_dict(edited), provenance, origin, resumed, spelling)
        edited, unfit, unmet = collect(schema, values)
        notes = more_notes or notes
    return Composed(
        config=edited,
        values=to_dict(edited),
        recipe=None,
        problems=spelling.applied(unfit),
        unmet=spelling.applied(unmet),
        origin=origin,
        notes=notes if resumes or stored_run else [],
        spelling=spelling,
        fresh=partial(compose_edited, stage_name, config, source, resumes=False),
        provenance=provenance,
        resumed=resumed,
        ignored=source.ignored if source else (),
        stale=stale,
    )


def _reject_late_edits(config: Any, source: Composed | None) -> None:
    """Raise ConfigError for an assigned value that only compose() can apply."""
    if source is not None and config.resume == "redo" != source.values["resume"]:
        reason = "without it, compose() fills in a stored run's values, which would hide what the program has changed"
        raise ConfigError(Problem("resume", f'pass "resume=redo" among the overrides of compose(); {reason}'))
    if source is not None and config.defaults_of != source.values["defaults_of"]:
        advice = f'pass "defaults_of={config.defaults_of or "null"}" among the overrides of compose()'
        raise ConfigError(Problem("defaults_of", f"{advice}, which fills in the defaults"))
    section = getattr(config, "deepspeed", None)
    if isinstance(path := getattr(section, "json", None), str | Path):
        advice = f'pass "deepspeed.json={path}" among the overrides of compose()'
        raise ConfigError(Problem("deepspeed.json", f"{advice}, which reads the file"))


def _with_assigned(origin: Origin, edited: Any, source: Composed | None) -> Origin:
    """Add the options that the program has changed to those that are given."""
    schema = type(edited)
    initial = source.values if source else to_dict(schema())
    if continued_run(edited) and edited.ppo.continue_from != initial["ppo"]["continue_from"]:
        raise ConfigError(Problem("ppo.continue_from", "pass it to compose(), which fills in that run's settings"))
    return origin._replace(given=assigned(schema, to_dict(edited), initial, origin.given))


def _edited_provenance(stage_name: str, config: Any, source: Composed | None) -> Provenance:
    if source is None:
        return Provenance(dict.fromkeys(STAGES[stage_name].options, Source.USER))
    return source.provenance.with_changes(source.values, to_dict(config), Source.USER).with_assignments(config)


def _without_stored_values(values: dict[str, Any], source: Composed | None, provenance: Provenance) -> dict[str, Any]:
    """Take back what compose() has filled in from the run in the directory."""
    if source is None or source.resumed is None:
        return values
    fresh = source.fresh().values
    filled = [
        key for key in provenance.options_from(Source.STORED) if option_in(source.values, key) != option_in(fresh, key)
    ]
    return with_options(values, {key: option_in(fresh, key) for key in filled})


def _choose_for_edits(config: Any, origin: Origin, provenance: Provenance) -> tuple[dict[str, Any], Origin, Provenance]:
    """Apply the rules again to a config from compose(), which a program may have edited since."""
    if origin.chosen is None:
        return to_dict(config), origin, provenance
    fixed = provenance.commanded
    repeated = automatic.choose_for_repeat(config, origin, fixed)
    values, chosen = repeated or automatic.choose_again(config, origin.chosen, fixed, continued_run(config))
    return values, origin._replace(chosen=chosen), provenance.with_source(chosen.replaced, Source.RULE)
