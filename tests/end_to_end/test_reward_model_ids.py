"""A finished response reaches a reward model with the same ids in every stage, and the log shows them.

Scripted tokens replace the policy's, and the ids are recorded at the reward model's forward pass. RLHF_TEST_SEED
selects other conversations.
"""

import json
import os
import random
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest

from rlhf_cli.data.sample import Sample
from rlhf_cli.models.heads import reward_head
from rlhf_cli.rollout.jobs import Responses
from rlhf_cli.rollout.request import Sampled
from rlhf_cli.rollout.stops import finished_response, state_after
from tests.support.conversations import say
from tests.support.data_tokenizers import byte_bpe, sentencepiece_like
from tests.support.family_runs import run_words
from tests.support.handoff_models import edit_config
from tests.support.reward_models import write_policy
from tests.support.stage_cases import write_rows

SEED = int(os.environ.get("RLHF_TEST_SEED", "0"))
NUM_ROWS = 12
SPACES = ["", "", " ", "\n", "  ", " \n\n"]
WORDS = ["a", "floor", "of", "room"]


class Form(NamedTuple):
    """`content` is the template's expression for a message, and the policy generates `pad` around a response."""

    make_tokenizer: object
    content: str | None
    pad: str = ""
    is_transcript: bool = False
    template: str = "auto"  # of the reward model


FORMS = {
    "trims": Form(byte_bpe, "m.content | trim"),
    "pads": Form(sentencepiece_like, "' ' + m.content + ' '", pad=" "),
    "absent": Form(sentencepiece_like, None, template="none"),
    "only_reward_model_gets_chatml": Form(sentencepiece_like, None),
    "transcript": Form(byte_bpe, None, is_transcript=True),
    "transcript_without_template": Form(byte_bpe, None, is_transcript=True, template="none"),
    "keeps": Form(byte_bpe, "m.content"),
    "trims_and_pads": Form(sentencepiece_like, "' ' + m.content | trim + ' '", pad=" "),
}


def sample_text(rng, words):
    return rng.choice(SPACES) + " ".join(rng.choices(words, k=rng.randint(1, 3))) + rng.choice(SPACES)


def sample_case(rng, number, form, tokenizer):
    """Return a row, and the text that a reward model should read of it."""
    roles = ["system"] * (number % 3 == 0 and not form.is_transcript) + ["user", "assistant"] * (number % 2)
    prompt = [*(say(role, sample_text(rng, WORDS)) for role in roles), say("user", f"{number}?")]
    forged = f"a{tokenizer.eos_token}{tokenizer.pad_token}a"
    response = {0: "", 1: " \n", 2: forged}.get(number, sample_text(rng, WORDS))
    if form.is_transcript:
        marks = {"user": "\n\nHuman: ", "assistant": "\n\nAssistant: "}
        prompt = "".join(marks[message["role"]] + message["content"] for message in prompt) + "\n\nAssistant:"
        response = response and " " + response
        text = prompt + response + tokenizer.eos_token
    elif form.content:
        text = tokenizer.apply_chat_template([*prompt, say("assistant", response)], tokenize=False)
    elif form.template == "auto":
        turns = [f"<|im_start|>{m['role']}\n{m['content']}<|im_end|>" for m in (*prompt, say("assistant", response))]
        text = tokenizer.bos_token + "\n".join(turns) + tokenizer.eos_token
    else:
        text = tokenizer.bos_token + "".join(message["content"] for message in prompt) + response + tokenizer.eos_token
    # Each character is a token of its own, which is not how the tokenizer splits a word.
    by_character = [tokenizer.encode("?" + c)[-1] for c in form.pad + response + form.pad]
    return {"prompt": prompt, "response": response, "script": [*by_character, tokenizer.eos_token_id]}, text


def scripted_sample(self, key, response):
    prompt = self.jobs[key].prompt
    ids = np.array(prompt.columns["script"], np.int32)
    sampled = Sampled(ids, np.zeros(len(ids), np.float32), np.zeros(len(ids), np.int32))
    stops = scripted_sample.stops
    state, _ = state_after(stops, ids)
    return Sample.from_response(prompt, finished_response(stops, sampled, state, response.logprobs is not None))


def sequence_up_to(ids, positions, last):
    """Follow the positions backwards, since sequences may share a row or a prompt."""
    columns = [last]
    for column in reversed(range(last)):
        if positions[column] == positions[columns[-1]] - 1:
            columns.append(column)
    return [ids[column] for column in reversed(columns)]


