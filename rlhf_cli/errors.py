"""Errors that a user can cause, and how text from outside (file names, answers of servers) is shown to a person.

All that is printed goes through `message`, and all that stands on an HTML page through `visible`. This module imports
only the standard library.
"""

from __future__ import annotations

import errno
import os
import re
import shlex
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

EXIT_DONE, EXIT_FAILED, EXIT_BAD_REQUEST, EXIT_UNUSABLE = 0, 1, 2, 3
TRACEBACK_VARIABLE = "RLHF_TRACEBACK"
LONGEST = 4000  # characters of one message: two screens. Exceptions may quote a whole file.

# What a terminal or a browser obeys instead of showing it: control characters but line end and tab, marks that change
# the direction of writing, line separators; and halves of surrogate pairs and code points that are no characters, which
# no output can hold.
OBEYED = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufdd0-\ufdef"
    + "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
    + "]"
)
USER = re.compile(r"""(?<=://)[^\s/?#'"<>]*@""")
# Also in what libraries say of a request: "/score?key=...". A reference to the environment is no secret; (?P=name) is
# a regular expression.
QUERY_VALUE = re.compile(r"""(?<!\()([?&][^\s=?&#'"<>]+=)(?!\$\{oc\.env:\w+\}(?![^\s&#'"<>)]))[^\s&#'"<>)]+""")

# A path that cannot be used, as opposed to a failing machine (a full disk, an I/O error, no memory).
PATH_ERRNOS = (
    errno.ENOENT,
    errno.EACCES,
    errno.EEXIST,
    errno.EISDIR,
    errno.ENOTDIR,
    errno.ENAMETOOLONG,
    errno.ELOOP,
    errno.EROFS,
)
# What parsers raise for a corrupt file. By name, since this module imports none of them.
DECODING_ERRORS = (
    "UnicodeError",
    "JSONDecodeError",
    "MarkedYAMLError",
    "SafetensorError",
    "ArrowInvalid",
    "BadGzipFile",
    "BadZipFile",
)
# The optional dependencies of pyproject.toml, except those for development.
EXTRAS = {
    "agent": ("starlette>=0.41", "uvicorn>=0.30"),
    "annotate": ("starlette>=0.41", "uvicorn>=0.30", "krippendorff>=0.8"),
    "qlora": ("bitsandbytes>=0.48",),
    "wandb": ("wandb>=0.20",),
    "mlflow": ("mlflow-skinny>=3.1", "sqlalchemy>=2.0", "alembic>=1.13"),
    "trackio": ("trackio>=0.47",),
}


def install_hint(extra: str) -> str:
    """Return the pip command that installs an optional feature.

    It names the feature's own packages. `pip install 'rlhf-cli[extra]'` would ask an index that does not have this
    project, and `pip install '.[extra]'` needs a checkout.
    """
    return shlex.join(["pip", "install", *EXTRAS[extra]])


class RlhfError(Exception):
    """The base class of rlhf's errors. The message says what is wrong, where, and what to do."""

    exit_code = EXIT_BAD_REQUEST


class DataError(RlhfError):
    """A file or a row that cannot be used; the message names the file and the row."""


class ModelError(RlhfError):
    """A model, tokenizer or adapter that cannot be used where it was asked for."""


class UnknownStructure(ModelError):
    """A model that cannot be inspected without its weights, or whose blocks cannot be found. It may still run."""


class CheckpointError(RlhfError):
    """Saved state that cannot be used, or that belongs to another configuration."""


class RunFailed(RlhfError):
    """A run failed after it had started, as with a dead rank, a full disk or a loss of NaN."""

    exit_code = EXIT_FAILED


class UnusableResult(RunFailed):
    """A run has finished and saved its result, but that is unusable. `resume=keep` accepts it."""

    exit_code = EXIT_UNUSABLE


