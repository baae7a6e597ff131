"""Turn what any release has stored into today's form. Only `runs/upgrade.py` also knows about releases.

Readers apply these functions in memory, and only a resume writes their results (`runs/directory.py`). A step records
facts, in the form in which a new run stores them. Steps that depend on the release apply only to a manifest of an
earlier format, so they never see their own results.
"""

from __future__ import annotations

import copy
import dataclasses
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rlhf_cli.common import presence
from rlhf_cli.common.files import read_object, read_rows, read_yaml
from rlhf_cli.common.words import is_unspaced
from rlhf_cli.errors import DataError
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.schema import STAGES, AlarmConfig
from rlhf_cli.options.schema.edits import ABSENT, option_in, value_at, with_options
from rlhf_cli.options.schema.options import AUTO, item_class, known_keys
from rlhf_cli.options.schema.removed import REMOVED_OPTIONS, without_options
from rlhf_cli.options.schema.reward import ANY_CONTEXT
from rlhf_cli.options.schema.source_types import type_of
from rlhf_cli.store.layout import CHECKPOINTS, DATA_RECORD, LOOP_STATE, METRICS, RUN_CONFIG, is_checkpoint

Values = dict[str, Any]

MANIFEST_VERSION = 4


def is_current(manifest: Mapping[str, Any], version: int = MANIFEST_VERSION) -> bool:
    """Return whether a manifest has this format or a later one, and so needs none of its steps. A missing one has."""
    stored = manifest.get("schema_version")
    return not isinstance(stored, int) or stored >= version


def _started_before(manifest: Mapping[str, Any], release: str) -> bool:
    """`release` is 0.3.0 or later, since the earlier ones cannot be told apart."""
    return not is_current(manifest, 3) and _numbers(manifest.get("started_by")) < _numbers(release)


def _written_before(manifest: Mapping[str, Any], release: str) -> bool:
    """Like `_started_before`, for the last start, which has written config.yaml."""
    last = option_in(manifest, "versions.rlhf-cli")
    return _started_before(manifest, release) and _numbers(last) < _numbers(release)


def _numbers(version: object) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", str(version))[:3]]


def _stored_config(run_dir: Path) -> Any:
    """Return config.yaml as it is; None if it is missing or corrupt."""
    with suppress(DataError):
        return read_yaml(run_dir / RUN_CONFIG)
    return None


# --- manifest.json

# Entries that are empty if a release did not store them.
MAPPINGS = ("commits", "lengths", "derived", "extended_from", "input_runs", "metrics")
LISTS = ("parents", "data", "data_changes", "code_changes", "rate_changes", "alarms")
RENAMED_NOTICES = {
    "eval_leakage": "inherited_leakage",
    "distinct_2_drop": "overlap_rise",
    # The run stays complete, like one that was accepted.
    **dict.fromkeys(("initial_policy", "untrained_input", "worse_than_start", "engine"), "failed_result"),
    "idle_adapter": "failed_result",
}


