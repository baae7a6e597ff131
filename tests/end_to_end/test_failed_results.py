"""Exit code 0 means that model/ is trained and usable, and a healthy run has it however short it is."""

import shlex
import shutil
from pathlib import Path

import pytest

from rlhf_cli import api, cli
from rlhf_cli.common.files import read_rows
from rlhf_cli.errors import UnusableResult
from rlhf_cli.store.manifest import read_manifest
from tests.support.rl_cases import Runs
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.usefixtures("quick_rank")
QUIET = ["logging.tensorboard=false", "logging.progress=none"]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    return Runs("ppo", tmp_path_factory.mktemp("inputs"), None)


@pytest.fixture
def sft(inputs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_rows(tmp_path / "demos.jsonl", [{"prompt": f"tell of {n}", "response": "a rose is red"} for n in range(16)])
    return [f"model.path={inputs.policy}", "data.path=demos.jsonl", "generation.num_prompts=0", *QUIET]


def rl_command(inputs, name, source, num_iterations, run_dir):
    stage = "raft" if name == "raft" else "ppo"
    batch = ["raft.batch_size=4", "raft.top_fraction=0.25"] if name == "raft" else ["ppo.rollout_batch_size=16"]
    words = [name, f"model.path={inputs.policy}", f"data.path={inputs.prompts}", f"reward.sources=[{source}]", *batch]
    words += ["generation.max_new_tokens=6", f"{stage}.num_iterations={num_iterations}"]
    return [*words, *QUIET, f"run_dir={run_dir}"]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.exhaustive_cases("[3-9]", "1?")
def test_a_tiny_rl_run_succeeds(seed, inputs, tmp_path):
    source = f"{{path: {inputs.reward}}}" if seed % 2 else inputs.letters
    command = rl_command(inputs, ("ppo", "grpo", "raft")[seed % 3], source, 1 + seed % 5, tmp_path / "run")
    assert cli.main([*command, f"train.seed={seed}", "optim.lr=0.003", "data.validation_split_percentage=20"]) == 0
    assert read_manifest(tmp_path / "run")["selection"]["iteration"] > 0


def test_a_diverged_run_fails_until_it_is_accepted(sft, capsys):
    command = ["sft", *sft, "optim.lr=10", "train.max_steps=4", "run_dir=my run"]
    assert cli.main(command) == 3
    accepting = capsys.readouterr().err.rpartition("as they are: ")[2].splitlines()[0]
    weights = Path("my run/model/model.safetensors")
    written = weights.stat().st_mtime_ns
    assert read_manifest(Path("my run"))["status"] == "failed"
    assert [cli.main([*command, f"resume={resume}"]) for resume in ("auto", "redo")] == [3, 3]
    later = ["generate", "data.path=demos.jsonl", "generation.max_new_tokens=2", "run_dir=later"]
    assert [cli.main([*later, f"model.path={path}"]) for path in ("my run", "my run/model")] == [2, 2]
    assert capsys.readouterr().err.count("optim.lr=") == 4
    with pytest.raises(UnusableResult, match="resume=keep") as raised:
        api.sft(api.compose("sft", command[1:]))
    assert raised.value.exit_code == 3

    assert cli.main(shlex.split(accepting)[1:]) == 0
    assert cli.main(command) == 0
    assert cli.main([*later, "model.path=my run"]) == 0
    assert weights.stat().st_mtime_ns == written
    assert "result is unusable" in Path("my run/model/README.md").read_text()


@pytest.mark.parametrize("stage", ["dpo", "kto", "distill"])
@pytest.mark.exhaustive_cases("kto")
def test_other_stages_fail_only_at_an_excessive_rate(stage, inputs, policy, pairs, tmp_path):
    words = [stage, f"model.path={policy}", *QUIET]
    if stage == "distill":
        teacher = ["sft", *words[1:], f"data.path={pairs}", "optim.lr=0.01", "train.max_steps=4"]
        assert cli.main([*teacher, f"run_dir={tmp_path}/teacher"]) == 0
        words += [f"distill.teacher={tmp_path}/teacher", f"data.path={inputs.prompts}", "generation.max_new_tokens=6"]
        words += ["distill.num_iterations=4", "distill.batch_size=8"]
    else:
        words += [f"data.path={pairs}", "generation.num_prompts=0", "train.max_steps=4"]
    assert [cli.main([*words, f"optim.lr={lr}", f"run_dir={tmp_path}/{lr}"]) for lr in (0.003, 10)] == [0, 3]
    assert "diverged" in read_manifest(tmp_path / "10")["failure"]


def test_a_sweep_records_a_failed_result_and_continues(sft):
    for _ in range(2):
        assert cli.main(["sft", "-m", *sft, "optim.lr=10,1e-3", "train.max_steps=4", "run_dir=sweep"]) == 3
        assert [row["exit_code"] for row in read_rows(Path("sweep/sweep.jsonl"), bool)[0]] == [3, 0]
    assert cli.main(["sft", "-m", *sft, "optim.lr=10,1e30", "train.max_steps=4", "run_dir=sweep"]) == 1, "a loss of NaN"


def test_a_chain_stops_at_a_failed_result_until_it_is_accepted(sft):
    Path("chain.yaml").write_text(
        "stages:\n"
        "  sft: {run_dir: runs/sft, optim: {lr: 10}, train: {max_steps: 4}}\n"
        "  generate: {run_dir: runs/generate, model: {path: runs/sft}, generation: {max_new_tokens: 2}}\n"
    )
    command = ["chain", "sft", "generate", "conf=chain.yaml", "data.path=demos.jsonl"]
    command += [f"stages.sft.{word}" for word in sft]
    assert [cli.main(command), cli.main(command)] == [3, 3]
    assert not Path("runs/generate").exists()
    assert cli.main([*command, "stages.sft.resume=keep"]) == 0


def test_a_run_without_a_gradient_fails_and_continues_to_a_late_success(inputs, tmp_path):
    late = "[float(trainer_state.global_step >= 8 and i % 2) for i in range(len(completions))]"
    (tmp_path / "late.py").write_text(f"def score(completions, trainer_state, **_):\n    return {late}\n")
    source = f"{{type: function, path: {tmp_path}/late.py, function: score}}"
    command = [word.replace("ppo.", "grpo.") for word in rl_command(inputs, "grpo", source, 8, tmp_path / "run")]
    command.append("train.epochs=9")
    assert cli.main(command) == 3
    advised = read_manifest(tmp_path / "run")["failure"].partition("in the same run_dir: ")[2].split()
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert cli.main(["ppo", f"run_dir={copy}", "resume=keep"]) == 0
    assert cli.main([*command, *advised]) == 0
    assert f"ppo.num_iterations={read_manifest(tmp_path / 'run')['metrics']['iterations']:.0f}" in advised
