"""From the words of a command line to a stage's checked config.

Each layer overrides those before it: the schema, the files in the order of Hydra's defaults list, the command line. On
resume, the run's stored values replace all that the user did not set (`config/stored.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.compat.old_choices import possibly_chosen
from rlhf_cli.compat.recipe_lag import without_recipe_lag
from rlhf_cli.config import automatic
from rlhf_cli.config.choices import Origin, started_at
from rlhf_cli.config.deepspeed_file import changes_since
from rlhf_cli.config.hints.advice import as_text
from rlhf_cli.config.hints.messages import misplaced_value
from rlhf_cli.config.layers import BY_STAGE, VARS, Layer, listed_stages, split_unknown, unknown_options
from rlhf_cli.config.merge import Merged, Sources
from rlhf_cli.config.owners import misplaced
from rlhf_cli.config.provenance import Provenance, Source
from rlhf_cli.config.request import Request, merge_with_defaults, read_request
from rlhf_cli.config.reward_run import with_reward_of_run
from rlhf_cli.config.spelling import Spelling, canonical
from rlhf_cli.config.stored import restore
from rlhf_cli.config.words import list_of
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.automatic.block import as_arguments
from rlhf_cli.options.automatic.composed import Chosen, PlannedCommand, read_chosen
from rlhf_cli.options.automatic.rewards import is_grpo_preset
from rlhf_cli.options.automatic.table import composed_options
from rlhf_cli.options.schema import STAGES, RewardConfig, RlConfig, StageInfo, flatten, to_dict
from rlhf_cli.options.schema import written as as_written
from rlhf_cli.options.schema.edits import option_in, with_options
from rlhf_cli.options.schema.options import collect, nested
from rlhf_cli.options.schema.reward import PpoRewardConfig
from rlhf_cli.options.schema.upgrade import reset_unread
from rlhf_cli.store.policies import with_sweep_runs
from rlhf_cli.store.runs.stored_run import StoredRun

# How an option begins: the setting with which it is read, and whether that is on. One that is typed is refused when
# nothing would read it; a recipe may keep those that another word switches off.
SWITCHES = {
    "lora.": ("lora.enabled=true (or lora=r16)", lambda c: c.lora.enabled),
    "model.arch.": ("model.init=scratch", lambda c: c.model.init == "scratch"),
    "model.tokenizer.vocab_size": ("model.tokenizer.train=bpe|word|char", lambda c: c.model.tokenizer.train != "none"),
    "model.trainable.last_layers": (
        "model.trainable.mode=last_layers",
        lambda c: c.model.trainable.mode == "last_layers",
    ),
    "model.trainable.patterns": ("model.trainable.mode=patterns", lambda c: c.model.trainable.mode == "patterns"),
    "model.trainable.lisa_": ("model.trainable.mode=lisa", lambda c: c.model.trainable.mode == "lisa"),
    "optim.min_lr_ratio": ("optim.schedule=linear or cosine", lambda c: c.optim.schedule in ("linear", "cosine")),
    "optim.min_warmup_steps": (
        "optim.warmup_ratio > 0",
        lambda c: c.optim.warmup_ratio > 0 or c.optim.min_warmup_steps == 0,  # none at all may be said of both
    ),
    "train.early_stopping.min_delta": (
        "train.early_stopping.patience > 0",
        lambda c: c.train.early_stopping.patience > 0,
    ),
    "generation.num_prompts": ("generation.prompts=[]", lambda c: not c.generation.prompts),
    "ppo.clip_range_high": ("ppo.loss=clip", lambda c: c.ppo.loss == "clip" or c.ppo.clip_range_high is None),
    "logging.wandb_project": ("logging.wandb=true", lambda c: c.logging.wandb),
    "logging.mlflow_experiment": ("logging.mlflow=true", lambda c: c.logging.mlflow),
    "logging.trackio_project": ("logging.trackio=true", lambda c: c.logging.trackio),
}
# Those that are also rejected in the user's own file, since the user would take them to be part of the loss.
SWITCHED_IN_FILES = ("ppo.clip_range_high",)


class Composed(NamedTuple):
    """A config with everything that is wrong with it.

    Attributes:
        config: The typed config, with defaults where a value does not fit.
        values: The same as plain values.
        recipe: The name for the run directory.
        problems: Words that cannot be right (typos, types, choices).
        unmet: What the sections' checks find, required values among it.
        origin: What the user set.
        notes: For the user, about hidden presets, and stored values that replace today's defaults.
        spelling: The user's names for options.
        fresh: Composes the same request without the values of the stored run, or with those of `stored_run`.
        provenance: The source of each value.
        sources: The file or argument that sets each value; None for a config from Python.
        resumed: The run whose stored values it has.
        ignored: Warnings about skipped arguments, and about the settings of a DeepSpeed file that are not applied.
        stale: Problems with the files of `reward.run`, which matter only if the stage has work to do.
    """

    config: Any
    values: dict[str, Any]
    recipe: str | None
    problems: list[Problem]
    unmet: list[Problem]
    origin: Origin
    notes: list[str]
    spelling: Spelling
    fresh: Callable[..., Composed]
    provenance: Provenance
    sources: Sources | None = None
    resumed: Path | None = None
    ignored: tuple[str, ...] = ()
    stale: Sequence[Problem] = ()

    @property
    def planned(self) -> PlannedCommand:
        return PlannedCommand(read_chosen(self.resumed) if self.resumed else self.origin.chosen, self.resumed)

    # The rest of the store's `Command`.

    @property
    def commanded(self) -> set[str]:
        return self.provenance.commanded

    @property
    def is_valid(self) -> bool:
        return not (self.problems or self.unmet)

    def spelled(self, key: str) -> str:
        return self.spelling.shown(key)

    def over(self, run_dir: Path | None) -> Composed:
        return self.fresh(stored_run=run_dir)


class _Draft(NamedTuple):
    """A config between the steps of `compose_stage`. Attributes that `Composed` also has mean the same here.

    Attributes:
        unfit: Problems with unknown keys and with invalid or unresolved values.
    """

    request: Request
    spelling: Spelling
    merged: Merged
    config: Any
    unfit: list[Problem]
    unmet: list[Problem]
    origin: Origin
    notes: list[str]
    provenance: Provenance
    stale: Sequence[Problem] = ()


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
    request = read_request(stage, words)
    keys_in_files = [key for layer in request.own_layers for key in layer.written]
    spelling = Spelling(stage, (*keys_in_files, *request.words.written))
    problems = [*request.words.problems, *request.file_problems]
    problems += misplaced(stage, request.words.skipped, listed_stages(request.layers), chain)
    try:
        draft = _new_draft(request, spelling, merge_with_defaults(stage, request, now), now)
        resumed = resumed_run(draft.config, run_dir) if resumes else stored_run
        parent = continued_run(draft.config)
        source_run = resumed or parent
        if source_run:
            draft = _with_stored_lists(draft, source_run, now)
        if resumed and draft.merged.uses_time:
            draft = _at_start_time(draft, started_at(resumed) or now)
        draft = _with_named_runs(draft)
        draft = _with_automatic_and_stored_values(draft, resumed, source_run)
    except ConfigError as error:
        raise ConfigError(problems + error.problems) from None

    problems += _value_problems(draft)
    if request.file_problems or draft.merged.unresolved:
        raise ConfigError(problems)
    problems += _as_shown(draft, _switched_off(stage, draft.config, request))
    if not source_run:
        problems += spelling.applied(_unread_normalize(draft.config, request))
    skipped = [] if chain else [f"{each.key}: has no effect on {stage.name}" for each in request.words.skipped]
    return Composed(
        config=draft.config,
        values=to_dict(draft.config),
        recipe=request.name,
        problems=problems,
        unmet=_unreported_unmet(draft, problems),
        origin=draft.origin,
        notes=draft.notes,
        spelling=spelling,
        fresh=partial(compose_stage, stage_name, list(words), run_dir, now=now, resumes=False, chain=chain),
        provenance=draft.provenance,
        sources=draft.merged.sources,
        resumed=resumed,
        ignored=(*request.ignored, *skipped),
        stale=draft.stale,
    )


def _new_draft(request: Request, spelling: Spelling, merged: Merged, time: datetime) -> _Draft:
    """Check merged values against the schema. `time` is the value that `${now:...}` has in them."""
    config, unfit, unmet = _typed(spelling, merged, request)
    unfit = [_with_place(problem, merged.sources) for problem in merged.unresolved + unfit]
    origin = request.origin._replace(time=time if merged.uses_time else None, run_dir_time=merged.run_dir_time)
    provenance = Provenance.of_layers(merged.sources, origin)
    return _Draft(request, spelling, merged, config, unfit, unmet, origin, request.notes, provenance)


def _with_stored_lists(draft: _Draft, run_dir: Path, now: datetime) -> _Draft:
    """Merge again over a stored run's lists, if the command line sets entries of them."""
    stage = draft.spelling.stage
    lists = _stored_lists(stage, draft.config, draft.request, run_dir)
    if not lists:
        return draft
    request = draft.request._replace(layers=[*draft.request.layers, Layer(nested(stage.config, lists))])
    return _new_draft(request, draft.spelling, merge_with_defaults(stage, request, now), now)


