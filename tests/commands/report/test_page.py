"""What a reader of the report sees: the model to use, a chart for each reward, and runs that a click hides."""

import json
import math
import shutil
from pathlib import Path

import pytest
import yaml

from rlhf_cli.commands.report.comparison import comparison_blocks
from rlhf_cli.commands.report.curves import chart_groups
from rlhf_cli.commands.report.legend import Legend
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.ranking import labeled_settings, rank_settings
from rlhf_cli.commands.report.responses import compare_responses
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.commands.sweep.table import summary
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.runs.input_files import as_entry, record_inputs
from rlhf_cli.store.manifest import update_manifest
from rlhf_cli.store.policies import origin_of
from tests.support.chromium import chromium
from tests.support.report_cases import RM, SFT, make_run, parsed

BEFORE = [5.0, -5.0, 9.0, -9.0]
SMALL = [0.1, 0.2, 0.3, 0.2]
LARGE = [1.0, 1.2, 1.3, 1.3]  # 1.2 ± 0.0707, and t = 3.18 for four prompts
LOSS = [-gain for gain in LARGE]
NOISE = [1, -1, 1, -1]
OTHER_REWARD = {"sources": [{"type": "function", "function": "brief"}]}
MARKUP = """</div></title>"'><i class=planted></i><script>document.title = 1</script>"""


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def driver():
    with chromium() as opened:
        yield opened


def trained(place, gains, delivered=4, more=None, logged=None, text="", **options):
    """A PPO run that was evaluated after 0, 2 and 4 iterations. Its other trained policy has lost 1 on each prompt."""
    lines = [
        {"step": step, "eval_reward": step + 1.0, "eval_reward_stderr": 0.5} | (logged or {}) for step in (0, 2, 4)
    ]
    metrics = {"iterations": 4, "best_iteration": delivered, "eval_reward_before": 1.0, "eval_gain": sum(gains) / 4}
    manifest = {"metrics": metrics} | (more or {})
    run = make_run(place, "ppo", lines, manifest=manifest, **options)
    (run / "model").mkdir()
    for step, added in ({2: [-1] * 4, 4: [-1] * 4} | {delivered: gains, 0: [0] * 4}).items():
        rows = [
            {"prompt": f"p{i}{text}", "response": f"{i} after {step}{text}" if i else "same", "score": BEFORE[i] + gain}
            | {"gain": gain}
            for i, gain in enumerate(added)
        ]
        write_rows(run / "samples" / f"eval_{step:08d}.jsonl", rows[::-1] if step == 0 else rows)
    return run


def words(element):
    return " ".join("".join(element.itertext()).split())


def first_screen(root, monkeypatch):
    monkeypatch.setattr("rlhf_cli.commands.report.page.as_svg", lambda *arguments: "")  # charts are slow
    section = next(parsed(render(read_runs(find_runs([root])))).iter("section"))
    assert section.get("id") == "recommendation"
    return section


def advice(section):
    return [words(heading) for heading in section.iter("h2")]


def exchanges(section):
    return [words(element) for element in section.iter("div") if element.get("class") == "formatted"]


def test_the_best_model_comes_first_with_its_own_responses(tmp_path, monkeypatch):
    trained(tmp_path / "slow", SMALL, optim={"lr": 0.1})
    trained(tmp_path / "fast", LARGE, delivered=2, optim={"lr": 0.2})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["Use fast/model"]
    assert "+1.200 (0.975 to 1.425) in held-out rm over start" in words(section)
    assert "iteration 2 of 4" in words(section)
    assert exchanges(section) == ["p1", "1 after 0", "1 after 2", "p2", "2 after 0", "2 after 2"]


def recorded(place):
    config = yaml.safe_load((place / "config.yaml").read_text())
    update_manifest(place, made_from=as_entry(place, record_inputs(config, {}), {}))
    return place


def evaluated(run, source, gains, step=4, baseline="start", name="evaluation", prompt="p", is_total=False):
    """Evaluate a policy of `run` with one source, whose name is gold. is_total: only its weighted score is stored."""
    options = {"evaluate": {"policies": [baseline, str(run)]}, "reward": {"sources": [source | {"name": "gold"}]}}
    place = make_run(run.with_name(name), "evaluate", [], generation={"temperature": 1.0}, **options)
    rows = [
        {"prompt": f"{prompt}{i}", "response": "r", "policy": policy, "sample": 0, "score": BEFORE[i] + added}
        for i, gain in enumerate(gains)
        for policy, added in ((baseline, 0), (str(run), gain))
    ]
    if not is_total:
        rows = [row | {"by_source": {"gold": row["score"]}} for row in rows]
    write_rows(place / "responses.jsonl", rows)
    policies = {baseline: {"kl": 0, "reward" if is_total else "reward/gold": 0}, str(run): {"kl": 1}}
    evaluation = {"samples_per_prompt": 1, "policies": policies, "win_rates": {}}
    write_json(place / "evaluation.json", evaluation | {"origins": {str(run): {"run_dir": str(run), "step": step}}})
    recorded(place)


