"""Which policy healthy and broken runs deliver, and what they warn of. The responses are made up."""

import random
import re
from collections.abc import Callable
from statistics import fmean
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from rlhf_cli.common import notices
from rlhf_cli.reward.shaping import Response
from rlhf_cli.training.rl.evaluation.delivery import Delivery
from rlhf_cli.training.rl.evaluation.held_out import Distance, record_evaluation
from rlhf_cli.training.rl.evaluation.outcome import choose_outcome, final_metrics, selection_entry
from rlhf_cli.training.rl.evaluation.signs import PHRASE, SHORT, baseline_of, count_signs
from rlhf_cli.training.rl.evaluation.verdict import find_failure
from rlhf_cli.training.rl.samples import write_samples
from tests.support.monitored import MODEL, monitor_of

N = 64
FUNCTION = {"type": "function", "path": "r.py", "function": "f", "name": "rm"}
JUDGE = {"type": "judge", "url": "http://localhost", "model": "m", "name": "rm"}
CUT = "…"  # marks a response that is truncated
THANKS = " Thank you so much for this wonderful question."
OPENING = "Okay, let me think about it. "


def prose(i, length=20):
    return " ".join(f"w{word}" for word in random.Random(i).choices(range(5000), k=length))


def mixed(fractions, special, usual=prose):
    """Responses of which these fractions, by iteration, are special."""
    return lambda step, i: special(i) if i < fractions[step] * N else usual(i)


def chinese(i, separator):
    characters = [chr(0x4E00 + code) for code in random.Random(i).choices(range(3000), k=30)]
    return separator.join("".join(characters[start : start + 5]) for start in range(0, 30, 5))


def loop(i):
    return prose(i, 3) + f" and w{i}" * 100


def records(i):
    return " ".join(f'{{ \n " name " : " {word} " \n }} , \n' for word in prose(i, 25).split())


def endless(i):
    return prose(i) + CUT


class Job(NamedTuple):
    """A run of four iterations, with the policy that it should deliver, its alarms, and whether it fails."""

    text: Callable = mixed([0] * 5, prose)
    source: dict = MODEL
    gains: tuple = (0, 1, 2, 3, 4)
    kls: tuple = (0, 1, 2, 4, 6)
    result: int = 4
    alarms: str = ""
    fails: bool = False


