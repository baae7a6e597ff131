"""`rlhf report`: what is found, what stands on the page, and what becomes of runs that are damaged."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
from omegaconf import OmegaConf

from rlhf_cli import api
from rlhf_cli.cli import main
from rlhf_cli.commands.report.chain import make_chain
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.responses import compare_responses
from rlhf_cli.commands.report.results import results, time_and_memory
from rlhf_cli.commands.report.runs import find_runs, read_run, read_runs, short_names
from rlhf_cli.commands.report.settings import differences, settings
from rlhf_cli.common.files import write_rows
from rlhf_cli.distributed.process import FailureReport, write_record
from rlhf_cli.options.schema import RewardSourceConfig, to_dict
from rlhf_cli.reporting import conversation
from rlhf_cli.reporting.tables import Cell
from tests.support.report_cases import PPO, RAFT, RM, SFT, cells, make_run, parsed, texts
from tests.support.run_files import write_choices, write_config


def test_runs_are_found_outright_and_below_folders_each_once(tmp_path: Path) -> None:
    disk, runs = tmp_path / "disk", tmp_path / "runs"
    sft = make_run(disk / "sft", "sft", SFT)
    make_run(sft / "copy", "sft", SFT)  # what lies in a run is a part of it
    make_run(disk / "far" / "rm", "rm", RM)
    for name in ("mine", "begun", "a/b/c"):
        (runs / name).mkdir(parents=True)
    (runs / "mine" / "manifest.json").write_text('{"name": "of another program"}')
    write_config(runs / "begun", {"stage": "rm"})  # no manifest yet
    links = {"sft": disk / "sft", "sft2": disk / "sft", "more": disk / "far", "round": runs, "gone": disk / "nothing"}
    links["a/b/c/deep"] = disk / "far"  # too deep to be looked into, and so not done with
    for name, target in links.items():
        (runs / name).symlink_to(target)
    found = find_runs([runs, sft, runs / ".." / "runs"])
    assert found == [tmp_path.resolve() / name for name in ("runs/begun", "disk/far/rm", "disk/sft")]
    assert (read_run(found[0], "begun").stage, read_run(found[0], "begun").status) == ("rm", "not started")
    assert short_names([Path("/a/x/run"), Path("/b/x/run"), Path("/c/one")]) == ["a/x/run", "b/x/run", "one"]


def test_the_page_is_written_where_it_is_said(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    make_run(tmp_path / "runs" / "a", "sft", SFT)
    make_run(tmp_path / "runs" / "b", "sft", SFT)
    odd = make_run(tmp_path / "sweep" / "optim.lr=0.1", "sft", SFT)
    assert main(["report", "runs"]) == main(["report", str(odd), "out=new/page.html"]) == 0
    assert re.findall(r"^(.*), \d+ KiB$", capsys.readouterr().out, re.MULTILINE) == [
        "report.html: 2 runs", "new/page.html: 1 run",
    ]  # fmt: skip
    assert os.listdir("new") == ["page.html"]
    assert texts(Path("new/page.html").read_text(), "h1") == ["rlhf report: optim.lr=0.1"]
    assert api.report(["runs", odd], "both.html") == Path("both.html")
    assert texts(Path("both.html").read_text(), "h1") == ["rlhf report: 3 runs"]


def test_a_wrong_request_is_one_line_and_writes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = str(make_run(tmp_path / "runs" / "sft", "sft", SFT))
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").touch()
    for words, said in (
        ([], "no run directory given"),
        ([run, "none"], "none: no such directory"),
        ([run, "empty"], "empty holds no run"),
        (
            [run, "--out=a.html"],
            "unknown flag '--out=a.html'; usage: rlhf report RUN_DIR... [out=FILE.html] [figures=DIR]",
        ),
        ([run, "out=a.html", "out=b.html"], "is given 2 times"),
        ([run, f"out={run}/metrics.jsonl"], "ends in .html"),
        ([run, "out=file/a.html"], "file/a.html cannot be written (File exists)"),
    ):
        assert main(["report", *words]) == 2, words
        assert re.fullmatch(f"error: .*{re.escape(said)}.*\n", capsys.readouterr().err)
    assert not list(tmp_path.rglob("*.html"))


def test_the_page_needs_nothing_beside_it_and_runs_only_its_own_script(tmp_path: Path) -> None:
    """Whatever a run directory holds stands there to be read."""
    bad = "</title><script>alert('x')</script>\x1b]0;x\x07\u202e\ud800 {{ 7 * 7 }} $x$ \" onload=\"x"
    lines = [{"step": s, bad: 1.0, f"reward/{bad}": 1.0, "reward/b": 1.0, f"alarm/{bad}": 1.0} for s in (0, 1)]
    run = make_run(
        tmp_path / "<b>&$x$\x1b", "ppo", lines, {bad: Path(f"{bad}\0")},
        {"status": bad, "base_model": bad, "data": [{"path": bad}], "versions": {bad: bad}, "git_commit": bad}
        | {"alarms": [{"name": bad, "step": 0, "message": bad}]},
        ppo={bad: bad, "advantage": bad},
    )  # fmt: skip
    (run / "samples").mkdir()
    write_rows(run / "samples" / "eval_00000000.jsonl", [{"prompt": bad, "response": bad, "score": 1.0}])
    document = render(read_runs([run]))
    document.encode("utf-8")
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e\ud800-\udfff]", document)
    tree = parsed(document)
    elements = {element.tag.rpartition("}")[2] for element in tree.iter()}
    assert texts(document, "script") == [conversation.script()]
    assert not elements & {"link", "img", "iframe", "object", "embed", "image", "b", "i"}
    attributes = [(name.rpartition("}")[2], v) for element in tree.iter() for name, v in element.attrib.items()]
    assert not [name for name, _ in attributes if name.startswith("on") or name in ("src", "srcset", "background")]
    assert all(value.startswith("#") for name, value in attributes if name == "href")
    assert not re.search(r"@import|url\((?!#)", document)
    seen = "<script>alert('x')</script>\\x1b]0;x\\x07\\u202e\\ud800 {{ 7 * 7 }}"
    assert any(seen in text for text in texts(document, "div"))
    assert texts(document, "h2") == [
        "Results", "Notes and warnings", "Curves", "Lineage", "Responses", "Time and memory",
        "Settings that differ from the defaults", "Provenance",
    ]  # fmt: skip


def plain(rows: list[list[Cell]]) -> list[list[str]]:
    """Cells as one reads them."""
    return [["–" if cell is None else cell.replace("\u00a0", " ") for cell in row] for row in rows]


def test_a_row_for_each_run(tmp_path: Path) -> None:
    def run(name: str, stage: str, lines: Any, manifest: Any = None, **options: Any) -> Any:
        return read_run(make_run(tmp_path / name, stage, lines, None, manifest, **options), name)

    runs = [
        run("ppo", "ppo", PPO, {"started": "2026-01-01T10:00:00+00:00", "finished": "2026-01-01T11:01:05+00:00"}),
        run("groups", "ppo", PPO[:1], ppo={"advantage": "grpo"}),
        run("raft", "raft", RAFT, {"status": "running"}),
        run("sft", "sft", [{"step": 0, "eval_loss": 4.5}, *SFT]),
        run("rm", "rm", RM),
        run("m", "merge-lora", [], {"metrics": {"shards": 2.0, "x": "y"}}),
    ]
    policies, sft, rm, others = (plain(table.rows) for table in results(runs))
    assert policies == [
        ["ppo", "ppo", "2", "-1.500 ± 0.250 → -0.500 ± 0.125", "–", "4.00 in training", "0.500 in training",
         "20.0 in training", "3.5000"],
        ["groups", "grpo", "0", "-1.500 ± 0.250 → –", "–", "–", "–", "–", "3.2500"],
        ["raft", "raft", "1 (running)", "-1.500 ± 0.250 → -1.000 ± 0.250", "–", "0.00 in training",
         "0.875 in training", "17.0 in training", "–"],
    ]  # fmt: skip
    assert sft == [["sft", "sft", "10", "4.5000 → 3.7500", "3.5000", "–", "–", "–", "–", "–", "–", "–"]]
    assert rm == [["rm", "rm", "8", "–", "0.5000", "–", "0.875 ± 0.062", "–", "–", "–", "–", "–"]]
    assert others == [["m", "merge-lora", "complete", "shards 2"]]
    # 4 + 6, 1 + 2, 3 + 5 s in phases; of 1021 s; the most memory
    assert plain(time_and_memory(runs).rows)[0] == [
        "ppo", "ppo", "1 h 1 min", "17 min 1 s", "10 s", "3.0 s", "8.0 s", "16 min 40 s", "1,064", "–", "–", "–",
        "2.50", "–", "–",
    ]  # fmt: skip


def complete(path):
    """Add today's defaults to a hand-made config of PPO, as a run does."""
    given = OmegaConf.load(path)
    given.reward.sources = [to_dict(RewardSourceConfig()) | dict(source) for source in given.reward.sources]
    OmegaConf.save(OmegaConf.merge(to_dict(api.compose("ppo", [])) | {"deepspeed": {"name": "auto"}}, given), path)


