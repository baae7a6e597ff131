"""On the command line, as at a file's top level, an option reaches every stage of a chain that has it."""

from pathlib import Path

import pytest
import yaml

from rlhf_cli.cli import main
from rlhf_cli.commands.chain.check import check_chain
from rlhf_cli.commands.chain.command import split_stages
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.show import show_config
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import flatten
from tests.support.configs_guide import write_guide_files

CHAIN = ["sft", "rm", "merge-lora", "ppo", "raft"]
TRAINING = ["sft", "rm", "ppo", "raft"]
TINY = ["conf=conf/chain.yaml", "size=tiny"]


def composed_values(*words):
    composed = {stage: compose_stage(stage, [*TINY, *words], chain=CHAIN) for stage in CHAIN}
    assert [problem for each in composed.values() for problem in each.problems] == []
    return {stage: dict(flatten(each.values)) for stage, each in composed.items()}


@pytest.mark.parametrize(
    ("word", "key", "value", "stages"),
    [
        ("train.seed=2", "train.seed", 2, TRAINING),
        ("+train={seed: 2}", "train.seed", 2, TRAINING),
        ("logging.wandb=true", "logging.wandb", True, TRAINING),
        ("launch=slurm", "launch.launcher", "slurm", TRAINING),
        ("deepspeed=zero3", "deepspeed.json.zero_optimization.stage", 3, TRAINING),
        ("ppo.num_iterations=7", "ppo.num_iterations", 7, ["ppo"]),
        ("method=grpo", "ppo.advantage", "grpo", ["ppo"]),
        ("train.max_steps=7", "train.max_steps", 7, ["sft", "rm"]),
    ],
)
@pytest.mark.exhaustive_cases("logging.*", "launch=*", "train.seed=*", "ppo.num_iterations=*")
def test_an_option_reaches_the_stages_that_have_it_and_changes_no_other(word, key, value, stages, new_project):
    before = composed_values()
    after = composed_values(word)
    assert [stage for stage in CHAIN if after[stage].get(key) == value] == stages
    assert [stage for stage in CHAIN if after[stage] != before[stage]] == stages


def test_a_preset_replaces_the_one_that_a_size_chooses(new_project):
    values = composed_values("size=gpus8", "launch=slurm")
    assert [values[stage]["launch.launcher"] for stage in TRAINING] == ["slurm"] * 4


def test_a_preset_of_the_project_reaches_all_stages(new_project):
    Path("conf/launch").mkdir()
    Path("conf/launch/ours.yaml").write_text("# @package _global_\nlaunch: {timeout: 77}\nvars: {runs: runs/ours}\n")
    values = composed_values("launch=ours")
    assert [values[stage]["launch.timeout"] for stage in TRAINING] == [77] * 4
    assert values["merge-lora"]["merge.adapter"] == "runs/ours/rm"


@pytest.mark.parametrize(
    ("reference", "word", "expected"),
    [
        ("${train.seed}", "train.seed=2", "2"),
        ("${deepspeed.json.zero_optimization.stage}", "deepspeed=zero3", "3"),
        ("${hydra:runtime.choices.deepspeed}", "deepspeed=zero3", "zero3"),
    ],
)
def test_a_skipped_option_has_its_new_value_in_a_reference(reference, word, expected, tmp_path):
    stages = {"rm": {"run_dir": f"rm_{reference}"}, "merge-lora": {"merge": {"adapter": f"rm_{reference}"}}}
    config = {"defaults": [{"deepspeed": "zero1"}, "_self_"], "train": {"seed": 1}, "stages": stages}
    (tmp_path / "chain.yaml").write_text(yaml.safe_dump(config))
    words = [f"conf={tmp_path}/chain.yaml", word]
    assert compose_stage("rm", words).config.run_dir == f"rm_{expected}"
    assert compose_stage("merge-lora", words).config.merge.adapter == f"rm_{expected}"


@pytest.mark.parametrize("word", ["model.path=other", "model={path: other}", "data.path=rows.jsonl"])
@pytest.mark.exhaustive_cases("model.path=*")
def test_one_input_for_several_stages_is_rejected(word, new_project):
    with pytest.raises(ConfigError) as raised:
        check_chain(CHAIN, [*TINY, word])
    assert all(f"stages.{stage}.{word}" in str(raised.value) for stage in TRAINING)


@pytest.mark.parametrize(("stages", "word"), [(CHAIN, "model=ours"), (["sft", "rm"], "model.path=org/base")])
def test_no_shared_argument_replaces_the_model_of_an_earlier_stage(stages, word, new_project):
    Path("conf/model").mkdir()
    Path("conf/model/ours.yaml").write_text("path: org/base\n")
    with pytest.raises(ConfigError, match=f"stages.sft.{word}"):
        check_chain(stages, [*TINY, word])


