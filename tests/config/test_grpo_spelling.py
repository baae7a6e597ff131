"""`rlhf grpo` takes `grpo.*` wherever it takes `ppo.*`, and both give the same config."""

import pytest
import yaml

from rlhf_cli import api
from rlhf_cli.commands.sweep.command import run_sweep
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.runs.directory import freeze
from tests.support.run_files import write_manifest

pytestmark = pytest.mark.usefixtures("any_hub_name")

INPUTS = ["model.path=org/name", "reward.sources=[{type: math}]"]


def grpo(*words):
    return compose_stage("grpo", list(words))


def recipe(tmp_path, text):
    path = tmp_path / "own.yaml"
    path.write_text(text)
    return f"conf={path}"


@pytest.mark.parametrize(
    "words",
    [
        ["grpo.kl_coef=0.1", "grpo.alarms.window=5"],
        ["+grpo.kl_coef=0.1", "++grpo.alarms.window=5"],
        ["grpo.kl_coef=0.1", "ppo.alarms.window=5", "ppo.kl_coef=1e-1"],
        ["grpo={kl_coef: 0.1, alarms: {window: 5}}"],
        ["ppo={kl_coef: 0.1}", "grpo.alarms={window: 5}"],
        ["grpo.kl_coef=0.3", "grpo.kl_coef=0.1", "grpo.alarms.window=5"],
    ],
)
def test_both_spellings_give_one_config(words):
    expected = grpo("ppo.kl_coef=0.1", "ppo.alarms.window=5")
    composed = grpo(*words)
    assert composed.problems == []
    assert (composed.config.ppo.kl_coef, composed.config.ppo.alarms.window) == (0.1, 5)
    assert (composed.values, composed.origin.merged.own_values) == (expected.values, expected.origin.merged.own_values)


@pytest.mark.parametrize(
    "text",
    [
        "grpo: {samples_per_prompt: 4, num_iterations: 4}",
        "stage: grpo\ngrpo.samples_per_prompt: 4\nppo: {num_iterations: 4, samples_per_prompt: 4}",
        "grpo:\n  samples_per_prompt: 4\n  num_iterations: ${grpo.samples_per_prompt}",
        "grpo:\n  samples_per_prompt: 4\n  num_iterations: ${.samples_per_prompt}",
        "ppo:\n  samples_per_prompt: 4\n  num_iterations: ${grpo.samples_per_prompt}\ngrpo:",
        "grpo:\n  samples_per_prompt: 4\n  num_iterations: ${ppo.samples_per_prompt}",
    ],
)
def test_a_recipe_may_use_either_spelling(tmp_path, text):
    composed = grpo(recipe(tmp_path, text))
    assert composed.problems == []
    assert composed.values == grpo("ppo.samples_per_prompt=4", "ppo.num_iterations=4").values


@pytest.mark.parametrize("in_file", ["ppo", "grpo"])
@pytest.mark.parametrize("typed", ["ppo", "grpo"])
def test_the_command_line_overrides_a_recipe(tmp_path, in_file, typed):
    conf = recipe(tmp_path, f"{in_file}: {{num_iterations: 4}}\ntrain:\n  seed: ${{{in_file}.num_iterations}}")
    composed = grpo(conf, f"{typed}.num_iterations=9")
    assert (composed.problems, composed.config.ppo.num_iterations, composed.config.train.seed) == ([], 9, 9)


def test_the_later_of_two_arguments_wins():
    for words in (["ppo.kl_coef=0.1", "grpo.kl_coef=0.2"], ["grpo={kl_coef: 0.1}", "+ppo.kl_coef=0.2"]):
        composed = grpo(*words)
        assert (composed.problems, composed.config.ppo.kl_coef) == ([], 0.2)


def test_two_values_in_one_file_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match=r"grpo\.alarms\.window: .*ppo\.alarms\.window.* 2 and 1.*own\.yaml"):
        grpo(recipe(tmp_path, "ppo: {alarms: {window: 1}}\ngrpo.alarms.window: 2"))
    with pytest.raises(ConfigError, match=r"ppo: is set twice"):
        grpo(recipe(tmp_path, "ppo: 3\ngrpo: {kl_coef: 1}"))


