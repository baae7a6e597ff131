"""What the benchmarks share: programs that take turns in processes of their own, what they note, and the tables."""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from importlib import metadata
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import psutil

from harness.probe import Probe

HARNESS = Path(__file__).resolve().parent
BENCHMARKS = HARNESS.parent
ROOT = BENCHMARKS.parents[1]
SHOWN_CHARACTERS = 4000
POLL_SECONDS = 0.02
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TRL = "trl[peft]==1.21.0"
TRL_WITH_PPO = "trl[peft]==1.12.0"  # 1.13 removed the PPO trainer
# The values that `keep_freed_memory` in rlhf_cli/distributed/ranks.py sets for our ranks.
ALLOCATOR = dict.fromkeys(("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"), str(2**31 - 1))
OLDEST_TUNED_GLIBC = (2, 35)  # older ones reject the first value, and the second alone does harm
RUN = {"run_dir": "run", "resume": "never", "launch.num_processes": 1}
STEP_METRICS = {"ppo": "objective/kl", "grpo": "objective/kl", "raft": "raft/reward_selected"}  # otherwise "loss"

Job = dict[str, Any]  # the settings of a workload, which a script of the harness gets as JSON
Settings = dict[str, Any]  # the options of `rlhf STAGE`; those that are None or missing keep their defaults


class Comparison(NamedTuple):
    """A workload for rlhf and a peer.

    Attributes:
        prepare: Writes the inputs into a directory, completes the job, and returns rlhf's settings.
        peer: NAME of peers/NAME.py.
        variants: The changes to the job for each variant of the peer.
        dataset: The option of beside_trl.py that names a file, which becomes the job's `dataset`.
        packages: What pip installs for the peer, or None if it runs in our environment.
    """

    title: str
    stage: str
    prepare: Callable[[Job, Path], Settings]
    job: Job
    peer: str
    variants: Mapping[str, Job]
    dataset: str | None = None
    packages: str | None = TRL


# --- options


def add_numbers(parser: Any, defaults: Mapping[str, int]) -> None:
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default {default}")


# --- processes


@contextmanager
def work_directory(kept: Path | None) -> Iterator[Path]:
    """The place for model, data, runs: what was asked for, or one that is gone afterwards."""
    if kept is not None:
        kept.mkdir(parents=True, exist_ok=True)
        yield kept.resolve()
        return
    with tempfile.TemporaryDirectory(prefix="rlhf-benchmark-") as path:
        yield Path(path)


def environment(threads: int, work: Path, gpu: bool = False) -> dict[str, str]:
    """The same variables for every process: threads, no network, caches of their own."""
    return os.environ | {
        "OMP_NUM_THREADS": str(threads),
        "TOKENIZERS_PARALLELISM": "false",
        "HF_HUB_OFFLINE": "1",
        "USE_HUB_KERNELS": "0",  # on a GPU, transformers would fail for want of the Hub
        "TRL_EXPERIMENTAL_SILENCE": "1",
        "HF_HOME": str(work / "hf"),
        "RLHF_CACHE": str(work / "cache"),
        "PYTHONPATH": f"{ROOT}{os.pathsep}{BENCHMARKS}",
        **({} if gpu else {"CUDA_VISIBLE_DEVICES": ""}),
    }


def peer_environment(env: Mapping[str, str]) -> dict[str, str]:
    """Add the allocator setting that our ranks give themselves. As for them, a setting of the user's stays."""
    library, version = platform.libc_ver()
    is_tunable = library == "glibc" and tuple(map(int, version.split(".")[:2])) >= OLDEST_TUNED_GLIBC
    is_set = any(name == "GLIBC_TUNABLES" or name.startswith("MALLOC_") for name in env)
    return {**env, **ALLOCATOR} if is_tunable and not is_set else dict(env)


def run(argv: Sequence[str | Path], env: Mapping[str, str], work: Path) -> str:
    """What a program prints, run in `work`. Ends the benchmark with the end of its output when it fails."""
    words = [str(word) for word in argv]
    done = subprocess.run(
        words, env=env, cwd=work, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"{' '.join(words[:4])} ... ended with {done.returncode}:\n{done.stdout[-SHOWN_CHARACTERS:]}")
    return done.stdout


def run_script(name: str, job: dict[str, Any], env: Mapping[str, str], work: Path, python: Path | None = None) -> None:
    """Run harness/NAME.py with a job. `env` is from `environment`, so that the script can import the harness."""
    run([python or sys.executable, HARNESS / f"{name}.py", json.dumps(job)], env, work)


def rlhf(stage: str, settings: Mapping[str, Any], env: Mapping[str, str], work: Path) -> None:
    """`rlhf STAGE key=value ...`, as a user starts it, into an empty run directory."""
    shutil.rmtree(work / settings["run_dir"], ignore_errors=True)
    words = [f"{key}={value}" for key, value in settings.items() if value is not None]
    run([sys.executable, "-m", "rlhf_cli", stage, "logging.progress=none", *words], env, work)


