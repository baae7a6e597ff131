"""`evaluate.checkpoints`, and the gains of `rlhf evaluate`."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.ignored import request_warnings
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema.evaluation import EvaluationConfig
from rlhf_cli.reporting.tables import comparison, in_parts
from rlhf_cli.runs import checkpoint_models as checkpoints
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.runs.plan import OutdatedRun
from rlhf_cli.stages.evaluate.candidate import Candidate
from rlhf_cli.stages.evaluate.results import summarise, to_rows
from rlhf_cli.stages.evaluate.stage import record_scores
from rlhf_cli.store.manifest import update_manifest
from rlhf_cli.store.policies import origin_of, with_checkpoints
from rlhf_cli.training.rl.evaluation.record import apply_floor
from tests.support.report_cases import make_run
from tests.support.rl_cases import Runs, function, rows
from tests.support.stored_runs import accepted_plan


def write_models(ranks, paths, config):
    from rlhf_cli.training.checkpoint_model import write_model

    for path in paths:
        write_model(ranks, path, config)


def test_checkpoints_are_evaluated_once_and_tracked(run_on_ranks, tmp_path, monkeypatch):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    runs.letters = function(tmp_path / "bytes.py", "sum(response.encode()) % 7")
    trained = tmp_path / "ppo"
    small = ["ppo.num_iterations=3", "ppo.rollout_batch_size=8", "generation.max_new_tokens=3", "ppo.result=last"]
    small += ["lora.enabled=true", "lora.r=2", "optim.lr=0.1"]
    runs.run(trained, *small, "train.save_every=1", "train.keep_checkpoints=3")
    conversions = []

    def convert(paths, config):
        conversions.append([path.name for path in paths])
        run_on_ranks(1, f"{__name__}:write_models", paths=list(map(str, paths)), config=str(config))

    monkeypatch.setattr(checkpoints, "convert", convert)
    run_dir = tmp_path / "test"
    plain = [f"evaluate.policies=[{runs.policy},{trained}]", f"data.path={runs.prompts}", "data.limit=5"]
    plain += [f"reward.sources=[{runs.letters}]", "generation.max_new_tokens=6", "evaluate.samples_per_prompt=2"]
    words = [*plain, "evaluate.checkpoints=true"]

    def evaluate(overrides):
        return run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(run_dir), overrides=overrides)[0]

    assert evaluate(plain)["written"] == 20
    request = compose_stage("evaluate", [*words, f"run_dir={run_dir}"])
    assert accepted_plan(run_dir, request.values, "redo").state == "unfinished"
    assert not check_request(request.config, 1, False, True)
    assert conversions == [["step_00000001", "step_00000002"]]
    found = evaluate(words)
    assert found["written"] == 20, "two checkpoints; the third is model/"
    names = [f"{trained}/checkpoints/step_00000001", f"{trained}/checkpoints/step_00000002", str(trained)]
    assert list(found["policies"]) == [str(runs.policy), *names]
    assert found["origins"] == {name: {"run_dir": str(trained), "step": i + 1} for i, name in enumerate(names)}
    scores = np.reshape([row["score"] for row in rows(run_dir / "responses.jsonl")], (5, 2, 4)).mean(1)
    gains = scores[:, 3] - scores[:, 0]
    assert gains.any()
    metrics = found["policies"][str(trained)]
    assert (metrics["gain"], metrics["gain_stderr"]) == pytest.approx((gains.mean(), gains.std(ddof=1) / 5**0.5))

    assert not Outdated().reasons(run_dir)
    shutil.rmtree(names[0])
    assert accepted_plan(run_dir, request.values, "redo").state == "finished"
    shutil.copytree(names[1], trained / "checkpoints/step_00000004")
    assert accepted_plan(run_dir, request.values, "redo").state == "changed"
    with pytest.raises(OutdatedRun, match="checkpoints"):
        accepted_plan(run_dir, request.values, "auto")


def trained_run(place, stage, metrics, states):
    make_run(place, stage, [], manifest={"metrics": metrics})
    for step, loop in states.items():
        folder = place / f"checkpoints/step_{step:08d}"
        folder.mkdir(parents=True)
        (folder / "loop_state.json").write_text(json.dumps({"step": step, "loop": loop}))
    return str(place)


def test_the_steps_of_each_kind_of_run(tmp_path):
    # RAFT names its checkpoints by optimizer steps, and may save one in the middle of an iteration.
    states = {4: {"iteration": 1}, 6: {"iteration": 1, "tuning": {}}, 8: {"iteration": 2}, 12: {"iteration": 3}}
    raft = trained_run(tmp_path / "raft", "raft", {"iterations": 3.0, "best_iteration": 2.0}, states)
    dpo = trained_run(tmp_path / "dpo", "dpo", {"steps": 20.0}, {10: {}, 20: {}})
    sft = trained_run(tmp_path / "sft", "sft", {"steps": 9.0}, {5: {}})
    named = f"{raft}/checkpoints/step_00000004"
    policies = with_checkpoints(EvaluationConfig(policies=[sft, raft, dpo, named, "org/model"], checkpoints=True))
    origins = [(origin.run_dir.name, origin.step) for origin in map(origin_of, policies[:-1])]
    assert origins == [("sft", 9), ("raft", 3), ("raft", 2), ("dpo", 10), ("dpo", 20), ("raft", 1)]
    assert origin_of(policies[-1]) is None

    shutil.rmtree(Path(dpo, "checkpoints"))
    words = [f"evaluate.policies=[{sft},{raft},{dpo}]", "evaluate.checkpoints=true", "data.path=p.jsonl"]
    (warning,) = request_warnings(compose_stage("evaluate", words).config)
    assert dpo in warning.message
    assert "train.save_every" in warning.message

    update_manifest(Path(raft), output={"path": "model"})
    (warning,) = request_warnings(compose_stage("evaluate", [*words, f"evaluate.policies=[{sft},{raft}/model]"]).config)
    assert f"{raft}/model" in warning.message


def scored(*policies):
    """The config and candidates for two prompts with two responses each. A policy is a name, truncations, rewards."""
    options = ["reward.sources=[{type: math}]", "reward.missing_eos=last", "evaluate.samples_per_prompt=2"]
    config = compose_stage("evaluate", options).config
    sample = Sample.from_tokens(np.arange(1), np.arange(2))
    candidates = []
    for name, num_truncated, rewards in policies:
        samples = [replace(sample, ending="length" if i < num_truncated else "eos") for i in range(4)]
        candidates.append(
            Candidate(SimpleNamespace(path=name), SimpleNamespace(prompts="pq"), samples=samples, texts=[None] * 4)
        )
        record_scores(config, candidates[-1], {"math": rewards}, candidates[0])
    apply_floor([candidate.evaluation for candidate in candidates])
    return config, candidates


def evaluated(*policies):
    return summarise(*scored(*policies))


def test_stored_scores_rank_a_truncated_response_below_those_of_other_policies(monkeypatch):
    """`rlhf annotate` subtracts them."""
    config, candidates = scored(("a", 3, [5, 5, 5, 1]), ("b", 0, [0.5, 0.5, 0.5, 1]))
    monkeypatch.setattr("rlhf_cli.stages.evaluate.results.response_columns", lambda *_, score, by_source: score)
    assert list(to_rows(config, candidates)) == pytest.approx([0.4, 0.5] * 3 + [1, 1])


def test_a_third_policy_does_not_lower_the_stored_score_of_a_crash(monkeypatch):
    """With a single source, the report draws its gains from these scores."""
    config = compose_stage("evaluate", ["reward.sources=[{type: math}]", "evaluate.samples_per_prompt=1"]).config
    sample = Sample.from_tokens(np.arange(1), np.arange(2))
    candidates = []
    for ending, rewards in (("crash", [0, 1]), ("eos", [1, 1]), ("eos", [-50, 1])):
        samples = [replace(sample, ending=ending), replace(sample, ending="eos")]
        questions = SimpleNamespace(prompts="pq")
        candidates.append(Candidate(SimpleNamespace(path="a"), questions, samples=samples, texts=[None] * 2))
        record_scores(config, candidates[-1], {"math": rewards}, candidates[0])
    apply_floor([candidate.evaluation for candidate in candidates])
    monkeypatch.setattr("rlhf_cli.stages.evaluate.results.response_columns", lambda *_, score: score)
    assert list(to_rows(config, candidates)) == [0, 1, -50, 1, 1, 1]


def test_unscored_responses_that_could_decide_leave_neither_a_gain_nor_a_win_rate():
    results = evaluated(("a", 0, [0, 1, 0, 1]), ("b", 0, [1, None, None, None]), ("c", 0, [2, 2, 2, None]))
    assert [metrics.get("gain") for metrics in results["policies"].values()] == [None, None, 1.5]
    assert results["win_rates"]["b"] == {}
    assert results["win_rates"]["c"]["reward"]["rate"] == 0.75


def test_a_very_bad_response_changes_only_its_own_part_of_the_results():
    """The first policy truncates three responses, which therefore score 0.9."""
    results = evaluated(("a", 3, [5, 5, 5, 1]), ("b", 0, [2, 2, 2, 2]), ("c", 0, [2, 2, 2, -98]))
    assert [metrics["reward"] for metrics in results["policies"].values()] == pytest.approx([0.925, 2, -23])
    assert results["policies"]["b"]["gain"] == pytest.approx(1.075)
    assert results["policies"]["c"]["gain"] == pytest.approx(-23 - 0.925)
    assert results["win_rates"]["c"]["reward"]["rate"] == 6 / 8


def test_many_policies_get_a_row_each_in_tables_that_fit():
    policies = {f"step_{i:08d}": {"reward/gold": 1.0, "gain/gold": i, "gain/gold_stderr": 0.5} for i in range(10)}
    table = comparison({"policies": policies, "win_rates": {}, "origins": {"step_00000002": {"step": 7}}}, "")
    assert list(table.head) == ["", "step", "gold", "gain in gold"]
    assert list(table.rows[2]) == ["step_00000002", "7", "1.000", "2.000\u00a0±\u00a00.500"]
    # With their borders, the columns are 16, 7, 8 and 16 wide, and one more character closes the table.
    assert [part.head for part in in_parts(table, 47)] == [["", "step", "gold"], ["", "gain in gold"]]
    assert len(in_parts(table, 48)) == 1
