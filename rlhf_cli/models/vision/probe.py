"""Check that a model computes the same from our image inputs as from those of its processor.

transformers ignores arguments that it does not know, so another family or version could drop the images without an
error. A family outside `TESTED_MODELS` is accepted by this check alone, and gets a longer one.

Shapes: T tokens, H width.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn

from rlhf_cli.data.images import image_ref
from rlhf_cli.errors import ModelError, RlhfError
from rlhf_cli.models import architecture
from rlhf_cli.models.memory.errors import is_memory_error
from rlhf_cli.models.vision.inputs import IMAGES, has_bidirectional_images, taking_images, vision_of
from rlhf_cli.models.vision.processor import Processor, probe_images

# Of the hidden states' norm. Both paths run the same kernels, unless one of them builds an attention mask.
TOLERANCE = 1e-3
LOW_PRECISION_TOLERANCE = 0.1

Forward = Callable[[dict[str, Any]], Tensor]  # from the inputs of `taking_images` to hidden states (1, T, H)


def image_input_error(model: nn.Module, processor: Processor, forward: Forward, device: torch.device) -> str | None:
    """The message for a model that fails the check, else None. Every rank calls `forward` equally often."""
    images = probe_images()[: 1 if processor.is_tested else None]
    theirs = processor.prompt_inputs(images, "Look: {} What is this?" * len(images))
    theirs = {name: tensor.to(device) for name, tensor in theirs.items() if name != "attention_mask"}
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder) / f"{number}.png" for number in range(len(images))]
        for pixels, path in zip(images, paths, strict=True):
            pixels.save(path)
        input_ids = theirs["input_ids"]
        positions = torch.arange(input_ids.shape[1], device=device)[None]
        ours = {"input_ids": input_ids, "position_ids": positions, IMAGES: tuple(map(image_ref, paths))}
        try:
            problem = _compare(model, processor, forward, ours, theirs)
        except Exception as error:  # the model's own code rejects an input
            if isinstance(error, RlhfError) or is_memory_error(error):
                raise
            problem = f"a trial with an image fails ({type(error).__name__}: {error!s:.300})"
    if problem is None:
        return None
    if not processor.is_tested:
        return str(processor.unsupported(problem))
    return (
        f"{processor.name}: with transformers {transformers.__version__}, {problem}; check the processor's settings, or"
        " install the version in scripts/tested-versions.txt"
    )


@torch.no_grad()
def check_untested_model(model: nn.Module) -> None:
    """Before inference, check a model of an untested family once. Its weights must be gathered. Raises ModelError."""
    vision = vision_of(model)
    if vision is None or vision.processor.is_tested or vision.is_checked:
        return
    body = architecture.backbone(model)

    def forward(inputs: dict[str, Any]) -> Tensor:
        with taking_images(model, inputs) as taken:
            hidden: Tensor = body(**taken, use_cache=False).last_hidden_state
        return hidden

    if error := image_input_error(model, vision.processor, forward, body.get_input_embeddings().weight.device):
        raise ModelError(error)
    vision.is_checked = True


def _compare(
    model: nn.Module, processor: Processor, forward: Forward, ours: dict[str, Any], theirs: dict[str, Tensor]
) -> str | None:
    found = forward(ours)
    expected = forward(theirs | {"pixel_values": theirs["pixel_values"].to(found.dtype)})
    tolerance = TOLERANCE if found.dtype.itemsize >= 4 else LOW_PRECISION_TOLERANCE
    error = _relative_error(found, expected)
    if not processor.is_tested:
        is_image = ours["input_ids"] == processor.token_id
        error = max(error, _relative_error(found[~is_image], expected[~is_image]))  # the text is a small part
        if (
            not has_bidirectional_images(model)
            and _effect_on_earlier(model, forward, ours, is_image, found) > tolerance
        ):
            return "its image tokens attend to later ones"
    if not error < tolerance:
        return f"the model's output for an image differs by {error:.1%} from that for its processor's inputs"
    return None


def _effect_on_earlier(
    model: nn.Module, forward: Forward, inputs: dict[str, Any], is_image: Tensor, hidden: Tensor
) -> float:
    """How much the first image token's hidden state changes with the later tokens. Shared prompts rely on none."""
    first = int(is_image[0].nonzero()[0])

    def negate_later(module: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        kwargs["inputs_embeds"][:, first + 1 :] *= -1

    with architecture.decoder(model).register_forward_pre_hook(negate_later, with_kwargs=True):
        return _relative_error(forward(inputs)[:, first], hidden[:, first])


def _relative_error(found: Tensor, expected: Tensor) -> float:
    return float((found.float() - expected.float()).norm() / expected.float().norm())
