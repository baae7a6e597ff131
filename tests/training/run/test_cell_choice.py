"""A run whose code has got cells that were both text and values resumes only with one of the two."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import plan_for
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.runs.directory import acquire
from rlhf_cli.runs.manifest import begin
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.stages.score.rows import located_rows
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.run.data.cell_choice import require_cell_types
from tests.support.rl_cases import Runs
from tests.support.stored_runs import take_directory
from tests.support.tables import write_table

CODE = """
def takes(prompts, responses, target):
    return [float(isinstance(cell, str)) for cell in target]

def ignores(prompts, responses):
    return [0.0] * len(responses)
"""
TAKES = "reward.sources=[{type: function, path: code.py, function: takes}]"
COMMAND = ["data.path=a.csv", TAKES, "run_dir=run"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("code.py").write_text(CODE)


def as_released(run_dir):
    path = run_dir / "manifest.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"schema_version": 2, "started_by": "0.10.0"}))


def store(cell, *words, is_released=True):
    """Leave an unfinished run of `rlhf score`, and return its config."""
    write_table(Path("a.csv"), [["prompt", "response", "target"], ["a", "b", cell]])
    composed = compose_stage("score", [*COMMAND, *words])
    take_directory(Path("run"), "new", composed.values, composed.origin).close()
    begin(Path("run"), composed.values, 1)
    Path("run/metrics.jsonl").write_text("{}\n")
    if is_released:
        as_released(Path("run"))
    return composed.config


def resume(config):
    values = StoredRun.open(Path("run")).config
    acquire(StoredRun.open(Path("run")), values, is_new=False).close()
    begin(Path("run"), values, 1)
    sources = open_sources(config.data, config.data.path)
    list(located_rows(config.data, sources))
    run = SimpleNamespace(config=config, run_dir=Path("run"))
    require_cell_types(run, [source.as_info() for source in sources], open_rewards(config.reward, None).sources)


@pytest.mark.parametrize("cell", ["4", "TRUE", "1.50"])
def test_it_asks_at_every_start(cell):
    config = store(cell)
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"target.*cell_types=text.*cell_types=typed"):
            resume(config)


@pytest.mark.parametrize(
    ("cell", "words", "is_released"),
    [
        ("4", [], False),
        ("007", [], True),
        ("four", [], True),
        ("4", [TAKES.replace("takes", "ignores")], True),
        ("4", ["reward.sources=[{type: http, url: 'http://127.0.0.1:9'}]"], True),
        ("4", ["data.cell_types=typed"], True),
    ],
)
def test_any_other_run_resumes(cell, words, is_released):
    resume(store(cell, *words, is_released=is_released))
    assert read_manifest(Path("run"))["status"] == "running"


@pytest.mark.parametrize(("option", "asks"), [("factory", True), ("agent", True), ("tools", False)])
def test_an_environment_or_an_agent_gets_every_column(option, asks):
    data = store("4").data
    environment = SimpleNamespace(**{"factory": None, "agent": None, option: "f"})
    run = SimpleNamespace(config=SimpleNamespace(data=data, environment=environment), run_dir=Path("run"))
    try:
        require_cell_types(run, [{"cell_types": {"target": "numbers"}}])
    except ConfigError:
        assert asks
    else:
        assert not asks


@pytest.mark.parametrize("resume_mode", ["auto", "redo"])
@pytest.mark.parametrize(
    ("before", "is_released", "status", "accepts"),
    [
        ("auto", True, "interrupted", True),
        ("auto", False, "interrupted", False),
        ("typed", True, "failed", False),
    ],
)
def test_only_such_a_run_accepts_the_option(before, is_released, status, accepts, resume_mode):
    store("4", f"data.cell_types={before}", is_released=is_released)
    update_manifest(Path("run"), status=status)
    plan = plan_for(compose_stage("score", [*COMMAND, "data.cell_types=text", f"resume={resume_mode}"]))
    assert (plan.state == "unfinished") == accepts


def test_a_run_that_always_got_text_keeps_it():
    store("4")
    path = Path("run/config.yaml")
    path.write_text(path.read_text().replace("cell_types: auto", "cell_types: legacy"))
    plan = plan_for(compose_stage("score", [*COMMAND, "resume=redo"]))
    assert (plan.state, plan.values["data"]["cell_types"]) == ("unfinished", "text")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_training_stops_before_an_iteration_and_continues_with_the_chosen_type(run_on_ranks, tmp_path):
    table = write_table(tmp_path / "a.csv", [["prompt", "target"], *([f"say {n}", n] for n in range(40))])
    words = [f"data.path={table}", TAKES.replace("code.py", f"{tmp_path}/code.py"), "train.save_every=1"]
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    runs.run(run_dir, *words, "ppo.num_iterations=1")
    as_released(run_dir)
    assert "data.cell_types=text" in runs.run(run_dir, *words, "ppo.num_iterations=2", refused=True)
    runs.run(run_dir, *words, "ppo.num_iterations=2", "data.cell_types=text")
    assert [line["reward/function"] for line in read_metrics(run_dir) if "reward/function" in line] == [0, 1]
