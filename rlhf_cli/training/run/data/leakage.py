"""Detect evaluation rows that an earlier stage trained on."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import numpy as np

from rlhf_cli.common.notices import notify
from rlhf_cli.data.arrays import ComparisonRows, TokenRows
from rlhf_cli.data.prepare.comparisons import PreparedComparisons
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.prompts.sequence import LazyPrompts, Prompt
from rlhf_cli.data.prompts.split import problem_digests
from rlhf_cli.data.prompts.table import StoredPrompts
from rlhf_cli.data.rows import DialogueRow, Message, TrainingRow, row_digest
from rlhf_cli.errors import ModelError
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.store.layout import is_run
from rlhf_cli.store.locate import find_parent
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.store.record import Manifest

TRAINED_ROWS = "train_rows.npy"  # in a run directory
# The roles of parents that a policy's weights do not come from.
NOT_ANCESTORS = ("reward", "critic", "reference", "teacher")
# The same without the reward models, through which a policy learns what raters said about a prompt.
NOT_MEASURED = ("critic", "reference", "teacher")


def row_digests(rows: TokenRows | ComparisonRows) -> tuple[np.ndarray, np.ndarray]:
    """(digest (N,) of every text, the row (N,) that it belongs to)."""
    if isinstance(rows, TokenRows):
        return rows.row_digests, rows.row_digests  # windows of one row share its digest
    return rows.sequence_digests, rows.owners


def trained_digests(rows: TokenRows | ComparisonRows) -> np.ndarray:
    """Return the digests (N,) of the texts that a run trains on. A weight below 1 leaves some rows out."""
    repeats = rows.repeats if isinstance(rows, TokenRows) else rows.repeats[rows.owners]
    digests: np.ndarray = row_digests(rows)[0][repeats > 0]
    return digests


def eval_rows_seen(run_dir: Path, data: PreparedText | PreparedComparisons) -> list[Leak]:
    """Store the digests of a run's training rows. Return and warn of earlier runs that had its evaluation rows."""
    prompts = np.fromiter(map(_token_digest, _prompt_tokens(data.train)), np.uint64)
    save_row_digests(run_dir, np.concatenate([trained_digests(data.train), prompts]))
    if data.eval is None:
        return []
    digests, owners = row_digests(data.eval)
    leaked = [leak for leak in find_leaked(run_dir, digests, owners) if leak.run_dir != str(run_dir)]
    for leak in leaked:
        _warn_of_leak(leak, len(np.unique(owners)))
    return leaked


def _prompt_tokens(rows: TokenRows | ComparisonRows) -> Iterator[np.ndarray]:
    """The tokens before the first response of each row that is trained on."""
    starts = np.arange(len(rows)) if isinstance(rows, TokenRows) else rows.groups[:-1]
    sequences = starts[rows.repeats > 0]
    input_ids = np.asarray(rows.input_ids)  # a memory map is slow to slice
    trained = np.asarray(rows.trained)
    for start, end in zip(rows.offsets[sequences], rows.offsets[sequences + 1], strict=True):
        if (length := trained[start:end].argmax()) > 1:  # plain text is trained on from its second token
            yield input_ids[start : start + length]


def _token_digest(token_ids: np.ndarray) -> int:
    return int.from_bytes(blake2b(token_ids.astype("<i4").tobytes(), digest_size=8).digest(), "little")


def prompt_digests(prompts: Sequence[Prompt], of_problems: bool = False) -> np.ndarray:
    """Return the `row_digest` (N,) of prompts from `prepare_prompts`, or their `problem_digests`."""
    assert isinstance(prompts, LazyPrompts)
    assert isinstance(prompts.table, StoredPrompts)
    index = prompts.table.index
    return np.asarray((problem_digests(index) if of_problems else index["digest"])[prompts.row_numbers])


def record_prompts(run_dir: Path, train: Sequence[Prompt], held_out: Sequence[Prompt] | None) -> None:
    """Store the digests of a run's training prompts, and warn if an earlier RL run has its held-out ones."""
    save_row_digests(run_dir, np.append(prompt_digests(train), prompt_digests(train, of_problems=True)))
    if held_out:
        problems = prompt_digests(held_out, of_problems=True)
        for leak in find_leaked(run_dir, problems, np.arange(len(held_out)), NOT_ANCESTORS):
            if leak.rows and leak.run_dir != str(run_dir):
                _warn_of_leak(leak, len(held_out))