@pytest.mark.parametrize(
    ("gains", "expected", "result"),
    [
        (LARGE, "Use a/model", "+1.200 (0.975 to 1.425) in gold and +0.200 (0.070 to 0.330) in held-out rm"),
        ([1, -1, 1, -1], "Use a/model", "There is no clear gain in gold."),
        (LOSS, "An evaluated reward fell; check a/model", "-1.200 (-1.425 to -0.975) in gold"),
    ],
)
def test_the_headline_uses_an_independent_evaluation(gains, expected, result, tmp_path, monkeypatch):
    evaluated(trained(tmp_path / "a", SMALL), {"type": "function", "function": "truth"}, gains)
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == [expected]
    assert result in words(section)
    assert "Check it with an independent reward" not in words(section)
    assert ("clear" in next(section.iter("article")).get("class")) == (gains == LARGE)


@pytest.mark.parametrize("options", [{"step": 2}, {"baseline": "elsewhere"}], ids=["other policy", "other baseline"])
@pytest.mark.parametrize("gains", [LARGE, LOSS])
def test_an_evaluation_of_other_models_does_not_count(gains, options, tmp_path, monkeypatch):
    evaluated(trained(tmp_path / "a", SMALL), {"path": "other"}, gains, **options)
    text = words(first_screen(tmp_path, monkeypatch))
    assert "gold" not in text
    assert "Check it with an independent reward" in text


@pytest.mark.parametrize("signs", [(1, -1), (-1, 1)])
def test_a_source_of_the_same_name_does_not_hide_a_loss(signs, tmp_path, monkeypatch):
    run = trained(tmp_path / "a", SMALL)
    for name, sign in zip(("first", "second"), signs, strict=True):
        evaluated(run, {"type": "function", "function": name}, [sign * gain for gain in LARGE], name=name)
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["An evaluated reward fell; check a/model"]
    assert "+1.200 (0.975 to 1.425) in gold" in words(section)
    assert "-1.200 (-1.425 to -0.975) in gold" in words(section)


def watched(place, source, gains, reward_gains=SMALL, **options):
    """A run on a reward model that also logs `source`, as gold."""
    sources = [{"path": "rm"}, source | {"name": "gold", "weight": 0}]
    run = trained(place, reward_gains, logged={"eval_kl": 0.0}, reward={"sources": sources}, **options)
    for file, added in zip(sorted(run.glob("samples/eval_*")), ([0] * 4, [0] * 4, gains), strict=True):
        rows = [json.loads(line) for line in file.read_text().splitlines()]
        write_rows(file, [row | {"reward/gold": gain} for row, gain in zip(rows, added, strict=True)])
    return run


@pytest.mark.parametrize("listed", [[], [{"type": "math"}]])
def test_a_loss_in_the_unlisted_reward_of_episodes_counts(listed, tmp_path, monkeypatch):
    run = trained(tmp_path / "a", SMALL)

    def columns(score):
        return {"score": 0, "by_source": {"math": -score, "environment": score}} if listed else {"score": score}

    evaluated(run, {"type": "math"}, LOSS, name="test")
    place = tmp_path / "test"
    config = yaml.safe_load((place / "config.yaml").read_text())
    config["reward"]["sources"] = listed
    (place / "config.yaml").write_text(yaml.safe_dump(config))
    rows = [json.loads(line) for line in (place / "responses.jsonl").read_text().splitlines()]
    names = ("prompt", "response", "policy", "sample")
    write_rows(place / "responses.jsonl", [{name: row[name] for name in names} | columns(row["score"]) for row in rows])
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["An evaluated reward fell; check a/model"]
    assert "-1.200 (-1.425 to -0.975) in environment" in words(section)


@pytest.mark.parametrize("kind", ["math", "environment"])
def test_an_evaluation_does_not_hide_a_loss_in_a_source_of_the_run(kind, tmp_path, monkeypatch):
    evaluated(watched(tmp_path / "a", {"type": kind}, LOSS), {"path": "rm"}, LARGE)
    assert advice(first_screen(tmp_path, monkeypatch)) == ["An evaluated reward fell; check a/model"]


@pytest.mark.parametrize(
    ("prompt", "step", "own", "result"),
    [
        ("p", 2, LOSS, "-1.200 (-1.425 to -0.975) in held-out gold and +0.200"),
        ("q", 4, LARGE, "-1.200 (-1.425 to -0.975) in gold and +1.200 (0.975 to 1.425) in held-out gold and +0.200"),
    ],
    ids=["other policy", "other prompts"],
)
def test_a_source_of_both_the_run_and_an_evaluation(prompt, step, own, result, tmp_path, monkeypatch):
    evaluated(watched(tmp_path / "a", {"type": "math"}, own), {"type": "math"}, LOSS, step=step, prompt=prompt)
    assert f"An evaluated reward fell; check a/model {result}" in words(first_screen(tmp_path, monkeypatch))


