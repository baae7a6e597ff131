"""`rlhf ppo` and `rlhf raft` in the ranks of a test pool, from tiny models, also cut short; and what they leave."""

from __future__ import annotations

import io
import json
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import load_file

from rlhf_cli.distributed import checkpoint
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import RlhfError
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.rewards import Rewards
from rlhf_cli.rollout import driver, storage
from rlhf_cli.stages.ppo import algorithm as ppo
from rlhf_cli.stages.ppo.flight import Flight
from rlhf_cli.stages.raft import algorithm as raft
from rlhf_cli.stages.raft import rollout as raft_rollout
from rlhf_cli.stages.raft.store import ResponseStore
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl import loop, scoring
from rlhf_cli.training.rl.evaluation.held_out import EVALUATION
from rlhf_cli.training.rl.passes import ForwardPasses
from rlhf_cli.training.run.saving.checkpointer import Checkpointer
from rlhf_cli.training.supervised import train as trainer
from tests.support.ppo_models import write_adapter_run, write_policy_run, write_reward_run
from tests.support.stage_cases import run_stage, write_prompts

Metrics = dict[str, Any]
COMMON = ["data.validation_split_percentage=20", "logging.tensorboard=false", "logging.progress=none"]
WORDS = {
    "ppo": [
        *COMMON, "generation.max_new_tokens=12", "optim.lr=0.001", "ppo.num_iterations=4", "ppo.rollout_batch_size=16",
        "ppo.num_mini_batches=2", "ppo.ppo_epochs=2", "train.micro_batch_size=4", "ppo.result=last",
    ],
    # Four prompts with four responses each.
    "raft": [
        *COMMON, "generation.max_new_tokens=10", "generation.batch_size=6",
        "generation.stop=['!']", "optim.lr=0.003", "raft.num_iterations=3", "raft.batch_size=4",
        "raft.top_fraction=0.25", "raft.epochs=2", "train.global_batch_size=2", "train.micro_batch_size=1",
        "train.keep_checkpoints=9",
    ],
}  # fmt: skip


def function(path: Path, score: str) -> str:
    """A Python function as a reward source. score: of one `response`."""
    path.write_text(f"def score(prompts, responses, **columns):\n    return [{score} for response in responses]\n")
    return f"{{type: function, path: {path}, function: score}}"


class Runs:
    """Runs of a stage from a random policy, with words of the command line. reward, adapter: reward models, the second
    on the policy; letters: a source that likes the letter e."""

    def __init__(self, stage: str, root: Path, run_on_ranks: Callable[..., list[Any]], num_held_out: int = 8):
        self.num_held_out = num_held_out
        self.stage, self.run_on_ranks = stage, run_on_ranks
        self.policy, self.reward = write_policy_run(root / "policy"), write_reward_run(root / "reward")
        self.adapter, self.prompts = write_adapter_run(root / "adapter", self.policy), write_prompts(root / "p.jsonl")
        self.letters = function(root / "letters.py", "response.count('e') / max(1, len(response))")

    def run(self, run_dir: Path, *words: str, ranks: int = 1, **how: Any) -> Any:
        """The final metrics; with refused=True what the user reads; with a phase see run_cut."""
        case = {"stage": self.stage, "run_dir": str(run_dir), "words": self.words(*words)}
        return self.run_on_ranks(ranks, f"tests.support.rl_cases:run{'_cut' * ('phase' in how)}", **case, **how)[0]

    def words(self, *words: str) -> list[str]:
        given = [f"model.path={self.policy}", f"data.path={self.prompts}", f"reward.sources=[{self.letters}]"]
        given.append(f"data.validation_split_percentage={100 * self.num_held_out / 40:g}")  # of 40 prompts
        return [*WORDS[self.stage], *given, *words]


# --- on the ranks


def run(ranks: Ranks, stage: str, run_dir: str, words: list[str], **more: bool) -> Any:
    """See run_stage. What the user reads is added to <run_dir>.said."""
    terminal = io.StringIO()
    with noted(Path(run_dir)), mock.patch.object(raft_rollout, "PART", 4):
        try:
            return run_stage(stage, ranks, run_dir, words, terminal=terminal, **more)
        finally:
            if ranks.is_main:
                with beside(Path(run_dir), "said").open("a") as file:
                    file.write(terminal.getvalue())


@contextmanager
def noted(run_dir: Path) -> Iterator[None]:
    """Note every response of raft that is on disk, by the number that its noise is made from, and every scored part."""
    run_jobs = driver.run_jobs
    add_scores = ResponseStore.add_scores

    def note(kind: str, what: Any) -> None:
        with beside(run_dir, kind).open("a") as file:
            file.write(json.dumps(what) + "\n")

    def generating(engine, workload, jobs, *args, on_sample, **more):
        def ends(key, sample):
            on_sample(key, sample)
            note("generated", jobs[key].request.sample)

        return run_jobs(engine, workload, jobs, *args, on_sample=ends, **more)

    def adding(store: Any, part: Any) -> None:
        add_scores(store, part)
        note("scored", [store.finished.name, part["first"]])

    adds = mock.patch.object(ResponseStore, "add_scores", adding)
    with mock.patch.object(driver, "run_jobs", generating), adds:
        yield


