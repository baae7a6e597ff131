"""Reward models and classifiers as sources: tokens, scores, labels, moments, and what is refused."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForSequenceClassification, CTRLConfig, CTRLForSequenceClassification

from rlhf_cli.data.parse.formats import parse_row
from rlhf_cli.data.prepare.prompts import Prompt, prepare_prompts
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.data.render.tokenize import encode_pieces, make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, Row
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.errors import ConfigError, DataError, ModelError
from rlhf_cli.models.load import grow_embeddings
from rlhf_cli.options.schema import MergeConfig, PromptDataConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.model.inputs import Inputs, decoder_inputs
from rlhf_cli.reward.model.source import measured
from rlhf_cli.reward.source import ScoredText, response_format, scored_response
from rlhf_cli.training.merge import find_inputs
from tests.support.conversations import say
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.reward_models import (
    word_tokenizer,
    write_adapter,
    write_decoder,
    write_encoder,
    write_policy,
    write_run,
)
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import noisy

PROMPTS = ["What is a floor?", "Why?", "How do I make a room slippery? " * 3, "a", "Say it."]
RESPONSES = ["It is the lower side of a room.", "", "I found something.", "b" * 40, "It is so.\n"]


def close(value: Any) -> Any:
    return pytest.approx(value, abs=1e-5)


@torch.no_grad()
def logits(path: Path | Any, ids: list[int]) -> torch.Tensor:
    """(C,) of one sequence by transformers, without padding."""
    model = AutoModelForSequenceClassification.from_pretrained(path) if isinstance(path, Path) else path
    return model(input_ids=torch.tensor([ids])).logits[0]


def with_eos(tokenizer: Any, text: str) -> list[int]:
    return [*tokenizer(text).input_ids, tokenizer.eos_token_id]


def change_json(path: Path, **changes: Any) -> None:
    """None removes an entry."""
    values = json.loads(path.read_text()) | changes
    path.write_text(json.dumps({name: value for name, value in values.items() if value is not None}))


# --- decoders


def test_scores_are_those_of_transformers_on_the_tokens_of_training(tmp_path: Path) -> None:
    write_decoder(tmp_path / "rm", "gpt2")
    tokenizer = byte_bpe()
    expected = []
    for prompt, response in zip(PROMPTS, RESPONSES, strict=True):
        row = DialogueRow((Message("user", prompt), Message("assistant", response)), num_context=1)
        (tokens,) = tokenize_rows(make_encoder(tokenizer), TEMPLATES["hh"], [row], "reward")[0].sequences
        expected.append(logits(tmp_path / "rm", tokens.input_ids.tolist()).item())
    for batch_size in (1, 2, 64):
        reward = open_reward(tmp_path / "rm", template="hh", batch_size=batch_size)
        assert reward.score(PROMPTS, RESPONSES) == close(expected)
    low = open_reward(tmp_path / "rm", template="hh", dtype="bf16").score(PROMPTS, RESPONSES)
    assert expected != low == pytest.approx(expected, abs=0.05)


def test_text_that_holds_the_padding_token_is_read_at_its_end(tmp_path: Path) -> None:
    write_decoder(tmp_path / "rm")
    ids = with_eos(byte_bpe(), "a<|pad|>")
    assert byte_bpe().pad_token_id in ids
    expected = close(logits(tmp_path / "rm", ids).item())
    for options, prompts in (({}, None), ({"sees": "response"}, ["Why?", "Why?"])):
        scores = open_reward(tmp_path / "rm", **options).score(prompts, ["a<|pad|>", "longer than that"])
        assert scores[0] == expected


def truncated_fraction(reward):
    (fraction,) = (value for name, value in reward.rewards.take_metrics().items() if "truncated_fraction" in name)
    return fraction


def test_a_long_text_loses_its_middle(tmp_path: Path) -> None:
    write_decoder(tmp_path / "rm", tokenizer=sentencepiece_like())
    text = "a b c d e f g h a b c d"
    ids = with_eos(sentencepiece_like(), text)
    reward = open_reward(tmp_path / "rm", max_length=6)
    assert reward.score(None, [text, "a", text])[0] == close(logits(tmp_path / "rm", ids[:3] + ids[-3:]).item())
    assert truncated_fraction(reward) == 2 / 3


def test_max_length_is_never_more_than_the_model_has_positions(tmp_path: Path) -> None:
    """Learnt positions: the next one would be an index error. RoBERTa has two less than its config says."""
    write_decoder(tmp_path / "gpt2", "gpt2")
    write_encoder(tmp_path / "roberta", ["bad", "good"], roberta=True, positions=20)
    for name, options in (("gpt2", {}), ("roberta", {"label": "good"})):
        reward = open_reward(tmp_path / name, max_length=100_000, **options)
        assert math.isfinite(reward.score(None, ["low a " * 1000])[0])
        assert truncated_fraction(reward) == 1


@pytest.mark.parametrize("kind", ["decoder", "ctrl"])
def test_models_whose_tokenizer_or_config_cannot_pad(tmp_path: Path, kind: str) -> None:
    """CTRL's head is not called `score`, so transformers' own pooling looks for the last token that is no padding."""
    if kind == "decoder":
        write_decoder(tmp_path)
        change_json(tmp_path / "config.json", pad_token_id=None)
    else:
        shape = {"n_positions": 64, "n_embd": 32, "dff": 48, "n_layer": 2, "n_head": 4, "num_labels": 1}
        config = CTRLConfig(vocab_size=len(word_tokenizer()), pad_token_id=None, **shape)
        noisy(CTRLForSequenceClassification(config)).save_pretrained(tmp_path)
        word_tokenizer().save_pretrained(tmp_path)
    texts = ["good .", "what is a floor ?", "bad .", "why ?", "low side of the room yes no"]
    alone = open_reward(tmp_path, template="none", batch_size=1).score(None, texts)
    assert open_reward(tmp_path, template="none").score(None, texts) == close(alone)
    change_json(tmp_path / "tokenizer_config.json", pad_token=None)
    assert open_reward(tmp_path, template="none").score(None, texts) == close(alone)


# --- encoders


@pytest.mark.parametrize("roberta", [False, True])
def test_an_encoder_judges_prompt_and_answer_as_a_pair(tmp_path: Path, roberta: bool) -> None:
    model, tokenizer = write_encoder(tmp_path / "bert", ["bad", "good"], roberta), word_tokenizer()
    prompts, responses = ["what is a floor ?", "why ?", "a"], ["low side of the room .", "no .", "b"]
    reward = open_reward(tmp_path / "bert", label="good")
    with torch.no_grad():
        pairs = [tokenizer(*pair, return_tensors="pt") for pair in zip(prompts, responses, strict=True)]
        expected = close([model(**pair).logits[0].log_softmax(-1)[1].item() for pair in pairs])
    assert reward.score(prompts, responses) == expected
    in_parts = reward.rewards.score([ScoredText("the floor ", "is low")]).total.tolist()
    assert reward.score(None, ["the floor is low"]) == in_parts


@pytest.mark.parametrize(
    ("prompt", "response", "whole"),
    [
        ("the room is", " good .", "the room is good ."),
        ("the fl", "oor is low", "the floor is low"),
        ("\n\nHuman: why\n\nAssistant:", "no", "\n\nHuman: why\n\nAssistant: no"),
        ([say("system", "yes"), say("user", "why")], "no", "System: yes\n\nUser: why\n\nAssistant: no"),
        ([say("user", "why"), say("assistant", "the fl", prefix=True)], "oor", "User: why\n\nAssistant: the floor"),
    ],
)
def test_a_classifier_reads_one_text(tmp_path: Path, prompt: Any, response: str, whole: str) -> None:
    model = write_encoder(tmp_path, ["bad", "good"]).eval()
    reward = open_reward(tmp_path, type="classifier", label="good", measure="logit")
    raw = Row({"prompt": prompt}, "a.jsonl:1")
    text = ScoredText(parse_row(raw, "prompts").prompt, response)
    ids = word_tokenizer()(whole).input_ids
    assert reward.rewards.sources[0].reader.inputs([text]).token_ids == [ids]
    assert reward.rewards.score([text]).total.item() == close(logits(model, ids)[1].item())


def test_append_eos_is_suggested_only_where_it_is_accepted(tmp_path: Path) -> None:
    write_encoder(tmp_path / "encoder", ["score"])
    write_decoder(tmp_path / "decoder", is_published=True)
    assert "see append_eos" not in str(open_reward(tmp_path / "encoder").rewards.describe())
    assert "see append_eos" in str(open_reward(tmp_path / "decoder").rewards.describe())


def test_the_adapter_of_an_encoder_is_rejected_with_advice_that_works(tmp_path: Path) -> None:
    write_encoder(tmp_path / "bert", ["score"])
    base = AutoModelForSequenceClassification.from_pretrained(tmp_path / "bert")
    model = get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=2, init_lora_weights=False)).eval()
    model.save_pretrained(tmp_path / "adapter")
    with pytest.raises(ModelError, match=r"^reward\.sources\[0\]\.path: .*encoder.*merge_and_unload"):
        open_reward(tmp_path / "adapter")
    with pytest.raises(ModelError, match=r"^merge\.adapter: .*encoder.*merge_and_unload"):
        find_inputs(MergeConfig(adapter=str(tmp_path / "adapter")))
    expected = logits(model, word_tokenizer()("good").input_ids).tolist()
    model.merge_and_unload().save_pretrained(tmp_path / "bert")
    assert open_reward(tmp_path / "bert").score(None, ["good"]) == close(expected)


def test_an_encoder_keeps_part_of_both_texts(tmp_path: Path) -> None:
    write_encoder(tmp_path / "bert", ["bad", "good"])
    reward = open_reward(tmp_path / "bert", label="good", measure="probability")
    short = open_reward(tmp_path / "bert", label="good", measure="probability", max_length=8)
    # 3 special tokens leave room for 5 words
    assert short.score(["what is a floor ?"], ["low side of room"]) == close(reward.score(["what ?"], ["low of room"]))
    assert short.score(["why ?"], ["the low side of good room yes"]) == close(reward.score(["why ?"], ["the room yes"]))
    assert truncated_fraction(short) == 1


# --- labels


def test_measures_by_hand() -> None:
    scores = torch.tensor([[0.0, math.log(3.0), math.log(4.0)]])  # softmax 1/8, 3/8, 4/8
    before = scores.clone()
    assert measured(scores, 1, "probability").tolist() == pytest.approx([3 / 8])
    assert measured(scores, 1, "log_prob").tolist() == pytest.approx([math.log(3 / 8)])
    assert measured(scores, 1, "margin").tolist() == pytest.approx([math.log(3 / 4)])
    assert measured(scores, 2, "margin").tolist() == pytest.approx([math.log(4 / 3)])
    # each label by itself: σ(ln 3) = 3/4
    assert measured(scores, 1, "probability", multi_label=True).tolist() == pytest.approx([3 / 4])
    assert torch.equal(scores, before)


# --- run directories


def test_template_moments_and_labels_come_from_the_run(tmp_path: Path) -> None:
    jinja = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"
    write_decoder(tmp_path / "run" / "model", jinja=jinja)  # of its base; the run was trained with another
    write_run(tmp_path / "run", template="alpaca", reward={"mean": 0.5, "std": 0.25})
    raw = open_reward(tmp_path / "run", template="alpaca").score(PROMPTS, RESPONSES)
    assert open_reward(tmp_path / "run", template="tokenizer").score(PROMPTS, RESPONSES) != raw
    for path in (tmp_path / "run", tmp_path / "run" / "model"):
        assert open_reward(path).score(PROMPTS, RESPONSES) == raw
        normal = open_reward(path, normalize=True).score(PROMPTS, RESPONSES)
        assert normal == pytest.approx([(score - 0.5) / 0.25 for score in raw])

    moments = {"by_label": {"yes": {"margin": {"mean": 3.0, "std": 4.0}}}, "labels": ["no", "yes"]}
    write_decoder(tmp_path / "labels" / "model", labels=["LABEL_0", "LABEL_1"])
    write_run(tmp_path / "labels", reward=moments)
    (score,) = open_reward(tmp_path / "labels", label=1, measure="margin").score(None, ["so"])
    normal = open_reward(tmp_path / "labels", label="yes", measure="margin", normalize=True).score(None, ["so"])
    assert normal == [pytest.approx((score - 3) / 4)]


def test_an_adapter_scores_as_it_did_when_it_was_saved(tmp_path: Path) -> None:
    base, labels = write_policy(tmp_path / "base"), ["angry", "happy", "sad"]
    write_adapter(tmp_path / "run" / "model", base, labels)
    write_run(tmp_path / "run", "adapter", reward={"labels": labels})
    again = AutoModelForSequenceClassification.from_pretrained(base, num_labels=3)
    grow_embeddings(again, len(byte_bpe()))
    found = logits(PeftModel.from_pretrained(again, tmp_path / "run" / "model").eval(), with_eos(byte_bpe(), "so"))
    score, _ = open_reward(tmp_path / "run", label="sad", measure="probability").score(None, ["so", "longer text"])
    assert score == close(found.softmax(-1)[2].item())


# --- refusals


def test_what_cannot_be_used_is_refused_with_what_to_do(tmp_path: Path) -> None:
    """What the command line cannot see before the ranks start; for the rest see tests/config/test_refusals.py."""
    write_decoder(tmp_path / "rm", reward={"mean": 1, "std": 0})
    write_decoder(tmp_path / "mood", labels=["angry", "happy"])
    write_decoder(tmp_path / "odd" / "model")
    write_run(tmp_path / "odd", template="made_up")
    policy = write_policy(tmp_path / "sft" / "model")
    headless = write_policy(tmp_path / "headless")
    change_json(headless / "config.json", architectures=["LlamaForSequenceClassification"], id2label={"0": "LABEL_0"})
    refusals: list[tuple[str, dict[str, Any], str]] = [
        ("mood", {"label": "²"}, r"sources\[0\]\.label: .* has no label '²'"),
        ("mood", {"label": "happy", "normalize": True}, "no mean and std of the log_prob of its label happy"),
        ("odd", {}, r"made_up.*sources\[0\]\.template"),
        ("rm", {"normalize": True}, "is 0"),
        ("sft/model", {}, r"sources\[0\]\.path: .*is a LlamaForCausalLM, not a reward model"),
        ("headless", {}, "the weights lack 1 of the model's tensors"),
    ]
    for name, options, message in refusals:
        with pytest.raises(ModelError, match=message):
            open_reward(tmp_path / name, **options)
    tokenizer = byte_bpe()
    tokenizer.chat_template = "{{ raise_exception('system messages are not supported') }}"
    write_decoder(tmp_path / "strict", tokenizer=tokenizer)
    text = ScoredText((Message("user", "Why?"),), "So.", {}, "a.jsonl:3")
    message = r"a\.jsonl:3: .*system messages are not supported.*the reward source's `template`"
    with pytest.raises(DataError, match=message):
        open_reward(tmp_path / "strict").rewards.score([text])
    write_adapter(tmp_path / "lora" / "model", policy)
    write_run(tmp_path / "lora", "adapter", base_digest="of another base")
    with pytest.raises(ModelError, match="is not the model that the adapter"):
        open_reward(tmp_path / "lora")


def test_what_is_given_from_python_is_checked(tmp_path: Path) -> None:
    write_decoder(tmp_path / "rm")
    with pytest.raises(ConfigError, match=r"sources\[0\]\.lable: is not an option; did you mean label\?"):
        open_reward(tmp_path / "rm", lable="happy")
    reward = open_reward(tmp_path / "rm")
    said = lambda role: reward.score([[{"role": role, "content": "Why?"}]], ["So."])
    assert said("human") == said("user") == reward.score(np.array(["Why?"]), np.array(["So."]))
    assert reward.score([], []) == []
    for prompts, responses, message in [
        (None, "a floor", "responses is a string"),
        (["Why?"], [None], r"responses\[0\] is not a string: None"),
        (["abc"], ["x", "", "yy"], "3 responses, but 1 prompts"),
        ([[{"role": "alien", "content": "Why?"}]], ["So."], r"prompts\[0\].*alien"),
        (["Why \ud83d?"], ["So."], r"invalid Unicode .* in sample 0, which starts 'Why \\ud83d\?'"),
    ]:
        with pytest.raises(DataError, match=message):
            reward.score(prompts, responses)


# --- a policy's own tokens: what a model reads of them is what their text would give


TOKENIZERS = {"byte": byte_bpe(), "llama": sentencepiece_like()}
TALK = [("system", "Be of a room."), ("user", "a b?"), ("assistant", "c d."), ("user", "e?")]
REPLIES = ["a floor of a room", "a", "It is so.\n\nSo it is."]


def prompts(tmp_path: Path, rows: list[dict[str, Any]], tokenizer: Any, template: str) -> list[Prompt]:
    data = PromptDataConfig(path=str(write_rows(tmp_path / "rows.jsonl", rows)))
    return prepare_prompts(data, tokenizer, TEMPLATES[template], lambda line: None).train


def read(tokenizer: Any, template: str, texts: list[ScoredText], max_length: int = 999) -> Inputs:
    return decoder_inputs(make_encoder(tokenizer), TEMPLATES[template], texts, max_length)


def written(tokenizer: Any, template: str, prompt: Prompt, reply: str) -> ScoredText:
    """What a policy that learnt the template writes, with its tokens."""
    form = response_format(tokenizer, TEMPLATES[template])
    text = reply if prompt.messages is None else form.lead + reply
    (tokens,) = encode_pieces(make_encoder(tokenizer), [text], first=False)
    return scored_response(Sample.from_response(prompt, Response(tokens, text, len(tokens), "length")), form)


@pytest.mark.parametrize("kind", list(TOKENIZERS))
@pytest.mark.parametrize("template", list(TEMPLATES))
def test_an_input_starts_with_the_prompt_and_ends_with_eos(tmp_path: Path, kind: str, template: str) -> None:
    tokenizer = TOKENIZERS[kind]
    if kind == "llama" and template == "chatml":
        # a marker that is not one token grows together with the words before it: no canonical tokens to compare
        tokenizer = sentencepiece_like()
        tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    talk = [{"role": role, "content": content} for role, content in TALK]
    dialogues = prompts(tmp_path, [{"prompt": talk}, {"prompt": "a b?"}], tokenizer, template)
    for prompt in [*dialogues, *prompts(tmp_path, [{"text": "a floor\n"}], tokenizer, template)]:  # also raw text
        for reply in REPLIES:
            text = written(tokenizer, template, prompt, reply)
            assert text.response == reply
            (found,) = read(tokenizer, template, [text]).token_ids
            assert found[-1] == tokenizer.eos_token_id
            assert found[: len(prompt.token_ids)] == prompt.token_ids.tolist()
