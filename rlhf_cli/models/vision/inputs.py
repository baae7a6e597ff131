"""Give a multimodal model the images of a forward pass.

After `enable_images`, the calls of models/heads/lm_head.py and models/heads/reward_head.py take `images=`: the
references of all images whose tokens are in `input_ids`, row by row. `Vision.inputs` turns them into what the model
takes.

Shapes: B rows, T tokens, N tokens of an image, H width, L layers that receive features.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers.modeling_outputs import BaseModelOutputWithPooling

from rlhf_cli.data.images import Images, load_image
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models import architecture
from rlhf_cli.models.internals.of_torch import remove_forward_hooks
from rlhf_cli.models.internals.of_transformers import attention_implementation
from rlhf_cli.models.vision.features import Features, FrozenTower, probe_image, run_tower
from rlhf_cli.models.vision.processor import ENCODED, Processor

ATTRIBUTE = "rlhf_vision"
IMAGES = "images"
FEATURES = "image_features"  # in place of IMAGES, from a caller that has computed them
TOKEN_TYPES = ("token_type_ids", "mm_token_type_ids")


class Document(NamedTuple):
    """The columns of a row from one position 0 to the next, and the images in them."""

    row: int
    columns: slice
    images: list[Features]


class Vision:
    """How one model reads images. Copies of the model share it.

    Attributes:
        frozen: None if the tower or the connector is trained.
        reserved: The tokens that stand for images, video and audio. Generation never samples them.
        suppressed: The tokens that losses and log-probabilities exclude from the softmax.
        is_checked: It has passed `probe.check_untested_model`.
    """

    def __init__(self, model: nn.Module, processor: Processor, trains_tower: bool, is_sampled: bool):
        self.processor = processor
        self.frozen = None if trains_tower else FrozenTower(processor)
        self.reserved = tuple(token for token in processor.reserved_ids() if token < architecture.vocab_size(model))
        self.suppressed = self.reserved if is_sampled else ()
        self.is_checked = False

    def __deepcopy__(self, memo: dict[int, Any]) -> Vision:
        return self

    def features(self, model: nn.Module, images: Images) -> list[Features]:
        """Of each image; one that is repeated is computed once."""
        body = architecture.backbone(model)
        if self.frozen is not None:
            return self.frozen.features(body, images)
        distinct = list(dict.fromkeys(images))
        found = run_tower(body, self.processor, [load_image(image) for image in distinct]) if images else []
        return [found[distinct.index(image)] for image in images]

    def inputs(
        self, model: nn.Module, input_ids: Tensor, position_ids: Tensor, features: Sequence[Features]
    ) -> dict[str, Any]:
        """Arguments of the model besides `input_ids` (B, T); they replace `position_ids` (B, T) where they have it.

        Raises:
            RunFailed: The image tokens are not those of these images.
        """
        is_image = input_ids == self.processor.token_id
        documents = list(_documents(is_image.cpu(), position_ids.cpu(), features))
        if not features:
            return {}
        body = architecture.backbone(model)
        accepted = inspect.signature(body.forward).parameters
        inputs: dict[str, Any] = {name: is_image.long() for name in TOKEN_TYPES if name in accepted}
        inputs[ENCODED] = {"image": _encoder_output(features, input_ids.device)}
        if features[0].grid is not None:
            inputs["position_ids"] = _rope_positions(body, is_image.cpu(), position_ids, documents)
        return inputs

    def position_shift(self, model: nn.Module, token_ids: Tensor, features: Sequence[Features]) -> int:
        """The position of the text after these tokens (T,), less its index. 3D positions advance less over an image."""
        if not features or features[0].grid is None:
            return 0
        is_image = token_ids.cpu() == self.processor.token_id
        return int(_rope_index(architecture.backbone(model), is_image, features).max()) + 1 - len(token_ids)


def enable_images(
    model: nn.Module, processor: Processor | None, trains_tower: bool = False, is_sampled: bool = False
) -> None:
    """Let a model (plain or PEFT-wrapped) take images. Without a processor, the run has none and nothing changes.

    Args:
        trains_tower: The tower or the connector is trained, so features are not cached.
        is_sampled: Its log-probabilities are those of responses that were sampled, which have no reserved tokens.

    Raises:
        ModelError: The model, as it was loaded, cannot read images.
    """
    if processor is None:
        return
    processor.check()
    if not architecture.is_wrapper(model):
        raise ModelError(f"{processor.name}: the data has images, but the model was loaded without its vision tower")
    if ENCODED not in inspect.signature(architecture.backbone(model).forward).parameters:
        raise ModelError(f"{processor.name}: images need a newer transformers; run pip install -U 'transformers<6'")
    kernel = attention_implementation(architecture.text_config(model)) or ""
    if "flash" in kernel and has_bidirectional_images(model):
        raise ModelError(
            f"model.attn_implementation: the image tokens of {processor.name} attend in both directions, which {kernel}"
            " cannot do; use sdpa"
        )
    _remove_gradient_hooks(model)
    setattr(architecture.plain_model(model), ATTRIBUTE, Vision(model, processor, trains_tower, is_sampled))


def vision_of(model: nn.Module) -> Vision | None:
    return getattr(architecture.plain_model(model), ATTRIBUTE, None)


def has_bidirectional_images(model: nn.Module) -> bool:
    """Whether the tokens of an image also attend to its later ones, as in Gemma 3 and the larger Gemma 4."""
    if getattr(architecture.text_config(model), "use_bidirectional_attention", None) == "vision":
        return True
    return "token_type_ids" in inspect.signature(architecture.backbone(model).forward).parameters


@contextmanager
def taking_images(model: nn.Module, inputs: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Around one forward pass: its inputs, with what the model takes in place of the images."""
    inputs = dict(inputs)
    images = inputs.pop(IMAGES, ())
    features = inputs.pop(FEATURES, None)
    vision = vision_of(model)
    assert vision is not None or not images, "images were given to a model without enable_images"
    if vision is None or "pixel_values" in inputs:  # the latter are the processor's own outputs
        yield inputs
        return
    if features is None:
        features = vision.features(model, images)
    input_ids = inputs["input_ids"]
    position_ids = inputs.get("position_ids")
    if position_ids is None:
        position_ids = torch.arange(input_ids.shape[1], device=input_ids.device).expand_as(input_ids)
    with _dummy_image(model, vision) if vision.frozen is None and not features else nullcontext():
        yield inputs | vision.inputs(model, input_ids, position_ids, features)


