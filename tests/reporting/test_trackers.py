"""What the trackers receive. MLflow and trackio write to their real local stores."""

import html
import json
import math
import os
import random
import re
import subprocess
import sys
import threading
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
from tensorboard.plugin_util import markdown_to_safe_html

from rlhf_cli.config import checks
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import checked
from rlhf_cli.options.schema import LoggingConfig
from rlhf_cli.reporting.metrics import MetricsLog, read_metrics
from rlhf_cli.reporting.tables import for_tensorboard
from rlhf_cli.reporting.trackers import delivery
from rlhf_cli.reporting.trackers.mlflow import MlflowTracker, accepted_name
from tests.support.http_server import Server
from tests.support.notices import record_notices


class WandbRun:
    """Like the real one, it drops rows that are logged below its own step counter."""

    def __init__(self):
        self.rows = []
        self.axes = {}
        self.counter = 0

    def define_metric(self, name, step_metric=None):
        self.axes[name] = step_metric

    def log(self, row, step=None):
        if step is None or step >= self.counter:
            self.rows.append(row)
            self.counter = self.counter + 1 if step is None else step

    def finish(self):
        pass


@pytest.fixture
def wandb_runs(monkeypatch):
    """The runs that a stand-in for the wandb package knows, by id."""
    runs = {}

    def init(settings, id=None, **options):
        assert settings["console"] == "off"
        return runs.setdefault(id or f"random {len(runs)}", WandbRun())

    monkeypatch.setitem(
        sys.modules, "wandb", SimpleNamespace(init=init, Settings=dict, __spec__=ModuleSpec("wandb", None))
    )
    monkeypatch.delenv("WANDB_RUN_ID", raising=False)
    return runs


def log_losses(run_dir, resumed_at, losses):
    log = MetricsLog(run_dir, LoggingConfig(wandb=True, tensorboard=False), resumed_at, "run", {})
    for step, loss in losses.items():
        log.write({"step": step, "loss": loss})
    log.close()


def test_a_resumed_run_continues_its_wandb_run_and_logs_repeated_steps(tmp_path, wandb_runs):
    log_losses(tmp_path, -1, {1: 4.0, 2: 3.0, 3: 2.0})
    log_losses(tmp_path, 1, {2: 3.5, 3: 2.5, 4: 1.5})  # killed after step 3, with a checkpoint at step 1
    (run,) = wandb_runs.values()
    assert {row[run.axes["*"]]: row["loss"] for row in run.rows} == {1: 4.0, 2: 3.5, 3: 2.5, 4: 1.5}


def test_runs_of_the_same_name_have_different_wandb_ids(tmp_path, wandb_runs):
    log_losses(tmp_path / "a" / "run", -1, {})
    log_losses(tmp_path / "b" / "run", -1, {})
    assert len(wandb_runs) == 2


