"""Every reward source, RAFT and files get the same text of a response, under stop strings, reasoning and truncation."""

from types import SimpleNamespace
from typing import get_args
from unittest import mock

import numpy as np
import pytest
import torch

from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Sample
from rlhf_cli.options.schema import PromptDataConfig, RewardSourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.math.values import Answer
from rlhf_cli.reward.source import ScoredText, response_format, scored_response
from rlhf_cli.rollout.request import Request
from rlhf_cli.rollout.stops import find_stops, make_response, state_after
from rlhf_cli.rollout.vllm.generation import VllmGeneration
from rlhf_cli.stages.raft.algorithm import training_rows
from rlhf_cli.training.rl.responses import response_columns
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from tests.support.agent_cases import write_agents
from tests.support.data_tokenizers import byte_bpe
from tests.support.http_server import Server, tagged, verdict
from tests.support.reward_models import write_decoder
from tests.support.stage_cases import write_rows
from tests.support.tool_cases import ScriptedEngine, call, functions, play, write_tools

JINJA = (
    "{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant:{% endif %}"
)
PROMPT = "<|im_start|>user:Sum?<|end|><|im_start|>assistant:"
ANSWER = "<answer>7</answer>"
THOUGHT = "<think>Or 8.</think>"
# What the policy would generate without stop strings, the response, and the response without its reasoning.
CASES = {
    "eos": ("7<|end|>8", "7", "7"),
    "tag": (f"{ANSWER} No, 8", ANSWER, ANSWER),
    "tag_ends_inside_a_token": (f"{ANSWER}. No, 8", ANSWER, ANSWER),
    "turn_mark": ("7###Human: 8", "7", "7"),
    "turn_mark_like_a_tag": ("7</s>8", "7", "7"),
    "reasoning": (f"{THOUGHT}{ANSWER} 8", THOUGHT + ANSWER, ANSWER),
    "truncated_reasoning": ("<think>It is 7", "<think>It is 7", ""),
    "truncated_tag": (f"{THOUGHT}<answer>7</ans", f"{THOUGHT}<answer>7</ans", "<answer>7</ans"),
}


def tokenizer_with(jinja):
    """As in published vocabularies, the end of a tag can share a token with the next character."""
    tokenizer = byte_bpe()
    tokenizer.add_tokens([">."])
    tokenizer.chat_template = jinja
    return tokenizer


def stopped(tokenizer, text, turn_marks, strings):
    """Return the response of the built-in engine's automaton, after checking that the client of vLLM gives the same."""
    config = mock.Mock(get_text_config=lambda: SimpleNamespace(vocab_size=len(tokenizer)))
    stops = find_stops(SimpleNamespace(config=config, generation_config=None), tokenizer, turn_marks, strings)
    ids = np.array(tokenizer.encode(text, add_special_tokens=False), np.int32)
    state, length = state_after(stops, ids)
    response = make_response(stops, ids[:length], state)
    process = mock.Mock()
    message = {"key": 0, "token_ids": ids.tolist(), "logprobs": [0.0] * len(ids), "num_cached": 0, "is_finished": True}
    process.receive.side_effect = [message, {"done": True, "weight_loads": 1}]
    generation = VllmGeneration(process, stops, 512, version=0)
    generation.submit({0: Request(ids[:1], 0, len(ids))})
    np.testing.assert_equal(generation.pause()[0][:4], response[:4])
    return response


