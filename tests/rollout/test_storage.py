"""Responses in flight come back from a checkpoint bit for bit, in both formats."""

import json

import numpy as np

from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.sample import Response, Sample
from rlhf_cli.rollout import storage
from rlhf_cli.rollout.jobs import Progress
from rlhf_cli.rollout.request import NOTHING

PROMPT = Prompt(np.array([1], np.int32), None, "", {}, "")
BEGUN = NOTHING.extended([7], [-0.1], 3).extended([150_000], [-np.inf], 4)
TURN = Response(text="é", num_text_tokens=0, ending="eos", **NOTHING.extended([2], [-1e-30], 2)._asdict())


def bits(value):
    if isinstance(value, np.ndarray):
        return value.dtype, value.tobytes()
    if isinstance(value, Sample):
        return bits(list(vars(value).values()))
    return [bits(part) for part in value] if isinstance(value, list | tuple) else value


def test_finished_and_unfinished_responses_are_read_back(tmp_path):
    responses = [Progress(BEGUN), Sample.from_response(PROMPT, TURN), Progress(NOTHING, (TURN, TURN), (5, 6))]
    for count in range(len(responses) + 1):
        pieces = []
        text = json.dumps([storage.flight_row(response, pieces) for response in responses[:count]])
        storage.write_pieces(tmp_path / "tokens", pieces)
        stored = storage.read_pieces(tmp_path / "tokens")
        read = [storage.from_flight_row(PROMPT, row, stored) for row in json.loads(text)]
        assert bits(read) == bits(responses[:count])


def test_format_1_has_its_tokens_in_the_rows():
    sampled = {"token_ids": [7, 150_000], "logprobs": [-0.1, -np.inf], "versions": [3, 4]}
    read = storage.from_flight_row(PROMPT, {"sampled": sampled, "turns": [], "contexts": []}, [])
    assert bits(read) == bits(Progress(BEGUN))
