"""fast_paths=false turns every fast path off, in every stage and on resume, and a CUDA error names it."""

import signal
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
import torch

from rlhf_cli import cli
from rlhf_cli.commands.report.page import write_report
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.cuda_errors import advising_on_cuda_errors
from rlhf_cli.distributed.process import ProcessExit, rank_log, write_record
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.launch.launcher import JobStart, job_result
from rlhf_cli.launch.layout import Layout
from rlhf_cli.models.compiled.probe import wants_compiling
from rlhf_cli.models.layout import long_rows
from rlhf_cli.models.layout.documents import Documents
from rlhf_cli.models.layout.kernel_checks import Heads
from rlhf_cli.models.layout.shared_prefix import PrefixLayout
from rlhf_cli.models.layout.varlen import applies_to
from rlhf_cli.models.lora.adapter import add_lora
from rlhf_cli.models.memory import estimate
from rlhf_cli.ops.fast_paths import fast_paths
from rlhf_cli.options.schema import STAGES, LoraConfig, RolloutConfig
from rlhf_cli.rollout.builtin import attention, capacity, sampler
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.rollout.vllm import client
from rlhf_cli.stages.ppo.update import Updater
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.out_of_memory import read_failures, record_failure
from tests.support import ROOT, rollout_cases, simulated_gpu
from tests.support.flash_stand_in import varlen_on_cpu
from tests.support.installed_vllm import write_planned_python
from tests.support.quick_rank import be_quick_rank
from tests.support.ranks import fork_context
from tests.support.rl_cases import Runs
from tests.support.stage_cases import run_stage, words, words_from
from tests.support.tiny_models import noisy, tiny_model, tiny_tokenizer

OFF = "fast_paths=false"
ILLEGAL_ACCESS = "CUDA error: an illegal memory access was encountered"


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    return Runs("ppo", tmp_path_factory.mktemp("runs"), run_on_ranks)


# --- the option


@pytest.mark.parametrize("stage", ["sft", "rm", "merge-lora", "ppo", "raft"])
def test_every_stage_of_a_chain_takes_the_same_argument(stage):
    composed = compose_stage(stage, [f"conf={ROOT / 'examples/chain/conf/chain.yaml'}", OFF], resumes=False)
    assert (composed.problems, composed.config.fast_paths) == ([], False)


def test_every_stage_has_the_option():
    assert all("fast_paths" in stage.options for stage in STAGES.values())


def test_it_can_be_added_to_a_command_that_asks_for_fast_paths():
    asked = ["model.varlen_attention=true", "lora.factored_experts=true", "model.compile=true"]
    assert compose_stage("sft", ["lora=r16", *asked, OFF]).problems == []


