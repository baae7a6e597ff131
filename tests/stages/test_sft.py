"""`rlhf sft` as a whole, in pools of real ranks: same numbers on every layout, the right parameters, usable results,
and the same end after a stop, a kill or a failure at an awkward moment."""

from __future__ import annotations

import errno
import io
import json
import shutil
import signal
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.common.files import write_json
from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.engine import Engine, make_engine
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import RunFailed
from rlhf_cli.models.trainable import lisa_draw
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.sft import LanguageModelObjective
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data import as_started
from rlhf_cli.training.run.model import prepare
from rlhf_cli.training.run.model.writer import ModelWriter
from rlhf_cli.training.run.saving import schedule
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.run.session import Run
from rlhf_cli.training.supervised import train as trainer
from tests.support.data_tokenizers import chat_bpe
from tests.support.same_runs import assert_same, changed, metrics
from tests.support.stage_cases import run_sft, run_stage, words, words_from, write_dialogues
from tests.support.tiny_models import write_chat_model

RUN = "tests.support.stage_cases:run_sft"
STEADY = {"optim__schedule": "constant", "optim__warmup_ratio": 0}  # other schedules look at max_steps
# With dropout, whose random numbers are part of the state.
EVALUATED: dict[str, Any] = {"data__validation_split_percentage": 25, "train__eval_every": 2, "train__max_steps": 4}
EVALUATED |= {"model__arch__type": "gpt2", "model__arch__dropout": 0.1}
EVALUATED |= {"generation__num_prompts": 3, "generation__temperature": 0, "generation__max_new_tokens": 12}
EVALUATED |= {"optim__schedule": "linear", "optim__warmup_ratio": 0}
# A far too large learning rate: the loss rises soon, so the best evaluation lies before the last checkpoint.
RISING = EVALUATED | {"optim__lr": 0.3, "train__eval_every": 1, "train__max_steps": 30, "train__save_every": 1}
RISING |= {"train__early_stopping__patience": 2, "train__keep_checkpoints": 1}


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_dialogues(tmp_path_factory.mktemp("data") / "dialogues.jsonl")


