"""`rlhf clean`: list or delete the checkpoints of finished runs, and the weights of replaced ones."""

from __future__ import annotations

import argparse
from collections import Counter
from contextlib import suppress
from pathlib import Path

from rlhf_cli.commands.report.runs import find_runs
from rlhf_cli.commands.status import format_size
from rlhf_cli.common.presence import entries, is_dir
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.errors import EXIT_DONE, EXIT_FAILED, DataError, RlhfError, message
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.cleaning import Cleaner, Verdict
from rlhf_cli.store.layout import CHECKPOINTS, REPLACED
from rlhf_cli.store.needed import shown
from rlhf_cli.store.versions import current_place

DESCRIPTION = """List the checkpoints of finished runs, and the weights of set-aside runs whose replacement is finished.
Results, unfinished runs, the bases of adapters, checkpoints that were used as models, weights that a nearby run has
read, and your own files are always kept. Links are neither followed nor deleted, and do not protect their targets."""
LOST = {
    "checkpoints": "The run can no longer be extended in place, and these steps cannot be evaluated. PPO and GRPO can"
    " still branch from model/ with ppo.continue_from, and a new optimizer.",
    "replaced weights": "The replaced run cannot be restored. Its config, metrics and logs stay.",
}
LINKED = "only a link leads to it; name this directory to clean it"
LINKED_LOCK = "its .lock is a link"


def main(words: list[str]) -> int:
    """Print a line for each run that has something to delete. Raises DataError for a directory without runs."""
    parser = argparse.ArgumentParser("rlhf clean", description=DESCRIPTION, allow_abbrev=False)
    parser.add_argument("places", metavar="DIR", nargs="+", help="a run, or a directory of runs")
    parser.add_argument("--delete", action="store_true", help="delete them; without it, nothing is changed")
    arguments = parser.parse_intermixed_args(words)
    places = [Path(place).expanduser() for place in arguments.places]
    found = find_runs(places)
    roots = {place.resolve() for place in places}
    nearby = _nearby_runs(found)
    replaced = _set_aside_in({*roots, *(current_place(run).parent for run in nearby)})
    cleaner = Cleaner([StoredRun.open(run).as_reader() for run in sorted({*nearby, *replaced})], arguments.delete)
    sizes: Counter[str] = Counter()
    exit_code = EXIT_DONE
    for run in dict.fromkeys([*found, *replaced]):
        if run != run.resolve() or roots.isdisjoint([run, *run.parents]) or (run / ".lock").is_symlink():
            if run in found:
                print_wrapped(message(f"{shown(run)}: kept: {LINKED_LOCK if (run / '.lock').is_symlink() else LINKED}"))
            continue
        try:
            for verdict in cleaner.clean(run):
                _report(verdict, sizes)
        except RlhfError as error:  # it is in use, or corrupt
            print_wrapped(message(f"{shown(run)}: kept: {error}"))
        except OSError as error:
            print_wrapped(message(f"{shown(run)}: cannot be cleaned: {error}"))
            exit_code = EXIT_FAILED
    for kind, size in sizes.items():
        print_wrapped(f"\n{kind}: {format_size(size)}. {LOST[kind]}")
    total = format_size(sum(sizes.values()))
    summary = f"\ndeleted {total}" if arguments.delete else f"\nadd --delete to free {total}; nothing was deleted"
    print_wrapped(summary if sizes else "nothing to delete")
    return exit_code


def _nearby_runs(runs: list[Path]) -> set[Path]:
    """Return these runs, their neighbors, and all in a folder `runs` above them, where each stage has a subfolder."""
    homes = {current_place(run).parent for run in runs}
    homes |= {folder for run in runs for folder in run.parents if folder.name == "runs"}
    found = set(runs)
    for home in homes:
        with suppress(DataError):
            found.update(find_runs([home]))
    return found


def _set_aside_in(folders: set[Path]) -> list[Path]:
    return sorted(path for folder in folders for path in entries(folder / REPLACED, "*.[0-9]*") if is_dir(path))


def _report(verdict: Verdict, sizes: Counter[str]) -> None:
    """Print a verdict, and add its bytes to those of its kind."""
    if verdict.kept_because:
        print_wrapped(message(f"{shown(verdict.folder)}: kept: {verdict.kept_because}"))
        return
    sizes["checkpoints" if verdict.folder.parent.name == CHECKPOINTS else "replaced weights"] += verdict.num_bytes
    print_wrapped(message(f"{shown(verdict.folder)}: {format_size(verdict.num_bytes)}"))
