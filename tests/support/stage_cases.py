"""Stages inside the ranks of a test pool: configs from words as on the command line, tiny data made here."""

from __future__ import annotations

import io
import json
import os
import random
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache, partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.distributed.ranks import Ranks, barrier
from rlhf_cli.errors import RlhfError
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.runs.directory import freeze
from rlhf_cli.stages import dpo, evaluate, generate, kto, score, sft
from rlhf_cli.stages.distill import algorithm as distill
from rlhf_cli.stages.ppo import algorithm as ppo
from rlhf_cli.stages.raft import algorithm as raft
from rlhf_cli.stages.rm import objective as rm
from rlhf_cli.training.rl import loop
from rlhf_cli.training.run import session
from rlhf_cli.training.run.data import overlap
from rlhf_cli.training.supervised import train as trainer
from tests.support.probe_sizes import small_probes
from tests.support.ranks import CURRENT_TEST

# --- data of a small language

NOUNS = ["river", "king", "horse", "garden", "letter", "storm", "sword", "rose"]
VERBS = ["sees", "takes", "loves", "fears", "follows"]
POLITE = ["please", "thank you", "kindly", "certainly"]


def sentence(draw: random.Random) -> str:
    return f"the {draw.choice(NOUNS)} {draw.choice(VERBS)} the {draw.choice(NOUNS)}"