@pytest.fixture(scope="module")
def whole(run_on_ranks: Any, data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Finished runs: base/ to start others from, and evaluated/."""
    folder = tmp_path_factory.mktemp("whole")
    base = {"train__max_steps": 2, "model__arch__num_layers": 4}  # blocks for LISA to choose from
    for name, options in (("base", base), ("evaluated", EVALUATED)):
        run_on_ranks(1, RUN, run_dir=str(folder / name), overrides=words(data, **options))
    return folder


# --- the same numbers on every layout

# Each is one run; a leg is (ranks, options, the step that it ends after).
LAYOUTS: list[list[tuple[int, dict[str, Any], int]]] = [
    [(1, {"train__micro_batch_size": 8}, 4)],
    [(2, {"deepspeed": "zero0", "train__micro_batch_size": 1}, 4)],
    [
        (2, {"deepspeed": "zero3", "data__packing": "true"}, 2),
        (2, {"deepspeed": "zero2", "deepspeed__json__zero_optimization__round_robin_gradients": "true"}, 3),
        (1, {"deepspeed": "zero2", "model__gradient_checkpointing": "true"}, 4),
    ],
]


@pytest.mark.distributed
def test_losses_do_not_depend_on_the_layout_even_if_it_changes(train: Any, data: Path) -> None:
    found = []
    for number, legs in enumerate(LAYOUTS):
        for world_size, more, steps in legs:
            options = STEADY | {"optim__lr": 0.003, "train__save_every": 2, "train__max_steps": steps} | more
            run_dir = train(str(number), words(data, **options), world_size)
        found.append([line["loss"] for line in read_metrics(run_dir)])
    assert found[0][0] - found[0][-1] > 0.1, "it must have learned something for this to mean anything"
    for legs, values in zip(LAYOUTS, found, strict=True):
        assert values == pytest.approx(found[0], abs=1e-5), legs
    other = train("other seed", words(data, train__seed=1, train__max_steps=1))
    assert abs(metrics(other)[0]["loss"] - found[0][0]) > 1e-4


def test_what_ends_a_run(run_on_ranks: Any, tmp_path: Path) -> None:
    data, case = write_dialogues(tmp_path / "d.jsonl"), {"run_dir": str(tmp_path / "r"), "refused": True}
    overrides = words(data, train__save_every=1, optim__lr=1e30, optim__max_grad_norm=0)
    (told,) = run_on_ranks(1, RUN, overrides=overrides, **case)
    assert "grad_norm became inf" in told
    write_dialogues(data, seed=1)
    (told,) = run_on_ranks(1, RUN, overrides=overrides, **case)
    assert f"the data has changed since {tmp_path / 'r'} was started" in told


# --- the right parameters


def run_sft_drawing_all_blocks(ranks: Ranks, run_dir: str, overrides: list[str]) -> None:
    """LISA makes another engine for each step, but of the same parameters; the old one's memory is given back first."""
    made: list[Engine] = []

    def make(*args: Any) -> Engine:
        assert all(engine.inner is None for engine in made)
        made.append(make_engine(*args))
        return made[-1]

    draw = lambda num_blocks, count, seed, number: sorted(range(num_blocks), reverse=number % 2 == 1)
    with mock.patch.object(prepare, "make_engine", make), mock.patch.object(trainer, "lisa_draw", draw):
        run_sft(ranks, run_dir, overrides)
    assert len(made) == 3


@pytest.mark.exhaustive
def test_lisa_of_all_blocks_is_full_training(train: Any, whole: Path, data: Path) -> None:
    lisa = {"model__trainable__mode": "lisa", "model__trainable__lisa_layers": 4, "model__trainable__lisa_interval": 1}
    given = lambda **more: words_from(whole / "base", words(data, train__max_steps=3, **more))
    other = train("lisa", given(**lisa), case="tests.stages.test_sft:run_sft_drawing_all_blocks")
    assert not changed(train("all", given()), other)


@pytest.mark.distributed
def test_lisa_trains_the_drawn_blocks_and_resumes_exactly(train: Any, whole: Path, data: Path) -> None:
    base, settings = whole / "base", {"mode": "lisa", "lisa_layers": 1, "lisa_interval": 2}
    options = STEADY | {f"model__trainable__{name}": value for name, value in settings.items()}
    options |= {"deepspeed": "zero2", "train__save_every": 3, "data__template": "auto"}
    run = lambda name, steps: train(name, words_from(base, words(data, train__max_steps=steps, **options)), 2)
    frozen = set(range(4)) - {block for draw in range(2) for block in lisa_draw(4, 1, 0, draw)}
    run_dir = run("whole", 4)
    assert read_manifest(run_dir)["template"] == "hh", "it travels with the model"
    names = load_file(run_dir / "model" / "model.safetensors")
    assert changed(base, run_dir) == {name for name in names if not any(f".layers.{i}." in name for i in frozen)}
    # stopped in the middle of an interval: blocks that are frozen now were trained before
    run("parts", 3)
    assert not changed(run_dir, run("parts", 4))


@pytest.mark.distributed
def test_lisa_on_one_rank_trains_as_on_two(train: Any, whole: Path, data: Path) -> None:
    """A single rank in fp32 steps in place, and a redraw leaves the final norm alone in its group."""
    settings = {"mode": "lisa", "lisa_layers": 1, "lisa_interval": 1}
    options = STEADY | {f"model__trainable__{name}": value for name, value in settings.items()}
    overrides = words_from(whole / "base", words(data, train__max_steps=3, **options | {"data__template": "auto"}))
    one, two = (load_file(train(str(size), overrides, size) / "model" / "model.safetensors") for size in (1, 2))
    torch.testing.assert_close(one, two, rtol=0, atol=1e-4)


def run_sft_with_added_pad(ranks: Ranks, run_dir: str, overrides: list[str]) -> None:
    """As runs began that always padded with a token of their own."""
    with mock.patch.object(as_started, "conventions_of", return_value={"adds_pad_token": True}):
        run_sft(ranks, run_dir, overrides)
    write_json(Path(run_dir, "manifest.json"), read_manifest(Path(run_dir)) | {"schema_version": 1, "started_by": None})


@pytest.mark.exhaustive
def test_a_run_that_began_with_an_added_pad_token_goes_on_with_it(train: Any, data: Path, tmp_path: Path) -> None:
    """And so does a run that starts from it, with tokens of its own and in bf16. The base pads with the token that ends
    a turn, as published instruct models do, and needs no other today."""
    write_chat_model(tmp_path / "base", chat_bpe())
    options = STEADY | {"data__template": "auto", "train__save_every": 1}
    run = lambda model, steps, **more: words_from(model, words(data, train__max_steps=steps, **options, **more))
    train("r", run(tmp_path / "base", 1), case="tests.stages.test_sft:run_sft_with_added_pad")
    begun = train("r", run(tmp_path / "base", 2))
    assert [line["step"] for line in read_metrics(begun)] == [1, 2]
    after = train("next", [*run(begun, 1, model__dtype="bf16"), "model.tokenizer.extra_tokens=['    ','        ']"])
    today = train("today", run(tmp_path / "base", 1, lora="r16"))
    for run_dir, pad, num_new in ((begun, "<|pad|>", 1), (after, "<|pad|>", 3), (today, "<|im_end|>", 0)):
        tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
        assert (tokenizer.pad_token, len(tokenizer)) == (pad, len(chat_bpe()) + num_new)
    embeddings = load_file(after / "model" / "model.safetensors")["model.embed_tokens.weight"]
    assert (len(embeddings), embeddings.dtype) == (len(chat_bpe()) + 3, torch.bfloat16)


# --- what a run leaves


def test_transformers_alone_finds_the_same_texts_and_loss(whole: Path, data: Path) -> None:
    """The loss without dropout."""
    run_dir = whole / "evaluated"
    rates = [line["learning_rate"] for line in read_metrics(run_dir) if line["step"]]
    assert rates == pytest.approx([0.01, 0.0075, 0.005, 0.0025])
    model = AutoModelForCausalLM.from_pretrained(run_dir / "model")
    tokenizer = AutoTokenizer.from_pretrained(run_dir / "model")
    assert tokenizer.pad_token_id != tokenizer.eos_token_id
    encode = lambda text: tokenizer(text, add_special_tokens=False).input_ids
    held_out = [json.loads(line) for line in data.read_text().splitlines()[30:]]  # 25 % of 40 rows
    samples = [json.loads(line) for line in (run_dir / "samples/step_00000004.jsonl").read_text().splitlines()]
    assert len(samples) == 3
    for sample, row in zip(samples, held_out, strict=False):
        chat = [{"role": "user", "content": row["prompt"]}]
        assert sample["prompt"] == tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        ids = torch.tensor([encode(sample["prompt"])])
        out = model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=12, do_sample=False)
        text = tokenizer.decode(out[0, ids.shape[1] :], skip_special_tokens=True).split("###Human")[0]
        assert text == sample["response"]
    # the mean over all tokens of responses; those of prompts count nothing
    token_losses = []
    for row in held_out:
        prompt = encode(f"###Human: {row['prompt']}###Assistant:")
        response = [*encode(f" {row['response']}"), tokenizer.eos_token_id]
        logprobs = model(torch.tensor([prompt + response])).logits.log_softmax(-1)[0]
        token_losses += [-logprobs[len(prompt) + i - 1, token].item() for i, token in enumerate(response)]
    loss = sum(token_losses) / len(token_losses)
    assert read_manifest(run_dir)["metrics"]["eval_loss"] == pytest.approx(loss, abs=1e-5)


