"""Another engine beside each rank: weights, ends, and failures; of ppo and raft, of generate and evaluate.

The engine is the real vLLM if RLHF_VLLM names its environment (`rlhf install-vllm`), else
tests/support/stand_in_vllm.py.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil
import pytest
import torch
from transformers import AutoConfig

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import checked
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora.adapter import add_lora, save_adapter
from rlhf_cli.options.schema import LoraConfig, ReadModelConfig, RolloutConfig
from rlhf_cli.options.schema.generation import VllmConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.rollout.request import NOTHING, Request
from rlhf_cli.rollout.stops import make_stops, token_pieces
from rlhf_cli.rollout.vllm.client import VllmClient
from rlhf_cli.rollout.vllm.generation import VllmGeneration, sampling_parameters
from rlhf_cli.rollout.vllm.memory import WORKSPACE, VllmNeeds, gpu_arguments
from rlhf_cli.rollout.vllm.process import SERVER, VllmProcess
from rlhf_cli.stages.ppo import dry_run
from tests.support.data_tokenizers import byte_bpe
from tests.support.response_runs import run
from tests.support.reward_models import write_run
from tests.support.rl_cases import Runs, lines
from tests.support.stage_cases import run_stage
from tests.support.stand_in_vllm import write_python
from tests.support.tiny_models import noisy, tiny_tokenizer
from tests.support.vllm_cases import python as python
from tests.support.vllm_cases import write_vllm_policy

pytestmark = pytest.mark.distributed


@pytest.fixture(scope="module")
def engine(python: str) -> list[str]:
    return ["generation.engine=vllm", f"generation.vllm.python={python}", "ppo.num_iterations=3"]


@pytest.fixture(scope="module")
def ppo(tmp_path_factory: Any, run_on_ranks: Any) -> Runs:
    runs = Runs("ppo", tmp_path_factory.mktemp("runs"), run_on_ranks)
    runs.policy = write_vllm_policy(tmp_path_factory.mktemp("policy"))
    return runs


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [["deepspeed=zero3", "generation.vllm.tensor_parallel=2"], ["lora=r16", "ppo.sharing=hydra"]],
    ids=["full", "hydra"],
)
@pytest.mark.exhaustive_cases("*hydra")
def test_log_probabilities_agree_after_every_update(ppo: Runs, engine: list[str], tmp_path: Path, words: Any) -> None:
    ppo.run(tmp_path / "run", *engine, *words, "optim.lr=0.01", "ppo.importance_cap=2", ranks=2)
    gaps = [line["rollout/logprob_gap"] for line in lines(tmp_path / "run")]
    assert len(gaps) == 3
    assert max(gaps) < 1e-5


def test_a_dry_run_names_the_engine(ppo: Runs, capsys: pytest.CaptureFixture[str]) -> None:
    dry_run(compose_stage("ppo", ppo.words("generation.engine=auto")).config, 1)
    assert "own, since there is no GPU" in capsys.readouterr().out


def test_a_killed_engine_ends_the_run_which_goes_on_with_the_other_engine(
    ppo: Runs, engine: list[str], tmp_path: Path, run_on_ranks: Any
) -> None:
    run_dir = tmp_path / "run"
    words = ppo.words(*engine, "train.save_every=1")
    (told,) = run_on_ranks(1, "tests.rollout.test_vllm:with_killed_engine", run_dir=str(run_dir), words=words)
    assert told.startswith("vLLM failed: its process ended with exit code -9")
    (run_dir / ".vllm").mkdir()  # as if a kill had come while something was handed over
    ppo.run(run_dir, "train.save_every=1", "ppo.num_iterations=3")
    assert not (run_dir / ".vllm").exists()
    assert [line["step"] for line in read_metrics(run_dir)] == [*range(4)]


def with_killed_engine(ranks: Ranks, run_dir: str, words: list[str]) -> Any:
    """What the user reads when the engine dies in the second iteration."""
    write = VllmClient.open

    def writing(client: Any, *arguments: Any, **callbacks: Any) -> Any:
        if client.policy.inner.global_steps:
            client.process._process.kill()
        return write(client, *arguments, **callbacks)

    with mock.patch.object(VllmClient, "open", writing):
        return run_stage("ppo", ranks, run_dir, words, refused=True)


def test_an_engine_dies_with_its_rank(ppo: Runs, python: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even where nobody tells it that the rank has hung up: here the test holds the other end."""
    monkeypatch.setenv("VLLM_CPU_KVCACHE_SPACE", "1")  # GiB; by default, vLLM demands nearly all CPU memory
    monkeypatch.setenv("VLLM_CPU_OMP_THREADS_BIND", "nobind")
    monkeypatch.setenv("VLLM_ENABLE_V1_MULTIPROCESSING", "0")
    start = "import os, subprocess, sys; subprocess.run([*sys.argv[1:], str(os.getpid())], close_fds=False)"
    ours, theirs = socket.socketpair()
    descriptor = theirs.fileno()
    rank = subprocess.Popen([sys.executable, "-c", start, python, "-I", SERVER, str(descriptor)], pass_fds=[descriptor])
    theirs.close()
    arguments = {"model": str(ppo.policy / "model"), "seed": 0, "load_format": "dummy", "enforce_eager": True}
    ours.sendall(json.dumps({"start": arguments}).encode() + b"\n")
    assert json.loads(ours.recv(100)) == {"done": True, "weight_loads": 0}
    rank.kill()
    rank.wait()
    ours.settimeout(10)
    assert ours.recv(100) == b""


