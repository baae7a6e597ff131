"""`rlhf chat`: a talk with one or several policies in a terminal, or their answers to the lines of a pipe.

Each policy has a dialogue of its own, in which it finds its own answers. All draw their words with the same noise, so
that answers differ by what the policies have learnt, and not by luck.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import dropwhile
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from transformers.utils import logging as transformers_logging

from rlhf_cli.commands.terminal import Page, interruptible, remember_lines, typed_lines
from rlhf_cli.common.messages import tell
from rlhf_cli.common.notices import notify
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.images import Images
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.read.attachments import read_image, typed_path, user_message
from rlhf_cli.data.render.renderer import renderer_for
from rlhf_cli.data.render.templates import Template
from rlhf_cli.data.render.tokenize import Encoder, make_encoder, tokenize_rows
from rlhf_cli.data.render.turns import generated_message
from rlhf_cli.data.rows import TOOLS, DialogueRow, Message, RowError, images_in
from rlhf_cli.data.shown_images import name_mark
from rlhf_cli.distributed.cuda_errors import advising_on_cuda_errors
from rlhf_cli.distributed.device import device_or_cpu
from rlhf_cli.distributed.process import LogFormatter, StopRequested
from rlhf_cli.environment.runner import EpisodeRunner, open_episodes
from rlhf_cli.errors import EXIT_DONE, DataError, ModelError, RlhfError
from rlhf_cli.models.compiled.forwards import using_kernels
from rlhf_cli.models.compiled.probe import compile_for_inference
from rlhf_cli.models.load import num_positions
from rlhf_cli.models.policy import Policy, open_policy, open_processor, open_tokenizer
from rlhf_cli.models.vision.inputs import enable_images
from rlhf_cli.models.vision.processor import TESTED_MODELS, Processor
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import ChatConfig, ReadModelConfig
from rlhf_cli.options.schema.generation import RolloutConfig, SamplingConfig
from rlhf_cli.options.schema.reward import unique_names
from rlhf_cli.reward.model.image_inputs import ordinary_message, reserved_texts
from rlhf_cli.reward.model.source import ModelSource
from rlhf_cli.reward.rewards import Scorer, open_reward
from rlhf_cli.reward.source import ScoredText, response_format, scored_response
from rlhf_cli.rollout.builtin.sampler import generate
from rlhf_cli.rollout.engine import BuiltinEngine
from rlhf_cli.rollout.request import Request

COMMANDS = """\
/again         sample another response to the last question
/image PATH    attach an image to the next message; repeat it for several
/reset         start a new conversation
/system TEXT   set the system message; without TEXT, remove it
/help          show this list
/exit          exit, as Ctrl-D does
Ctrl-C stops a response. A line that ends in \\ continues on the next line."""
COMMAND = re.compile(r"/[a-z]+(?!\S)")  # not /etc/hosts
COLOURS = ("cyan", "magenta", "green", "yellow", "blue", "red")
UNFINISHED = {
    "length": "truncated (max_new_tokens)",
    "turns": "truncated (environment.max_turns)",
    "crash": "the environment crashed or did not respond (environment.timeout)",
}


@advising_on_cuda_errors()
def chat(config: ChatConfig, places: Sequence[str]) -> int:
    """Open the policies at `places` and answer until the input ends. Returns the exit code.

    Raises RlhfError for what cannot be opened and, unless a person is there to go on, for what cannot be answered.
    """
    has_person = sys.stdin.isatty()
    for stream in (sys.stdin, sys.stdout):
        stream.reconfigure(errors="replace")  # type: ignore[union-attr]  # the terminal may not know all characters
    quieten_libraries()
    fast_paths.are_on = config.fast_paths
    if has_person:  # on a GPU, it also compiles kernels
        print("preparing the models")
    speakers, reward = open_all(config, places)
    talk = Talk(config, speakers, reward, has_person)
    for path in config.image:
        talk.attach(path)
    if has_person:
        remember_lines()
        print("/help lists the commands, Ctrl-D exits")
    for line in typed_lines(has_person):
        if not talk.obey(line):
            break
    if talk.attached and not has_person:
        tell("no message followed the last image, so it was not used")
    return EXIT_DONE


# --- policies


@dataclass
class Speaker:
    """A policy and its dialogue. earlier: without the last question and its answer; lead: what its template has before
    the words of an answer (the blank of `hh`)."""

    name: str
    colour: str
    policy: Policy
    encoder: Encoder
    lead: str
    processor: Processor
    settings: ReadModelConfig
    config: ChatConfig
    dialogue: tuple[Message, ...] = ()
    earlier: tuple[Message, ...] = ()
    episodes: EpisodeRunner | None = None
    columns: dict[str, Any] = field(default_factory=dict)  # the tool definitions

    @property
    def continues_text(self) -> bool:
        """Whether it knows no dialogues."""
        return self.policy.template.name == "none"

    @cached_property
    def image_template(self) -> Template:
        """The template from the first image on, which may be the processor's."""
        return open_tokenizer(self.settings, self.config, expects_images=True)[1]

    def check_reads_images(self) -> None:
        """Raise ModelError unless the model and its template take images."""
        if not self.processor.reads_images:
            raise ModelError(
                f"{self.name} ({self.processor.config.model_type}) cannot read images; use a model of type"
                f" {', '.join(TESTED_MODELS)}"
            )
        renderer = renderer_for(self.image_template, self.policy.tokenizer.special_tokens_map)
        if self.processor.placeholder not in renderer.image_text:
            raise ModelError(
                f"{self.name}: its chat template ({self.policy.template.name}) does not render images; use"
                " template=tokenizer"
            )

    def expect_images(self) -> None:
        """From the first image on, the model never samples an image token. Raises ModelError."""
        if self.encoder.processor is None:
            enable_images(self.policy.model, self.processor, is_sampled=True)
            self.policy = self.policy._replace(template=self.image_template)
            self.lead = response_format(self.policy.tokenizer, self.image_template).lead
            self.encoder = make_encoder(self.policy.tokenizer, self.processor)

    def prompt(self, system: str | None, question: str, max_new_tokens: int, images: Images = ()) -> np.ndarray:
        """Tokens (P,) of the dialogue with this question. Where the model has no positions for all of it, the oldest
        turns are forgotten.

        Raises DataError when the question alone is too long, or when the template refuses it.
        """
        positions = num_positions(self.policy.model.config)
        longest = positions - min(max_new_tokens, positions // 2)
        first = () if system is None else (Message("system", system),)
        kept = self.dialogue
        while len(tokens := self._tokens((*first, *kept, user_message(question, images)))) > longest:
            if not kept:
                raise DataError(
                    f"{self.name} takes a prompt of at most {longest} tokens, and this one has {len(tokens)};"
                    f" shorten it{', or shrink its images with processor_kwargs' if images else ''}"
                )
            kept = tuple(dropwhile(lambda message: message.role != "user", kept[1:]))
        if len(kept) < len(self.dialogue):
            limit = f"{self.name} has a context length of {positions} tokens"
            notify("suspect_data", f"{limit}: the oldest turns are now dropped")
        for image in images_in(self.dialogue[: len(self.dialogue) - len(kept)]):
            tell(f"{self.name} no longer sees {Path(image.path).name}, whose turn was dropped")
        self.dialogue = kept
        return tokens

    def _tokens(self, messages: tuple[Message, ...]) -> np.ndarray:
        if self.encoder.processor is not None:
            reserved = reserved_texts(self.encoder)
            messages = tuple(ordinary_message(message, reserved) for message in messages)
        (row,) = tokenize_rows(
            self.encoder, self.policy.template, [DialogueRow(messages, self.name, self.columns)], "prompt"
        )
        if isinstance(row, RowError):
            raise DataError(f"{self.name}: {row.detail}")
        for note in row.notes:
            notify("suspect_data", f"{self.name}: {note}")
        return row.sequences[0].input_ids

    def remember(self, question: Message, response: str) -> None:
        """Add an exchange to the conversation."""
        renderer = renderer_for(self.policy.template, self.policy.tokenizer.special_tokens_map)
        self.dialogue += (question, generated_message(renderer, response))


def open_all(config: ChatConfig, places: Sequence[str]) -> tuple[list[Speaker], Scorer | None]:
    """The policies, and the reward model if there is one. Raises RlhfError."""
    device = device_or_cpu()
    names = [Path(os.path.abspath(Path(place).expanduser())).name for place in places]
    names = names if len(set(names)) == len(names) else list(places)
    speakers = []
    for number, (place, name) in enumerate(zip(places, unique_names([None] * len(names), names), strict=True)):
        settings = ReadModelConfig(
            path=place,
            dtype=config.dtype,
            quantization=config.quantization,
            trust_remote_code=config.trust_remote_code,
            processor_kwargs=config.processor_kwargs,
        )
        policy = open_policy(settings, config, device)
        compile_for_inference(policy.model, device)
        encoder, lead = make_encoder(policy.tokenizer), response_format(policy.tokenizer, policy.template).lead
        colour = COLOURS[number % len(COLOURS)]
        speaker = Speaker(name, colour, policy, encoder, lead, open_processor(settings), settings, config)
        speaker.episodes = open_episodes(config.environment, policy.tokenizer, policy.template, config.seed)
        if speaker.episodes is not None:
            speaker.columns = {TOOLS: speaker.episodes.toolbox.tools_of({}, "rlhf chat")}
        if speaker.continues_text:
            tell(f"{name} has no chat template: it continues your text instead of responding to it")
        speakers.append(speaker)
    if config.reward is None:
        return speakers, None
    return speakers, open_reward(
        config.reward, device=device, label=config.label, trust_remote_code=config.trust_remote_code
    )


# --- the talk


class Talk:
    """What the user has said to all policies."""

    def __init__(self, config: ChatConfig, speakers: list[Speaker], reward: Scorer | None, has_person: bool):
        self.config, self.speakers, self.reward, self.has_person = config, speakers, reward, has_person
        self.system = config.system
        self.question = ""
        self.images: Images = ()  # of the question
        self.attached: Images = ()  # for the next message
        self.num_answers = 0
        self.sampling = SamplingConfig(
            max_new_tokens=config.max_new_tokens, temperature=config.temperature, top_k=config.top_k, top_p=config.top_p
        )
        self.console = Console(highlight=False, force_terminal=sys.stdout.isatty())

    def obey(self, line: str) -> bool:
        """Answer a line, or do what it commands. Returns False when it ends the talk."""
        command = COMMAND.match(line)
        match command and command[0]:
            case None:
                self.question = line
                self.images = self.attached
                self.attached = ()
                self.ask()
            case "/image":
                with self.reporting_errors():
                    self.attach(typed_path(line.removeprefix("/image").strip()))
            case "/again" if self.question:
                for speaker in self.speakers:
                    speaker.dialogue = speaker.earlier
                self.ask()
            case "/again":
                tell("nothing has been asked yet")
            case "/reset":
                for speaker in self.speakers:
                    speaker.dialogue = speaker.earlier = ()
                self.question = ""
                self.attached = ()
                tell("new conversation")
            case "/system":
                self.system = line.removeprefix("/system").strip() or None
                tell("system message removed" if self.system is None else f"system message: {self.system}")
            case "/help":
                print_wrapped(COMMANDS)
            case "/exit":
                return False
            case unknown:
                tell(f"unknown command {unknown}; /help lists the commands")
        return True

    def attach(self, path: str) -> None:
        """Add an image to the next message. Raises RlhfError unless it is valid and every model can read it."""
        if self.config.environment.is_enabled:
            raise DataError("/image: images are not supported with tools or an environment")
        for speaker in self.speakers:
            speaker.check_reads_images()
        for source in self.reward.rewards.sources if self.reward is not None else ():
            assert isinstance(source, ModelSource)
            if not source.info.processor.reads_images:
                raise ModelError(
                    f"reward={self.config.reward}: this reward model cannot read images; use one that was trained from"
                    " a multimodal model, or none"
                )
            source.expect_images()
        image = read_image(path)
        for speaker in self.speakers:
            speaker.expect_images()
        self.attached += (image,)
        tell(f"{name_mark(image.path)} is attached to the next message")

    @contextmanager
    def reporting_errors(self) -> Iterator[None]:
        """Show an RlhfError to the user of a terminal, who can try again. With a pipe it ends the program."""
        try:
            yield
        except RlhfError as error:
            if not self.has_person:
                raise
            tell(f"error: {error}")

    def ask(self) -> None:
        """Have every policy answer the question, one after the other. Ctrl-C stops the answer that is being written.

        Raises RlhfError for what cannot be answered, if no person is there to go on.
        """
        with interruptible(self.has_person) as interrupted, using_kernels(compiled=False):
            for speaker in self.speakers:
                interrupted.clear()
                with self.reporting_errors():
                    self.answer(speaker, interrupted)
        self.num_answers += 1
        if self.has_person:
            print()

    def answer(self, speaker: Speaker, interrupted: Sequence[int]) -> None:
        """Show an answer as it is written, its score below it, and keep it in the dialogue. interrupted: not empty when
        it is to end."""
        speaker.earlier = speaker.dialogue
        prompt = speaker.prompt(self.system, self.question, self.config.max_new_tokens, self.images)
        page = Page(self.console, speaker if len(self.speakers) > 1 else None)
        if speaker.episodes is not None:
            self.answer_with_tools(speaker, prompt, page, interrupted)
            return
        text = ""

        def wrote(_: int, written: str) -> None:
            nonlocal text
            text = written.removeprefix(speaker.lead)
            page.show(text)
            if interrupted:
                raise StopRequested

        model, tokenizer, template = speaker.policy
        images = images_in(speaker.dialogue) + self.images
        request = Request(prompt, self.num_answers, self.config.max_new_tokens, images=images)
        note = "stopped"
        with suppress(StopRequested):
            (response,) = generate(
                model, tokenizer, [request], self.sampling, template.stop, self.config.seed, wrote=wrote
            )
            text = response.text.removeprefix(speaker.lead)
            note = "" if text.strip() else "empty response"
            if response.ending == "length":
                is_limit = len(response.token_ids) == self.config.max_new_tokens  # else the model's last position
                note = f"truncated after {len(response.token_ids)} tokens{' (max_new_tokens)' if is_limit else ''}"
        page.show(text, is_whole=True)
        speaker.remember(user_message(self.question, self.images), text)
        if self.reward is not None:
            page.note(f"reward {self.score(speaker):.3f}")
        if note:
            tell(note)

    def answer_with_tools(
        self, speaker: Speaker, token_ids: np.ndarray, page: Page, interrupted: Sequence[int]
    ) -> None:
        """Run one episode, and show it with its tool calls and results when it is complete."""
        assert speaker.episodes is not None
        model, tokenizer, _ = speaker.policy
        system = () if self.system is None else (Message("system", self.system),)
        messages = (*system, *speaker.dialogue, Message("user", self.question))
        prompt = Prompt(token_ids, messages, self.question, speaker.columns, "rlhf chat", draw=self.num_answers)
        limit = min(self.config.max_new_tokens, num_positions(model.config) - len(token_ids))
        try:
            (sample,) = speaker.episodes.generate(
                BuiltinEngine(lambda: nullcontext(model), tokenizer, self.config.seed),
                [prompt],
                [Request(token_ids, self.num_answers, limit)],
                RolloutConfig(**vars(self.sampling)),
                on_sample=lambda number, sample: None,
                should_stop=lambda: bool(interrupted),
            )
        except StopRequested:
            page.show("", is_whole=True)
            tell("stopped")
            return
        assert sample.episode is not None
        page.show(sample.shown, is_whole=True)
        speaker.dialogue += (sample.episode.prompt[-1], *sample.episode.messages)
        if self.reward is not None:
            text = scored_response(sample, response_format(tokenizer, speaker.policy.template))
            page.note(f"reward {float(self.reward.rewards.score([text]).total):.3f}")
        if not sample.is_finished:
            tell(UNFINISHED[sample.ending])

    def score(self, speaker: Speaker) -> float:
        """The reward of the last answer."""
        assert self.reward is not None
        *asked, answer = speaker.dialogue
        if self.system is not None:
            asked.insert(0, Message("system", self.system))
        prompt = "".join(message.content for message in asked) if speaker.continues_text else tuple(asked)
        return float(self.reward.rewards.score([ScoredText(prompt, answer.content)]).total)


def quieten_libraries() -> None:
    """Show only the errors of libraries, with their control characters escaped, and no progress bars."""
    handler = logging.StreamHandler()
    handler.setFormatter(LogFormatter("%(name)s: %(message)s"))
    logging.basicConfig(level=logging.ERROR, handlers=[handler])
    logging.captureWarnings(True)
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
