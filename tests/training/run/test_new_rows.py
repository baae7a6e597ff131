"""A repeated run says when it holds out all rows that were added to its data."""

import numpy as np
import pytest

from rlhf_cli.common.notices import was_raised
from rlhf_cli.options.schema import DataConfig
from rlhf_cli.options.schema.options import UnsetFloat
from rlhf_cli.training.run.data.leakage import save_row_digests
from rlhf_cli.training.run.data.new_rows import record_held_out
from tests.support.family_runs import FamilyRuns
from tests.support.run_files import write_manifest
from tests.support.stage_cases import write_rows


def record(run_dir, trained, held_out, percentage=10, status="complete"):
    run_dir.mkdir(parents=True)
    write_manifest(run_dir, {"status": status})
    sides = [np.array(side, np.uint64) for side in (trained, held_out)]
    save_row_digests(run_dir, sides[0])
    record_held_out(run_dir, DataConfig(validation_split_percentage=percentage), *sides)


@pytest.mark.parametrize(
    ("trained", "held_out", "percentage", "is_warned"),
    [
        pytest.param(range(99), range(99, 110), 10, True, id="appended"),
        pytest.param(range(90), range(90, 100), 10, False, id="unchanged"),
        pytest.param(range(80), range(80, 100), 20, False, id="another percentage"),
        pytest.param(range(108), range(108, 120), 10, False, id="more than are held out"),
        pytest.param([*range(100, 110), *range(89)], range(89, 100), 10, False, id="prepended"),
        pytest.param(range(90), range(90, 101), UnsetFloat(0), False, id="sampled"),
        pytest.param(range(90), range(90, 110), 0, False, id="a file for evaluation"),
    ],
)
def test_the_rows_are_compared_with_the_last_finished_version(tmp_path, trained, held_out, percentage, is_warned):
    record(tmp_path / ".replaced/sft.1", range(90), range(90, 100))
    record(tmp_path / ".replaced/sft.2", trained, held_out, status="failed")
    record(tmp_path / "sft", trained, held_out, percentage)
    assert was_raised("unused_path") == is_warned


@pytest.mark.distributed
@pytest.mark.parametrize("stage", ["dpo", "ppo"])
@pytest.mark.exhaustive_cases("ppo")
def test_a_run_stores_the_warning(tmp_path, run_on_ranks, stage):
    runs = FamilyRuns("llama", tmp_path, run_on_ranks)
    rows = [{"prompt": "a" * number, "chosen": "b", "rejected": "c"} for number in range(1, 23)]
    words = [f"data.path={tmp_path / 'growing.jsonl'}", "data.eval_path=null", "data.validation_split_percentage=10"]
    write_rows(tmp_path / "growing.jsonl", rows[:20])
    (tmp_path / ".replaced").mkdir()
    runs.run("week", stage, *words).rename(tmp_path / ".replaced/week.1")
    write_rows(tmp_path / "growing.jsonl", rows)
    assert "week.1 are held out" in (runs.run("week", stage, *words) / "manifest.json").read_text()
