"""Agents with a scripted policy and real episode processes: tokens, sequences, retries, failures and the endpoint."""

from __future__ import annotations

import gc
import json
import os
import time
from dataclasses import replace
from textwrap import dedent

import psutil
import pytest
import torch

from rlhf_cli.common.files import write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.render.builtin_templates import CHATML_TOOLS
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import Message
from rlhf_cli.data.token_budget import TokenBudget
from rlhf_cli.environment import sessions
from rlhf_cli.environment.agent import chat, responses
from rlhf_cli.environment.agent.parameters import ApiError
from rlhf_cli.environment.agent.starts import StartCheck, check_in_file_order
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.metrics import episode_metrics
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import make_config, new_model
from rlhf_cli.options.schema import ArchConfig, SourceConfig
from rlhf_cli.reward.environment import episode_arguments
from rlhf_cli.reward.source import response_format, scored_response
from rlhf_cli.rollout.jobs import JobFailed
from rlhf_cli.rollout.storage import response_line, sample_of
from rlhf_cli.stages.raft.algorithm import training_rows
from rlhf_cli.stages.score.rows import scorable_rows
from rlhf_cli.training.rl.forward import CPU, predict_tokens, response_batches
from rlhf_cli.training.rl.micro_batches import Batching
from rlhf_cli.training.rl.responses import response_columns
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support import ROOT, chat_templates
from tests.support.agent_cases import write_agents
from tests.support.data_tokenizers import byte_bpe
from tests.support.http_server import Server
from tests.support.tool_cases import ScriptedEngine, call, functions, play

EXAMPLES = ROOT / "examples/agent"
ADDING = call("add", a=1, b=2)
SAMPLING = {"temperature": 1.0}
QUESTION = {"role": "user", "content": "Hi."}


@pytest.fixture(scope="module", autouse=True)
def no_process_is_left():
    before = set(psutil.Process().children(recursive=True))
    yield
    gc.collect()
    assert set(psutil.Process().children(recursive=True)) <= before


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    return write_agents(tmp_path_factory.mktemp("agents"))


def run(agents, *cases, environment=None, **options):
    """An episode for each pair of the agent's code and the policy's turns."""
    columns = [{"code": dedent(code)} for code, _ in cases]
    config = {"agent": f"{agents}:run", **(environment or {})}
    return play(config, [script for _, script in cases], columns=columns, **options)


def tokenizer_with(name):
    return chat_templates.with_template(chat_templates.TEMPLATES[name].replace("call>", "tool_call>"))


def tokens(sample):
    return sample.prompt_ids.tolist(), sample.response_ids.tolist(), sample.loss_mask.tolist(), sample.restarts


def answer(sample):
    return sample.episode.messages[-1].content


# --- client libraries


@pytest.mark.parametrize("library", ["openai", "agents_sdk", "langchain"])
@pytest.mark.exhaustive_cases("agents_sdk", "langchain")
def test_the_example_agents_train_the_tokens_of_environment_tools(library):
    """The template opens a reasoning block and renders the reasoning, which LangChain does not send back."""
    product = '<tool_call>\n{"name":"calculate","arguments":{"expression":"6 * 7"}}\n</tool_call>'
    both = call("calculate", expression="1 + 2") + call("calculate", expression="<|im_end|>")
    scripts = [
        [f"Hm.\n</think>\n\nI will see.{product}", f"More.\n</think>\n\n{both}", "So.\n</think>\n\nIt is 42."],
        ["Easy.\n</think>\n\n7"],
        [f"Again.\n</think>\n\n{product}"] * 3,
        ["Long. " * 200],
    ]
    options = {"tokenizer": tokenizer_with("opens"), "limit": 900}
    expected, _ = play(functions(EXAMPLES / "shared_tool.py", "calculate") | {"max_turns": 3}, scripts, **options)
    found, _ = play({"agent": f"{EXAMPLES}/with_{library}.py:run", "max_turns": 3}, scripts, **options)
    assert [sample.ending for sample in found] == ["stop", "stop", "turns", "length"]
    assert list(map(tokens, found)) == list(map(tokens, expected))
    assert [sample.value for sample in found] == [sample.value for sample in expected]
    assert [sample.columns["tools"] for sample in found] == [sample.columns["tools"] for sample in expected]
    assert found[0].episode.agent.num_mismatches == 2  # the spaces in the first call, at least