@pytest.mark.parametrize("is_own", [True, False], ids=["in training", "in an evaluation"])
@pytest.mark.parametrize("gains", [LOSS, LARGE, NOISE], ids=["fall", "rise", "noise"])
def test_only_a_clear_fall_in_a_function_of_weight_0_removes_the_advice(gains, is_own, tmp_path, monkeypatch):
    source = {"type": "function", "function": "truth", "weight": 0}
    if is_own:
        watched(tmp_path / "a", source, gains)
    else:
        evaluated(trained(tmp_path / "a", SMALL), source, gains)
    section = first_screen(tmp_path, monkeypatch)
    fell = "A source of weight 0 fell; unless lower is better, check a/model"
    assert advice(section) == [fell if gains == LOSS else "Use a/model"]
    assert ("clear" in next(section.iter("article")).get("class")) == (gains != LOSS)
    assert ("changed by -1.200 (-1.425 to -0.975), which may be better or worse." in words(section)) == (gains == LOSS)
    assert "Check it with an independent reward" in words(section)


def alarmed(*names):
    """The manifest of a run that delivered its last policy in spite of these notices, as one on a function does."""
    alarms = [{"name": name, "step": 3, "message": "m"} for name in names]
    return {"selection": {"collapsed": False}, "alarms": alarms}


@pytest.mark.parametrize("name", ["repetition_rise", "ended_drop", "blank_rise", "equal_rewards"])
def test_an_alarm_of_collapse_removes_the_advice_under_a_function(name, tmp_path, monkeypatch):
    trained(tmp_path / "a", LARGE, more=alarmed(name), reward=OTHER_REWARD)
    section = first_screen(tmp_path, monkeypatch)
    is_collapse = name != "equal_rewards"
    assert advice(section) == ["Training raised an alarm of collapse; check a/model" if is_collapse else "Use a/model"]
    assert (f"raised an alarm of collapse: a ({name})." in words(section)) == is_collapse


def test_a_setting_with_an_alarm_of_collapse_loses_to_a_healthy_one(tmp_path, monkeypatch):
    trained(tmp_path / "fast", LARGE, more=alarmed("repetition_rise"), reward=OTHER_REWARD, optim={"lr": 0.2})
    trained(tmp_path / "slow", SMALL, reward=OTHER_REWARD, optim={"lr": 0.1})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["Use slow/model"]
    assert "optim.lr=0.2 delivered more, but raised an alarm of collapse." in words(section)


@pytest.mark.parametrize(("is_total", "stored"), [(True, LOSS), (False, LARGE)])
def test_a_penalty_that_rises_is_a_loss(is_total, stored, tmp_path, monkeypatch):
    evaluated(trained(tmp_path / "a", SMALL), {"path": "toxicity", "weight": -1}, stored, is_total=is_total)
    expected = "An evaluated reward fell; check a/model -1.200 (-1.425 to -0.975) in -1 × gold"
    assert expected in words(first_screen(tmp_path, monkeypatch))


@pytest.mark.parametrize("weights", [(0, 1), (1, 0)])
def test_one_evaluation_with_a_weight_gives_a_function_its_direction(weights, tmp_path, monkeypatch):
    run = trained(tmp_path / "a", SMALL)
    for name, weight in zip(("first", "second"), weights, strict=True):
        evaluated(run, {"type": "function", "function": "truth", "weight": weight}, LOSS, name=name)
    assert advice(first_screen(tmp_path, monkeypatch)) == ["An evaluated reward fell; check a/model"]


def with_model(run):
    """Give a run weights of its own, and record its inputs."""
    (run / "model").mkdir(exist_ok=True)
    (run / "model" / "model.safetensors").write_text(f"weights of {run.name}")
    update_manifest(run, status="complete", output={"kind": "policy", "path": "model", "format": "hf"})
    return recorded(run)


def merged(run):
    options = {"model": {"path": None}, "merge": {"adapter": str(run)}}
    return with_model(make_run(run.with_name(f"{run.name}_merged"), "merge-lora", [], **options))


def exported(run):
    return with_model(make_run(run.with_name(f"{run.name}_exported"), "export", [], model={"path": str(run)}))


