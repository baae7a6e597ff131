"""`rlhf check-gpu`, at its smallest size on the CPU."""

import math
import os
import re
import signal
import time
from unittest import mock

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForSequenceClassification

from rlhf_cli import cli
from rlhf_cli.commands.gpu_check import cases, chain_checks, checks, command, inputs, report, runs
from rlhf_cli.commands.gpu_check.sizes import GIB, SIZES, largest_size
from rlhf_cli.common.files import write_rows, write_text
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.process import requested_stop
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.training.plan.predict import Device, Prediction
from tests.support import ROOT
from tests.support.installed_vllm import REAL_VLLM
from tests.support.tiny_models import small_config, tiny_tokenizer

CPU = Device("CPU", None, 1e12, 1e10)


@pytest.mark.slow
@pytest.mark.vllm
@pytest.mark.parametrize(
    ("chain", "timed", "others"),
    [
        ([], ["grpo_lora"], ["dpo"]),
        (["chain_sft", "chain_rm", "chain_merge", "chain_ppo", "chain_raft"], ["sft_zero3", "grpo_lora"], ["tools"]),
    ],
    ids=["few", "many"],
)
@pytest.mark.exhaustive_cases("many")
def test_the_report_has_results_and_the_logs_of_failures(
    chain, timed, others, forked_rank, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("SOME_API_KEY", "correct-horse")
    run_job = job.run_job

    def failing(run_dir, launch):
        if run_dir.name != "packed":
            return run_job(run_dir, launch)
        write_text(run_dir / "logs/rank_0.log", "first line\n" + "Bearer correct-horse\n" * report.TAIL_LINES)
        return job.JobResult(1, "broken")

    monkeypatch.setattr(job, "run_job", failing)
    folder = tmp_path / "it's here"
    timed = [*timed, *["grpo_vllm_offload"] * REAL_VLLM]
    selected = ",".join([*timed, *chain[-2:], "resume", *others])
    assert cli.main(["check-gpu", f"cases={selected}", f"run_dir={folder}", "logging.progress=none"]) == 1
    text = (folder / "report.txt").read_text()
    results, _, tail = text.partition("\n--- end of packed/logs/rank_0.log\n")
    assert results in capsys.readouterr().out
    verdicts = dict(re.findall(r"^(\w+): (ok|FAILED|skipped)", results, re.M))
    assert list(verdicts)[: len(chain)] == chain
    assert verdicts == dict.fromkeys([*chain, *timed, *others], "ok") | {"packed": "FAILED", "resume": "skipped"}
    assert len(re.findall(r"^  training, tokens/s +[\d,.]+ +[\d,.]+ +[\d.]+$", results, re.M)) == len(timed)
    assert results.count("generation.engine=auto: own, since there is no GPU") == len(chain[-2:])
    assert ("vLLM was not checked" in results) != REAL_VLLM
    assert f"torch {torch.__version__.partition('+')[0]}" in results
    assert tail == "Bearer ***\n" * report.TAIL_LINES
    assert not list(folder.rglob("*.safetensors"))


def test_every_case_composes_and_follows_its_baseline(tmp_path):
    found = cases.all_cases(tmp_path, SIZES["8b"], num_ranks=8, has_vllm=True, has_nf4=True)
    for number, case in enumerate(found):
        composed = compose_stage(case.stage, case.overrides)
        assert composed.problems + composed.unmet == [], case.name
        if "deepspeed=zero3" in case.overrides:
            assert composed.config.deepspeed.zero_stage == 3, case.name
        assert case.baseline in [None, *(earlier.name for earlier in found[:number])]
    assert [case.name for case in cases.select(found, ["sequence_parallel"])] == ["packed", "sequence_parallel"]
    with pytest.raises(ConfigError, match=r"cases.*sequence_parallel"):
        cases.select(cases.all_cases(tmp_path, SIZES["8b"], num_ranks=3, has_vllm=True), ["sequence_parallel"])


def test_several_ranks_compare_zero2_with_and_without_overlap(tmp_path):
    def zero(case):
        settings = compose_stage(case.stage, case.overrides).config.deepspeed.zero
        return settings["stage"], settings["overlap_comm"]

    found = cases.select(cases.all_cases(tmp_path, SIZES["8b"], num_ranks=2, has_vllm=False), ["without_overlap"])
    assert list(map(zero, found)) == [(2, True), (2, False)]
    assert "without_overlap" not in [case.name for case in cases.all_cases(tmp_path, SIZES["8b"], 1, has_vllm=False)]


def test_only_the_chain_leaves_its_memory_options_to_the_run(tmp_path):
    fixed = {"deepspeed", "model.gradient_checkpointing", "model.tiled_mlp"}
    for case in cases.all_cases(tmp_path, SIZES["8b"], num_ranks=8, has_vllm=True):
        keys = {word.partition("=")[0] for word in case.overrides}
        if case.name.startswith("chain_"):
            assert not [key for key in keys if key in fixed or "micro_batch" in key or "frozen" in key]
        else:
            assert keys >= fixed, case.name


def finished(folder, weights=(1.0, 1.0), **metrics):
    """A run that has logged these series, and has moved a weight from (1, 1) to `weights`."""
    lines = [dict(zip(metrics, values, strict=True)) for values in zip(*metrics.values(), strict=True)]
    write_rows(folder / "metrics.jsonl", [line | {"step": step} for step, line in enumerate(lines, 1)])
    for name, values in (("start", (1.0, 1.0)), ("model", weights)):
        (folder / name).mkdir(exist_ok=True)
        save_file({"weight": torch.tensor(values)}, folder / name / "model.safetensors")
    return checks.FinishedRun(folder, folder / "start", checks.LOW_PRECISION)


def verdicts(check, run):
    return [finding.passed for finding in check(run)]


@pytest.mark.parametrize(
    ("losses", "weights", "wanted"),
    [
        ([2.0, 1.02], (1.01, 1.001), [True, True]),
        ([2.0, 1.04], (1.01, 1.0), [False, True]),
        ([2.0, None], (1.01, 1.0), [False, True]),
        ([2.0], (1.01, 1.0), [False, True]),
        ([2.0, 1.0], (1.0, 1.01), [True, False]),  # an update of the same size in another direction
    ],
)
def test_a_run_must_equal_its_baseline(tmp_path, losses, weights, wanted):
    finished(tmp_path / "base", (1.01, 1.0), loss=[2.0, 1.0])
    assert verdicts(checks.same_as("base", "loss"), finished(tmp_path / "run", weights, loss=losses)) == wanted


@pytest.mark.parametrize(
    ("check", "name", "right", "wrong"),
    [
        (checks.engine_agrees, "rollout/logprob_gap", [0.01, 0.02], [[0.01, 0.9], [0.01, None], []]),
        (checks.has_gradients, "grad_norm", [0.0, 1.0], [[0.0], [1.0, None]]),
        (checks.dpo_learns, "loss", [math.log(2), 0.6], [[0.8, 0.6], [math.log(2)] * 2]),
        (checks.kto_learns, "loss", [0.5, 0.4], [[0.6, 0.4], [0.5, 0.5]]),
        (checks.teacher_is_student, "loss", [0.001, 0.5], [[0.5, 0.0], []]),
        (chain_checks.sft_learns, "eval_loss", [2.0, 1.0], [[2.0, 2.0], [2.0, None]]),
        (chain_checks.reward_model_ranks, "eval_accuracy", [0.9], [[0.9, 0.6], []]),
        (chain_checks.critic_has_gradients, "critic_grad_norm", [0.0, 1.0], [[0.0], [1.0, None], []]),
        (checks.tokens_lag, "rollout/max_lag", [0, 1], [[0, 0], [1, 2]]),
        (checks.weights_are_mild, "rollout/capped_weights", [0.0, 0.001], [[0.0, 0.2]]),
    ],
)
def test_wrong_metrics_fail_their_check(tmp_path, check, name, right, wrong):
    assert all(verdicts(check, finished(tmp_path, **{name: right})))
    for values in wrong:
        assert not all(verdicts(check, finished(tmp_path, **{name: values}))), values


def test_wrong_responses_fail_the_checks_of_the_chain(tmp_path):
    run = finished(tmp_path / "run", eval_kl=[0.5, 0.5], eval_length=[4, 4])
    assert verdicts(chain_checks.policy_leaves_reference, run) == [False, False]
    write_rows(tmp_path / "chain_prompts.jsonl", [{"prompt": str(number)} for number in range(20)])
    for numbers, passes in ([18, 19], True), ([18], False), ([18, 19, 19], False):
        write_rows(run.run_dir / "samples/eval_0.jsonl", [{"prompt": str(number)} for number in numbers])
        assert verdicts(chain_checks.evaluates_each_prompt, run) == [passes]
    for kept in range(3):
        rows = [{"prompt": "", "prompt_row": 0, "reward": reward, "kept": reward == kept} for reward in (0, 1)]
        write_rows(run.run_dir / "samples/iteration_01/generated.jsonl", rows)
        assert verdicts(chain_checks.raft_keeps_the_best, run) == [kept == 1]


def test_wrong_scores_fail_the_checks_of_the_chain(tmp_path):
    finished(tmp_path / "chain_rm", eval_margin=[2.0])
    run = finished(tmp_path / "run", loss=[1.0])
    config = small_config("llama", vocab_size=len(tiny_tokenizer()), num_labels=1)
    model = AutoModelForSequenceClassification.from_config(config)
    torch.nn.init.zeros_(model.score.weight)
    model.save_pretrained(tmp_path / "chain_merge/model")
    tiny_tokenizer().save_pretrained(tmp_path / "chain_merge/model")
    for error, passes in (0.4, True), (0.6, False):  # a quarter of the margin is allowed
        write_rows(run.run_dir / "samples/eval_0.jsonl", [{"prompt": "a", "response": " b", "reward/model": error}])
        assert verdicts(chain_checks.rewards_match_transformers, run) == [passes]
        with mock.patch.object(chain_checks, "read_manifest", return_value={"metrics": {"max_abs_difference": error}}):
            assert verdicts(chain_checks.merge_keeps_scores, run) == [passes]


def test_the_gain_of_a_fast_path_is_reported(tmp_path):
    finished(tmp_path / "fast", **{"perf/tokens_per_s": [10.0, 300.0]})
    run = finished(tmp_path / "slow", **{"perf/tokens_per_s": [10.0, 200.0]})
    assert "1.50 times" in checks.gain_of("fast")(run)[0].text


@pytest.mark.parametrize("exit_code", [0, 1])
@pytest.mark.parametrize("code", ["slow_path", "failed_result"])
def test_a_comparison_that_a_run_fails_fails_its_case(code, exit_code, tmp_path, monkeypatch):
    alarms = [{"name": name, "message": f"about {name}"} for name in ("few_steps", code)]
    monkeypatch.setattr(checks, "read_manifest", lambda run_dir: {"alarms": alarms})
    monkeypatch.setattr(job, "checked", lambda composed: composed.config)
    monkeypatch.setattr(job, "run", lambda stage, words: job.Outcome(exit_code, tmp_path))
    case = cases.Case("any", "sft", ["model.path=any"], checks=())
    result = runs.run_case(case, tmp_path, SIZES["tiny"], 1, CPU)
    assert result.findings[0] == checks.Finding(f"about {code}", False)
    assert not result.passed


def test_the_chain_has_the_engine_of_the_guide(tmp_path):
    for case in cases.select(cases.all_cases(tmp_path, SIZES["8b"], 8, has_vllm=True), cases.quick_names(True)):
        if case.stage in ("ppo", "raft"):
            assert checks.engine_agrees in case.checks
            guide = compose_stage(case.stage, [f"conf={ROOT / 'examples/chain/conf/chain.yaml'}", "size=gpus8"])
            assert compose_stage(case.stage, case.overrides).config.generation.engine == guide.config.generation.engine


def test_the_quick_check_has_lag_with_vllm(tmp_path):
    quick = cases.select(cases.all_cases(tmp_path, SIZES["8b"], 8, has_vllm=True), cases.quick_names(True))
    assert any({"ppo.lag=1", cases.VLLM} <= {*case.overrides} for case in quick)


@pytest.mark.parametrize(
    ("words", "size", "names"),
    [
        (["--quick"], "0.6b", "chain_sft chain_rm chain_merge chain_ppo chain_raft packed lag"),
        (["--quick", "size=8b", "cases=dpo"], "8b", "dpo"),
        (["cases=shared_prompts"], "8b", "unshared_prompts shared_prompts"),
        (["cases=shared_prompts", "fast_paths=false"], "8b", "unshared_prompts"),
    ],
)
def test_the_arguments_select_the_size_and_the_cases(words, size, names, tmp_path, monkeypatch):
    monkeypatch.setenv("RLHF_VLLM", str(tmp_path / "no_vllm"))
    monkeypatch.setattr(command, "_measured_device", lambda: CPU._replace(num_bytes=80 * GIB))
    monkeypatch.setattr(command, "visible_gpus", lambda: 8)
    monkeypatch.setattr(inputs, "write_inputs", lambda *_: None)
    monkeypatch.setattr(runs, "run_case", lambda *_: runs.Result([]))
    assert cli.main(["check-gpu", *words, f"run_dir={tmp_path / 'run'}"]) == 0
    text = (tmp_path / "run/report.txt").read_text()
    assert f"model size {size}" in text
    assert re.findall(r"^(\w+): ok", text, re.M) == names.split()


def test_a_feature_that_did_nothing_fails_its_check(tmp_path):
    finished(tmp_path / "base", (2.0, 1.0), loss=[1.0])
    run = finished(tmp_path / "run", (2.0, 1.0), loss=[1.0])
    assert verdicts(checks.rounds_otherwise_than("base"), run) == [False]
    assert verdicts(checks.experts_are_trained, run) == [False]
    assert verdicts(checks.tools_answer, run) == [False, True]
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "square", "arguments": {"x": 3}}}]}
    write_rows(run.run_dir / "samples/iteration_1.jsonl", [{"response": [call, {"role": "tool", "content": "4"}]}])
    assert verdicts(checks.tools_answer, run) == [True, False]


