"""A run whose unchanged files now give other rows compares nothing with the old ones, and keeps its best weights."""

import json

import pytest
from safetensors.torch import load_file

from rlhf_cli.commands.report.runs import read_runs
from rlhf_cli.common.files import write_json
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest, update_manifest
from tests.support.handoff_models import Variant, write_model
from tests.support.handoff_runs import Project, eval_losses
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture
def project(tmp_path, run_on_ranks):
    return Project(tmp_path, run_on_ranks)


@pytest.fixture
def words(project):
    policy = write_model(project.folder / "policy", Variant("transformers", "newline"))
    paths = [f"data.{name}={project.folder}/rows.jsonl" for name in ("path", "eval_path")]
    return [f"model.path={policy}", *paths, "train.save_every=1", "train.eval_every=1", "optim.lr=0.01"]


def write_data(project, stage, num_rows):
    chosen = "response" if stage == "sft" else "chosen"
    rows = [{"prompt": f"Say {i}", chosen: "yes" + "!" * i} for i in range(num_rows)]
    write_rows(project.folder / "rows.jsonl", [row if stage == "sft" else row | {"rejected": "no"} for row in rows])


def parse_otherwise(project, stage, num_rows, write=write_data):
    """As if the run had been interrupted under a parser that got its rows from today's file."""
    write(project, stage, num_rows)
    (source,) = open_sources(SourceConfig(), str(project.folder / "rows.jsonl"))
    path = project.folder / stage / "data.json"
    stored = json.loads(path.read_text())
    record = stored["datasets"]["data"]
    for entry in record["sources"]:
        entry |= {"digest": source.digest} if entry["path"] == source.path else {}
    record |= {"parser": "0.1.0/3", "entry": f"{record['digest']}-3"}
    write_json(path, stored)
    update_manifest(path.parent, status="running")


def newest_state(run_dir):
    return saved_state(max(run_dir.glob("checkpoints/step_*")))


def assert_has_weights(folder, weights):
    saved = load_file(folder / "model.safetensors")
    assert len(saved) == len(weights)
    assert all(saved[name].equal(weights[name]) for name in weights)


@pytest.mark.parametrize("stage", ["sft", "rm", "dpo", "kto"])
@pytest.mark.exhaustive_cases("dpo", "kto")
def test_a_supervised_run_beyond_its_new_end_evaluates_again(stage, project, words):
    # Only the first candidate beats this margin.
    words += ["train.max_steps=null", "train.epochs=1", "train.early_stopping.patience=9"]
    words += ["train.early_stopping.min_delta=100"]
    write_data(project, stage, 12)
    run_dir = project.run(stage, *words)
    best_step = newest_state(run_dir)["best_step"]
    best = load_file(run_dir / f"checkpoints/best_{best_step:08d}/weights.safetensors")
    logged = read_metrics(run_dir)[-1]
    assert best_step < logged["step"]
    parse_otherwise(project, stage, 3)

    project.run(stage, *words)

    metrics = read_manifest(run_dir)["metrics"]
    assert metrics["best_step"] == logged["step"]
    assert metrics["eval_loss"] == eval_losses(run_dir)[logged["step"]] != logged["eval_loss"]
    assert "eval_loss_before" not in metrics
    assert [line["loss"] for line in read_metrics(run_dir) if line["step"] == logged["step"]] == [logged["loss"]]
    assert_has_weights(run_dir / "earlier_best_model", best)