def write_rows(path: Path, rows: Iterable[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def write_dialogues(path: Path, rows: int = 40, seed: int = 0) -> Path:
    """Prompts with responses of one to four sentences."""
    draw = random.Random(seed)
    answer = lambda: ", ".join(sentence(draw) for _ in range(draw.randint(1, 4)))
    return write_rows(path, [{"response": f"{answer()}.", "prompt": f"{sentence(draw)}?"} for _ in range(rows)])


def write_pairs(path: Path, rows: int = 200, seed: int = 0, flipped: float = 0.0) -> Path:
    """Prompts with two answers of equal kind and length, of which the chosen one has a polite word in it; the sides of
    a share `flipped` of the rows are exchanged at random."""
    draw = random.Random(seed)
    lines = []
    for _ in range(rows):
        polite = sentence(draw).split()
        plain = [*sentence(draw).split(), draw.choice(["indeed", "often", "again", "now"])]
        polite.insert(draw.randint(0, len(polite)), draw.choice(POLITE))
        sides = [" ".join(polite), " ".join(plain)]
        if draw.random() < flipped / 2:
            sides.reverse()
        lines.append({"prompt": f"{sentence(draw)}?", "chosen": sides[0], "rejected": sides[1]})
    return write_rows(path, lines)


def write_prompts(path: Path, rows: int = 40, seed: int = 0) -> Path:
    """Prompts with a column for functions."""
    draw = random.Random(seed)
    return write_rows(path, ({"prompt": f"{sentence(draw)}?", "reference": f"{sentence(draw)}."} for _ in range(rows)))


# --- the words of a command; more: option=value, `__` for the dot

USUAL = """model.init=scratch model.arch.hidden_size=32 model.arch.num_layers=2 model.arch.num_heads=2
    model.arch.intermediate_size=48 model.tokenizer.train=char data.template=hh data.max_length=256 optim.lr=0.01
    optim.weight_decay=0.1 train.global_batch_size=8 train.micro_batch_size=4 train.max_steps=12
    generation.num_prompts=0 logging.tensorboard=false logging.progress=none"""


def words(data: Path, **more: Any) -> list[str]:
    """A run of a tiny Llama from scratch on `data`."""
    options: dict[str, Any] = dict(word.split("=", 1) for word in USUAL.split())
    options |= {"data.path": data, "data.cache_dir": data.parent / "cache"}
    options |= {name.replace("__", "."): value for name, value in more.items()}
    return [f"{name}={value}" for name, value in options.items()]


def words_from(model: Path, words: list[str]) -> list[str]:
    """The same run from a model instead of from scratch."""
    kept = [w for w in words if not w.startswith(("model.init", "model.arch", "model.tokenizer"))]
    return [*kept, f"model.path={model}"]


def rm_words(data: Path, **more: Any) -> list[str]:
    """As words, for `rlhf rm`."""
    settings = {"model__tokenizer__train": "word", "data__validation_split_percentage": 25, "optim__lr": 0.003}
    settings |= more
    return [w for w in words(data, **settings) if not w.startswith("generation.")]


def train_policy(run_on_ranks: Any, pairs: Path, run_dir: Path, num_layers: int) -> Path:
    """See the `policy` fixture."""
    options = {"model__tokenizer__train": "word", "data__validation_split_percentage": 25, "optim__lr": 0.003}
    overrides = words(pairs, train__max_steps=5, model__arch__num_layers=num_layers, **options)
    with mock.patch.dict(os.environ, {CURRENT_TEST: ""}):  # the same probes, whichever test asks first
        run_on_ranks(1, "tests.support.stage_cases:run_sft", run_dir=str(run_dir), overrides=overrides)
    return run_dir


# --- inside a rank


@contextmanager
def quick(plots: bool) -> Iterator[None]:
    """Without pictures, unless there are to be plots, and without measuring the machine: both take as long as all the
    rest of a small run."""
    peak_flops, nothing = lambda device, dtype: 1e12, lambda *_: None
    with (
        mock.patch.object(fast_paths, "are_on", True),  # a run sets it, and the next test shares this process
        mock.patch.object(trainer, "measured_peak_flops", peak_flops),
        mock.patch.object(loop, "measured_peak_flops", peak_flops),
        mock.patch.dict(vars(session), {} if plots else {"plot_run": nothing, "plot_scores": nothing}),
    ):
        yield


@lru_cache(maxsize=32)
def compose(stage: str, words: tuple[str, ...]) -> Any:
    """Which takes as long as a whole iteration of ppo."""
    composed = compose_stage(stage, list(words))
    assert not composed.problems + composed.unmet, composed.problems + composed.unmet
    return composed


def _evaluating_on_training_rows(config: Any) -> AbstractContextManager[Any]:
    """A case that names one file for both compares training and evaluation with one reference, so no row is dropped."""
    path = getattr(config.data, "eval_path", None)
    is_same = path is not None and path == config.data.path

    def none_trained(data: Any, prepared: Any) -> np.ndarray:
        return np.zeros(len(prepared.eval), np.bool_)

    return mock.patch.object(overlap, "trained_eval_rows", none_trained) if is_same else nullcontext()


def run_stage(
    stage: str, ranks: Ranks, run_dir: str, overrides: list[str], plots: bool = False, refused: bool = False,
    terminal: io.StringIO | None = None,
) -> Any:  # fmt: skip
    """What a rank of `rlhf STAGE *overrides run_dir=...` does, once the front has frozen the config. Returns the final
    metrics; refused: the message of the error that all ranks end with. terminal: gets what the user reads."""
    composed, where = compose(stage, tuple(overrides)), Path(run_dir)
    if ranks.is_main:
        freeze(where, composed.values | {"run_dir": run_dir})
    barrier()
    torch.set_num_threads(1)
    train: Any = {
        "sft": sft.train, "rm": rm.train, "dpo": dpo.train, "score": score.score, "generate": generate.generate,
        "evaluate": evaluate.evaluate, "ppo": ppo.train, "grpo": ppo.train, "raft": raft.train,
        "kto": kto.train, "distill": distill.train,
    }[stage]  # fmt: skip
    listener = StopListener(where, ranks.rank)
    process = RankProcess(ranks.rank, ranks.world_size, terminal or io.StringIO(), listener)

    def work() -> Any:
        run = session.open_run(composed.config, where, process, ranks)
        return train(run.config, run)

    with quick(plots), small_probes(), _evaluating_on_training_rows(composed.config):
        if not refused:
            return work()
        try:
            work()
        except RlhfError as error:
            return str(error)
    raise AssertionError("no error")


run_sft, run_rm, run_dpo, run_kto = (partial(run_stage, stage) for stage in ("sft", "rm", "dpo", "kto"))


def rankings() -> list[dict[str, Any]]:
    """Two to nine answers to a prompt, the more roses the better; equal counts are ties."""
    draw = random.Random(0)
    found = []
    for _ in range(96):
        scores = [draw.randint(0, 3) for _ in range(draw.randint(2, 9))]
        texts = [["rose"] * roses + draw.choices(NOUNS[:-1], k=4 - roses) for roses in scores]
        answers = [" ".join(draw.sample(text, 4)) for text in texts]
        found.append({"prompt": f"tell of {draw.choice(NOUNS)}", "responses": answers, "scores": scores})
    return found
