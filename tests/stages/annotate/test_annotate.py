"""`rlhf annotate` without a browser: who is shown what, what is kept through kills, who is let in, what comes out."""

from __future__ import annotations

import io
import math
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.errors import CheckpointError, DataError
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.reporting.tables import opinion
from rlhf_cli.stages.annotate import stage as annotate
from rlhf_cli.stages.annotate.results import write_results
from rlhf_cli.stages.annotate.stage import read_items
from rlhf_cli.stages.annotate.study import Item, Showing, ShownResponse, Study, plan
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import rows
from tests.support.run_files import write_config, write_manifest
from tests.support.stage_cases import write_rows
from tests.support.stored_runs import accepted_plan
from tests.support.studies import ask, draft, item, judge_all, judgement, make_study, served

RATED = {"ratings": {"quality": 3}}


# --- studies, and raters that are programs


# --- what is judged, by whom


def test_everybody_has_a_share_and_a_few_items_come_again_later(tmp_path: Path) -> None:
    plans = plan(100, AnnotationConfig(raters=["ann", "bob"], share=0.2, repeats=0.1))
    first = {rater: {item for item, again in plans[rater] if not again} for rater in plans}
    assert first["ann"] | first["bob"] == set(range(100))
    assert len(first["ann"] & first["bob"]) == 20
    assert [len(of_rater) for of_rater in first.values()] == [60, 60]
    for showings in plans.values():
        again = [showing.item for showing in showings if showing.again]
        assert len(again) == len(set(again)) == 6
        assert all(showings.index(Showing(i, True)) - showings.index(Showing(i, False)) > 20 for i in again)
    assert plan(100, AnnotationConfig(raters=["ann", "bob"], share=0.2, repeats=0.1)) == plans
    study = make_study(tmp_path, [item("x", "y", "z", prompt=str(i)) for i in range(9)])
    orders = [study.order("me", Showing(i, False)) for i in range(9)]
    assert len(set(map(str, orders))) > 2
    assert [study.order("me", Showing(i, True)) for i in range(9)] == [order[::-1] for order in orders]


def test_what_is_shown_together(tmp_path: Path) -> None:
    texts = {"a": ["a0", "same", "a2"], "b": ["b0", "same", "b2"], "c": ["c0"]}
    rows = [{"prompt": "Why?", "response": t, "policy": p, "sample": i} for p in texts for i, t in enumerate(texts[p])]
    write_rows(tmp_path / "some.jsonl", [*rows, {"prompt": "Who?", "response": "Me.", "policy": "a", "score": 2.5}])

    lines: list[str] = []

    def found(path: str = "some.jsonl", **settings: Any) -> list[str]:
        items = read_items(SourceConfig(path=str(tmp_path / path)), AnnotationConfig(**settings), lines.append).items
        return [" ".join(response.text for response in item.responses) for item in items]

    assert found(mode="compare") == ["a0 b0", "a2 b2", "a0 c0", "b0 c0"]
    assert found(mode="rank") == ["a0 b0 c0 same a2 b2"]
    assert found(mode="rank", num_ranked=4) == ["a0 b0 c0", "same a2 b2"]
    assert len(found(mode="rate")) == len(found(mode="rate", raters=["ann", "bob"], share=0.25)) == 7
    assert lines[-1] == "each rater judges 5 of them, and 2 go to all raters (annotate.share)"
    # One policy alone, and a run whose newest samples are meant.
    (tmp_path / "run" / "samples").mkdir(parents=True)
    for step in (1, 10):
        answers = [{"prompt": "Why?", "response": f"{step}{letter}"} for letter in "xxyz"]
        write_rows(tmp_path / "run" / "samples" / f"eval_{step:08d}.jsonl", answers)
    assert found("run", mode="compare") == ["10x 10y", "10z 10x"]
    assert found("run", mode="rank", num_ranked=2) == ["10x 10y", "10y 10z"]
    write_rows(tmp_path / "prompts.jsonl", [{"prompt": "Why?"}])
    with pytest.raises(DataError, match=r"prompts.jsonl:1: no response to judge"):
        found("prompts.jsonl")
    write_rows(tmp_path / "one.jsonl", [{"prompt": "Why?", "response": "So."}])
    with pytest.raises(DataError, match="no prompt has two different responses"):
        found("one.jsonl")