def test_settings_and_what_forbids_to_compare(tmp_path: Path) -> None:
    sources = [{"type": "model", "path": "rm", "weight": 1.0}, {"type": "rouge", "weight": 0.5}]
    alike = {"generation": {"temperature": 0.5}, "eval": {"temperature": None}}  # evaluations follow the rollouts
    a = make_run(tmp_path / "a", "ppo", PPO, **alike, ppo={"kl_coef": 0.25, "gone": 3})
    b = make_run(tmp_path / "b", "ppo", PPO, eval={"temperature": 0.5}, deepspeed={"json": {"zero": {"stage": 1}}})
    c = make_run(tmp_path / "c", "ppo", PPO, model={"path": "other"}, reward={"sources": sources, "clip": 5.0})
    assert differences(read_runs([a, b])) == []
    assert differences(read_runs([a, b, c])) == [
        "model.path is start in a, b; other in c",
        "reward.sources differs: a, b; c (see the settings)",
        "reward.clip is null in a, b; 5.0 in c",
        "eval.temperature is 0.5 in a, b; 1.0 in c",
    ]
    # Where a run lies is said elsewhere, and what has its default not at all.
    for run in (a, b, c):
        complete(run / "config.yaml")
    assert {key: values for key, _, *values in settings("ppo", read_runs([a, b, c])).rows} == {
        "model.path": ["start", "start", "other"],
        "data.path": ["prompts.jsonl"] * 3,
        "generation.temperature": ["0.5", None, None],
        "eval.temperature": ["null", "0.5", None],
        "reward.sources": ["[{path: rm}]", "[{path: rm}]", "[{path: rm}, {type: rouge, weight: 0.5}]"],
        "reward.clip": [None, None, "5.0"],
        "deepspeed.json": [None, "{zero: {stage: 1}}", None],
        "ppo.kl_coef": ["0.25", None, None],
        "ppo.gone": ["3", None, None],
    }