def compared(policies, columns=lambda score: {"score": score}, metrics=("reward",), wins=()):
    """Evaluate greedily, so without a KL. policies: the amount that each adds to the score of each prompt."""
    options = {"evaluate": {"policies": list(map(str, policies))}}
    options["reward"] = {"sources": [{"type": "function", "path": "gold/reward.py", "function": "reward"}]}
    place = recorded(make_run(Path("compared").resolve(), "evaluate", [], **options))
    rows = [
        {"prompt": f"q{i}", "response": "r", "policy": str(policy), "sample": 0} | columns(BEFORE[i] + added[i])
        for i in range(4)
        for policy, added in policies.items()
    ]
    write_rows(place / "responses.jsonl", rows)
    origins = {str(policy): origin for policy in policies if (origin := origin_of(policy))}
    evaluation = {
        "samples_per_prompt": 1,
        "policies": {str(policy): dict.fromkeys(metrics, 0.0) for policy in policies},
        "origins": {name: {"run_dir": str(run_dir), "step": step} for name, (run_dir, step) in origins.items()},
        "win_rates": {str(policy): dict(wins) for policy in list(policies)[1:] if wins},
    }
    write_json(place / "evaluation.json", evaluation)
    return place


def supervised(place, start="start"):
    return with_model(make_run(place, "sft", SFT, manifest={"metrics": {"steps": 10}}, model={"path": str(start)}))


ZERO = [0] * 4
# The ways in which a run's result reaches an evaluation.
ROUTES = {
    "run": lambda run: run,
    "relative model": lambda run: f"{run.name}/model",
    "merged": merged,
    "exported": exported,
    "merged and exported": lambda run: exported(merged(run)) / "model",
    "copied": lambda run: shutil.copytree(run / "model", run.with_name("copy")),
}
# The policies of an evaluation, given the run's start, that model's own start, and the result with its gains.
ORDERS = {
    "start first": lambda start, base, result: {start: ZERO} | result,
    "result first": lambda start, base, result: result | {start: ZERO},
    "ancestor first": lambda start, base, result: {base: [-3] * 4, start: ZERO} | result,
    "merged start": lambda start, base, result: {merged(start): ZERO} | result,
    "only an ancestor": lambda start, base, result: {base: ZERO} | result,
}
CASES = [
    *((route, "start first", kind) for route in ROUTES for kind in ("plain", "average")),
    *(("merged", order, kind) for order in list(ORDERS)[1:] for kind in ("plain", "branch")),
    ("run", "start first", "branch"),
]


@pytest.mark.parametrize(("route", "order", "kind"), CASES)
@pytest.mark.parametrize("gains", [LOSS, LARGE], ids=["loss", "gain"])
@pytest.mark.exhaustive_cases("gain-[!r]*", "*-relative*-average", "loss-[!r]*-average", "loss-merged-*-branch")
def test_a_loss_removes_the_advice_however_the_policy_was_evaluated(gains, route, order, kind, tmp_path, monkeypatch):
    base = supervised(tmp_path / "base")
    start = supervised(tmp_path / "sft", base)
    options = {"model": {"path": str(start)}, "ppo": {"ema": 0.9} if kind == "average" else {}}
    if kind == "branch":
        options = {"model": {"path": str(base)}, "ppo": {"continue_from": str(start)}}
    reward = {"sources": [{"type": "function", "path": "train/reward.py", "function": "reward"}]}
    run = with_model(trained(tmp_path / "a", SMALL, reward=reward, **options))
    compared(ORDERS[order](start, base, {ROUTES[route](run): gains}))
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["An evaluated reward fell; check a/model" if gains == LOSS else "Use a/model"]
    assert ("-1.200 (-1.425 to -0.975) in reward (gold/reward.py" in words(section)) == (gains == LOSS)


def test_a_loss_of_the_last_policy_counts_beside_its_average(tmp_path, monkeypatch):
    run = with_model(trained(tmp_path / "a", SMALL, ppo={"ema": 0.9}))
    (run / "last_policy").mkdir()
    (run / "last_policy" / "model.safetensors").write_text("last")
    compared({"start": ZERO, "a": LARGE, "a/last_policy": LOSS})
    text = words(first_screen(tmp_path, monkeypatch))
    assert "There is a clear loss in reward (gold/reward.py, a/last_policy against start)." in text


def test_a_policy_is_found_if_a_variable_named_it(tmp_path, monkeypatch):
    config = compared({"start": ZERO, merged(with_model(trained(tmp_path / "a", SMALL))): LOSS}) / "config.yaml"
    config.write_text(config.read_text().replace(str(tmp_path / "a_merged"), "${oc.env:POLICY}"))
    assert advice(first_screen(tmp_path, monkeypatch)) == ["An evaluated reward fell; check a/model"]


@pytest.mark.parametrize("route", ["run", "merged"])
def test_the_loss_of_a_replaced_result_does_not_count(route, tmp_path, monkeypatch):
    run = with_model(trained(tmp_path / "a", SMALL))
    compared({"start": ZERO, ROUTES[route](run): LOSS})
    (run / "model" / "model.safetensors").write_text("trained again")
    update_manifest(run, status="complete")
    assert advice(first_screen(tmp_path, monkeypatch)) == ["Use a/model"]


def test_a_loss_in_the_total_counts_if_no_source_fell(tmp_path, monkeypatch):
    policies = {"start": ZERO, with_model(trained(tmp_path / "a", SMALL)): LOSS}
    compared(policies, lambda score: {"score": score, "by_source": {"function": 1.0}}, ["reward", "reward/function"])
    assert "There is a clear loss in the total reward of compared." in words(first_screen(tmp_path, monkeypatch))


