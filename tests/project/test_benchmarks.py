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
from typing import Any
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli.cli import main
from tests.support import ROOT
from tests.support.data_tokenizers import chat_bpe
from tests.support.image_families import write_image_model
from tests.support.ranks import fork_context
from tests.support.stage_cases import write_rows
from tests.support.stand_in_vllm import write_python
from tests.support.tiny_models import tiny_tokenizer, write_chat_model

BENCHMARKS = ROOT / "scripts" / "benchmarks"
TINY = ("--hidden", "32", "--layers", "2", "--vocab", "100", "--threads", "1", "--runs", "1")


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
        with mock.patch.dict(os.environ, env), contextlib.chdir(work):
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


def beside_trl(benchmark, *workloads, job, variants=("ours",)):
    """The table of these workloads, with a tiny chat model and data. `job` has further changes."""
    write_chat_model(Path("chat"), chat_bpe())
    prompts = [f"\n\nHuman: {number}{' and' * (number % 5)}?\n\nAssistant:" for number in range(30)]
    write_rows(Path("hh.jsonl"), [{"chosen": f"{prompt} yes", "rejected": f"{prompt} no"} for prompt in prompts])
    write_rows(Path("gsm8k.jsonl"), [{"question": f"{number} " * 120} for number in range(4)])
    inputs = ("--hh", "hh.jsonl", "--gsm8k", "gsm8k.jsonl", "--set", "threads=1", "steps=2", *job.split())
    return benchmark("beside_trl", *inputs, "--only", *workloads, "--variants", *variants)


def test_a_peer_reads_the_rows_of_our_first_step_first(benchmark):
    (ours,) = beside_trl(benchmark, "sft", job="model=chat global_batch=4")
    tokenizer = AutoTokenizer.from_pretrained("sft/model")
    model = AutoModelForCausalLM.from_pretrained("sft/model")
    texts = [json.loads(line)["text"] for line in Path("sft/in_order.jsonl").read_text().splitlines()]
    sequences = [torch.tensor(tokenizer(text + tokenizer.eos_token).input_ids) for text in texts[:4]]
    losses = [F.cross_entropy(model(ids[None]).logits[0, :-1], ids[1:], reduction="none") for ids in sequences]
    assert float(ours["first losses"].split(", ")[0]) == pytest.approx(torch.cat(losses).mean().item(), abs=1e-4)


@pytest.mark.exhaustive
def test_the_other_supervised_workloads(benchmark):
    table = beside_trl(benchmark, "packed", "rm", "dpo", job="model=chat global_batch=4 max_length=64")
    assert [row["speed"].split()[1] for row in table] == ["tokens/s"] * 3
    assert float(table[2]["first losses"].split(", ")[0]) == pytest.approx(math.log(2), abs=1e-4)


@pytest.mark.exhaustive
def test_one_gpu(benchmark):
    job = ("--set", "size=tiny", "shorten=64", "threads=1")
    sft, grpo = benchmark("beside_trl", "--gpu", *job, "--variants", "ours", "--only", "sft", "grpo")
    assert float(sft["first losses"].split(", ")[0]) == pytest.approx(math.log(8192) + 0.5, abs=0.3)  # unit variance
    assert grpo["workload"].startswith("GRPO")
    assert float(grpo["speed"].removesuffix(" tokens/s").replace(",", "")) > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("workload", "job"), [("ppo-ragged", "hidden=32 layers=2 vocab=600 batch=16 epochs=1"), ("ppo", "model=chat")]
)
def test_ppo(benchmark, workload, job):
    """The script fails unless the first KL is 0."""
    (ours,) = beside_trl(benchmark, workload, job=f"response=12 {job}")
    assert 0 < float(ours["response tokens"]) <= (11 if workload == "ppo-ragged" else 12)


@pytest.mark.exhaustive
def test_raft(benchmark):
    ours, plain = beside_trl(benchmark, "raft", job="model=chat response=4", variants=("ours", "plain"))
    assert float(ours["response tokens"]) == pytest.approx(float(plain["response tokens"]), abs=0.5)
    first, _ = json.loads(Path("raft/result.json").read_text())["metrics"]
    assert float(ours["first losses"].split(", ")[0]) == pytest.approx(first["loss"], rel=0.3)


@pytest.mark.parametrize(("stage", "max_seconds"), [("ppo", 10), ("raft", 12)])
@pytest.mark.exhaustive_cases("raft*")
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


def test_grpo(benchmark):
    with subprocess.Popen(["true"]):  # a zombie until the end of the block
        (ours,) = beside_trl(benchmark, "grpo-long", job="model=chat response=4")
    assert float(ours["response tokens"]) == 4


