"""The gain that a run prints, against its stored responses and the ranking that reads them."""

import re

import numpy as np
import pytest

from rlhf_cli.report.ranking import rank_settings
from rlhf_cli.report.runs import read_run
from rlhf_cli.runtime.output.tables import with_interval
from rlhf_cli.stats.means import Z_95, t_quantile
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import Runs, function, rows, said


@pytest.mark.parametrize(("stage", "num_ranks"), [("ppo", 2), ("raft", 1)])
def test_a_run_ends_with_the_paired_gain_of_its_result(stage, num_ranks, run_on_ranks, tmp_path):
    runs = Runs(stage, tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    watched = function(tmp_path / "watched.py", "len(response)")[:-1] + ", name: size, weight: 0}"
    options = [f"reward.sources=[{runs.letters}, {watched}]", f"{stage}.num_iterations=2", f"{stage}.result=last"]
    runs.run(run_dir, *options, f"{stage}.missing_eos=none", "optim.lr=0.01", ranks=num_ranks)
    before, after = (rows(run_dir / "samples" / f"eval_{step:08d}.jsonl") for step in (0, 2))
    shown = said(run_dir).replace("\u00a0", " ")
    for name, column in (("reward", "score"), ("size", "reward/size")):
        gains = np.array([ours[column] - theirs[column] for ours, theirs in zip(after, before, strict=True)])
        width = t_quantile(Z_95, len(gains)) * gains.std(ddof=1) / np.sqrt(len(gains))
        expected = gains.mean() + np.array([0, -width, width])
        printed = re.search(rf"gain in {name}: (\S+) \((\S+) to ([^ )]+)\)", shown).groups()
        assert list(map(float, printed)) == pytest.approx(expected, abs=2e-3, rel=5e-3)
    assert len(shown.rpartition("\n\n")[2].splitlines()) <= 12
    assert read_manifest(run_dir)["selection"]["measure"] == "reward"


def test_the_ranking_agrees_with_a_run_whose_responses_rank_last(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    runs.run(run_dir, "reward.rules=[{pattern: 'a', action: score, score: 0}]", "optim.lr=0.01")
    assert {bool(row["rules"]) for row in rows(run_dir / "samples" / "eval_00000000.jsonl")} == {False, True}
    (setting,) = rank_settings({"run": [read_run(run_dir, "run")]}).settings
    assert f"gain in reward: {with_interval(setting.gain)}" in said(run_dir)
    metrics = read_manifest(run_dir)["metrics"]
    assert metrics["eval_reward"] - metrics["eval_reward_before"] >= setting.gain.mean - 1e-9