@pytest.mark.parametrize(
    ("is_first", "verdict", "is_withheld", "has_lost"),
    [(False, 0, False, True), (False, 1, False, False), (True, 1, False, True), (False, 0, True, False)],
)
def test_the_judge_of_an_evaluation_counts(is_first, verdict, is_withheld, has_lost, tmp_path, monkeypatch):
    names = ["start", with_model(trained(tmp_path / "a", SMALL))]
    policies = dict.fromkeys(names[::-1] if is_first else names, ZERO)
    wins = {} if is_withheld else {"judge": {"rate": verdict, "low": 0, "high": 1}}
    compared(policies, lambda _: {"score": 0, "judge": verdict}, wins=wins)
    assert ("clear loss in the win rate by the judge" in words(first_screen(tmp_path, monkeypatch))) == has_lost


@pytest.mark.parametrize("gains", [LOSS, LARGE], ids=["loss", "gain"])
def test_a_source_of_the_training_reward_is_shown_if_it_fell(gains, tmp_path, monkeypatch):
    config = watched(tmp_path / "a", {"type": "math"}, gains) / "config.yaml"
    config.write_text(config.read_text().replace("weight: 0", "weight: 1"))
    section = first_screen(tmp_path, monkeypatch)
    assert ("in held-out gold" in words(section)) == (gains == LOSS)
    assert (advice(section) == ["Use a/model"]) == (gains == LARGE)


def test_a_loss_is_also_shown_for_a_model_without_a_ranking(tmp_path, monkeypatch):
    compared({"start": ZERO, supervised(tmp_path / "sft"): LOSS})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["An evaluated reward fell; check sft/model"]
    assert "-1.200 (-1.425 to -0.975) in reward (gold/reward.py)" in words(section)


DISPUTED = ["The rewards disagree; one candidate is a/model", "Another candidate is b/model"]
HIGHER = [1.2, 1.5, 1.5, 1.6]  # leads LARGE by 0.25 ± 0.0289


def rivals(root):
    """Two settings, of which a clearly leads in the training reward."""
    for name, gains, lr in (("a", LARGE, 0.2), ("b", SMALL, 0.1)):
        with_model(trained(root / name, gains, optim={"lr": lr}))


@pytest.mark.parametrize(
    ("policies", "expected"),
    [
        ({"start": ZERO, "a": LARGE, "b": HIGHER}, DISPUTED),
        ({"a": LARGE, "b": HIGHER}, DISPUTED),
        ({"start": ZERO, "a": LOSS, "b": LARGE}, ["An evaluated reward fell; check a/model", DISPUTED[1]]),
        ({"start": ZERO, "a": LOSS}, ["An evaluated reward fell; check a/model", DISPUTED[1]]),
        ({"start": ZERO, "a": LOSS, "b": LOSS}, ["An evaluated reward fell; check a/model"]),
        ({"start": ZERO, "a": HIGHER, "b": LARGE}, ["Use a/model"]),
    ],
    ids=["behind", "no start", "loss", "rival not evaluated", "both lose", "ahead"],
)
def test_a_winner_needs_the_agreement_of_the_evaluated_rewards(policies, expected, tmp_path, monkeypatch):
    rivals(tmp_path)
    compared(policies)
    section = first_screen(tmp_path, monkeypatch)
    has_winner = expected == ["Use a/model"]
    assert advice(section) == expected
    assert ("Clear winner" in words(section)) == has_winner
    assert any("clear" in card.get("class") for card in section.iter("article")) == has_winner
    lead = "optim.lr=0.1 leads it by +0.250 (0.158 to 0.342) in reward (gold/reward.py)."
    assert (lead in words(section)) == (expected == DISPUTED)
    assert ('<tr class="winner' in render(read_runs(find_runs([tmp_path])))) == has_winner


@pytest.mark.parametrize(
    ("evaluations", "doubt"),
    [
        ([{"a": LARGE, "b": [3, 0, 3, 0]}], "its lead over optim.lr=0.1 may be noise: -0.300 ("),
        ([{"a": LARGE, "b": [3, 0, 3, 0]}, {"a": LARGE, "b": SMALL}], "its lead over optim.lr=0.1 may be noise"),
        ([{"start": ZERO, "a": NOISE}], "its gain may be noise: +0.000 ("),
    ],
    ids=["rival", "one of two evaluations", "start"],
)
def test_no_winner_is_clear_if_an_evaluation_fails_to_separate_it(evaluations, doubt, driver, tmp_path, monkeypatch):
    monkeypatch.setattr("rlhf_cli.commands.report.page.as_svg", lambda *arguments: "")
    rivals(tmp_path)
    for number, policies in enumerate(evaluations):
        compared(policies).rename(f"compared_{number}")
    (tmp_path / "report.html").write_text(render(read_runs(find_runs([tmp_path]))), encoding="utf-8")
    driver.get((tmp_path / "report.html").as_uri())
    text = driver.find_element("id", "recommendation").text
    assert "No clear winner: optim.lr=0.2 gains +1.200 (0.975 to 1.425) in rm" in text
    assert doubt in text
    assert driver.find_elements("css selector", ".winner") == []


