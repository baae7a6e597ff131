"""Expand the image placeholders of rendered conversations, and keep the tokens of each image together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from rlhf_cli.data.arrays import Tokens
from rlhf_cli.data.images import PLACEHOLDER, BadImage, ImageRef, Images, ImageTokens, decode_image, image_bytes
from rlhf_cli.data.render.loss_mask import Rendered, Segment
from rlhf_cli.data.render.renderer import Renderer
from rlhf_cli.data.rows import DialogueRow, RowError, TrainingRow, contents, images_in
from rlhf_cli.errors import ModelError

RESERVED = "an image or video token in the text"
WITHOUT_IMAGE = (
    f"the text has {PLACEHOLDER} or an image token, but no image is read. Put the images into a column `images`, or"
    " name their column with data.columns.images=COLUMN"
)


class ImageSpan(NamedTuple):
    """The positions of an image in a sequence, with the marks around it. `num_tokens` of them hold its features."""

    image: ImageRef
    start: int
    end: int
    num_tokens: int


ImageSpans = tuple[ImageSpan, ...]


class ImageExpander:
    """Writes the images of a batch of rows as tokens. It decodes each image once.

    Args:
        encode: From texts to token ids, without BOS and EOS.
    """

    def __init__(self, processor: ImageTokens, encode: Callable[[list[str]], list[list[int]]]):
        self._processor = processor
        self._encode = encode
        self._expansions: dict[ImageRef, str] = {}
        self._alone: dict[ImageRef, list[int]] = {}

    def prepare(self, row: DialogueRow, renderer: Renderer) -> None:
        """Decode the images of a row.

        Raises:
            RowError: An image is corrupt, or the processor rejects it.
            ModelError: The model or its template does not support images.
        """
        placeholder = self._processor.placeholder
        if renderer.image_text.count(placeholder) != 1:
            raise ModelError(
                f"{row.source}: the row has images, but the chat template ({renderer.template.name}) does not render an"
                f" image part as {placeholder}. Use the model's own template (data.template=tokenizer), or a .jinja"
                " file that does"
            )
        if any(placeholder in text for text in contents(row)):
            raise RowError(row.source, RESERVED, f"remove {placeholder}")
        for image in images_in(row.messages):
            if image not in self._expansions:
                self._expansions[image] = self._expansion(image, row.source)
                (self._alone[image],) = self._encode(
                    [renderer.image_text.replace(placeholder, self._expansions[image])]
                )

    def _expansion(self, image: ImageRef, source: str) -> str:
        try:
            pixels = decode_image(image_bytes(image), image.path)
        except BadImage as error:
            raise RowError(source, *error.args) from None
        try:
            return self._processor.expansion(pixels)
        except (ValueError, ZeroDivisionError) as error:
            detail = f"{image.path} ({pixels.width} x {pixels.height} pixels): {error}"
            raise RowError(source, "an image that the processor rejects", detail) from None

    def expand(self, row: DialogueRow, rendered: Rendered) -> Rendered:
        """Replace each placeholder with the tokens of its image, as text. Raises RowError."""
        placeholder = self._processor.placeholder
        sequences = []
        for segments, images in zip(rendered.sequences, sequence_images(row, rendered), strict=True):
            count = sum(text.count(placeholder) for text, _ in segments)
            if count != len(images):
                raise RowError(
                    row.source, "rejected by the chat template", f"it renders {count} of {len(images)} images"
                )
            remaining = iter(images)
            expanded = []
            for text, trained in segments:
                first, *others = text.split(placeholder)
                pieces = [self._expansions[next(remaining)] + other for other in others]
                expanded.append(Segment("".join([first, *pieces]), trained))
            sequences.append(expanded)
        return rendered._replace(sequences=sequences)

    def locate(self, ids: np.ndarray, images: Images, source: str) -> ImageSpans:
        """Find the images in the tokens (T,) of a sequence. Raises RowError if its text has reserved tokens, too."""
        token_id = self._processor.token_id
        counts = [self._alone[image].count(token_id) for image in images]
        positions = np.flatnonzero(ids == token_id).tolist()
        if not all(counts):
            raise RowError(source, "an image that the processor rejects", "it gets no tokens")
        if not len(positions) == sum(counts) == np.isin(ids, self._processor.reserved_ids()).sum():
            raise RowError(source, RESERVED, "remove it")
        spans = []
        done = 0
        for image, count in zip(images, counts, strict=True):
            alone = self._alone[image]
            first = positions[done]
            last = positions[done + count - 1]
            before = alone[: alone.index(token_id)]
            after = alone[len(alone) - alone[::-1].index(token_id) :]
            start = first - _common(ids[:first][::-1], before[::-1])
            spans.append(ImageSpan(image, start, last + 1 + _common(ids[last + 1 :], after), count))
            done += count
        return tuple(spans)


def _common(ids: np.ndarray, marks: Sequence[int]) -> int:
    """How many of the marks the tokens begin with. Whitespace among the marks may have merged with the text."""
    return next((n for n, mark in enumerate(marks) if n == len(ids) or ids[n] != mark), len(marks))


def sequence_images(row: DialogueRow, rendered: Rendered) -> list[Images]:
    """The images of each sequence of a row."""
    return [images_in(row.messages[:end]) for end in rendered.ends or [len(row.messages)]]


def has_placeholder(row: TrainingRow) -> bool:
    """Whether the text asks for an image that the row does not have."""
    if isinstance(row, DialogueRow):
        return any(PLACEHOLDER in message.content for message in row.messages if message.role != "assistant")
    return PLACEHOLDER in row.text


def without_image_loss(tokens: Tokens, spans: ImageSpans) -> Tokens:
    trained = tokens.trained.copy()
    for span in spans:
        trained[span.start : span.end] = False
    return Tokens(tokens.input_ids, trained)


def truncated(tokens: Tokens, spans: ImageSpans, max_length: int) -> tuple[Tokens, ImageSpans] | None:
    """The start of a sequence up to its last trained token within `max_length`, or None if there is no such token.

    Images are not trained, so this never cuts one.
    """
    ids, trained = tokens
    targets = np.flatnonzero(trained[1:max_length])
    if not len(targets):
        return None
    end = len(ids) if len(ids) <= max_length else int(targets[-1]) + 2
    kept = Tokens(ids[:end], np.concatenate([[False], trained[1:end]]))
    return kept, tuple(span for span in spans if span.end <= end)