def upgrade_manifest(stored: Mapping[str, Any], run_dir: Path) -> Values:
    """Return a manifest with today's entries. It keeps its `schema_version` until a resume writes it."""
    manifest = dict(stored)
    manifest |= {key: {} for key in MAPPINGS if manifest.get(key) is None}
    manifest |= {key: [] for key in LISTS if manifest.get(key) is None}
    if not is_current(manifest, 3) and manifest.get("stage") in ("ppo", "raft") and "alarms" not in stored:
        manifest["alarms"] = _logged_alarms(run_dir)
    for notice in _entries(manifest["alarms"]):
        notice["name"] = RENAMED_NOTICES.get(str(notice.get("name")), notice.get("name"))
    if is_current(manifest, 3):
        return manifest
    if manifest.get("stage") == "generate" and "measured_on" in manifest["derived"]:
        manifest["derived"] = _with_policy_limit(manifest["derived"])
    if notices := _unnoticed_leaks(manifest):
        manifest["alarms"] = _entries(manifest["alarms"]) + notices
    if not manifest.get("started_by"):
        # Releases up to 0.3.0 all stored the version "0.1.0". Of these, only 0.3.0 wrote choices.json.
        manifest["started_by"] = "0.3.0" if presence.is_file(run_dir / CHOICES) else "0.2.0"
    last = option_in(manifest, "versions.rlhf-cli")
    if last == "0.1.0":
        manifest["versions"] = manifest["versions"] | {"rlhf-cli": "0.3.0 or earlier"}
    manifest["grading"] = _grading(sum(_numbers(last) >= _numbers(first) for first in STATE_RELEASES))
    manifest["metrics"] = upgrade_metrics(manifest["metrics"], {"raft/length": "text/length"})
    if _started_before(manifest, "0.7.0"):
        manifest["derived"] = _unrecorded_values(run_dir) | manifest["derived"]
    if _started_before(manifest, "0.9.0"):
        manifest["conventions"] = _conventions(manifest)
    if manifest.get("template") == "none" and (sources := _entries(manifest["data"])):
        manifest["template_options"] = _with_conversations(manifest.get("template_options") or {}, sources)
    if _started_before(manifest, "0.5.0") and manifest.get("stage") == "rm":
        manifest["labels"] = manifest.get("labels") or _labels(manifest, run_dir)
    return manifest


def _logged_alarms(run_dir: Path) -> list[Values]:
    """Return the notices of an RL run from before 0.4.0, which has its alarms only in metrics.jsonl."""
    lines = read_rows(run_dir / METRICS, lambda line: "step" in line)[0] if presence.is_file(run_dir / METRICS) else []
    first = {key: line["step"] for line in reversed(lines) for key in line if key.startswith("alarm/") and line[key]}
    return [
        {"name": key.removeprefix("alarm/"), "step": step, "message": f"{METRICS} has {key}"}
        for key, step in sorted(first.items())
    ]


def _unnoticed_leaks(manifest: Mapping[str, Any]) -> list[Values]:
    """Return the notices for `eval_rows_seen`, if the run has stored none."""
    if any(notice["name"] == "inherited_leakage" for notice in _entries(manifest["alarms"])):
        return []
    leaks = [leak for leak in _entries(manifest.get("eval_rows_seen")) if leak.get("rows")]
    texts = [f"{leak['rows']} held-out rows were trained on in {leak.get('run_dir')}" for leak in leaks]
    return [{"name": "inherited_leakage", "step": 0, "message": text} for text in texts]


def _with_policy_limit(derived: Mapping[str, Any]) -> Values:
    """Up to 0.10.0, a run stored the length limit of one policy, and the digests of that policy and its prompts."""
    limit = derived.get("generation.max_new_tokens")
    others = {key: value for key, value in derived.items() if key != "measured_on"}
    return others | {"policy_limits": {" ".join(derived["measured_on"]): limit} if limit else {}}


def _conventions(manifest: Mapping[str, Any]) -> Values:
    """Return the `Conventions` of a run."""
    facts: Values = {
        "adds_pad_token": manifest["schema_version"] == 1,
        "drops_head_scale": _started_before(manifest, "0.7.0"),
        "joins_messages": _started_before(manifest, "0.9.0"),
    }
    if _started_before(manifest, "0.8.0"):
        facts["scores_at_eos"] = "always" if _started_before(manifest, "0.7.0") else "plain_text"
    return facts


def _with_conversations(options: Mapping[str, Any], sources: list[Values]) -> Values:
    """Add `has_read` to the options of the template `none`. Before 0.10.0, only the formats of the data tell it."""
    kinds = {"conversation": "turns", "hh": "transcripts" if options.get("keeps_transcripts") else "turns"}
    formats = {name for source in sources for name in source.get("formats") or ["paired"]}
    formats -= {"text_only", "tokenized", "labelled"}
    return {"has_read": sorted({kinds.get(name, "prompts") for name in formats}), **options}


def _labels(manifest: Mapping[str, Any], run_dir: Path) -> list[str] | None:
    """Return the labels of a classifier, which releases up to 0.4.0 stored only with its results."""
    results = [manifest, *map(read_object, presence.entries(run_dir, "evaluation/step_*.json")[-1:])]
    return next(filter(None, (option_in(result, "reward.labels") for result in results)), None)


