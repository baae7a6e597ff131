"""Each benchmark runs at toy size, and its programs do the same work."""

from __future__ import annotations

import contextlib
import io
import json
import math
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import mean, median
from typing import Any
from unittest import mock

import pytest

from rlhf_cli.cli import main
from tests.support import ROOT
from tests.support.data_tokenizers import chat_bpe
from tests.support.image_families import write_image_model
from tests.support.ranks import fork_context
from tests.support.stand_in_vllm import write_python
from tests.support.tiny_models import tiny_tokenizer, write_chat_model

BENCHMARKS = ROOT / "scripts" / "benchmarks"
TINY = ("--hidden", "32", "--layers", "2", "--vocab", "100", "--threads", "1", "--runs", "1")
TRAINING = (*TINY, "--heads", "2", "--steps", "2", "--skip", "1", "--global-batch", "4", "--micro-batch", "2",
            "--max-length", "32", "--variants", "ours,plain", "--no-scaling")  # fmt: skip


def printed(words: list[str], env: Mapping[str, str], folder: Path) -> str:
    """By `python WORDS` with these variables, as far as this process can show it."""
    os.environ.update(env)
    os.chdir(folder)
    sys.path.insert(0, str(BENCHMARKS))
    with mock.patch.object(sys, "argv", words), contextlib.redirect_stdout(io.StringIO()) as shown:
        try:
            exec(words[1], {}) if words[0] == "-c" else runpy.run_path(words[0], run_name="__main__")
        except SystemExit as end:
            if end.code:
                raise AssertionError(end.code) from end
    return shown.getvalue()


def run(argv: Sequence[str | Path], env: Mapping[str, str], work: Path) -> str:
    """As that of the benchmarks, without the seconds that each new Python takes to import everything."""
    words = [str(word) for word in argv[1:]]
    if words[:2] == ["-m", "rlhf_cli"]:
        with mock.patch.dict(os.environ, env):
            assert main(words[2:]) == 0
        return ""
    with ProcessPoolExecutor(1, fork_context()) as process:
        return process.submit(printed, words, dict(env), work).result()


def rows(shown: str) -> list[dict[str, str]]:
    """Of the table that a benchmark prints."""
    lines = [line[1:-1].split("|") for line in shown.splitlines() if line.startswith("| ")]
    heading, _, *rows = ([cell.strip() for cell in line] for line in lines)
    return [dict(zip(heading, row, strict=True)) for row in rows]


