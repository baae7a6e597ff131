"""Notes and warnings: the table of their kinds, and their one path to the terminal and the manifest.

Any layer, rank, thread or forked process calls `notify`. In a run, rank 0 prints each notice once and stores it. Other
processes leave theirs as files for rank 0 to collect, so that none waits for another. Standard library only.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli import errors
from rlhf_cli.common import presence
from rlhf_cli.common.messages import tell
from rlhf_cli.common.stage_prefix import with_stage

NOTE, WARNING, RESULT = "note", "warning", "affects the result"
LOGGED = "logged"  # and stored, but not printed
# A check is made again at each start. An event is kept when the run resumes. An alarm is an event that is raised once.
CHECK, EVENT, ALARM = "check", "event", "alarm"
MAX_EVENTS = 5  # of one code; further ones are only logged
INBOX = "logs/notices"  # in a run directory
SHOWN = "logs/shown_notices"  # likewise; see `hand_over`
KEPT = "notices"  # in a folder of reusable results
# Later stages raise these again about a result of an earlier one; see reporting/next_commands.py.
PASSED_ON = ("weak_reward_model",)
STATED_VARIABLE = "RLHF_STATED_NOTICES"  # names a folder of those that have been printed
# The alarms with which an evaluated policy counts as collapsed.
COLLAPSE = ("repetition_rise", "overlap_rise", "length_drop", "blank_rise", "ended_drop")
DIVERGED = "diverged"
FAILED_RESULT = "failed_result"  # see `fail_result`
CORRECTED_REWARD = "corrected reward"  # the subject of a `scoring_changed` that outdates evaluations before its step

log = logging.getLogger(__name__)


class Kind(NamedTuple):
    """A kind of problem.

    Attributes:
        summary: A sentence for the manual and the model card.
        is_public: Its messages never hold paths or data, so the card shows them instead of the summary.
    """

    severity: str
    lifetime: str
    summary: str
    is_public: bool = False


KINDS = {
    "inherited_leakage": Kind(RESULT, CHECK, "Some held-out rows were trained on."),
    "overlong_rows": Kind(RESULT, CHECK, "Rows exceeded the context length, or at least 5% were too long or bad."),
    "unused_path": Kind(WARNING, CHECK, "Training or evaluation does not use a file, a split, or the new rows."),
    "cell_types": Kind(RESULT, CHECK, "Your code gets a table's cells in types that it may not expect."),
    "data_changed": Kind(RESULT, EVENT, "The data changed when the run was resumed."),
    "scoring_changed": Kind(RESULT, EVENT, "The run was resumed by a release that computes scores differently.", True),
    "untrained_tokens": Kind(RESULT, EVENT, "The model cannot learn to generate some special tokens."),
    "batched_rope": Kind(RESULT, CHECK, "With remote code for LongRoPE, a long row changes its whole batch.", True),
    "biased_kl": Kind(RESULT, CHECK, "Sampling options bias the KL estimate.", True),
    "weak_reward_model": Kind(RESULT, CHECK, "A reward model is not clearly better than a baseline."),
    "unfinished": Kind(RESULT, CHECK, "At least 25% of the responses of `generate` or `evaluate` are truncated."),
    "unscored": Kind(RESULT, EVENT, "Some responses got no score, or could not be graded."),
    "judge_ties": Kind(RESULT, EVENT, "Most of a judge's verdicts depend on the order of the responses."),
    "agent_failed": Kind(RESULT, EVENT, "Episodes of the agent failed."),
    "changed_head": Kind(RESULT, CHECK, "A reward model's training does not start from the scores of its stored head."),
    "rounded_adapter": Kind(
        RESULT, CHECK, "Merging has rounded away over a tenth of an adapter, or shifted its scores."
    ),
    "failed_result": Kind(RESULT, CHECK, "The result is unusable, which fails a run until `resume=keep` accepts it."),
    "hardly_moved": Kind(RESULT, CHECK, "Training has hardly changed the model.", True),
    "model_not_saved": Kind(RESULT, CHECK, "A model beside the result, such as the last policy, could not be saved."),
    "stopped_ending": Kind(RESULT, CHECK, "Half of the samples no longer end.", True),
    "diverged": Kind(RESULT, ALARM, "Training diverged.", True),
    "equal_rewards": Kind(RESULT, ALARM, "The responses of every group have equal rewards."),
    "constant_source": Kind(RESULT, ALARM, "A reward source gives every response the same score."),
    "truncated": Kind(RESULT, ALARM, "Many responses are truncated."),
    "no_passing_responses": Kind(RESULT, ALARM, "An iteration of RAFT had no response to train on."),
    "rewarded_penalty": Kind(WARNING, ALARM, "A rule with a positive score raised some rewards.", True),
    "negative_kl": Kind(RESULT, ALARM, "The KL estimate is negative.", True),
    "critic": Kind(RESULT, ALARM, "The critic's values are worse than a constant.", True),
    "masked_tokens": Kind(RESULT, ALARM, "Over half of the tokens are masked for their probability ratio.", True),
    "kl_budget": Kind(RESULT, ALARM, "The KL to the reference exceeds its budget.", True),
    "repetition_rise": Kind(RESULT, ALARM, "Responses have begun to repeat themselves.", True),
    "overlap_rise": Kind(RESULT, ALARM, "Responses to different prompts share their text.", True),
    "length_drop": Kind(RESULT, ALARM, "Responses have shrunk to a few tokens.", True),
    "blank_rise": Kind(RESULT, ALARM, "More responses are blank.", True),
    "separator_drop": Kind(RESULT, ALARM, "Responses have lost spaces and punctuation.", True),
    "ended_drop": Kind(RESULT, ALARM, "Fewer responses end.", True),
    "select_by_drop": Kind(RESULT, ALARM, "The reward rose while `eval.select_by` fell.", True),
    "few_steps": Kind(WARNING, CHECK, "The dry run plans fewer than 20 optimizer steps."),
    "no_held_out": Kind(WARNING, CHECK, "No row is left to evaluate on.", True),
    "changed_input": Kind(
        WARNING, CHECK, "An input, a setting or an adapter's base differs from that of the earlier run."
    ),
    "untracked_import": Kind(WARNING, CHECK, "Your code imports a module whose edits cannot be noticed."),
    "ignored_option": Kind(WARNING, CHECK, "An option has no effect."),
    "suspect_data": Kind(WARNING, CHECK, "Input is used as it stands, but is unusual."),
    "reward_input": Kind(WARNING, EVENT, "A reward source may not get the input that it expects."),
    "environment": Kind(WARNING, EVENT, "A tool or an agent is not reproducible, or a request is not honored."),
    "memory": Kind(WARNING, CHECK, "The run may not fit in GPU or CPU memory."),
    "disk_space": Kind(WARNING, CHECK, "The disk has too little space for the peak of a run or a chain."),
    "server_failed": Kind(WARNING, EVENT, "A request to a reward server or a tracker failed."),
    "write_failed": Kind(WARNING, EVENT, "An optional file could not be written."),
    "stale_file": Kind(WARNING, EVENT, "A corrupt, outdated or edited file of the run was skipped or made again."),
    "skipped_rows": Kind(WARNING, CHECK, "Some rows are missing from a result file or from `rollouts/`."),
    "timed_run_dir": Kind(WARNING, CHECK, "Several nodes each put their own date or time into `run_dir`."),
    "unguarded": Kind(WARNING, CHECK, "The run directory cannot be locked, or a page is open to the network."),
    "saved_model": Kind(WARNING, CHECK, "Other programs may read the saved or exported model differently."),
    "installation": Kind(WARNING, CHECK, "A driver, compiler or package is missing."),
    "short_responses": Kind(NOTE, CHECK, "The initial policy seldom ends a response, so the length limit is short."),
    "interrupted_code": Kind(NOTE, CHECK, "A stop request interrupted your reward function, tool or agent."),
    "unreadable_run": Kind(NOTE, CHECK, "A run's files could not be read for its status or report."),
    "sweep": Kind(NOTE, CHECK, "A sweep may not run what was intended."),
    "slow_path": Kind(LOGGED, EVENT, "A fast path failed its check, which fails `rlhf check-gpu`."),
}
UNKNOWN = Kind(WARNING, EVENT, "")  # of a code that another release has stored


class Notice(NamedTuple):
    """One problem, as the manifest stores it under `alarms`. See `notify`; `name` is the code."""

    name: str
    step: int
    message: str
    subject: str = ""

    @property
    def kind(self) -> Kind:
        return KINDS.get(self.name, UNKNOWN)

    @property
    def key(self) -> tuple[str, str]:
        """Notices with the same key are the same problem."""
        return self.name, "" if self.kind.lifetime == ALARM else self.subject or self.message

    @property
    def text(self) -> str:
        """The line that is printed when the notice is raised."""
        if self.kind.lifetime == ALARM:
            return f"alarm {self.name}: {self.message}"
        return f"{NOTE if self.kind.severity == NOTE else WARNING}: {self.message}"

    @property
    def details(self) -> str:
        """The message for a summary of the run, where an alarm needs its name and iteration."""
        if self.kind.lifetime == ALARM and self.step:
            return f"alarm {self.name}, first after iteration {self.step}: {self.message}".removesuffix(": ")
        return self.message

    @property
    def recap(self) -> str:
        return f"{WARNING}: {self.details}"


class Handler:
    """Prints each notice once, and stores it.

    Args:
        show: Prints a line. None on a rank that leaves its notices for rank 0.
        run_dir: None outside a run.
        store: Takes all entries for the manifest, whenever they change.
    """

    def __init__(
        self,
        show: Callable[[str], None] | None = tell,
        run_dir: Path | None = None,
        store: Callable[[list[dict[str, Any]]], None] | None = None,
    ):
        self.kept: Path | None = None  # see `kept_with`
        self._show = show
        self._inbox = run_dir and run_dir.absolute() / INBOX  # threads write while the user's code may change directory
        self._store = store
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._notices = {notice.key: notice for _, notice in _read(run_dir / SHOWN)} if run_dir else {}
        self._stated = set(self._notices)  # the keys of those that this command has printed

    @property
    def notices(self) -> list[Notice]:
        """All so far, in an order that does not depend on ranks or restarts."""
        return sorted(self._notices.copy().values(), key=lambda notice: (notice.step, notice.key))

    def emit(self, notice: Notice, defer: bool = False) -> None:
        """Handle a notice, unless it repeats an earlier one."""
        is_flood = notice.kind.lifetime == EVENT and sum(n.name == notice.name for n in self.notices) >= MAX_EVENTS
        is_new = not is_flood and self._notices.setdefault(notice.key, notice) is notice
        if self.kept is not None and notice.kind.lifetime != CHECK and notice.key in self._notices:
            _write(self.kept, notice)  # also a repeat, since each result is reused on its own
        if not is_new:
            if self._notices.get(notice.key) != notice:
                log.info("%s: %s", notice.name, notice.message)
        elif self._show is not None and (self._inbox is None or os.getpid() == self._pid):
            if not defer and self._claim(notice):
                self._show(notice.text)
            self.save()
        elif self._inbox is not None and not defer:
            log.info("%s: %s", notice.name, notice.message)
            _write(self._inbox, notice)

    def closing_notices(self) -> tuple[list[Notice], list[Notice]]:
        """Return the notices that affect the result: those that the caller must print, and those that stand above."""
        affecting = [notice for notice in affecting_result(self.notices) if notice.name != FAILED_RESULT]
        new = [notice for notice in affecting if self._claim(notice)]
        return new, [notice for notice in affecting if notice not in new]

    def _claim(self, notice: Notice) -> bool:
        """Record that a notice is printed. Returns False, and logs it, if it is not to be printed, or not again."""
        is_new = notice.kind.severity != LOGGED and notice.key not in self._stated and _claim_among_stages(notice)
        self._stated.add(notice.key)
        if not is_new:
            log.info("%s: %s", notice.name, notice.message)
        return is_new

    def collect(self) -> None:
        """Handle the notices that other ranks and forked processes have left. Does nothing on those."""
        if self._show is None or self._inbox is None:
            return
        for path, notice in _read(self._inbox):
            self.emit(notice)
            with suppress(OSError):
                path.unlink()

    def restore(self, notices: Iterable[Notice]) -> None:
        """Add the notices of an earlier start or another process, without printing them."""
        self._notices.update({notice.key: notice for notice in notices})

    def save(self) -> None:
        """Store the notices. After a failure, the next call stores them all."""
        with self._lock, suppress(OSError):
            if self._store is not None:
                self._store([notice._asdict() for notice in self.notices])


def _claim_among_stages(notice: Notice) -> bool:
    """Return False if an earlier stage has printed this problem. Its subject there is the part that stays the same."""
    if notice.name not in PASSED_ON or STATED_VARIABLE not in os.environ:
        return True
    folder = Path(os.environ[STATED_VARIABLE])
    earlier = [other for _, other in _read(folder) if other.name == notice.name]
    if any((other.subject or other.message) in notice.message for other in earlier):
        return False
    if presence.is_dir(folder):  # another node does not have it
        _write(folder, notice)
    return True


def _write(folder: Path, notice: Notice) -> None:
    """Add a notice to a folder that all ranks share, unless it has one with the same key."""
    path = folder / f"{sha256(ascii(notice.key).encode()).hexdigest()}.json"
    aside = path.with_suffix(f".{os.environ.get('RANK', 0)}_{threading.get_native_id()}")
    with suppress(OSError):  # a full disk must not end the run
        if not presence.exists(path):
            folder.mkdir(parents=True, exist_ok=True)
            aside.write_text(json.dumps(notice), encoding="utf-8")
            aside.rename(path)


def _read(folder: Path) -> Iterator[tuple[Path, Notice]]:
    for path in presence.entries(folder, "*.json"):
        with suppress(OSError, ValueError):
            yield path, Notice(*json.loads(path.read_text(encoding="utf-8")))


handler = Handler()


def install(new: Handler) -> None:
    """Send this process's notices to a handler from now on."""
    global handler
    handler = new