def _unrecorded_values(run_dir: Path) -> Values:
    """Return the automatic values that were constants, or that only the log or a checkpoint has."""
    config = _stored_config(run_dir)
    values = {"ppo.kl_coef": 0.05} if option_in(config, "ppo.kl_coef") == AUTO else {}
    if isinstance(rate := option_in(config, "optim.lr"), float) and rate:
        values |= {"dpo.sft_coef": 0.0} if option_in(config, "dpo.sft_coef") == AUTO else {}
        is_critics_too = option_in(config, "ppo.advantage") == "gae" and not option_in(config, "ppo.critic_lr")
        values |= {"ppo.critic_lr": rate} if is_critics_too else {}
    if option_in(config, "optim.lr") == 0 and presence.is_file(run_dir / METRICS):
        lines, _ = read_rows(run_dir / METRICS, lambda line: isinstance(line.get("learning_rate"), float))
        logged = [line["learning_rate"] for line in lines]
        if len(logged) > 1 and logged[-1] <= logged[-2]:  # the warm-up is over, so the log has the peak
            values["optim.lr"] = max(logged)
    for path in presence.entries(run_dir / CHECKPOINTS, f"step_*/{LOOP_STATE}"):
        state = read_object(path)
        rates = {"optim.lr": option_in(state, "loop.lr"), "ppo.critic_lr": option_in(state, "loop.critic_lr")}
        values |= {option: rate for option, rate in rates.items() if rate}
    return values


def origins(run_dir: Path, manifest: Mapping[str, Any], recorded: Path) -> list[Path]:
    """Where a run may have been when it recorded a path. Releases up to 0.4.0 stored only the run_dir as typed."""
    with suppress(LookupError, TypeError):
        return [Path(manifest["made_from"]["run_dir"])]
    with suppress(LookupError, TypeError):
        typed = Path(_stored_config(run_dir)["run_dir"])
        typed = typed.joinpath(*run_dir.parts[-2:]) if is_checkpoint(run_dir) else typed
        found = list(dict.fromkeys(folder / typed for folder in reversed(recorded.parents)))
        return [run_dir] if run_dir in found else found
    return []


def listed_weights(manifest: Mapping[str, Any]) -> list[str]:
    """Return the weight files of a run's result, or a pattern if its release did not list them."""
    weights = [name for name in manifest.get("output_files") or {} if name.endswith(".safetensors")]
    is_model = option_in(manifest, "output.format") in ("hf", "peft")
    return weights or (["*.safetensors"] if is_model and manifest.get("finished") else [])  # a stand-in has no time


# --- entries that only a resume needs

UNKNOWN_PARSER: Values = {"parser": None, "entry": None, "options": {}}


def retyped_tables(manifest: Mapping[str, Any], config: Mapping[str, Any]) -> list[str]:
    """Return the tables whose cells a run's code has got as both text and values, as it did before 0.11.0."""
    sources = _entries(option_in(config, "reward.sources"))
    has_function = any(source.get("type") == "function" for source in sources)
    has_code = has_function or option_in(config, "environment.factory") or option_in(config, "environment.agent")
    had_both = _numbers(manifest.get("started_by")) < [0, 11] and option_in(config, "data.cell_types") == AUTO
    if is_current(manifest) or not (had_both and has_code):
        return []
    return [source["path"] for source in _entries(manifest["data"]) if source.get("cell_types")]


OWN_TEMPLATE = "the teacher now reads the prompts in its own chat template"


def has_shared_template(manifest: Mapping[str, Any]) -> bool:
    """Return whether a run's teacher has so far read the student's chat template, as it did before 0.11.0."""
    has_switched = any(OWN_TEMPLATE in entry["changes"] for entry in manifest["data_changes"])
    return _numbers(manifest.get("started_by")) < [0, 11] and not has_switched


