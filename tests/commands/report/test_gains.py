"""The charts of gain against KL, from run directories with numbers that can be checked by hand."""

from __future__ import annotations

import json
import math
import shutil

import numpy as np
import pytest
import yaml
from PIL import Image

from rlhf_cli import cli
from rlhf_cli.commands.report.gains import gain_charts
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.runs import find_runs, read_runs
from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.runs.input_files import as_entry, record_inputs
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.stages.score.summary import make_summary
from rlhf_cli.store.manifest import update_manifest
from tests.support.report_cases import cells, make_run

PROMPTS = ["a", "b", "c"]
BEFORE = [1, 0, 2]
SOURCES = [{"path": "rm", "name": "proxy"}, {"type": "function", "function": "gold", "name": "gold", "weight": 0}]
SHARED = {"reward": {"sources": SOURCES}, "generation": {"temperature": 1.0}}


def recorded(place):
    config = yaml.safe_load((place / "config.yaml").read_text())
    update_manifest(place, made_from=as_entry(place, record_inputs(config, {}), {}))
    return place


def trained(root, name, seed=0, lines=(), **options):
    return make_run(root / name, "ppo", list(lines), **SHARED | {"train": {"seed": seed}} | options)


def evaluated(run, steps, baseline="start", prompts=PROMPTS, **options):
    """Evaluate `run` into test/. steps: the KL, and the gain in gold on each prompt, by step."""
    place = run.parent / "test" / run.name
    make_run(place, "evaluate", [], evaluate={"policies": [baseline, str(run)]}, **SHARED | options)
    policies = {baseline: (0, [0, 0, 0])} | {f"{run}/step_{step}": measured for step, measured in steps.items()}
    rows = [
        {"prompt": prompt, "response": "r", "policy": policy, "sample": sample}
        | {"by_source": {"proxy": None, "gold": None if gains[i] is None else BEFORE[i] + gains[i] * (1 + noise)}}
        for i, prompt in enumerate(prompts)
        for sample, noise in enumerate([-1, 1])
        for policy, (_, gains) in policies.items()
    ]
    write_rows(place / "responses.jsonl", rows)
    origins = {f"{run}/step_{step}": {"run_dir": str(run), "step": step} for step in steps}
    metrics = {policy: {"kl": kl, "reward/gold": 0} for policy, (kl, _) in policies.items()}
    evaluation = {"samples_per_prompt": 2, "policies": metrics, "origins": origins, "win_rates": {}}
    write_json(place / "evaluation.json", evaluation)
    return recorded(place)


def drawn(root):
    """The points by curve of each chart of gold, and the remarks."""
    runs = read_runs(find_runs([root]))
    charts, remarks = gain_charts(runs, Outdated())
    assert not [problem for run in runs for problem in run.problems]
    gold = [chart for chart in charts if chart.title == "Gain in gold"]
    return [{curve.name: np.array(curve.points) for curve in chart.curves} for chart in gold], remarks


def test_seeds_make_one_curve_also_after_a_move(tmp_path):
    root = tmp_path / "runs"
    evaluated(trained(root, "ppo/seed_0"), {20: (3, [1, 1, 4]), 10: (-0.3, [1, 1, None]), 15: (2, [9, 9, 9])})
    evaluated(trained(root, "ppo/seed_1", 1), {10: (0.1, [1, 1, 50]), 20: (5, [3, 5, 10])})
    evaluated(trained(root, "fast/a", 2, optim={"lr": 1.0}), {10: (9, [1, 2, 6])})
    shutil.move(root, tmp_path / "moved")
    (curves,), remarks = drawn(tmp_path / "moved")
    assert curves.keys() == {"optim.lr=auto (2 seeds)", "optim.lr=1.0"}
    assert curves["optim.lr=auto (2 seeds)"] == pytest.approx(np.array([[0, 0, 0], [0, 1, 0], [2, 4, math.sqrt(6)]]))
    assert curves["optim.lr=1.0"] == pytest.approx(np.array([[0, 0, 0], [3, 3, math.sqrt(7 / 3)]]))
    assert [remark.rpartition(": ")[2] for remark in remarks] == ["15."]


def test_a_gain_that_the_evaluation_withholds_is_not_drawn(tmp_path):
    run = trained(tmp_path, "ppo")
    path = evaluated(run, {10: (1, [1, 1, None]), 20: (3, [1, 1, 4])}) / "evaluation.json"
    policy = f"{run}/step_10"
    undecided = {"unscored": {policy: {"reward/gold": 2}}, "win_rates": {policy: {}}}
    write_json(path, json.loads(path.read_text()) | undecided)
    (curves,), _ = drawn(tmp_path)
    assert [points[:, 0].max() > 1.5 and len(points) for points in curves.values()] == [2]  # the start and step 20


def test_a_policy_without_a_stored_origin_is_a_single_point(tmp_path):
    path = evaluated(trained(tmp_path, "ppo"), {10: (9, [1, 2, 6])}) / "evaluation.json"
    write_json(path, {key: value for key, value in json.loads(path.read_text()).items() if key != "origins"})
    (curves,), _ = drawn(tmp_path)
    (points,) = curves.values()
    assert points[-1] == pytest.approx([3, 3, math.sqrt(7 / 3)])


