"""Notes and warnings: one path from any process to the terminal, the manifest, the card, the status and the report."""

import ast
import html
import io
import multiprocessing
import re
import runpy
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from rlhf_cli.commands import status
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.common import notices
from rlhf_cli.common.notices import KINDS, MAX_EVENTS, Handler, notify, stored_notices
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.reporting.next_commands import without_next_commands
from rlhf_cli.runs.manifest import notice_handler
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.supervised.loop import Loop
from tests.support import ROOT
from tests.support.notices import record_notices
from tests.support.stage_cases import run_stage, words, words_from

PACKAGE = ROOT / "rlhf_cli"


def stored(run_dir):
    return stored_notices(read_manifest(run_dir))


@pytest.fixture
def shown(tmp_path):
    """The terminal of a run in `tmp_path`, whose rank 0 is this process."""
    lines = []
    notices.install(notice_handler(tmp_path, lines.append))
    return lines


def test_a_problem_is_shown_once():
    lines = record_notices()
    for number in range(3):
        notify("suspect_data", "the same")
        notify("server_failed", f"try {number}", subject="judge")
        notify("kl_budget", f"KL {number}", step=number)
    notify("sweep", "a remark")
    assert lines == ["warning: the same", "warning: try 0", "alarm kl_budget: KL 0", "note: a remark"]


def test_events_from_many_threads_neither_flood_nor_undo_other_entries(shown, tmp_path):
    with ThreadPoolExecutor(8) as pool:
        calls = pool.map(lambda number: notify("server_failed", f"error {number}"), range(200))
        for number in range(20):
            update_manifest(tmp_path, **{f"entry_{number}": number})
        list(calls)
    assert MAX_EVENTS <= len(shown) == len(stored(tmp_path)) < MAX_EVENTS + 8
    assert sum(key.startswith("entry_") for key in read_manifest(tmp_path)) == 20


def test_outside_text_is_escaped_and_redacted_before_it_is_stored(shown, tmp_path):
    url = "https://me:hunter2@host/score?key=hunter2"
    notify("server_failed", f"{url} said \x1b[2J \ud800", subject=url)
    assert "hunter2" not in (tmp_path / "manifest.json").read_text()
    assert shown == [r"warning: https://***@host/score?key=*** said \x1b[2J \ud800"]


def test_forked_workers_leave_their_notices_for_their_rank(shown, tmp_path):
    for _ in range(2):
        worker = multiprocessing.get_context("fork").Process(target=notify, args=("suspect_data", "odd row"))
        worker.start()
        worker.join()
    assert not stored(tmp_path)
    notices.handler.collect()
    assert shown == ["warning: odd row"]
    assert [notice.message for notice in stored(tmp_path)] == ["odd row"]


def test_a_failed_job_keeps_what_rank_0_did_not_collect(shown, tmp_path, capsys):
    update_manifest(tmp_path, status="running")
    notify("few_steps", "already shown")
    notices.install(Handler(None, tmp_path))
    notify("few_steps", "already shown")
    notify("server_failed", "on rank 5")
    job._settle(tmp_path, None, JobResult(1, "a rank failed"), follows=False)
    assert capsys.readouterr().err == "warning: on rank 5\n"
    assert [notice.name for notice in stored(tmp_path)] == ["few_steps", "server_failed"]


def test_a_full_disk_does_not_end_the_run(tmp_path):
    lines = []
    notices.install(Handler(lines.append, tmp_path, mock.Mock(side_effect=OSError)))
    notify("write_failed", "no space")
    assert lines == ["warning: no space"]


def test_a_warning_of_the_command_is_only_named_by_its_run(tmp_path):
    record_notices()
    notify("hardly_moved", "untrained")
    notices.hand_over(tmp_path)
    new, earlier = notice_handler(tmp_path, print).closing_notices()
    assert (new, [notice.message for notice in earlier]) == ([], ["untrained"])


def test_a_chain_states_each_weak_reward_model_once_and_every_stage_keeps_it():
    with without_next_commands():
        record_notices()
        notify("weak_reward_model", "the reward model has 0.51", subject="has 0.51", defer=True)
        assert len(notices.handler.closing_notices()[0]) == 1
        for expected in (["warning: the reward model b has 0.49"], []):
            lines = record_notices()
            notify("weak_reward_model", "the reward model a has 0.51")
            notify("weak_reward_model", "the reward model b has 0.49")
            notify("inherited_leakage", "leaked")
            assert lines == [*expected, "warning: leaked"]
            assert list(map(len, notices.handler.closing_notices())) == [0, 3]
    lines = record_notices()
    notify("weak_reward_model", "the reward model a has 0.51")
    assert len(lines) == 1