def test_streams_give_the_agents_sdk_the_same_turns_in_both_apis(tmp_path):
    code = """
        import sys
        sys.path.append({examples!r})
        from agents import Runner, set_default_openai_api
        from openai import OpenAI
        from with_agents_sdk import agent

        async def run(row):
            assert [model.id for model in OpenAI().models.list()] == ["policy"]
            set_default_openai_api(row["api"])
            stream = Runner.run_streamed(agent, row["prompt"])
            events = [event.data async for event in stream.stream_events() if event.type == "raw_response_event"]
            text = "".join(event.delta for event in events if event.type == "response.output_text.delta")
            return text + "|" + stream.final_output
    """
    # The example is imported once, which is enough for an agent that holds no client.
    (tmp_path / "streaming.py").write_text(dedent(code).format(examples=str(EXAMPLES)))
    script = ["<think>\nHm.\n</think>\n\nWait." + call("calculate", expression="6 * 7").replace("\n", ""), "It is 42."]
    columns = [{"api": "responses"}, {"api": "chat_completions"}]
    found, _ = play({"agent": f"{tmp_path}/streaming.py:run"}, [script] * 2, tokenizer_with("keeps"), columns)
    for sample in found:
        assert answer(sample) == "Wait.It is 42.|It is 42."
        assert sample.episode.messages[1].content == "42"
        assert not sample.restarts
    assert found[0].episode.agent.num_mismatches == 0


@pytest.mark.exhaustive
def test_smolagents_gives_a_sequence_for_each_turn():
    script = [call("calculate", expression="6 * 7"), call("final_answer", answer="42") + "Observation: made up"]
    config = {"agent": f"{EXAMPLES}/with_smolagents.py:run", "extra_prompt_tokens": 8000}
    (sample,), engine = play(config, [script])
    tokenizer = byte_bpe()
    first, second = sample.sequences
    assert [first.prompt_ids.tolist(), second.prompt_ids.tolist()] == [turn[1].tolist() for (turn,) in engine.rounds]
    assert tokenizer.decode(second.response_ids).endswith("</tool_call>Observation:")  # its stop string
    assert sample.is_finished
    format = response_format(tokenizer, resolve_template("chatml_tools", None, tokenizer))
    assert scored_response(sample, format).final_answer == "42"


# --- sequences


@pytest.fixture(scope="module")
def histories(agents):
    follow_up = "first = ask([user(task)]); ask([user(task), {}, user('And <|im_end|>?')])"
    delegating = """
        first = ask([user(task)], tools=[ADD])
        helper = ask([user(task + " Help.")])["content"]
        ask([user(task), first, {"role": "tool", "tool_call_id": "call00000", "content": helper}], tools=[ADD])
    """
    return run(
        agents,
        ("converse(row)", [ADDING, ADDING, "Six."]),
        ("converse(row, rewrites=True)", [ADDING, ADDING, "Six."]),
        (follow_up.format("first"), ["One.", "Two."]),
        (follow_up.format("first | {'content': 'Edited.'}"), ["One.", "Two."]),
        (delegating, [ADDING, "Three.", "Done."]),
        ("ask([user(task)]); ask([user(task)])", ["Heads.", "Tails."]),
        ("ask([user(task)], max_tokens=3); ask([user(task)], stop='il')", ["Heads.", "Tails."]),
    )


def test_a_query_continues_the_sequence_whose_messages_it_repeats(histories):
    samples, _ = histories
    decode = byte_bpe().decode
    assert [len(sample.sequences) for sample in samples] == [1, 3, 1, 2, 3, 2, 2]
    asked_again = "One.<|im_end|>\n<|im_start|>user\nAnd < |im_end|>?<|im_end|>\n<|im_start|>assistant\nTwo.<|im_end|>"
    assert decode(samples[2].response_ids) == asked_again
    assert decode(samples[4].sampled_ids) == f"{ADDING}<|im_end|>Three.<|im_end|>Done.<|im_end|>"  # the order for GAE
    calling, _, resumed = samples[4].sequences
    kept = [*calling.prompt_ids, *calling.response_ids]
    assert resumed.prompt_ids.tolist()[: len(kept)] == kept
    assert [decode(sequence.sampled_ids) for sequence in samples[6].sequences] == ["Hea", "Tail"]
    metrics = episode_metrics(samples[:2])
    assert (metrics["tools/turns"], metrics["tools/add/calls"], metrics["agent/sequences"]) == (3, 2, 2)
    assert metrics["agent/context_mismatch_rate"] == 0
    for sample in samples:
        stored = sample_of(sample.prompt, json.loads(response_line(0, sample)))
        assert (tokens(stored), stored.episode) == (tokens(sample), sample.episode)