def _dummy_image(model: nn.Module, vision: Vision) -> AbstractContextManager[object]:
    """Inside, the token embeddings depend on the tower's output for an image, with a gradient of zero.

    So the backward pass of a rank without images runs through the same modules as the others', which ZeRO needs.
    """
    (unused,) = run_tower(architecture.backbone(model), vision.processor, [probe_image()])
    zero = unused.values[:, :0].sum()

    def add_zero(module: nn.Module, inputs: Any, embeddings: Tensor) -> Tensor:
        return embeddings + zero

    embeddings: nn.Module = architecture.plain_model(model).get_input_embeddings()
    return embeddings.register_forward_hook(add_zero)


def _remove_gradient_hooks(model: nn.Module) -> None:
    """With gradient checkpointing, transformers makes a tower's input need a gradient, even if the tower is frozen."""
    text = set(architecture.text_modules(model).values())
    for module in set(architecture.plain_model(model).modules()) - text:
        remove_forward_hooks(module, "make_inputs_require_grads")


def _documents(is_image: Tensor, position_ids: Tensor, features: Sequence[Features]) -> Iterator[Document]:
    """The documents that have images. Raises RunFailed unless each has exactly the tokens of its images."""
    left = list(features)
    for row, positions in enumerate(position_ids):
        starts = (positions == 0).nonzero()[:, 0].tolist()
        for start, end in pairwise(sorted({0, *starts, len(positions)})):
            missing = int(is_image[row, start:end].sum())
            own = []
            while missing > 0 and left:
                own.append(left.pop(0))
                missing -= own[-1].values.shape[1]
            if missing:
                raise _mismatch(is_image, features)
            if own:
                yield Document(row, slice(start, end), own)
    if left:
        raise _mismatch(is_image, features)


def _mismatch(is_image: Tensor, features: Sequence[Features]) -> RunFailed:
    return RunFailed(
        f"the rows of a batch have {is_image.sum(1).tolist()} image tokens, but its images have"
        f" {[image.values.shape[1] for image in features]}; remove the model's image token from texts without an image"
    )


def _encoder_output(features: Sequence[Features], device: torch.device) -> BaseModelOutputWithPooling:
    """All features as those of one image. The model puts them at its image tokens, in order."""
    first, *deeper = torch.cat([image.values.to(device, non_blocking=True) for image in features], 1)
    output = BaseModelOutputWithPooling(pooler_output=[first] if features[0].is_listed else first[None])
    output.deepstack_features = [[layer] for layer in deeper]
    return output


def _rope_positions(body: Any, is_image: Tensor, position_ids: Tensor, documents: Sequence[Document]) -> Tensor:
    """(4, B, T): the text positions, which tell documents apart, and the positions in time, height and width.

    The difference to the text position is constant after the last image, also over suffixes that share a prefix.
    """
    shifts = torch.zeros(4, *position_ids.shape, dtype=torch.int64)
    for row, columns, images in documents:
        index = _rope_index(body, is_image[row, columns], images)
        shifts[1:, row, columns] = index - torch.arange(index.shape[1])
    return position_ids + shifts.to(position_ids.device)


def _rope_index(body: Any, is_image: Tensor, images: Sequence[Features]) -> Tensor:
    """(3, T) on the CPU: the model's own positions for one sequence (T,)."""
    types = is_image[None].long()
    grids = torch.stack([image.grid for image in images if image.grid is not None])
    positions: Tensor = body.get_rope_index(types, mm_token_type_ids=types, image_grid_thw=grids)[0]
    return positions[:, 0]
