"""Tell the user what became of the rows: counts for each source, warnings, and why nothing is left."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.read.sources import paths_of, reject_unless_skipped
from rlhf_cli.data.render.loss_mask import HARMLESS_NOTES
from rlhf_cli.data.render.tokenize import NOTHING_TRAINED, OVERLONG
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import PromptDataConfig, SourceConfig, TrainingSourceConfig, flatten, to_dict
from rlhf_cli.options.schema.data import MAX_OVERLONG
from rlhf_cli.options.schema.options import AutoLength

LARGE_FRACTION = 0.05  # of a source's rows; losing more to the length limit, or as bad rows, is a warning
# Options that may be the reason why no row is left.
LIMITING = {
    *("on_bad_row", "max_length", "max_prompt_length", "overlong", "prompt_tokens", "filters", "weights"),
    "validation_split_percentage",
}
# Manifests and the cache store the reasons on the left.
SHOWN_REASONS = {
    "empty reply": "empty response",
    "an empty answer": "empty response",
    "no two answers differ in rank": "all responses tied",
}

Report = Callable[[str], None]
Info = dict[str, Any]  # see Source.as_info


def report_stats(infos: Sequence[Info], report: Report, data: Any, key: str, limit: int) -> None:
    """Print a line for each source, and its warnings. `key` is the option of `data` that holds the length `limit`.

    Raises:
        DataError: Too many rows exceed a limit that the user has not set.
    """
    is_unasked = isinstance(limit, AutoLength) and data.overlong is None
    for info in infos:
        for warning in info.get("warnings", ()):
            notify("suspect_data", warning)
        line = f"data: {info['path']}: {info['kept']} of {info['rows']} rows, {info['sequences']} sequences,"
        line += f" {info['tokens']} tokens"
        if "trained_tokens" in info:
            line += f" ({info['trained_tokens']} in the loss)"
        if "images" in info:
            line += f", {info['images']} images ({info['image_tokens']} of the tokens)"
        counts = chain(info["dropped"].items(), info["overlong"].items())
        report(line + "".join(f"; {SHOWN_REASONS.get(reason, reason)}: {count}" for reason, count in counts))
        for note, count in info.get("template_notes", {}).items():
            tell = report if note in HARMLESS_NOTES else partial(notify, "suspect_data")
            tell(f"data: {info['path']}: {count} rows: {note}")
        if not is_unasked:
            _report_overlong(info, report, key, limit)
        warn_of_skipped_rows(info)
    if is_unasked:
        _check_rows_beyond_context(infos, report, key, limit)


def _check_rows_beyond_context(infos: Sequence[Info], report: Report, key: str, limit: int) -> None:
    """Count them in the closing lines, or raise DataError if they are too many."""
    dropped = sum(info["dropped"].get(OVERLONG, 0) for info in infos)
    if not dropped:
        return
    total = sum(info["rows"] for info in infos)
    longest = max(info.get("longest", 0) for info in infos)
    problem = f"{dropped} of {total} rows ({dropped / total:.1%}) exceed the {limit} tokens that the model's context"
    problem += f" length allows them, and the longest has {longest}"
    if dropped > MAX_OVERLONG * total:
        raise DataError(
            f"data.path: {problem}. Use a model with a longer context, or set data.overlong=drop or"
            f" data.overlong=truncate, or a limit of your own in {key}"
        )
    line = f"{problem}; they were dropped"
    report(f"data: {line}")
    notify("overlong_rows", line, defer=True)


def warn_of_skipped_rows(info: Info) -> None:
    skipped: Counter[str] = Counter(info.get("skipped", {}))
    if not skipped or (fraction := skipped.total() / info["rows"]) < LARGE_FRACTION:
        return
    reasons = ", ".join(f"{reason}: {count}" for reason, count in skipped.most_common())
    problem = f"{info['path']}: {skipped.total()} of {info['rows']} rows ({fraction:.1%}) were skipped ({reasons})"
    notify("overlong_rows", f"{problem}. To find the first of them, set data.on_bad_row=error")


def report_mixture(
    data: TrainingSourceConfig | PromptDataConfig,
    infos: Sequence[Info],
    trained: np.ndarray,
    held_out: np.ndarray | None,
    per_epoch: np.ndarray,
    report: Report,
) -> None:
    """Print what each of several entries of `data.path` contributes.

    Args:
        trained, held_out, per_epoch: The entry of each training row, of each held-out row (None if none are taken from
            `data.path`), and of each sample of an epoch.

    Raises:
        DataError: All rows of an entry were dropped.
    """
    paths = paths_of(data.path)
    sides = set(np.unique(trained)), set(() if held_out is None else np.unique(held_out))
    # A percentage that takes exactly the last file stands for data.eval_path, as in the quickstart.
    is_eval_file = data.weights is None and sides == (set(range(len(paths) - 1)), {len(paths) - 1})
    for number, path in enumerate(paths if len(paths) > 1 and not is_eval_file else ()):
        num_trained = int((trained == number).sum())
        num_held_out = 0 if held_out is None else int((held_out == number).sum())
        samples = per_epoch == number
        if held_out is not None or data.weights is not None:
            epoch = f"{samples.sum():,} samples per epoch, {samples.mean():.0%} of all"
            report(f"data: {path}: {num_trained:,} rows to train on ({epoch}), {num_held_out:,} held out")
        dropped: Counter[str] = Counter(infos[number]["dropped"])
        if dropped and not infos[number]["kept"] and not dropped["duplicate"]:
            reject_unless_skipped(f"data.path: all rows of {path} were dropped ({_reasons(dropped)})", data)
        elif not num_trained:
            fate = "all its usable rows are held out" if num_held_out else "none of its rows is used"
            advice = "data.hold_out_per_path and data.weights" if num_held_out else "data.limit and its dropped rows"
            notify("unused_path", f"data.path: {path} contributes nothing: {fate}. Check {advice}")
        elif held_out is not None and not num_held_out:
            advice = "Check data.hold_out_per_path, or set data.eval_path"
            notify("unused_path", f"data.path: no row of {path} is held out, so evaluation ignores it. {advice}")


def _report_overlong(info: Info, report: Report, key: str, limit: int) -> None:
    dropped = info["dropped"].get(OVERLONG, 0)
    if info.get("longest"):  # truncation removed their whole response
        dropped += info["dropped"].get(NOTHING_TRAINED, 0)
    truncated = info["overlong"].get("truncate", 0)
    if not dropped + truncated:
        return
    fraction = (dropped + truncated) / info["rows"]
    fates = " and ".join(f"{n} {fate}" for n, fate in ((dropped, "dropped"), (truncated, "truncated")) if n)
    line = f"{info['path']}: {dropped + truncated} of {info['rows']} rows ({fraction:.1%}) exceed "
    line += f"{key}={limit}" if key else f"{limit} tokens"
    line += f"{' (auto)' if isinstance(limit, AutoLength) else ''}: {fates}."
    if info.get("longest"):
        line += f" The longest has {info['longest']} tokens."
    if key:
        line += f" Raise {key}, as far as the model's context length allows, to keep them whole"
    if key and fraction >= LARGE_FRACTION:
        notify("overlong_rows", line)
    else:
        report(f"data: {line}")


def _reasons(dropped: Counter[str]) -> str:
    return ", ".join(f"{SHOWN_REASONS.get(reason, reason)}: {count}" for reason, count in dropped.most_common())


def nothing_left(problem: str, infos: Sequence[Info], data: SourceConfig) -> DataError:
    """Return an error that says where the rows of these sources went, and which options may be the cause."""
    total = sum(info["rows"] for info in infos)
    dropped: Counter[str] = sum((Counter(info["dropped"]) for info in infos), Counter())
    reasons = _reasons(dropped) or "none was dropped"
    given = flatten({name: value for name, value in to_dict(data).items() if name in LIMITING})
    options = [f"data.{name}={value}" for name, value in given if value not in (None, 0, "error", "auto")]
    return DataError(f"data.path: {problem}; of {total} rows {reasons}. Check {', '.join(options)}")