@pytest.mark.parametrize(("function", "prompt"), [("truth", "p"), ("other", "p"), ("truth", "q")])
def test_separate_evaluations_are_paired_only_on_one_reward_and_its_prompts(function, prompt, tmp_path, monkeypatch):
    rivals(tmp_path)
    evaluated(tmp_path / "a", {"type": "function", "function": "truth"}, LARGE, name="first")
    evaluated(tmp_path / "b", {"type": "function", "function": function}, HIGHER, name="second", prompt=prompt)
    expected = DISPUTED if (function, prompt) == ("truth", "p") else ["Use a/model"]
    assert advice(first_screen(tmp_path, monkeypatch)) == expected


@pytest.mark.parametrize(("verdict", "expected"), [(1, DISPUTED), (0, ["Use a/model"])])
def test_a_judge_may_prefer_the_rival(verdict, expected, tmp_path, monkeypatch):
    rivals(tmp_path)
    wins = {"judge": {"rate": verdict, "low": 0, "high": 1}}
    compared({"a": ZERO, "b": ZERO}, lambda _: {"score": 0, "judge": verdict}, wins=wins)
    assert advice(first_screen(tmp_path, monkeypatch)) == expected


def test_a_logged_source_may_prefer_the_rival_in_a_sweep_too(tmp_path, monkeypatch):
    source = {"type": "function", "function": "truth"}
    runs = [
        watched(tmp_path / "a", source, LARGE, LARGE, optim={"lr": 0.2}),
        watched(tmp_path / "b", source, HIGHER, SMALL, optim={"lr": 0.1}),
    ]
    assert advice(first_screen(tmp_path, monkeypatch)) == DISPUTED
    rows = [{"run": run.name, "run_dir": str(run), "exit_code": 0} for run in runs]
    text = " ".join(" ".join(summary(rows, tmp_path, 400)).split())
    assert "No winner" in text
    assert "leads it by +0.250 (0.158 to 0.342) in held-out gold (where lower may be better)" in text


def test_a_branch_is_not_credited_with_the_gain_of_its_parent(tmp_path, monkeypatch):
    evaluated(trained(tmp_path / "a", SMALL, ppo={"continue_from": "parent"}), {"path": "other"}, LARGE)
    assert "gold" not in words(first_screen(tmp_path, monkeypatch))


def test_a_gain_has_the_name_of_its_scale(tmp_path, monkeypatch):
    evaluated(trained(tmp_path / "a", SMALL, reward={"normalize": True}), {"path": "rm"}, LARGE)
    assert "normalized scale" in words(first_screen(tmp_path, monkeypatch))
    captions = map(words, parsed(render(read_runs(find_runs([tmp_path])))).iter("caption"))
    scales = {caption.split()[0]: caption.split()[-2] for caption in captions if caption.endswith(" scale")}
    assert scales == {"Held-out": "normalized", "Policies:": "normalized", "evaluation:": "raw"}


def test_no_model_is_recommended_across_rewards(tmp_path, monkeypatch):
    trained(tmp_path / "a", SMALL)
    trained(tmp_path / "b", LARGE, reward=OTHER_REWARD)
    section = first_screen(tmp_path, monkeypatch)
    assert words(section).startswith("No model is best overall. Groups A and B are not ranked against each other")
    assert advice(section) == ["Use a/model", "Use b/model"]
    assert [words(card[0]) for card in section.iter("article")] == [
        "Group A: a; reward: rm",
        "Group B: b; reward: brief",
    ]


@pytest.mark.parametrize(
    ("gains", "options", "expected"),
    [
        ([1, -1, 1, -0.9], {}, "No clear gain; the best candidate is a/model"),
        ([-1, -1, -2, -1], {}, "Keep the initial model, start"),
        (LARGE, {"delivered": 0}, "Keep the initial model, start"),
        ([-1] * 4, {"ppo": {"continue_from": "parent"}}, "Keep the initial model, parent"),
        (LARGE, {"more": {"selection": {"collapsed": True}}}, "Training collapsed or failed; check a/model"),
    ],
)
def test_only_a_clear_and_stable_gain_is_recommended(gains, options, expected, tmp_path, monkeypatch):
    trained(tmp_path / "a", gains, **options)
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == [expected]
    assert bool(exchanges(section)) == expected.endswith("a/model")