@pytest.mark.parametrize("batching", [Batching(1), Batching(4), Batching(4, TokenBudget(900))])
def test_each_token_is_trained_in_the_context_that_it_was_sampled_from(histories, batching):
    samples, engine = histories
    samples = samples[:6]
    shape = ArchConfig(hidden_size=16, num_layers=1, num_heads=2)
    model = new_model(make_config(shape, byte_bpe(), 2048), torch.float32, 0).eval()
    expected = torch.zeros(len(samples), max(sample.num_sampled for sample in samples))
    for number, sample in enumerate(samples):
        turns = [(context, ids) for round in engine.rounds for who, context, ids in round if who == number]
        values = []
        for context, ids in turns:
            logits = model(torch.tensor([[*context, *ids]])).logits[0, len(context) - 1 : -1]
            values.append(logits.log_softmax(-1)[range(len(ids)), ids.tolist()].detach())
        expected[number, : sample.num_sampled] = torch.cat(values)
    keep_mask = (expected != 0) & (torch.rand(expected.shape, generator=torch.Generator().manual_seed(0)) < 0.7)

    enable_loss(model)
    found = torch.zeros_like(expected)
    ranks = type("OneRank", (), {"data_size": 1, "data_rank": 0, "device": CPU})
    counts = []
    for batch in response_batches(samples, range(len(samples)), 0, batching, ranks, keep_mask):
        found[batch.response_rows, batch.response_columns] += predict_tokens(model, batch, 1.0).logprobs.detach()
        counts += batch.counts
    torch.testing.assert_close(found, expected * keep_mask)
    assert len(counts) == sum(len(sample.sequences) for sample in samples)
    (empty,) = response_batches(samples, [], 0, batching, ranks, keep_mask)
    assert empty.counts == []


def test_raft_trains_a_row_for_each_sequence(histories):
    samples, engine = histories
    tokenizer = byte_bpe()
    bundle = TokenizerBundle(tokenizer, resolve_template("chatml_tools", None, tokenizer), 0)
    rows = training_rows([samples[1]], bundle, False, 2048)
    turns = [(context, ids) for round in engine.rounds for who, context, ids in round if who == 1]
    assert len(rows) == 3
    for number, (context, ids) in enumerate(turns):
        input_ids, trained = rows.row(number)
        assert input_ids[~trained].tolist() == context.tolist()
        assert input_ids[trained].tolist()[: len(ids)] == ids.tolist()


def scored(sample):
    tokenizer = byte_bpe()
    return scored_response(sample, response_format(tokenizer, resolve_template("chatml_tools", None, tokenizer)))


@pytest.mark.parametrize("edit", [{"arguments": '{"a": 7, "b": 2}'}, {"name": "sub"}])
def test_an_edited_tool_call_starts_a_sequence_that_shows_the_edit(agents, edit):
    code = f"""
        first = ask([user(task)], tools=[ADD])
        first["tool_calls"][0]["function"] |= {edit!r}
        ask([user(task), first, {{"role": "tool", "tool_call_id": "call00000", "content": "9"}}], tools=[ADD])
    """
    (sample,), _ = run(agents, (code, [ADDING, "Nine."]))
    _, second = sample.sequences
    assert (call("sub", a=1, b=2) if "name" in edit else call("add", a=7, b=2)) in byte_bpe().decode(second.prompt_ids)


def test_raft_trains_a_turn_as_sampled_if_the_agent_cut_it(agents):
    """A stop string can begin inside a token, and the policy did not end such a turn."""
    cases = [(f"ask([user(task)], stop={stop!r})", ["Heads."]) for stop in ("ad", None, "end")]
    cases.append(("while True: ask([user(task)], stop='ad')", ["Heads."]))
    samples, _ = run(agents, *cases, environment={"max_turns": 1})
    tokenizer = byte_bpe()
    bundle = TokenizerBundle(tokenizer, resolve_template("chatml_tools", None, tokenizer), 0)
    rows = training_rows(samples, bundle, False, 2048)
    texts = [tokenizer.decode(ids[trained]).strip() for ids, trained in map(rows.row, range(4))]
    assert texts == ["Head", "Heads.<|im_end|><|end|>", "Heads.<|im_end|><|end|>", "Head"]


