"""The page of `rlhf report`: its tables, the chain of runs, and responses side by side. page.html lays it out."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from rlhf_cli import __version__
from rlhf_cli.artifacts import utc_now
from rlhf_cli.config.recipes import default_values
from rlhf_cli.errors import DataError, visible
from rlhf_cli.files import write_text
from rlhf_cli.report.images import Thumbnails
from rlhf_cli.report.runs import Prompt, Responses, RunRecord, entries, find_runs, manifest_of, read_runs
from rlhf_cli.runtime.output import plots
from rlhf_cli.runtime.output.tables import Cell, Table, cut, short_names, with_error
from rlhf_cli.schema import STAGES, flatten, known_keys, to_dict
from rlhf_cli.schema.options import item_class

NUM_PROMPTS, NUM_ALONE = 6, 3  # shown of runs that answer the same prompts, and of a run that stands alone


@dataclass(eq=False)
class ChainBox:
    """A run in the chain, or a model that no run made.

    number: for links; key: its path, or a hub id; listed: whether the report is about it; parents: (role, box);
    depth: length of the longest way to it from a model at the beginning.
    """

    number: int
    key: str
    name: str
    stage: str
    status: str
    metric: str | None = None
    listed: bool = False
    parents: list[tuple[str, ChainBox]] = field(default_factory=list)
    depth: int = 0


class Comparison(NamedTuple):
    """Responses of several runs to the same prompts, side by side. columns: responses by who wrote them, and when."""

    runs: list[str]
    prompts: list[Prompt]
    columns: dict[str, Responses]

    def images(self, prompt: Prompt) -> list[str]:
        """The paths of a prompt's images."""
        return next((responses[prompt]["images"] for responses in self.columns.values() if prompt in responses), [])


def write_report(places: Sequence[Path], out: Path) -> list[RunRecord]:
    """One page of all runs that are named or lie below what is named. Returns these runs.

    Raises DataError when there is no run, or when the page cannot be written.
    """
    if out.suffix not in (".html", ".htm"):
        raise DataError(f"out={out}: the report is an HTML page; use a name that ends in .html")
    runs = read_runs(find_runs(places))
    document = render(runs)
    try:
        write_text(out, document)
    except OSError as error:
        raise DataError(f"out={out} cannot be written ({error.strerror}); choose another path") from None
    return runs


def render(runs: Sequence[RunRecord]) -> str:
    """The HTML document."""
    rl = [run for run in runs if run.is_rl]
    by_stage = [(stage, [run for run in runs if _command(run) == stage and run.config]) for stage in STAGES]
    times = {run.name: seconds for run in runs if (seconds := phases(run))}
    environment = Environment(
        loader=PackageLoader("rlhf_cli.report", "."),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=_shown,
    )
    document = environment.get_template("page.html").render(
        title=f"rlhf report: {runs[0].name if len(runs) == 1 else f'{len(runs)} runs'}",
        version=__version__,
        now=utc_words(utc_now()),
        problems=[
            (run.name, text)
            for run in runs
            for text in [*run.problems, *([f"failed with: {run.failure}"] if run.failure else [])]
        ],
        chain=make_chain(runs),
        results=results(runs),
        notes={
            "Not comparable": differences(rl),
            "Alarms": [text for run in runs for text in describe_alarms(run)],
            "Held-out rows that were trained on": [
                f"{run.name}: {entry['rows']} held-out rows were trained on in {entry.get('run_dir')}"
                for run in runs
                for entry in entries(run.manifest, "eval_rows_seen")
                if entry.get("rows")
            ],
        },
        opinions=[(run.name, run.opinion, run.case_images) for run in runs if run.opinion is not None],
        curves=chart_groups(runs),
        comparisons=[*compare_responses([run for run in runs if run.samples]), *answers(runs)],
        thumbnails=Thumbnails(),
        phases=times,
        longest=max((sum(seconds.values()) for seconds in times.values()), default=0.0),
        time=time_and_memory(runs),
        duration=duration,
        settings=[settings(stage, those) for stage, those in by_stage if those],
        provenance=provenance(runs),
        as_number=plots.as_number,
    )
    return document.strip() + "\n"


