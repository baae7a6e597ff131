"""Sample responses of SFT and DPO: samples/step_N.jsonl, and the comparison of the first file with the result's."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.files import read_rows, write_rows
from rlhf_cli.common.notices import notify
from rlhf_cli.common.presence import is_file
from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.images import Images
from rlhf_cli.data.kept_images import with_kept_images
from rlhf_cli.data.render.tokenize import encode_prompt, make_encoder
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Response
from rlhf_cli.distributed.engine import Engine, gathered_for_generation, has_room_to_gather
from rlhf_cli.distributed.ranks import GENERATION, broadcast_object, gather_objects, memory_phase
from rlhf_cli.options.schema import GenerationConfig
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.request import Request
from rlhf_cli.training.run.data.inputs import TokenizerBundle, shown_text
from rlhf_cli.training.run.data.readable import last_user_message
from rlhf_cli.training.run.session import Run

TEXT_PROMPT_TOKENS = 16  # of a plain evaluation text, as the prompt of a sample
NUM_SHOWN = 4
SHOWN_CHARS = 200
LONGEST_RETRY = 1024  # tokens; a response that might need more is not tested for its end
RUNS_ON = "runs_on"  # column: the response ended before training, and now does not even with room to spare

Row = dict[str, Any]


class SamplePrompt(NamedTuple):
    """token_ids: (P,). response_length: tokens of the data's response to it, 0 if there is none."""

    token_ids: np.ndarray
    response_length: int = 0
    images: Images = ()


class SampleWriter:
    """Generates responses to the same prompts with the same noise, so that only the weights make them differ.

    The noise is a hash of the seed: no random generator of the training advances.
    """

    def __init__(
        self,
        settings: GenerationConfig,
        seed: int,
        bundle: TokenizerBundle,
        run: Run,
        sequences: Iterable[tuple[Tokens, Images]],
        is_held_out: bool,
        checks_endings: bool = False,
    ):
        """Choose the prompts.

        Args:
            sequences: The data whose first prompts are used if `generation.prompts` is empty.
            checks_endings: Test whether responses that ended before training still end; see `RUNS_ON`.
        """
        self.settings = settings
        self.seed = seed
        self.checks_endings = checks_endings
        self.bundle = bundle
        self.run = run
        if settings.prompts:
            encoder = make_encoder(bundle.tokenizer)
            chats = ([Message("user", text)] for text in settings.prompts)
            self.prompts = [SamplePrompt(encode_prompt(encoder, bundle.template, chat)) for chat in chats]
            self.source = "generation.prompts"
        else:
            self.prompts = _first_prompts(sequences, settings.num_prompts, bundle)
            self.source = "held-out prompts" if is_held_out else "training prompts"

    def write(self, engine: Engine, step: int) -> dict[str, float]:
        """Write the samples of this step, and return perf/generate_s. All ranks call it."""
        if self.prompts and not has_room_to_gather(engine):
            self.prompts = []
            notify("memory", "skipping sample generation: the unsharded weights do not fit on a GPU during training")
        if not self.prompts:
            return {}
        began = time.monotonic()
        self.run.announce("generating samples" if step else "generating samples before training")
        limits = dict.fromkeys(range(len(self.prompts)), self.settings.max_new_tokens)
        responses = self._generate(engine, limits)
        rows = [
            {
                "step": step,
                "prompt": shown_text(self.bundle, self.prompts[i].token_ids),
                **image_column(self.prompts[i].images),
                "response": response.text,
                "ending": response.ending,
                "tokens": len(response.token_ids),
            }
            for i, response in responses.items()
        ]
        rows = with_kept_images(rows, self.run.run_dir)
        if step and self.checks_endings:
            self._mark_endless(engine, rows)
        if self.run.ranks.is_main:
            write_rows(self._path(step), rows)
        return {"perf/generate_s": time.monotonic() - began}

    def pairs(self, step: int) -> list[tuple[Row | None, Row]]:
        """Each sample of this step, after the one from before training if the run has it. Rank 0 only."""
        before = {_key(row): row for row in self._read(0)}
        return [(before.get(_key(row)), row) for row in self._read(step)]

    def comparison(self, step: int) -> list[str]:
        """A title, and a paragraph for each of the first few of `pairs`. Rank 0 only."""
        paragraphs = []
        for before, after in self.pairs(step)[:NUM_SHOWN]:
            prompt = last_user_message(after["prompt"], self.bundle.template, self.bundle.tokenizer)
            for token in self.bundle.tokenizer.get_added_vocab() if "images" in after else ():
                prompt = prompt.replace(token, "")  # the marks around an image
            lines = [f"  prompt: {_on_one_line(prompt)}"]
            lines += [f"  image:  {path}" for path in after.get("images", ())]
            if before is not None:
                lines.append(f"  before: {_shown_response(before)}")
            is_same = before is not None and before["response"] == after["response"]
            lines.append(f"  after:  {'(the same)' if is_same else _shown_response(after)}")
            paragraphs.append("\n".join(lines))
        temperature = self.settings.temperature
        title = f"responses to {self.source} at temperature {temperature:g}, from {self._path(step).parent}:"
        return [title, *paragraphs] if paragraphs else []

    def _generate(self, engine: Engine, limits: dict[int, int]) -> dict[int, Response]:
        """Responses by prompt number, on every rank. limits: the maximum length of each."""
        ranks = self.run.ranks
        mine = list(limits)[ranks.rank :: ranks.world_size]
        prompts = self.prompts
        requests = [
            Request(prompts[i].token_ids.astype(np.int32), i, limits[i], images=prompts[i].images) for i in mine
        ]
        seed = self.seed * 1_000_003
        stop = self.bundle.template.stop
        with memory_phase(GENERATION), gathered_for_generation(engine) as model:
            responses = generate(model, self.bundle.tokenizer, requests, self.settings, stop, seed)
        found = dict(pair for part in gather_objects(list(zip(mine, responses, strict=True))) for pair in part)
        return {i: found[i] for i in limits}

    def _mark_endless(self, engine: Engine, rows: Sequence[Row]) -> None:
        """Set `RUNS_ON` where a response ended before training and is truncated after it.

        Training may just have made it longer, so it gets twice the length that it had, or that the data's response has.
        """
        before = broadcast_object(self._read(0) if self.run.ranks.is_main else [])
        lengths = {_key(row): row["tokens"] for row in before if has_ended(row)}
        retries = {}
        for i, row in enumerate(rows):
            if has_ended(row) or _key(row) not in lengths:
                continue
            room = 2 * max(lengths[_key(row)], self.prompts[i].response_length)
            if room <= row["tokens"]:
                row[RUNS_ON] = True
            elif room <= LONGEST_RETRY:
                retries[i] = room
        if retries:
            for i, response in self._generate(engine, retries).items():
                rows[i][RUNS_ON] = response.ending == "length" and len(response.token_ids) == retries[i]

    def _path(self, step: int) -> Path:
        return self.run.run_dir / "samples" / f"step_{step:08d}.jsonl"

    def _read(self, step: int) -> list[Row]:
        def is_sample(row: Row) -> bool:
            return isinstance(row.get("prompt"), str) and isinstance(row.get("response"), str)

        path = self._path(step)
        return read_rows(path, is_sample)[0] if self.prompts and is_file(path) else []


