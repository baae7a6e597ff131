"""`rlhf download NAME`: the catalogue of datasets, and which of them are on disk already.

transfer.py fetches one file over HTTP; convert.py turns the originals into the files that the stages read.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.commands.download.convert import CONVERTERS, VERSIONS, Written
from rlhf_cli.commands.download.transfer import (
    DownloadError,
    Fetched,
    Original,
    Patience,
    RequestError,
    address_of,
    fetch,
    locked,
)
from rlhf_cli.common.files import digest_file, directory_aside, write_json
from rlhf_cli.common.messages import tell
from rlhf_cli.common.presence import entries, exists, is_file
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.errors import ConfigError, require_local

HERE = Path(__file__).resolve().parent
STORE = ".originals"
LOCKS = ".locks"  # of datasets; those of originals lie beside them, and one call holds one of each
RECEIPT = ".downloaded.json"  # hidden: a directory named by data.path has its visible data files read
EXIT_INTERRUPTED = 130  # 128 + SIGINT


class DataSet(NamedTuple):
    """files: originals by role. Sizes are estimates; disk_mb counts originals and result."""

    name: str
    about: str
    licence: str
    homepage: str
    download_mb: float
    disk_mb: float
    converter: str
    files: dict[str, list[Original]]

    @property
    def version(self) -> int:
        return VERSIONS.get(self.converter, 1)

    @property
    def originals(self) -> list[Original]:
        return [original for role in self.files.values() for original in role]


def main(words: list[str]) -> int:
    """Run the command. Returns the exit code."""
    options = _parser().parse_args(words)
    root = options.to.expanduser()
    try:
        require_local("--to", root)
        catalogue = read_catalogue(options.catalogue)
        if options.list:
            _print_list(catalogue, root)
            return 0
        wanted = _wanted(options.names, catalogue)
        return _provide_all(wanted, root, Patience(options.retries, options.wait))
    except (DownloadError, ConfigError) as error:
        print_wrapped(f"error: {error}", sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        print("\nstopped; run the same command to resume the download", file=sys.stderr)
        return EXIT_INTERRUPTED


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="rlhf download",
        description="Download datasets by name, verify them, and convert them to formats that the stages read.",
        epilog="RLHF_MIRROR=https://host/path replaces scheme and host of every URL, HF_ENDPOINT those of the Hub;"
        " HF_HUB_OFFLINE, https_proxy and SSL_CERT_FILE work as usual. Originals are kept in .originals/ and may be"
        " deleted.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="one or more datasets from --list, or all")
    parser.add_argument("--list", action="store_true", help="show the datasets with their sizes and licenses")
    parser.add_argument(
        "--to", type=Path, default=Path("data"), metavar="DIR", help="creates DIR/NAME (default: %(default)s)"
    )
    parser.add_argument(
        "--catalogue", type=Path, default=HERE / "catalogue.json", metavar="FILE", help="another catalogue"
    )
    parser.add_argument(
        "--retries", type=_number(int), default=5, metavar="N", help="retries without progress (default: 5)"
    )
    parser.add_argument(
        "--wait",
        type=_number(float),
        default=1.0,
        metavar="SECONDS",
        help="pause before the first retry; it doubles each time (default: 1)",
    )
    return parser


def _number(kind: type[int] | type[float]) -> Callable[[str], float]:
    """A parser of numbers that are not negative."""

    def number(word: str) -> float:
        value = kind(word)
        if not value >= 0:  # also not a number
            raise ValueError
        return value

    return number


def read_catalogue(file: Path) -> dict[str, DataSet]:
    """Raises RequestError that names the file and the place in it."""
    try:
        content = json.loads(file.read_text(encoding="utf-8"))
    except OSError as error:
        raise RequestError(f"{file}: the catalogue cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise RequestError(f"{file}: the catalogue is not valid JSON: {error}") from error
    try:
        # names become paths
        for name in [
            *content["originals"],
            *(name for entry in content["data_sets"].values() for name in entry["files"]),
        ]:
            if Path(name).is_absolute() or ".." in Path(name).parts:
                raise RequestError(f"{name!r} leads out of the data directory")
        originals = {
            name: Original(name, entry["url"], entry["sha256"], entry["bytes"])
            for name, entry in content["originals"].items()
        }
        return {name: _data_set(name, entry, originals) for name, entry in content["data_sets"].items()}
    except (KeyError, TypeError, AttributeError) as error:
        raise RequestError(f"{file}: not a valid catalogue ({error!r}); compare {HERE / 'catalogue.json'}") from error
    except RequestError as error:
        raise RequestError(f"{file}: {error}") from error


def _data_set(name: str, entry: dict[str, Any], originals: dict[str, Original]) -> DataSet:
    files = {role: [originals[original] for original in names] for role, names in entry["files"].items()}
    if entry["converter"] not in CONVERTERS:
        raise RequestError(f"data_sets.{name}: converter {entry['converter']!r} is not one of {', '.join(CONVERTERS)}")
    needed = CONVERTERS[entry["converter"]][1]
    if needed and set(files) != needed:
        raise RequestError(f"data_sets.{name}: files must name {', '.join(sorted(needed))}, not {', '.join(files)}")
    if Path(name).name != name or name.startswith(".") or name == "all":
        raise RequestError(f"data_sets: {name!r} cannot be the name of a directory")
    return DataSet(name=name, files=files, **{field: entry[field] for field in DataSet._fields[1:-1]})


def _wanted(names: list[str], catalogue: dict[str, DataSet]) -> list[DataSet]:
    unknown = [name for name in names if name not in catalogue and name != "all"]
    if unknown or not names:
        problem = f"unknown dataset {', '.join(unknown)}" if unknown else "no dataset given"
        raise RequestError(f"{problem}; available: {', '.join(catalogue)}, or all (see --list)")
    return list(catalogue.values()) if "all" in names else [catalogue[name] for name in dict.fromkeys(names)]


def _print_list(catalogue: dict[str, DataSet], root: Path) -> None:
    width = max(map(len, catalogue), default=0)
    for entry in catalogue.values():
        there = "there" if exists(root / entry.name / RECEIPT) else "     "
        sizes = f"{entry.download_mb:>4g} MB, {entry.disk_mb:>4g} on disk"
        indent = " " * (width + 9)
        gap = f"\n{indent}" if sys.stdout.isatty() else "  "
        print_wrapped(f"{entry.name:<{width}}  {there}  {sizes}{gap}{entry.about}")
        print_wrapped(f"{indent}license: {entry.licence}; {entry.homepage}")


def _provide_all(wanted: list[DataSet], root: Path, patience: Patience) -> int:
    """Download every available dataset; one that fails does not stop the others."""
    code = 0
    for entry in wanted:
        try:
            _provide(entry, root, patience)
        except DownloadError as error:
            print_wrapped(f"error: {entry.name}: {error}", sys.stderr)
            code = max(code, error.exit_code)
        except OSError as error:
            problem = f"{error.filename or root}: {error.strerror or error}"
            print_wrapped(
                f"error: {entry.name}: {problem}; correct that, or try another directory with --to", sys.stderr
            )
            code = 1
    return code


def _provide(entry: DataSet, root: Path, patience: Patience) -> None:
    target, store = root / entry.name, root / STORE
    with locked(root / LOCKS / f"{entry.name}.lock"):
        if _is_whole(entry, target):
            print(f"{target}: already there")
            return
        tell(f"{entry.name}: {entry.about} ({entry.licence})")
        addresses = {original: address_of(original.url, dict(os.environ)) for original in entry.originals}
        _check_space(entry, root)
        fetched = {o: fetch(o, address, store, patience) for o, address in addresses.items()}
        for output in _make(entry, fetched, target):
            kind = "lines" if output.name.endswith(".txt") else "rows"
            left_out = "".join(f", {number:,} skipped: {why}" for why, number in output.left_out.items())
            outcome = "copied" if output.rows is None else f"{output.rows:,} {kind}"
            print(f"{target / output.name}: {outcome}{left_out}")


def _is_whole(entry: DataSet, target: Path) -> bool:
    """Whether the dataset is there, made from these originals by these converters, byte for byte as it was made. Files
    that have joined it do not matter then.

    Raises DownloadError where something else is in its place: what is not ours is never replaced.
    """
    if not exists(target):
        return False
    try:
        receipt = json.loads((target / RECEIPT).read_text(encoding="utf-8"))
        made = {name: output["sha256"] for name, output in receipt["files"].items()}
        sources = {source["name"]: source["sha256"] for source in receipt["originals"]}
        converter = receipt["converter"]
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise DownloadError(
            f"{target} exists, but was not downloaded by rlhf; move it, or choose another directory with --to"
        ) from error
    files = {str(file.relative_to(target)) for file in entries(target, "**/*") if is_file(file)} - {RECEIPT}
    changed = [name for name, sha256 in made.items() if name not in files or digest_file(target / name) != sha256]
    current = {original.name: original.sha256 or sources.get(original.name) for original in entry.originals}
    if not changed and sources == current and converter == [entry.converter, entry.version]:
        return True
    if foreign := changed + sorted(files - made.keys()):
        raise DownloadError(
            f"{target} cannot be replaced: {', '.join(foreign[:4])} changed, appeared or vanished after the download\n"
            "Rename or remove it, and run the command again."
        )
    return False


def _check_space(entry: DataSet, root: Path) -> None:
    """Before the first byte: what is still missing of the estimate must be free."""
    stored = [root / STORE / f"{o.name}{ending}" for o in entry.originals for ending in ("", ".part")]
    missing = entry.disk_mb * 1e6 - sum(path.stat().st_size for path in stored if exists(path))
    free = shutil.disk_usage(root).free
    if free < missing:
        raise DownloadError(
            f"needs about {missing / 1e6:,.0f} MB, and {root} has {free / 1e6:,.0f} MB free; free some space, or choose"
            " another directory with --to"
        )


def _make(entry: DataSet, fetched: dict[Original, Fetched], target: Path) -> list[Written]:
    """Convert beside the final place, and move there what is complete."""
    sources = {role: [fetched[original].path for original in originals] for role, originals in entry.files.items()}
    with directory_aside(target) as making:
        written = CONVERTERS[entry.converter][0](sources, making)
        write_json(making / RECEIPT, _receipt(entry, fetched, making, written))
    return written


def _receipt(entry: DataSet, fetched: dict[Original, Fetched], folder: Path, written: list[Written]) -> dict[str, Any]:
    """What it was made of and what came out."""
    return {
        "data_set": entry.name,
        "licence": entry.licence,
        "homepage": entry.homepage,
        "converter": [entry.converter, entry.version],
        "originals": [{"name": o.name, "url": o.url, "sha256": f.sha256} for o, f in fetched.items()],
        "files": {
            output.name: {
                "rows": output.rows,
                "left_out": output.left_out,
                "bytes": (folder / output.name).stat().st_size,
                "sha256": digest_file(folder / output.name),
            }
            for output in written
        },
    }
