"""Files that ship inside the package: the configs, the example project, and the data named `data/quickstart/FILE`."""

from __future__ import annotations

from pathlib import Path

from rlhf_cli.errors import ConfigError, Problem

QUICKSTART_DATA = Path("data/quickstart")  # relative to the working directory


def conf_dir() -> Path:
    """The config tree: inside the installed package, or beside it in a checkout."""
    package = Path(__file__).resolve().parents[1]
    for found in (package / "conf", package.parent / "conf"):
        if found.is_dir():
            return found
    raise ConfigError(Problem("", f"{package / 'conf'} is missing; install the package again"))


def quickstart_dir() -> Path:
    """Return the directory of the quickstart data: inside the installed package, or next to it in a checkout."""
    package = Path(__file__).resolve().parents[1]
    installed = package / "quickstart_data"
    return installed if installed.is_dir() else package.parent / QUICKSTART_DATA


def project_dir() -> Path:
    """Return the directory that `rlhf init` copies: inside the installed package, or next to it in a checkout."""
    package = Path(__file__).resolve().parents[1]
    installed = package / "example_project"
    return installed if installed.is_dir() else package.parent / "examples/chain"


def or_bundled(path: Path) -> Path:
    """Return `path`, or the package's own copy if it is a quickstart file that the working directory lacks."""
    if path.parent != QUICKSTART_DATA or path.exists():
        return path
    bundled = quickstart_dir() / path.name
    return bundled if bundled.is_file() else path
