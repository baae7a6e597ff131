"""Where a response ends, and its text.

Ends are found in the stream of tokens, without decoding it: each token moves an Aho-Corasick automaton of the stop
strings by all bytes that it adds to the text. So a table (states, V) says what a token does, and a batch of rows moves
in one look-up, however a stop string is spread over tokens and wherever in a token it begins or ends.

Shapes: T tokens of a response, V vocabulary, S open states.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from transformers.convert_slow_tokenizer import bytes_to_unicode

from rlhf_cli.data.sample import Response
from rlhf_cli.rollout.request import Sampled

# </s> and [/INST] have this form, but they separate turns, also in text that a model only imitates.
CLOSING_TAG = r"(?!</s>|\[/INST\])(?:</[\w:.-]+>|\[/\w+\])"
BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")
BYTE_OF_CHARACTER = {character: byte for byte, character in bytes_to_unicode().items()}  # byte-level vocabularies


@dataclass(frozen=True)
class Stops:
    """table (S + 2, V) int16 or int32: the state after a token, from 0 at the beginning of a text.

    Below num_open (S) a state says how much of a stop string the text ends with. The two others are final: num_open = a
    stop string is complete, num_open + 1 = an end token. pieces (V): the bytes of each token. kept: for each of the
    strings, its `kept_part`.
    """

    table: np.ndarray
    num_open: int
    pieces: tuple[bytes, ...]
    strings: tuple[bytes, ...]
    kept: tuple[bytes, ...]


def kept_part(stop: str, turn_marks: Collection[str] = ()) -> str:
    r"""Return the part of a stop string that stays in the response: a leading closing tag, unless it ends a turn.

    >>> [kept_part(stop) for stop in ("</answer>", " </search>\n", "###Human", "</s>")]
    ['</answer>', ' </search>', '', '']
    """
    kept = ""
    while (tag := re.match(rf"\s*{CLOSING_TAG}", stop[len(kept) :])) and tag[0].strip() not in turn_marks:
        kept += tag[0]
    return kept


def find_stops(base: Any, tokenizer: Any, turn_marks: Sequence[str], strings: Sequence[str] = ()) -> Stops:
    """Where texts of a causal LM end: with these strings, the tokenizer's EOS and the model's own end tokens.

    Args:
        turn_marks: The chat template's stop strings.
        strings: The user's stop strings.
    """
    ends = getattr(base.generation_config, "eos_token_id", None)
    end_tokens = frozenset({tokenizer.eos_token_id, *(ends if isinstance(ends, list) else [ends])}) - {None}
    pieces = token_pieces(tokenizer, base.config.get_text_config().vocab_size)
    return make_stops(pieces, (*turn_marks, *strings), end_tokens, (*turn_marks, tokenizer.eos_token))


@lru_cache(maxsize=4)
def make_stops(
    pieces: tuple[bytes, ...], strings: tuple[str, ...], end_tokens: frozenset[int], turn_marks: tuple[str, ...] = ()
) -> Stops:
    """The table for these stop strings; pieces (V): the bytes of each token. An end token ends, whatever its text."""
    words = tuple(dict.fromkeys(s.encode() for s in strings))
    assert b"" not in words, "an empty stop string stands everywhere"
    steps = _byte_steps(words)
    num_open = len(steps) - 1
    # Byte by byte for all tokens that are long enough: the longest first, so that those are always a leading part.
    lengths = np.array([len(piece) for piece in pieces])
    order = np.argsort(-lengths, kind="stable")
    table = np.repeat(np.arange(num_open + 2, dtype=np.int32)[:, None], len(pieces), axis=1)
    for k in range(int(lengths.max(initial=0))):
        tokens = order[: int((lengths > k).sum())]
        table[:-1, tokens] = steps[table[:-1, tokens], np.array([pieces[t][k] for t in tokens])]
    # A generation config may name tokens that the model does not have (-1 for none).
    table[:num_open, sorted(t for t in end_tokens if 0 <= t < len(pieces))] = num_open + 1
    kept = tuple(kept_part(word.decode(), turn_marks).encode() for word in words)
    return Stops(table.astype(np.int16 if num_open < 2**15 - 2 else np.int32), num_open, pieces, words, kept)


def _byte_steps(words: tuple[bytes, ...]) -> np.ndarray:
    """(S + 1, 256): the state after a byte. In state i the text ends with the i-th beginning of a word, and with no
    longer one; in the last state a word is complete."""
    beginnings = sorted({b""} | {word[:i] for word in words for i in range(len(word))}, key=len)
    states = {beginning: state for state, beginning in enumerate(beginnings)}
    steps = np.zeros((len(states) + 1, 256), np.int32)
    steps[-1] = len(states)
    for beginning, state in states.items():
        for byte in set(b"".join(words)):
            text = beginning + bytes([byte])
            if text.endswith(words):
                steps[state, byte] = len(states)
            else:
                steps[state, byte] = next(states[text[i:]] for i in range(len(text) + 1) if text[i:] in states)
    return steps


def state_after(stops: Stops, token_ids: np.ndarray) -> tuple[int, int]:
    """The state after these tokens (T,) and their number, or both at the first token that ends the text."""
    state = 0
    for length, token in enumerate(token_ids.tolist(), 1):
        state = int(stops.table[state, token])
        if state >= stops.num_open:
            return state, length
    return state, len(token_ids)


def finished_response(stops: Stops, sampled: Sampled, state: int, has_logprobs: bool) -> Response:
    """As `make_response`, with the log-probabilities and versions if they were recorded."""
    response = make_response(stops, sampled.token_ids, state)
    return response._replace(logprobs=sampled.logprobs, versions=sampled.versions) if has_logprobs else response


def make_response(stops: Stops, token_ids: np.ndarray, state: int) -> Response:
    """The response with these tokens (T,), which took the table to `state`; an open one means the longest length.

    A stop string that the prompt's last bytes would begin does not count: only the response is searched. Where several
    stop strings are complete at the same byte, the longest counts. The text ends with its `kept_part`.
    """
    is_eos = state > stops.num_open
    pieces = [stops.pieces[t] for t in (token_ids[:-1] if is_eos else token_ids).tolist()]
    text = b"".join(pieces)
    if state != stops.num_open:
        return Response(token_ids, text.decode(errors="replace"), len(pieces), "eos" if is_eos else "length")
    end, start = min((at + len(word), at) for word in stops.strings if (at := text.find(word)) >= 0)
    cut = start + len(stops.kept[stops.strings.index(text[start:end])])
    exact = np.flatnonzero(np.cumsum([0, *map(len, pieces)]) == cut)
    return Response(token_ids, text[:cut].decode(errors="replace"), int(exact[-1]) if len(exact) else None, "stop")


def settled_text(stops: Stops, token_ids: np.ndarray) -> str:
    """The text of a response that goes on after these tokens (T,), without what its end may still change: the beginning
    of a stop string, or of a character."""
    text = b"".join(stops.pieces[t] for t in token_ids.tolist())
    held = max((n for word in stops.strings for n in range(1, len(word)) if text.endswith(word[:n])), default=0)
    return codecs.getincrementaldecoder("utf-8")("replace").decode(text[: len(text) - held])


@lru_cache(maxsize=4)
def token_pieces(tokenizer: Any, vocab_size: int) -> tuple[bytes, ...]:
    """The bytes that each of `vocab_size` token ids adds to the text in front of it.

    Put together they are the text as it stands behind a prompt: a SentencePiece token keeps its blank, where decoding
    a response alone would take it off. Special tokens count as the text that they are written as; an id that the
    tokenizer does not know adds nothing.
    """
    known = min(len(tokenizer), vocab_size)
    tokens = [token or "" for token in tokenizer.convert_ids_to_tokens(list(range(known)))]
    backend = getattr(tokenizer, "backend_tokenizer", None)
    decoder = (json.loads(backend.to_str())["decoder"] if backend is not None else None) or {"decoders": []}
    kinds = {part["type"] for part in decoder.get("decoders", [decoder])}
    if "ByteLevel" in kinds:
        # As the decoder does it: a token with any character outside the table was added as plain text.
        pieces = [
            bytes(BYTE_OF_CHARACTER[c] for c in token) if BYTE_OF_CHARACTER.keys() >= set(token) else token.encode()
            for token in tokens
        ]
    else:
        pieces = _decoded_pieces(tokenizer, known)
        if "ByteFallback" in kinds:
            for i, token in enumerate(tokens):
                if found := BYTE_TOKEN.fullmatch(token):
                    pieces[i] = bytes([int(found[1], 16)])
    return tuple(pieces) + (b"",) * (vocab_size - known)


def _decoded_pieces(tokenizer: Any, known: int) -> list[bytes]:
    """What decoding shows of each token when another one stands in front."""
    special = set(tokenizer.all_special_ids)
    decode = lambda rows: tokenizer.batch_decode(rows, skip_special_tokens=False, clean_up_tokenization_spaces=False)
    # An ordinary token that stays what it is when something follows: a byte token would melt into its neighbour.
    front = next(
        (i for i, text in enumerate(decode([[i] for i in range(known)])) if i not in special and text.isalnum()), 0
    )
    lead = decode([[front]])[0]
    return [text.removeprefix(lead).encode() for text in decode([[front, i] for i in range(known)])]
