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
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict
from importlib import metadata
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from harness.probe import Probe

HARNESS = Path(__file__).resolve().parent
BENCHMARKS = HARNESS.parent
ROOT = BENCHMARKS.parents[1]
SHOWN_CHARACTERS = 4000
POLL_SECONDS = 0.02
TRL = "trl[peft]==1.21.0"
TRL_WITH_PPO = "trl[peft]==1.12.0"  # 1.13 removed the PPO trainer
# The values that `keep_freed_memory` in rlhf_cli/distributed/ranks.py sets for our ranks.
ALLOCATOR = dict.fromkeys(("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"), str(2**31 - 1))
OLDEST_TUNED_GLIBC = (2, 35)  # older ones reject the first value, and the second alone does harm

# name -> (program, what differs). program: ours, whose settings differ, or NAME of peers/NAME.py, whose job does.
Variants = Mapping[str, tuple[str, dict[str, Any]]]


# --- options


def add_numbers(parser: Any, defaults: Mapping[str, int]) -> None:
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default {default}")


def add_common(parser: argparse.ArgumentParser, variants: Variants, chosen: str, trl: str) -> None:
    """chosen: the variants that run by default; trl: what pip installs."""
    parser.add_argument("--variants", default=chosen, help=f"from {', '.join(variants)}; empty for none")
    parser.add_argument("--trl-env", type=Path, help="virtual environment with TRL; made when it is not there")
    parser.add_argument("--trl", default=trl, help=f"what pip installs there, e.g. trl==1.16.0; default {trl}")
    parser.add_argument("--compile", action="store_true", help="run ours with model.compile=true")
    parser.add_argument("--work", type=Path, help="keep model, data and run directories here")
    parser.add_argument("--cpu-time", action="store_true", help="count CPU seconds, for a machine that is not idle")
    parser.add_argument(
        "--together", action="store_true", help="run ours at the same time as the others, under the same outside load"
    )
    parser.add_argument("--json", type=Path, help="write all figures to this file")


def check(parser: argparse.ArgumentParser, options: argparse.Namespace, variants: Variants) -> None:
    """Splits options.variants."""
    options.variants = [name for name in options.variants.split(",") if name]
    if unknown := [name for name in options.variants if name not in variants]:
        parser.error(f"--variants: no {', '.join(unknown)}; allowed: {', '.join(variants)}")
    if not 0 < options.skip < options.steps:
        parser.error(f"--skip: {options.skip} of {options.steps} steps; allowed: 1 to {options.steps - 1}")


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


def imports_mib(modules: str, env: Mapping[str, str], work: Path, measure: str = "high_water_mib") -> float:
    """Memory of a rank that has imported these modules and done nothing."""
    # The model's module would be imported later, by the work itself.
    modules = f"harness.probe, rlhf_cli.launch.worker, transformers.models.llama.modeling_llama, {modules}"
    program = f"import {modules}; print(harness.probe.{measure}())"
    return float(run([sys.executable, "-c", program], env, work).split()[-1])


def training_imports_mib(stage: str, env: Mapping[str, str], work: Path) -> float:
    module = "ppo" if stage == "grpo" else stage
    return imports_mib(f"rlhf_cli.stages.{module}, torch.utils.tensorboard, matplotlib.pyplot", env, work)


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
    """0 for a peer, and for a process that has ended: one that nobody reaps would otherwise hide every step."""
    with suppress(psutil.NoSuchProcess):
        return 0.0 if _is_peer(process) else sum(process.cpu_times()[:2])
    return 0.0


def _is_peer(process: psutil.Process) -> bool:
    """Whether a process is one of the programs in peers/."""
    return any(word.startswith(str(HARNESS / "peers")) for word in process.cmdline())


def local_model(name: str) -> str:
    """The directory of a model, downloaded if it is a Hub ID. The compared programs run offline."""
    if Path(name).is_dir():
        return str(Path(name).resolve())
    from huggingface_hub import snapshot_download

    return snapshot_download(name, allow_patterns=["*.json", "*.txt", "*.jinja", "model*.safetensors"])