def read_run(run_dir: Path, tag: str) -> Probe:
    """What a finished run tells of itself. tag: a metric that each step logs.

    Times are from TensorBoard's file, which has the wall clock of each step's end, so that logging is counted.
    """
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    lines = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text(encoding="utf-8").splitlines()]
    lines = [line for line in lines if tag in line]
    manifest = json.loads((run_dir / "manifest.json").read_text(encoding="utf-8"))
    (file,) = (run_dir / "tensorboard").glob("events.*")
    events = EventFileLoader(str(file)).Load()
    tokens, samples = (
        [after - before for before, after in pairwise([0, *(line[name] for line in lines)])]
        for name in ("num_tokens", "samples")
    )
    return Probe(
        peak_mib=max(line["perf/peak_memory_gb"] for line in lines) * 1024,
        times=[event.wall_time for event in events if any(value.tag == tag for value in event.summary.value)],
        tokens=tokens,
        samples=samples,
        losses=[line["loss"] for line in lines if "loss" in line],
        metrics=lines,
        versions=manifest["versions"],
        reference_seconds=manifest.get("reference_seconds", 0.0),
    )


@contextmanager
def cpu_times(run_dir: Path, tag: str) -> Iterator[list[float]]:
    """Yields a list that gets the CPU seconds of our processes each time the run logs the metric `tag`."""
    shutil.rmtree(run_dir, ignore_errors=True)
    times: list[float] = []
    done = threading.Event()

    def watch() -> None:
        while not done.wait(POLL_SECONDS):
            with suppress(FileNotFoundError, psutil.NoSuchProcess):
                logged = (run_dir / "metrics.jsonl").read_text(encoding="utf-8").count(f'"{tag}":')
                if logged > len(times):
                    children = psutil.Process().children(recursive=True)
                    spent = sum(map(_own_cpu_seconds, children))
                    times.extend([spent] * (logged - len(times)))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield times
    finally:
        done.set()
        watcher.join()


def _own_cpu_seconds(process: psutil.Process) -> float:
    """0 for a process that has ended: one that nobody reaps would otherwise hide every step."""
    with suppress(psutil.NoSuchProcess):
        return sum(process.cpu_times()[:2])
    return 0.0


def local_model(name: str) -> str:
    """The directory of a model, downloaded if it is a Hub ID. The compared programs run offline."""
    if Path(name).is_dir():
        return str(Path(name).resolve())
    from huggingface_hub import snapshot_download

    return snapshot_download(name, allow_patterns=["*.json", "*.txt", "*.jinja", "model*.safetensors"])


def python_with(packages: str, home: Path, work: Path) -> Path:
    """The interpreter of an environment with these and our torch and transformers. It is created if it is missing."""
    python = home / "bin" / "python"
    if not python.is_file():
        print(f"installing {packages} into {home}", file=sys.stderr, flush=True)
        run([sys.executable, "-m", "venv", home], os.environ, work)
        shared = [f"{name}=={metadata.version(name).partition('+')[0]}" for name in ("torch", "transformers")]
        run([python, "-m", "pip", "install", *packages.split(), *shared], os.environ, work)
    return python


def run_ours(stage: str, settings: Settings, env: Mapping[str, str], work: Path) -> Probe:
    tag = STEP_METRICS.get(stage, "loss")
    with cpu_times(work / settings["run_dir"], tag) as cpu_seconds:
        rlhf(stage, settings, env, work)
    probe = read_run(work / settings["run_dir"], tag)
    probe.cpu_times = cpu_seconds
    return probe


def run_peer(name: str, job: Job, env: Mapping[str, str], work: Path, python: Path | None) -> Probe:
    run_script(f"peers/{name}", job, peer_environment(env), work, python)
    return Probe(**json.loads((work / job["result"]).read_text(encoding="utf-8")))


def gated_width(hidden: int) -> int:
    """Llama's 8/3 of the width, up to a multiple of 32."""
    return -(-8 * hidden // 3 // 32) * 32


# --- tables


def spread(values: Sequence[float]) -> str:
    """(fastest - slowest) / median."""
    return f"{(max(values) - min(values)) / median(values):.0%}"


def markdown(rows: Sequence[Mapping[str, str]]) -> str:
    """A table with the keys as its heading."""
    lines = [list(rows[0]), ["---", *["---:"] * (len(rows[0]) - 1)], *(list(row.values()) for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def describe_cpu() -> str:
    """Name the CPU. A virtual one often has only a brand, so add its family, model and widest vector instructions."""
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    facts = {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    cores = f"{os.cpu_count()} cores"
    if "cpu family" not in facts:  # not x86
        return f"{platform.machine()}, {cores}"
    names = {"amx_tile": "AMX", "avx512f": "AVX-512", "avx2": "AVX2"}
    vectors = next((name for flag, name in names.items() if flag in facts["flags"].split()), "no AVX2")
    return f"{facts['model name']} (family {facts['cpu family']}, model {facts['model']}, {vectors}), {cores}"


def load() -> str:
    return f"load average {os.getloadavg()[0]:.1f}"


def finish(options: argparse.Namespace, figures: dict[str, Any]) -> None:
    """The machine's load, and all figures as JSON."""
    print(f"\nat the end: {load()}")
    if options.json:
        figures["options"] = {name: str(value) for name, value in vars(options).items()}
        options.json.write_text(json.dumps(figures, indent=1, default=asdict), encoding="utf-8")