def notify(code: str, message: str, *, step: int = 0, subject: str = "", defer: bool = False) -> None:
    """Report a problem to the user. It is safe on any subset of the ranks, and repeats are only logged.

    Args:
        code: A key of `KINDS`.
        message: What was observed and what to do, without a prefix.
        step: The step or iteration after which it was observed; 0 if it belongs to none.
        subject: Identifies a recurring problem whose message varies, such as by the name of a reward source.
        defer: Print it only in the run's closing lines. For a verdict on the result, which rank 0 reaches.
    """
    assert code in KINDS, code
    handler.emit(Notice(code, step, errors.message(with_stage(message)), errors.message(subject)), defer)


def fail_result(problem: str) -> None:
    """Have the run save its results and then fail, since they are unusable. The command prints the problem last."""
    notify(FAILED_RESULT, problem, defer=True)


def failure() -> str | None:
    """Return the problem that `fail_result` was given on this rank, if any."""
    return next((notice.message for notice in handler.notices if notice.name == FAILED_RESULT), None)


@contextmanager
def kept_with(results: Path) -> Iterator[None]:
    """Store the events of the body in a folder of reusable results, and raise those that earlier starts stored."""
    for _, notice in _read(results / KEPT):
        handler.emit(notice)
    handler.kept = results / KEPT
    try:
        yield
    finally:
        handler.kept = None