def warn_of_trained_prompts(policy: Path, sources: Sequence[RewardSourceConfig], prompts: Sequence[Prompt]) -> None:
    """Warn of evaluation prompts in the training data of a policy, a reward model, or a model that they build on.

    RL runs know a prompt by its text. Supervised runs know its tokens, and its text together with the response.
    """
    if not (run_dirs := _runs_of([policy, *(source.path for source in sources)])):
        return
    digests = []
    for prompt, digest in zip(prompts, prompt_digests(prompts).tolist(), strict=True):
        answered = (*(prompt.messages or ()), Message("assistant", str(prompt.columns.get("reference"))))
        digests += [digest, _token_digest(prompt.token_ids), row_digest(DialogueRow(answered, columns=prompt.columns))]
    owners = np.repeat(np.arange(len(prompts)), 3)
    for leak in _known_leaks(run_dirs, digests, owners):
        problem = f"{leak.rows} of {len(prompts)} prompts are among the training prompts of {leak.run_dir}"
        consequence = "so results that depend on its model will be optimistic"
        notify("inherited_leakage", f"{problem}, {consequence}. Set data.path to held-out prompts.")


def warn_of_trained_rows(sources: Sequence[RewardSourceConfig], rows: Iterable[Sequence[TrainingRow]]) -> None:
    """Warn of scored rows, each given as its texts, that a reward model or a model that it builds on was trained on."""
    if not (run_dirs := _runs_of(source.path for source in sources)):
        return
    by_row = [list(map(row_digest, texts)) for texts in rows]
    owners = np.repeat(np.arange(len(by_row)), list(map(len, by_row)))
    for leak in _known_leaks(run_dirs, list(chain.from_iterable(by_row)), owners):
        problem = f"{leak.rows} of {len(by_row)} rows were trained on in {leak.run_dir}"
        consequence = "so the reward model's accuracy on them will be optimistic"
        notify("inherited_leakage", f"{problem}, {consequence}. To measure it, set data.path to held-out rows.")


def _runs_of(models: Iterable[str | Path | None]) -> list[Path]:
    """Return the runs that made these models, which may also be beside a result, like last_policy/."""
    places = [Path(model).expanduser().resolve() for model in models if model]
    folders = [place if is_run(place) else place.parent for place in places if place.is_dir()]
    return list(filter(is_run, folders))


def _known_leaks(run_dirs: Sequence[Path], digests: Sequence[int], owners: np.ndarray) -> list[Leak]:
    array = np.array(digests, np.uint64)
    leaks = (leak for run_dir in run_dirs for leak in find_leaked(run_dir, array, owners, NOT_MEASURED))
    return [leak for leak in dict.fromkeys(leaks) if leak.rows]


class Leak(NamedTuple):
    """run_dir: an earlier run, or this one; rows: how many evaluation rows it trained on; None: it cannot be known."""

    run_dir: str
    rows: int | None


def _warn_of_leak(leak: Leak, total: int) -> None:
    consequence = "so evaluation metrics will be optimistic"
    if leak.rows is None:
        problem = f"{leak.run_dir} has no record of its training rows ({TRAINED_ROWS} is missing)"
        notify("suspect_data", f"{problem}; evaluation rows may be among them")
    else:
        problem = f"{leak.rows} of {total} evaluation rows were trained on in {leak.run_dir}"
        advice = "Use the same validation split in every stage, or set data.eval_path."
        notify("inherited_leakage", f"{problem}, {consequence}. {advice}")


def save_row_digests(run_dir: Path, digests: np.ndarray, name: str = TRAINED_ROWS) -> None:
    """Keep the digests (N,) uint64 of rows; by default, of those that a run trains on."""
    aside = run_dir / f".tmp.{name}"
    np.save(aside, np.unique(digests))
    aside.rename(run_dir / name)


def find_leaked(
    run_dir: Path, digests: np.ndarray, owners: np.ndarray, skipped_roles: Collection[str] = ()
) -> list[Leak]:
    """The runs among `run_dir` and all that it builds on which trained on rows with one of these digests.

    digests (N,) uint64: of texts; owners (N,): the row that each text belongs to (a pair has two).
    """
    found, runs = [], [str(run_dir)]
    for earlier in runs:  # which grows
        file = Path(earlier) / TRAINED_ROWS
        manifest: Manifest = {}
        with suppress(ModelError):  # a damaged relative is no reason to stop
            manifest = read_manifest(Path(earlier))
        for parent in manifest.get("parents") or []:
            if parent.get("role") in skipped_roles:
                continue
            if parent.get("run_dir") and (path := str(find_parent(Path(earlier), manifest, parent))) not in runs:
                runs.append(path)
        if file.is_file():
            count = len(np.unique(owners[np.isin(digests, np.load(file))]))
            if count:
                found.append(Leak(earlier, count))
        elif not Path(earlier).is_dir() or manifest.get("data"):
            found.append(Leak(earlier, None))
    return found