@pytest.mark.parametrize("end", ["<|im_end|>", "<|end|>"])
def test_a_stop_string_does_not_match_inside_the_end_token(agents, end):
    (sample,), _ = run(agents, ("result = ask([user(task)], stop='end')['content']", ["Heads."]), end=end)
    assert answer(sample) == "Heads."


def test_rewards_get_no_tokens_of_a_later_sequences_prompt(histories):
    assert byte_bpe().decode(scored(histories[0][5]).response_ids) == "Heads.<|im_end|>Tails.<|im_end|>"


def test_an_agents_own_token_limit_truncates_only_the_answer_that_it_cuts(agents):
    short = "ask([user(task + ' Sure?')], max_tokens=1)"
    cases = [(f"result = ask([user(task)])['content']; {short}", ["It is 42.", "Yes."])]
    cases += [(code, ["Yes."]) for code in (short, f"result = {short}['content']", f"{short}; result = 1")]
    cases.append((f"result = {short}['content']; ask([user(task)])", ["Yes.", "Fine."]))
    cases.append((f"ask([user(task)]); {short}; result = 1", ["It is 42.", "Yes."]))
    cases.append(("for _ in range(2): ask([user(task)], max_tokens=6); result = 1", ["Hm.", "It is 42, I think."]))
    samples, _ = run(agents, *cases)
    assert [sample.ending for sample in samples] == ["stop", "length", "length", "length", "length", "stop", "length"]


def test_a_reward_model_reads_the_agents_answer_in_place_of_the_last_turn(agents, tmp_path):
    code = "ask([user(task)], tools=[ADD]); result = '42'"
    samples, _ = run(agents, (code, ["It is 42"]), (code, [ADDING]))
    texts = list(map(scored, samples))
    path = tmp_path / "responses.jsonl"
    write_rows(path, [response_columns(scored(sample), sample, "policy", 0) for sample in samples])
    stored = [text for _, (text,) in scorable_rows(SourceConfig(path=[str(path)]))]
    assert [text.transcript for text in stored] == [text.transcript for text in texts]
    for text in texts + stored:
        assert text.conversation.messages[1:] == (Message("assistant", "42"),)
    assert episode_arguments(texts)["messages"][0][1]["content"] == "It is 42"  # a function gets both


def test_a_stored_episode_keeps_the_agents_user_messages_in_its_response(agents, tmp_path):
    (sample,), _ = run(agents, ("ask([user(task), ask([user(task)]), user('Observation: 42')])", ["Look.", "42."]))
    path = tmp_path / "responses.jsonl"
    write_rows(path, [response_columns(scored(sample), sample, "policy", 0)])
    ((_, (stored,)),) = scorable_rows(SourceConfig(path=[str(path)]))
    assert [message.content for message in stored.messages] == ["Look.", "Observation: 42", "42."]


def test_a_turn_that_the_template_cannot_render_again_continues_its_sequence(agents):
    template = """{% for t in tools or [] %}{{ t.function.name }} {% endfor %}{% for m in messages %}
        {{- '<|im_start|>' + m.role + '\\n' }}{% if m.tool_calls and not m.content %}{% for c in m.tool_calls %}
        {{- '<tool_call>\\n' + {'name': c.function.name, 'arguments': c.function.arguments} | tojson }}
        {{- '\\n</tool_call>' }}{% endfor %}{% else %}{{ m.content }}{% endif %}{{ '<|im_end|>\\n' }}{% endfor %}
        {{- '<|im_start|>assistant\\n' if add_generation_prompt else '' }}"""
    case = ("converse(row)", [f"Let me add. {ADDING}", "3"])
    (sample,), _ = run(agents, case, tokenizer=chat_templates.with_template(template))
    assert (sample.ending, sample.restarts, sample.episode.agent.num_mismatches) == ("stop", (), 1)


def test_a_client_with_another_key_is_counted(agents, notice_handler):
    (sample,), _ = run(agents, ("post({}, key='of a judge'); ask([user(task)])", ["One."]))
    assert sample.episode.agent.num_rejected == 1
    assert "base_url" in str(notice_handler.notices)


