"""Tools and environments through the stages, with a random policy that calls tools."""

from __future__ import annotations

import io
import json
import shutil
import sys

import pytest
import torch

from rlhf_cli import cli
from rlhf_cli.commands import chat
from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import DialogueRow, Message, split_episode
from rlhf_cli.errors import ConfigError, DataError
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.rollout.storage import sample_of
from rlhf_cli.stages.annotate import stage as annotate
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.raft import algorithm as raft
from rlhf_cli.store.manifest import read_manifest, update_manifest
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support.agent_cases import write_agents
from tests.support.data_tokenizers import byte_bpe
from tests.support.ranks import RankFailed
from tests.support.rl_cases import Runs, assert_same_run, lines, rows, weights
from tests.support.stage_cases import run_stage, write_rows
from tests.support.tool_cases import write_calling_policy, write_tools
from tests.support.vllm_cases import python as python

pytestmark = pytest.mark.distributed


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("episodes")
    write_tools(root)
    write_agents(root)
    write_calling_policy(root / "caller")
    write_rows(root / "tasks.jsonl", [{"prompt": f"Task {n}.", "start": n % 3} for n in range(10)])
    return root


def words(root, environment=False):
    tools = f"environment.tools=[{{path: {root}/tools.py, function: add}}]"
    chosen = [f"environment.path={root}/tools.py", "environment.factory=Counter"] if environment else [tools]
    return [f"data.path={root}/tasks.jsonl", "generation.max_new_tokens=160", "environment.max_turns=3", *chosen]


def source(root, function):
    return f"reward.sources=[{{type: function, path: {root}/tools.py, function: {function}}}]"


def stage(ranks, name, run_dir, overrides):
    return run_stage(name, ranks, run_dir, overrides)


@pytest.fixture(scope="module")
def run(root, run_on_ranks):
    def run(name, folder, *overrides):
        run_on_ranks(
            1, "tests.end_to_end.test_episode_stages:stage", name=name, run_dir=str(root / folder), overrides=overrides
        )
        return root / folder

    return run


@pytest.fixture(scope="module")
def ppo(root, run_on_ranks):
    runs = Runs("ppo", root / "ppo", run_on_ranks)
    runs.policy = root / "caller"
    return runs