def test_a_policy_before_and_after_answers_the_same_prompts(tmp_path: Path) -> None:
    for run, name in [("sft", "step_00000100"), ("ppo", "eval_00000000"), ("ppo", "eval_00000060")]:
        (tmp_path / run / "samples").mkdir(parents=True, exist_ok=True)
        rows = [{"prompt": "abc"[i], "response": f"{name} {i}", "score": -1.0, "reward/p": 0.5} for i in range(3)]
        write_rows(tmp_path / run / "samples" / f"{name}.jsonl", rows)
    parents = [{"role": "policy", "run_dir": str((tmp_path / "sft").resolve()), "digest": "0"}]
    write_manifest(tmp_path / "ppo", {"parents": parents})
    paths = [str(tmp_path / "sft"), str(tmp_path / "ppo")]
    data = SourceConfig(path=paths, limit=2, columns={"score": "reward/p"})
    items = read_items(data, AnnotationConfig(mode="compare"), lambda line: None).items
    assert items == [
        Item(prompt, [ShownResponse(f"eval_00000000 {i}", "sft", 0.5), ShownResponse(f"eval_00000060 {i}", "ppo", 0.5)])
        for i, prompt in enumerate("ab")
    ]


# --- what is kept


def test_judgements_with_and_without_a_version(tmp_path: Path) -> None:
    study = make_study(tmp_path, [item("x", "y"), item("z", "w")])
    answer = {"ranks": [2, 1], "verdict": "better"}
    unversioned = {"id": "a", "time": "", "rater": "me", "item": 0, "again": False, "seconds": 2.0, "answer": answer}
    write_rows(tmp_path / "judgements.jsonl", [unversioned])
    study = Study(tmp_path, study.settings)
    study.record("b", "me", Showing(1, False), answer, 1.0)
    assert [line.get("version") for line in rows(tmp_path / "judgements.jsonl")] == [None, 1]
    assert write_results(study, tmp_path)["version"] == 2
    assert [row["chosen"] for row in rows(tmp_path / "comparisons.jsonl")] == ["y", "w"]
    write_rows(tmp_path / "judgements.jsonl", [unversioned | {"version": 2}])
    with pytest.raises(CheckpointError, match="version 2"):
        Study(tmp_path, study.settings)


def test_a_kill_loses_and_doubles_nothing(tmp_path: Path) -> None:
    """The rater was not told that the last judgement is kept, and sends it to the next server again."""
    study = make_study(tmp_path, [item("x", prompt=str(i)) for i in range(3)], mode="rate")
    with served(study, tmp_path) as addresses:
        body = judgement(ask(addresses["me"]).state, RATED)
        ask(addresses["me"], "judge", body)
    with (tmp_path / "judgements.jsonl").open("a") as file:
        file.write('{"id": "cut by a ki')
    settings = replace(study.settings, port=urlsplit(addresses["me"]).port)
    with served(Study(tmp_path, settings), tmp_path) as again:
        assert again == addresses, "an open page goes on"
        state = ask(again["me"], "judge", body).state
        assert state["judged"] == 1
        ask(again["me"], "judge", judgement(state, RATED))
    assert [line["item"] for line in rows(tmp_path / "judgements.jsonl")] == [item for item, _ in study.plans["me"][:2]]


