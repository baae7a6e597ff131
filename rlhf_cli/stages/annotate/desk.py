"""What a rater's page shows, and what its requests change.

The page keeps nothing of its own, so every window of a rater has the same answer. It never learns a policy or a score.
It knows a showing only by a ticket, because the item's number would tell the policy, and a repeat would be recognized.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from itertools import product
from pathlib import Path

from rlhf_cli.reporting.conversation import render_conversation, render_response
from rlhf_cli.reporting.serving import read_keys
from rlhf_cli.stages.annotate.drafts import OPEN, TEXTS, Drafts, check_changes, notes_in
from rlhf_cli.stages.annotate.study import Line, Showing, Study

LONGEST_ID = 64
NO_RATER = ""  # a name that no rater can have, so that nobody is told its key


class OutdatedPage(Exception):
    """The request does not fit the run any more, because its items have changed or another window was faster."""


class Desk:
    """Answers the requests of all raters.

    A request raises OutdatedPage, RunFailed if it cannot be saved, and ValueError, TypeError or KeyError if no page
    would send it.

    Args:
        say: Prints who is awaited, whenever that changes.
    """

    def __init__(self, study: Study, run_dir: Path, say: Callable[[str], None]):
        self.study = study
        self._say = say
        self._drafts = Drafts(run_dir)
        self._secret = read_keys(run_dir, [NO_RATER])[NO_RATER].encode()
        self._issued: dict[tuple[str, str], Showing] = {}
        self._submitted = {rater for rater in study.settings.raters if not study.left(rater)}  # before this start
        self._last_said = ""

    @property
    def awaited(self) -> list[str]:
        raters = self.study.settings.raters
        return [rater for rater in raters if rater not in self._submitted or self.study.left(rater)]

    def say_awaited(self) -> None:
        states = [
            f"{rater} ({'judging' if self.study.left(rater) else 'done, not submitted'})" for rater in self.awaited
        ]
        line = f"waiting for {', '.join(states)}"
        if states and line != self._last_said:
            self._last_said = line
            self._say(line)

    def state(self, rater: str, showing: Showing | None = None) -> Line:
        """The page's content with this showing, or else the next one. `last` is the verdict that undo takes back."""
        study = self.study
        judged, total = study.progress(rater)
        left = study.left(rater)
        pace = study.seconds(rater)
        showing = showing or next(iter(left), None)
        return {
            "mode": study.settings.mode,
            "scales": list(study.scales.items()),  # JavaScript would sort the keys that are numbers
            "flags": study.settings.flags,
            "judged": judged,
            "total": total,
            "seconds_left": None if pace is None else pace * len(left),
            "last": self._last(rater),
            "is_submitted": rater not in self.awaited,
            "showing": showing and self._describe(rater, showing),
        }

    def write(self, rater: str, given: Line) -> Line:
        """Save the changed fields of a draft, and return all of them.

        The item must have no verdict, and each note a value that the page has `seen`, or already the new one.
        """
        showing = self._find(rater, given["ticket"])
        changes = dict(given["changes"])
        check_changes(changes)
        notes = self._notes(rater, showing)
        is_stale = any(notes[name] not in (changes[name], *given["seen"][name]) for name in changes.keys() - {OPEN})
        if is_stale or showing in self.study.judgements.get(rater, {}):
            raise OutdatedPage
        self._drafts.update(given["ticket"], changes)
        return notes | changes

    def judge(self, rater: str, given: Line) -> Line:
        """Save a verdict together with the item's notes, or take it back if `answer` is null. Return the new state."""
        showing = self._find(rater, given["ticket"])
        id = given["id"]
        seconds = float(given["seconds"])
        if not (isinstance(id, str) and 0 < len(id) <= LONGEST_ID):
            raise ValueError("its id")
        if not (math.isfinite(seconds) and seconds >= 0):
            raise ValueError("its seconds")
        if given["answer"] is None:
            if id not in self.study.ids and self._last(rater) != {key: given[key] for key in ("ticket", "last_id")}:
                raise OutdatedPage
            self._record(id, rater, showing, None, seconds)
            return self.state(rater, showing)
        if id not in self.study.ids:  # a repeated request must not remove a later draft
            notes = notes_in(self._notes(rater, showing), self.study.settings.flags)
            self._record(id, rater, showing, self._read_verdict(rater, showing, given["answer"]) | notes, seconds)
            self._drafts.remove(given["ticket"])
        return self.state(rater)

    def submit(self, rater: str, given: Line) -> Line:
        """Note that a rater has finished, and return who has not."""
        if self.study.left(rater):
            raise OutdatedPage
        self._submitted.add(rater)
        self.say_awaited()
        return {"awaited": self.awaited}

    def _last(self, rater: str) -> Line | None:
        for showing, line in reversed(self.study.judgements.get(rater, {}).items()):
            return {"ticket": self._ticket(rater, showing), "last_id": line["id"]}
        return None

    def _record(self, id: str, rater: str, showing: Showing, answer: Line | None, seconds: float) -> None:
        self.study.record(id, rater, showing, answer, seconds)
        if answer is None:
            self._submitted.discard(rater)
        self.say_awaited()

    def _describe(self, rater: str, showing: Showing) -> Line:
        """An item as a rater may see it, with their earlier verdict. Ranks are in the order of the page."""
        item = self.study.items[showing.item]
        order = self.study.order(rater, showing)
        answer = self.study.last_answer(rater, showing)
        earlier: Line = {name: answer[name] for name in ("ratings", "verdict") if name in answer}
        if "ranks" in answer:
            earlier["ranks"] = [answer["ranks"][index] for index in order]
        marks = {image.path: f"[image {number}]" for number, image in enumerate(item.images, start=1)}
        ticket = self._ticket(rater, showing)
        return {
            "ticket": ticket,
            "prompt": render_conversation(item.prompt, show_image=marks.__getitem__) if item.prompt else None,
            "images": [image.digest for image in item.images],
            "responses": [render_response(item.responses[index].value) for index in order],
            "earlier": earlier,
            "notes": self._notes(rater, showing),
        }

    def _notes(self, rater: str, showing: Showing) -> Line:
        """The notes of the last answer, with the changes of the draft."""
        blank: Line = dict.fromkeys(TEXTS, "") | {"flags": [], OPEN: None}
        answered = notes_in(self.study.last_answer(rater, showing), self.study.settings.flags)
        return blank | answered | self._drafts.get(self._ticket(rater, showing))

    def _read_verdict(self, rater: str, showing: Showing, given: Line) -> Line:
        """A verdict with the responses in the item's own order, as Study keeps it."""
        study = self.study
        answer: Line = {}
        if study.settings.mode == "rate":
            answer["ratings"] = {name: given["ratings"][name] for name in study.scales}
        else:
            ranked = zip(study.order(rater, showing), given["ranks"], strict=True)
            answer["ranks"] = [rank for _, rank in sorted(ranked)]
        if study.settings.mode == "compare":
            answer["verdict"] = given["verdict"]
        study.check_answer(showing.item, answer)
        return answer

    def _ticket(self, rater: str, showing: Showing) -> str:
        ticket = self._sign(rater, showing)
        self._issued[rater, ticket] = showing
        return ticket

    def _sign(self, rater: str, showing: Showing) -> str:
        signed = f"{self.study.digest} {showing.item} {showing.again} {rater}"
        return hmac.new(self._secret, signed.encode(), "sha256").hexdigest()[:32]

    def _find(self, rater: str, ticket: str) -> Showing:
        if showing := self._issued.get((rater, ticket)):
            return showing
        for item, again in product(range(len(self.study.items)), (False, True)):  # issued before a restart
            if self._sign(rater, Showing(item, again)) == ticket:
                return Showing(item, again)
        raise OutdatedPage