# --- policies that do not learn


@pytest.fixture(scope="module")
def adapter(ppo: Runs, tmp_path_factory: Any) -> Path:
    """A run whose result is an adapter on the policy of `ppo`."""
    run_dir, base = tmp_path_factory.mktemp("adapter"), ppo.policy / "model"
    model: Any = add_lora(load_policy(ReadModelConfig(), base, torch.float32), LoraConfig(enabled=True, r=4))
    trained = {name: p for name, p in noisy(model, 1).state_dict().items() if ".lora_" in name}
    save_adapter(model, trained, run_dir / "model", tiny_tokenizer(), str(base))
    return write_run(run_dir, "adapter", "causal_lm", template="none")


def test_an_adapter_writes_the_same_file_with_either_engine_and_with_both(
    ppo: Runs, adapter: Path, python: str, tmp_path: Path, run_on_ranks: Any
) -> None:
    own = [f"model.path={adapter}", f"data.path={ppo.prompts}", "data.limit=10", "generation.temperature=0"]
    own += ["generation.max_new_tokens=9", "logging.progress=none"]
    vllm = [*own, "generation.engine=vllm", f"generation.vllm.python={python}"]

    def written(name: str, ranks: int, overrides: list[str], **how: Any) -> list[int]:
        case = {"run_dir": str(tmp_path / name), "overrides": overrides, "stage": "generate"}
        return [found["written"] for found in run_on_ranks(ranks, "tests.support.response_runs:run", **case, **how)]

    assert written("own", 1, own) == [10]
    before_the_stop = written("both", 2, [*vllm, "generation.batch_size=1"], stop_after=3)
    assert max(before_the_stop) >= 3  # and those that had ended meanwhile
    assert written("both", 1, own) == [10 - sum(before_the_stop)]
    assert (tmp_path / "both" / "responses.jsonl").read_text() == (tmp_path / "own" / "responses.jsonl").read_text()


@pytest.mark.exhaustive
def test_policies_are_compared_with_one_engine_at_a_time(
    ppo: Runs, adapter: Path, python: str, tmp_path: Path, run_on_ranks: Any
) -> None:
    own = [f"evaluate.policies=[{ppo.policy},{adapter}]", f"data.path={ppo.prompts}", "data.limit=3"]
    own += ["generation.top_k=1", "generation.max_new_tokens=9", "logging.progress=none"]
    vllm = [*own, "generation.engine=vllm", f"generation.vllm.python={python}"]
    (expected,) = run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(tmp_path / "own"), overrides=own)
    (found,) = run_on_ranks(1, "tests.rollout.test_vllm:count_engines", run_dir=str(tmp_path / "vllm"), overrides=vllm)
    assert found["engines"] == [0, 0, 0]
    for name, metrics in expected["policies"].items():
        assert found["policies"][name] == pytest.approx(metrics, rel=1e-3)


def test_policies_are_compared_with_one_engine_over_two_ranks(
    ppo: Runs, adapter: Path, python: str, tmp_path: Path, run_on_ranks: Any
) -> None:
    """The KL is then measured with sharded policies. One rank has no prompt to generate for."""
    own = [f"evaluate.policies=[{ppo.policy},{adapter}]", f"data.path={ppo.prompts}", "data.limit=1"]
    own += ["generation.top_k=1", "generation.max_new_tokens=9", "logging.progress=none"]
    vllm = [*own, "generation.engine=vllm", f"generation.vllm.python={python}", "generation.vllm.tensor_parallel=2"]
    (expected,) = run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(tmp_path / "own"), overrides=own)
    found, _ = run_on_ranks(2, "tests.support.response_runs:run", run_dir=str(tmp_path / "vllm"), overrides=vllm)
    assert any(metrics["kl"] for metrics in expected["policies"].values())
    for name, metrics in expected["policies"].items():
        assert found["policies"][name] == pytest.approx(metrics, rel=1e-3, nan_ok=True)


def count_engines(ranks: Ranks, **case: Any) -> dict[str, Any]:
    """As test_responses.run, with how many `engines` there were whenever another one was started, and at the end."""
    start, alive = VllmClient.__init__, list[int]()

    def count() -> None:
        children = psutil.Process().children(recursive=True)
        alive.append(sum(str(SERVER) in " ".join(child.cmdline()) for child in children))

    def starting(client: VllmClient, *arguments: Any) -> None:
        count()
        start(client, *arguments)

    with mock.patch.object(VllmClient, "__init__", starting):
        found = run(ranks, **case)
    count()
    return found | {"engines": alive}


# --- arguments, stop strings and hangs


