"""Rows and functions in memory, in place of files."""

from __future__ import annotations

import json
from pathlib import Path

import datasets
import pytest
from PIL import Image

from rlhf_cli import api, cli
from rlhf_cli.api.inputs import with_files
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.errors import ConfigError, RunFailed
from rlhf_cli.options import schema
from rlhf_cli.reward import open_reward
from rlhf_cli.store.manifest import read_manifest
from tests.support.tables import read_rows

ROWS = [
    {"prompt": "${oc.env:HOME} ???", "response": "007"},
    {"prompt": "a\u2028b 日本", "response": "null"},
]


def length(prompts, responses):
    return [float(len(response)) for response in responses]


def scoring(run_dir, rows=ROWS, function=length):
    config = api.compose("score", [])
    config.run_dir = run_dir
    config.data.path = rows
    config.reward.sources = [function]
    return config


def read_back(rows, tmp_path):
    with with_files(scoring(tmp_path / "run", rows)) as config:
        return config.data.path, [row.values for row in read_rows(open_source(config.data, config.data.path), {})]


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_rows_are_read_as_they_were_given(tmp_path):
    path, rows = read_back(ROWS, tmp_path)
    assert rows == ROWS
    reversed_twice = datasets.Dataset.from_list(ROWS[::-1]).select([1, 0]).with_format("numpy")
    assert read_back(reversed_twice, tmp_path) == (path, ROWS)


def test_a_dataset_with_images_is_named_after_its_content(tmp_path):
    def with_image(color):
        Image.new("RGB", (2, 2), color).save(tmp_path / "image.png")
        rows = datasets.Dataset.from_list([{"prompt": "What?", "image": str(tmp_path / "image.png")}])
        return read_back(rows.cast_column("image", datasets.Image()), tmp_path)

    path, (row,) = with_image("red")
    assert row["image"]["bytes"] == (tmp_path / "image.png").read_bytes()
    assert with_image("red")[0] == path != with_image("blue")[0]


@pytest.mark.parametrize(
    ("rows", "named"),
    [
        ([ROWS[0], "text"], r"rows\[1\]"),
        ([{"prompt": "a", "extra": {1: 2}}], "extra"),
        ([{"prompt": b"a"}], "bytes"),
        (iter(ROWS), "iterator"),
        (datasets.DatasetDict(train=datasets.Dataset.from_list(ROWS)), "DatasetDict"),
        (datasets.Dataset.from_list(ROWS).with_transform(dict), "transform"),
    ],
)
def test_other_values_are_rejected_and_leave_nothing(tmp_path, rows, named):
    with pytest.raises(ConfigError, match=rf"^data\.path: .*{named}"):
        api.score(scoring(tmp_path / "runs" / "run", rows))
    assert not list(tmp_path.iterdir())


def test_every_option_that_takes_rows_or_a_function(tmp_path):
    config = api.compose("grpo", [f"run_dir={tmp_path / 'run'}"])
    config.data.path = [ROWS, Path("more.jsonl")]
    config.data.eval_path = config.eval.tax_path = config.ppo.ptx.data.path = ROWS
    config.reward.sources = [{"function": length, "weight": 2}, schema.RewardSourceConfig(function=length)]
    config.ppo.loss = config.ppo.advantage = config.environment.factory = length
    config.environment.tools = [length]

    with with_files(config) as stored:
        file, rows = sorted(map(str, (tmp_path / "run.inputs").iterdir()))

    assert stored.data.path == [rows, Path("more.jsonl")]
    assert stored.data.eval_path == stored.eval.tax_path == stored.ppo.ptx.data.path == rows
    entry = {"type": "function", "path": file, "function": "length"}
    assert stored.reward.sources == [entry | {"weight": 2}, schema.RewardSourceConfig(**entry)]
    assert stored.environment.tools == [entry]
    assert (stored.environment.path, stored.environment.factory) == (file, "length")
    assert stored.ppo.loss == stored.ppo.advantage == f"{file}:length"
    assert (config.data.eval_path, config.reward.sources[1].function) == (ROWS, length)  # the caller's is unchanged


@pytest.mark.usefixtures("forked_rank")
def test_the_same_inputs_are_no_change_and_others_are_rejected(tmp_path):
    run_dir = api.score(scoring(tmp_path / "run"))
    scores = [json.loads(line) for line in (run_dir / "scores.jsonl").read_bytes().splitlines()]
    assert [row["score"] for row in scores] == [3, 4]
    before = files(tmp_path)

    api.score(scoring(run_dir, [dict(row) for row in ROWS]))
    with pytest.raises(ConfigError, match=r"data\.path"):
        api.score(scoring(run_dir, ROWS[:1]))
    with pytest.raises(ConfigError, match=r"reward\.sources"):
        api.score(scoring(run_dir, function=lambda prompts, responses: [0.0] * len(responses)))
    assert files(tmp_path) == before


def failing_at(iteration):
    def reward(completions, trainer_state, **others):
        if trainer_state.global_step == iteration:
            raise ValueError("a bug")
        return [float(len(text)) for text in completions]

    return reward


@pytest.mark.usefixtures("quick_rank")
def test_a_fixed_function_resumes_with_edited_and_starts_again_with_redo(tmp_path, policy):
    run_dir = tmp_path / "run"

    def train(function, *more):
        sizes = ["grpo.rollout_batch_size=4", "grpo.samples_per_prompt=2", "generation.max_new_tokens=4"]
        config = api.compose("grpo", [*sizes, "grpo.num_iterations=2", "launch.num_processes=1", *more])
        config.run_dir = run_dir
        config.model.path = policy
        config.data.path = [{"prompt": "what is this?"}, {"prompt": "what is that?"}]
        config.reward.sources = [function]
        api.grpo(config)

    with pytest.raises(RunFailed):
        train(failing_at(1))
    started = read_manifest(run_dir)["started"]
    before = files(tmp_path)
    with pytest.raises(ConfigError, match="resume=edited"):
        train(failing_at(None))
    with pytest.raises(ConfigError, match=r"optim\.eps"):
        train(failing_at(None), "resume=edited", "optim.eps=0.5")
    assert files(tmp_path) == before

    train(failing_at(None), "resume=edited")
    assert (read_manifest(run_dir)["status"], read_manifest(run_dir)["started"]) == ("complete", started)
    train(failing_at(None), "resume=redo")  # no change
    assert cli.main(["grpo", f"run_dir={run_dir}"]) == 0
    assert read_manifest(run_dir)["started"] == started

    before = files(tmp_path / "run.inputs")
    train(failing_at(9), "resume=redo")
    assert read_manifest(run_dir)["started"] > started
    assert before.items() < files(tmp_path / "run.inputs").items()  # the replaced run keeps its files


def test_open_reward_calls_a_function_in_this_process(tmp_path):
    seen = []
    scorer = open_reward(lambda prompts, responses: [seen.append(response) or 1.0 for response in responses])
    assert (scorer.score(["a"], ["b"]), seen) == ([1.0], ["b"])
    assert open_reward(function=length).score(["a"], ["four"]) == [4.0]