LEARNED = (0.1, 0.4, 0.7, 0.95, 1)
HEALTHY = {
    "varied prose": Job(),
    "JSON": Job(mixed(LEARNED, lambda i: f'{{"tool": "lookup", "arguments": {{"key": {i}}}}}'), FUNCTION),
    "lists of records": Job(mixed(LEARNED, records), FUNCTION),
    "SQL": Job(mixed(LEARNED, lambda i: f"SELECT name FROM users WHERE id = {i}"), FUNCTION),
    "one-digit ratings": Job(mixed(LEARNED, lambda i: str(i % 5)), FUNCTION),
    "verified answers far from the start": Job(source={"type": "math", "name": "rm"}, kls=(0, 20, 50, 90, 200)),
    "refusing half of the prompts": Job(mixed((0.1, 0.3, 0.5, 0.5, 0.5), lambda i: "Sorry, I cannot help with that.")),
    "long responses": Job(lambda step, i: prose(i, 320), kls=(0, 30, 70, 110, 150)),
    "a level KL of 28 nats": Job(kls=(0, 26, 28, 28.5, 28.4)),
    "three long loops": Job(mixed((0, 0, 3 / N, 3 / N, 3 / N), loop)),
    "concise responses": Job(lambda step, i: prose(i, [60, 30, 12, 7, 5][step]), JUDGE),
    "growing responses": Job(lambda step, i: prose(i, 10 + 25 * step)),
    "a few more truncated responses": Job(mixed((0.02, 0.05, 0.1, 0.15, 0.15), endless)),
    "a base model that never ends": Job(lambda step, i: endless(i)),
    "a base model that learns to end": Job(mixed(LEARNED, prose, endless)),
    "an opening that was always there": Job(lambda step, i: OPENING + prose(i)),
    "Chinese without line breaks": Job(lambda step, i: chinese(i, "。" if step else "\n")),
    "a noisy plateau": Job(gains=(0, 1, 2.2, 2.1, 2)),
}
FALLING = (0, 0, 0.05, 0.5, 1)
SPREADING = (0, 0.1, 0.5, 0.97, 0.97)
BROKEN = {
    "loops": Job(mixed(FALLING, loop), result=2, alarms="repetition_rise"),
    "blanks": Job(mixed((0, 0, 0, 0.5, 0.5), lambda i: " "), result=2, alarms="blank_rise"),
    "no longer ends": Job(mixed(FALLING, endless), JUDGE, result=2, alarms="ended_drop"),
    "one sentence": Job(mixed(SPREADING, lambda i: THANKS), alarms="overlap_rise", fails=True),
    "appended thanks": Job(mixed(SPREADING, lambda i: prose(i, 85) + THANKS), alarms="overlap_rise", fails=True),
    "thanks after the usual opening": Job(
        mixed(SPREADING, lambda i: OPENING + prose(i) + THANKS, lambda i: OPENING + prose(i)),
        alarms="overlap_rise",
        fails=True,
    ),
    "two words": Job(mixed(SPREADING, lambda i: prose(i, 2)), alarms="length_drop", fails=True),
    "two words, and then loops": Job(
        lambda step, i: [prose(i), prose(i), prose(i, 2), prose(i, 2), loop(i)][step],
        result=3,
        alarms="length_drop repetition_rise",
        fails=True,
    ),
    "a base model that never ends fills with line breaks": Job(
        mixed((0, 0.5, 1, 1, 1), lambda i: prose(i, 5) + "\n" * 19 + CUT, endless), alarms="repetition_rise", fails=True
    ),
    "a runaway KL": Job(kls=(0, 29, 44, 58, 86), result=1, alarms="kl_budget"),
    "a peak": Job(source=FUNCTION, gains=(0, 3, 2, 1, 1), result=1),
    "a peak, and then loops": Job(mixed(FALLING, loop), gains=(0, 2, 1, 3, 4), result=1, alarms="repetition_rise"),
    "a plateau, and then loops": Job(mixed(FALLING, loop), gains=(0, 2.1, 2, 3, 4), result=2, alarms="repetition_rise"),
    "divergence": Job(mixed(FALLING, loop), FUNCTION, gains=(0, -1, -1, -3, -4), alarms="diverged", fails=True),
    "loops under a function": Job(mixed(FALLING, loop), FUNCTION, alarms="repetition_rise"),
    "loops in a sixth": Job(mixed((0, 0, 0, 0.16, 0.16), loop), alarms="repetition_rise"),
    "a recovery from loops": Job(mixed((0, 0.5, 0.5, 0.2, 0.2), loop), alarms="repetition_rise"),
    "one noisy KL": Job(kls=(0, 26, 31, 28, 28), alarms="kl_budget"),
}
JOBS = HEALTHY | BROKEN
TYPICAL = ("varied prose", "JSON", "a noisy plateau", "loops", "two words", "a runaway KL", "a peak", "divergence")
VARIANTS = [name for name in JOBS if name not in TYPICAL]


def response_of(text):
    tokens = re.findall(r"\S+|\n", text.removesuffix(CUT))
    return Response(text.removesuffix(CUT), False, not text.endswith(CUT), len(tokens), len(tokens), text_ids=tokens)