def run_recorded(ranks, **arguments):
    seen = []
    reward_models = []
    scores = reward_head._scores

    def record(self, last, rows=None, **inputs):
        if arguments["stage"] == "ppo" and self not in reward_models:  # the critic reads the sampled tokens
            return scores(self, last, rows, **inputs)
        ids = inputs["input_ids"].tolist()
        positions = inputs["position_ids"].expand_as(inputs["input_ids"]).tolist()
        for number, end in enumerate(last.tolist()):
            row = number if rows is None else int(rows[number])
            seen.append(sequence_up_to(ids[row], positions[row], end))
        return scores(self, last, rows, **inputs)

    def skip_probe(model, *_):
        reward_models.append(model)

    def keep_stops(stops, *others):
        scripted_sample.stops = stops
        return finished_response(stops, *others)

    with (
        mock.patch.object(reward_head, "_scores", record),
        mock.patch.object(Responses, "_sample", scripted_sample),
        mock.patch("rlhf_cli.rollout.builtin.slots.finished_response", keep_stops),
        mock.patch("rlhf_cli.reward.model.source.why_not_shared", skip_probe),
    ):
        run_words(ranks, **arguments)
    Path(arguments["run_dir"], "seen.json").write_text(json.dumps(seen))


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.exhaustive_cases("trims", "absent", "only_reward_model_gets_chatml", "transcript*", "keeps", "pads")
def test_every_stage_gives_a_reward_model_the_same_ids(name, tmp_path, run_on_ranks):
    form = FORMS[name]
    tokenizer = form.make_tokenizer()
    if form.content:
        turns = "{% for m in messages %}{{ m.role[0] + ':' + " + form.content + " + eos_token }}{% endfor %}"
        tokenizer.chat_template = turns + "{% if add_generation_prompt %}a:{% endif %}"
    policy = write_policy(tmp_path / "policy", tokenizer=tokenizer)
    edit_config(policy, max_position_embeddings=256)
    rng = random.Random(f"{SEED} {name}")
    rows, texts = zip(*(sample_case(rng, number, form, tokenizer) for number in range(NUM_ROWS)), strict=True)
    data = write_rows(tmp_path / "rows.jsonl", list(rows))
    pairs = [{"prompt": row["prompt"], "chosen": row["response"], "rejected": "b"} for row in rows]
    write_rows(tmp_path / "pairs.jsonl", pairs)

    def ids_in(stage, words, name=None):
        run_dir = tmp_path / (name or stage)
        words = [*words.split(), "logging.verbose=true"]
        run_on_ranks(1, f"{__name__}:run_recorded", stage=stage, run_dir=str(run_dir), words=words)
        log = "".join(Path(f"{run_dir}.log").read_text().replace("│", "").split())
        assert f"⟦‹{tokenizer.eos_token}›⟧" in log, stage
        return set(map(tuple, json.loads((run_dir / "seen.json").read_text())))

    files = f"data.path={tmp_path}/pairs.jsonl data.eval_path={tmp_path}/pairs.jsonl"
    trained = ids_in(
        "rm", f"model.path={policy} {files} data.template={form.template} train.max_steps=1 rm.head=random"
    )
    source = f"reward.sources=[{{path:{tmp_path}/rm}}]"
    expected = ids_in("score", f"{source} data.path={data}")
    round_trips = {tokenizer.decode(tokenizer.encode(text, add_special_tokens=False)) for text in texts}
    assert len(round_trips - {tokenizer.decode(ids) for ids in expected}) <= 1, "only the forged tokens may differ"
    assert not any(tokenizer.pad_token_id in ids for ids in expected)
    assert (len(expected), len(expected - trained)) == (NUM_ROWS, 2), "rm drops the two blank responses"

    sampling = f"{source} data.path={data} generation.max_new_tokens=32 data.max_prompt_length=200"
    if not (form.content or form.is_transcript):
        sampling += " data.strict_template=false"  # the policy has no template
    assert ids_in("evaluate", f"{sampling} evaluate.policies=[{policy}]") == expected
    ppo = f"ppo.num_iterations=1 ppo.rollout_batch_size={2 * NUM_ROWS} ppo.samples_per_prompt=2"
    raft = f"raft.num_iterations=1 raft.batch_size={NUM_ROWS} raft.top_fraction=0.5"
    for stage, words in (("ppo", ppo), ("grpo", ppo), ("raft", raft)):
        assert ids_in(stage, f"{sampling} model.path={policy} {words}") == expected, stage
    for number, stored in enumerate(("evaluate/responses.jsonl", "raft/samples/iteration_01/generated.jsonl")):
        assert ids_in("score", f"{source} data.path={tmp_path / stored}", f"again{number}") == expected, stored