def test_what_a_request_asks_for_in_vain_is_shown(agents, notice_handler):
    """By default, smolagents sends tool_choice=required, and the Agents SDK strict tools."""
    code = """
        tool = {"type": "function", "function": {"name": "add", "strict": True}}
        messages = [{"role": "system", "content": "Be brief."}, user(task)]
        ask(messages, tools=[tool], tool_choice="required", parallel_tool_calls=False)
    """
    template = "{% set messages = messages | rejectattr('role', 'eq', 'system') | list %}" + CHATML_TOOLS
    run(agents, (code, ["One."]), tokenizer=chat_templates.with_template(template))
    for subject in ("tool_choice=required", "strict=true", "parallel_tool_calls=false", "system message"):
        assert subject in str(notice_handler.notices)


def test_each_episode_imports_a_package_without_an_init_file_again(tmp_path):
    write_agents(tmp_path)
    (tmp_path / "own_lib").mkdir()
    (tmp_path / "agent_client.py").rename(tmp_path / "own_lib/client.py")
    code = "from own_lib import client\ndef run(row):\n    client.ask([client.user(row['prompt'])])\n"
    (tmp_path / "nested.py").write_text(code)
    samples, _ = play({"agent": f"{tmp_path}/nested.py:run"}, [["One."], ["Two."]])
    assert [sample.text for sample in samples] == ["One.", "Two."]


# --- retries and timeouts


def waiting_for(path):
    """An engine that generates nothing until the agent has created this file, as during an update."""

    class Waiting(ScriptedEngine):
        def collect(self):
            while len(self.rounds) == 1 and not path.exists():
                path.with_name("is_waiting").touch()
                time.sleep(0.01)
            return super().collect()

    return Waiting


def test_a_retried_request_adds_no_turn(agents, tmp_path):
    code = f"""
        body = {{"messages": [user(task)]}}
        first = post(body)
        assert post(body, headers={{"x-stainless-retry-count": "1"}}) == first
        try:
            ask([user(task + " More.")], timeout=0.05)
        except TimeoutError:
            time.sleep(0.05)
            Path({str(tmp_path / "timed_out")!r}).touch()
        result = ask([user(task + " More.")])["content"]
    """
    (sample,), _ = run(agents, (code, ["One.", "Two.", "Three."]), engine_class=waiting_for(tmp_path / "timed_out"))
    assert (sample.ending, sample.text) == ("stop", "One.\nTwo.")


def test_an_agent_whose_client_gives_up_runs_again_and_loses_no_turn(agents, tmp_path):
    code = f"""
        flag = Path({str(tmp_path / "timed_out")!r})
        first = ask([user(task)])
        try:
            result = ask([user(task), first, user("More.")], timeout=None if flag.exists() else 0.05)["content"]
        finally:
            time.sleep(0.05)
            flag.touch()
    """
    (sample,), _ = run(agents, (code, ["One.", "Two."]), engine_class=waiting_for(tmp_path / "timed_out"))
    assert (sample.ending, sample.text, answer(sample)) == ("stop", "One.\nTwo.", "Two.")


def test_an_agent_that_gives_up_and_then_asks_something_else_starts_its_episode_again(agents, tmp_path):
    code = f"""
        flag = Path({str(tmp_path / "timed_out")!r})
        first = ask([user(task + " Again." * flag.exists())])
        try:
            ask([user(task), first, user("More.")], timeout=None if flag.exists() else 0.05)
        finally:
            time.sleep(0.05)
            flag.touch()
    """
    script = ["One.", "Two.", "Three.", "Four."]
    (sample,), _ = run(agents, (code, script), engine_class=waiting_for(tmp_path / "timed_out"))
    assert (sample.ending, sample.text) == ("stop", "Three.\nFour.")