@pytest.fixture(scope="module")
def readers(tmp_path_factory):
    """For each source: its type, whether it reads reasoning, and a function that returns the text that reached it."""
    folder = tmp_path_factory.mktemp("models")
    tokenizer = tokenizer_with(JINJA)
    write_decoder(folder / "model", tokenizer=tokenizer)
    write_decoder(folder / "classifier", labels=["bad", "good"], tokenizer=tokenizer)
    found = []

    def add(reads_reasoning, last_text, **options):
        rewards = open_reward(device="cpu", **options).rewards

        def read(text):
            vars(rewards.sources[0]).pop("store", None)  # so that a judge is asked again about an equal response
            rewards.score([text])
            return last_text().removeprefix(PROMPT).removesuffix("<|end|>")

        found.append((options, reads_reasoning, read))
        return rewards.sources[0]

    seen = []

    def record(text):
        seen.append(text)
        return 0.0

    for options in ({}, {"show_reasoning": True}, {"show_reasoning": False}):
        for name, label in (("model", None), ("classifier", "good")):
            reads_reasoning = options.get("show_reasoning", True)
            source = add(reads_reasoning, seen.pop, type=name, path=folder / name, label=label, **options)
            embedding = source.model.get_input_embeddings()
            embedding.register_forward_pre_hook(lambda _, inputs: seen.append(tokenizer.decode(inputs[0][0])))
    for options in (
        {"function": lambda prompts, responses: [record(responses[0])]},
        {"function": lambda completions: [record(completions[0])]},
        {"function": lambda completions: [record(completions[0][0]["content"])], "messages": True},
        {"function": lambda solution_str: record(solution_str)},
        {"function": lambda solution_str: record(solution_str), "include_prompt": True},
        {"function": lambda queries, prompts, labels: record(queries[0])},
    ):
        add(True, seen.pop, type="function", **options)
    server = Server()
    add(True, lambda: server.asked.pop()["responses"][0], type="http", url=server.url)
    judge = Server()
    judge.answers = [verdict(5)]
    for options in ({}, {"show_reasoning": True}):
        add(
            bool(options),
            lambda: tagged(judge.asked.pop(), "response"),
            type="judge",
            url=judge.url,
            model="m",
            **options,
        )
    with (
        mock.patch("rlhf_cli.reward.rouge.rouge_score", return_value=0.0) as rouge,
        mock.patch("rlhf_cli.reward.math.source.find_answer", return_value=Answer()) as math,
        mock.patch("rlhf_cli.reward.code.source.CodeSource.check_sandbox"),
        mock.patch("rlhf_cli.reward.code.source.read_task") as task,
    ):
        task().program().code = ""
        add(False, lambda: rouge.call_args.args[2], type="rouge")
        add(False, lambda: math.call_args.args[0], type="math")
        add(False, lambda: task().program.call_args.args[0], type="code", sandbox="none")
        yield found


@pytest.mark.parametrize(
    ("case", "opening"), [*((case, "") for case in CASES), ("reasoning", "<think>"), ("truncated_reasoning", "<think>")]
)
def test_all_sources_get_the_same_text(readers, tmp_path, case, opening):
    generated, whole, visible = CASES[case]
    tokenizer = tokenizer_with(JINJA.replace("assistant:", f"assistant:{opening}"))
    template = resolve_template("tokenizer", None, tokenizer)
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": "Sum?", "ground_truth": "7", "tests": "assert f()"}])
    data = PromptDataConfig(path=str(rows), validation_split_percentage=0)
    (prompt,) = prepare_prompts(data, tokenizer, template, print).train
    response = stopped(tokenizer, generated.removeprefix(opening), template.stop, ["</answer>", "###Human", "</s>"])
    sample = Sample.from_response(prompt, response)
    text = scored_response(sample, response_format(tokenizer, template))

    types = get_args(RewardSourceConfig.__annotations__["type"])
    assert {options["type"] for options, _, _ in readers} == {*types} - {"environment"}, "which reads no text"
    for options, reads_reasoning, read in readers:
        assert read(text) == (whole if reads_reasoning else visible), options
    assert response_columns(text, sample, "policy", 0)["response"] == whole
    ids, _ = training_rows([sample], TokenizerBundle(tokenizer, template, 0), False, 512).row(0)
    assert tokenizer.decode(ids) == PROMPT + whole + ("" if "truncated" in case else "<|end|>")