def test_taken_back_repeated_in_two_windows_and_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    study = make_study(tmp_path, [item("x", prompt=str(i)) for i in range(3)], mode="rate")
    with served(study, tmp_path) as addresses:
        address = addresses["me"]
        first = ask(address).state
        body = judgement(first, RATED)
        with monkeypatch.context() as patch:
            patch.setattr("os.fsync", lambda handle: (_ for _ in ()).throw(OSError(28, "No space left on device")))
            refused = ask(address, "judge", body)
        assert (refused.status, "No space left" in refused.text) == (507, True)
        assert (tmp_path / "judgements.jsonl").read_bytes() == b""
        second = ask(address, "judge", body).state
        assert ask(address, "judge", body).state == second, "the answer was lost on its way, and is asked for again"
        other_window = judgement(first, {"ratings": {"quality": 5}})
        assert ask(address, "judge", other_window).state["showing"] == second["showing"]
        assert ask(address, "judge", judgement(first, None) | second["last"]).status == 409, "that verdict is replaced"
        undo = judgement(first, None) | ask(address).state["last"]
        undone = ask(address, "judge", undo).state
        assert ask(address, "judge", undo).status == 200
        assert (undone["judged"], undone["total"]) == (0, 3)
        assert undone["showing"] == first["showing"] | {"earlier": other_window["answer"]}
        for _ in range(2):  # the first reply was lost
            assert ask(address, "draft", draft(first, {"comment": "short", "rewritten": " "})).status == 200
        ask(address, "judge", judgement(first, {"ratings": {"quality": 1}}))
    assert len(rows(tmp_path / "judgements.jsonl")) == 4
    again = Study(tmp_path, study.settings)
    (line,) = again.judgements["me"].values()
    assert line["answer"] == {"ratings": {"quality": 1}, "comment": "short"}


# --- who is let in


def test_only_who_has_an_address_and_no_other_page(tmp_path: Path) -> None:
    study = make_study(tmp_path, [item("x", "yy")], raters=["ann", "bob"])
    with served(study, tmp_path) as addresses:
        mine = addresses["ann"]
        port = mine.split(":")[2].split("/")[0]
        body = judgement(ask(mine).state, {"ranks": [1, 2], "verdict": "better"})
        wrong = mine[:-2] + ("0" if mine[-2] != "0" else "1") + "/"
        refused = [
            (ask(wrong, "judge", body), 404),
            (ask(mine, "judge", body, Origin="http://evil.example"), 403),
            (ask(mine, "judge", body, Origin="null"), 403),
            (ask(mine, "next", None, Origin=f"http://127.0.0.1:{int(port) - 1}"), 403),
            (ask(mine, "judge", body, Host=f"evil.example:{port}", Origin=f"http://evil.example:{port}"), 400),
            (ask(mine, "judge", b" " * 700_000), 413),
            (ask(mine, "judge", b"[" * 100_000), 400),
            (ask(mine, "draft", {"ticket": body["ticket"], "changes": {"ranks": [1, 2]}}), 400),
            (ask(mine, "judge", body | {"answer": {"ranks": [1, 1], "verdict": "better"}}), 400),
            (ask(mine, "judge", body | {"ticket": "of older items"}), 409),
            (ask(addresses["bob"], "judge", body), 409),
            (ask(mine, "study.py"), 404),
        ]
        assert [reply.status for reply, _ in refused] == [status for _, status in refused]
        assert not any("yy" in reply.text for reply, status in refused if status != 409)
        assert not (tmp_path / "judgements.jsonl").exists()
        page = ask(mine, "")
        assert "default-src 'none'" in page.headers["content-security-policy"]
        assert page.headers["referrer-policy"] == "no-referrer"
        shown = ask(mine).text
        assert "score" not in shown
        assert '"a"' not in shown
        assert ask(mine, "judge", body, Origin=f"http://127.0.0.1:{port}").status == 200
        assert ask(addresses["bob"]).state["judged"] == 0
    assert (tmp_path / ".secret").stat().st_mode & 0o077 == 0


def test_nothing_that_the_page_receives_depends_on_the_policy(tmp_path: Path) -> None:
    """The items alternate between two policies, and some are repeated."""
    items = [Item("Why?", [ShownResponse("So.", f"policy{i % 2}", i % 2)]) for i in range(6)]
    received = []
    with served(make_study(tmp_path, items, mode="rate", repeats=0.5), tmp_path) as addresses:
        state = ask(addresses["me"]).state
        while state["showing"]:
            received.append(state["showing"])
            state = ask(addresses["me"], "judge", judgement(state, RATED)).state
    assert len({showing.pop("ticket") for showing in received}) == 9
    assert all(showing == received[0] for showing in received)