def _shown(value: object) -> object:
    """Everything that the template writes: control characters made visible, – for what is not known."""
    if isinstance(value, Markup):
        return value
    return "–" if value is None else visible(str(value))


def _command(run: RunRecord) -> str:
    return "grpo" if run.algorithm == "grpo" else run.stage


def describe_alarms(run: RunRecord) -> list[str]:
    """Each alarm with its advice. Releases before 0.4.0 stored only the name, in metrics.jsonl."""
    messages = {str(entry.get("name")): str(entry.get("message")) for entry in entries(run.manifest, "alarms")}
    texts = []
    for alarm in plots.alarms([run]):
        text = f"{alarm.text}, first after iteration {alarm.step:.0f}"
        texts.append(f"{text}: {messages.pop(alarm.name)}" if alarm.name in messages else text)
    return [*texts, *(f"{run.name}: {text}" for text in messages.values())]


CHART_GROUPS = {
    "Supervised stages": plots.SUPERVISED,
    "Reinforcement learning": ("ppo", "raft"),
    "Distillation": ("distill",),
}


def chart_groups(runs: Sequence[RunRecord]) -> list[tuple[str, list[RunRecord], list[tuple[plots.Chart, Markup]]]]:
    """(title, runs in the order of their colours, charts with their SVG) of each of CHART_GROUPS."""
    groups = []
    for title, stages in CHART_GROUPS.items():
        shown = [run for run in runs if run.stage in stages and run.lines]
        calibration = plots.calibration_chart([(run.name, run.evaluation) for run in shown])
        charts = [*plots.make_charts(shown), *([calibration] if calibration.curves else [])]
        if charts:
            # matplotlib escapes what it writes
            groups.append((title, shown, [(chart, Markup(plots.as_svg(chart))) for chart in charts]))
    return groups


def make_chain(runs: Sequence[RunRecord]) -> list[list[ChainBox]]:
    """The runs, those that they were made from as far as they are still there, and the models at the very beginning;
    a list for each step of the chain."""
    boxes: dict[str, ChainBox] = {}

    def add(key: str, name: str, *fields: Any) -> ChainBox:
        return boxes.setdefault(key, ChainBox(len(boxes), key, name, *fields))

    waiting = [
        (add(str(run.path), run.name, run.algorithm, run.status, key_metric(run), True), run.manifest) for run in runs
    ]
    while waiting:
        box, manifest = waiting.pop()
        for entry in entries(manifest, "parents"):
            if isinstance(entry.get("run_dir"), str):
                key = _listed_path(entry["run_dir"], runs)
                if key not in boxes:
                    # One that is damaged is shown like one that is gone; the report is not about it.
                    found = manifest_of(Path(key), [])
                    fields = (str(found.get("stage", "run")), str(found.get("status", "gone")))
                    waiting.append((add(key, _last_parts(key), *fields), found))
                box.parents.append((str(entry.get("role", "?")), boxes[key]))
        base = manifest.get("base_model")
        if isinstance(base, str) and not any(_ends_in(parent.key, base) for _, parent in box.parents):
            inside = str(Path(base).parent)  # the run that made it, if it is named by its model/
            base = inside if inside in boxes else base
            box.parents.append(("base", add(base, _last_parts(base), "model", "not made by rlhf")))
        for entry in entries(manifest, "data"):  # rows that a listed run has made, or samples of it
            path = Path(str(entry.get("path")))
            makers = [key for place in (path, *path.parents) if (key := _listed_path(str(place), runs)) in boxes]
            box.parents += [("data", boxes[key]) for key in makers[:1]]
    for _ in boxes:  # enough for the longest chain; circles, which only damaged manifests have, do not go on for ever
        for box in boxes.values():
            box.depth = max((parent.depth + 1 for _, parent in box.parents if parent is not box), default=0)
    depths = sorted({box.depth for box in boxes.values()})
    return [[box for box in boxes.values() if box.depth == depth] for depth in depths]