@pytest.mark.parametrize(("max_retries", "num_runs"), [(20, 1), (0, 2)])
def test_a_timeout_of_openais_client_adds_no_turn_and_loses_none(agents, tmp_path, max_retries, num_runs):
    flag = tmp_path / "timed_out"
    code = f"""
        import openai
        flag = Path({str(flag)!r})
        flag.with_name(KEY).touch()

        def on_request(request):
            if request.headers["x-stainless-retry-count"] != "0":
                flag.touch()

        http = openai.DefaultHttpxClient(event_hooks={{"request": [on_request]}})
        client = openai.OpenAI(max_retries={max_retries}, timeout=None if flag.exists() else 0.3, http_client=http)
        messages = [user(task), ask([user(task)]), user("More.")]
        try:
            result = client.chat.completions.create(model="policy", messages=messages).choices[0].message.content
        finally:
            time.sleep(0.05)
            flag.touch()
    """
    (sample,), _ = run(agents, (code, ["One.", "Two.", "Three."]), engine_class=waiting_for(flag))
    assert (sample.ending, sample.text, answer(sample)) == ("stop", "One.\nTwo.", "Two.")
    assert len(list(tmp_path.glob("rlhf-*"))) == num_runs


# --- concurrent requests


def test_concurrent_conversations_get_their_own_turns(agents):
    code = """
        def branch(_):
            first = ask([user(task)])
            return first["content"] + ask([user(task), first, user("More.")])["content"]

        result = " ".join(ThreadPoolExecutor(3).map(branch, range(3)))
    """
    (sample,), _ = run(agents, (code, list("ABCDEF")))
    pairs = answer(sample).split()
    assert sorted("".join(pairs)) == sample.text.split() == list("ABCDEF")
    trained = [byte_bpe().decode([*each.prompt_ids, *each.response_ids]) for each in sample.sequences]
    for first, second in pairs:
        end = f"{first}<|im_end|>\n<|im_start|>user\nMore.<|im_end|>\n<|im_start|>assistant\n{second}<|im_end|>"
        assert sum(text.endswith(end) for text in trained) == 1


def test_an_agent_that_runs_again_may_send_its_requests_in_another_order(agents, tmp_path):
    code = f"""
        flag = Path({str(tmp_path / "timed_out")!r})
        if flag.exists():
            result = ask([user(task + " B")])["content"] + ask([user(task + " A")])["content"]
        else:
            ask([user(task + " A")])
            try:
                ask([user(task + " B")], timeout=0.05)
            finally:
                time.sleep(0.05)
                flag.touch()
    """
    (sample,), _ = run(agents, (code, list("abcd")), engine_class=waiting_for(tmp_path / "timed_out"))
    assert (sample.text, answer(sample)) == ("a\nb", "ba")


def test_a_request_that_is_abandoned_at_a_limit_does_not_run_the_agent_again(agents, tmp_path):
    """As when `asyncio.gather` raises the first of several errors."""
    code = f"""
        flag = Path({str(tmp_path / "abandoned")!r})
        flag.with_name(KEY).touch()
        ask([user(task)])
        second = ThreadPoolExecutor().submit(ask, [user(task)])
        while not flag.with_name("is_waiting").exists():
            time.sleep(0.01)
        try:
            ask([user(task + " More.")], timeout=0.05)
        finally:
            time.sleep(0.05)
            flag.touch()
            second.result()
    """
    engine = waiting_for(tmp_path / "abandoned")
    (sample,), _ = run(agents, (code, ["One.", "Two."]), environment={"max_turns": 2}, engine_class=engine)
    assert sample.ending == "turns"
    assert len(list(tmp_path.glob("rlhf-*"))) == 1


# --- outcomes


def test_an_oversized_or_malformed_first_request_crashes_only_its_episode(agents, notice_handler):
    codes = [
        "ask([user(task * 500)])",
        "ask([user('x' * (9 << 20))])",
        "post(b'{'); result = 1",
        "while True: post({'messages': []})",
        "ask([user(task)]); result = 1",
    ]
    samples, _ = run(agents, *[(code, ["One."]) for code in codes], terms=Terms(SAMPLING, True))
    outcomes = [(sample.ending, sample.episode.reward, answer(sample), sample.num_sampled) for sample in samples]
    assert outcomes == [("crash", 0, "", 1)] * 4 + [("stop", 1, "One.", 5)]
    assert "environment.extra_prompt_tokens" in str(notice_handler.notices)
    metrics = episode_metrics(samples[:3])
    assert (metrics["tools/turns"], metrics["agent/rejected_requests"]) == (0, 1)