def test_wandb_run_id_is_used_and_remembered(tmp_path, wandb_runs, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_ID", "mine")
    log_losses(tmp_path, -1, {})
    monkeypatch.delenv("WANDB_RUN_ID")
    log_losses(tmp_path, 5, {})
    assert list(wandb_runs) == ["mine"]


def open_wandb(run_dir, said):
    record_notices(said)
    return MetricsLog(run_dir, LoggingConfig(wandb=True, tensorboard=False), -1, "run", {})


@pytest.mark.parametrize("where", ["init", "log"])
def test_steps_are_sent_in_order_when_a_tracker_comes_back(where, tmp_path, wandb_runs, monkeypatch):
    has_failed = threading.Event()

    def fail(*args, **kwargs):
        has_failed.set()
        raise ConnectionError("https://user:hunter2@host/ is down")

    said = []
    with monkeypatch.context() as patch:
        patch.setattr(sys.modules["wandb"] if where == "init" else WandbRun, where, fail)
        log = open_wandb(tmp_path, said)
        log.write({"step": 1, "loss": 2.0})
        assert has_failed.wait(60)
        log.write({"step": 2, "loss": 1.0})
    log.close()
    (run,) = wandb_runs.values()
    assert run.rows == [{"step": 1, "loss": 2.0}, {"step": 2, "loss": 1.0}]
    (warning,) = said
    assert "logging.wandb" in warning
    assert "hunter2" not in warning


@pytest.mark.parametrize("where", ["init", "log"])
def test_a_tracker_that_hangs_blocks_nothing(where, tmp_path, wandb_runs, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(sys.modules["wandb"] if where == "init" else WandbRun, where, lambda *_, **__: released.wait())
    monkeypatch.setattr(delivery, "CLOSE_SECONDS", 0.1)
    said = []
    log = open_wandb(tmp_path, said)
    for step in (1, 2, 3):
        log.write({"step": step, "loss": 1.0})
    log.close()
    assert [line["step"] for line in read_metrics(tmp_path)] == [1, 2, 3]
    assert "3 steps" in said[-1]
    released.set()
    for thread in threading.enumerate():
        if thread.name == "logging.wandb":
            thread.join()


@pytest.fixture
def mlflow_client(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("MLFLOW_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")  # SQLite would need more packages
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "store").as_uri())
    return pytest.importorskip("mlflow").MlflowClient()


def log_to_mlflow(run_dir, lines, config=None, interrupted=False, **options):
    said = record_notices()
    settings = LoggingConfig(mlflow=True, tensorboard=False, **options)
    log = MetricsLog(run_dir, settings, lines[0]["step"] - 1, "run", config or {})
    for line in lines:
        log.write(line)
    log.close(interrupted)
    assert not said


def mlflow_runs(client, experiment="rlhf"):
    return client.search_runs([client.get_experiment_by_name(experiment).experiment_id])


def test_mlflow_gets_the_config_and_continues_its_run(tmp_path, mlflow_client):
    config = {
        "judge": {"url": "https://host/?key=hunter2"},
        "long": "x" * 7000,
        "many": dict.fromkeys(map(str, range(150))),
    }
    first = {"step": 1, "reward": 1.0, "reward/judge": math.nan, "pass@1": 0.5}
    log_to_mlflow(tmp_path / "run", [first], config | {"ranks": 1}, interrupted=True)
    assert mlflow_runs(mlflow_client)[0].info.status == "KILLED"
    log_to_mlflow(tmp_path / "run", [{"step": 2, "reward": 3.0}], config | {"ranks": 2})
    (run,) = mlflow_runs(mlflow_client)
    assert run.info.status == "FINISHED"
    assert run.data.params["judge.url"] == "https://host/?key=***"
    assert len(run.data.params) == 153
    assert run.data.metrics.keys() == {"reward", "reward.judge", accepted_name("pass@1")}
    history = mlflow_client.get_metric_history(run.info.run_id, "reward")
    assert [(metric.step, metric.value) for metric in history] == [(1, 1.0), (2, 3.0)]


def test_mlflow_follows_its_environment_variables(tmp_path, mlflow_client, monkeypatch):
    lines = [{"step": 1, "loss": 1.0}]
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", mlflow_client.create_experiment("by id"))
    log_to_mlflow(tmp_path / "a", lines)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "by name")
    log_to_mlflow(tmp_path / "b", lines)
    log_to_mlflow(tmp_path / "c", lines, mlflow_experiment="by option")
    monkeypatch.setenv("MLFLOW_RUN_ID", mlflow_runs(mlflow_client, "by id")[0].info.run_id)
    log_to_mlflow(tmp_path / "d", [{"step": 2, "loss": 0.5}])
    runs = [mlflow_runs(mlflow_client, name) for name in ("by id", "by name", "by option")]
    assert [run.data.metrics["loss"] for (run,) in runs] == [0.5, 1.0, 1.0]