def _listed_path(recorded: str, runs: Sequence[RunRecord]) -> str:
    """The path of the run that a manifest means. Runs that were moved together are found by the run_dir they were
    started with, if that fits one of them only."""
    if any(str(run.path) == recorded for run in runs):
        return recorded
    fitting = [str(run.path) for run in runs if _ends_in(recorded, str(run.config.get("run_dir") or ""))]
    return fitting[0] if len(fitting) == 1 else recorded


def _ends_in(absolute: str, named: str) -> bool:
    """Whether a path, perhaps relative to a directory that is not known any more, can be the absolute one."""
    parts = Path(named).parts
    return bool(parts) and Path(absolute).parts[-len(parts) :] == parts


def _last_parts(path: str) -> str:
    return str(Path(*Path(path).parts[-2:]))


def compare_responses(runs: Sequence[RunRecord]) -> list[Comparison]:
    """Each run in one comparison at least, prompts that many runs answer first."""
    newest = {run.name: run.samples[-1][1] for run in runs}
    answered: dict[tuple[str, ...], list[Prompt]] = {}  # prompts by the runs that answer them
    for prompt in dict.fromkeys(prompt for responses in newest.values() for prompt in responses):
        answered.setdefault(tuple(name for name in newest if prompt in newest[name]), []).append(prompt)
    left, comparisons = set(newest), []
    for names, prompts in sorted(answered.items(), key=lambda entry: (-len(entry[0]), -len(entry[1]))):
        if left & set(names):
            left -= set(names)
            chosen = _spread(prompts)
            columns = _columns([run for run in runs if run.name in names], chosen)
            shown = chosen if len(columns) > 1 else chosen[:NUM_ALONE]
            comparisons.append(Comparison(list(names), shown, columns))
    return comparisons


def answers(runs: Sequence[RunRecord]) -> list[Comparison]:
    """Of each run of generate and evaluate what its policies have answered."""
    found = []
    for run in runs:
        if run.answers:
            names = short_names([Path(policy) for policy in run.answers])
            columns = dict(zip(names, run.answers.values(), strict=True))
            found.append(Comparison([run.name], _spread(list(next(iter(run.answers.values())))), columns))
    return found