def test_an_agent_that_fails_after_a_turn_has_crashed(agents, monkeypatch):
    monkeypatch.setattr(sessions, "GRACE_SECONDS", 0.0)
    endings = ["result = 0.5", "1 / 0", "os._exit(1)", "time.sleep(600)", "ask([user(task)])"]
    cases = [(f"ask([user(task)]); {code}", ["One."]) for code in endings]
    cases.append(("while True: post({'messages': [user(task)]})", ["One."]))
    samples, _ = run(agents, *cases, environment={"timeout": 3.0, "max_turns": 1}, terms=Terms(SAMPLING, True))
    assert [sample.ending for sample in samples] == ["stop"] + ["crash"] * 5
    assert [sample.episode.reward for sample in samples] == [0.5] + [0.0] * 5
    assert episode_metrics(samples)["tools/max_turns_rate"] == pytest.approx(2 / 6)


@pytest.mark.parametrize(
    ("code", "needs_reward", "named"),
    [
        ("result = 1.0", True, "OPENAI_BASE_URL"),
        ("ask([user(task)], temperature=0.3)", None, "generation.temperature"),
        ("post({}, key='its own')", None, "OPENAI_API_KEY"),
        ("ask([user(task)]); result = 42", False, "reward.sources"),
        ("ask([user(task)]); result = '1'", True, "reward.sources"),
        ("ask([user(task)]); result = float('nan')", True, "nan"),
    ],
)
def test_a_failure_that_is_not_the_policys_stops_the_run(agents, code, needs_reward, named):
    with pytest.raises(RunFailed, match=rf"environment\.agent: .* row 0: .*{named}"):
        run(agents, (code, ["One."]), terms=Terms(SAMPLING, needs_reward))


def test_an_agent_that_fails_before_its_first_request_is_retried_and_then_has_crashed(agents, tmp_path):
    once = f"""
        mark = Path({str(tmp_path)!r}, "mark")
        if not mark.exists():
            mark.touch()
            os._exit(1)
        ask([user(task)]); result = 1
    """
    cases = [(code, ["One."]) for code in ("raise OSError('no index')", "pass", once)]
    samples, _ = run(agents, *cases, terms=Terms(SAMPLING, True))
    assert [(sample.ending, sample.episode.reward) for sample in samples] == [("crash", 0), ("crash", 0), ("stop", 1)]
    assert episode_metrics(samples)["agent/failed_starts"] == pytest.approx((3 + 3 + 1) / 3)
    bad, other, good = samples
    assert sample_of(bad.prompt, json.loads(response_line(0, bad))).episode == bad.episode

    failing = [replace(bad, prompt=bad.prompt._replace(source=f"row {number}")) for number in range(4)]
    starts = StartCheck(100)
    for batch in ([bad, bad], [bad, other, good], failing[:3], [good], failing[:3], failing[:3]):
        starts.check(batch)
    with pytest.raises(JobFailed, match="no index") as stopped:
        starts.check(failing[3:])
    assert "OPENAI_BASE_URL" not in str(stopped.value)
    with pytest.raises(JobFailed, match=r"no index.*OPENAI_BASE_URL"):
        StartCheck(100).check([bad, other])


def test_only_consecutive_failures_stop_generation():
    check_in_file_order({number: "down" for number in range(1000) if number % 128}, 1000, 2)
    with pytest.raises(JobFailed, match="row 7"):
        check_in_file_order({number: f"row {number}" for number in (3, *range(7, 7 + 128))}, 1000, 2)