@pytest.mark.timeout(60)
def test_a_run_is_stopped_after_its_first_step(tmp_path, monkeypatch):
    def train(stage, words):
        write_rows(tmp_path / "metrics.jsonl", [{"step": 1, "grad_norm": 1.0}])
        while not requested_stop(tmp_path):
            time.sleep(0.01)
        (tmp_path / "checkpoints/step_1").mkdir(parents=True)
        return job.Outcome(128 + requested_stop(tmp_path), tmp_path)

    monkeypatch.setattr(job, "run", train)
    assert runs._run_until_stopped("sft", [], tmp_path).passed
    monkeypatch.setattr(job, "run", lambda stage, words: job.Outcome(0, tmp_path))
    assert not runs._run_until_stopped("sft", [], tmp_path).passed
    monkeypatch.setattr(job, "run", lambda stage, words: job.Outcome(128 + signal.SIGINT, tmp_path))
    with pytest.raises(KeyboardInterrupt):
        runs._run_until_stopped("sft", [], tmp_path)


def test_measured_beside_predicted():
    line = {"perf/tokens_per_s": 1.0, "perf/train_s": 2.0, "perf/peak_memory_gb": 30.0, "text/length": 1024}
    line |= {"perf/rollout_tokens_per_s": 5000.0}
    predicted = Prediction(40 * GIB, 70 * GIB, 100_000.0, 10_000.0)
    table = runs.compare(cases.Case("vllm", "grpo", []), line, predicted, 77 * GIB, SIZES["8b"], num_ranks=8)
    # 8 x 32 sequences of 64 + 1024 tokens in 2 seconds are 139,264 tokens/s.
    assert [text.split()[-1] for text in table[1:]] == ["0.75", "1.10", "1.39", "0.50"]


@pytest.mark.parametrize(("gib", "ranks", "size"), [(79, 8, "8b"), (39, 8, "1.7b"), (79, 1, "1.7b"), (23.5, 1, "0.6b")])
def test_the_largest_model_that_fits_is_chosen(gib, ranks, size):
    assert largest_size(int(gib * GIB), ranks) == size


def test_gpu_memory_is_read_from_nvidia_smi(tmp_path, monkeypatch):
    program = tmp_path / "nvidia-smi"
    program.write_text('#!/bin/sh\n[ "$3" = --id=2,3 ] && printf "1024\\n[N/A]\\n3072\\n"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    with runs.watching_gpus() as readings:
        pass
    assert max(readings) == 3 * GIB


@pytest.mark.parametrize(("word", "key"), [("size=3b", "size"), ("run_dir=.", "run_dir"), ("optim.rl=1", "optim.rl")])
def test_bad_arguments_are_rejected_before_anything_runs(word, key, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.main(["check-gpu", word]) == 2
    assert key in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