def image_column(images: Images) -> dict[str, list[str]]:
    return {"images": [image.path for image in images]} if images else {}


def _key(row: Row) -> tuple[str, ...]:
    """Identifies the prompt of a row."""
    return row["prompt"], *row.get("images", ())


def has_ended(row: Row) -> bool:
    return row.get("ending") in ("eos", "stop")


def _first_prompts(
    sequences: Iterable[tuple[Tokens, Images]], count: int, bundle: TokenizerBundle
) -> list[SamplePrompt]:
    """The first distinct prompts; of plain text, its beginning."""
    prompts: dict[tuple[bytes, Images], SamplePrompt] = {}
    for number, ((ids, trained), images) in enumerate(sequences):
        if len(prompts) == count or number == 100 * count:
            break
        first = int(trained.argmax())
        if bundle.used_processor is not None and bundle.used_processor.token_id in ids[first:]:
            continue  # the prompt would lack some of the row's images
        prompt = np.array(ids[: first if first > 1 else max(1, min(TEXT_PROMPT_TOKENS, len(ids) // 2))])
        prompts.setdefault((prompt.tobytes(), images), SamplePrompt(prompt, int(trained.sum()), images))
    return list(prompts.values())


def _shown_response(row: Row) -> str:
    text = _on_one_line(row["response"]) or "(empty)"
    return f"(truncated at {row['tokens']} tokens) {text}" if row.get("ending") == "length" else text


def _on_one_line(text: str) -> str:
    text = text.strip()
    return text[:SHOWN_CHARS].replace("\n", "\\n") + (" ..." if len(text) > SHOWN_CHARS else "")