# --- stops, kills and failures


def run_sft_stopping(ranks: Ranks, run_dir: str, overrides: list[str], step: int, evaluating: bool = False) -> Any:
    """Ask the last rank to stop while step `step` (1 is the first) is at work, or evaluating: while the evaluation
    after it is."""
    name, at = ("evaluate", step) if evaluating else ("step_data", step - 1)
    usual = getattr(LanguageModelObjective, name)

    def stopping(self: Any, *args: Any) -> Any:
        if args[-1] == at and ranks.rank == ranks.world_size - 1:
            self.run.watch.requested = signal.SIGTERM
        return usual(self, *args)

    with mock.patch.object(LanguageModelObjective, name, stopping):
        return run_sft(ranks, run_dir, overrides)


def test_stops_take_no_evaluation_away(run_on_ranks: Any, data: Path, whole: Path, tmp_path: Path) -> None:
    """Asked to stop in the evaluation before the first step, in that after step 2, in the same one when the run goes on
    with it, in a step after which none is due, and in the last one, after which one is."""
    case: dict[str, Any] = {"run_dir": str(tmp_path), "overrides": words(data, **EVALUATED)}
    for step, evaluating in ((0, True), (2, True), (2, True), (3, False), (4, False)):
        assert run_on_ranks(1, "tests.stages.test_sft:run_sft_stopping", step=step, evaluating=evaluating, **case) == [
            {}
        ]
        assert read_manifest(tmp_path)["status"] == "interrupted"
    run_on_ranks(1, RUN, **case)
    assert_same(tmp_path, whole / "evaluated")
    assert ["eval_loss" in line for line in metrics(tmp_path)] == [True, False, True, False, True]
    for line in read_metrics(tmp_path):
        assert line["step"] == 0 or line["perf/train_s"] > 0
        assert (line["perf/score_s"] > 0) == ("eval_loss" in line)


