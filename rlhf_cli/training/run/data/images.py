"""Decide whether a run has images, and check that its settings and models can handle them."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import numpy as np
from torch import nn

from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.prepare.text import PreparedText
from rlhf_cli.data.prompts.sequence import image_prompts, prompt_lengths
from rlhf_cli.distributed.ranks import Ranks, first_problem
from rlhf_cli.errors import ConfigError, DataError, ModelError, Problem
from rlhf_cli.models.layout.probes import Call, decoder_output
from rlhf_cli.models.vision.features import CACHE_BYTES
from rlhf_cli.models.vision.inputs import vision_of
from rlhf_cli.models.vision.probe import image_input_error
from rlhf_cli.options.schema import DataConfig, LoadedModelConfig, RlConfig, SupervisedConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.run.data.inputs import Dataset, TokenizerBundle, load_rows, prepare_rows
from rlhf_cli.training.run.data.record import Role
from rlhf_cli.training.run.session import Run

UNUSED = "is set, but the data has no images; remove it, or put the images into a column `images`"
NUM_LONGEST = 1000
TRAINED_PARTS = {
    "none": f"vision tower and connector are frozen, with up to {CACHE_BYTES >> 30} GiB of features in CPU memory",
    "connector": "the connector is trained, the vision tower is frozen",
    "all": "vision tower and connector are trained",
}


def has_images(data: Dataset | PreparedPrompts) -> bool:
    if isinstance(data, PreparedPrompts):
        return bool(image_prompts(data.train) or image_prompts(data.eval or ()))
    return any(side is not None and side.images is not None for side in (data.train, data.eval))


def most_image_tokens(data: Dataset | PreparedPrompts, token_id: int) -> int:
    """Of a training row, among the longest ones."""
    if isinstance(data, PreparedPrompts):
        prompts = image_prompts(data.train)
        longest = np.argsort(-prompt_lengths(prompts), kind="stable")[:NUM_LONGEST]
        rows = [prompts[index].token_ids for index in longest]
    else:
        offsets = data.train.offsets
        longest = np.argsort(-data.train.lengths)[:NUM_LONGEST]
        rows = [data.train.input_ids[offsets[row] : offsets[row + 1]] for row in longest]
    return max((int((token_ids == token_id).sum()) for token_ids in rows), default=0)


def describe_images(bundle: TokenizerBundle, model: LoadedModelConfig) -> list[tuple[str, str]]:
    """The dry run's line, if there are images."""
    if not bundle.has_images:
        return []
    return [("images", f"up to {bundle.image_tokens:,} image tokens in a row; {TRAINED_PARTS[model.train_vision]}")]


def for_data(
    bundle: TokenizerBundle, data: Dataset | PreparedPrompts, config: SupervisedConfig | RlConfig
) -> TokenizerBundle:
    """The bundle of a run on this data. Only if the data has images are the models prepared for them.

    Raises:
        ConfigError: A setting does not work with images, or needs them.
    """
    found = has_images(data)
    if problems := list(_problems_with_images(config) if found else _problems_without_images(config.model)):
        raise ConfigError(problems)
    if not found:
        return bundle
    assert bundle.processor is not None, "it has tokenized them"
    if config.model.train_vision != "none" and not bundle.processor.is_tested:  # the probe compares no gradients
        kind = bundle.processor.config.model_type
        raise ConfigError(Problem("model.train_vision", f"is not supported with {kind} models; set it to none"))
    return bundle._replace(has_images=True, image_tokens=most_image_tokens(data, bundle.processor.token_id))


def _problems_with_images(config: SupervisedConfig | RlConfig) -> Iterator[Problem]:
    if config.INSTEAD_WITH_IMAGES is not None:
        yield Problem(
            "data.path", f"has images, which rlhf {config.stage} does not support; {config.INSTEAD_WITH_IMAGES}"
        )
    if config.train.sequence_parallel > 1:
        yield Problem("train.sequence_parallel", "does not support images; set it to 1")
    if isinstance(config, SupervisedConfig) and config.packs_rows:  # the probe of packed rows has only text
        yield Problem("data.packing", "does not support images; set it to false")


def _problems_without_images(model: LoadedModelConfig) -> Iterator[Problem]:
    if model.processor_kwargs:
        yield Problem("model.processor_kwargs", UNUSED)
    if model.train_vision != "none":
        yield Problem("model.train_vision", UNUSED)


def load_text(
    data: DataConfig, key: str, bundle: TokenizerBundle, run: Run | None, role: Role | None = None
) -> PreparedText:
    """`load_rows` for the text that a run reads in addition to its data. `run` is None in a dry run.

    Raises:
        DataError: It has images or, in a run with images, their tokens.
    """
    text_only = bundle._replace(processor=None)
    text: PreparedText = (
        prepare_rows(data, text_only, print_wrapped) if run is None else load_rows(data, text_only, run, role)
    )
    for token in () if bundle.used_processor is None else bundle.used_processor.reserved_ids():
        if token in text.train.input_ids:
            raise DataError(
                f"{key}: the text has the token {bundle.tokenizer.decode([token])}, which in a run with images stands"
                " for the features of one; remove it"
            )
    return text


def image_mismatch(bundle: TokenizerBundle, path: str, revision: str | None) -> str | None:
    """Why another model cannot read the policy's image tokens and pixels; None if it can, or if the run has none."""
    if (ours := bundle.used_processor) is None:
        return None
    theirs = ours.of_model(find(path), revision)
    if not theirs.reads_images:
        return "cannot read images"
    if (theirs.token_id, theirs.digest) != (ours.token_id, ours.digest):
        return "has other image processor settings than the policy (model.processor_kwargs applies to both)"
    return None


def check_image_inputs(model: nn.Module, call: Call, ranks: Ranks) -> None:
    """Check that a model computes the same from our image inputs as from its processor's. All ranks call it.

    Raises:
        ModelError: The hidden states differ.
    """
    if (vision := vision_of(model)) is None:
        return
    own = image_input_error(model, vision.processor, partial(decoder_output, model, call), ranks.device)
    if error := first_problem(own):
        raise ModelError(error)
