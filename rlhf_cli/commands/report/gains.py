"""Held-out gain over the initial policy against √KL, as in Gao et al., arXiv 2210.10760.

A run's measurements of one reward source are a Track. Tracks of runs that differ only in their seed make one curve, and
curves with the same Conditions make one chart.

With S seeds and N prompts, the squared standard error is `P / N + max(0, V − R / N) / S`, where P, V and R are the
variances of the prompts' means, the seeds' means and the residuals. More seeds therefore do not shrink the error from
the choice of prompts. With three seeds, V is only a rough estimate.
"""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from rlhf_cli.commands.report.conditions import (
    Conditions,
    Source,
    initial_policy,
    reward_sources,
    sampling_options,
    without_seed,
)
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.ranking import labeled_settings
from rlhf_cli.commands.report.runs import RunRecord, attempt, read_run, read_samples
from rlhf_cli.commands.report.stored_responses import Prompt
from rlhf_cli.common.stats.means import mean_over_seeds
from rlhf_cli.reporting.analysis.stored import SOURCE_PREFIX, evaluation_files
from rlhf_cli.reporting.plots import Chart, Curve, Point, Row, as_number
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.locate import find_parent

SAME_POLICY_KL = 0.01  # in nats; above it, the reference of an RL run is not its initial policy
FindRun = Callable[[Path], RunRecord]


class Measurement(NamedTuple):
    """A policy's mean KL to the initial one, and its gain on each prompt that was scored for both."""

    kl: float
    gains: dict[Prompt, float]


@dataclass
class Track:
    """The measurements of one reward source along one run.

    Attributes:
        run: The training run, if it is known and has not been replaced since.
        curve: The points of a best-of-n curve, which has no steps.
        scored_in: The run that made this curve.
    """

    name: str
    source: Source
    conditions: Conditions
    run: RunRecord | None = None
    steps: dict[int, Measurement] = field(default_factory=dict)
    curve: list[Point] = field(default_factory=list)
    scored_in: Path | None = None


def gain_charts(
    runs: Sequence[RunRecord], outdated: Outdated, legend: Legend | None = None
) -> tuple[list[Chart], list[str]]:
    """A chart for each reward source and set of conditions, and remarks on them. Adds to the runs' problems."""
    legend = legend or Legend(runs)
    names_by_path = {run.path: run.name for run in runs}
    remarks: list[str] = []
    curves: dict[Conditions, list[tuple[Track, Curve]]] = {}
    groups = _group_seeds(read_tracks(runs, outdated, remarks))
    trained = {track.run.path: track.run for group in groups for track in group if track.run}
    settings = labeled_settings(list(trained.values()))
    for group in groups:
        name = _label(group, settings)
        steps = _common_steps(group)
        if skipped := sorted({step for track in group for step in track.steps} - {0, *steps}):
            remarks.append(f"{name}: steps that not every seed has are not drawn: {', '.join(map(str, skipped))}.")
        if points := group[0].curve or _mean_curve(group, steps):
            paths = [track.run.path if track.run else track.scored_in for track in group]
            slot = legend.add_merged(name, [names_by_path[path] for path in paths if path in names_by_path])
            curves.setdefault(group[0].conditions, []).append((group[0], Curve(slot, name, "gain", points)))

    charts = []
    first_of_source: dict[str, Conditions] = {}
    for conditions, drawn in sorted(curves.items(), key=lambda entry: -len(entry[1])):
        source = drawn[0][0].source.label
        scale = drawn[0][0].source.scale
        lines = [curve for _, curve in drawn]
        y_label = f"gain in {source} over the initial policy" + (f" ({scale} scale)" if scale else "")
        note = f"{len(conditions.prompts):,} prompts; bands: ± 1 standard error"
        charts.append(Chart(f"Gain in {source}", "√KL to the initial policy (KL in nats)", y_label, lines, note=note))
        first = first_of_source.setdefault(source, conditions)
        if differing := [name for name, a, b in zip(Conditions._fields, first, conditions, strict=True) if a != b]:
            names = ", ".join(line.name for line in lines)
            reason = " and ".join(differing).replace("_", " ")
            remarks.append(f"{names}: in a separate chart of {source}, because of a difference in the {reason}.")
    return charts, list(dict.fromkeys(remarks))