def chain(*runs: Path) -> list[dict[str, list[tuple[str, str]]]]:
    """For each step the runs by name, with the role and the name of what they were made from."""
    steps = make_chain(read_runs(runs))
    return [{box.name: [(role, p.name) for role, p in box.parents] for box in step} for step in steps]


def test_the_chain_says_what_was_made_from_what(tmp_path: Path) -> None:
    make = lambda name, stage, manifest=None, **parents: make_run(tmp_path / name, stage, [], parents, manifest)
    sft = make("sft", "sft")
    rm = make("rm", "rm", policy=sft)
    merged = make("merged", "merge-lora", adapter=rm, base=sft)
    ppo, raft = (make(stage, stage, policy=sft, reward=merged) for stage in ("ppo", "raft"))
    used = [("policy", "sft"), ("reward", "merged")]
    steps = [
        {"sft": []},
        {"rm": used[:1]},
        {"merged": [("adapter", "rm"), ("base", "sft")]},
        {"ppo": used, "raft": used},
    ]
    assert chain(sft, rm, merged, ppo, raft) == steps
    # Rows that a run has made, such as rankings of responses.
    ranked = make("ranked", "score")
    assert chain(ranked, make("rm_2", "rm", {"data": [{"path": str(ranked)}, {"path": "pairs.jsonl"}]})) == [
        {"ranked": []}, {"rm_2": [("data", "ranked")]},
    ]  # fmt: skip
    judged = make("judged", "annotate", {"data": [{"path": str(sft / "samples" / "step_00000010.jsonl")}]})
    assert chain(sft, judged) == [{"sft": []}, {"judged": [("data", "sft")]}]
    # Runs that are not named are shown as far as they are still there; a model that no run made begins the chain.
    late = make("late", "raft", {"base_model": "some/hub-id"}, policy=rm, reward=tmp_path / "deleted" / "rm")
    assert [{box.name: box.status for box in step} for step in make_chain(read_runs([late]))] == [
        {f"{tmp_path.name}/sft": "complete", "deleted/rm": "gone", "some/hub-id": "not made by rlhf"},
        {f"{tmp_path.name}/rm": "complete"},
        {"late": "complete"},
    ]
    # The model of a run stands for the run; named relatively, the base is the parent once more.
    inside = make("inside", "raft", {"base_model": str(sft / "model")})
    again = make("again", "rm", {"base_model": f"{tmp_path.name}/sft"}, policy=sft)
    assert chain(sft, inside, again) == [{"sft": []}, {"inside": [("base", "sft")], "again": [("policy", "sft")]}]
    # Runs that were moved together, by the run_dir they were started with.
    old = Path("/elsewhere/runs")
    moved = make("moved", "ppo", policy=old / "sft", reward=old / "rm")
    for path in (sft, moved):
        write_config(path, {"stage": path.name, "run_dir": f"runs/{path.name}"})
    assert chain(sft, moved)[-1] == {"moved": [("policy", "sft"), ("reward", f"{tmp_path.name}/rm")]}
    # A circle, which only damaged manifests have, does not go on for ever.
    one = make("one", "sft", policy=tmp_path / "two")
    assert sorted(name for step in chain(one, make("two", "sft", policy=one)) for name in step) == ["one", "two"]