def test_the_best_seed_is_named_with_the_gain_of_all_seeds(tmp_path, monkeypatch):
    trained(tmp_path / "a", [0.9] * 4, train={"seed": 0})
    trained(tmp_path / "b", [1.1] * 4, train={"seed": 1})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section)[0].endswith(" b/model")
    assert "+1.000 (" in words(section)
    assert "at +1.100" in words(section)


def test_a_seed_without_weights_or_with_a_collapse_is_passed_over(tmp_path, monkeypatch):
    trained(tmp_path / "a", [1.0] * 4, train={"seed": 0})
    (trained(tmp_path / "b", [1.1] * 4, train={"seed": 1}) / "model").rmdir()
    assert advice(first_screen(tmp_path, monkeypatch))[0].endswith(" a/model")
    trained(tmp_path / "c", [1.2] * 4, train={"seed": 2}, more={"selection": {"collapsed": True}})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section)[0].endswith(" a/model")
    assert "collapsed or failed: c." in words(section)


def test_a_run_that_optimizes_no_reward_is_not_judged_by_its_gain(tmp_path, monkeypatch):
    trained(tmp_path / "a", [0] * 4, reward={"sources": [{"type": "function", "function": "brief", "weight": 0}]})
    assert advice(first_screen(tmp_path, monkeypatch)) == ["The final model is a/model"]


def test_the_first_screen_names_the_limits_of_its_evidence(tmp_path, monkeypatch):
    trained(tmp_path / "a", LARGE[:3])
    trained(tmp_path / "b", LARGE, more={"status": "interrupted"}, optim={"lr": 0.1})
    text = words(first_screen(tmp_path, monkeypatch))
    assert "Not finished: b (interrupted)." in text
    assert "on 3 held-out prompts" in text
    assert "the training reward (rm)" in text


def test_a_loss_does_not_condemn_an_average_that_was_not_evaluated(tmp_path, monkeypatch):
    trained(tmp_path / "a", [-1] * 4, ppo={"ema": 0.9})
    assert "average that was not evaluated" in words(first_screen(tmp_path, monkeypatch))


def test_the_recommended_weights_are_those_that_were_evaluated(tmp_path, monkeypatch):
    run = trained(tmp_path / "a", LARGE, ppo={"ema": 0.9})
    (run / "model").rmdir()
    assert "no longer there" in words(first_screen(tmp_path, monkeypatch))
    (run / "last_policy").mkdir()
    assert advice(first_screen(tmp_path, monkeypatch)) == ["Use a/last_policy"]


def test_responses_of_another_iteration_do_not_replace_missing_ones(tmp_path, monkeypatch):
    run = trained(tmp_path / "a", LARGE, delivered=2)
    assert list(compare_responses(read_runs([run]))[0].columns) == ["before", "a, iteration 2"]
    (run / "samples" / "eval_00000002.jsonl").unlink()
    assert list(compare_responses(read_runs([run]))[0].columns) == ["a, iteration 0"]
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["The final model is a/model"]
    assert exchanges(section) == []


def test_without_gains_only_the_end_of_a_chain_is_named(tmp_path, monkeypatch):
    lines = [{"step": 0, "eval_loss": 4.5}, *SFT]
    base = make_run(tmp_path / "base", "sft", lines)
    sft = make_run(tmp_path / "sft", "sft", lines, {"policy": base}, {"metrics": {"steps": 10}})
    make_run(tmp_path / "rm", "rm", RM, {"policy": sft}, {"reward": {"type": "pairs"}})
    make_run(tmp_path / "unfinished", "dpo", [], {"policy": sft}, {"status": "failed"})
    for step in (0, 10):
        write_rows(sft / "samples" / f"step_{step:08d}.jsonl", [{"prompt": "p", "response": f"of {step}"}])
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == ["The final model is sft/model"]
    assert "held-out loss 4.5000 → 3.7500" in words(section)
    assert exchanges(section) == ["p", "of 0", "of 10"]

    make_run(tmp_path / "rival", "sft", lines, {"policy": base})
    section = first_screen(tmp_path, monkeypatch)
    assert advice(section) == []
    assert "Not compared: rival, sft." in words(section)


def test_gains_are_drawn_with_their_intervals_and_by_reward(tmp_path):
    trained(tmp_path / "a", LARGE)
    trained(tmp_path / "b", SMALL, more={"status": "running"}, optim={"lr": 0.1})
    trained(tmp_path / "c", SMALL, reward=OTHER_REWARD)
    trained(tmp_path / "edited", SMALL, more={"code_changes": [{"path": "reward.py", "step": 2}]})
    runs = read_runs(find_runs([tmp_path]))
    blocks = comparison_blocks(rank_settings(labeled_settings(runs)), runs, Legend(runs))
    drawn = {block.heading: [[curve.name for curve in chart.curves] for chart in block.charts] for block in blocks}
    assert drawn == {"Group A": [["a", "b"]], "Group B": [["c"]], "Not ranked": []}
    half_width = 3.182 * math.sqrt((0.04 + 0 + 0.01 + 0.01) / 3 / 4)
    assert blocks[0].charts[0].curves[0].points == [
        (0, 0, 0),
        (2, -1, 0),
        pytest.approx((4, 1.2, half_width), rel=0.01),
    ]


