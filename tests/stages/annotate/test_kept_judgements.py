"""Judgements survive changed inputs and options, and their corrections reach later stages."""

import json
import threading
from pathlib import Path

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli import cli
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.errors import CheckpointError, ConfigError, DataError
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.runs.plan import Step, plan_start
from rlhf_cli.stages.annotate.server import serve
from rlhf_cli.stages.annotate.study import Showing, Study
from tests.support.rl_cases import rows
from tests.support.stage_cases import write_rows
from tests.support.studies import Raters, item, judge_all, make_study

COMMAND = ("data.path=responses.jsonl", "run_dir=labels", "annotate.repeats=0")
JUDGEMENTS = Path("labels/judgements.jsonl")
COMPARISONS = Path("labels/comparisons.jsonl")


def write_responses(num_prompts):
    responses = [{"prompt": f"q{i}", "response": text} for i in range(num_prompts) for text in ("good", "bad")]
    write_rows(Path("responses.jsonl"), responses)


def chosen():
    return [row["chosen"] for row in rows(COMPARISONS)]


def reader_notes(path="labels"):
    return open_source(SourceConfig(), path).notes


@pytest.fixture
def raters(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_responses(4)
    return Raters()


@pytest.mark.parametrize("resume", ["auto", "redo", "keep"])
@pytest.mark.parametrize("most", [None, 2])
def test_changed_inputs_keep_the_judgements(raters, resume, most, capsys):
    raters.annotate(*COMMAND, most=most)
    write_responses(5)
    assert raters.annotate(*COMMAND, f"resume={resume}").exit_code == 0
    assert "run_dir=labels_2" in capsys.readouterr().err
    assert len(raters.saved) == 4
    assert chosen() == ["good"] * 4
    assert not Path(".replaced").exists()


def test_a_later_stage_is_outdated_by_a_correction_but_not_by_new_responses(raters, forked_rank):
    raters.annotate(*COMMAND)
    Path("size.py").write_text("def size(prompts, responses):\n    return [len(text) for text in responses]\n")
    source = "reward.sources=[{type: function, path: size.py, function: size}]"
    assert cli.main(["score", "data.path=labels", source, "run_dir=later"]) == 0
    write_responses(5)
    assert Outdated().reasons(Path("labels").resolve())
    assert Outdated().reasons(Path("later").resolve()) == []
    first, *others = rows(JUDGEMENTS)
    first["answer"]["ranks"].reverse()
    write_rows(JUDGEMENTS, [first, *others])
    raters.annotate(*COMMAND)
    assert Outdated().reasons(Path("later").resolve())


@pytest.mark.parametrize("option", ["annotate.mode=rank", "data.limit=2"])
def test_a_conflicting_option_is_rejected_even_with_redo(raters, option):
    raters.annotate(*COMMAND)
    with pytest.raises(ConfigError, match=option.partition("=")[0]) as error:
        raters.annotate(*COMMAND, option, "resume=redo")
    assert "resume=redo" not in str(error.value)


def test_a_rater_joins_with_another_share_after_the_data_is_gone(raters):
    raters.annotate(*COMMAND)
    Path("responses.jsonl").unlink()
    raters.annotate(*COMMAND, "annotate.raters=[me,two]", "annotate.share=1", "resume=redo")
    assert [row["rater"] for row in rows(COMPARISONS)] == ["me"] * 4 + ["two"] * 4


def test_a_mistyped_last_line_is_kept(raters):
    raters.annotate(*COMMAND)
    mistyped = JUDGEMENTS.read_text().rstrip() + " # corrected"
    JUDGEMENTS.write_text(mistyped)
    raters.annotate(*COMMAND)
    assert Path("labels/judgements.incomplete").read_text() == mistyped.splitlines()[-1] + "\n"


def test_a_run_that_holds_an_annotation_is_not_set_aside(raters):
    raters.annotate("data.path=responses.jsonl", "run_dir=outer")
    Path("outer/judgements.jsonl").unlink()
    raters.annotate("data.path=responses.jsonl", "run_dir=outer/inner")
    with pytest.raises(ConfigError, match="outer/inner"):
        raters.annotate("data.path=responses.jsonl", "run_dir=outer", "annotate.mode=rank", "resume=redo")


def test_a_correction_rebuilds_the_results_and_outdates_their_readers(raters):
    raters.annotate(*COMMAND)
    assert raters.annotate(*COMMAND).is_reused
    lines = rows(JUDGEMENTS)
    lines[-1]["answer"]["ranks"].reverse()
    JUDGEMENTS.write_text("\n".join(map(json.dumps, lines)))  # some editors omit the last newline
    with pytest.raises(DataError, match=r"judgements\.jsonl has changed"):
        reader_notes()
    plan = plan_start(compose_stage("annotate", list(COMMAND)), Path("labels"))
    assert (plan.step, plan.upcoming[Path("labels").resolve()]) == (Step.RESUME, None)
    raters.annotate(*COMMAND)
    assert len(raters.saved) == 4
    assert sorted(chosen()) == ["bad", "good", "good", "good"]
    assert reader_notes() == []
    assert raters.annotate(*COMMAND).is_reused


def test_a_correction_while_the_page_is_open_is_not_missed(raters):
    def correct():
        JUDGEMENTS.write_text(JUDGEMENTS.read_text().replace("[1, 2]", "[2, 1]"))

    raters.annotate(*COMMAND, then=correct)
    raters.annotate(*COMMAND)
    assert chosen() == ["bad"] * 4


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"item": 4}, "item"),
        ({"item": -1}, "item"),
        ({"again": "false"}, "again"),
        ({"answer": {"ranks": [0, 1], "verdict": "better"}}, "ranks"),
        ({"answer": {"ranks": [1, 2], "verdict": "equal"}}, "verdict"),
        ({"answer": {"verdict": "equal"}}, "ranks"),
    ],
)
def test_an_invalid_correction_names_its_line(raters, change, named):
    raters.annotate(*COMMAND)
    lines = rows(JUDGEMENTS)
    lines[2] |= change
    write_rows(JUDGEMENTS, lines)
    with pytest.raises(CheckpointError, match=rf"judgements\.jsonl:3 .*{named}"):
        raters.annotate(*COMMAND)
    assert chosen() == ["good"] * 4