def resumed_manifest(manifest: Mapping[str, Any], config: Mapping[str, Any]) -> Values:
    """Return the manifest that a resume stores."""
    changes = [f"{path}: each cell is now either text or a value" for path in retyped_tables(manifest, config)]
    added = [{"time": None, "changes": changes}] if changes else []
    return {**manifest, "schema_version": MANIFEST_VERSION, "data_changes": [*manifest["data_changes"], *added]}


def missing_data_record(manifest: Mapping[str, Any], run_dir: Path) -> Values | None:
    """Return data.json for a run from before 0.3.0, which stored the digests only with its progress."""
    if _numbers(manifest.get("started_by")) >= [0, 3]:
        return None
    states = map(read_object, presence.entries(run_dir / CHECKPOINTS, f"*step_*/{LOOP_STATE}"))
    requests = map(read_object, presence.entries(run_dir, "samples/*iteration_*/request.json"))
    digests = [request.get("data") for request in requests]
    digests += [option_in(state, "loop.data_digest") for state in states]
    newest = next(filter(None, reversed(digests)), "")
    datasets = {}
    for role, digest, sources in ("data", newest[:32], manifest["data"]), ("ptx", newest[32:], []):
        if digest:
            datasets[role] = {"run_digest": digest, "digest": digest, "sources": sources, **UNKNOWN_PARSER}
    stored = read_object(run_dir / DATA_RECORD).get("datasets", {})
    return {"version": 1, "datasets": datasets | stored} if datasets else None


# --- metrics.jsonl

RENAMED_METRICS = {"tokens": "num_tokens", "episode": "samples", "lr": "learning_rate", "raft/length": "text/length"}


def upgrade_metrics(stored: Mapping[str, Any], renamed: Mapping[str, str] = RENAMED_METRICS) -> Values:
    """Return a line of metrics with today's names."""
    return {renamed.get(name, name): value for name, value in stored.items()}


# --- annotation.json

ANNOTATION_VERSION = 2


def upgrade_annotation(stored: Mapping[str, Any]) -> Values:
    """Drop the agreement on preferences of format 1, which depended on the order of an item's responses."""
    if stored.get("version", 1) >= ANNOTATION_VERSION or stored["mode"] == "rate":
        return dict(stored)
    was_measured = any(alpha is not None for alphas in stored["agreement"].values() for alpha in alphas.values())
    return {**stored, "agreement": {}, "lacks_agreement": was_measured}


# --- the state of the RL loop in a checkpoint

LOOP_STATE_VERSION = 8
STATE_RELEASES = ("0.1.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0")  # the first with versions 1 to 6
# The first version of the state in which each type of reward source had its `grading` 1.
FIRST_GRADED = {
    **dict.fromkeys(("function", "http", "code", "environment"), 4),
    "model": 5,
    **dict.fromkeys(("classifier", "rouge", "math", "judge"), 6),
}
CRASHED_TIER = 4  # `Tier.CRASHED`
# The fields that version 8 moved into `history`. There, "eligible" replaces "sound".
MOVED_TO_HISTORY = """watched raised halted engine_fault evaluated first_eval last_eval best_eval best_step sound_step
    earlier_best_step sound_eval training_baseline eval_baseline needs_evaluation evaluated_kl evaluated_on_change probe
    first_probe best_probe sound_probe symptoms task_moments evaluations eval_moments tax_baseline"""


def upgrade_loop_state(stored: Mapping[str, Any]) -> Values:
    """Return a loop's state with today's fields. In that of a supervised run, only notices have changed."""
    state = dict(stored)
    if "alarms" in state:
        state["alarms"] = [[RENAMED_NOTICES.get(name, name), *rest] for name, *rest in state["alarms"]]
    version = state.get("version", 1)
    if "iteration" not in state or version >= LOOP_STATE_VERSION:
        return state
    if version == 1:
        state["evaluations"] = list(map(_with_tiers, state.get("evaluations", ())))
    for name in ("training_baseline", "eval_baseline") if version < 6 else ():
        if any(map(is_unspaced, option_in(state, f"{name}.phrases") or ())):
            state[name] = None  # each character counted as a word, so a usual opening would look like a new phrase
    state.pop("unedited", None)
    state.pop("initial_tax_loss", None)
    if state.get("line"):
        state["line"] = upgrade_metrics(state["line"])
    if version < 7:
        state["grading"] = _grading(version)
    history = {name.replace("sound", "eligible"): state.pop(name) for name in MOVED_TO_HISTORY.split() if name in state}
    return state | {"version": LOOP_STATE_VERSION, "history": history}