def test_the_terminal_and_the_page_name_who_is_awaited(tmp_path: Path) -> None:
    study = make_study(tmp_path, [item("x")], mode="rate", raters=["one", "two"], share=1.0)
    said: list[str] = []
    with served(study, tmp_path, said) as addresses:
        one = addresses["one"]
        first = ask(one).state
        assert ask(one, "finish", {}).status == 409
        ask(one, "judge", judgement(first, RATED))
        assert ask(one, "finish", {}).state == {"awaited": ["two"]}
        assert ask(one, "draft", draft(first, {"comment": "from another window"})).status == 409
        ask(one, "judge", judgement(first, None) | ask(one).state["last"])
        assert ask(one).state["showing"]["earlier"] == RATED
    assert said[2:] == [
        "waiting for one (judging), two (judging)",
        "waiting for one (done, not submitted), two (judging)",
        "waiting for two (judging)",
        "waiting for one (judging), two (judging)",
    ]


# --- what comes out


def answer(study: Study, rater: str, number: int, said: dict[str, Any], again: bool = False) -> None:
    study.record(f"{rater}{number}{again}", rater, Showing(number, again), said, 1.0)


def test_ratings_by_policy_beside_the_reward(tmp_path: Path) -> None:
    items = [item("a0", "b0"), item("a1", "b1", prompt="Who?")]
    alone = [each._replace(responses=[response]) for each in items for response in each.responses]
    study = make_study(tmp_path, alone, mode="rate", scales={"good": 5, "kind": 3}, raters=["ann", "bob"])
    for number, points in enumerate([(1, 1), (5, 3), (3, 2), (3, 2)]):
        answer(study, "ann", number, {"ratings": dict(zip(("good", "kind"), points, strict=True))})
    answer(study, "bob", 0, {"ratings": {"good": 3, "kind": 1}})
    answer(study, "ann", 0, {"ratings": {"good": 5, "kind": 3}}, again=True)
    found = write_results(study, tmp_path)
    # a: 2 (of two raters) and 3; b: 5 and 3.
    assert found["policies"] == {
        "a": {"responses": 2, "scales": {"good": (2.5, 0.5), "kind": (1.5, 0.5)}, "reward": (0, 0)},
        "b": {"responses": 2, "scales": {"good": (4, 1), "kind": (2.5, 0.5)}, "reward": (1, 0)},
    }
    shown = [[cell.replace("\u00a0", " ") for cell in row] for row in opinion(found).figures[0].rows]  # type: ignore[union-attr]
    assert shown[1] == ["b", "2", "4.00 ± 1.00", "2.50 ± 0.50", "1.00"]
    (ranking,) = rows(tmp_path / "comparisons.jsonl")
    assert ranking == {"prompt": "Why?", "responses": ["a0", "b0"], "scores": [0.0, 1.0], "rater": "ann"}
    # Worth 1/8, 1, 1/2, 1/2 with rewards 0, 1, 0, 1.
    assert found["agreement_with_reward"] == {"correlation": pytest.approx(0.4375 / math.sqrt(0.38671875))}


def test_preferences_wins_and_agreement(tmp_path: Path) -> None:
    items = [item("x", "y", prompt=str(i)) for i in range(4)]
    study = make_study(tmp_path, items, raters=["ann", "bob"], flags=["odd", "cold"])
    first, second = {"ranks": [1, 2], "verdict": "better"}, {"ranks": [2, 1], "verdict": "better"}
    equal = {"ranks": [1, 1], "verdict": "both bad"}
    for number, said in enumerate([first, first, second | {"flags": ["odd"]}, equal]):
        answer(study, "ann", number, said)
        answer(study, "bob", number, said)
    answer(study, "ann", 0, second, again=True)
    answer(study, "ann", 2, first, again=True)
    found = write_results(study, tmp_path)
    assert found["policies"]["a"]["wins"]["people"]["rate"] == 2.5 / 4
    assert found["policies"]["b"]["wins"]["people"]["rate"] == 1.5 / 4
    assert found["policies"]["b"]["wins"]["reward"]["rate"] == 1.0
    assert found["agreement"]["preference"]["raters"] == 1.0
    # Both pairs in both directions, and each changes sides: 1 - D_o / D_e = 1 - 1 / (32 / 56).
    assert math.isclose(found["agreement"]["preference"]["themselves"], -0.75)
    assert found["agreement_with_reward"] == {"accuracy": pytest.approx(1 / 3)}
    assert [case["prompt"] for case in found["disagreements"]] == ["0", "1"]
    assert found["flags"] == {"odd": 2, "cold": 0}
    compared = rows(tmp_path / "comparisons.jsonl")
    chosen = [(row["prompt"], row["chosen"]) for row in compared if row["rater"] == "bob"]
    assert chosen == [("0", "x"), ("1", "x"), ("2", "y")]
    assert [row.get("flags") for row in compared[:3]] == [None, None, ["odd"]]


