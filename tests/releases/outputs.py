"""Record the scores and greedy responses of every archived model in outputs.jsonl.

    python -m tests.releases.outputs

Run it after `make.py`, while the package is still that of the release. Archives that have their lines keep them.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch

from rlhf_cli.data.parse.transcripts import parse_transcript
from rlhf_cli.data.render.tokenize import make_encoder, tokenize_rows
from rlhf_cli.data.rows import DialogueRow, Message, TextRow
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import ReadModelConfig, RewardSourceConfig
from rlhf_cli.reward.model.source import open_model
from rlhf_cli.reward.source import RunContext, ScoredText
from rlhf_cli.store.artifacts import find
from tests.releases import FOLDER, LAYOUTS, RELEASES, unpack

OUTPUTS = FOLDER / "outputs.jsonl"
CPU = torch.device("cpu")
PROMPTS = (
    "red cat",
    (Message("user", "blue dog"),),
    (Message("user", "bird"), Message("assistant", "sings"), Message("user", "here")),
    parse_transcript("\n\nHuman: cat\n\nAssistant: runs\n\nHuman: there"),
)
NUM_TOKENS = 4
NEAR_TIE = 1e-3  # of two logits, between which another CPU's rounding might decide otherwise


def models_in(root: Path) -> Iterator[str]:
    """Each model by its run, and also by its own folder, which has no manifest."""
    for folder in sorted({file.parent for file in root.glob("runs/*/*/*model.safetensors")}):
        if folder.name == "model":
            yield str(folder.parent.relative_to(root))
        yield str(folder.relative_to(root))


def scores(path: Path) -> list[float]:
    source = open_model(RewardSourceConfig(path=str(path), dtype="fp32"), "model", "model", RunContext(device=CPU))
    return source.score([ScoredText(prompt, "green bird") for prompt in PROMPTS], lambda _: None)


@torch.no_grad()
def responses(path: Path, lengths: list[int] | None = None) -> tuple[list[list[int]], list[float]]:
    """The greedy tokens for each prompt, and the log-probability of the first. By default they end at a near tie."""
    model, tokenizer, template = open_policy(ReadModelConfig(path=str(path), dtype="fp32"), "auto", CPU)
    rows = [TextRow(prompt, "") if isinstance(prompt, str) else DialogueRow(prompt, "") for prompt in PROMPTS]
    tokens = []
    logprobs = []
    for number, row in enumerate(tokenize_rows(make_encoder(tokenizer, None), template, rows, "prompt")):
        prompt = row.sequences[0].input_ids.tolist()
        response = []
        while True:
            best = model(input_ids=torch.tensor([prompt + response])).logits[0, -1].log_softmax(0).topk(2)
            if not response:
                logprobs.append(best.values[0].item())
            is_tied = lengths is None and best.values[0] - best.values[1] < NEAR_TIE
            if is_tied or len(response) == (NUM_TOKENS if lengths is None else lengths[number]):
                break
            response.append(best.indices[0].item())
        tokens.append(response)
    return tokens, logprobs


def recorded() -> list[dict]:
    return [json.loads(line) for line in OUTPUTS.read_text().splitlines()]


def record(archive: str, root: Path) -> Iterator[dict]:
    unpack(archive, root)
    for name in models_in(root):
        line = {"archive": archive, "model": name}
        if find(str(root / name)).kind == "reward":
            yield line | {"scores": [round(score, 7) for score in scores(root / name)]}
        else:
            tokens, logprobs = responses(root / name)
            yield line | {"tokens": tokens, "logprobs": [round(logprob, 6) for logprob in logprobs]}


def main() -> None:
    OUTPUTS.touch()
    known = {line["archive"] for line in recorded()}
    for archive in (*RELEASES, LAYOUTS):
        if archive not in known:
            with tempfile.TemporaryDirectory() as root:
                lines = "".join(json.dumps(line) + "\n" for line in record(archive, Path(root)))
            OUTPUTS.write_text(OUTPUTS.read_text() + lines)


if __name__ == "__main__":
    main()