def test_a_removed_rater_counts_for_nothing_and_can_return(raters):
    both = ("annotate.raters=[me,two]", "annotate.share=1")
    raters.annotate(*COMMAND, *both)
    lines = rows(JUDGEMENTS)
    lines[-1]["answer"]["rewritten"] = "best"
    write_rows(JUDGEMENTS, lines)
    raters.annotate(*COMMAND, *both)
    assert Path("labels/rewritten.jsonl").is_file()
    raters.annotate(*COMMAND, "annotate.raters=[me]")
    assert "4 judgements of two" in raters.printed
    assert [row["rater"] for row in rows(COMPARISONS)] == ["me"] * 4
    assert not list(Path("labels").glob("rewritten*"))
    raters.annotate(*COMMAND, *both)
    assert len(raters.saved) == len(chosen()) == 8


@pytest.mark.parametrize("name", ["comparisons.jsonl", "annotation.json"])
def test_an_edited_result_is_kept_under_another_name(raters, name):
    raters.annotate(*COMMAND, most=1)
    path = Path("labels", name)
    for number in (1, 2):
        edited = path.read_text() + " " * number
        path.write_text(edited)
        raters.annotate(*COMMAND, most=1)
        kept = path.with_stem(f"{path.stem}.edited_{number}")
        assert kept.read_text() == edited
        assert str(kept) in raters.printed
    raters.annotate(*COMMAND)
    assert len(list(Path("labels").glob("*edited*"))) == 2


def test_a_deleted_result_is_written_again(raters):
    raters.annotate(*COMMAND)
    COMPARISONS.unlink()
    raters.annotate(*COMMAND, "resume=redo")
    assert len(raters.saved) == len(chosen()) == 4


def test_a_reader_learns_how_much_of_an_unfinished_run_it_gets(raters):
    def read_while_running():
        with pytest.raises(DataError, match="still collecting"):
            reader_notes()

    raters.annotate(*COMMAND, most=3, then=read_while_running)
    for path in ("labels", str(COMPARISONS)):
        (note,) = reader_notes(path)
        assert "3 of its 4" in note


def test_a_restarted_server_ends_when_the_last_rater_submits(tmp_path):
    study = make_study(tmp_path, [item("x", "yy")], mode="rank", raters=["one", "two"], share=1.0)
    study.record("before the restart", "one", Showing(0, False), {"ranks": [2, 1]}, 1.0)

    def say(line):
        if line.startswith("two"):
            threading.Thread(target=judge_all, args=(line.split(": ")[1],)).start()

    gave_up = threading.Event()
    timer = threading.Timer(20, gave_up.set)
    timer.start()
    serve(Study(tmp_path, study.settings), tmp_path, say, gave_up.is_set)
    timer.cancel()
    assert not gave_up.is_set()