def test_a_stages_own_option_overrides_a_later_shared_one(new_project):
    _, words = split_stages([*CHAIN, "stages.rm.optim.lr=0.5", "optim.lr=0.1"])
    values = composed_values(*words)
    assert [values[stage]["optim.lr"] for stage in TRAINING] == [0.1, 0.5, 0.1, 0.1]


def test_a_chains_config_is_shown_with_the_arguments_that_it_would_run_with(new_project, run_sh, capsys):
    assert run_sh("ppo.num_iterations=77", "--cfg=job") == 0
    assert capsys.readouterr().out.count("num_iterations: 77") == 1


@pytest.mark.parametrize("word", ["evaluate.seed=3", "train.sede=2", "train.seed=x", "launch=slrum"])
@pytest.mark.exhaustive_cases("train.sede=*", "train.seed=*")
def test_an_option_that_no_stage_of_the_chain_accepts_is_rejected(word, new_project):
    with pytest.raises(ConfigError, match=word.partition("=")[0]):
        check_chain(CHAIN, [*TINY, word])


def test_a_stage_on_its_own_skips_only_the_options_of_all_training_stages(new_project, capsys):
    assert main(["merge-lora", *TINY, "train.seed=2", "launch=slurm", "--cfg=job"]) == 0
    assert compose_stage("merge-lora", [*TINY, "train.seed=2"]).draft.skipped == [
        "train.seed: has no effect on merge-lora",
    ]
    assert main(["ppo", *TINY, "train.max_steps=10"]) == 2
    assert "stages.sft.train.max_steps=10 stages.rm.train.max_steps=10" in capsys.readouterr().err


def test_one_list_of_arguments_serves_five_separate_commands():
    skipped = ["launch=slurm", "launch.num_processes=8", "deepspeed=zero3", "train.seed=2", "logging.wandb=true"]
    skipped += ["model.trust_remote_code=true", "model.dtype=bf16"]
    own = ["resume=redo", "logging.verbose=true"]
    composed = {stage: compose_stage(stage, [*skipped, *own]) for stage in CHAIN}
    assert [problem for each in composed.values() for problem in each.problems] == []
    merge = composed["merge-lora"]
    assert (merge.config.resume, merge.config.logging.verbose) == ("redo", True)
    assert merge.values == compose_stage("merge-lora", own).values
    assert len(merge.draft.skipped) == len(skipped)
    assert "merge.output_dtype" in merge.draft.skipped[-1]


def test_a_merge_skips_an_own_preset_unless_it_is_global(tmp_path):
    (tmp_path / "launch").mkdir()
    (tmp_path / "launch/node.yaml").write_text("num_processes: 8")
    (tmp_path / "launch/wide.yaml").write_text("# @package _global_\nmerge: {output_dtype: fp32}")
    for word, dtype in (("launch=node", "auto"), ("+launch=wide", "fp32")):
        composed = compose_stage("merge-lora", [f"--config-dir={tmp_path}", word])
        assert (composed.problems, composed.config.merge.output_dtype) == ([], dtype)


@pytest.mark.parametrize("word", ["train.sede=2", "launch=slrum", "model.path=x", "model.revision=x", "ppo.lag=1"])
def test_a_merge_rejects_typos_inputs_and_the_options_of_single_stages(word):
    assert [problem.key for problem in compose_stage("merge-lora", [word]).problems] == [word.partition("=")[0]]


@pytest.mark.parametrize("stage", ["evaluate", "merge-lora"])
def test_a_stage_without_training_accepts_the_guides_shared_file(stage, tmp_path):
    write_guide_files(tmp_path)
    (tmp_path / "own.yaml").write_text("defaults: [common, {lora: qlora}, _self_]")
    composed = compose_stage(stage, [f"conf={tmp_path}/own.yaml"])
    assert (composed.problems, composed.values) == ([], compose_stage(stage, []).values)
    assert [warning.partition(":")[0] for warning in composed.draft.skipped] == ["deepspeed", "train.seed"]


@pytest.mark.parametrize("line", ["train.sede: 2", "model.path: x", "data: hh", "data.validation_split_percentage: 5"])
def test_an_evaluation_rejects_typos_and_what_would_change_its_inputs(line, tmp_path):
    (tmp_path / "own.yaml").write_text(line)
    for word in (f"conf={tmp_path}/own.yaml", line.replace(": ", "=")):
        with pytest.raises(ConfigError, match=line.partition(":")[0]):
            show_config("evaluate", [word])


def test_the_chain_names_the_stages_of_an_option_that_a_training_stage_skips(new_project, run_sh, capsys):
    assert run_sh("train.max_steps=2", "train.seed=2", "--dry-run", plans=False) == 0
    reach = [line for line in capsys.readouterr().err.splitlines() if "applies only" in line]
    assert reach == ["train.max_steps applies only to sft, rm"]