def _spread(prompts: list[Prompt]) -> list[Prompt]:
    """Some of them, from all over the file."""
    count = min(NUM_PROMPTS, len(prompts))
    return [prompts[i * len(prompts) // count] for i in range(count)]


def _columns(runs: Sequence[RunRecord], prompts: Sequence[Prompt]) -> dict[str, Responses]:
    """What the policies wrote before training, once for all runs that began with the same; then each run."""
    before: dict[str, Responses] = {}

    def told(responses: Responses) -> list[tuple[object, float]]:
        """Texts with their rewards, which the ranks may have rounded otherwise."""
        rows = [responses.get(prompt, {}) for prompt in prompts]
        return [(row.get("response"), round(plots.as_number(row.get("score")) or 0.0, 1)) for row in rows]

    for run in runs:
        step, first = run.samples[0]
        if len(run.samples) > 1 and step == 0 and told(first) not in map(told, before.values()):
            before[run.name] = first
    columns = {"before" if len(before) == 1 else f"before {name}": responses for name, responses in before.items()}
    for run in runs:
        step, newest = run.samples[-1]
        columns[f"{run.name}, {'iteration' if run.is_rl else 'step'} {step}"] = newest
    return columns


# --- tables


# What must be the same for the rewards of two runs to be comparable.
SHARED = (
    "model.path", "data.path", "data.eval_path", "reward.sources", "reward.normalize", "reward.clip",
    "eval.num_prompts", "eval.temperature",
)  # fmt: skip
PHASES = {"generation": "perf/generate_s", "rewards": "perf/score_s", "training": "perf/train_s"}
OTHER = "other"  # evaluations and saving
VALUE_CHARS = 300  # of a setting


def _table(
    caption: str, columns: Mapping[str, Callable[[RunRecord], Cell]], runs: Sequence[RunRecord], words: int
) -> Table:
    """A row for each run, which begins with its name."""
    rows = [[run.name, *(cell(run) for cell in columns.values())] for run in runs]
    return Table(caption, ["run", *columns], rows, words)


def _last(form: str, *names: str) -> Callable[[RunRecord], Cell]:
    """A column: the newest value of the first of these metrics that the run has."""
    return lambda run: None if (value := run.last(*names)) is None else format(value, form)


def _mean(form: str, name: str) -> Callable[[RunRecord], Cell]:
    """A column: the mean over all logged steps."""

    def cell(run: RunRecord) -> Cell:
        values = [point.y for point in run.series(name)]
        return format(fmean(values), form) if values else _last(form, name)(run)

    return cell


def results(runs: Sequence[RunRecord]) -> list[Table]:
    """A table of ppo and raft runs, one of sft and rm runs, one of the others."""
    policies = {
        "algorithm": lambda run: run.algorithm,
        "iterations": _progress,
        "held-out reward, before → after": reward_change,
        "best": _best,
        "reward in training": _last(".3f", *plots.REWARD),
        "KL": _last(".2f", *plots.KL),
        "distinct-2": _last(".3f", *plots.DISTINCT_2),
        "length": _last(".1f", *plots.LENGTH),
        "loss on held-out text": _last(".4f", "eval_loss"),
        "time": _time,
        "responses": _last(",.0f", "episode"),
    }
    supervised = {
        "stage": lambda run: run.stage,
        "steps": _progress,
        "held-out loss, before → after": _loss_change,
        "training loss": _last(".4f", "loss"),
        "perplexity": _last(".3f", "eval_perplexity"),
        "accuracy": _accuracy,
        "margin": _last(".3f", "eval_margin", "eval_rewards/margins"),
        "calibration error": _last(".3f", "eval_ece"),
        "accuracy of length alone": _last(".3f", "eval_longer_wins"),
        "tokens": _last(",.0f", "num_tokens"),
        "time": _time,
    }
    others = {
        "stage": lambda run: run.stage,
        "status": lambda run: run.status,
        "metrics": lambda run: ", ".join(f"{k} {v:.4g}" for k, v in run.final_metrics.items()) or None,
    }
    if any(run.stage == "kto" for run in runs):
        supervised["AUC"] = _auc
    students = {
        "divergence": lambda run: _value(run.config, "distill.divergence"),
        "iterations": _progress,
        "held-out KL to the teacher, before → after": _kl_change,
        "held-out reward, before → after": reward_change,
        "training loss": _last(".4f", "loss"),
        "length": _last(".1f", *plots.LENGTH),
        "time": _time,
        "responses": _last(",.0f", "episode"),
    }
    distilled = [run for run in runs if run.stage == "distill"]
    rl = [run for run in runs if run.is_rl and run not in distilled]
    trained = [run for run in runs if run.stage in plots.SUPERVISED]
    rest = [run for run in runs if not run.is_rl and run not in trained]
    tables = [
        _table("Policies: latest metrics (± standard error; KL in nats per response)", policies, rl, words=3),
        _table("Students: latest metrics (± standard error; nats per token)", students, distilled, words=3),
        _table("Supervised stages: latest metrics", supervised, trained, words=3),
        _table("Other stages", others, rest, words=4),
    ]
    tables += [run.comparison for run in runs if run.comparison is not None]
    return [table for table in tables if table.rows]


def key_metric(run: RunRecord) -> Cell:
    """The metric that stands for a run."""
    if run.stage == "distill":
        kls = [f"{point.y:.3f}" for point in run.series("eval_kl_per_token") or run.series("distill/reverse_kl")]
        return f"KL {' → '.join(dict.fromkeys([kls[0], kls[-1]]))}" if kls else None
    if run.is_rl:
        rewards = [f"{point.y:.3f}" for point in run.series(*plots.EVAL_REWARD)]
        return f"reward {' → '.join(dict.fromkeys([rewards[0], rewards[-1]]))}" if rewards else None
    if run.stage in ("rm", "dpo", "kto", "score") and (accuracy := _accuracy(run)) is not None:
        return f"accuracy {accuracy}"
    if (auc := _auc(run)) is not None:
        return f"AUC {auc}"
    for name, label in (("eval_loss", "held-out loss"), ("loss", "training loss")):
        if (loss := run.last(name)) is not None:
            return f"{label} {loss:.3f}"
    return None


def _accuracy(run: RunRecord) -> Cell:
    """On held-out rows: of a reward model, or of a policy's implicit rewards (dpo). Of `rlhf score` on all."""
    names = ("accuracy",) if run.stage == "score" else ("eval_accuracy", "eval_rewards/accuracies")
    return with_error(run.last(*names), run.last(*(f"{name}_stderr" for name in names)))


def _auc(run: RunRecord) -> Cell:
    return with_error(run.last("eval_rewards/auc"), run.last("eval_rewards/auc_stderr"))


def _time(run: RunRecord) -> Cell:
    return duration(run.last("seconds"))


def _progress(run: RunRecord) -> Cell:
    """The last step or iteration, and the status of a run that did not finish."""
    steps = f"{run.lines[-1]['step']:,}" if run.lines else "0"
    return steps if run.status == "complete" else f"{steps} ({run.status})"


def reward_change(run: RunRecord) -> Cell:
    """First and newest reward on held-out prompts."""
    return _change(run, *plots.EVAL_REWARD)


def _kl_change(run: RunRecord) -> Cell:
    return _change(run, "eval_kl_per_token")


def _change(run: RunRecord, *names: str) -> Cell:
    shown = [with_error(point.y, point.error) for point in run.series(*names)]
    return f"{shown[0]} → {shown[-1] if len(shown) > 1 else '–'}" if shown else None


def _best(run: RunRecord) -> Cell:
    best = max(run.series(*plots.EVAL_REWARD), key=lambda point: point.y, default=None)
    return best and f"{best.y:.3f} after {best.x:.0f}"


def _loss_change(run: RunRecord) -> Cell:
    """The newest loss on held-out rows; before it that of the model that the run started from, where it is known."""
    newest, losses = _last(".4f", "eval_loss")(run), run.series("eval_loss")
    return f"{losses[0].y:.4f} → {newest}" if len(losses) > 1 and losses[0].x == 0 else newest


def duration(seconds: float | None) -> Cell:
    """`3 min 20 s`, to two units, with blanks that do not break."""
    if seconds is None or seconds < 10:
        return None if seconds is None else f"{seconds:.1f}\u00a0s"
    left, words = round(seconds), list[str]()
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        if left >= size or words:
            words.append(f"{left // size}\u00a0{unit}")
            left %= size
    return "\u00a0".join(words[:2])


def differences(runs: Sequence[RunRecord]) -> list[str]:
    """Settings that make the rewards of the runs hard to compare."""
    found = []
    for key in SHARED:
        names: dict[str, list[str]] = {}
        for run in runs:
            if run.config:
                value = _value(run.config, key)
                if key == "eval.temperature" and value is None:  # evaluations follow the rollouts
                    value = _value(run.config, "generation.temperature")
                names.setdefault(as_typed(value), []).append(run.name)
        if len(names) > 1 and any(value.startswith("[{") for value in names):  # too long to be read here
            found.append(f"{key} differs: " + "; ".join(map(", ".join, names.values())) + " (see the settings)")
        elif len(names) > 1:
            found.append(f"{key} is " + "; ".join(f"{value} in {', '.join(those)}" for value, those in names.items()))
    return found


def settings(stage: str, runs: Sequence[RunRecord]) -> Table:
    """The options of a stage that at least one of its runs has changed; None where a run has the default."""
    config = STAGES[stage].config
    options = known_keys(config)
    defaults = _by_option(to_dict(config()), options)
    defaults |= {key: value for key, value in default_values(STAGES[stage]).items() if key in options}
    given = [_by_option(run.config, options) for run in runs]
    rows: list[list[Cell]] = []
    for key in dict.fromkeys([*options, *(key for values in given for key in values)]):
        default, item = defaults.get(key), item_class(options[key].type) if key in options else None
        changed = [None if values.get(key, default) == default else _setting(values[key], item) for values in given]
        if any(changed) and key not in ("stage", "run_dir", "resume"):
            rows.append([key, as_typed(default) if key in options else "not an option of this version", *changed])
    return Table(f"rlhf {stage}", ["option", "default", *(run.name for run in runs)], rows, words=len(runs) + 2)


def _value(values: Any, key: str) -> Any:
    for part in key.split("."):
        values = values.get(part) if isinstance(values, Mapping) else None
    return values


def _by_option(config: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Values by full key. An option may be a mapping itself, as deepspeed.json is."""
    found: dict[str, Any] = {}
    for key, value in flatten(config):
        option = next((option for option in options if key.startswith(f"{option}.")), key)
        found[option] = value if option == key else _value(config, option)
    return {key: value for key, value in found.items() if key in options or value != {}}


def _setting(value: Any, item: type | None) -> str:
    """As typed, and not too long. item: the section that each entry of a list is, shown without its defaults."""
    if item and isinstance(value, list):
        defaults = to_dict(item())
        different = lambda entry: {k: v for k, v in entry.items() if k not in defaults or v != defaults[k]}
        value = [different(entry) if isinstance(entry, dict) else entry for entry in value]
    return cut(as_typed(value), VALUE_CHARS)


def as_typed(value: Any) -> str:
    """A value nearly as it would be typed on the command line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{k}: {as_typed(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(as_typed(entry) for entry in value) + "]"
    return json.dumps(value) if value is None or isinstance(value, bool) else str(value) or '""'


def phases(run: RunRecord) -> dict[str, float]:
    """Seconds by phase; {} where none was measured."""
    found = {phase: sum(point.y for point in run.series(name)) for phase, name in PHASES.items()}
    return {**found, OTHER: max(0.0, (run.last("seconds") or 0.0) - sum(found.values()))} if any(found.values()) else {}


def time_and_memory(runs: Sequence[RunRecord]) -> Table:
    columns: dict[str, Callable[[RunRecord], Cell]] = {
        "algorithm": lambda run: run.algorithm,
        "wall-clock time": _wall_clock,
        "time in steps": _time,
        **{phase: lambda run, phase=phase: duration(phases(run).get(phase)) for phase in (*PHASES, OTHER)},  # type: ignore[misc]
        "tokens/s": _mean(",.0f", "perf/tokens_per_s"),
        "MFU": _mean(".3f", "perf/mfu"),
        "peak memory (GB)": _peak_memory,
        "ranks": lambda run: str(run.manifest.get("world_size") or "–"),
    }
    caption = "Time and memory (means over steps; only the wall-clock time includes interruptions)"
    return _table(caption, columns, runs, words=2)


def _peak_memory(run: RunRecord) -> Cell:
    name = "perf/peak_memory_gb"
    most = max((point.y for point in run.series(name)), default=run.last(name))
    return None if most is None else f"{most:.2f}"


def _wall_clock(run: RunRecord) -> Cell:
    try:
        started, finished = (datetime.fromisoformat(str(run.manifest.get(key))) for key in ("started", "finished"))
        return duration((finished - started).total_seconds())
    except (ValueError, TypeError):
        return None  # still running, or no times


def provenance(runs: Sequence[RunRecord]) -> Table:
    """A table of where the runs are, what they read, and with which versions."""

    def files(run: RunRecord) -> Cell:
        named = (entry for entry in entries(run.manifest, "data") if "path" in entry)
        return "\n".join(f"{e['path']} ({e.get('kept', '?')} of {e.get('rows', '?')} rows)" for e in named) or None

    def versions(run: RunRecord) -> Cell:
        found = run.manifest.get("versions")
        if not isinstance(found, dict):
            return None
        if found.get("rlhf-cli") == "0.1.0":  # three releases stored this number
            found = found | {"rlhf-cli": "0.3.0 or earlier"}
        return ", ".join(f"{k} {v}" for k, v in found.items())

    columns = {
        "status": lambda run: run.status,
        "directory": lambda run: str(run.path),
        "from, to (UTC)": lambda run: " to ".join(utc_words(run.manifest.get(key)) for key in ("started", "finished")),
        "data": files,
        "seed": lambda run: None if run.manifest.get("seed") is None else str(run.manifest["seed"]),
        "commit": lambda run: str(run.manifest.get("git_commit") or "–")[:10],
        "versions": versions,
    }
    return _table("Runs", columns, runs, words=len(columns) + 1)


def utc_words(time: object) -> str:
    return str(time or "–").removesuffix("+00:00").replace("T", " ")