def test_the_stage_from_rows_to_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In this process, with a rater that likes long responses; then the report, and what rm reads without a word."""
    texts = ["<b>No.</b>", "Yes, it is.", "Perhaps; who would know?"]
    written = [{"prompt": p, "response": t, "policy": f"p{i}", "score": -i} for p in "wv" for i, t in enumerate(texts)]
    write_rows(tmp_path / "rows.jsonl", written)
    run_dir = tmp_path / "run"
    (run_dir / "logs").mkdir(parents=True)
    (run_dir / "logs" / "rank_0.log").touch()
    words = [f"data.path={tmp_path}/rows.jsonl", "annotate.mode=rank", "annotate.port=0", f"run_dir={run_dir}"]
    config, terminal, real = compose_stage("annotate", words).config, io.StringIO(), annotate.serve

    def serve(study: Study, run_dir: Path, say: Any, tick: Any) -> None:
        def said(line: str) -> None:
            if "http://" in line:
                threading.Thread(target=judge_all, args=(line.split(": ")[1],)).start()

        real(study, run_dir, said, tick)

    monkeypatch.setattr(annotate, "serve", serve)
    annotate.run(config, run_dir, RankProcess(0, 1, terminal, StopListener(run_dir, 0)))
    assert read_manifest(run_dir)["status"] == "complete"
    assert "0% of the pairs" in terminal.getvalue()
    data = SourceConfig(path=str(run_dir))
    write_config(run_dir, {"stage": "annotate"})
    found: list[Any] = [row for _, row in parsed_rows(data, open_sources(data, data.path))]
    assert [dict(zip(row.responses, row.ranks, strict=True)) for row in found] == [
        {"<b>No.</b>": 3, "Yes, it is.": 2, "Perhaps; who would know?": 1}
    ] * 2
    write_report([run_dir], tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text()
    assert all(words in page for words in ("Annotation", "wins by raters", "&lt;b&gt;No."))


def test_raters_can_be_added(tmp_path: Path) -> None:
    """Also when all others have finished, who get no more work by it."""
    items = [item("x", prompt=str(i)) for i in range(20)]
    study = make_study(tmp_path / "s", items, mode="rate", raters=["ann", "bob"])
    for rater in ("ann", "bob"):
        for number, _ in study.left(rater):
            answer(study, rater, number, RATED)
    settings = replace(study.settings, raters=["ann", "bob", "cid"])
    left = {rater: len(Study(tmp_path / "s", settings).left(rater)) for rater in settings.raters}
    assert left == {"ann": 0, "bob": 0, "cid": 4}
    write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "response": "b"}])
    words = [f"data.path={tmp_path}/rows.jsonl", f"run_dir={tmp_path}"]
    values = compose_stage("annotate", words).values
    write_config(tmp_path, values)
    for name in ("judgements.jsonl", "all_responses.jsonl"):
        (tmp_path / name).touch()
    write_results(make_study(tmp_path, items, mode="rate"), tmp_path)
    (tmp_path / "manifest.json").write_text('{"status": "complete", "output": {"path": "comparisons.jsonl"}}')
    assert accepted_plan(tmp_path, values, "auto").state == "finished"
    more = [*words, "annotate.raters=[me,bob]", "annotate.flags=[odd]", "annotate.port=1"]
    assert accepted_plan(tmp_path, compose_stage("annotate", more).values, "auto").state == "unfinished"
