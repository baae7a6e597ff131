"""Sweeps with -m: their runs, directories and previews."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
import yaml

from rlhf_cli.cli import main
from rlhf_cli.commands.sweep.command import preview_sweep, run_sweep, split
from rlhf_cli.commands.sweep.plan import plan_sweep
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.show import show_config
from rlhf_cli.distributed.process import request_stop
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.options.schema.bare_paths import with_quoted_paths
from rlhf_cli.reporting.next_commands import without_next_commands
from rlhf_cli.runs.directory import freeze
from tests.support.run_files import write_manifest

pytestmark = pytest.mark.usefixtures("any_hub_name")

INPUTS = ["model.path=org/name", "data.path=rows.jsonl"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    Path("rows.jsonl").write_text('{"text": "a"}\n')
    Path("a.yaml").write_text("run_dir: from_a\noptim: {lr: 0.1}\n")
    Path("b.yaml").write_text("run_dir: from_b\noptim: {lr: 0.2}\n")
    Path("conf/size").mkdir(parents=True)
    Path("conf/size/1.10.yaml").write_text("# @package _global_\ntrain: {seed: 10}\n")
    Path("conf/size/big.yaml").write_text("# @package _global_\ntrain: {seed: 20}\n")


@pytest.fixture
def sweep(monkeypatch):
    """sweep(*words) -> the composed values of the runs that are started, by directory."""

    def started(*words):
        runs = {}

        def run(composed, run_dir):
            runs[str(run_dir)] = composed.values
            run_dir.mkdir(parents=True, exist_ok=True)
            return job.Outcome(0, run_dir)

        monkeypatch.setattr(job, "run_composed", run)
        assert run_sweep("sft", [*INPUTS, *words]) == 0
        return runs

    return started


@pytest.mark.parametrize(
    ("word", "values"),
    [
        ("+key=1.10, 007", ["1.10", "007"]),
        ("++key='a,b',\"1\",c\\,d", ["'a,b'", '"1"', "c\\,d"]),
        ("group@package=choice(a, [b, c])", ["a", "[b, c]"]),
        ("key={a: 1, b: [2, 3]},${f:x,y},null", ["{a: 1, b: [2, 3]}", "${f:x,y}", "null"]),
        ("key=range(1,3)", ["1", "2"]),
        ("key=sort(2,1)", ["1", "2"]),
        ("key=s/lr=1,~/b", ["s/lr=1", "~/b"]),
        ("key=[s/lr=1,b],[c]", ["[s/lr=1,b]", "[c]"]),
        ("conf='a b.yaml',é.yaml", ["a b.yaml", "é.yaml"]),
    ],
)
def test_swept_values_stay_as_typed_and_in_their_place(word, values):
    key = word.partition("=")[0]
    assert split(["x=1", word, "y=2"]) == [["x=1", f"{key}={value}", "y=2"] for value in values]


def test_words_with_one_value_are_not_swept():
    fixed = ["a={Frage}, {Antwort}", "b=[a.jsonl,b.csv]", "c='a,b'", "d=x=1,y=2", "e=[s/lr=1,s/lr=2]", "~f"]
    fixed += ["g=Grüße, Welt", "h=http://host/a=1,2", "--config-dir=a,b"]
    assert split([*fixed, "sweep.parallel=2"]) == [fixed]


@pytest.mark.parametrize("word", ["x=interval(0,1)", "x=glob(*)", "x=range(0)", "sweep.parallel=0", "sweep.paralel=2"])
def test_an_impossible_sweep_is_rejected(word):
    with pytest.raises(ConfigError) as caught:
        run_sweep("sft", [word])
    assert [problem.key for problem in caught.value.problems] == [word.partition("=")[0]]


@pytest.mark.parametrize(
    ("words", "alone"),
    [
        ("conf=a.yaml train.seed=1,2", {f"from_a/train.seed={n}": f"conf=a.yaml train.seed={n}" for n in (1, 2)}),
        ("conf=a.yaml,b.yaml", {"from_a": "conf=a.yaml", "from_b": "conf=b.yaml"}),
        ("conf=a.yaml,b.yaml run_dir=s", {"s/conf=a.yaml": "conf=a.yaml", "s/conf=b.yaml": "conf=b.yaml"}),
        ("run_dir=x +run_dir=s optim.lr=1,2", {"s/optim.lr=1": "optim.lr=1", "s/optim.lr=2": "optim.lr=2"}),
        ("run_dir=s optim.lr=3 optim.lr=1,2", {"s/optim.lr=1": "optim.lr=1", "s/optim.lr=2": "optim.lr=2"}),
        ("run_dir=s optim.lr=1,2 optim.lr=3", {"s/run_1": "optim.lr=3"}),
        (
            "--config-dir=conf +size=1.10,big run_dir=s",
            {"s/size=1.1": "train.seed=10", "s/size=big": "train.seed=20"},
        ),
        (
            "--config-dir=conf +size@_global_=1.10,big run_dir=s/${train.seed}",
            {"s/10": "train.seed=10", "s/20": "train.seed=20"},
        ),
        ("+vars.x=1,2 train.seed=${vars.x} run_dir=s/${vars.x}", {"s/1": "train.seed=1", "s/2": "train.seed=2"}),
        ("run_dir=s data.cache_dir=${run_dir}/c", {"s/run_1": "data.cache_dir=s/run_1/c"}),
    ],
)
def test_each_run_equals_the_same_run_started_alone(sweep, words, alone):
    expected = {
        run_dir: compose_stage("sft", [*INPUTS, *own.split(), f"run_dir={run_dir}"]).values
        for run_dir, own in alone.items()
    }
    assert sweep(*words.split()) == expected


def test_run_dir_is_expanded(sweep, tmp_path):
    assert list(sweep("run_dir=~/s")) == [f"{tmp_path}/home/s/run_1"]


def test_all_runs_share_one_time(sweep):
    runs = sweep("run_dir=s/${now:%S_%f}", "data.cache_dir=s/${now:%S_%f}", "train.seed=1,2")
    (base,) = {values["data"]["cache_dir"] for values in runs.values()}
    assert list(runs) == [f"{base}/train.seed=1", f"{base}/train.seed=2"]


def test_runs_with_the_same_config_are_pointed_out(sweep, capsys):
    sweep("run_dir=s", "optim.lr=1,2", "optim={lr: 3}")
    assert "1 (optim.lr=1) and 2 (optim.lr=2) have the same config" in capsys.readouterr().err


def test_directories_are_distinct_and_stay_when_values_are_added(sweep):
    def directories(*words):
        return {values["model"]["path"]: run_dir for run_dir, values in sweep("run_dir=s", *words).items()}

    first = directories("model.path=a/b_c,x/y", "train.seed=range(1)")
    assert first == {"a/b_c": "s/model.path=a_b_c", "x/y": "s/model.path=x_y"}
    second = directories("model.path=a_b/c,x/y,a/b_c,a_b/c_1", "train.seed=range(1)")
    assert first.items() < second.items()
    assert len(set(second.values())) == 4
    assert set(first.values()) < set(sweep("run_dir=s", "model.path=a/b_c,x/y", "train.seed=range(2)"))


@pytest.mark.parametrize(
    ("text", "readable"),
    [
        ("[s/optim.lr=1e-05_train.seed=1, s/é,b]", "['s/optim.lr=1e-05_train.seed=1','s/é',b]"),
        ("[{path: ${oc.env:HOME}/lr=1, label: 'a,b=c,d'}]", "[{path:'${oc.env:HOME}/lr=1', label: 'a,b=c,d'}]"),
        *((text, text) for text in ["s/lr=1", "a=1,b=2", "[a=1],[b]", "[{path=a}]", "['a=1', b\\=2]", "{a}={b}"]),
    ],
)
def test_directories_in_lists_and_mappings_get_quotes(text, readable):
    assert with_quoted_paths(text) == readable


def test_a_sweep_names_the_problems_of_all_its_runs_once():
    words = ["model.path=nowhere/a", "data.path=nowhere.jsonl", "optim.lr=abc,1e-5,${nothing}", "run_dir=sweep"]
    with pytest.raises(ConfigError) as caught:
        run_sweep("sft", words)
    assert sorted(problem.key for problem in caught.value.problems) == ["data.path", "optim.lr", "optim.lr"]
    assert "(in the run optim.lr=abc)" in str(caught.value)
    assert not Path("sweep").exists()


def test_the_inputs_of_finished_runs_are_left_to_the_runs(sweep):
    write_manifest(Path("s/run_1"), {"status": "complete"})
    freeze(Path("s/run_1"), compose_stage("sft", [*INPUTS, "data.path=deleted.jsonl"]).values)
    assert list(sweep("run_dir=s", "data.path=deleted.jsonl")) == ["s/run_1"]


def test_a_sweep_runs_every_combination_and_prints_a_table(monkeypatch, capsys):
    def run(composed, run_dir):
        """The second rate is rejected, in a directory with the metrics of another config."""
        metrics = {"loss": 0.5 + composed.config.train.seed, "eval_accuracy": 0.75}
        write_manifest(run_dir, {"status": "complete", "metrics": metrics})
        freeze(run_dir, composed.values)
        return job.Outcome(2 * (composed.config.optim.lr == 0.001), run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    assert run_sweep("sft", [*INPUTS, "run_dir=sweep", "optim.lr=0.01,1e-3", "train.seed=0,1"]) == 1
    rows = [json.loads(line) for line in Path("sweep/sweep.jsonl").read_text().splitlines()]
    assert [(row["run_dir"], row["exit_code"]) for row in rows[::2]] == [
        ("sweep/optim.lr=0.01_train.seed=0", 0),
        ("sweep/optim.lr=0.001_train.seed=0", 2),
    ]
    assert [" ".join(line.split()) for line in capsys.readouterr().err.splitlines()[-6:]] == [
        "setting seeds loss eval_accuracy notices",
        "optim.lr=0.01 2 1.0000 ± 0.5000 0.7500",
        "optim.lr=0.001 0 - - failed",
        "failed with exit code 2: optim.lr=0.001 train.seed=0",
        "failed with exit code 2: optim.lr=0.001 train.seed=1",
        "next: rlhf report sweep",
    ]
    with without_next_commands():
        run_sweep("sft", [*INPUTS, "run_dir=in_script", "optim.lr=0.01,1e-3"])
    assert capsys.readouterr().err.splitlines()[-1] == "failed with exit code 2: optim.lr=0.001"


def test_one_more_value_joins_the_earlier_runs(monkeypatch, capsys):
    def run(composed, run_dir):
        write_manifest(run_dir, {"stage": "sft", "status": "complete", "metrics": {"loss": composed.config.optim.lr}})
        freeze(run_dir, composed.values)
        return job.Outcome(0, run_dir)

    def closing(*words):
        with without_next_commands():
            assert run_sweep("sft", [*INPUTS, *words, "train.seed=0,1"]) == 0
        return [line.split()[:-1] for line in capsys.readouterr().err.rpartition("notices\n")[2].splitlines()]

    def names():
        return [Path(json.loads(line)["run_dir"]) for line in Path("moved/sweep.jsonl").read_text().splitlines()]

    monkeypatch.setattr(job, "run_composed", run)
    closing("run_dir=sweep", "optim.lr=0.1,0.2")
    Path("sweep").rename("moved")
    assert closing("run_dir=moved", "optim.lr=3e-1") == [[f"optim.lr={lr}", "2"] for lr in (0.1, 0.2, 0.3)]
    expected = [Path(f"moved/optim.lr={lr}_train.seed={seed}") for lr in (0.1, 0.2, 0.3) for seed in (0, 1)]
    assert names() == expected
    closing("run_dir=moved", "optim.lr=0.1,0.2,3e-1")
    assert names() == expected
    assert "train.max_steps=7" in closing("run_dir=moved", "optim.lr=0.4", "train.max_steps=7")[-1]


def test_earlier_runs_with_one_name_in_several_folders_keep_their_rows(monkeypatch):
    def run(composed, run_dir):
        write_manifest(run_dir, {"stage": "sft", "status": "complete", "metrics": {"loss": composed.config.optim.lr}})
        freeze(run_dir, composed.values)
        return job.Outcome(0, run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    words = [*INPUTS, "run_dir=lr${optim.lr}/seed${train.seed}", "optim.lr=0.1,0.2"]
    for seeds in ("0,1", "2,3"):
        assert run_sweep("sft", [*words, f"train.seed={seeds}"]) == 0
    rows = map(json.loads, Path("lr0.1/sweep.jsonl").read_text().splitlines())
    assert sorted((row["run"], row["run_dir"], row["metrics"]["loss"]) for row in rows) == [
        (f"optim.lr={lr} train.seed={seed}", f"lr{lr}/seed{seed}", lr) for lr in (0.1, 0.2) for seed in range(4)
    ]


@pytest.mark.parametrize("num_held_out", [0, 16])
def test_a_sweep_that_cannot_be_ranked_says_so_before_it_starts(num_held_out, notice_handler):
    words = [*INPUTS, "reward.sources=[{type: math}]", "optim.lr=0.1,0.2", "run_dir=s"]
    plan_sweep("grpo", [*words, *[f"data.num_held_out={num_held_out}"] * bool(num_held_out)])
    assert [notice.name for notice in notice_handler.notices] == ([] if num_held_out else ["sweep"])


def test_a_signal_after_the_last_step_of_a_run_stops_the_sweep_once(monkeypatch):
    def run(composed, run_dir):
        write_manifest(run_dir, {"status": "complete"})
        if composed.config.train.seed == 1:
            request_stop(run_dir, signal.SIGTERM)
        return job.Outcome(0, run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    words = [*INPUTS, "run_dir=s", "train.seed=1,2"]
    assert run_sweep("sft", words) == 128 + signal.SIGTERM
    assert not Path("s/train.seed=2").exists()
    assert run_sweep("sft", words) == 0


@pytest.mark.parametrize("flag", ["--dry-run", "--cfg=job"])
def test_a_flag_that_starts_no_run_shows_each_run_and_writes_nothing(flag, monkeypatch, capsys):
    monkeypatch.setattr(job, "dry_run", show_config)
    assert main(["sft", "-m", "train.seed=11,12", "run_dir=s", flag]) == 0
    shown = capsys.readouterr().out
    runs = [(values["run_dir"], values["train"]["seed"]) for values in yaml.safe_load_all(shown)]
    assert runs == [("s/train.seed=11", 11), ("s/train.seed=12", 12)]
    assert "sweep 2/2: train.seed=12" in shown
    assert not Path("s").exists()


def test_a_preview_reports_the_problems_of_all_runs():
    with pytest.raises(ConfigError) as caught:
        preview_sweep("sft", ["optim.lr=abc,def"], show_config)
    assert ["abc" in problem.message for problem in caught.value.problems] == [True, False]


def test_a_sweeps_directories_need_no_quotes_in_lists(sweep):
    first, second = sweep("optim.lr=0.1,0.2", "run_dir=s")
    composed = compose_stage(
        "evaluate", [f"evaluate.policies=[{first},{second}]", f"reward.sources=[{{path: {first}}}]"]
    )
    assert composed.problems == []
    assert composed.config.evaluate.policies == ["s/optim.lr=0.1", "s/optim.lr=0.2"]
    assert composed.config.reward.sources[0].path == first
    (problem,) = compose_stage("sft", ["sweep.parallel=2"]).problems
    assert "add -m" in problem.message