def test_of_a_model_that_is_not_the_last_one_its_own_figures(tmp_path: Path) -> None:
    """With early stopping."""
    lines = [{"step": step, "eval_accuracy": accuracy} for step, accuracy in ((26, 0.82), (78, 0.8))]
    run = make_run(tmp_path / "rm", "rm", lines, None, {"metrics": {"best_step": 26.0, "eval_accuracy": 0.82}})
    (run / "evaluation").mkdir()
    for step in (26, 78):
        (run / "evaluation" / f"step_{step:08d}.json").write_text(json.dumps({"step": step}))
    found = read_run(run, "rm")
    assert (found.last("eval_accuracy"), found.evaluation["step"]) == (0.82, 26)


def test_the_same_prompts_side_by_side(tmp_path: Path) -> None:
    def run(name: str, stage: str, **samples: tuple[str, float]) -> Any:
        """samples: file=(how the answers begin, their score)."""
        place = make_run(tmp_path / name, stage, [])
        (place / "samples").mkdir()
        for file, (text, score) in samples.items():
            rows = [{"prompt": p, "response": f"{text} {p}", "score": score} for p in ("a", "b", "b")]
            write_rows(place / "samples" / f"{file}.jsonl", rows)
        return read_run(place, name)

    # Rewards of the same start may be rounded otherwise; a start that was scored otherwise stands apart.
    a = run("a", "ppo", eval_00000000=("old", -2.5), eval_00000002=("a's", 1.0))
    b = run("b", "raft", eval_00000000=("old", -2.51), eval_00000010=("b's", 1.0))
    c = run("c", "ppo", eval_00000000=("old", 0.5), eval_00000002=("c's", 1.0))
    (group,) = compare_responses([a, b])
    assert list(group.columns) == ["before", "a, iteration 2", "b, iteration 10"]
    assert [group.first_row(prompt)["prompt"] for prompt in group.prompts] == ["a", "b", "b"]
    (group,) = compare_responses([a, b, c])
    assert list(group.columns)[:2] == ["before a", "before c"]
    page = render([a, b])
    assert texts(page, "h5")[:3] == ["before score -2.500", "a, iteration 2 score 1.000", "b, iteration 10 score 1.000"]
    assert [text for text in texts(page, "p") if text in ("old a", "a's a", "b's a")] == ["old a", "a's a", "b's a"]


def test_notes_beside_the_tables(tmp_path: Path) -> None:
    lines = [{"step": s, "objective/kl": 1.0} for s in (1, 2, 3, 4)]
    alarm = {"name": "kl_budget", "step": 3, "message": ""}
    ppo = make_run(tmp_path / "a", "ppo", lines, manifest={"status": "failed", "alarms": [alarm]})
    write_record(ppo, FailureReport(1.0, 3, "host", "crash", "no <room>", "", 1))
    leaked = {"schema_version": 2, "eval_rows_seen": [{"run_dir": "/sft", "rows": 7}]}
    rm = make_run(tmp_path / "rm", "rm", [], manifest=leaked)
    assert {
        "a: alarm kl_budget, first after iteration 3",
        "a: failed with: rank 3: no <room>",
        "rm: 7 held-out rows were trained on in /sft",
    } <= set(texts(render(read_runs([ppo, rm])), "li"))


