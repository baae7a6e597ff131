"""`rlhf status` and `rlhf report` keep only what they show."""

import random
import re
from dataclasses import replace
from unittest import mock

import pytest

from rlhf_cli.commands import status
from rlhf_cli.commands.report.brief import read_briefly
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.results import key_metric
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.common import lines
from rlhf_cli.common.files import write_rows
from rlhf_cli.options.schema.stages.info import REWARD
from tests.support.memory import peak_bytes
from tests.support.report_cases import make_run

METRICS = {  # in training, and in an evaluation
    "sft": ("loss", "eval_loss"),
    "rm": ("loss", "eval_accuracy"),
    "ppo": ("objective/scores", "eval_reward"),
    "distill": ("distill/reverse_kl", "eval_kl_per_token"),
}


def logged(stage, num_steps, evaluated):
    training, held_out = METRICS[stage]
    for step in range(num_steps + 1):
        line = {"step": step, training: 1 + step if step else None}
        yield line | ({held_out: step / 100, f"{held_out}_stderr": (1 + step) / 1000} if step in evaluated else {})


@pytest.mark.parametrize("stage", METRICS)
def test_the_ends_of_the_metrics_give_the_result_of_the_whole_file(stage, tmp_path):
    rng = random.Random(0)
    path = make_run(tmp_path / "run", stage, [])
    for _ in range(60):
        evaluated = rng.sample(range(20), rng.randrange(5))
        manifest = {"stage": stage, "code_changes": [{"step": rng.randrange(20)}] * rng.randrange(2)}
        if evaluated and rng.randrange(2):
            best = rng.choice(evaluated)
            name = "best_step" if stage in ("sft", "rm") else "best_iteration"
            manifest["metrics"] = {name: best, "iterations": 20, METRICS[stage][1]: best / 100}
        write_rows(path / "metrics.jsonl", logged(stage, 20, evaluated))
        with mock.patch("rlhf_cli.commands.report.runs.manifest_of", return_value=manifest):
            brief = read_briefly(path, "run")
        whole = replace(brief, lines=list(logged(stage, 20, evaluated)))
        assert (key_metric(brief), brief.last(*REWARD)) == (key_metric(whole), whole.last(*REWARD))


def test_status_reads_neither_responses_nor_the_middle_of_the_metrics(tmp_path, capsys):
    path = make_run(tmp_path / "run", "ppo", list(logged("ppo", 1005, range(0, 1001, 10))))
    write_rows(path / "responses.jsonl", [{"prompt": "a", "response": "b", "sample": 0}] * 100)
    with mock.patch.object(lines, "_row", wraps=lines._row) as parse:
        status.main([str(path)])
    assert "reward 0.000 → 10.000" in capsys.readouterr().out
    assert parse.call_count == 1 + 6


def test_status_keeps_no_manifest_or_metrics_that_it_does_not_show(tmp_path):
    unshown = {"note": "x" * 100_000}
    for number in range(40):
        make_run(tmp_path / f"run{number}", "ppo", [{"step": 1, "eval_reward": 1.0} | unshown], manifest=unshown)
    status.main([str(tmp_path / "run0")])
    assert peak_bytes(status.main, [str(tmp_path)]) < 2e6  # of 8 MB


def test_a_report_keeps_only_the_texts_that_it_shows(tmp_path):
    path = make_run(tmp_path / "run", "generate", [])
    rows = ({"prompt": f"{'p' * 10_000} {i}", "response": f"{i} {'r' * 10_000}", "sample": 0} for i in range(600))
    write_rows(path / "responses.jsonl", rows)
    page = render([read_run(path, "run")])
    numbers = [str(number) for number in range(0, 600, 100)]
    assert re.findall(r"ppp (\d+)</p>", page) == numbers
    assert re.findall(r"(\d+) r+</p>", page) == numbers
    peak = peak_bytes(lambda: render([read_run(path, "run")]))
    (path / "responses.jsonl").unlink()
    assert peak - peak_bytes(lambda: render([read_run(path, "run")])) < 1e6  # of 12 MB
