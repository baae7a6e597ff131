"""The policy that a run with given evaluations delivers, and the explanation."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rlhf_cli.common.files import read_rows, write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import recipes
from rlhf_cli.options.schema import STAGES
from rlhf_cli.reporting import model_card
from rlhf_cli.training.rl.evaluation.delivery import Delivery
from rlhf_cli.training.rl.evaluation.held_out import update_stored_values
from rlhf_cli.training.rl.evaluation.outcome import choose_outcome
from tests.support.monitored import evaluate, monitor_of


def evaluated(rewards, stage="ppo", **options):
    """A loop after evaluations with these rewards: a list by prompt, or one for 8 prompts. None is logged as 0."""
    loop = SimpleNamespace()
    loop.monitor = monitor_of(stage, [{"type": "math"}], **options)
    loop.config = loop.monitor.config
    loop.state = loop.monitor.state
    loop.models = SimpleNamespace(config=loop.config, average=None)
    for iteration, reward in enumerate(rewards):
        by_prompt = reward if isinstance(reward, list) else [reward] * 8
        evaluate(loop.monitor, iteration, {"reward": by_prompt})
    return loop


def outcome_of(rewards, **more):
    loop = evaluated(rewards, **more)
    return choose_outcome(loop.config, loop.state)


@pytest.mark.parametrize(
    ("rewards", "result"),
    [
        ([[1, None, None, None], [1, 1, 1, 1], [1, 0, 0, 0]], 1),
        ([[1] * 8, [2] + [None] * 7, [0] * 8], 2),
        ([[9] * 8 + [None] * 12, [1] * 20, [0] * 20], 1),
        ([[1, 1] + [None] * 62, [0, 0] + [1] * 62, [1, 1] + [0] * 62], 1),
        ([[1, 1] + [None] * 62, [1, 1] + [1, 0] * 31, [0, 0] + [0, 1] * 30 + [1, 1]], 2),
    ],
)
def test_a_barely_scored_evaluation_is_never_the_best(rewards, result):
    assert outcome_of(rewards).iteration == result


@pytest.mark.parametrize("stage", ["ppo", "raft"])
def test_an_unscored_evaluation_is_never_the_best(stage):
    assert outcome_of([-3, None, -1, -2], stage=stage).iteration == 2
    assert outcome_of([None, -1, -2], stage=stage).iteration == 1


def test_a_divergence_gives_one_notice_and_logs_all_of_its_symptoms(notice_handler):
    loop = evaluated([[1.0, 1.1]])
    loop.state.iteration = 1
    signs = {"blank_rise": 0.5, "ended_drop": 0.5}
    loop.state.history.evaluations.append(
        loop.state.history.evaluations[0] | {"iteration": 1, "values": {"reward": [0, 0]}, "signs": signs}
    )
    metrics = {}
    loop.monitor.check_evaluation(metrics, lambda other_step: True)
    assert [notice.name for notice in notice_handler.notices] == ["diverged"]
    assert {"alarm/diverged", "alarm/blank_rise", "alarm/ended_drop"} <= metrics.keys()


def test_the_reason_names_the_average_only_if_it_is_the_result():
    assert "ppo.ema, not evaluated" in outcome_of([0, 1], ema=0.9).reason
    assert "ppo.ema" not in outcome_of([0, 1, 0], ema=0.9).reason
    assert "ppo.ema" not in outcome_of([0, 1]).reason


def test_result_last_writes_no_best_policy_unless_an_alarm_stops_the_run():
    loop = evaluated([0, 5, 1], result="last", alarms={"action": "stop"})
    assert loop.state.history.best_step == 1
    assert list(Delivery(loop.models, loop.state).policies(None)) == ["model"]
    loop.state.history.halted = True
    assert choose_outcome(loop.config, loop.state).iteration == 1


@pytest.mark.parametrize("best", [None, 3.0, 9.0])
def test_the_card_says_if_the_findings_outlast_the_model(best, tmp_path, monkeypatch):
    monkeypatch.setattr(model_card, "read_findings", Mock(return_value=[Mock()]))
    monkeypatch.setattr(model_card, "publishable", Mock(return_value=[Mock()]))
    for name in ("describe_source", "describe_change", "describe_filters", "verb"):
        monkeypatch.setattr(model_card, name, Mock(return_value="text"))
    note = model_card._findings(tmp_path, {"iterations": 9.0, "best_iteration": best})[1]
    assert ("this model is from iteration" in note) == (best == 3)


@pytest.mark.parametrize("stage", ["ppo", "grpo", "raft"])
def test_shipped_recipes_follow_todays_defaults(stage):
    for recipe in recipes(STAGES[stage]):
        config = compose_stage(stage, [f"conf={recipe.name}"]).config
        assert (config.optim.eps, config.selection.chooses) == (1e-8, True), recipe.name


def test_the_best_weights_survive_if_the_order_of_the_kept_policies_changes():
    """An upgrade scores them again."""
    loop = evaluated([0, -1])
    loop.state.history.evaluations[1]["values"]["reward"] = [2] * 8
    evaluate(loop.monitor, 2, {"reward": [1] * 8})
    assert choose_outcome(loop.config, loop.state).iteration == loop.state.history.best_step == 1


def test_stored_gains_follow_the_values_by_which_the_run_has_chosen(tmp_path):
    loop = evaluated([-3, 1])
    path = tmp_path / "samples/eval_00000001.jsonl"
    write_rows(path, [{"response": "a", "score": 1, "gain": 2}] * 8)
    update_stored_values(loop.config, loop.state, tmp_path)
    assert read_rows(path, bool)[0] == [{"response": "a", "score": 1, "gain": 4}] * 8