class Killed(Exception):
    """Stands for SIGKILL: nothing of the run's own comes after it."""


PHASES: dict[str, tuple[Any, str]] = {
    "generate": (driver, "run_jobs"),
    "write": (storage, "response_line"),
    "score": (scoring, "source_values"),
    "source": (Rewards, "take_source_stats"),
    "measure": (ForwardPasses, "logprobs"),
    "publish": (ResponseStore, "finish"),
    "update": (ppo.Updater, "update"),
    "tune": (raft.SelectedObjective, "step_data"),
    "evaluate": (loop.IterationLoop, "evaluate"),
    "checkpoint": (checkpoint, "seal"),
    "save": (trainer.ModelWriter, "write"),
    "end": (Checkpointer, "_mark_complete"),
}


def run_cut(
    ranks: Ranks, stage: str, run_dir: str, words: list[str], phase: str, iteration: int = 0, count: int = 1,
    how: str = "stop",
) -> Any:  # fmt: skip
    """Cut a run short in the `count`-th call of what `phase` names, once iteration `iteration` (0 is the first) has
    begun. how: stop, as SIGTERM asks for; kill; fail, by an error of the system. Returns what the run does, or the
    message that it ends with."""
    module, (owner, name) = {"ppo": ppo, "raft": raft}[stage], PHASES[phase]
    iterate, original, begun, calls = module.iterate, getattr(owner, name), [], 0

    def beginning(running: Any, *more: Any) -> Any:
        if running.state.iteration >= iteration:
            begun.append(running.run.watch)
        return iterate(running, *more)

    generate_ahead = module.generate_ahead

    def beginning_ahead(running: Any, *more: Any) -> Any:
        if running.state.iteration >= iteration and phase in ("generate", "write"):
            begun.append(running.run.watch)
        return generate_ahead(running, *more)

    def cutting(*args: Any, **kwargs: Any) -> Any:
        nonlocal calls
        calls += bool(begun)
        if calls == count and how == "kill":
            raise Killed
        if calls == count and how == "fail":
            raise RlhfError("the server is gone") if phase == "source" else OSError("File too large")
        if calls == count:
            begun[0].requested = signal.SIGTERM
        return original(*args, **kwargs)

    with (
        mock.patch.object(module, "iterate", beginning),
        mock.patch.object(module, "generate_ahead", beginning_ahead),
        mock.patch.object(owner, name, cutting),
        # A lagged batch that is already finished would skip the call in which the run is to be cut.
        mock.patch.object(Flight, "needs_engine", return_value=True) if phase == "generate" else nullcontext(),
        mock.patch.object(driver, "ROUNDS_PER_POLL", 1),
    ):
        try:
            result: Any = run(ranks, stage, run_dir, words)
        except (Killed, RlhfError) as error:
            result = str(error)
    assert calls >= count or ranks.rank, f"the run never came to {phase}"
    return result


# --- in a run directory, or beside it


def beside(run_dir: Path, name: str) -> Path:
    return run_dir.with_name(f"{run_dir.name}.{name}")


def said(run_dir: Path) -> str:
    return beside(run_dir, "said").read_text()


def done(run_dir: Path, kind: str) -> list[Any]:
    """What all starts of a run have `generated` (see noted), without evaluations, or `scored`."""
    found = [json.loads(line) for line in beside(run_dir, kind).read_text().splitlines()]
    return sorted(what for what in found if kind == "scored" or what < EVALUATION)


def lines(run_dir: Path) -> list[Metrics]:
    """Metrics of whole iterations; one line more is in front where prompts are held out."""
    return [line for line in read_metrics(run_dir) if line["step"]]


def rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def weights(run_dir: Path, model: str = "model") -> dict[str, torch.Tensor]:
    return load_file(next((run_dir / model).glob("*model.safetensors")))


def equal(one: dict[str, torch.Tensor], two: dict[str, torch.Tensor]) -> bool:
    return one.keys() == two.keys() and all(torch.equal(one[name], two[name]) for name in one)


def assert_same_run(whole: Path, cut: Path, *models: str) -> None:
    """Weights bit for bit, every metric but times."""
    for model in models:
        assert equal(weights(whole, model), weights(cut, model)), model
    timeless = lambda line: {k: v for k, v in line.items() if not k.startswith("perf/") and k != "seconds"}
    logged = [[timeless(line) for line in read_metrics(run)] for run in (whole, cut)]
    assert logged[0] == logged[1]
    manifests = [read_manifest(run) for run in (whole, cut)]
    assert manifests[1]["status"] == "complete"
    assert timeless(manifests[0]["metrics"]) == timeless(manifests[1]["metrics"])