def test_a_sweep_has_its_curves_without_an_evaluation(tmp_path):
    reward = {"sources": [SOURCES[1] | {"weight": 1}]}
    lines = [{"step": step, "eval_kl": kl, "eval_reward": 1.0} for step, kl in ((0, 0), (5, 4))]
    for lr, seed in ((1, 0), (1, 1), (2, 0), (2, 1)):
        run = trained(tmp_path, f"optim.lr={lr}_train.seed={seed}", seed, lines, optim={"lr": lr}, reward=reward)
        for step, gain in ((0, 0), (5, lr + seed)):
            rows = [
                {"prompt": p, "response": "r", "reward/gold": s + gain} for p, s in zip(PROMPTS, BEFORE, strict=True)
            ]
            write_rows(run / f"samples/eval_{step:08d}.jsonl", rows)
    (curves,), _ = drawn(tmp_path)
    assert {name: points[-1].tolist() for name, points in curves.items()} == {
        "optim.lr=1 (2 seeds)": pytest.approx([2, 1.5, 0.5]),
        "optim.lr=2 (2 seeds)": pytest.approx([2, 2.5, 0.5]),
    }
    assert "Reward against KL" not in render(read_runs(find_runs([tmp_path])))


def test_a_repeated_seed_is_not_another_sample(tmp_path):
    for name in "ab":
        evaluated(trained(tmp_path, f"ppo/{name}"), {1: (1, [1, 2, 6])})
    assert drawn(tmp_path)[0][0].keys() == {"ppo/a", "ppo/b"}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"baseline": "other"}, "initial policy"),
        ({"prompts": ["a", "b", "d"]}, "prompts"),
        ({"generation": {"temperature": 0.5}}, "sampling options"),
        ({"generation": {"temperature": 1.0, "min_new_tokens": 4}}, "sampling options"),
        ({"reward": {"sources": [SOURCES[0], SOURCES[1] | {"function": "other"}]}}, "reward source"),
    ],
)
def test_incomparable_curves_get_their_own_chart(tmp_path, change, reason):
    evaluated(trained(tmp_path, "ppo/a"), {1: (1, [1, 2, 6])})
    evaluated(trained(tmp_path, "ppo/b", 1), {1: (1, [1, 2, 6])}, **change)
    (first, second), (remark,) = drawn(tmp_path)
    assert (list(first), list(second)) == (["ppo/a"], ["ppo/b"])
    assert remark.endswith(f"{reason}.")
    assert len(second["ppo/b"]) == (1 if "baseline" in change else 2), "only the run's own start is the origin"


def test_own_evaluations_and_best_of_n_join_the_chart(tmp_path):
    for name, first_kl in (("own", 0), ("ppo/covered", 0), ("other_reference", 3), ("corrected", 0)):
        run = trained(tmp_path, name, lines=[{"step": 0, "eval_kl": first_kl}, {"step": 5, "eval_kl": 16}])
        for step, scores in ((0, BEFORE), (5, [2, 2, 8])):
            rows = [{"prompt": p, "response": "r", "reward/gold": s} for p, s in zip(PROMPTS, scores, strict=True)]
            write_rows(run / f"samples/eval_{step:08d}.jsonl", rows)
    update_manifest(
        tmp_path / "corrected", alarms=[{"name": "scoring_changed", "step": 2, "subject": "corrected reward"}]
    )
    evaluated(tmp_path / "ppo/covered", {5: (1, [0, 0, 0])})
    yaml_path = tmp_path / "own/config.yaml"
    yaml_path.write_text(yaml_path.read_text() + "optim: {lr: 1.0}\n")

    rows = [
        {"prompt": prompt, "response": str(n), "policy": "start", "sample": n, "score": n}
        | {"by_source": {"proxy": n, "gold": n * best}}
        for prompt, best in zip(PROMPTS, [2, 4, 12], strict=True)
        for n in (0, 1)
    ]
    output = {"output": {"kind": "responses", "path": "responses.jsonl"}}
    generated = make_run(tmp_path / "generated", "generate", [], manifest=output, generation={"temperature": 1.0})
    write_rows(generated / "responses.jsonl", rows)
    scored = make_run(tmp_path / "best", "score", [], data={"path": str(generated)}, reward={"sources": SOURCES})
    (recorded(scored) / "summary.json").write_text(json.dumps(make_summary(rows, {"proxy": 1, "gold": 0})))

    (curves,), _ = drawn(tmp_path)
    assert curves.keys() == {"optim.lr=1.0", "optim.lr=auto", "best (n ≤ 2)"}
    assert curves["optim.lr=auto"][1].tolist() == [1, 0, 0]
    assert curves["optim.lr=1.0"][1] == pytest.approx([4, 3, math.sqrt(7 / 3)])
    # The better of two gains half of their difference: 1, 2 and 6.
    assert curves["best (n ≤ 2)"][1] == pytest.approx([math.sqrt(math.log(2) - 1 / 2), 3, math.sqrt(7 / 3)])


def test_the_page_and_the_image_files(tmp_path, capsys):
    test = evaluated(trained(tmp_path, "ppo/<a>"), {1: (4, [1, 2, 6])})
    words = ["report", str(tmp_path), f"out={tmp_path}/page.html"]
    assert cli.main([*words, f"figures={tmp_path}/figures"]) == 0
    assert ["ppo/<a>", "4.000", "2.000", "3.000", "1.528"] in cells((tmp_path / "page.html").read_text())
    (image,) = (tmp_path / "figures").iterdir()
    assert image.name == "gain_in_gold.png"
    assert Image.open(image).getpixel((0, 0)) == (255, 255, 255, 255)
    assert cli.main([*words, f"figures={tmp_path}/page.html"]) == 2
    assert "figures=" in capsys.readouterr().err

    lines = (test / "responses.jsonl").read_text().splitlines(keepends=True)
    (test / "responses.jsonl").write_text("".join(lines[:-1]))
    assert cli.main(words) == 0
    assert "responses.jsonl" in capsys.readouterr().err
