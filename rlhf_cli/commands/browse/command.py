"""`rlhf browse`: check the arguments, index the run and start the server.

`rlhf browse` indexes the responses in a temporary file of about 2.5 times their size. Its key derives from a secret in
`~/.cache/rlhf/browse`, so links survive a restart.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from pathlib import Path

from rlhf_cli.commands.browse.files import response_files
from rlhf_cli.commands.browse.index import Index
from rlhf_cli.commands.browse.page import Pages
from rlhf_cli.commands.browse.server import Server
from rlhf_cli.commands.browse.view import HELD_OUT, TRAINING
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.common.messages import tell
from rlhf_cli.common.presence import is_dir
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.errors import EXIT_DONE, ConfigError, DataError, Problem, message
from rlhf_cli.reporting.serving import read_keys

DEFAULT_PORT = 8642
PAUSE_SECONDS = 0.05  # between two steps of indexing, in which a request gets its turn
SECRET_FOLDER = Path("~/.cache/rlhf/browse")
USAGE = "usage: rlhf browse RUN_DIR [port=N]"
HELP = f"""\
rlhf browse: read the responses of a run in a web browser

{USAGE}

  RUN_DIR  a run of grpo, ppo, raft, distill, sft or dpo, finished or not, or of generate, evaluate or score
  port=N   the port on 127.0.0.1; 0 = any free one. Default: {DEFAULT_PORT}, or any free one if that is taken

The page shows each group's responses side by side, with their scores, advantages and tool calls. It filters by
iteration, text, score and ending, and follows a prompt through the run. Reload it to see new iterations.

For a run on another node, forward the port: ssh -L {DEFAULT_PORT}:127.0.0.1:{DEFAULT_PORT} NODE

exit codes: 0 stopped with Ctrl-C, 2 invalid arguments or a run without responses"""


def main(words: list[str]) -> int:
    """Serve the page until Ctrl-C."""
    run_dir, port = _read_arguments(words)
    if not _has_responses(run_dir):
        _require_rl_run(run_dir)
    index = Index(run_dir)
    with _open_server(Pages(index), _key(run_dir), port) as server:
        tell(f"reading the responses of {run_dir}")
        index.update()
        counts = f"{index.num_responses(TRAINING):,} training and {index.num_responses(HELD_OUT):,} held-out responses"
        if index.unit != "iteration":
            counts = f"{index.num_responses(TRAINING):,} responses"
        if index.pending:
            counts = "Older responses are still being read"
        with suppress(KeyboardInterrupt):
            print_wrapped(message(f"{counts}. Open this address; Ctrl-C stops the server.\n{server.url}"))
            server.serve_forever(PAUSE_SECONDS)
    return EXIT_DONE


def _read_arguments(words: list[str]) -> tuple[Path, int | None]:
    places = [word for word in words if not word.startswith("port=")]  # the names of a sweep's runs have a = too
    if len(places) != 1:
        raise ConfigError(Problem("", f"give one run directory, got {' '.join(places) or 'none'}; {USAGE}"))
    port = None
    for text in (word.removeprefix("port=") for word in words if word not in places):
        if not (text.isdecimal() and int(text) < 2**16):
            raise ConfigError(Problem("port", f"got {text!r}; allowed: a whole number from 0 to 65535"))
        port = int(text)
    run_dir = Path(places[0]).expanduser()
    if not is_dir(run_dir):
        raise DataError(f"{run_dir}: no such directory; {USAGE}")
    return run_dir, port


def _has_responses(run_dir: Path) -> bool:
    return any(response_files(run_dir).by_split.values())


def _require_rl_run(place: Path) -> None:
    """Accept a directory without responses only if it is a run that may still store some."""
    try:
        runs = [run.path for run in read_runs(find_runs([place])) if run.is_rl or _has_responses(run.path)]
    except DataError:
        runs = []
    if place.resolve() in runs:
        return
    advice = "give an RL run, a finished run of generate, evaluate or score, or a run of sft or dpo that has samples/"
    if runs:
        advice = f"give one of the runs in it, such as {os.path.relpath(runs[-1])}"
    raise DataError(f"{place} has no stored responses; {advice}")


def _key(run_dir: Path) -> str:
    """Keeps the node's other users out. It is the same at every start if the user's cache can be written."""
    name = run_dir.resolve().as_uri()
    try:
        folder = SECRET_FOLDER.expanduser()
        folder.mkdir(parents=True, exist_ok=True)
        return read_keys(folder, [name])[name]
    except OSError, RuntimeError:  # RuntimeError: the user has no home directory
        return secrets.token_hex(16)


def _open_server(pages: Pages, key: str, port: int | None) -> Server:
    if port is None:
        with suppress(OSError):
            return Server(pages, key, DEFAULT_PORT)
    try:
        return Server(pages, key, port or 0)
    except OSError as error:
        advice = "choose another port, or 0 for any free one"
        raise ConfigError(Problem("port", f"cannot listen on {port or 0} ({error.strerror}); {advice}")) from None