# --- a run


def run_with_events(ranks, run_dir, overrides, steps):
    """SFT in which only the last rank has a problem, before each of these steps. Returns the terminal's text."""

    def before_step(loop):
        if ranks.rank == ranks.world_size - 1 and loop.state.step + 1 in steps:
            notify("unscored", f"/private/path failed in step {loop.state.step + 1}")

    terminal = io.StringIO()
    with mock.patch.object(Loop, "_step", lambda loop, step=Loop._step: before_step(loop) or step(loop)):
        run_stage("sft", ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


@pytest.mark.distributed
def test_notices_reach_every_summary_and_survive_only_while_they_hold(run_on_ranks, policy, pairs, tmp_path, capsys):
    def run(max_steps, lr, steps):
        options = {"data__eval_path": pairs, "data__limit": 16, "data__validation_split_percentage": 0}
        options |= {"train__max_steps": max_steps, "train__save_every": 2, "optim__lr": lr}
        overrides = words_from(policy, words(pairs, generation__num_prompts=0, **options))
        case = {"run_dir": str(tmp_path / "run"), "overrides": overrides, "steps": steps}
        return run_on_ranks(2, "tests.training.run.test_notices:run_with_events", **case)[0]

    run_dir = tmp_path / "run"
    during, _, closing = run(2, 1e-9, [2]).partition("rlhf sft")
    codes = ["inherited_leakage", "unscored", "hardly_moved"]
    assert [notice.name for notice in stored(run_dir)] == codes
    status.main([str(run_dir)])
    listed = capsys.readouterr().out
    report = html.unescape(render(read_runs([run_dir])))
    card = (run_dir / "model" / "README.md").read_text()
    for code, _, message, _ in stored(run_dir):
        assert during.count(message) == (code != "hardly_moved")
        assert closing.count(message) == (code == "hardly_moved")
        assert listed.count(message) == 1
        assert report.count(message) == 1
        assert (message in card) == (code == "hardly_moved")
    assert "warnings above: inherited_leakage, unscored" in closing
    assert KINDS["unscored"].summary in card
    assert KINDS["inherited_leakage"].summary in card

    during, _, closing = run(20, 0.01, [3]).partition("rlhf sft")
    assert [notice.name for notice in stored(run_dir)] == ["inherited_leakage", "unscored", "unscored"]
    assert "failed in step 3" in during
    assert "failed in step 2" not in during
    assert "failed in step 2" in closing


# --- the table


def test_the_manual_lists_the_table():
    script = runpy.run_path(str(ROOT / "scripts" / "notice_reference.py"))
    assert script["page"]() == script["TARGET"].read_text(), "run python scripts/notice_reference.py"


@pytest.fixture(scope="module")
def nodes():
    """The calls and strings of the package outside notices.py, without docstrings."""
    found = []
    for path in set(PACKAGE.rglob("*.py")) - {PACKAGE / "common/notices.py"}:
        name = path.relative_to(ROOT)
        tree = list(ast.walk(ast.parse(path.read_text())))
        statements = {node.value for node in tree if isinstance(node, ast.Expr)}
        for node in tree:
            if isinstance(node, ast.Call) or (isinstance(node, ast.Constant) and node not in statements):
                found.append((name, node))
    return found


def test_every_code_is_in_the_table(nodes):
    """An unknown one would fail only when its rare problem occurs."""
    calls = [node for _, node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("notify")]
    codes = {call.args[0].value for call in calls if call.args and isinstance(call.args[0], ast.Constant)}
    assert "inherited_leakage" in codes
    assert codes <= KINDS.keys()


def prints_a_warning(node):
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return bool(re.search(r"(?i)(^|: |\n)(warning|note): |^alarm $", node.value))
    return isinstance(node, ast.Call) and bool(
        re.fullmatch(r".*\.warning|warnings\.warn|(log|logger|logging)\.(warn|error|exception)", ast.unparse(node.func))
    )


def test_nothing_else_prints_a_warning(nodes):
    assert [f"{path}:{node.lineno}" for path, node in nodes if prints_a_warning(node)] == []