def run_sft_killed_at_the_end(ranks: Ranks, run_dir: str, overrides: list[str]) -> None:
    """Nothing comes after the last write of the stage, not even the end of its manifest."""
    with (
        mock.patch.object(Checkpointer, "_mark_complete", side_effect=KeyError("killed")),
        pytest.raises(KeyError, match="killed"),
    ):
        run_sft(ranks, run_dir, overrides)


def test_early_stopping_reports_the_best_weights_and_keeps_them_through_a_kill(
    run_on_ranks: Any, data: Path, tmp_path: Path
) -> None:
    """Killed between the last write and the end of the manifest; finished; robbed of them."""
    run_dir, killed = tmp_path / "run", tmp_path / "killed"
    run = lambda case=RUN, **more: run_on_ranks(1, case, run_dir=str(run_dir), overrides=words(data, **RISING), **more)
    run("tests.stages.test_sft:run_sft_killed_at_the_end")
    shutil.copytree(run_dir, killed)
    run()
    assert [read_manifest(place)["status"] for place in (killed, run_dir)] == ["running", "failed"], (
        "every step is worse"
    )
    assert not changed(killed, run_dir)
    assert metrics(killed) == metrics(run_dir)
    curve = {line["step"]: line["eval_loss"] for line in metrics(run_dir)}
    before = curve.pop(0)
    best = min(curve, key=lambda step: curve[step])
    assert max(curve) == best + 2 < 30
    found = read_manifest(run_dir)["metrics"]
    assert (found["best_step"], found["eval_loss"], found["eval_loss_before"]) == (best, curve[best], before)
    (kept,) = (run_dir / "checkpoints").glob("best_*")
    assert kept.name == f"best_{best:08d}"
    kept.rename(tmp_path / "elsewhere")
    assert f"best weights so far in {kept}, which is missing" in run(refused=True)[0]


