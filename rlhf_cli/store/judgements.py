"""The judgements of an annotation run, which nothing can recompute, and the result files that follow from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from itertools import count
from pathlib import Path

from rlhf_cli.common.files import digest_file, read_object, write_json, write_text
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import exists, is_file
from rlhf_cli.store.layout import ALL_RESPONSES, ANNOTATION, JUDGEMENTS
from rlhf_cli.store.upgrade import ANNOTATION_VERSION

DIGESTS = ".results.json"  # of the result files and of their judgements
TIE_DIGITS = 9  # means of ratings that agree this far differ only by rounding


def has_judgements(run_dir: Path) -> bool:
    return is_file(run_dir / JUDGEMENTS)


def have_judgements_changed(run_dir: Path) -> bool:
    """Return whether judgements were added or corrected after the results were written."""
    recorded = read_object(run_dir / DIGESTS).get(JUDGEMENTS)
    return recorded is not None and has_judgements(run_dir) and recorded != digest_file(run_dir / JUDGEMENTS)


def has_stale_results(run_dir: Path) -> bool:
    """Return whether the judgements have changed, or their results are incomplete or of an earlier format."""
    if not has_judgements(run_dir):
        return False
    is_current = read_object(run_dir / ANNOTATION).get("version", 1) >= ANNOTATION_VERSION
    is_complete = all(is_file(run_dir / name) for name in (ALL_RESPONSES, *read_object(run_dir / DIGESTS)))
    return not (is_current and is_complete) or have_judgements_changed(run_dir)


def with_ties(means: Sequence[float]) -> list[float]:
    """Give equal means of ratings the same float."""
    first: dict[float, float] = {}
    return [first.setdefault(round(mean, TIE_DIGITS), mean) for mean in means]


def save_results(run_dir: Path, texts: Mapping[str, str | None], judgements_digest: str) -> None:
    """Write the result files, and keep each one that was edited under another name.

    Args:
        texts: The content of each file by name, or None if it should not exist.
        judgements_digest: Of the content of judgements.jsonl from which they were computed.
    """
    recorded = read_object(run_dir / DIGESTS)
    digests = {name: sha256(text.encode()).hexdigest() for name, text in texts.items() if text is not None}
    for name, text in texts.items():
        path = run_dir / name
        if is_file(path):
            _keep_if_edited(path, (recorded.get(name), digests.get(name)))
        if text is None:
            path.unlink(missing_ok=True)
        else:
            write_text(path, text)
    write_json(run_dir / DIGESTS, digests | {JUDGEMENTS: judgements_digest})


def _keep_if_edited(path: Path, own_digests: tuple[str | None, ...]) -> None:
    if digest_file(path) in own_digests:
        return
    names = (path.with_stem(f"{path.stem}.edited_{number}") for number in count(1))
    kept = path.rename(next(name for name in names if not exists(name)))
    problem = f"{path} differs from what the judgements give, so it is written again; your version is now {kept}"
    notify("stale_file", f"{problem}. Make corrections in {JUDGEMENTS}")