def test_auto_is_the_built_in_engine(ppo, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # or the stand-in for Python would need build tools
    write_planned_python(tmp_path / "python")
    auto = ppo.words("generation.engine=auto", f"generation.vllm.python={tmp_path / 'python'}")
    assert choose_engine(compose_stage("ppo", auto).config, has_gpu=True)[0] == "vllm"
    assert choose_engine(compose_stage("ppo", [*auto, OFF]).config, has_gpu=True) == ("own", OFF)


@pytest.mark.parametrize(("engine", "num_kept"), [("auto", 0), ("own", 1)])
def test_memory_failures_count_unless_the_engine_may_change(ppo, tmp_path, engine, num_kept):
    def failures(*overrides):
        config = compose_stage("ppo", ppo.words(f"generation.engine={engine}", *overrides)).config
        return read_failures(tmp_path, config, 1, None)

    record_failure(tmp_path, failures(), torch.OutOfMemoryError(), rank=0)
    assert (len(failures().phases), len(failures(OFF).phases)) == (1, num_kept)


# --- on a simulated GPU


def used_on_a_gpu(are_on, folder):
    """The fast paths that generation takes or that training may take, and the responses."""
    fast_paths.are_on = are_on
    model = noisy(add_lora(tiny_model(), LoraConfig(enabled=True, r=4), seed=0))
    simulated_gpu.install()
    model.to("cuda")
    layer = model.get_submodule("base_model.model.model.layers.0.self_attn.q_proj")
    merged = []
    layer.register_forward_pre_hook(lambda *_: merged.append(layer.merged))
    with (
        mock.patch.object(estimate, "rows_at_once", return_value=2),
        mock.patch.object(capacity, "_least_free_bytes", return_value=2**24),
        mock.patch.dict(capacity.PREFILL_TOKENS, cuda=32),
        mock.patch.object(sampler, "open_decoder", side_effect=sampler.open_decoder) as opened,
        counting(attention.PagedRows, "by_kernel") as kernel,
    ):
        responses = rollout_cases.run(model, rollout_cases.requests(5), batch_size="auto")
    with mock.patch.object(client, "VllmProcess") as process, mock.patch.object(client, "_model_folder"):
        with mock.patch.object(client, "gpu_arguments", return_value={}):
            ranks = Ranks(0, 1, 0, simulated_gpu.GPU)
            client.VllmClient(tiny_model(), tiny_tokenizer(), RolloutConfig(), ranks, folder, 32, [0])
        started = process.return_value.call.call_args.kwargs
    with (
        mock.patch.object(torch.cuda, "get_device_capability", return_value=(9, 0)),
        mock.patch.object(torch.backends.cudnn, "is_available", return_value=True),
    ):
        used = {
            "graphs": bool(simulated_gpu.graphs),
            "graphs of vLLM": not started["enforce_eager"],
            "merged adapters": any(merged),
            "more rows than fit at full length": opened.call_args.args[1] > 2,
            "FlexAttention": kernel.called,
            "compiled": wants_compiling(None, simulated_gpu.GPU),
            "compiled on request": wants_compiling(True, simulated_gpu.GPU),
            "cuDNN": long_rows.has_cudnn(simulated_gpu.GPU),
            "varlen": applies_to(Heads(simulated_gpu.GPU, torch.bfloat16, 4, 2, 8, 8)),
        }
    return used, rollout_cases.ids(responses)


@pytest.mark.distributed
def test_a_gpu_takes_no_fast_path_and_generates_the_same(tmp_path):
    found = {}
    for are_on in (True, False):
        with ProcessPoolExecutor(1, fork_context()) as pool:
            used, found[are_on] = pool.submit(used_on_a_gpu, are_on, tmp_path).result()
        assert used == dict.fromkeys(used, are_on)
    assert found[True] == found[False]


# --- whole runs


@contextmanager
def counting(layout, method="attend"):
    with mock.patch.object(layout, method, autospec=True, side_effect=getattr(layout, method)) as attend:
        yield attend


def used_by_run(ranks, stage, run_dir, overrides):
    with varlen_on_cpu() as varlen_calls, counting(PrefixLayout) as shared, counting(Documents) as documents:
        run_stage(stage, ranks, run_dir, overrides)
    used = {"varlen": varlen_calls, "shared prompts": shared.called, "no dense mask": documents.called}
    return [name for name, is_used in used.items() if is_used]


@pytest.mark.parametrize("stage", ["sft", "dpo", "grpo", "score"])
@pytest.mark.exhaustive_cases("dpo", "score")
def test_a_stage_takes_no_fast_path(stage, ppo, pairs, run_on_ranks, tmp_path):
    supervised = words_from(ppo.policy, words(pairs, train__max_steps=1, data__limit=16))
    reward = f"reward.sources=[{{path: {ppo.reward}}}]"
    overrides = {
        "sft": [*supervised, "data.packing=true"],
        "dpo": supervised,
        "grpo": ppo.words(reward, "ppo.num_iterations=1", "ppo.samples_per_prompt=4"),
        "score": [f"data.path={pairs}", "data.limit=8", reward, "logging.progress=none"],
    }[stage]

    def used(name, *more):
        case = {"stage": stage, "run_dir": str(tmp_path / name), "overrides": [*overrides, *more]}
        return run_on_ranks(1, f"{__name__}:used_by_run", **case)[0]

    assert used("fast") == ["varlen", "no dense mask" if stage == "sft" else "shared prompts"]
    assert used("plain", OFF) == (["no dense mask"] if stage == "sft" else [])


def be_rank_that_fails_after_a_checkpoint(run_dir, *more):
    update = Updater.update

    def failing(updater, *args, **options):
        if fast_paths.are_on and list(run_dir.glob("checkpoints/step_*")):
            raise torch.AcceleratorError(ILLEGAL_ACCESS)
        return update(updater, *args, **options)

    Updater.update = failing
    be_quick_rank(run_dir, *more)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_run_resumes_without_fast_paths_after_a_cuda_error(ppo, forked_rank, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("tests.support.ranks._be_only_rank", be_rank_that_fails_after_a_checkpoint)
    run_dir = tmp_path / "run"
    command = ["ppo", *ppo.words("ppo.num_iterations=2", "train.save_every=1", "resume=redo"), f"run_dir={run_dir}"]
    assert cli.main(command) == 1
    error = " ".join(capsys.readouterr().err.split())
    assert ILLEGAL_ACCESS in error
    assert OFF in error
    assert cli.main([*command, OFF]) == 0
    assert read_manifest(run_dir)["status"] == "complete"
    assert OFF in (run_dir / "model/README.md").read_text()
    write_report([run_dir], tmp_path / "report.html")
    assert "fast_paths" in (tmp_path / "report.html").read_text()
    assert cli.main([*command, "fast_paths=true"]) == 0
    assert not (tmp_path / ".replaced").exists()


# --- errors


@pytest.mark.parametrize(
    ("error", "are_on", "is_advised"),
    [
        (torch.AcceleratorError(ILLEGAL_ACCESS), True, True),
        (RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasGemmEx`"), True, True),
        (RuntimeError("Triton Error [CUDA]: misaligned address"), True, True),
        (torch.AcceleratorError(ILLEGAL_ACCESS), False, False),
        (torch.AcceleratorError("CUDA error: out of memory"), True, False),
        (torch.OutOfMemoryError("CUDA out of memory"), True, False),
        (RuntimeError(f"the server said: {ILLEGAL_ACCESS}"), True, False),
        (ModelError(ILLEGAL_ACCESS), True, False),
    ],
)
def test_only_an_unexplained_cuda_error_names_the_option(error, are_on, is_advised, monkeypatch):
    monkeypatch.setattr(fast_paths, "are_on", are_on)
    with pytest.raises(RunFailed if is_advised else type(error)) as raised, advising_on_cuda_errors():
        raise error
    assert (OFF in str(raised.value)) == is_advised


def test_a_cuda_error_is_found_by_its_type_behind_another_error():
    with pytest.raises(RunFailed, match=f"other words.*{OFF}"), advising_on_cuda_errors():
        raise ValueError("while cleaning up") from torch.AcceleratorError("other words")


@pytest.mark.parametrize("last_words", [ILLEGAL_ACCESS, "double free or corruption"])
def test_an_abort_after_a_cuda_error_names_the_option(last_words, tmp_path):
    write_record(tmp_path, ProcessExit(0.0, 0, "node", -signal.SIGABRT))
    rank_log(tmp_path, 0).write_text(f"===== start\nwatchdog thread terminated with exception: {last_words}\n")
    result = job_result(JobStart(tmp_path, Layout("local", [1]), 0.0, timeout=10), 0)
    assert (OFF in result.failure) == (last_words == ILLEGAL_ACCESS)