def _at_start_time(draft: _Draft, started: datetime) -> _Draft:
    """Merge again with a resumed run's start as `${now:...}`, but keep the run directory."""
    merged = merge_with_defaults(draft.spelling.stage, draft.request, started)
    merged.values["run_dir"] = draft.config.run_dir
    return _new_draft(draft.request, draft.spelling, merged, started)


def _with_named_runs(draft: _Draft) -> _Draft:
    """Fill in the reward of `reward.run`, and the runs of the sweeps among an evaluation's policies."""
    config = draft.config
    unmet = draft.unmet
    if names_a_run(config):
        values, stale = with_reward_of_run(to_dict(config), draft.origin.given)
        config, _, unmet = collect(type(config), values)
        draft = draft._replace(stale=stale)
    config, unmet, notes = expand_sweeps(config, unmet)
    return draft._replace(config=config, unmet=unmet, notes=draft.notes + notes)


def _with_automatic_and_stored_values(draft: _Draft, resumed: Path | None, source_run: Path | None) -> _Draft:
    """Fill in the options that the user did not set. `source_run` is the resumed run, or else a branch's parent."""
    origin = draft.origin
    values, chosen, notes = _choose(draft)
    provenance = draft.provenance.with_changes(to_dict(draft.config), values, Source.STORED)  # of a branch's parent
    provenance = provenance.with_source(chosen.replaced, Source.RULE)
    if resumed:
        values, provenance, notes = with_stored_values(values, provenance, origin, resumed, draft.spelling)
        notes += changes_since(resumed, origin.deepspeed_file, values)
    origin = origin._replace(chosen=read_chosen(resumed) if resumed and draft.config.resume != "redo" else chosen)
    draft = draft._replace(origin=origin, notes=draft.notes + notes, provenance=provenance)
    if not source_run and not chosen.replaced:
        return draft
    config, unfit, unmet = collect(type(draft.config), values)
    unfit = [Problem(key, f"{message} (in {source_run}/config.yaml)") for key, message in unfit]
    return draft._replace(config=config, unfit=draft.unfit + unfit, unmet=unmet)