def _grading(state_version: int) -> dict[str, int]:
    return {name: int(state_version >= first) for name, first in FIRST_GRADED.items()}


def _with_tiers(evaluation: Mapping[str, Any]) -> Values:
    values = evaluation["values"]
    count = max(map(len, values.values()), default=0)
    crashes = [CRASHED_TIER * (i in evaluation["crashed"]) for i in range(count)]
    tiers = dict.fromkeys(values.keys() - {"kl"}, crashes)
    return {"iteration": evaluation["iteration"], "values": values, "tiers": tiers, "scale": [0.0, 1.0]}


# --- adapter_model.safetensors


def upgrade_adapter[T](tensors: Mapping[str, T]) -> dict[str, T]:
    """Drop the second names that 0.3.0 gave the tensors of Llama 4's language model, which fit no class."""
    nested = "base_model.model.language_model."
    misnamed = {name.replace(nested, "base_model.model.model.", 1) for name in tensors if name.startswith(nested)}
    return {name: tensor for name, tensor in tensors.items() if name not in misnamed}


# --- findings.json


def upgrade_finding(stored: Mapping[str, Any], version: int) -> Values:
    """The rules of version 1 were not checked for safety."""
    return {**stored, "rule": None} if version == 1 else dict(stored)


# --- config.yaml

# An option, a value that it no longer takes, and today's.
REPLACED_VALUES = (
    ("data.cell_types", "legacy", "text"),
    ("ppo.ptx.data.cell_types", "legacy", "text"),
    ("model.untrained_tokens", "legacy", "warn"),
    ("optim.lr", 0, AUTO),
    ("ppo.kl_samples", "legacy", None),
    ("raft.kl_samples", "legacy", None),
    ("launch.launcher", "elastic", "local"),
    ("launch.launcher", "deepspeed", "ssh"),
)
# The limits under `alarms`, with the numbers that releases up to 0.6.0 stored as their defaults.
DEFAULT_LIMITS = {
    "kl_budget": (25,),
    "separator_drop": (0.5,),
    "ended_drop": (0.5,),
    "blank_rise": (0, 0.2),
    **dict.fromkeys(("repetition_rise", "overlap_rise", "length_drop"), (0,)),
}


def upgrade_config(stored: Mapping[str, Any], manifest: Mapping[str, Any], run_dir: Path) -> Values:
    """Return a run's complete config in today's schema.

    Args:
        stored: Its `stage` is one of STAGES.
        manifest: The result of `upgrade_manifest`; {} if it is missing or corrupt.
    """
    schema = STAGES[stored["stage"]].config
    values = with_newer_options(schema, without_options(stored, REMOVED_OPTIONS))
    values = with_options(values, {key: new for key, old, new in REPLACED_VALUES if option_in(values, key) == old})
    values = with_options(values, _todays_limits(stored, None if is_current(manifest, 3) else run_dir))
    if not is_current(manifest, 4) and STAGES[stored["stage"]].iterates and option_in(values, "train.epochs"):
        values = with_options(values, {f"{stored['stage']}.num_iterations": AUTO})  # it was stored and ignored
    if _written_before(manifest, "0.9.0") and option_in(values, "train.keep_checkpoints") == 2:
        values = with_options(values, {"train.keep_checkpoints": AUTO})  # the default, which meant the same
    for source in _entries(option_in(values, "reward.sources")):
        if type_of(source).is_model and _written_before(manifest, "0.7.0"):
            source["show_reasoning"] = True  # false was stored and ignored
        if type_of(source).is_model and _written_before(manifest, "0.11.0"):  # it scored whatever its model could read
            source.update(strict_template=False, max_length=source["max_length"] or ANY_CONTEXT)
        if source.get("type") == "function" and _written_before(manifest, "0.11.0"):
            source["timeout"] = type_of(source).defaults["timeout"]  # a server's default was stored and ignored
    return values