def test_a_run_that_mlflow_no_longer_has_is_replaced(tmp_path, mlflow_client):
    log_to_mlflow(tmp_path / "run", [{"step": 1, "loss": 1.0}])
    mlflow_client.delete_run(mlflow_runs(mlflow_client)[0].info.run_id)
    log_to_mlflow(tmp_path / "run", [{"step": 2, "loss": 2.0}])
    (tmp_path / "run/mlflow_run_id.txt").write_text("0" * 32)
    log_to_mlflow(tmp_path / "run", [{"step": 3, "loss": 3.0}])
    assert sorted(run.data.metrics["loss"] for run in mlflow_runs(mlflow_client)) == [2.0, 3.0]


def test_a_failing_mlflow_server_leaves_the_random_generator_alone(tmp_path, mlflow_client, monkeypatch):
    server = Server()
    server.answers = [(503, "down")]
    monkeypatch.setenv("MLFLOW_TRACKING_URI", server.url)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    tracker = MlflowTracker(tmp_path, None, "run", {})
    monkeypatch.setattr(tracker, "_experiment_id", lambda: "0")  # the mock answers POST only
    state = random.getstate()
    with pytest.raises(Exception, match="503"):
        tracker.connect()
    assert len(server.asked) == 1
    assert random.getstate() == state


def test_mlflow_accepts_every_name(mlflow_client):
    names = ["perf/tokens_per_s", "pass@1", "pass#1", "a//b", "../x", "/a", "a/", "a/./b", "x" * 300, "x" * 301]
    accepted = [accepted_name(name) for name in names]
    assert accepted[0] == names[0]
    assert len(set(accepted)) == len(names)
    run_id = mlflow_client.create_run(mlflow_client.create_experiment("names")).info.run_id
    for name in accepted:
        mlflow_client.log_metric(run_id, name, 1.0)
    assert mlflow_client.get_run(run_id).data.metrics.keys() == set(accepted)


# In a process of its own, since trackio reads its directory on import and leaves threads behind.
TRACKIO = """
import json, pathlib, sys
from rlhf_cli.reporting.trackers import delivery, open_trackers
from rlhf_cli.options.schema import LoggingConfig
from trackio.sqlite_storage import SQLiteStorage as store

for folder, step in (("a", 1), ("a", 2), ("b", 7)):
    config = {"url": "https://host/?key=hunter2"}
    (tracker,) = open_trackers(pathlib.Path(folder), LoggingConfig(trackio=True), "run", config)
    tracker.put(step, {"pass@1": step / 10})
    delivery.close_all([tracker], False)
runs = [
    [store.get_run_config("rlhf", name)["url"], [[row["step"], row["pass@1"]] for row in store.get_logs("rlhf", name)]]
    for name in (run["name"] for run in store.get_run_records("rlhf"))
]
print(json.dumps(sorted(runs)))
"""


@pytest.mark.skipif(find_spec("trackio") is None, reason="trackio is not installed")
def test_trackio_gets_the_config_and_continues_its_run(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TRACKIO_")}
    variables |= {"TRACKIO_DIR": str(tmp_path / "store"), "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    done = subprocess.run([sys.executable, "-c", TRACKIO], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    url = "https://host/?key=***"
    assert json.loads(done.stdout.splitlines()[-1]) == [[url, [[1, 0.1], [2, 0.2]]], [url, [[7, 0.7]]]]


@pytest.mark.parametrize("tracker", ["wandb", "mlflow", "trackio"])
def test_a_missing_package_is_rejected_before_the_start(tracker, monkeypatch):
    monkeypatch.setattr(checks, "find_spec", lambda name: None)
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage("sft", ["conf=quickstart", f"logging.{tracker}=true"]))
    assert [problem.key for problem in caught.value.problems] == [f"logging.{tracker}"]


def test_tensorboard_shows_responses_literally():
    responses = [
        "2*3*4",
        "def __init__(self):\n\n\treturn  1",
        "Code:\n```python\nx = a | b\n```\n# Title",
        r"\{1, 2\} \\ &amp; &#10;",
        "![x](y.png) <b>x</b> </code></pre></td></table>",
        "",
    ]
    page = markdown_to_safe_html(for_tensorboard(["response"], [[text] for text in responses]))
    cells = re.findall(r"<code>([^<]*)</code>", page)
    assert [html.unescape(cell) for cell in cells] == responses