@pytest.mark.parametrize("place", ["start", "step"])
def test_an_engine_that_hangs_ends_the_run(place, ppo, run_on_ranks, tmp_path):
    python = write_python(tmp_path / "python")
    words = ["generation.engine=vllm", f"generation.vllm.python={python}"]
    words += [f"generation.vllm.arguments={{hangs_in: {place}}}"]
    case = {"run_dir": str(tmp_path / "run"), "words": ppo.words(*words), "place": place}
    ((told, children),) = run_on_ranks(1, "tests.rollout.test_vllm:with_short_timeout", **case)
    assert "no progress for 1 seconds (launch.timeout)" in told
    assert not children


def with_short_timeout(ranks, run_dir, words, place):
    send = VllmProcess.send

    def sending(process, method, **arguments):
        if method == {"start": "start", "step": "submit"}[place]:
            process._timeout = 1.0
        send(process, method, **arguments)

    before = set(psutil.Process().children())
    with mock.patch.object(VllmProcess, "send", sending):
        told = run_stage("ppo", ranks, run_dir, words, refused=True)
    return told, [child.cmdline() for child in set(psutil.Process().children()) - before]


@pytest.mark.parametrize("name", ["max_num_seqs", "logprobs_mode"])
def test_arguments_that_we_set_are_rejected(name, ppo, engine):
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage("ppo", ppo.words(*engine, f"generation.vllm.arguments={{{name}: 1}}")))
    assert [problem.key for problem in caught.value.problems] == [f"generation.vllm.arguments.{name}"]


def test_a_stop_string_that_is_a_special_token_is_sent_as_its_id():
    tokenizer = byte_bpe()
    end = tokenizer.convert_tokens_to_ids("<|im_end|>")
    stops = make_stops(token_pieces(tokenizer, len(tokenizer)), ("<|im_end|>", "\nUser:"), frozenset([0]))
    parameters = sampling_parameters(RolloutConfig(), stops, tokenizer)
    assert parameters["stop_token_ids"] == [0, end]
    assert parameters["stop"] == ["\nUser:"]


def test_a_stop_string_that_spans_a_pause_ends_the_response():
    stops = make_stops((b"a", b"b", b"c"), ("ab",), frozenset())
    process = mock.Mock()
    message = {"key": 7, "token_ids": [1, 2], "logprobs": [-2.0, -3.0], "num_cached": 0, "is_finished": False}
    process.receive.side_effect = [message, {"done": True, "weight_loads": 1}]
    generation = VllmGeneration(process, stops, 64, version=4)
    generation.submit({7: Request(np.array([2, 2]), 0, 10, NOTHING.extended([2, 0], [-0.5, -1.0], 3))})
    process.send.assert_called_once_with("submit", requests=[(7, [2, 2, 2, 0], 8, 0)])
    response = generation.pause()[7]
    assert (response.text, response.ending) == ("c", "stop")
    assert response.logprobs.tolist() == [-0.5, -1.0, -2.0]
    assert response.versions.tolist() == [3, 3, 4]


def test_a_hybrid_model_gets_no_more_sequences_than_recurrent_states_fit(ranks_of_one_gpu):
    config = AutoConfig.for_model("qwen3_next", num_hidden_layers=4, num_experts=4)
    needs = VllmNeeds(VllmConfig(), config, torch.bfloat16, 128)
    # Three linear layers, each with 32 heads of 128 x 128 in fp32, and a small convolution state.
    assert needs.recurrent_state == pytest.approx(3 * 32 * 128 * 128 * 4, rel=0.1)
    total = 80 * 2**30
    share = (needs.weights + WORKSPACE + 100.5 * needs.recurrent_state) / total
    with mock.patch.object(torch.cuda, "mem_get_info", return_value=(total, total)):
        arguments = gpu_arguments(VllmConfig(memory=share), config, torch.bfloat16, 128, 256, ranks_of_one_gpu)
    assert arguments["max_num_seqs"] == 100
    assert arguments["gdn_prefill_backend"] == "triton"


@pytest.mark.parametrize(("free", "is_planned", "expected"), [(35, True, 0.25), (35, False, 0.3), (90, True, 0.3)])
def test_a_planned_fraction_never_exceeds_the_automatic_one(ranks_of_one_gpu, free, is_planned, expected):
    config = AutoConfig.for_model("llama", num_hidden_layers=1)
    arguments = (VllmConfig(memory=0.3), config, torch.bfloat16, 128, 256, ranks_of_one_gpu)
    with mock.patch.object(torch.cuda, "mem_get_info", return_value=(free * 2**30, 100 * 2**30)):
        found = gpu_arguments(*arguments, is_planned=is_planned)
    assert found["gpu_memory_utilization"] == pytest.approx(expected, abs=0.002)


@pytest.fixture
def ranks_of_one_gpu(monkeypatch):
    monkeypatch.setattr("rlhf_cli.rollout.vllm.memory.gather_objects", lambda value: [value])
    monkeypatch.setenv("PATH", "")  # without nvcc
    return Ranks(0, 1, 0, torch.device("cpu"))