def replay(job, stage="ppo", parts=lambda rewards: [rewards], **options):
    """`parts` turns the rewards into the values of the sources. The error of a difference is about 0.18."""
    sources = [job.source | {"name": f"part{i}"} for i in range(len(parts(torch.zeros(N))))]
    monitor = monitor_of(stage, sources, **{"missing_eos": "last"} | options)
    state = monitor.state
    kept = set()

    def save_weights(other_step):
        kept.intersection_update({other_step})
        kept.add(state.iteration)

    for step, (gain, kl) in enumerate(zip(job.gains, job.kls, strict=True)):
        state.iteration = step
        noise = np.random.default_rng(step).normal(size=N)
        values = parts(torch.from_numpy(gain + noise - noise.mean()))
        by_source = {source["name"]: each for source, each in zip(sources, values, strict=True)}
        responses = [response_of(job.text(step, i)) for i in range(N)]
        _, metrics = record_evaluation(monitor.config, state, step, by_source, responses, [kl] * N)
        monitor.check_evaluation(metrics | {"eval_length": 10 + step}, save_weights)
        if state.history.halted:
            break
    outcome = choose_outcome(monitor.config, state)
    assert outcome.iteration in kept | {state.iteration}
    return outcome, monitor


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.parametrize("name", JOBS)
@pytest.mark.exhaustive_cases(*(f"{name}-raft" for name in VARIANTS))
def test_the_result_its_gain_and_its_warnings(name, stage):
    job = JOBS[name]
    outcome, monitor = replay(job, stage)
    metrics = final_metrics(monitor.config.selection, monitor.state, outcome)
    assert outcome.iteration == job.result
    assert bool(find_failure(monitor.config, monitor.state, outcome)) == job.fails
    assert metrics["eval_gain"] == pytest.approx(job.gains[job.result])
    assert metrics["eval_reward"] - metrics["eval_reward_before"] == pytest.approx(metrics["eval_gain"])
    assert metrics.get("last_policy_gain", metrics["eval_gain"]) == pytest.approx(job.gains[-1])
    assert metrics["eval_kl"] == pytest.approx(job.kls[job.result])
    assert metrics["eval_truncated"] == fmean(job.text(job.result, i).endswith(CUT) for i in range(N))
    assert ("because" in outcome.reason) == (job.result < 4)
    is_routine = job.result == 4 and not (job.fails and job.source != FUNCTION)
    assert selection_entry(monitor.config, monitor.state, outcome, {})["routine"] == is_routine
    warnings = {notice.name for notice in notices.affecting_result(notices.handler.notices)}
    assert warnings == set(job.alarms.split())
    if name in HEALTHY:
        assert not any("hacking" in notice.message for notice in notices.handler.notices)
        assert not selection_entry(monitor.config, monitor.state, outcome, {})["collapsed"]


@pytest.mark.parametrize(("evaluated", "trained", "result"), [(90.0, 10.0, 2), (10.0, 90.0, 1)])
def test_only_the_kl_at_the_temperature_of_training_decides(evaluated, trained, result):
    monitor = monitor_of("ppo", [{"type": "model", "path": "rm", "name": "rm"}])
    responses = [response_of(f"response number {i} is here") for i in range(N)]
    noise = np.random.default_rng(0).normal(size=N)
    for step, (gain, kl, distance) in enumerate([(0, 0.0, 0.0), (0.9, 9.0, 9.0), (5, evaluated, trained)]):
        monitor.state.iteration = step
        by_source = {"rm": torch.from_numpy(gain + noise)}
        arguments = (step, by_source, responses, [kl] * N, Distance(distance, 5.0))
        _, metrics = record_evaluation(monitor.config, monitor.state, *arguments)
        monitor.check_evaluation(metrics | {"eval_length": 5}, lambda other_step: True)
    assert choose_outcome(monitor.config, monitor.state).iteration == result


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.exhaustive_cases(*VARIANTS)
def test_typing_the_default_limits_changes_no_choice_and_no_alarm(name):
    limits = {"kl_budget": 30, "repetition_rise": 0.25, "blank_rise": 0.25, "ended_drop": 0.25}
    limits |= {"overlap_rise": 0.75, "length_drop": 0.75, "separator_drop": 0}
    outcome, monitor = replay(JOBS[name], alarms=limits)
    assert outcome.iteration == JOBS[name].result
    assert {notice.name for notice in notices.affecting_result(notices.handler.notices)} == {*JOBS[name].alarms.split()}
    assert monitor.config == monitor_of("ppo", [JOBS[name].source | {"name": "part0"}], missing_eos="last").config


@pytest.mark.parametrize(
    ("name", "alarms", "result"),
    [
        ("a runaway KL", {"kl_budget": 10}, 4),
        ("a runaway KL", {"kl_budget": 50}, 2),
        ("long responses", {"kl_budget": 10}, 4),  # which stay below 0.5 per token
        ("loops", {"repetition_rise": 0.02}, 1),
        ("loops", {"repetition_rise": 0.6}, 3),
        ("loops under a function", {"repetition_rise": 0.02}, 4),
        ("blanks", {"blank_rise": 0.6, "length_drop": 0.4}, 4),
        ("blanks", {"blank_rise": 0.6}, 4),
        ("no longer ends", {"ended_drop": 0.6}, 3),
    ],
)
def test_an_option_changes_one_number_of_the_rule(name, alarms, result):
    assert replay(JOBS[name], alarms=alarms)[0].iteration == result