def _mean_curve(group: Sequence[Track], steps: Sequence[int]) -> list[Point]:
    points = []
    for step in steps:
        measured = [track.steps[step] for track in group]
        if gain := mean_over_seeds([each.gains for each in measured]):
            kl = max(0.0, fmean(each.kl for each in measured))  # a sampled KL can be negative
            points.append(Point(math.sqrt(kl), gain.mean, gain.stderr or 0.0))
    run = group[0].run
    starts_at_baseline = run is not None and initial_policy(run) == group[0].conditions.initial_policy
    return [Point(0.0, 0.0), *points] if points and starts_at_baseline else points


def _common_steps(group: Sequence[Track]) -> list[int]:
    return sorted(step for step in group[0].steps if step and all(step in track.steps for track in group))


def _group_seeds(tracks: Sequence[Track]) -> list[list[Track]]:
    """The tracks of each curve. A repeated seed is not another sample, so it starts another curve."""
    groups: dict[object, list[Track]] = {}
    seen = Counter[object]()
    for number, track in enumerate(tracks):
        if track.run is None:
            groups[number] = [track]
            continue
        key = (track.conditions, without_seed(track.run))
        seed = track.run.seed
        groups.setdefault((key, seen[key, seed]), []).append(track)
        seen[key, seed] += 1
    return [part for group in groups.values() for part in ([group] if _common_steps(group) else [[t] for t in group])]


def _label(group: Sequence[Track], settings: Mapping[str, Sequence[RunRecord]]) -> str:
    """Name a curve by the options of its setting, or else by the folder of its seeds or by its first run."""
    paths = {track.run.path for track in group if track.run}
    label = next((label for label, runs in settings.items() if {run.path for run in runs} == paths), group[0].name)
    if len(group) == 1:
        return label
    if label == group[0].name:
        folder = os.path.commonpath([track.name.lstrip("/") for track in group])
        others = [run.name for runs in settings.values() for run in runs if run.path not in paths]
        label = label if any(name.startswith(folder) for name in others) else folder or "all runs"
    return f"{label} ({len(group)} seeds)".replace(") (", ", ")


# --- reading


def read_tracks(runs: Sequence[RunRecord], outdated: Outdated, remarks: list[str]) -> list[Track]:
    """Read the tracks of all runs, and add to `remarks` those that cannot be drawn."""
    listed = {run.path: run for run in runs}

    @cache
    def find_run(path: Path) -> RunRecord:
        return listed.get(path) or read_run(path, path.name)

    def read(reader: Callable[[RunRecord], Iterator[Track]], run: RunRecord) -> list[Track]:
        nothing: list[Track] = []
        return attempt(lambda: list(reader(run)), nothing, run.path, run.problems, "; its gains are not drawn")

    finished = [run for run in runs if run.status == "complete"]  # the results of others may be of an earlier config
    merged: dict[object, Track] = {}
    for run in finished:
        for track in read(partial(_of_evaluation, find_run, outdated), run) if run.comparison else []:
            key = (track.run.path if track.run else (run.path, track.name), track.conditions)
            first = merged.setdefault(key, track)
            first.steps = track.steps | first.steps
    tracks = list(merged.values())
    covered = {track.run.path for track in tracks if track.run and len(track.steps) > 1}  # with its checkpoints
    trained = [track for run in runs if run.is_rl and run.path not in covered for track in read(_of_training, run)]
    tracks += [track for track in trained if track.run and (track.run.path, track.conditions) not in merged]
    tracks.sort(key=lambda track: str(track.run and track.run.manifest.get("started")))
    for run in (run for run in finished if "best_of_n" in run.score_summary):
        best_of_n = read(partial(_of_best_of_n, find_run), run)
        if tracks and not best_of_n:
            remarks.append(f"{run.name}: not drawn, because it did not score all of one run of `rlhf generate`.")
        tracks += best_of_n
    return tracks


def paired(prompts: Sequence[Prompt], ours: Sequence[object], theirs: Sequence[object]) -> dict[Prompt, float]:
    pairs = zip(prompts, map(as_number, ours), map(as_number, theirs), strict=True)
    return {prompt: a - b for prompt, a, b in pairs if a is not None and b is not None}


