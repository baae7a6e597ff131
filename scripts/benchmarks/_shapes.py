"""A task that cannot be solved without the image: name the arbitrary code of a drawn shape's color."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

from PIL import Image, ImageDraw

CODES = {"red": "K", "green": "M", "blue": "T", "orange": "Z"}
QUESTION = "Code?"
SIDE = 128
PIXELS_PER_TOKEN = 64  # along one side, in SmolVLM-256M


def draw(seed: int) -> tuple[Image.Image, str]:
    """A circle or square of random size and place, and its code. Consecutive seeds cycle through the colors."""
    rng = random.Random(seed)
    color = list(CODES)[seed % len(CODES)]
    size = rng.randrange(40, 68)
    left = rng.randrange(SIDE - size)
    top = rng.randrange(SIDE - size)
    image = Image.new("RGB", (SIDE, SIDE), "white")
    pen = ImageDraw.Draw(image)
    rng.choice([pen.ellipse, pen.rectangle])((left, top, left + size, top + size), fill=color)
    return image, CODES[color]


def write_rows(path: Path, seeds: range, question: str = QUESTION) -> Path:
    """JSON lines of a question, its image and its code. The images are saved beside the file."""
    lines = []
    for seed in seeds:
        image, code = draw(seed)
        image.save(path.parent / f"{seed}.png")
        row = {"prompt": [{"role": "user", "content": question}], "response": code, "images": [f"{seed}.png"]}
        lines.append(json.dumps(row) + "\n")
    path.write_text("".join(lines), encoding="utf-8")
    return path


def processor_kwargs(side: int) -> dict[str, Any]:
    """SmolVLM's settings for one tile of `side` pixels. By default it makes 17 tiles of 512."""
    edge = {"longest_edge": side}
    tokens = (side // PIXELS_PER_TOKEN) ** 2
    return {"do_image_splitting": False, "size": edge, "max_image_size": edge, "image_seq_len": tokens}


def as_override(settings: dict[str, Any]) -> str:
    return json.dumps(settings).replace('"', "")


def is_correct(prompts: list[Any], responses: list[str], reference: list[str]) -> list[float]:
    """The reward."""
    return [float(response.strip() == code) for response, code in zip(responses, reference, strict=True)]