def trl_python(options: argparse.Namespace, work: Path) -> Path:
    """The interpreter of an environment with TRL and our torch and transformers, which is created if it is missing."""
    home = (options.trl_env or work / "trl-env").expanduser().absolute()
    python = home / "bin" / "python"
    if not python.is_file():
        print(f"installing {options.trl} into {home}", file=sys.stderr, flush=True)
        run([sys.executable, "-m", "venv", home], os.environ, work)
        shared = [f"{name}=={metadata.version(name).partition('+')[0]}" for name in ("torch", "transformers")]
        run([python, "-m", "pip", "install", *options.trl.split(), *shared], os.environ, work)
    return python


def compare(
    options: argparse.Namespace, stage: str, variants: Variants, settings: dict[str, Any], job: dict[str, Any],
    env: Mapping[str, str], work: Path, tag: str = "loss",
) -> dict[str, list[Probe]]:  # fmt: skip
    """The chosen variants in turn, options.runs times.

    settings: of `rlhf STAGE`, for ours; job: of the scripts, for others. Both name files relative to `work`.
    """
    chosen = {name: variants[name] for name in options.variants}
    python = trl_python(options, work) if any("trl" in program for program, _ in chosen.values()) else None
    is_on_cpu = env.get("CUDA_VISIBLE_DEVICES") == ""
    imports = training_imports_mib(stage, env, work) if is_on_cpu else 0.0
    probes: dict[str, list[Probe]] = {name: [] for name in chosen}

    def measure(names: Sequence[str]) -> None:
        for number, name in product(range(options.runs), names):
            program, changes = chosen[name]
            print(f"run {number + 1}: {name}", file=sys.stderr, flush=True)
            if program == "ours":
                changes = changes | ({"model.compile": "true"} if options.compile else {})
                shutil.rmtree(env["RLHF_CACHE"], ignore_errors=True)  # so that DPO's reference runs every time
                with cpu_times(work / settings["run_dir"], tag) as cpu_seconds:
                    rlhf(stage, settings | changes, env, work)
                probe = read_run(work / settings["run_dir"], tag)
                probe.cpu_times = cpu_seconds
                probe.imports_mib = imports
            else:
                interpreter = python if "trl" in program else None
                run_script(f"peers/{program}", job | changes, peer_environment(env), work, interpreter)
                probe = Probe(**json.loads((work / job["result"]).read_text(encoding="utf-8")))
            if options.cpu_time:
                probe.times = probe.cpu_times
            probes[name].append(probe)

    if options.together:
        ours = [name for name, (program, _) in chosen.items() if program == "ours"]
        with ThreadPoolExecutor() as pool:
            list(pool.map(measure, [ours, [name for name in chosen if name not in ours]]))
    else:
        measure(list(chosen))
    versions = {pair for found in probes.values() for pair in found[0].versions.items()}
    print(f"\n{describe_cpu()}; {', '.join(f'{name} {version}' for name, version in sorted(versions))}\n")
    return probes


def gated_width(hidden: int) -> int:
    """Llama's 8/3 of the width, up to a multiple of 32."""
    return -(-8 * hidden // 3 // 32) * 32


# --- tables


def seconds(probe: Probe, skip: int) -> float:
    """Duration of the steps after the first `skip`."""
    assert 0 < skip < len(probe.times), f"{len(probe.times)} steps leave none after {skip}"
    return probe.times[-1] - probe.times[skip - 1]


def speeds(probes: Sequence[Probe], skip: int, counted: str = "tokens") -> list[float]:
    """Real tokens (or samples) per second of each run, after the first `skip` steps."""
    return [sum(getattr(probe, counted)[skip:]) / seconds(probe, skip) for probe in probes]


def spread(values: Sequence[float]) -> str:
    """(fastest - slowest) / median."""
    return f"{(max(values) - min(values)) / median(values):.0%}"


def memory_mib(probes: Sequence[Probe]) -> float:
    """Peak above imports."""
    return median(probe.peak_mib - probe.imports_mib for probe in probes)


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


def describe_versions(versions: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in versions.items())


def load() -> str:
    return f"load average {os.getloadavg()[0]:.1f}"


def finish(options: argparse.Namespace, figures: dict[str, Any]) -> None:
    """The machine's load, and all figures as JSON."""
    print(f"\nat the end: {load()}")
    if options.json:
        figures["options"] = {name: str(value) for name, value in vars(options).items()}
        options.json.write_text(json.dumps(figures, indent=1, default=asdict), encoding="utf-8")