def test_only_a_few_agents_start_at_a_time(agents, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    code = f"""
        mark = Path({str(tmp_path)!r}, KEY)
        mark.touch()
        time.sleep(0.2)
        result = len(list(mark.parent.iterdir()))
        mark.unlink()
        ask([user(task)])
    """
    samples, _ = run(agents, *[(code, ["One."])] * 8)
    assert max(sample.episode.reward for sample in samples) <= 4


def test_a_group_shares_the_task_that_an_agent_makes_up(agents):
    code = "ask([user(f'Task 0. {random.random()}')]); result = random.random()"
    samples, _ = run(agents, (code, ["One."] * 3), (code, []), (code, []), problems=[0, 0, 1])
    assert samples[0].episode.prompt == samples[1].episode.prompt != samples[2].episode.prompt
    assert len({sample.episode.reward for sample in samples}) == 3


# --- the endpoint


def test_a_key_reaches_only_its_episode_and_bad_requests_get_errors(agents, tmp_path):
    meeting = f"""
        folder = Path({str(tmp_path)!r})
        (folder / f"{{KEY}}.{{URL.port}}").touch()
        ask([user(task)])
        ((key, port),) = [file.name.split(".") for file in folder.iterdir() if KEY not in file.name]
        body = {{"messages": [user(task)]}}
        statuses = [post(body, port=int(port))[0], post(body, key=key)[0], post(body, key="")[0]]
        result = json.dumps([URL.hostname, *statuses])
        ask([user(task + " Still here.")])
    """
    samples, _ = run(agents, (meeting, ["One.", "Two."]), (meeting, ["One.", "Two."]))
    assert [json.loads(answer(sample)) for sample in samples] == [["127.0.0.1", 401, 401, 401]] * 2
    assert [sample.episode.agent.num_turns for sample in samples] == [2, 2]

    bad = """
        ask([user(task)])
        bodies = [b"x" * (9 << 20), b"{", b"[]", b"[" * 100_000, b'{"model": "\\\\ud800"}', {"messages": 3}]
        bodies += [{"messages": [message]} for message in (
            {"role": "wizard", "content": "x"},
            {"role": ["user"], "content": {"a": 1}},
            {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]},
            {"role": "tool", "tool_call_id": "call00000", "content": "x"},
            {"role": "assistant", "content": "x"},
            {"role": "user", "content": [{"type": [], "text": None}]},
            user("x" * 100_000),
        )]
        bodies += [{"messages": [user(task)], "metadata": json.loads("[" * 100 + "]" * 100)}]
        bodies += [{"messages": []}, {"messages": [user(task)], "model": "judge"}]
        found = [post(body) for body in bodies] + [post({}, path="/embeddings")]
        assert all(body["error"]["message"] for _, body in found)
        ask([user(task)])
        result = json.dumps([status for status, _ in found])
    """
    (sample,), _ = run(agents, (bad, ["One.", "Two."]))
    assert json.loads(answer(sample)) == [413] + [400] * 15 + [404]
    assert (sample.ending, sample.text) == ("stop", "One.\nTwo.")


def test_a_judge_reaches_its_own_server_and_adds_no_turn(agents, monkeypatch):
    judge = Server()
    judge.answers = [lambda request: {"score": 0.25}]
    monkeypatch.setenv("OPENAI_BASE_URL", judge.url)
    monkeypatch.setenv("OPENAI_API_KEY", "the judge's")
    code = """
        from urllib.parse import urlsplit
        ask([user(task)])
        port = urlsplit(os.environ["ORIGINAL_OPENAI_BASE_URL"]).port
        assert os.environ["ORIGINAL_OPENAI_API_KEY"] == "the judge's" != KEY
        result = post({}, port=port)[1]["score"]
    """
    (sample,), _ = run(agents, (code, ["One."]))
    assert (sample.episode.reward, sample.text) == (0.25, "One.")


@pytest.mark.parametrize(
    "parameter",
    [
        {"temperature": 0},
        {"n": 2},
        {"seed": 1},
        {"logit_bias": {"1": 5}},
        {"frequency_penalty": 0.5},
        {"response_format": {"type": "json_object"}},
        {"tool_choice": {"type": "function", "function": {"name": "add"}}},
        {"parallel_tool_calls": "no"},
        {"previous_response_id": "resp_1"},
        {"min_p": 0.1},
        {"tools": [{"type": "web_search"}]},
        {"max_tokens": 0},
        {"stop": [""]},
    ],
    ids=lambda parameter: next(iter(parameter)),
)
def test_a_parameter_that_would_change_sampling_is_rejected_by_name(parameter):
    harmless = {"model": "any", "temperature": 1, "n": 1, "user": "u", "parallel_tool_calls": True}
    harmless["prompt_cache_options"] = {"mode": "implicit"}
    for api, body in (chat, {"messages": [QUESTION]}), (responses, {"input": "Hi."}):
        assert api.read_query(harmless | body, SAMPLING)["messages"] == [QUESTION]
        with pytest.raises(ApiError) as caught:
            api.read_query(harmless | body | parameter, SAMPLING)
        assert caught.value.body["error"]["param"] in parameter


def test_a_returned_reward_is_not_dropped_beside_a_teacher():
    words = ["model.path=policy", "data.path=rows.jsonl", "environment.agent=agent.py:run"]
    config = compose_stage("grpo", [*words, "ppo.ref=teacher", "ppo.kl_coef=0.04"]).config
    assert Terms.of(config).needs_reward is False  # so that a number is an error, as tested above