@pytest.mark.slow
@pytest.mark.parametrize("method", ["grpo", "ppo"])
@pytest.mark.exhaustive_cases("ppo")
def test_ranks_agree_and_a_killed_run_resumes_bitwise(method, ppo, root, tmp_path):
    options = [*words(root, environment=True), source(root, "value"), f"method={method}", "ppo.num_iterations=2"]
    options += ["ppo.rollout_batch_size=8", "ppo.ppo_epochs=1", "train.micro_batch_size=2", "train.save_every=1"]
    options += ["ppo.samples_per_prompt=4", "logging.log_samples_every=1"]
    ppo.run(tmp_path / "one", *options)
    first = lines(tmp_path / "one")[0]
    assert first["tools/add/calls"] > 0.5
    assert first["reward/function"] == pytest.approx(3 * first["reward/environment"])
    assert first["text/length"] < 20 < first["tools/result_tokens"], "results are not part of the length"
    ppo.run(tmp_path / "two", *options, ranks=2)
    for name, tensor in weights(tmp_path / "one").items():
        torch.testing.assert_close(weights(tmp_path / "two")[name], tensor, rtol=1e-3, atol=1e-4)
    ppo.run(tmp_path / "cut", *options, phase="generate", iteration=1, count=2, how="kill")
    ppo.run(tmp_path / "cut", *options)
    assert_same_run(tmp_path / "one", tmp_path / "cut", "model")
    write_report([tmp_path / "one"], tmp_path / "report.html")
    assert '<div class="result">' in (tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_vllm_samples_what_the_trainer_reads(ppo, root, python, tmp_path):
    engine = ["generation.engine=vllm", f"generation.vllm.python={python}"]
    ppo.run(tmp_path / "run", *words(root), source(root, "results"), *engine, "ppo.num_iterations=1")
    for line in lines(tmp_path / "run"):
        assert line["tools/calls"] > 0.5
        assert line["rollout/logprob_gap"] < 1e-4


def test_raft_trains_the_sampled_tokens_and_resumes_from_stored_episodes(root, run_on_ranks, tmp_path):
    runs = Runs("raft", tmp_path, run_on_ranks)
    runs.policy = root / "caller"
    options = [*words(root), source(root, "results"), "raft.num_iterations=1", "generation.stop=[]"]
    runs.run(tmp_path / "whole", *options)
    runs.run(tmp_path / "cut", *options, phase="score", how="kill")
    runs.run(tmp_path / "cut", *options)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    prompt = Prompt(None, (), "", {}, "")
    selected = [sample_of(prompt, row) for row in rows(tmp_path / "whole/samples/iteration_01/selected.jsonl")]
    assert all(len(response.episode.messages) > 1 for response in selected)
    tokenizer = byte_bpe()
    bundle = TokenizerBundle(tokenizer, resolve_template("chatml_tools", None, tokenizer), 0)
    for response in selected:
        found = raft.training_rows([response], bundle, False, 1024)
        sampled = response.text_ids.tolist()
        assert found.input_ids[found.trained].tolist()[: len(sampled)] == sampled
        assert found.trained.sum() <= response.num_sampled + 1  # the EOS that SFT adds


@pytest.mark.parametrize("data_changes", [[], [{"changes": ["by an earlier upgrade"]}]])
@pytest.mark.exhaustive_cases("data_changes0")
def test_raft_with_an_observation_resumes_in_the_middle_of_training(root, run_on_ranks, tmp_path, data_changes):
    runs = Runs("raft", tmp_path, run_on_ranks)
    runs.policy = root / "caller"
    options = [*words(root, environment=True), "raft.num_iterations=1", "raft.top_fraction=0.5", "generation.stop=[]"]
    options += ["environment.max_turns=2", "data.validation_split_percentage=0"]
    runs.run(tmp_path / "whole", *options)
    runs.run(tmp_path / "cut", *options, phase="tune", count=3)
    update_manifest(tmp_path / "cut", data_changes=data_changes)
    runs.run(tmp_path / "cut", *options)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    endings = [row["ending"] for row in rows(tmp_path / "cut/samples/iteration_01/generated.jsonl")]
    assert lines(tmp_path / "cut")[0]["tools/max_turns_rate"] == endings.count("turns") / len(endings) > 0


def test_generated_episodes_feed_the_other_stages(root, run):
    generated = run("generate", "generated", f"model.path={root}/caller", *words(root), "generate.samples_per_prompt=3")
    episodes = rows(generated / "responses.jsonl")
    num_results = [sum(message["role"] == "tool" for message in row["response"]) for row in episodes]
    assert max(num_results) > 1

    options = [f"model.path={root}/caller", "train.max_steps=1", "train.global_batch_size=8"]
    sft = run("sft", "sft", *options, f"data.path={generated}", "generation.num_prompts=0")
    data = read_manifest(sft)["data"][0]
    is_finished = [row["ending"] in ("eos", "stop") for row in episodes]
    assert data["kept"] >= sum(map(all, zip(is_finished, num_results, strict=True))) > 0
    assert data["dropped"]["unfinished response"] == is_finished.count(False)

    scored = run("score", "scored", f"data.path={generated}", source(root, "count"), "score.comparisons=true")
    assert [row["score"] for row in rows(scored / "scores.jsonl")] == num_results
    rankings = rows(scored / "comparisons.jsonl")
    for row in rankings:  # a response with tool results stays a list of messages, so that DPO does not train them
        for response, score in zip(row["responses"], row["scores"], strict=True):
            assert not score or sum(message["role"] == "tool" for message in response) == score
    assert read_manifest(run("dpo", "dpo", *options, f"data.path={scored}"))["data"][0]["kept"] > 0

    items = annotate.read_items(SourceConfig(path=str(generated)), AnnotationConfig(mode="rate"), print).items
    assert {item.prompt for item in items} == {f"Task {n}." for n in range(10)}
    shown = [item.responses[0] for item in items if "<tool_response>\n3\n" in item.responses[0].text]
    assert shown
    assert all(response.value in [row["response"] for row in episodes] for response in shown)


def test_evaluate_scores_episodes_with_the_environments_reward(root, run):
    policies = f"evaluate.policies=[{root}/caller,{shutil.copytree(root / 'caller', root / 'twin')}]"
    evaluated = run("evaluate", "evaluated", policies, *words(root, environment=True), "generation.temperature=1")
    for row in rows(evaluated / "responses.jsonl"):
        values = [int(m["content"]) for m in row["response"] if m["role"] == "tool" and m["content"].isdigit()]
        assert row["prompt"].endswith(f" From {row['start']}.")
        assert row["score"] == pytest.approx([row["start"], *values][-1] / 3) or row["ending"] in ("length", "turns")
    assert '"tools/turns"' in json.dumps(json.loads((evaluated / "evaluation.json").read_text()))


def test_an_environment_can_supply_the_whole_prompt(root, run):
    empty = write_rows(root / "empty.jsonl", [{"prompt": ""}])
    generated = run(
        "generate", "own", f"model.path={root}/caller", *words(root, environment=True), f"data.path={empty}"
    )
    assert [row["prompt"] for row in rows(generated / "responses.jsonl")] == [" From 0."]


def test_chat_shows_calls_and_results(root, monkeypatch, capsys):
    monkeypatch.setattr(chat, "quieten_libraries", lambda: None)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"One?\nTwo?\nThree?\n")))
    tools = f"environment.tools=[{{path: {root}/tools.py, function: add}}]"
    assert cli.main(["chat", str(root / "caller"), tools, "environment.max_turns=3", "max_new_tokens=200"]) == 0
    assert "<tool_response>\n3\n</tool_response>" in capsys.readouterr().out