def _value_problems(draft: _Draft) -> list[Problem]:
    """Return the problems with single values, with a hint where a value belongs to another option."""
    problems = list(draft.merged.problems)
    given = {key: as_text(value) for key, value in draft.request.words.written.items()}
    for key, message in draft.spelling.applied(draft.unfit):
        problems.append(Problem(key, message + misplaced_value(draft.spelling.stage.name, key, given)))
    return problems


def _unreported_unmet(draft: _Draft, reported: list[Problem]) -> list[Problem]:
    """Return the unmet conditions of the options that have no other problem."""
    keys = {canonical(draft.spelling.stage, problem.key) for problem in reported}
    return _as_shown(draft, [problem for problem in draft.unmet if problem.key not in keys])


def _as_shown(draft: _Draft, problems: list[Problem]) -> list[Problem]:
    """Return problems in the user's spelling, with their files and lines."""
    return draft.spelling.applied(_with_place(problem, draft.merged.sources) for problem in problems)


def _choose(draft: _Draft) -> tuple[dict[str, Any], Chosen, list[str]]:
    """Return the values of a new run or a branch, the automatic ones among them, and notes for the user."""
    config = draft.config
    origin = draft.origin
    fixed = draft.provenance.options_from(Source.USER, Source.RECIPE, Source.STORED)
    is_grpo = any(is_grpo_preset(layer.values, layer.file.is_shipped) for layer in draft.request.layers if layer.file)
    if parent := continued_run(config):
        inherited, notes = restore(to_dict(config), origin, parent, draft.spelling.shown, is_branch=True)
        branch = collect(type(config), inherited)[0]
        values, chosen = automatic.choose_for_branch(branch, config, fixed, is_grpo, origin, parent)
        options = {key: option_in(values, key) for key in composed_options(config.stage)}
        if changed := {key: value for key, value in options.items() if value != option_in(inherited, key)}:
            notes.append(f"{parent}: the branch has other automatic values: {as_arguments(changed)}")
        return reset_unread(type(config), values, origin.given), chosen, notes
    repeated = automatic.choose_for_repeat(config, origin, draft.provenance.commanded)
    return *(repeated or automatic.choose(config, fixed, is_grpo)), []


def with_stored_values(
    fresh: dict[str, Any], provenance: Provenance, origin: Origin, run_dir: Path, spelling: Spelling
) -> tuple[dict[str, Any], Provenance, list[str]]:
    """Like `restore`. With resume=redo, a value that a rule chooses, or chose for the stored run, is the command's."""
    values, notes = restore(fresh, origin, run_dir, spelling.shown)
    if fresh["resume"] == "redo":
        earlier = read_chosen(run_dir)
        ruled = [*provenance.options_from(Source.RULE), *earlier.replaced] if earlier else possibly_chosen(values)
        values = with_options(values, {key: option_in(fresh, key) for key in ruled if key in provenance.by_option})
    return values, provenance.with_changes(fresh, values, Source.STORED), notes


