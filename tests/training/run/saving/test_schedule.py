"""When checkpoints are due."""

import pytest

from rlhf_cli import api
from rlhf_cli.options.schema.options import UnsetInt
from rlhf_cli.training.run.saving.schedule import Reason, save_reason, wait_seconds

LETTERS = {None: ".", Reason.REQUESTED: "R", Reason.OPTIONAL: "o"}


@pytest.mark.parametrize(
    ("save_every", "has_waited", "expected"),
    [
        (2, False, ".R.R.o"),
        (4, True, "...R.."),
        (0, False, "......"),
        (0, True, "ooooo."),
        (UnsetInt(0), True, "ooooo."),
        (UnsetInt(1), False, "......"),
        (UnsetInt(1), True, "oooooo"),
    ],
)
def test_the_checkpoints_of_six_steps(save_every, has_waited, expected):
    reasons = [save_reason(save_every, step, is_last=step == 6, has_waited=has_waited) for step in range(1, 7)]
    assert "".join(LETTERS[reason] for reason in reasons) == expected
    assert save_reason(save_every, 5, is_last=True, is_stopping=True, has_waited=has_waited) is Reason.REQUESTED


@pytest.mark.parametrize(
    ("stage", "overrides", "save_seconds", "gigabytes", "expected"),
    [
        ("sft", [], 10, 100, 1800),
        ("sft", [], 200, 100, 3800),  # 200 s are 5% of 4000 s
        ("ppo", [], 200, 200, 3800),
        ("ppo", [], None, 200, 1800),
        ("raft", [], 10, 30, 190),
        ("raft", [], None, 30, 570),
        ("raft", [], 10, 0.01, 0),
        ("ppo", ["train.save_every=0"], 200, 200, 1800),
    ],
)
def test_the_wait_for_the_next_checkpoint(stage, overrides, save_seconds, gigabytes, expected):
    save_every = api.compose(stage, overrides).train.save_every
    assert wait_seconds(save_every, save_seconds, int(gigabytes * 1e9)) == pytest.approx(expected)