def _todays_limits(stored: Mapping[str, Any], run_dir: Path | None) -> Values:
    """Return today's default for each limit under `alarms` that the user has not set, as `run_dir` records it."""
    section = f"{stored['stage']}.alarms"
    given = _given_options(run_dir) if run_dir else None
    limits: Values = {}
    for name, defaults in DEFAULT_LIMITS.items():
        key = f"{section}.{name}"
        value = option_in(stored, key)
        if value == AUTO or (given is not None and key not in given and value in defaults):
            limits[key] = getattr(AlarmConfig, name)
    gain = f"{section}.reward_gain"
    if gain in (given or ()) and option_in(stored, gain) == 0 and f"{section}.kl_budget" in limits:
        limits[f"{section}.kl_budget"] = None  # as that turned off the limit on the KL too
    return limits


def _given_options(run_dir: Path) -> set[str] | None:
    """Return the options that were set for a run or for those that it branches from; None if a record is missing."""
    runs = [run_dir]
    while parent := option_in(_stored_config(runs[-1]), "ppo.continue_from"):
        if Path(parent).expanduser() in runs:
            break
        runs.append(Path(parent).expanduser())
    records = [read_object(run / CHOICES).get("given") for run in runs]
    return None if None in records else {key for record in records for key in record or ()}


def with_newer_options(schema: Any, values: Mapping[str, Any]) -> Values:
    """Give each missing option the value of its `before`."""
    result = dict(values)
    for field in dataclasses.fields(schema):
        value = values.get(field.name, {})
        if dataclasses.is_dataclass(field.type):
            if isinstance(value, Mapping):
                result[field.name] = with_newer_options(field.type, value)
        elif field.name not in values:
            result[field.name] = copy.deepcopy(field.metadata["before"])
        elif (item := item_class(field.type)) and _entries(value):
            result[field.name] = [with_newer_options(item, entry) for entry in value]
    return result


def dated_options(schema: type) -> list[str]:
    """Return the options that get another value than their default if a stored config lacks them."""
    fields = {key: field for key, field in known_keys(schema).items() if field.default is not dataclasses.MISSING}
    return [key for key, field in fields.items() if field.metadata["before"] != field.default]


def _entries(value: Any) -> list[Values]:
    """Return a list of sections, or [] for any other value."""
    return value if isinstance(value, list) and all(isinstance(entry, dict) for entry in value) else []


# --- choices.json

# The defaults of the entries of reward.sources, reward.rules and environment.tools up to 0.10.0, except for null.
ENTRY_DEFAULTS = {
    "weight": 1.0,
    "held_out_only": False,
    "where": {},
    "measure": "log_prob",
    "sees": "dialogue",
    "template": "auto",
    "dtype": "auto",
    "trust_remote_code": False,
    "images": "read",
    "processor_kwargs": {},
    "kwargs": {},
    "convention": "auto",
    "include_prompt": False,
    "reference": "reference",
    "rouge": "rougeL",
    "rubric_column": "rubric",
    "use_reference": False,
    "mode": "score",
    "sandbox": "bwrap",
    "partial_credit": False,
    "time_limit": 5,
    "memory_limit": 1024,
    "score": -1.0,
}


def upgrade_choices(stored: Mapping[str, Any], run_dir: Path) -> Values:
    """Add `named`, the options that the user has set in each entry of a list: those that differ from their defaults."""
    if "named" in stored or "given" not in stored:  # before 0.5.0, no option counts as set
        return dict(stored)
    config = _stored_config(run_dir)
    defaults = dict(ENTRY_DEFAULTS)
    if value_at(config, ["defaults_of"]) in (ABSENT, "0.5.0"):
        defaults["max_length"] = 2048
    named = {}
    for key in ("reward.sources", "reward.rules", "environment.tools"):
        entries = _entries(option_in(config, key))
        named[key] = [[name for name in entry if entry[name] != defaults.get(name)] for entry in entries]
    return {**stored, "named": named}