def hand_over(run_dir: Path) -> None:
    """Leave the notices that this process has printed for the run that it starts, which only stores them."""
    shutil.rmtree(run_dir / SHOWN, ignore_errors=True)
    for notice in handler.notices:
        _write(run_dir / SHOWN, notice)


def was_raised(*codes: str) -> bool:
    """Whether the run has a notice with one of these codes. Only rank 0 knows those of all ranks."""
    handler.collect()
    return any(notice.name in codes for notice in handler.notices)


def stored_notices(manifest: Mapping[str, Any]) -> list[Notice]:
    """Read the notices in a manifest of any release, or in a damaged one."""
    entries = manifest.get("alarms")
    return [
        Notice(str(entry.get("name")), entry.get("step", 0), str(entry.get("message")), entry.get("subject", ""))
        for entry in (entries if isinstance(entries, list) else [])
        if isinstance(entry, dict)
    ]


def has_collapsed(manifest: Mapping[str, Any]) -> bool:
    """Whether a run has diverged, or ended with a collapsed policy. Its result may be an earlier, sound one.

    A finished run that has chosen its policy stores that decision. In any other, each alarm of a collapse counts.
    """
    selection = manifest.get("selection")
    if isinstance(selection, dict) and "collapsed" in selection:
        return bool(selection["collapsed"])
    alarms = (DIVERGED, *COLLAPSE) if manifest.get("status") == "complete" else (DIVERGED,)
    return any(notice.name in alarms for notice in stored_notices(manifest))


def affecting_result(notices: Iterable[Notice]) -> list[Notice]:
    """Select the notices for the closing lines, the model card and `rlhf status`."""
    return [notice for notice in notices if notice.kind.severity == RESULT]