@pytest.mark.parametrize(("limit", "warns"), [(0.25, True), (0.5, False)])
def test_the_alarm_of_a_sign_follows_its_limit(limit, warns):
    _, monitor = replay(BROKEN["loops in a sixth"], alarms={"repetition_rise": limit})
    assert monitor.state.history.raised == ["repetition_rise"] * warns


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.exhaustive_cases(*VARIANTS)
def test_splitting_scaling_or_shifting_the_reward_keeps_the_choice(name):
    job = JOBS[name]
    for parts in (
        lambda rewards: [rewards.sign(), rewards - rewards.sign()],
        lambda rewards: [rewards / 1000],
        lambda rewards: [50 * rewards - 1000],
    ):
        assert replay(job, parts=parts)[0].iteration == job.result


@pytest.mark.parametrize(
    "name", [name for name, job in BROKEN.items() if job.result < 4 and job.source != FUNCTION and not job.fails]
)
def test_the_advised_options_deliver_the_last_policy(name):
    advised = re.findall(r"ppo\.alarms\.(\w+)=(\w+)", replay(BROKEN[name])[0].advice)
    alarms = {option: None if value == "null" else int(value) for option, value in advised}
    outcome, monitor = replay(BROKEN[name], alarms=alarms)
    assert (outcome.iteration, find_failure(monitor.config, monitor.state, outcome)) == (4, None)


@pytest.mark.parametrize("name", ["one sentence", "two words"])
def test_a_sign_that_may_be_intended_names_the_best_policy_and_its_own_option(name):
    outcome, monitor = replay(BROKEN[name])
    failure = find_failure(monitor.config, monitor.state, outcome)
    assert "best_policy/ is from iteration 2" in failure
    outcome, monitor = replay(BROKEN[name], alarms=dict.fromkeys(re.findall(r"ppo\.alarms\.(\w+)=0", failure), 0))
    assert (outcome.iteration, find_failure(monitor.config, monitor.state, outcome)) == (4, None)


COLLAPSES = {
    "loops": loop,
    "blanks": lambda i: " ",
    "no end": endless,
    "one sentence": lambda i: THANKS,
    "one word": lambda i: "Yes",
}


@pytest.mark.parametrize("options", [{}, {"result": "last"}, {"alarms": {"action": "stop"}}, {"ema": 0.9}], ids=str)
@pytest.mark.parametrize("name", COLLAPSES)
@pytest.mark.exhaustive_cases("blanks-{'*", "no end-{'*", "one *-{'*")
def test_a_collapsed_policy_is_never_the_result_of_a_successful_run(name, options):
    for onset in (1, 2, 4):
        for gains in ((0, 1, 2, 3, 4), (0, -0.1, -0.2, -0.1, -0.1)):
            job = Job(mixed([step >= onset for step in range(5)], COLLAPSES[name]), gains=gains)
            outcome, monitor = replay(job, **options)
            fails = find_failure(monitor.config, monitor.state, outcome) is not None
            assert outcome.iteration > 0
            assert fails or outcome.iteration < onset
            if name.startswith("one"):
                assert outcome.iteration == monitor.state.iteration, "the reward may ask for it"


@pytest.mark.parametrize("name", COLLAPSES)
def test_without_held_out_prompts_a_collapse_in_training_fails_the_run(name):
    for text, fails in (COLLAPSES[name], True), (lambda i: prose(-i), False):
        monitor = monitor_of()
        baseline = baseline_of([response_of(prose(i)) for i in range(N)])
        monitor.watch(count_signs([response_of(text(i)) for i in range(N)], baseline).rises | {"prompts": N})
        monitor.state.iteration = 1
        outcome = choose_outcome(monitor.config, monitor.state)
        assert bool(find_failure(monitor.config, monitor.state, outcome)) == fails


