"""GRPO of SmolVLM on prompts with one image each, and otherwise as in questions.py.

Both programs freeze the vision tower and the connector. All responses have the same length, and no image occurs in two
iterations.
"""

from __future__ import annotations

import random
from pathlib import Path

from PIL import Image, ImageDraw
from transformers import AutoProcessor

from harness.compare import Comparison, Job, Settings, local_model
from harness.workloads.questions import GRPO_JOB, grpo_settings
from rlhf_cli.common.files import write_rows

COLORS = ("red", "green", "blue", "orange")
DRAWN_SIDE = 128
JOB = GRPO_JOB | {
    "model": "HuggingFaceTB/SmolVLM-256M-Instruct",
    "images": True,
    "side": 256,
    "pixels_per_token": 64,  # along one side
    "full_length": True,
    "steps": 3,
}


def draw_shape(seed: int) -> Image.Image:
    """A circle or square of random size and place."""
    rng = random.Random(seed)
    size = rng.randrange(40, 68)
    left = rng.randrange(DRAWN_SIDE - size)
    top = rng.randrange(DRAWN_SIDE - size)
    image = Image.new("RGB", (DRAWN_SIDE, DRAWN_SIDE), "white")
    pen = ImageDraw.Draw(image)
    rng.choice([pen.ellipse, pen.rectangle])((left, top, left + size, top + size), fill=COLORS[seed % len(COLORS)])
    return image


def write_model(job: Job, folder: Path) -> None:
    """Save the model with a processor that makes one tile of `side` pixels. By default it makes 17 tiles of 512."""
    source = Path(local_model(job["model"]))
    edge = {"longest_edge": job["side"]}
    num_tokens = (job["side"] // job["pixels_per_token"]) ** 2
    tile = {"do_image_splitting": False, "size": edge, "max_image_size": edge, "image_seq_len": num_tokens}
    AutoProcessor.from_pretrained(source, **tile).save_pretrained(folder)
    for name in ("config.json", "generation_config.json", "model.safetensors"):
        (folder / name).unlink(missing_ok=True)
        (folder / name).symlink_to(source / name)


def prepare(job: Job, work: Path) -> Settings:
    write_model(job, work / "model")
    job |= {"model": str(work / "model"), "data": "prompts.jsonl"}
    rows = []
    for seed in range(job["prompts"] * job["steps"]):
        draw_shape(seed).save(work / f"{seed}.png")
        rows.append({"prompt": [{"role": "user", "content": "Describe this image."}], "images": [f"{seed}.png"]})
    write_rows(work / job["data"], rows)
    return grpo_settings(job) | {"data.max_prompt_length": "auto"}


COMPARISONS = {"grpo-images": Comparison("GRPO with images", "grpo", prepare, JOB, "grpo_trl", {"trl": {}})}