def test_the_dry_run_tries_the_environment_and_its_rewards(root, capsys):
    options = [f"model.path={root}/caller", *words(root, environment=True)]
    dry_run(compose_stage("grpo", [*options, source(root, "value")]).config, 1)
    shown = capsys.readouterr().out
    for part in "act, add", "JSON in <tool_call>", "trial of function", "trial of environment":
        assert part in shown
    with pytest.raises(ConfigError, match=r"reward\.sources: is required: Silent has no get_reward"):
        dry_run(compose_stage("grpo", [*options, "environment.factory=Silent"]).config, 1)


def test_a_conversation_splits_before_the_calls_that_led_to_its_last_response():
    roles = ["user", "assistant", "user", "assistant", "tool", "tool", "assistant", "tool", "assistant"]
    messages = tuple(Message(role, str(number)) for number, role in enumerate(roles))
    assert split_episode(DialogueRow(messages)) == (messages[:3], messages[3:])
    assert split_episode(DialogueRow(messages, num_context=8)) == (messages[:8], messages[8:])
    assert split_episode(DialogueRow(messages[:3])) == (messages[:1], messages[1:2])


def agent_words(root, function):
    agent = [f"environment.agent={root}/own_agents.py:{function}", "environment.extra_prompt_tokens=64"]
    return [*words(root)[:-1], *agent]


@pytest.mark.exhaustive
def test_vllm_samples_what_the_trainer_reads_in_an_agents_sequences(ppo, root, python, tmp_path):
    """The samples depend on the order of the requests, so only a large batch is sure to have a rewritten history."""
    engine = ["generation.engine=vllm", f"generation.vllm.python={python}"]
    options = ["reward.sources=[]", "ppo.num_iterations=2", "ppo.lag=1", "ppo.rollout_batch_size=40"]
    ppo.run(tmp_path / "run", *agent_words(root, "reward"), *engine, *options)
    first, second = lines(tmp_path / "run")
    assert first["agent/sequences"] > 1
    assert first["rollout/logprob_gap"] < 1e-4
    assert second["samples"] == 80


@pytest.mark.exhaustive
def test_ppo_continues_past_the_rows_whose_first_request_is_oversized(ppo, root, tmp_path):
    options = ["reward.sources=[]", "ppo.num_iterations=2", "ppo.lag=1", "ppo.rollout_batch_size=6"]
    ppo.run(tmp_path / "run", *agent_words(root, "oversized"), *options)
    first, second = lines(tmp_path / "run")
    assert 0 < first["tools/crash_rate"] == first["agent/rejected_requests"] < 1
    assert second["samples"] == 12


