"""The responses of several runs to the same prompts, side by side."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rlhf_cli.commands.report.runs import RunRecord
from rlhf_cli.commands.report.stored_responses import Prompt, Responses
from rlhf_cli.reporting import plots
from rlhf_cli.reporting.tables import short_names

NUM_PROMPTS, NUM_ALONE = 6, 3  # shown of runs that answer the same prompts, and of a run that stands alone
NUM_BEFORE_AND_AFTER = 2


class ResponseTable(NamedTuple):
    """Responses of several runs to the same prompts, side by side.

    Attributes:
        columns: Responses by who wrote them, and when.
        owners: The run of each column that belongs to only one.
    """

    runs: list[str]
    prompts: list[Prompt]
    columns: dict[str, Responses]
    owners: Mapping[str, str] = {}

    def first_row(self, prompt: Prompt) -> plots.Row:
        """A row that has the text of a prompt, and the paths of its images."""
        return next(responses[prompt] for responses in self.columns.values() if prompt in responses)


def compare_responses(runs: Sequence[RunRecord]) -> list[ResponseTable]:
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
            owners = {_newest_title(run): run.name for run in runs if run.name in names}
            comparisons.append(ResponseTable(list(names), shown, columns, owners))
    return comparisons


def model_step(run: RunRecord) -> int:
    """The iteration or step of a finished run's model/."""
    return run.delivered if run.is_rl else int(run.final_metrics.get("best_step", run.final_metrics.get("steps", 0)))


def before_and_after(run: RunRecord) -> ResponseTable | None:
    """The first responses that training changed; None without those of both the initial and the delivered model."""
    step = model_step(run)
    samples = dict(run.samples)
    if not step or 0 not in samples or step not in samples:
        return None
    before = samples[0]
    after = samples[step]
    changed = [
        prompt for prompt in after if prompt in before and before[prompt]["response"] != after[prompt]["response"]
    ]
    columns = {"before": before, f"after {'iteration' if run.is_rl else 'step'} {step}": after}
    return ResponseTable([run.name], changed[:NUM_BEFORE_AND_AFTER], columns)


def answers(runs: Sequence[RunRecord]) -> list[ResponseTable]:
    """The responses of each run of generate, evaluate and score."""
    found = []
    for run in runs:
        offsets = run.responses.offsets
        names = dict(zip(offsets, short_names([Path(policy) for policy in offsets]), strict=True))
        while names:  # a file of score may mix pairs, rankings and single responses
            leading = offsets[next(iter(names))]
            policies = [policy for policy in names if not offsets[policy].keys().isdisjoint(leading)]
            prompts = _spread(list(leading))
            columns = {names.pop(policy): run.responses.read(policy, prompts) for policy in policies}
            found.append(ResponseTable([run.name], prompts, columns))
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
    return columns | {_newest_title(run): run.samples[-1][1] for run in runs}


def _newest_title(run: RunRecord) -> str:
    return f"{run.name}, {'iteration' if run.is_rl else 'step'} {run.samples[-1][0]}"