def is_undecided(evaluation: Row, policy: str, source: str | None) -> bool:
    """Whether evaluation.json withholds a policy's gain, which its unscored responses could reverse."""
    measure = f"reward/{source}" if source else "reward"
    has_unscored = any(counts.get(measure) for counts in evaluation.get("unscored", {}).values())
    return has_unscored and measure not in evaluation["win_rates"].get(policy, [measure])


def _of_evaluation(find_run: FindRun, outdated: Outdated, run: RunRecord) -> Iterator[Track]:
    """A track for each source and each later policy of `rlhf evaluate`, with that one step."""
    evaluation = json.loads((run.path / "evaluation.json").read_bytes())
    if not run.sources:
        return
    baseline, *policies = evaluation["policies"]
    prompts = list(run.responses.offsets[baseline])
    per_prompt = evaluation["samples_per_prompt"]
    is_total = not run.responses.sources

    def means(policy: str, source: str) -> list[float | None]:
        return run.responses.prompt_means(policy, None if is_total else source, len(prompts), per_prompt)

    for name, source in reward_sources(run, is_total).items():
        conditions = Conditions(initial_policy(run), frozenset(prompts), sampling_options(run), source.identity)
        before = means(baseline, name)
        for policy in policies:
            kl = as_number(evaluation["policies"][policy].get("kl"))
            if kl is None or is_undecided(evaluation, policy, None if is_total else name):
                continue
            track = Track(policy, source, conditions)
            step = 1  # of a model from elsewhere, which is a single point
            if origin := evaluation.get("origins", {}).get(policy):
                step = int(origin["step"])
                path = find_parent(run.path, run.manifest, origin).resolve()
                trained = find_run(path)
                is_replaced = path in outdated.replaced_parents(run.path)
                track.name = f"{trained.name} (replaced)" if is_replaced else trained.name
                track.run = trained if trained.config and not is_replaced else None
            track.steps[step] = Measurement(kl, paired(prompts, means(policy, name), before))
            yield track


def _of_training(run: RunRecord) -> Iterator[Track]:
    """The tracks of an RL run's own evaluations."""
    if not run.has_one_reward:
        return
    kls = {int(point.x): point.y for point in run.series("eval_kl")}
    files = evaluation_files(run.path)
    stored = {step: read_samples(files[step], run.path, []).values() for step in files if step in kls}
    if 0 not in stored or abs(kls[0]) > SAME_POLICY_KL:
        return
    prompts = list(run.samples[0][1])
    for name, source in reward_sources(run).items():
        conditions = Conditions(initial_policy(run), frozenset(prompts), sampling_options(run), source.identity)
        scores = {step: [row.get(SOURCE_PREFIX + name) for row in stored[step]] for step in stored}
        steps = {step: Measurement(kls[step], paired(prompts, scores[step], scores[0])) for step in stored}
        yield Track(run.name, source, conditions, run, steps)


def _of_best_of_n(find_run: FindRun, run: RunRecord) -> Iterator[Track]:
    """The tracks of `rlhf score`, if it has scored all responses of a run that generated them with one policy."""
    inputs = StoredRun.open(run.path).input_states(("data.path",))
    if len(inputs) != 1 or inputs[0].state != "same" or inputs[0].input.run_dir is None:
        return
    generated = find_run(inputs[0].input.run_dir)
    curve = run.score_summary["best_of_n"]
    by_policy = generated.responses.offsets
    prompts = frozenset(prompt for offsets in by_policy.values() for prompt in offsets)
    if len(by_policy) != 1 or curve["num_groups"] != len(prompts):
        return
    for name, source in reward_sources(run).items():
        if name in curve["points"][0]["gain"]:
            conditions = Conditions(initial_policy(generated), prompts, sampling_options(generated), source.identity)
            gains = [(point["kl"], point["gain"][name]) for point in curve["points"]]
            points = [Point(math.sqrt(kl), gain["mean"], gain["stderr"]) for kl, gain in gains]
            label = f"{run.name} (n ≤ {curve['points'][-1]['n']})"
            yield Track(label, source, conditions, curve=points, scored_in=run.path)
