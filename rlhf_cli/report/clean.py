"""`rlhf clean`: list or delete the checkpoints of finished runs, and the weights of replaced ones."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, DataError, RlhfError, message
from rlhf_cli.files import CARD, CARD_MARK
from rlhf_cli.report.runs import find_runs
from rlhf_cli.report.status import format_size
from rlhf_cli.store.layout import MANIFEST, REPLACED
from rlhf_cli.store.lock import lock
from rlhf_cli.store.manifest import is_result_missing, read_manifest
from rlhf_cli.stored_heads import read_object

DESCRIPTION = """List the checkpoints of finished runs, and the weights of finished runs that resume=redo has replaced.
Results, unfinished runs, weights that another run there has read, links and your own files are always kept."""
LOST = {
    "checkpoints": "The run can no longer be extended in place, and these steps cannot be evaluated. PPO and GRPO can"
    " still branch from model/ with ppo.continue_from, and a new optimizer.",
    "replaced weights": "The replaced run cannot be restored. Its config, metrics and logs stay.",
}
WEIGHTS = re.compile(r"(adapter_)?model(-\d{5}-of-\d{5})?\.safetensors")
# The files of a checkpoint that has no digests yet, because its run was killed while saving.
PARTIAL = re.compile(r"\w+/(state-\d{5}-\d{3}\.safetensors|index\.json)|rng-\d{5}\.json|loop_state\.json")
MODELS = ("model", "last_model", "critic", "last_policy", "best_policy", "last_sound_policy", "averaged_policy")


def main(words: list[str]) -> int:
    """Print a line for each run that has something to delete. Raises DataError for a directory without runs."""
    parser = argparse.ArgumentParser("rlhf clean", description=DESCRIPTION, allow_abbrev=False)
    parser.add_argument("places", metavar="DIR", nargs="+", help="a run, or a directory of runs")
    parser.add_argument("--delete", action="store_true", help="delete them; without it, nothing is changed")
    arguments = parser.parse_intermixed_args(words)
    places = [Path(place).expanduser() for place in arguments.places]
    found = find_runs(places)
    roots = [place.resolve() for place in places]
    homes = {run.parents[1] if run.parent.name == REPLACED else run.parent for run in found}
    replaced = [path for home in sorted({*homes, *roots}) for path in sorted((home / REPLACED).glob("*.[0-9]*"))]
    readers = {run: _records(run) for run in {*found, *(run for home in homes for run in _neighbors(home))}}
    sizes: dict[str, int] = {}
    exit_code = EXIT_DONE
    for run in dict.fromkeys([*found, *replaced]):
        if run != run.resolve() or not any(map(run.is_relative_to, roots)) or (run / ".lock").is_symlink():
            continue
        try:
            _clean(run, readers, arguments.delete, sizes)
        except RlhfError as error:  # it is in use, or corrupt
            print(message(f"{_shown(run)}: kept: {error}"))
        except OSError as error:
            print(message(f"{_shown(run)}: cannot be cleaned: {error}"))
            exit_code = EXIT_FAILED
    for kind, size in sizes.items():
        print(f"\n{kind}: {format_size(size)}. {LOST[kind]}")
    total = format_size(sum(sizes.values()))
    summary = f"\ndeleted {total}" if arguments.delete else f"\nadd --delete to free {total}; nothing was deleted"
    print(summary if sizes else "nothing to delete")
    return exit_code


def _clean(run: Path, readers: Mapping[Path, str], deletes: bool, sizes: dict[str, int]) -> None:
    """Report, and perhaps delete, what one run can spare. Adds the bytes of each kind to `sizes`."""
    is_replaced = run.parent.name == REPLACED
    models = [run / name for name in MODELS if is_replaced]
    if not any(map(_own_files, [*run.glob("checkpoints/*"), *models])):
        return
    with ExitStack() as stack:
        if deletes:
            stack.enter_context(lock(run))
        manifest = read_manifest(run)
        if manifest.get("status") != "complete" or (is_result_missing(run, manifest) and not is_replaced):
            print(message(f"{_shown(run)}: kept: it is unfinished, or its result is missing"))
            return
        checkpoints = sorted(run.glob("checkpoints/*"), key=lambda path: path.name.startswith("best_"))
        is_extendable = not all(map(_own_files, run.glob("checkpoints/step_*")))  # such as a link, which stays
        results = [path.resolve() for name in MODELS for path in (run / name).glob("*") if not is_replaced]
        for folder in [*checkpoints, *models]:
            files = _own_files(folder)
            if not files or (is_extendable and folder.name.startswith("best_")):  # a kept checkpoint may need it
                continue
            reader = run if {*files} & {*results} else _reader_of(folder, run, readers)  # through a link
            others = {path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir()} - {*files}
            if reader or (others and folder.name.startswith("step_")):  # the rest would pass for a checkpoint
                why = f"{_shown(reader)} has read it" if reader else f"{min(others).name} in it is not from rlhf"
                print(message(f"{_shown(folder)}: kept: {why}"))
                is_extendable = True
                continue
            size = sum(file.stat().st_size for file in files)
            if deletes:
                _delete(folder, files)
            kind = "replaced weights" if is_replaced else "checkpoints"
            sizes[kind] = sizes.get(kind, 0) + size
            print(message(f"{_shown(folder)}: {format_size(size)}"))


def _own_files(folder: Path) -> list[Path]:
    """The files that rlhf wrote into a checkpoint, or the weights of a model. No link is followed."""
    names: list[str] = []
    if folder.parent.name != "checkpoints":
        names = [path.name for path in folder.glob("*") if WEIGHTS.fullmatch(path.name)]
    elif re.fullmatch(r"best_\d{8}", folder.name):
        names = ["weights.safetensors"]
    elif re.fullmatch(r"\.tmp-step_\d{8}", folder.name):
        names = [name for path in folder.rglob("*") if PARTIAL.fullmatch(name := str(path.relative_to(folder)))]
    elif re.fullmatch(r"step_\d{8}", folder.name) and (digests := read_object(folder / "digests.json")):
        if converted := read_object(folder / MANIFEST).get("output_files"):  # it has been used as a model
            card = folder / "model" / CARD
            own = [*converted, CARD] if card.is_file() and CARD_MARK.encode() in card.read_bytes() else converted
            names = [*(f"model/{name}" for name in own), "config.yaml", "train_rows.npy", MANIFEST]
        names += [".lock", *digests, "digests.json"]  # the record goes last, so that a cut deletion can be repeated
    paths = [folder / name for name in dict.fromkeys(names)]
    return [path for path in paths if path.is_file() and path == path.resolve() and path.is_relative_to(folder)]


def _reader_of(folder: Path, run: Path, readers: Mapping[Path, str]) -> Path | None:
    """Another run that names these weights, or has recorded their digests, which survive a move."""
    is_result = folder.name in ("model", "critic")  # a branch reads both, and records only the digests of model/
    stamps = read_manifest(run).get("output_files") or {} if is_result else {}
    digests = read_object(folder / "digests.json") | {name: stamp.get("digest") for name, stamp in stamps.items()}
    marks = [str(digest) for name, digest in digests.items() if name.endswith(".safetensors")]
    name = run.name.rpartition(".")[0] if run.parent.name == REPLACED else run.name
    if not stamps or folder.name != "model":  # that path now leads to the model of the new run
        marks.append(str(name / folder.relative_to(run)))
    marks.append(str(folder.relative_to(run.parent)))
    patterns = [*map(re.escape, marks)]
    if is_result and not stamps:  # early releases recorded no digests, so the name of the run must do
        patterns += [rf"(/|(path|ref|from): ){re.escape(each)}/?[\"'\n]" for each in (name, run.name)]
    pattern = re.compile("|".join(patterns))
    others = (other for other in sorted(readers) if other != run and other.parent.name != REPLACED)
    return next((other for other in others if pattern.search(readers[other])), None)


def _delete(folder: Path, files: list[Path]) -> None:
    for file in files:
        file.unlink()
    for path in [*sorted(folder.rglob("*"), reverse=True), folder]:
        with suppress(OSError):  # it is not an empty directory
            path.rmdir()


def _neighbors(home: Path) -> Iterator[Path]:
    with suppress(DataError):
        yield from find_runs([home])


def _records(run: Path) -> str:
    """The text in which a run names its inputs, even if it is corrupt or has not started."""
    files = [run / name for name in (MANIFEST, "config.yaml")]
    return "".join(file.read_text(encoding="utf-8", errors="replace") for file in files if file.is_file())


def _shown(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