def run_sft_slowly(ranks: Ranks, run_dir: str, overrides: list[str], killed: bool = False) -> str:
    """Return the output of a run whose steps take half an hour.

    With `killed`, the disk is full after the first checkpoint, and the run ends after its last step.
    """
    terminal = io.StringIO()

    def disk_usage(directory: Path) -> mock.Mock:
        checkpoints = checkpoint.newest_first(Path(run_dir))
        assert len(checkpoints) <= 1, "each takes the place of the one before"
        return mock.Mock(free=0 if killed and checkpoints else 10**12)

    with (
        mock.patch.object(schedule, "AUTOSAVE_SECONDS", -1.0),
        mock.patch.object(schedule, "MAX_TIME_FRACTION", 1.0),
        mock.patch.object(shutil, "disk_usage", disk_usage),
        mock.patch.object(trainer, "finish") if killed else nullcontext(),
    ):
        run_stage("sft", ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


@pytest.mark.distributed
def test_a_run_that_nobody_saves_saves_itself_where_there_is_room(
    run_on_ranks: Any, data: Path, whole: Path, tmp_path: Path
) -> None:
    run_dir, other = tmp_path / "run", tmp_path / "other"

    def run(run_dir: Path, killed: bool = False) -> str:
        case = {"run_dir": str(run_dir), "overrides": words(data, **EVALUATED), "killed": killed}
        (found,) = run_on_ranks(1, "tests.stages.test_sft:run_sft_slowly", **case)
        return found

    def saved(run_dir: Path) -> list[str]:
        return [path.name for path in (run_dir / "checkpoints").glob("step_*")]

    shown = run(run_dir, killed=True)
    assert shown.count("warning: not enough disk space") == 1
    assert saved(run_dir) == ["step_00000001"]
    shutil.copytree(run_dir, other)
    mine = run_dir / "checkpoints" / "step_mine"
    shutil.copytree(run_dir / "checkpoints" / "step_00000001", mine)
    shown = run(run_dir)
    assert "resumed from step_00000001" in shown
    assert saved(run_dir) == ["step_mine"], "the results are there"
    assert_same(run_dir, whole / "evaluated")
    shutil.rmtree(other / "checkpoints")
    shown = run(other)
    assert "warning: step 4 was reached without a checkpoint" in shown


def run_sft_failing(ranks: Ranks, run_dir: str, overrides: list[str], what: str, full: bool) -> str:
    """What each rank is told when rank 0 cannot write something at the end. full: no room for a checkpoint."""
    owner, error = {
        "conclude": (LanguageModelObjective, OSError(errno.ENOSPC, "No space left on device")),
        "write": (ModelWriter, SafetensorError("I/O error: No space left on device")),
        "show_results": (Run, ValueError("a curve that cannot be drawn")),
    }[what]
    usual = getattr(owner, what)

    def fail(*args: Any, **kwargs: Any) -> Any:
        if ranks.is_main:
            raise error
        return usual(*args, **kwargs)

    no_room = RunFailed("no room for a checkpoint") if full else None
    with mock.patch.object(owner, what, fail), mock.patch.object(checkpoint, "check_space", side_effect=no_room):
        return run_sft(ranks, run_dir, overrides, refused=True)


@pytest.mark.distributed
def test_a_stop_and_failures_at_the_end_on_two_ranks(run_on_ranks: Any, data: Path, tmp_path: Path) -> None:
    """One after the other in one run. With save_every=0, the default, nothing else keeps the training."""
    options = EVALUATED | {"train__early_stopping__patience": 9, "train__keep_checkpoints": 1}
    case: dict[str, Any] = {"run_dir": str(tmp_path / "r"), "overrides": words(data, **options)}

    def told(what: str, full: bool = False) -> str:
        (told,) = set(run_on_ranks(2, "tests.stages.test_sft:run_sft_failing", what=what, full=full, **case))
        assert read_manifest(tmp_path / "r")["status"] == "running"
        return told.removeprefix("training finished, but its results could not be written: ")

    assert run_on_ranks(2, "tests.stages.test_sft:run_sft_stopping", step=2, **case) == [{}, {}], "one rank was asked"
    lost = "[Errno 28] No space left on device. Saving a checkpoint also failed: no room for a checkpoint"
    assert told("conclude", full=True) == lost
    kept = "A checkpoint of the last step is kept, and the same command resumes from it"
    assert told("write") == f"I/O error: No space left on device. {kept}"
    (digests,) = (tmp_path / "r" / "checkpoints").glob("step_*/digests.json")
    saved, history = digests.stat().st_mtime_ns, metrics(tmp_path / "r")
    assert told("show_results", full=True) == f"ValueError: a curve that cannot be drawn. {kept}", "it is there already"
    assert (digests.stat().st_mtime_ns, metrics(tmp_path / "r")) == (saved, history), (
        "nothing is trained or saved again"
    )
    for name in ("r", "whole"):
        run_on_ranks(2, RUN, **case | {"run_dir": str(tmp_path / name)})
    assert read_manifest(tmp_path / "r")["status"] == "complete"
    assert_same(tmp_path / "r", tmp_path / "whole")