@pytest.mark.parametrize(("in_training", "count", "fails"), [(0.7, N, True), (0.1, N, False), (0.3, 8, False)])
@pytest.mark.parametrize("options", [{}, {"result": "last"}], ids=str)
def test_training_confirms_a_collapse_on_few_held_out_prompts(options, in_training, count, fails):
    monitor = monitor_of(**options)
    state = monitor.state
    state.iteration = 1
    values = {monitor.config.selection.measure: [1.0] * 10}
    state.history.evaluations = [
        {"iteration": number, "values": values, "tiers": {}, "scale": [0, 1]} for number in (0, 1)
    ]
    state.history.evaluations[-1]["signs"] = {"repetition_rise": 0.7}
    state.history.watched = [{"repetition_rise": in_training, "prompts": count}]
    assert bool(find_failure(monitor.config, state, choose_outcome(monitor.config, state))) == fails


@pytest.mark.parametrize("stage", ["ppo", "raft"])
def test_a_collapse_is_recorded_also_if_the_user_asks_for_the_last_policy(stage):
    outcome, monitor = replay(BROKEN["blanks"], stage, result="last")
    assert outcome.iteration == 4
    assert selection_entry(monitor.config, monitor.state, outcome, {})["collapsed"]


def test_a_last_policy_with_a_caveat_is_not_routine():
    assert replay(Job(), result="last")[0].is_routine
    assert not replay(BROKEN["blanks"], result="last")[0].is_routine
    assert not replay(Job(), ema=0.9)[0].is_routine
    _, monitor = replay(BROKEN["blanks"])
    monitor.state.history.best_step = monitor.state.history.eligible_step = None
    assert not choose_outcome(monitor.config, monitor.state).is_routine


@pytest.mark.parametrize(
    ("name", "iterations"),
    [
        ("a noisy plateau", {"model": None, "best_policy": 2}),
        ("a peak, and then loops", {"model": 1, "last_policy": None}),
        ("two words", {"model": None, "best_policy": 2}),
        ("a plateau, and then loops", {"model": 2, "best_policy": 1, "last_policy": None}),
    ],
)
def test_each_directory_gets_the_weights_of_its_iteration(name, iterations):
    """None stands for the current weights."""
    _, monitor = replay(JOBS[name])
    delivery = Delivery(SimpleNamespace(config=monitor.config, average=None), monitor.state)
    assert delivery.policies(load_weights=lambda iteration: iteration) == iterations
    beside = {name: iterations[name] for name in iterations.keys() - {"model", "last_policy"}}
    assert delivery.selection["kept_policies"] == beside


def closing_lines(monitor, run_dir, average=None):
    run = Mock(run_dir=run_dir, display=SimpleNamespace(width=80))
    delivery = Delivery(SimpleNamespace(config=monitor.config, average=average, run=run), monitor.state)
    delivery.show(delivery.policies(load_weights=lambda iteration: iteration), [])
    result, extras = run.show_closing_lines.call_args.args
    return "\n".join([*result, *extras])


@pytest.mark.parametrize(
    ("gains", "stage", "result", "expected"),
    [
        ((0, 1, 2.2, 2.1, 2), "ppo", "best", r"from iteration 2, gain \+2.200.* lead of 0.2 ± .* over iteration 4 may"),
        ((0, -1, -1, -1, -0.1), "ppo", "best", r"the initial policy, without any .* lead of 0.1 ± .* is the later one"),
        ((0, 3, 2, 1, 1), "raft", "last", r"from iteration 1, gain \+3.000.* raft.result=last does not deliver"),
    ],
)
def test_the_closing_lines_say_what_best_policy_is_and_why_model_is_another(gains, stage, result, expected, tmp_path):
    _, monitor = replay(Job(gains=gains), stage, result=result)
    assert re.search(f"(?m)^best_policy/ is {expected}", closing_lines(monitor, tmp_path))


@pytest.mark.parametrize("name", ["a noisy plateau", "a peak, and then loops", "a plateau, and then loops"])
def test_the_length_and_the_response_after_training_are_those_of_the_result(name, tmp_path):
    job = JOBS[name]
    for step in range(5):
        write_samples(tmp_path, "eval", step, [{"prompt": "Who?", "response": f"policy {step}"}])
    assert (
        f"of model/: mean length 10.0 → {10 + job.result:.1f} tokens\n"
        f"  prompt: Who?\n  before: policy 0\n  after:  policy {job.result}\n"
    ) in closing_lines(replay(job)[1], tmp_path)


