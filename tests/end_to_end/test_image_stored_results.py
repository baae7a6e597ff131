"""Stored responses and scores are reused only for the inputs that they were made from."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

from rlhf_cli.data.kept_images import keep_image
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Episode, Response, Sample
from rlhf_cli.rollout.storage import response_row, sample_of
from tests.support.http_server import Server
from tests.support.image_data import images_of
from tests.support.image_families import write_image, write_image_model
from tests.support.rl_cases import rows
from tests.support.stage_cases import run_stage, write_rows


def stages(ranks, runs):
    for name, run_dir, overrides in runs:
        run_stage(name, ranks, run_dir, overrides)


@pytest.fixture
def run(run_on_ranks):
    def run(*runs):
        run_on_ranks(1, f"{__name__}:stages", runs=[(name, str(folder), words) for name, folder, words in runs])

    return run


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    """A policy, and a file with one prompt whose image has an absolute path."""
    folder = tmp_path_factory.mktemp("inputs")
    data = write_rows(folder / "prompts.jsonl", [{"prompt": "What?", "image": write_image(folder, 0).path}])
    return write_image_model(folder / "policy"), data


def test_evaluate_scores_again_when_a_source_no_longer_gets_the_images(inputs, run, tmp_path):
    policy, data = inputs
    server = Server()
    server.answers = [lambda request: {"rewards": [float("images" in request)]}]
    words = [f"evaluate.policies=[{policy}]", f"data.path={data}", "generation.max_new_tokens=1"]
    sources = [f"reward.sources=[{{type: http, url: '{server.url}', images: {mode}}}]" for mode in ("read", "ignore")]
    run(*(("evaluate", tmp_path, [*words, source]) for source in sources))
    assert [row["score"] for row in rows(tmp_path / "responses.jsonl")] == [0]


def test_ignored_images_stay_ignored_in_later_stages(inputs, run, tmp_path):
    policy, data = inputs
    (tmp_path / "reward.py").write_text("def f(prompts, responses, image): return [len(path) for path in image]")
    generate = [f"model.path={policy}", f"data.path={data}", "data.images=ignore", "generation.max_new_tokens=4"]
    source = f"reward.sources=[{{type: function, path: {tmp_path / 'reward.py'}, function: f}}]"
    run(("generate", tmp_path / "generate", generate))
    assert images_of(tmp_path / "generate") == [()]
    run(("score", tmp_path / "score", [f"data.path={tmp_path / 'generate'}", source]))
    assert images_of(tmp_path / "score" / "scores.jsonl") == [()]
    (row,) = rows(tmp_path / "score" / "scores.jsonl")
    path = rows(data)[0]["image"]
    assert (row["ignored_image"], row["score"]) == (path, len(path))


def test_ignored_keys_of_a_message_stay_ignored_in_later_stages(inputs, run, tmp_path):
    policy, data = inputs
    path = rows(data)[0]["image"]
    asked = {"role": "user", "content": "What?"}
    prompts = [{"prompt": [asked | {"image": path}]}, {"prompt": [asked | {"images": [path]}]}]
    options = [f"model.path={policy}", f"data.path={write_rows(tmp_path / 'prompts.jsonl', prompts)}"]
    run(("generate", tmp_path / "run", [*options, "data.images=ignore", "generation.max_new_tokens=4"]))
    assert images_of(tmp_path / "run") == [(), ()]
    assert rows(tmp_path / "run" / "responses.jsonl")[1]["prompt"][0]["ignored_images"] == [path]


def test_ignored_keys_in_the_sides_of_a_scored_pair_stay_ignored(inputs, run, tmp_path):
    call = {"role": "assistant", "tool_calls": [{"name": "screenshot"}]}
    result = {"role": "tool", "content": "done", "image": rows(inputs[1])[0]["image"]}
    pair = {"prompt": "What?", "chosen": [call, result, {"role": "assistant", "content": "A cat."}], "rejected": "No."}
    (tmp_path / "reward.py").write_text("def f(prompts, responses): return [0] * len(prompts)")
    source = f"reward.sources=[{{type: function, path: {tmp_path / 'reward.py'}, function: f}}]"
    data = write_rows(tmp_path / "pairs.jsonl", [pair])
    run(("score", tmp_path / "score", [f"data.path={data}", "data.images=ignore", source]))
    assert images_of(tmp_path / "score" / "scores.jsonl") == [()]


def test_a_stored_episode_has_no_field_for_images_and_reads_back_equal():
    asked = (Message("user", "Hi"),)
    prompt = Prompt(np.arange(3), asked, "Hi", {}, "")
    episode = Episode(asked, (Message("assistant", "Ay"),), (), None, {})
    sample = replace(Sample.from_response(prompt, Response(np.arange(2), "Ay", 2, "length")), episode=episode)
    line = json.dumps(response_row(sample))
    restored = sample_of(prompt, json.loads(line)).episode
    assert (restored.prompt, restored.messages) == (episode.prompt, episode.messages)
    assert "images" not in line


@pytest.mark.parametrize("file", ["responses.jsonl", "samples/iteration_01/selected.jsonl"])
def test_the_results_of_a_moved_run_are_read_with_its_images(tmp_path, file):
    image = keep_image(write_image(tmp_path, 0), tmp_path / "run")
    (tmp_path / "run" / file).parent.mkdir(parents=True, exist_ok=True)
    write_rows(tmp_path / "run" / file, [{"prompt": "?", "response": "!", "image": image.path}])
    shutil.move(tmp_path / "run", tmp_path / "moved")
    assert images_of(tmp_path / "moved" / file) == [(image,)]