@pytest.mark.parametrize(
    ("stage", "split"), [("rm", "data.eval_path={}"), ("ppo", "data.eval_path={}"), ("sft", "data.eval_path=null")]
)
@pytest.mark.exhaustive_cases("sft-*")
def test_a_run_continues_without_evaluation_on_rows_that_it_trains_on(stage, split, project, words):
    """Its training data now has all rows of its evaluation file, or its last rows are others."""

    def write(project, stage, numbers, name="rows.jsonl"):
        rows = [{"prompt": f"Say {i}", "chosen": "yes", "rejected": "no"} for i in numbers]
        return write_rows(project.folder / name, rows)

    (project.folder / "reward.py").write_text("def score(prompts, responses):\n    return list(map(len, responses))\n")
    words += [split.format(write(project, stage, [8, 9], "eval.jsonl"))]
    words += {
        "sft": ["data.validation_split_percentage=25", "train.early_stopping.patience=9"],
        "rm": [],
        "ppo": [f"reward.sources=[{{type: function, path: {project.folder}/reward.py, function: score}}]"],
    }[stage]
    length = "ppo.num_iterations" if stage == "ppo" else "train.max_steps"
    write(project, stage, range(8))
    run_dir = project.run(stage, *words, f"{length}=2")
    parse_otherwise(project, stage, range(9, -1, -1), write)

    for steps in (3, 4):
        project.run(stage, *words, f"{length}={steps}")
        manifest = read_manifest(run_dir)
        update_manifest(run_dir, status="running")

    assert (manifest["status"], len(manifest["data_changes"])) == ("complete", 1)
    assert [source["kept"] for source in manifest["data"]] == [10]
    evaluated = [line["step"] for line in read_metrics(run_dir) if {"eval_loss", "eval_reward"} & line.keys()]
    assert max(evaluated) == 1
    assert not {"eval_loss", "eval_accuracy", "eval_reward", "eval_gain"} & manifest["metrics"].keys()


def test_a_started_run_keeps_pairs_whose_missing_prompt_a_new_run_rejects(project, words):
    def write(project, stage, num_rows, text="x"):
        rows = [{"chosen": f"yes {i}", "rejected": "no", "source": text} for i in range(num_rows)]
        write_rows(project.folder / "rows.jsonl", rows)

    write(project, "rm", 8, text="")
    run_dir = project.run("rm", *words, "train.max_steps=1")
    parse_otherwise(project, "rm", 8, write)

    project.run("rm", *words, "train.max_steps=2")

    record = json.loads((run_dir / "data.json").read_text())["datasets"]["data"]
    assert (record["options"], record["sources"][0]["kept"]) == ({"allow_missing_prompt": True}, 8)


def test_a_supervised_run_forgets_its_evaluations_once(project, words):
    write_data(project, "sft", 12)
    words += ["train.early_stopping.patience=9", "train.early_stopping.min_delta=100"]
    words += ["train.eval_every=5", "train.log_every=5"]
    run_dir = project.run("sft", *words, "train.max_steps=2")
    (run_dir / "metrics.jsonl").write_text("")  # like a step that was not logged
    parse_otherwise(project, "sft", 5)

    for length in (3, 4):
        project.run("sft", *words, f"train.max_steps={length}")
        update_manifest(run_dir, status="running")

    assert list(eval_losses(run_dir)) == [2, 3, 4]
    assert (newest_state(run_dir)["best_step"], newest_state(run_dir)["earlier_best_step"]) == (2, None)


@pytest.mark.parametrize("stage", ["ppo", "raft", "distill"])
@pytest.mark.exhaustive_cases("raft", "distill")
def test_an_rl_run_pairs_no_results_of_other_prompts(stage, project, words):
    (project.folder / "reward.py").write_text(
        "calls = []\n\ndef score(prompts, responses):\n"
        "    calls.append(None)\n    return [len(calls) + len(set(text)) / 100 for text in responses]\n"
    )
    if stage == "distill":
        words += [f"distill.teacher={write_model(project.folder / 'teacher', Variant('transformers', 'newline'))}"]
    else:
        words += [f"reward.sources=[{{type: function, path: {project.folder}/reward.py, function: score}}]"]
    write_data(project, stage, 8)
    run_dir = project.run(stage, *words, f"{stage}.num_iterations=2")
    best = [load_file(path) for path in run_dir.glob("checkpoints/best_00000001/weights.safetensors")]
    parse_otherwise(project, stage, 5)

    for length in (3, 4):
        project.run(stage, *words, f"{stage}.num_iterations={length}")
        metrics = read_manifest(run_dir)["metrics"]
        update_manifest(run_dir, status="running")

    assert [name for name in metrics if "gain" in name or (name.endswith("_before") and name != "eval_kl_before")] == []
    assert [line["step"] for line in read_metrics(run_dir)] == [0, 1, 2, 3, 4]
    assert read_runs([run_dir])[0].comparable_from == 2
    if stage != "distill":
        assert_has_weights(run_dir / "earlier_best_policy", *best)