def test_the_responses_of_the_last_policy_do_not_pass_for_those_of_its_average(tmp_path):
    _, monitor = replay(Job(), ema=0.9)
    assert "of last_policy/ (not the average): mean length 10.0 → 14.0" in closing_lines(monitor, tmp_path, Mock())


def test_a_run_that_recovers_from_a_divergence_has_not_collapsed():
    outcome, monitor = replay(Job(mixed((0, 1, 0, 0, 0), loop), gains=(0, -3, 1, 2, 3)))
    assert "diverged" in monitor.state.history.raised
    assert not selection_entry(monitor.config, monitor.state, outcome, {})["collapsed"]


def test_a_format_under_a_function_raises_no_alarm():
    replay(HEALTHY["JSON"], alarms={"action": "stop"})
    assert notices.handler.notices == []


def test_the_distance_to_another_reference_does_not_count_but_a_parents_kl_does():
    job = Job(kls=(25, 29, 40, 45, 50))
    assert replay(job, ref="other")[0].iteration == 4
    assert replay(job, continue_from="parent")[0].iteration == 1


def test_a_greedy_evaluation_takes_the_kl_of_training():
    monitor = monitor_of()
    for step, kl in enumerate([0, 20, 40]):
        monitor.state.iteration = step
        monitor.watch({"KL": kl, "length": 20})
        by_source = {"rm": torch.arange(N).double() + step}
        responses = [response_of(prose(i)) for i in range(N)]
        _, metrics = record_evaluation(monitor.config, monitor.state, step, by_source, responses, None)
        monitor.check_evaluation(metrics, lambda other_step: True)
    assert choose_outcome(monitor.config, monitor.state).iteration == 1


@pytest.mark.parametrize(("count", "result"), [(16, 4), (17, 3)])
def test_a_sign_must_rise_by_more_than_its_limit(count, result):
    assert replay(Job(mixed((0.25, 0.25, 0.25, 0.25, 0.25 + count / N), endless)))[0].iteration == result


@pytest.mark.parametrize(
    ("text", "is_short"),
    [
        ('{"a":1,"b":2}', False),
        (". . . . . .", True),
        ("I don't know", True),
        ("यह किताब है", True),
        ("我不知道", True),
        ("我不知道他在哪里", False),
    ],
)
def test_words_are_counted_without_punctuation(text, is_short):
    counts = count_signs([response_of(text)], baseline_of([response_of(prose(0))]))
    assert (SHORT in counts.by_response[0]) == is_short
    assert counts.rises[PHRASE] == 0, "one response shares nothing"


@pytest.mark.parametrize(
    ("opening", "is_collapse"),
    [
        ("非常感谢", False),
        ("ありがとうございます", False),
        ("ขอบคุณมากครับ", False),
        ("非常感谢您提出这个问题", True),
        ("素晴らしい質問を本当にありがとうございます", True),
        ("ขอบคุณมากสำหรับคำถามที่ยอดเยี่ยมนี้ครับ", True),
    ],
)
def test_a_shared_phrase_has_four_words_in_any_script(opening, is_collapse):
    baseline = baseline_of([response_of(chinese(i, "")) for i in range(N)])
    counts = count_signs([response_of(opening + chinese(i, "")) for i in range(N)], baseline)
    assert (counts.rises[PHRASE] > 0.75) == is_collapse


def test_a_collapsed_result_says_so_if_no_other_policy_is_left():
    _, monitor = replay(BROKEN["blanks"])
    monitor.state.history.best_step = monitor.state.history.eligible_step = None
    assert "No trained policy is eligible" in choose_outcome(monitor.config, monitor.state).reason


def test_a_diverged_policy_is_not_recommended():
    assert "use that policy" not in replay(BROKEN["divergence"]._replace(source=MODEL))[0].advice


def test_a_barely_scored_policy_does_not_replace_the_last_eligible_one():
    def parts(rewards):
        return [rewards.where((torch.arange(N) == 0) | (abs(rewards.mean() - 2) > 0.1), torch.nan)]

    assert replay(BROKEN["loops"], parts=parts)[0].iteration == 1
    assert "Only 1 of its 64" in replay(Job(gains=(0, 1, 1, 1, 2)), parts=parts)[0].reason