def test_ppo_stops_if_no_episode_of_its_first_iteration_has_a_turn(ppo, root, tmp_path):
    options = ["reward.sources=[]", "ppo.num_iterations=1", "ppo.rollout_batch_size=6"]
    with pytest.raises(RankFailed, match=r"RunFailed: environment\.agent: .* 6 episodes"):
        ppo.run(tmp_path / "run", *agent_words(root, "malformed"), *options)
    assert not (tmp_path / "run/model").exists()


@pytest.mark.slow
@pytest.mark.exhaustive
def test_ppo_continues_past_agents_that_fail_before_a_request_until_all_do(ppo, root, tmp_path):
    write_agents(tmp_path)
    options = [*words(root)[:-1], f"environment.agent={tmp_path}/own_agents.py:retrieving", "reward.sources=[]"]
    options += ["ppo.num_iterations=1", "ppo.rollout_batch_size=10", "ppo.num_mini_batches=1", "train.save_every=1"]
    options += ["generation.max_new_tokens=4", "train.micro_batch_size=1"]
    ppo.run(tmp_path / "run", *options, ranks=2)
    (line,) = lines(tmp_path / "run")
    assert (line["tools/crash_rate"], line["agent/failed_starts"]) == pytest.approx((4 / 10, 3 * 4 / 10))
    (tmp_path / "outage").touch()
    with pytest.raises(RankFailed, match=r"JobFailed: .*no index") as stopped:
        ppo.run(tmp_path / "run", *options, "ppo.num_iterations=2", ranks=2)
    assert "OPENAI_BASE_URL" not in str(stopped.value), "the run has worked before it resumed"


def test_generate_stores_a_failed_start_only_if_other_episodes_work(root, run, tmp_path):
    write_agents(tmp_path)
    options = [f"model.path={root}/caller", *words(root)[:-1], "data.limit=3", "generation.max_new_tokens=4"]
    options.append(f"environment.agent={tmp_path}/own_agents.py:retrieving")
    (tmp_path / "outage").touch()
    with pytest.raises(RankFailed, match=r"JobFailed: .*no index"):
        run("generate", "agent_outage", *options)
    (tmp_path / "outage").unlink()
    generated = rows(run("generate", "agent_outage", *options) / "responses.jsonl")
    assert [row["ending"] == "crash" for row in generated] == [True, False, False]


def test_generate_and_evaluate_run_an_agent(root, run):
    options = [f"model.path={root}/caller", "generate.samples_per_prompt=3", "data.limit=4"]
    generated = run("generate", "agent_generated", *options, *agent_words(root, "answer"))
    episodes = rows(generated / "responses.jsonl")
    assert all(row["tools"] == [{"type": "function", "function": {"name": "add"}}] for row in episodes)
    assert any(message["role"] == "tool" for row in episodes for message in row["response"])
    evaluated = run("evaluate", "agent_evaluated", f"evaluate.policies=[{root}/caller]", *agent_words(root, "reward"))
    scored = rows(evaluated / "responses.jsonl")
    assert {row["score"] > 0 for row in scored if row["ending"] != "crash"} == {True}
    write_report([generated, evaluated], root / "agent.html")


def test_the_dry_run_tries_the_agent(root, capsys):
    options = [f"model.path={root}/caller", *agent_words(root, "reward")]
    dry_run(compose_stage("grpo", options).config, 1)
    assert "trial of environment" in capsys.readouterr().out
    (root / "idle.py").write_text("def run(row):\n    return 1.0\n")
    with pytest.raises(DataError, match=r"environment\.agent: .*idle\.py:run .*OPENAI_BASE_URL"):
        dry_run(compose_stage("grpo", [*options, f"environment.agent={root}/idle.py:run"]).config, 1)
    with pytest.raises(DataError, match=r"environment\.extra_prompt_tokens is 0"):
        dry_run(compose_stage("grpo", [*options, "environment.extra_prompt_tokens=0"]).config, 1)
