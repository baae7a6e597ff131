"""Writing rollouts/."""

import json

import pytest

from rlhf_cli.common import notices
from rlhf_cli.reporting.analysis.rollout_log import RolloutLog, describe_limit, group_text
from rlhf_cli.reporting.analysis.stored import rollout_files, stream_responses

ROWS = [{"group": i // 2, "response": "x" * 55} for i in range(8)]


def write(run_dir, first, last, max_bytes, num_iterations=4):
    notices.install(notices.Handler())
    log = RolloutLog(run_dir, first - 1, num_iterations, max_bytes / 1e6)
    for iteration in range(first, last + 1):
        log.write(iteration, (group_text(run_dir, iteration, ROWS[i : i + 2]) for i in range(0, 8, 2)))
    return [notice.message for notice in notices.handler.notices]


def sizes(run_dir):
    return {number: len(list(stream_responses(path))) for number, path in rollout_files(run_dir).items()}


@pytest.mark.parametrize(
    ("max_bytes", "expected"),
    [(3200, {1: 8, 2: 8, 3: 8, 4: 8}), (1300, {1: 4, 2: 4, 3: 2, 4: 2}), (400, {1: 2, 3: 2}), (0, {})],
)
def test_the_limit_keeps_whole_groups_all_over_the_run_also_after_a_resume(tmp_path, max_bytes, expected):
    assert len(json.dumps({"iteration": 1} | ROWS[0]) + "\n") == 100
    notes = write(tmp_path, 1, 4, max_bytes)
    assert sizes(tmp_path) == expected
    assert len(notes) == (0 < max_bytes < 3200)
    write(tmp_path, 3, 2, max_bytes)
    assert sizes(tmp_path).keys() == expected.keys() - {3, 4}
    write(tmp_path, 3, 4, max_bytes)
    assert sizes(tmp_path) == expected


def test_a_failure_to_write_is_one_warning(tmp_path):
    (tmp_path / "rollouts").write_text("not a folder")
    (message,) = write(tmp_path, 1, 2, 3200)
    assert "iteration 1" in message


@pytest.mark.parametrize(
    ("max_bytes", "omitted", "stored"),
    [(3200, "all responses from iteration 5 on", []), (4000, "all responses of iterations 5 to 6", [7, 8])],
)
def test_an_extended_run_names_the_iterations_that_it_omits(tmp_path, max_bytes, omitted, stored):
    write(tmp_path, 1, 4, max_bytes)
    (note,) = write(tmp_path, 5, 8, max_bytes, num_iterations=8)
    assert omitted in note
    assert list(sizes(tmp_path)) == [1, 2, 3, 4, *stored]


def test_a_group_whose_image_is_gone_is_dropped_with_a_warning(tmp_path):
    notices.install(notices.Handler())
    image = str(tmp_path / f"{'a' * 32}.png")
    assert group_text(tmp_path, 1, [{"images": [image]}]) == ""
    assert image in notices.handler.notices[0].message


def test_the_row_of_a_dry_run():
    assert "1,000 MB" in describe_limit(1000.0)[1]
    assert "none" in describe_limit(0)[1]