@pytest.mark.parametrize("section", ["ppo", "grpo"])
def test_problems_use_the_spelling_of_the_user(tmp_path, section):
    composed = grpo(f"{section}.kl_coef=-1", f"{section}.samples_per_prompt=3", f"~{section}.ema=1")
    assert {problem.key for problem in composed.problems} == {f"{section}.kl_coef", f"{section}.ema"}
    assert f"{section}.rollout_batch_size" in [problem.key for problem in composed.unmet]
    (problem,) = grpo(recipe(tmp_path, f"{section}: {{kl_coef: -1}}")).problems
    assert problem.key == f"{section}.kl_coef"
    assert "own.yaml" in problem.message
    with pytest.raises(ConfigError) as caught:
        job.checked(grpo(*INPUTS, f"{section}.ref={tmp_path / 'missing'}"))
    assert f"{section}.ref" in [problem.key for problem in caught.value.problems]


def test_other_stages_do_not_take_the_alias():
    assert [problem.key for problem in compose_stage("ppo", ["grpo.kl_coef=0.1"]).problems] == ["grpo.kl_coef"]


def test_a_run_resumes_under_the_other_spelling(tmp_path):
    first = grpo("ppo.num_iterations=4", "ppo.clip_range=0.1", f"run_dir={tmp_path}")
    stored = yaml.safe_load(freeze(tmp_path, first.values).read_text())
    write_manifest(tmp_path, {"status": "complete"})
    assert "grpo" not in stored
    assert grpo("grpo.num_iterations=4", f"run_dir={tmp_path}").values == first.values
    longer = grpo("grpo.num_iterations=8", f"run_dir={tmp_path}").config.ppo
    assert (longer.num_iterations, longer.clip_range) == (8, 0.1)
    assert grpo(f"conf={tmp_path}", "grpo.clip_range=0.3").config.ppo.clip_range == 0.3


@pytest.mark.parametrize("section", ["ppo", "grpo"])
def test_resume_messages_use_the_spelling_of_the_user(tmp_path, monkeypatch, capsys, section):
    monkeypatch.setattr(job, "run_job", lambda *_: JobResult(130))
    (tmp_path / "rows.jsonl").write_text('{"prompt": "a", "answer": "1"}\n')
    words = [*INPUTS, f"data.path={tmp_path}/rows.jsonl", f"run_dir={tmp_path}/run"]
    job.run("grpo", [*words, "ppo.num_iterations=4", "ppo.clip_range=0.1"])
    (tmp_path / "run" / "checkpoints" / "step_1").mkdir(parents=True)
    job.run("grpo", [words[-1], f"{section}.num_iterations=8"])
    shown = capsys.readouterr().err
    assert f" {section}.clip_range=0.1" in shown
    assert f" {section}.num_iterations is increased" in shown
    assert " grpo.clip_range=0.1" in grpo(words[-1]).notes[0]
    for start in (job.run, job.dry_run):
        with pytest.raises(ConfigError, match=f" {section}.clip_range: was 0.1"):
            start("grpo", [*words, f"{section}.clip_range=0.3"])


@pytest.mark.parametrize(("first", "second"), [("ppo", "grpo"), ("grpo", "ppo")])
def test_a_sweep_has_the_same_runs_under_both_spellings(tmp_path, monkeypatch, first, second):
    runs = []

    def run(composed, run_dir):
        runs.append((run_dir.name, composed.config.ppo.kl_coef))
        run_dir.mkdir(parents=True, exist_ok=True)
        return job.Outcome(0, run_dir)

    monkeypatch.setattr(job, "run_composed", run)
    (tmp_path / "rows.jsonl").write_text('{"prompt": "a", "answer": "1"}\n')
    words = [*INPUTS, f"data.path={tmp_path}/rows.jsonl", f"run_dir={tmp_path}/sweep"]
    for section in (first, second):
        assert run_sweep("grpo", [*words, f"{section}.kl_coef=0.1,0.2"]) == 0
    assert runs == [(f"{first}.kl_coef=0.1", 0.1), (f"{first}.kl_coef=0.2", 0.2)] * 2
    runs.clear()
    for section in (first, second):
        assert run_sweep("grpo", [*words, f"{section}={{kl_coef: 0.1}},{{kl_coef: 0.2}}"]) == 0
    assert runs[:2] == runs[2:]
    assert [kl_coef for _, kl_coef in runs[:2]] == [0.1, 0.2]


def test_python_has_the_section_under_both_names():
    config = api.compose("grpo", ["grpo.kl_coef=0.1"])
    config.grpo.num_iterations = 7
    assert (config.ppo.kl_coef, config.ppo.num_iterations) == (0.1, 7)
    config.grpo = api.compose("grpo", ["grpo.kl_coef=0.2"]).ppo
    assert config.ppo.kl_coef == 0.2
