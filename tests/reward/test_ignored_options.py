"""Reward options that no source of a run reads are rejected or logged."""

import json
from dataclasses import fields
from typing import get_args

import pytest
import torch
import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.ignored import request_warnings, unused_options
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig, build, to_dict
from rlhf_cli.options.schema.source_options import ignored_options
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.reward.source import ScoredText
from tests.support.http_server import Server, verdict
from tests.support.reward_models import write_decoder
from tests.support.run_files import write_config

SERVER = "{type: http, url: 'http://localhost:1/score'}"
MODEL = "{path: some/model}"


@pytest.mark.parametrize(
    ("stage", "sources", "words", "keys"),
    [
        ("grpo", SERVER, ["reward.normalize=true"], []),
        ("ppo", SERVER, ["conf=quickstart"], []),
        ("raft", SERVER, ["conf=quickstart"], ["reward.normalize"]),
        ("score", "{type: math}", ["reward.batch_size=2"], []),
        ("ppo", SERVER, ["reward=normalized", "reward.moments=running", "reward.batch_size=2"], []),
        ("ppo", f"{MODEL}, {SERVER}", ["reward=normalized"], ["reward.normalize"]),
        ("ppo", MODEL + ", {type: math}", ["reward=normalized", "reward.batch_size=2"], []),
        ("grpo", "{type: math}", ["reward.batch_size=2"], ["reward.batch_size"]),
        ("ppo", MODEL, ["reward.rules=[{pattern: a, action: discard, score: 3}]"], ["reward.rules[0].score"]),
        ("score", "{path: some/model, sees: response, template: hh}", [], ["reward.sources[0].template"]),
        ("score", "{path: some/model, revision: v1}", [], []),
        ("score", "{path: ., revision: v1}", [], ["reward.sources[0].revision"]),
        ("ppo", "{type: function, function: a.b, tokenizer: some/model}", [], ["reward.sources[0].tokenizer"]),
        ("ppo", "{type: function, function: a.b, sandbox: bwrap}", [], ["reward.sources[0].sandbox"]),
        ("ppo", f"{MODEL}, {SERVER}", ["reward.sources.1.show_reasoning=false"], ["reward.sources[1].show_reasoning"]),
        ("score", "{type: math, max_length: null, sees: dialogue, url: null}", [], ["reward.sources[0].sees"]),
        ("score", "{path: some/model, sees: response, images: read}", [], ["reward.sources[0].images"]),
        ("score", "{path: some/model, show_reasoning: false}", [], []),
    ],
)
def test_an_option_that_no_source_reads_is_named(stage, sources, words, keys):
    composed = compose_stage(stage, [f"reward.sources=[{sources}]", *words])
    assert not composed.problems
    found = [*request_warnings(composed.config), *unused_options(composed.config, composed.origin.merged.own_values)]
    assert [problem.key for problem in found] == keys


@pytest.mark.parametrize(
    ("stage", "word"),
    [
        *((stage, "reward.normalize=true") for stage in ("score", "evaluate", "raft", "distill")),
        ("raft", "reward=normalized"),
        ("raft", "conf=quickstart reward.clip=5"),
        ("ppo", "reward=normalized reward.moments=manifest"),
    ],
)
def test_a_new_run_that_cannot_normalize_is_rejected(stage, word):
    problems = compose_stage(stage, [f"reward.sources=[{SERVER}]", *word.split()]).problems
    assert [problem.key for problem in problems] == ["reward.normalize"]


@pytest.mark.parametrize("line", ["reward: normalized", "reward: {normalize: true, clip: 5}"])
def test_only_a_shared_layer_may_normalize_in_vain_and_then_it_clips_nothing(line, tmp_path):
    def compose(stage, text):
        (tmp_path / "own.yaml").write_text(text)
        return compose_stage(stage, [f"conf={tmp_path}/own.yaml", f"reward.sources=[{SERVER}]"])

    for text in line, f"stages: {{ppo: {{}}, raft: {{{line}}}}}":
        assert [problem.key for problem in compose("raft", text).problems] == ["reward.normalize"]
    ppo, raft = (compose(stage, f"{line}\nstages: {{ppo: {{}}, raft: {{}}}}") for stage in ("ppo", "raft"))
    assert (ppo.config.reward.clip, raft.config.reward.clip, raft.problems) == (5, None, [])