@pytest.mark.parametrize(
    ("stop", "kept"),
    [
        (" </search>\n", " </search>"),
        ("</b></answer>\nUser:", "</b></answer>"),
        ("[/ANSWER]", "[/ANSWER]"),
        ("</answer></turn>", "</answer>"),
        *((stop, "") for stop in ("</turn>", "\n</turn>", "[/INST]", "<answer>", "<role>HUMAN</role>", "\n\n")),
    ],
)
def test_only_a_closing_tag_that_ends_no_turn_is_kept(stop, kept):
    assert stopped(byte_bpe(), f"7{stop}8", ["</turn>"], [stop]).text == "7" + kept


@pytest.mark.parametrize("is_agent", [False, True])
def test_an_episode_keeps_the_tags_of_its_calls_and_its_answer(tmp_path, is_agent):
    class StoppingEngine(ScriptedEngine):
        def respond(self, request):
            return stopped(self.tokenizer, self.scripts[0].pop(0), ["<|im_end|>"], ["</tool_call>", "</answer>"])

    tokenizer = tokenizer_with(resolve_template("chatml_tools", None, byte_bpe()).jinja)
    environment = functions(write_tools(tmp_path), "add")
    if is_agent:
        environment = {"agent": f"{write_agents(tmp_path)}:answer"}
    adding = call("add", a=3, b=4)
    script = [f"{adding} 8", f"{ANSWER}. No"]
    (sample,), _ = play(environment, [script], tokenizer, engine_class=StoppingEngine)
    assert [message.text for message in sample.episode.messages] == [adding, "7", ANSWER]
    assert tokenizer.decode(sample.response_ids).startswith(f"{adding}<|im_end|>\n<|im_start|>")
    bundle = TokenizerBundle(tokenizer, resolve_template("tokenizer", None, tokenizer), 0)
    ids, is_trained = training_rows([sample], bundle, False, 2048).row(0)
    assert tokenizer.decode(ids[is_trained]).startswith(adding + ANSWER)


ASKED = Message("user", "Sum?")


def prefilled(start, response):
    return ScoredText((ASKED, Message("assistant", start, is_prefill=True)), response)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ScoredText((ASKED,), f"{THOUGHT}7", message=Message("assistant", "7", "Or 8.")), f"{PROMPT}7"),
        (ScoredText((ASKED,), "<muse>8</muse>7", own_marks=("<muse>", "</muse>")), f"{PROMPT}7"),
        (ScoredText((ASKED,), f"Rude.{THOUGHT}7"), f"{PROMPT}Rude.{THOUGHT}7"),
        (ScoredText("Sum?\nAssistant: <think>", "8</think>7"), "Sum?\nAssistant: 7"),
        (prefilled("<think>So", " 8</think>7"), f"{PROMPT}7"),
        (prefilled(THOUGHT + "\\boxed{", "7}"), PROMPT + "\\boxed{7}"),
        (
            ScoredText((ASKED,), f"{THOUGHT}7", steps=(Message("assistant", f"{THOUGHT}Hm"), Message("user", THOUGHT))),
            f"{PROMPT}Hm<|end|><|im_start|>user:{THOUGHT}<|end|><|im_start|>assistant:7",
        ),
    ],
)
def test_a_reward_model_without_reasoning_scores_what_a_user_sees(tmp_path, text, expected):
    tokenizer = tokenizer_with(JINJA.replace("{{ m.content }}", "{{ m.reasoning_content }}{{ m.content }}"))
    model = write_decoder(tmp_path, tokenizer=tokenizer).eval()
    (source,) = open_reward(tmp_path, show_reasoning=False, append_eos=True, device="cpu").rewards.sources
    hidden = model.model(torch.tensor([tokenizer.encode(f"{expected}<|end|>")])).last_hidden_state
    assert source.score([text], bool) == pytest.approx(model.score(hidden[0, -1]).tolist(), abs=1e-5)