def _typed(spelling: Spelling, merged: Merged, request: Request) -> tuple[Any, list[Problem], list[Problem]]:
    """Like `collect`, with advice on unknown keys."""
    stage = spelling.stage
    known, unknown = split_unknown(stage.config, merged.values)
    config, unfit, unmet = collect(stage.config, without_recipe_lag(known, request.origin.given))
    texts = [str(layer.values) for layer in request.own_layers] + [str(request.words.written)]
    problems = []
    for key, message in unknown_options(spelling, unknown):
        if any(f"${{{key}}}" in text for text in texts):
            message += f". A value that exists only for ${{...}} goes under `{VARS}`: ${{{VARS}.{key}}}"
        elif any(key in other.options for other in STAGES.values()) and merged.sources.place(key):
            message += f". A file for several stages lists them under `{BY_STAGE}`"
        problems.append(Problem(key, message))
    return config, problems + unfit, unmet


def _with_place(problem: Problem, sources: Sources) -> Problem:
    """Name the file and line where the value stands in a file, unless that is a shipped preset."""
    layer = sources.layer(problem.key)
    if layer is None or layer.file is None or (layer.file.is_shipped and not layer.file.is_recipe):
        return problem
    return problem._replace(message=f"{problem.message} (in {sources.place(problem.key)})")


def _switched_off(stage: StageInfo, config: Any, request: Request) -> list[Problem]:
    """Problems with options that the user set although nothing would read them."""
    in_own_files = {key for layer in request.own_layers for key, _ in flatten(layer.values)}
    keys = [canonical(stage, key) for key in request.words.written]
    keys += [key for key in SWITCHED_IN_FILES if key in in_own_files and key in stage.options]
    return [
        Problem(key, f"is only used with {setting}; set that, or remove this option")
        for key in dict.fromkeys(keys)
        for options, (setting, is_on) in SWITCHES.items()
        if key.startswith(options) and not setting.startswith(key) and not is_on(config)
    ]


def _unread_normalize(config: Any, request: Request) -> list[Problem]:
    """Reject reward.normalize on the command line of a new run that cannot apply it.

    In a file it only gets a warning: that may be a released recipe, or the config of a stored run.
    """
    reward = getattr(config, "reward", None)
    if not isinstance(reward, RewardConfig) or isinstance(reward, PpoRewardConfig) or not reward.normalizes_models:
        return []
    is_typed = "reward.normalize" in request.words.written or request.origin.groups.get("reward") == "normalized"
    if not is_typed or not reward.sources or any(source.is_model for source in reward.sources):
        return []
    wrong = f"in `rlhf {config.stage}` it scales only reward models, and reward.sources has none"
    return [Problem("reward.normalize", f"{wrong}; remove it, and scale the scores in the source or with its weight")]


def expand_sweeps(config: Any, unmet: list[Problem]) -> tuple[Any, list[Problem], list[str]]:
    """Expand the sweeps among an evaluation's policies. Returns the config, its unmet conditions, and notes."""
    named = getattr(getattr(config, "evaluate", None), "policies", [])
    policies, notes = with_sweep_runs(named)
    if policies != named:
        config, _, unmet = collect(type(config), with_options(to_dict(config), {"evaluate.policies": policies}))
    return config, unmet, notes


def names_a_run(config: Any) -> bool:
    """Whether the config takes its reward from another run."""
    return bool(getattr(getattr(config, "reward", None), "run", None))


def _stored_lists(stage: StageInfo, config: Any, request: Request, run_dir: Path) -> dict[str, Any]:
    """A run's lists whose entries the command line sets, and that no file has."""
    options = {option for key in request.words.written if (option := list_of(stage, key))}
    empty = {option for option in options - request.words.written.keys() if not attrgetter(option)(config)}
    return (
        {key: value for key, value in flatten(as_written(StoredRun.open(run_dir).config)) if key in empty}
        if empty
        else {}
    )


def continued_run(config: Any) -> Path | None:
    """The run that this config branches from, if it is there. Its settings stand in for those that are not set."""
    named = config.models.continued_run if isinstance(config, RlConfig) else None
    return Path(named).expanduser() if named and StoredRun.open(Path(named).expanduser()).has_progress else None


def resumed_run(config: Any, run_dir: Path | None) -> Path | None:
    """The run directory that this config resumes, if any."""
    if run_dir is None and config.run_dir:
        run_dir = Path(config.run_dir).expanduser()
    return (
        run_dir if run_dir is not None and config.resume != "never" and StoredRun.open(run_dir).has_progress else None
    )
