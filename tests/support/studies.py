"""Annotation studies, a server for them, and requests to it as the page sends them."""

from __future__ import annotations

import html
import http.client
import io
import json
import re
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

from rlhf_cli.common import notices
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.errors import EXIT_DONE
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.schema import AnnotateConfig, AnnotationConfig, from_file
from rlhf_cli.stages.annotate import stage
from rlhf_cli.stages.annotate.server import serve
from rlhf_cli.stages.annotate.study import ITEMS, Item, Showing, ShownResponse, Study
from tests.support.stage_cases import write_rows


def item(*texts: str, prompt: str | None = "Why?") -> Item:
    """Responses of the policies a, b ... with scores 0, 1 ..."""
    return Item(prompt, [ShownResponse(text, "abcdefghi"[i], float(i)) for i, text in enumerate(texts)])


def make_study(run_dir: Path, items: list[Item], **settings: Any) -> Study:
    """settings: of the section annotate."""
    run_dir.mkdir(exist_ok=True)
    write_rows(run_dir / ITEMS, [each._asdict() for each in items])
    return Study(run_dir, AnnotationConfig(**{"repeats": 0.0, "port": 0, **settings}))


@contextmanager
def served(study: Study, run_dir: Path, said: list[str] | None = None) -> Iterator[dict[str, str]]:
    """rater -> their address, while the body runs. said: gets the lines for the terminal."""
    said = [] if said is None else said
    over = threading.Event()
    thread = threading.Thread(target=serve, args=(study, run_dir, said.append, over.is_set), daemon=True)
    thread.start()
    deadline = time.monotonic() + 30
    while len(said) < len(study.settings.raters) and time.monotonic() < deadline:
        time.sleep(0.01)
    try:
        yield dict(line.split(": ") for line in said if "http://" in line)
    finally:
        over.set()
        thread.join(30)


def ask(address: str, what: str = "next", body: Any = None, **headers: str) -> Any:
    """GET, or POST where there is a body. headers: Host=... and so on. The reply has its `text`, and the `state` in it
    where that is JSON."""
    place = urlsplit(address)
    connection = http.client.HTTPConnection(place.netloc, timeout=10)
    content = body if body is None or isinstance(body, bytes) else json.dumps(body)
    connection.request("GET" if body is None else "POST", place.path + what, content, headers)
    reply: Any = connection.getresponse()
    reply.text = reply.read().decode()
    reply.state = json.loads(reply.text) if reply.text[:1] == "{" else None
    connection.close()
    return reply


def judgement(state: Any, answer: Any, id: str | None = None) -> dict[str, Any]:
    """What the page sends about what it shows."""
    return {"ticket": state["showing"]["ticket"], "id": id or uuid.uuid4().hex, "seconds": 2.0, "answer": answer}


def draft(state: Any, changes: dict[str, Any]) -> dict[str, Any]:
    """What the page sends when the notes of what it shows are changed."""
    showing = state["showing"]
    return {
        "ticket": showing["ticket"],
        "changes": changes,
        "seen": {name: [showing["notes"][name]] for name in changes},
    }


def raw_text(rendered: str) -> str:
    """The text of a rendered prompt or response."""
    return html.unescape(
        "".join(re.split(r'<summary>.*?</summary>|<(?:p|span) class="(?:empty|label)[^<]*|<[^>]*>', rendered))
    )


def judge_all(address: str) -> None:
    """A rater who likes long responses, and hands in at the end."""
    state = ask(address).state
    while state["showing"]:
        texts = [raw_text(response) for response in state["showing"]["responses"]]
        ranks = [1 + sum(len(other) > len(text) for other in texts) for text in texts]
        state = ask(address, "judge", judgement(state, {"ranks": ranks})).state
    assert ask(address, "finish", {}).status == 200


class Raters:
    """Runs `rlhf annotate` in this process, with noiseless raters in place of the page.

    Attributes:
        worth: The value of a text to every rater.
        saved: (rater, prompt, texts from best to worst) of each judgement that was not a repeat.
        printed: The output of the last command's stage.
    """

    def __init__(self, worth: Callable[[str], float] = len):
        self.worth = worth
        self.saved: list[tuple[str, str, tuple[str, ...]]] = []
        self.printed = ""

    def annotate(self, *words: str, most: int | None = None, then: Callable[[], None] = lambda: None) -> job.Outcome:
        """Give at most `most` judgements of each rater, call `then`, and stop as Ctrl-C does."""
        terminal = io.StringIO()

        def judge(study: Study, *_: Any) -> None:
            for rater in study.settings.raters:
                for showing in study.left(rater)[:most]:
                    self._judge(study, rater, showing)
            then()

        def run_job(run_dir: Path, launch: None) -> JobResult:
            (run_dir / "logs").mkdir(exist_ok=True)
            (run_dir / "logs" / "rank_0.log").touch()
            config = from_file(AnnotateConfig, run_dir / "config.yaml")
            stage.run(config, run_dir, RankProcess(0, 1, terminal, StopListener(run_dir, 0)))
            return JobResult(EXIT_DONE if most is None else 130)

        try:
            with mock.patch.object(stage, "serve", judge), mock.patch.object(job, "run_job", run_job):
                return job.run("annotate", list(words))
        finally:
            notices.install(notices.Handler())
            self.printed = terminal.getvalue()

    def _judge(self, study: Study, rater: str, showing: Showing) -> None:
        shown = study.items[showing.item]
        texts = [response.text for response in shown.responses]
        values = [self.worth(text) for text in texts]
        answer: dict[str, Any] = {"ranks": [1 + sum(other > value for other in values) for value in values]}
        if study.settings.mode == "compare":
            answer["verdict"] = "equal" if values[0] == values[1] else "better"
        if study.settings.mode == "rate":
            answer = {"ratings": {"quality": values[0]}}
        study.record(uuid.uuid4().hex, rater, showing, answer, 1.0)
        if not showing.again:
            self.saved.append((rater, shown.plain_prompt, tuple(sorted(texts, key=self.worth, reverse=True))))