@pytest.fixture(autouse=True)
def benchmark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forked_rank: None) -> Callable[..., Any]:
    """benchmark(name, *words) -> the rows of its table. Its modules can be imported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(BENCHMARKS))

    def benchmark(name: str, *words: str) -> list[dict[str, str]]:
        with mock.patch("harness.compare.run", run):
            return rows(printed([str(BENCHMARKS / f"{name}.py"), *words, "--work", "."], {}, tmp_path))

    return benchmark


def test_training(benchmark: Any) -> None:
    """sft.py and dpo.py are the same program."""
    ours, plain = benchmark("rm", *TRAINING)
    assert (ours["program"], plain["program"]) == ("ours", "plain")
    assert ours["first losses"].split(", ")[0] == plain["first losses"].split(", ")[0]


@pytest.mark.slow
def test_one_gpu(benchmark):
    words = ("--size", "tiny", "--shorten", "64", "--threads", "1", "--variants", "ours", "--only", "sft", "grpo")
    sft, grpo = benchmark("one_gpu", *words)
    assert float(sft["first losses"].split(", ")[0]) == pytest.approx(math.log(8192) + 0.5, abs=0.3)  # unit variance
    assert grpo["workload"].startswith("GRPO")
    assert float(grpo["tokens/s"].split()[0].replace(",", "")) > 0


def test_ppo(benchmark: Any) -> None:
    (ours,) = benchmark("ppo", "--quick", "--ragged", "--variants", "ours", "--threads", "1")
    assert float(ours["KL"]) == 0
    assert 0 < float(ours["length"]) < 12


def write_hh_inputs(tmp_path):
    """A model and HH-RLHF pairs. Returns the options that name them."""
    write_chat_model(tmp_path / "chat", chat_bpe())
    prompts = [f"\n\nHuman: {number}{' and' * (number % 5)}?\n\nAssistant:" for number in range(30)]
    pairs = [{"chosen": f"{prompt} yes", "rejected": f"{prompt} no"} for prompt in prompts]
    (tmp_path / "hh.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    return "--model", "chat", "--data", "hh.jsonl", "--response", "4", "--runs", "1", "--threads", "1"


@pytest.mark.exhaustive
def test_ppo_of_a_pretrained_model(benchmark, tmp_path):
    (ours,) = benchmark("ppo", *write_hh_inputs(tmp_path), "--variants", "ours")
    assert float(ours["KL"]) == 0


def test_raft(benchmark, tmp_path):
    ours, plain = benchmark("raft", *write_hh_inputs(tmp_path))
    assert float(ours["length"]) == pytest.approx(float(plain["length"]), abs=0.5)
    assert float(ours["first loss"]) == pytest.approx(float(plain["first loss"]), rel=0.3)


@pytest.mark.parametrize(("stage", "max_seconds"), [("ppo", 10), ("raft", 12)])
def test_an_8b_iteration_computes_little_more_than_it_needs(stage, max_seconds):
    from iteration_counts import count_iteration

    short = ["generation.max_new_tokens=128", f"{stage}.num_iterations=4", "eval.num_prompts=8"]
    short += ["ppo.rollout_batch_size=128"] if stage == "ppo" else []
    iteration = count_iteration(stage, short, mean_response=160)
    ratios = {name: phase.computed / phase.needed for name, phase in iteration.phases.items() if phase.needed}
    assert iteration.total.computed <= 1.1 * iteration.total.needed
    assert 0.99 <= ratios.pop("reward model") <= 1.1  # responses that start alike share those tokens too
    # Fewer passes and fewer CUDA graphs are worth some padding.
    assert 1 <= ratios.pop("prefill") <= 1.3
    assert 1 <= ratios.pop("decoding") <= 1.3
    assert all(1 <= ratio <= 1.1 for ratio in ratios.values()), ratios
    assert 1 <= iteration.read_cache / iteration.needed_cache <= 1.1
    assert 0 < iteration.checkpoint_seconds <= 0.05 * iteration.seconds
    assert iteration.seconds <= max_seconds


def write_grpo_inputs(tmp_path: Path, num_questions: int = 2) -> tuple[str, ...]:
    """A chat model and questions. Returns the options that name them."""
    write_chat_model(tmp_path / "chat", chat_bpe())
    questions = [{"question": f"{number} " * 120, "answer": "1"} for number in range(num_questions)]
    (tmp_path / "gsm8k.jsonl").write_text("".join(json.dumps(row) + "\n" for row in questions))
    return "--model", "chat", "--data", "gsm8k.jsonl"


def test_grpo(benchmark: Any, tmp_path: Path) -> None:
    words = (*write_grpo_inputs(tmp_path), "--response", "4", "--full-length", "--steps", "2")
    with subprocess.Popen(["true"]):  # a zombie until the end of the block
        (ours,) = benchmark("grpo", *words, "--variants", "ours")
    assert float(ours["response tokens"]) == 4


def test_image_grpo(benchmark: Any, tmp_path: Path) -> None:
    model = write_image_model(tmp_path / "model")
    with mock.patch("_shapes.PIXELS_PER_TOKEN", 8):
        words = ("--model", str(model), "--side", "16", "--response", "4", "--steps", "2", "--variants", "ours")
        (ours,) = benchmark("image_grpo", *words)
    assert float(ours["response tokens"]) == 4


def test_distill(benchmark: Any, tmp_path: Path) -> None:
    words = write_grpo_inputs(tmp_path, num_questions=4)
    teacher = words[words.index("--model") + 1]
    (ours,) = benchmark(
        "distill",
        *words,
        "--teacher",
        teacher,
        "--prompts",
        "2",
        "--micro-batch",
        "2",
        "--response",
        "4",
        "--steps",
        "2",
        "--variants",
        "ours",
    )
    assert 1 <= float(ours["response tokens"]) <= 4


def test_grpo_with_heavy_tailed_lengths(benchmark: Any, tmp_path: Path) -> None:
    from harness.grpo_lengths import forced_lengths

    lengths = forced_lengths(0, 16, 64)
    assert max(lengths) == 64 >= 6 * median(lengths)
    (ours,) = benchmark("grpo", *write_grpo_inputs(tmp_path), "--heavy-tail", "--variants", "ours")
    assert ours["response tokens"] == f"{mean(lengths):.1f}"
    generated, _, steps, *_ = ours["generated tokens"].split()
    assert float(generated) == pytest.approx(mean(lengths), rel=0.05), "as many as are trained"
    assert float(steps) < 64 / 2


def test_merge(benchmark: Any) -> None:
    ours, peft = benchmark("merge", *TINY, "--hidden", "64", "--rank", "2", "--dtype", "fp32")
    assert (ours["weights off fp32's"], peft["weights off fp32's"]) == ("0.00%", "0.00%")


def test_rollout(tmp_path: Path) -> None:
    write_chat_model(tmp_path / "model", tiny_tokenizer())
    given = ("--model", "model", "--vllm", write_python(tmp_path / "python"), "--threads", "1", "--dtype", "fp32")
    found = rows(run([sys.executable, BENCHMARKS / "rollout.py", "--quick", *given], os.environ, tmp_path))
    assert [row["program"] for row in found] == ["ours", "ours+refill", "generate", "continuous", "vllm"]
    assert all(float(row[f"{kind}, tokens/s"].replace(",", "")) > 0 for row in found for kind in ("fixed", "ragged"))


def test_a_program_that_fails_ends_the_benchmark_with_its_last_words(tmp_path: Path) -> None:
    from harness.compare import run

    with pytest.raises(SystemExit, match=r"ended with 1:\nno room"):
        run([sys.executable, "-S", "-c", "raise SystemExit('no room')"], os.environ, tmp_path)


def test_speed_and_memory_by_hand() -> None:
    from harness.compare import memory_mib, speeds, spread
    from harness.probe import Probe

    # Step ends at 10, 30, 31, 33 s. Without two steps: 40 + 60 tokens between 30 and 33 s.
    runs = [
        Probe(100.0, peak, times=[10.0, 30.0, 31.0, 33.0], tokens=[1000, 1000, 40, last])
        for peak, last in ((150.0, 60), (250.0, 260), (300.0, 110))
    ]
    assert speeds(runs, 2) == [100 / 3, 100, 50]
    assert spread([100 / 3, 100, 50]) == "133%"  # (100 - 33.3) / 50
    assert memory_mib(runs) == 150


@pytest.mark.parametrize(
    ("name", "reference_seconds", "speed"), [("packed", 0, "4.00"), ("dpo", 6, "2.00"), ("ppo", 0, "2.00")]
)
def test_the_ratios_beside_trl(name, reference_seconds, speed):
    """Our two timed steps take 4 seconds instead of 8, with twice the tokens and two thirds of the reference pass."""
    from beside_trl import WORKLOADS, table_row
    from harness.probe import Probe

    ours = Probe(
        imports_mib=100, peak_mib=300, times=[50, 52, 54], tokens=[20] * 3, reference_seconds=reference_seconds
    )
    theirs = Probe(imports_mib=50, peak_mib=400, times=[10, 14, 18], tokens=[10] * 3)
    workload = WORKLOADS[name]
    slower = Probe(peak_mib=200, times=[10, 15, 20], tokens=[10] * 3)
    runs = {variant: [slower] for variant in workload.variants}
    row = table_row(workload, runs | {workload.variants[0]: [ours], workload.variants[-1]: [theirs]})
    assert (row["speed ÷ TRL"], row["memory ÷ TRL"]) == (speed, "0.75")
    assert row["TRL's fastest variant"] == workload.variants[-1]


def test_a_peer_gets_the_allocator_setting_of_our_ranks(tmp_path):
    from harness.compare import environment, peer_environment

    from rlhf_cli.distributed.ranks import MOST_BYTES

    with mock.patch.dict(os.environ, clear=True):
        ours = environment(1, tmp_path)
    assert not [name for name in ours if "MALLOC" in name], "our ranks would not make their own setting"
    allocator = {"MALLOC_MMAP_THRESHOLD_": str(MOST_BYTES), "MALLOC_TRIM_THRESHOLD_": str(MOST_BYTES)}
    with mock.patch("platform.libc_ver", return_value=("glibc", "2.35")):
        assert peer_environment(ours) == ours | allocator
        assert peer_environment({"MALLOC_ARENA_MAX": "1"}) == {"MALLOC_ARENA_MAX": "1"}
    with mock.patch("platform.libc_ver", return_value=("glibc", "2.31")):
        assert peer_environment(ours) == ours


def test_programs_that_differ_make_the_comparison_void() -> None:
    from ppo import disagreements

    # The standard error of a difference of two means of 64 scores with std 0.8 is 0.8 · √2 / 8 = 0.1414; four of them
    # are 0.566.
    first = lambda score: {"objective/scores": score, "objective/scores_std": 0.8, "objective/kl": -4e-7}
    assert disagreements({"ours": first(1.06), "trl": first(0.5)}, 64) == []
    (doubt,) = disagreements({"ours": first(1.07), "trl": first(0.5)}, 64)
    assert doubt.endswith("standard errors of 0.1414")
