"""Run directories with hand-made responses, and the server of `rlhf browse`."""

import json
import threading
from contextlib import closing, contextmanager
from typing import NamedTuple

from rlhf_cli.commands.browse.index import Index
from rlhf_cli.commands.browse.page import Pages
from rlhf_cli.commands.browse.server import Server
from rlhf_cli.common.files import write_rows
from rlhf_cli.config.choices import record_choices
from rlhf_cli.reporting.analysis.stored import rollout_path
from rlhf_cli.runs.directory import acquire
from rlhf_cli.runs.plan import plan_start
from rlhf_cli.runs.stored_run import StoredRun


def row(response, score=0.0, prompt_row=0, **columns):
    prompt = {"group": prompt_row, "prompt": f"question {prompt_row}", "prompt_row": prompt_row}
    return {**prompt, "response": response, "ending": "eos", "score": score, **columns}


def write_iteration(run_dir, iteration, rows):
    path = rollout_path(run_dir, iteration)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_rows(path, rows)
    return path


def write_evaluation(run_dir, iteration, rows):
    (run_dir / "samples").mkdir(parents=True, exist_ok=True)
    write_rows(run_dir / "samples" / f"eval_{iteration:08d}.jsonl", rows)


@contextmanager
def browsed(run_dir):
    """The running server."""
    with closing(Index(run_dir)) as index, Server(Pages(index), "key", 0) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def force_status(run_dir, status, **entries):
    """Make a run look as if it had ended with this status, even if that is no legal change."""
    path = run_dir / "manifest.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"status": status} | entries))


def take_directory(run_dir, state, values, origin=None):
    """Take a directory as a command does, and return its lock."""
    held = acquire(StoredRun.open(run_dir), values, is_new=state == "new")
    if origin:
        record_choices(run_dir, origin, is_new=state == "new")
    return held


class PlainCommand(NamedTuple):
    """A complete config that was not composed."""

    values: dict
    commanded = ()
    is_valid = True
    spelled = str

    def over(self, run_dir):
        return self


def accepted_plan(run_dir, values, resume):
    """Return the plan for a complete config, or raise its rejection."""
    plan = plan_start(PlainCommand(values | {"resume": resume}), run_dir)
    if plan.error:
        raise plan.error
    return plan