def test_damaged_runs_are_shown_with_what_is_wrong_and_the_others_as_usual(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    runs = [make_run(tmp_path / name, "ppo", PPO) for name in ("good", "bad", "worse", "odd")]
    _, bad, worse, odd = runs
    for run in runs:
        write_choices(run)
    first, last = (json.dumps(line) for line in PPO[1:])
    said = {"stage": "sft", "status": 5, "parents": [3, {"role": 1}], "data": "x", "metrics": 1, "versions": []}
    for path, content in {
        bad / "manifest.json": b'{"stage": "ppo", ',
        bad / "metrics.jsonl": f'{first}\n{{"step": \n"text"\n{{"step": true}}\n{last}\n{{"step": 3, "obj'.encode(),
        worse / "manifest.json": b"\xff\x00",
        worse / "config.yaml": b"a: [",
        odd / "manifest.json": json.dumps(said).encode(),
        odd / "samples" / "step_00000001.jsonl": b'\xff\n{"prompt": "a", "response": 3}\n' + b"[" * 9999 + b"\n",
        odd / "evaluation" / "step_00000001.json": b"[]",
        odd / "logs" / "error_rank_0.json": b"{}",
    }.items():
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    assert main(["report", *map(str, runs), f"out={tmp_path}/a.html"]) == 0
    notes = sorted(capsys.readouterr().err.splitlines())
    expected = [
        f"note: bad: {bad}/manifest.json is corrupt (",
        f"note: bad: {bad}/metrics.jsonl:2 is corrupt; 3 lines are skipped",
        f"note: odd: {odd}/evaluation/step_00000001.json cannot be read (",
        f"note: odd: {odd}/logs cannot be read (",
        f"note: odd: {odd}/samples/step_00000001.jsonl:1 is corrupt; 3 lines are skipped",
        f"note: worse: {worse}/config.yaml:1 is not valid YAML: ",
        f"note: worse: {worse}/manifest.json is corrupt (",
    ]
    assert [note[: len(words)] for note, words in zip(notes, expected, strict=True)] == expected
    assert notes[5].endswith("; no settings are shown")
    document = (tmp_path / "a.html").read_text()
    policies = {row[0]: row[2:4] for row in cells(document) if row[1] == "ppo" and "→" in "".join(row[3:4])}
    assert policies == {
        "good": ["2", "-1.500\u00a0±\u00a00.250 → -0.500\u00a0±\u00a00.125"],
        "bad": ["2 (unknown)", "-0.500\u00a0±\u00a00.125 → –"],  # its line of step 0 is gone
    }
    problems = parsed(document).find(".//section[@id='problems']")
    assert problems is not None
    assert len(list(problems.iter("li"))) == len(expected)


def test_alarms_have_their_advice_and_grpo_has_its_name(tmp_path: Path) -> None:
    lines = [{"step": 1, "alarm/kl_budget": 1.0, "objective/kl": 30.0}]
    stored = {"alarms": [{"name": "kl_budget", "step": 1, "message": "raise ppo.kl_coef"}]}
    make_run(tmp_path / "a", "ppo", lines, manifest=stored, ppo={"advantage": "grpo"})
    stored = {"alarms": [{"name": "hardly_moved", "step": 10, "message": "set <optim.lr>"}]}
    make_run(tmp_path / "b", "sft", SFT, manifest=stored)
    shown = render(read_runs([tmp_path / "a", tmp_path / "b"]))
    assert "a: alarm kl_budget, first after iteration 1: raise ppo.kl_coef" in texts(shown, "li")
    assert "b: set <optim.lr>" in texts(shown, "li")
    assert "rlhf grpo" in texts(shown, "caption")
    assert "rlhf ppo" not in texts(shown, "caption")


def test_supervised_samples_are_those_before_training_and_of_the_saved_step(tmp_path: Path) -> None:
    run = make_run(tmp_path / "a", "dpo", SFT, manifest={"metrics": {"best_step": 5.0}})
    for step in (0, 5, 10):
        write_rows(run / "samples" / f"step_{step:08d}.jsonl", [{"prompt": "p", "response": f"of {step}"}])
    (group,) = compare_responses(read_runs([run]))
    assert list(group.columns) == ["before", "a, step 5"]


def test_a_tax_that_was_not_measured_to_the_end_is_not_shown(tmp_path):
    lines = [{"step": 0, "alignment_tax": 0.125}]
    make_run(tmp_path / "sft", "sft", lines, manifest={"metrics": {"steps": 5}})
    (table,) = [table for table in results(read_runs([tmp_path / "sft"])) if "alignment tax" in table.head]
    assert table.rows[0][-1] is None