def test_different_rewards_share_no_axis(tmp_path):
    logged = {"eval_kl": 1.0, "reward/rm": 1.0, "reward/gold": 2.0}
    for name, weight, path in (("a", 1, "rm"), ("b", 5, "rm"), ("c", 1, "other")):
        sources = [{"name": "rm", "path": path, "weight": weight}, {"name": "gold", "path": "gold", "weight": 0}]
        trained(tmp_path / name, SMALL, logged=logged, reward={"sources": sources}, eval={"select_by": "gold"})
    runs = read_runs(find_runs([tmp_path]))
    (group,) = chart_groups(runs, Legend(runs))
    drawn = {chart.title: "".join(curve.name for curve in chart.curves) for chart in group.charts}
    assert {title: names for title, names in drawn.items() if "over time" not in title} == {
        "Reward (a)": "a",
        "Reward (b)": "b",
        "Reward (c)": "c",
        **{f"Reward against KL ({name})": name for name in "abc"},
        "KL to the reference": "abc",
        "Reward source: gold": "abc",
        "Reward source: rm (a, b)": "ab",
        "Reward source: rm (c)": "c",
    }


def test_the_rewards_of_different_agents_share_no_axis(tmp_path):
    for name in "ab":
        trained(tmp_path / name, SMALL, reward={"sources": []}, environment={"agent": f"agents.py:{name}"})
    runs = read_runs(find_runs([tmp_path]))
    (group,) = chart_groups(runs, Legend(runs))
    assert [chart.title for chart in group.charts][:2] == ["Reward (a)", "Reward (b)"]


def test_empty_columns_are_dropped_and_details_are_folded(tmp_path):
    make_run(tmp_path / "rm", "rm", RM)
    page = parsed(render(read_runs([tmp_path / "rm"])))
    head = page.find(".//section[@id='results']//thead/tr")
    assert [cell.text for cell in head] == ["run", "stage", "steps", "training loss", "accuracy"]
    folded = [section.get("id") for section in page.iterfind(".//main/section[details]") if not section[0].get("open")]
    assert folded == ["time", "settings", "provenance"]


def test_a_click_hides_a_run_in_a_browser(driver, tmp_path):
    """Everything that is drawn in the run's color goes with it: lines, bands, error bars and alarms."""
    logged = {"alarm/kl_budget": 1.0}
    trained(tmp_path / "a", LARGE, logged=logged, text=MARKUP, optim={"lr": 0.1})
    trained(tmp_path / "<b>", SMALL, logged=logged, text=MARKUP, optim={"lr": 0.2})
    (tmp_path / "report.html").write_text(render(read_runs([tmp_path / "a", tmp_path / "<b>"])), encoding="utf-8")
    shown = """return [...document.querySelectorAll(arguments[0])].filter(element => {
        for (let each = element; each; each = each.parentElement)
            if (getComputedStyle(each).display == "none" && each.tagName != "defs") return false;
        return true;
    }).map(element => element.textContent)"""

    def seen():
        marks = [len(driver.execute_script(shown, f"figure svg [style*='--s{slot}']")) for slot in (0, 1)]
        labels = driver.find_elements("css selector", "#runs label")
        struck = [label.value_of_css_property("text-decoration-line") != "none" for label in labels]
        return marks, driver.execute_script(shown, "#results tbody th"), struck

    driver.get((tmp_path / "report.html").as_uri())
    assert driver.find_elements("css selector", ".planted, main script, b") == []
    assert driver.find_element("css selector", "#recommendation .prompt").text == f"p1{MARKUP}"
    marks, rows, struck = seen()
    assert min(marks) > 0
    assert (rows, struck) == (["a", "<b>"], [False, False])
    label = driver.find_elements("css selector", "#runs label")[1]
    label.click()
    assert seen() == ([marks[0], 0], ["a"], [False, True])
    label.click()
    assert seen() == (marks, rows, struck)


@pytest.mark.parametrize("wins", [{}, {"reward": {"rate": 0.5, "low": 0.1, "high": 1}}])
def test_an_evaluation_that_gives_no_win_rate_gives_no_gain(wins, tmp_path, monkeypatch):
    start = supervised(tmp_path / "sft")
    run = with_model(trained(tmp_path / "a", SMALL, model={"path": str(start)}))
    path = compared({start: ZERO, run: LARGE}) / "evaluation.json"
    undecided = {"unscored": {str(start): {"reward": 0}, str(run): {"reward": 2}}, "win_rates": {str(run): wins}}
    write_json(path, json.loads(path.read_text()) | undecided)
    assert ("in reward (gold/reward.py" in words(first_screen(tmp_path, monkeypatch))) == bool(wins)