class Problem(NamedTuple):
    """One thing that is wrong with a request.

    key: the config key ("optim.lr"), or "" when the problem belongs to none.
    message: what is wrong and what is allowed, without the key.
    """

    key: str
    message: str

    def __str__(self) -> str:
        return f"{self.key}: {self.message}" if self.key else self.message


class ConfigError(RlhfError):
    """All problems of a request, reported together."""

    def __init__(self, problems: list[Problem] | Problem):
        self.problems = [problems] if isinstance(problems, Problem) else problems
        super().__init__("\n".join(str(problem) for problem in self.problems))


def is_input_error(error: BaseException) -> bool:
    """Whether an exception that no check foresaw comes from an unusable path or a corrupt file."""
    if isinstance(error, OSError) and error.errno in PATH_ERRNOS:
        return True
    return _is_unknown_home(error) or any(kind.__name__ in DECODING_ERRORS for kind in type(error).__mro__)


def _is_unknown_home(error: BaseException) -> bool:
    """Whether pathlib failed to expand a path such as ~runs/sft, for which it raises a plain RuntimeError."""
    frames = traceback.extract_tb(error.__traceback__)
    return isinstance(error, RuntimeError) and bool(frames) and frames[-1].name == "expanduser"


def unforeseen(error: BaseException) -> str:
    """Return a one-line message for an exception that no check foresaw, with the last line of ours it came through."""
    if os.environ.get(TRACEBACK_VARIABLE):
        return "".join(traceback.format_exception(error)).rstrip()
    package = os.path.dirname(__file__)
    ours = [f for f in traceback.extract_tb(error.__traceback__) if f.filename.startswith(package)]
    place = f"rlhf_cli{ours[-1].filename.removeprefix(package)}:{ours[-1].lineno}; " if ours else ""
    words = next(iter(str(error).strip().splitlines()), "")
    where = f"({place}{TRACEBACK_VARIABLE}=1 shows the traceback)"
    if isinstance(error, OSError):
        return f"{words} {where}"
    if _is_unknown_home(error):
        advice = "A path starts with ~NAME, and there is no such user; the home directory is ~/"
    elif is_input_error(error):
        advice = "An input file is corrupt or has the wrong encoding"
    else:
        advice = "This is an internal error of rlhf; please report it"
    return f"{type(error).__name__}: {words} {where}. {advice}"


# --- text from outside


def visible(text: str) -> str:
    r"""What would be obeyed as its escape, \x1b for one."""
    return OBEYED.sub(lambda found: found[0].encode("unicode_escape").decode(), text.replace("\r\n", "\n"))


def masked(text: str) -> str:
    """Without what URLs keep secret: user and password, and the values of a query."""
    return QUERY_VALUE.sub(r"\1***", USER.sub("***@", text))


def message(text: str, longest: int = LONGEST) -> str:
    """A text as it may be shown: visible, masked, and without its middle where it is too long."""
    shown = visible(masked(text))
    if len(shown) <= longest:
        return shown
    half = longest // 2
    return f"{shown[:half]} [... {len(shown) - 2 * half:,} more characters ...] {shown[-half:]}"


def within[T](seconds: float, work: Callable[[], T]) -> T:
    """What `work` returns or raises. Raises TimeoutError when that takes longer.

    It goes on in its thread then, because Python cannot stop one; that thread keeps no process from ending.
    """
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    try:
        return result.result(seconds)
    except TimeoutError:
        raise TimeoutError(f"it takes longer than {seconds:g} s") from None


def require_local(name: str, path: object) -> None:
    """Raise ConfigError if an output path is an address such as gs://bucket, which would become a local folder."""
    if scheme := re.match(r"([a-zA-Z][a-zA-Z0-9+.-]+):/", str(path)):  # a Path has lost the second slash
        advice = "use a local or mounted path, and copy the files afterwards"
        raise ConfigError(Problem(name, f"is an address ({scheme[1]}://...), to which rlhf cannot write; {advice}"))