@pytest.mark.exhaustive
def test_image_grpo(benchmark, tmp_path):
    model = write_image_model(tmp_path / "model")
    (ours,) = beside_trl(benchmark, "grpo-images", job=f"model={model} side=16 pixels_per_token=8 response=4")
    assert float(ours["response tokens"]) == 4


@pytest.mark.exhaustive
def test_distill(benchmark):
    (ours,) = beside_trl(benchmark, "distill", job="model=chat teacher=chat prompts=2 micro_batch=2 response=4")
    assert 1 <= float(ours["response tokens"]) <= 4


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--only sft-full", "--only: no sft-full"),
        ("--gpu --only rm --variants trl-flat", "--variants: no trl-flat"),
        ("--gpu --set epochs=2", "--set: no epochs"),
        ("--gpu --set steps=2", "steps=2 of sft"),
        ("--only grpo --hh hh.jsonl", "--gsm8k: the workload grpo"),
    ],
)
def test_bad_options_are_rejected(benchmark, capsys, words, message):
    with pytest.raises(AssertionError):
        benchmark("beside_trl", *words.split())
    assert message in capsys.readouterr().err


@pytest.mark.exhaustive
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


@pytest.mark.parametrize(
    ("job", "reference_seconds", "ratio", "speed"),
    [
        ({"stage": "sft"}, 0, "4.00", "10 tokens/s"),
        ({"stage": "dpo"}, 6, "2.00", "5 tokens/s"),
        ({"stage": "ppo"}, 0, "2.00", "2.0 s per iteration"),
        ({"stage": "grpo", "iteration_tokens": 100}, 0, "2.00", "50 tokens/s"),
    ],
)
def test_the_ratios_beside_trl(job, reference_seconds, ratio, speed):
    """Our two timed steps take 4 seconds instead of 8, with twice the tokens and two thirds of the reference pass."""
    from beside_trl import table_rows
    from harness.probe import Probe

    ours = Probe(peak_mib=300, times=[50, 52, 54], tokens=[20] * 3, reference_seconds=reference_seconds)
    slower = Probe(peak_mib=200, times=[10, 15, 20], tokens=[10] * 3)
    faster = [
        Probe(peak_mib=peak, times=[10, 14, end], tokens=[10] * 3) for peak, end in ((900, 14), (400, 18), (0, 26))
    ]
    row, _, base = table_rows("title", job | {"skip": 1}, {"ours": [ours], "slower": [slower], "faster": faster})
    assert (row["speed ÷ peer"], row["memory ÷ peer"], row["speed"]) == (ratio, "0.75", speed)
    assert base["spread"] == "150%"  # (1/4 - 1/16) / (1/8)


def test_only_the_fastest_variant_runs_again(benchmark):
    from harness.probe import Probe

    def run_peer(name, job, *_):
        return Probe(peak_mib=1, cpu_times=[0, 2 if job.get("continuous") else 4])

    write_rows(Path("gsm8k.jsonl"), [{"question": "1 " * 120}] * 2)
    words = "--only grpo --gsm8k gsm8k.jsonl --set model=. --runs 3 --json runs.json"
    ours = mock.Mock(return_value=Probe(peak_mib=1, cpu_times=[0, 1]))
    with mock.patch.multiple("harness.compare", run_ours=ours, run_peer=run_peer, python_with=mock.Mock()):
        table = benchmark("beside_trl", *words.split())
    assert [row["speed ÷ peer"] for row in table] == ["2.00", "0.50", "1.00"]
    runs = json.loads(Path("runs.json").read_text())["grpo"]
    assert {name: len(probes) for name, probes in runs.items()} == {"ours": 3, "trl": 1, "trl-continuous": 3}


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
    from harness.workloads.reward_model import disagreements

    # The standard error of a difference of two means of 64 scores with std 0.8 is 0.8 · √2 / 8 = 0.1414; four of them
    # are 0.566.
    first = lambda score: {"objective/scores": score, "objective/scores_std": 0.8, "objective/kl": -4e-7}
    assert disagreements({"ours": first(1.06), "trl": first(0.5)}, 64) == []
    (doubt,) = disagreements({"ours": first(1.07), "trl": first(0.5)}, 64)
    assert doubt.endswith("standard errors of 0.1414")


def test_a_decoding_step_is_compared_with_reading_the_weights_and_the_cache():
    words = [str(BENCHMARKS / "decoding_step.py"), "--size", "tiny", "--batches", "4x500"]
    (row,) = rows(printed(words, {}, Path()))
    weights = 2 * (4 * 128 * 128 + 3 * 128 * 256) + 8192 * 128  # two blocks and the head
    cache = 4 * (500 + 8) * 2 * 2 * 128  # keys and values in two blocks, after eight steps
    assert float(row["MB to read"]) == pytest.approx(2 * (weights + cache) / 1e6, abs=0.01)
    assert float(row["step ÷ read time"]) > 0