@pytest.mark.parametrize("stage", ["ppo", "raft"])
def test_a_stored_run_resumes_without_normalization(stage, tmp_path):
    words = [f"reward.sources=[{SERVER}]", "reward=normalized", f"run_dir={tmp_path}"]
    values = compose_stage(stage, words).values
    values["reward"]["moments"] = "manifest"
    write_config(tmp_path, values)
    (tmp_path / "metrics.jsonl").write_text(json.dumps({"step": 1}))
    resumed = compose_stage(stage, words)
    assert not resumed.problems
    assert not resumed.config.reward.has_running_moments


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
def test_rewards_without_a_model_are_normalized_before_clipping(stage):
    config = compose_stage(stage, [f"reward.sources=[{SERVER}]", "reward=normalized"]).config
    raw = {"http": torch.tensor([100.0, 160.0], dtype=torch.float64)}
    scores = shape(config.scoring, raw, [Response("a")] * 2).score
    assert scores.tolist() == [-1, 1]  # mean 130, std 30


def length(prompts, responses):
    return [100.0 + len(response) for response in responses]


def test_a_function_cannot_be_normalized():
    with pytest.raises(ConfigError, match="normalize"):
        open_reward(length, normalize=True)


def optional_reference(prompts, responses, solution=None):
    return list(map(float, solution))


def any_column(completions, **columns):
    return list(map(float, columns["reference"]))


@pytest.mark.parametrize("function", [optional_reference, any_column])
def test_the_named_reference_reaches_a_function_that_does_not_require_it(function):
    source = {"type": "function", "function": f"{__name__}.{function.__name__}", "reference": "gold"}
    rewards = open_rewards(build(RewardConfig, {"sources": [source]}), torch.device("cpu"))
    (scores,) = rewards.score([ScoredText((Message("user", "?"),), "a", {"gold": "7"})]).by_source.values()
    assert scores.tolist() == [7]


def test_a_copy_of_a_stored_config_names_no_option_in_vain(tmp_path):
    values = compose_stage("score", [f"reward.sources=[{MODEL}, {SERVER}]"]).values
    (tmp_path / "copy.yaml").write_text(yaml.safe_dump(values))
    composed = compose_stage("score", [f"conf={tmp_path}/copy.yaml"])
    assert list(unused_options(composed.config, composed.origin.merged.own_values)) == []


@pytest.mark.parametrize("kind", get_args(RewardSourceConfig.__annotations__["type"]))
def test_every_option_is_read_by_a_source_or_logged(kind, tmp_path):
    """This fails for a new option until the types that read it list it in their records, and only those."""
    server = Server()
    if kind == "judge":
        server.answers = [verdict("A")]
    if kind in ("model", "classifier"):
        write_decoder(tmp_path, labels=["bad", "good"])
    model = {"path": str(tmp_path), "label": "good", "template": "hh"}
    options = {
        "model": model,
        "classifier": model,
        "function": {"function": f"{__name__}.length"},
        "http": {"url": server.url},
        "judge": {"url": server.url, "model": "m", "mode": "rank", "use_reference": True},
        "code": {"sandbox": "none"},
    }
    config = build(RewardConfig, {"sources": [{"type": kind, **options.get(kind, {})}]})
    names = {field.name for field in fields(RewardSourceConfig)}
    warned = {name for name in names if list(ignored_options(config.sources, [{name: "any value"}]))}
    read = {"held_out_only", "verifier"}  # by the stages, for every type
    if kind in ("http", "judge"):
        read.add("dry_run_request")  # by the dry run

    class Recording(RewardSourceConfig):
        def __getattribute__(self, name):
            read.add(name)
            return super().__getattribute__(name)

    config.sources = [Recording(**to_dict(config.sources[0]))]
    columns = {"reference": "1", "tests": "assert f() == 1"}
    texts = [ScoredText((Message("user", "?"),), f"def f(): return {n}", columns, group=0) for n in (1, 2)]
    open_rewards(config, torch.device("cpu")).score(texts)
    assert names - read == warned
