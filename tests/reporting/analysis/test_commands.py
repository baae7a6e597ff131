"""The stored responses and findings of real runs."""

import json
from statistics import fmean, stdev

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.files import write_rows
from rlhf_cli.reporting.analysis.findings import read_findings
from rlhf_cli.reporting.analysis.stored import rollout_files, stream_responses
from tests.support.ppo_models import write_policy_run
from tests.support.rl_cases import Runs, function, rows
from tests.support.stage_cases import write_prompts


def test_grpo_names_a_bonus_and_evaluate_shows_that_it_has_spread(tmp_path, quick_rank):
    policy = write_policy_run(tmp_path / "policy")
    run_dir = tmp_path / "grpo"
    common = [f"data.path={write_prompts(tmp_path / 'p.jsonl')}", "generation.max_new_tokens=12"]
    source = function(tmp_path / "bonus.py", "float('!' in response)")
    sizes = [
        "ppo.num_iterations=4",
        "ppo.rollout_batch_size=128",
        "ppo.num_mini_batches=1",
        "train.micro_batch_size=128",
    ]
    options = [f"model.path={policy}", f"reward.sources=[{source}]", "optim.lr=0.05", "logging.tensorboard=false"]
    assert main(["grpo", f"run_dir={run_dir}", *common, *sizes, *options]) == 0

    (finding,) = read_findings(run_dir)[0].favored
    first = rows(run_dir / "rollouts/iteration_00000001.jsonl")
    assert (finding.source, finding.name) == ("function", '"!"')
    assert finding.before == sum("!" in row["response"] for row in first) / 128
    assert finding.rule in (run_dir / "logs/rank_0.log").read_text()
    assert '"!"' not in (run_dir / "model/README.md").read_text()

    compared = tmp_path / "compared"
    assert main(["evaluate", f"evaluate.policies=[{policy},{run_dir}]", f"run_dir={compared}", *common]) == 0
    (analysis,) = json.loads((compared / "findings.json").read_text())["analyses"]
    assert (analysis["before"], analysis["after"]) == ("policy", "grpo")
    assert any("!" in changed["name"] and changed["z"] > 0 for changed in analysis["changed"])


def test_grpo_stores_groups_advantages_and_references(tmp_path, run_on_ranks):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    write_rows(tmp_path / "sums.jsonl", [{"prompt": f"{i} and one", "answer": i + 1} for i in range(20)])
    options = [f"data.path={tmp_path / 'sums.jsonl'}", f"reward.sources=[{runs.letters}]", "method=grpo"]
    runs.run(tmp_path / "run", *options, "ppo.num_iterations=1", "ppo.rollout_batch_size=8", "ppo.samples_per_prompt=4")
    responses = list(stream_responses(rollout_files(tmp_path / "run")[1]))
    assert [response.group for response in responses] == [0] * 4 + [1] * 4
    for response in responses:
        scores = [other.score for other in responses if other.group == response.group]
        assert response.advantage == pytest.approx((response.score - fmean(scores)) / (stdev(scores) + 1e-4), abs=1e-4)
        assert int(response.reference) == int(response.prompt.split()[0]) + 1
