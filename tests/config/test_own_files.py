"""The user's own files describe what runs: switches, presets, precedence, and lines that are deleted later."""

import copy
from pathlib import Path

import pytest
import yaml

from rlhf_cli import api
from rlhf_cli.cli import main
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.options.schema import LoraConfig, SftConfig
from tests.support.stored_runs import take_directory

INPUTS = ["model.path=org/model", "data.path=rows.jsonl", "run_dir=run"]
LEARNED = "reward.sources=[{path:org/rm}]"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compose(text, words="", stage="sft", **options):
    Path("own.yaml").write_text(text)
    return compose_stage(stage, ["conf=own.yaml", *INPUTS, *words.split()], **options)


def start(composed, state="new"):
    assert composed.is_valid
    take_directory(Path("run"), state, composed.values, composed.origin).close()
    Path("run/checkpoints/step_00000001").mkdir(parents=True, exist_ok=True)


def write_experiment(entry):
    Path("experiment").mkdir()
    Path("experiment/trial.yaml").write_text(f"# @package _global_\ndefaults: [{{{entry}}}]")


def keys(problems):
    return [problem.key for problem in problems]


@pytest.mark.parametrize(
    ("text", "words", "is_on"),
    [
        ("lora: {r: 8}", "", True),
        ("lora: {r: 16}", "", True),
        ("", "lora.alpha=4", True),
        ("defaults: [{lora: null}]", "lora.r=4", True),
        ("vars: {peft: {r: 8}}\nlora: ${vars.peft}", "", True),
        ("defaults: [recipe/sft/smollm2, _self_]\nlora: {r: 8}", "", True),
        ("lora: {r: 8, enabled: false}", "", False),
        ("lora: {r: 8}", "lora=none", False),
        ("lora: {r: 8}", "~lora", False),
        ("vars: {peft: {r: 8}}\nlora: ${vars.peft}", "~lora", False),
        ("lora: {r: 8}", "~lora.r", False),
        ("", "lora.r=8 lora=none", False),
        ("lora: {r: 8}\nstages: {sft: {lora: none}}", "", False),
        ("", "lora=none lora.r=8", False),
        ("lora: none\nlora.r: 8", "", False),
        ("lora: {enabled: false}\nstages: {sft: {lora.r: 8}}", "~lora", False),
        ("stages: {sft: {lora: none}}", "lora.r=8", True),
        ("lora: none\nstages: {sft: {lora: {r: 8}}}", "", True),
        ("defaults: [{lora: none}, _self_]\nlora: {r: 8}", "", True),
        ("lora: {enabled: false}", "lora.r=8", True),
        ("", "stages.sft.lora.r=8 lora.enabled=false", True),
        ("", "~lora stages.sft.lora.r=8", True),
        ("stages: {rm: {lora: {r: 8}}}", "", False),
    ],
)
def test_loras_options_turn_it_on_unless_the_user_turns_it_off(text, words, is_on):
    composed = compose(text, words)
    assert (composed.config.lora.enabled, "LoRA is on" in str(composed.notes)) == (is_on, is_on)
    assert composed.problems + composed.unread == []


def test_an_override_with_null_turns_inherited_lora_off():
    Path("base.yaml").write_text("defaults: [{lora: r16}, _self_]\nlora: {r: 8}")
    assert not compose("defaults: [base, {override lora: null}, _self_]").config.lora.enabled


def test_the_users_own_preset_keeps_its_place_but_decides_the_switch():
    Path("lora").mkdir()
    Path("lora/small.yaml").write_text("enabled: true")
    Path("lora/full.yaml").write_text("enabled: false\nr: 2")
    write_experiment("override /lora: full")
    for word in ("+experiment=trial", "lora=full"):
        lora = compose("defaults: [{lora: small}, _self_]\nlora.r: 8", word).config.lora
        assert (lora.enabled, lora.r) == (False, 8)


@pytest.mark.parametrize(
    ("text", "words", "suffix"),
    [
        ("lora.r: 8", "", "True"),
        ("lora: none", "lora.r=8", "True"),
        ("lora.r: 8", "lora=none", "False"),
    ],
)
def test_a_reference_sees_the_switch_that_an_option_turns_on(text, words, suffix):
    assert compose(text, f"{words} run_dir=lora_${{lora.enabled}}").config.run_dir == f"lora_{suffix}"


@pytest.mark.parametrize(
    ("earlier", "later", "errors"),
    [
        ("lora: r16", "lora: null", ["lora"]),
        ("data.columns.prompt: q", "data: {columns: ~}", ["data.columns"]),
        ("generation.stop: [a]", "generation.stop: null", ["generation.stop"]),
        ("lora: r16", "lora:", []),
        ("train.seed: 3", "deepspeed: null", []),
    ],
)
def test_a_written_null_is_rejected_if_it_would_have_to_clear_a_section(earlier, later, errors):
    text = f"{earlier}\nstages:\n  sft:\n    {later}\n"
    if errors:
        with pytest.raises(ConfigError, match=r"own\.yaml:4") as raised:
            compose(text)
        assert keys(raised.value.problems) == errors
    else:
        assert compose(text).values == compose(earlier).values


@pytest.mark.parametrize(
    ("text", "words", "errors", "warnings"),
    [
        ("model.trainable.last_layers: 2", "", ["model.trainable.last_layers"], []),
        ("model.trainable.last_layers: 1", "", ["model.trainable.last_layers"], []),
        ("model.trainable.last_layers: 2\nstages: {sft: {}, rm: {}}", "", ["model.trainable.last_layers"], []),
        ("train.early_stopping.min_delta: 0.1", "", ["train.early_stopping.min_delta"], []),
        ("train.early_stopping.min_delta: 0.1\nstages: {sft: {}, rm: {}}", "", [], ["train.early_stopping.min_delta"]),
        ("stages: {sft: {train.early_stopping.min_delta: 0.1}, rm: {}}", "", ["train.early_stopping.min_delta"], []),
        ("model.trainable.last_layers: 2", "model.trainable.mode=all", [], []),
        ("logging.wandb: false\nstages: {sft: {logging.wandb_project: mine}}", "", [], ["logging.wandb_project"]),
        ("logging: {wandb_project: mine}", "", [], ["logging.wandb_project"]),
        ("logging: {wandb_project: mine, wandb: false}", "", [], []),
        ("optim: noam", "optim.min_lr_ratio=0.2", ["optim.min_lr_ratio"], []),
        ("optim.warmup_ratio: 0", "optim.min_warmup_steps=9", ["optim.min_warmup_steps"], []),
        ("generation.prompts: [a]", "generation.num_prompts=2", ["generation.num_prompts"], []),
        ("generation: {stop: {a: 1}}", "", ["generation.stop"], []),
        ("train.early_stopping.min_delta: 0", "", [], []),
    ],
)
def test_an_option_that_nothing_reads_is_reported(text, words, errors, warnings):
    composed = compose(text, words)
    assert (keys(composed.problems), keys(composed.unread)) == (errors, warnings)


def test_a_run_resumes_with_an_option_that_nothing_reads():
    text = "train.early_stopping.min_delta: 0.1"
    start(compose(text)._replace(problems=[]))
    assert (compose(text).problems, job.plan_for(compose(text)).state) == ([], "unfinished")


def test_a_constructed_section_does_not_turn_lora_on():
    edited = api.compose("sft", [])
    edited.lora = LoraConfig(enabled=False, r=8)
    for config, source in (edited, edited._composed), (SftConfig(lora=edited.lora), None):
        composed = compose_edited("sft", config, source)
        assert (composed.config.lora.enabled, composed.problems, keys(composed.unread)) == (False, [], ["lora.r"])


def test_a_program_completes_the_switches_of_its_file():
    Path("own.yaml").write_text("lora.r: 8\nmodel.trainable.last_layers: 2")
    config = api.compose("sft", ["conf=own.yaml"])
    assert keys(compose_edited("sft", config, config._composed).problems) == ["model.trainable.last_layers"]
    config.model.trainable.mode = "all"
    config.lora = LoraConfig(enabled=True, r=4)
    composed = compose_edited("sft", config, config._composed)
    assert (composed.config.lora.enabled, composed.config.lora.r, composed.problems) == (True, 4, [])


@pytest.mark.parametrize("words", ["", "ppo.kl_coef=0.05", "method=grpo"])
def test_a_program_copies_a_run_and_changes_it(words):
    started = compose("", f"{LEARNED} {words}", "ppo")
    start(started)
    config = api.compose("ppo", ["run_dir=run"])
    config.run_dir = "other"
    assert compose_edited("ppo", config, config._composed).values == started.values | {"run_dir": "other"}
    config.reward.sources = [{"type": "math"}]
    assert not compose_edited("ppo", config, config._composed).config.reward.normalize


def test_a_copy_of_a_config_has_its_own_assignments():
    config = api.compose("sft", ["lora.r=8"])
    other = copy.deepcopy(config)
    other.lora.enabled = False
    assert [compose_edited("sft", each, each._composed).config.lora.enabled for each in (config, other)] == [
        True,
        False,
    ]


@pytest.mark.parametrize("chain", [(), ("sft",)])
@pytest.mark.parametrize(
    ("text", "words", "same"),
    [
        ("deepspeed: zero3_offload", "deepspeed=zero3", "deepspeed=zero3"),
        ("defaults: [{deepspeed@stages.sft.deepspeed: zero3_offload}]", "deepspeed=zero3", "deepspeed=zero3"),
        ("lora: qlora\nstages: {sft: {lora: r16}}", "", "lora=r16"),
        ("defaults: [{optim: llama2}]\noptim: constant\noptim.lr: 0.5", "", "optim=constant optim.lr=0.5"),
        ("method: dapo\nstages: {sft: {}, ppo: {lora: qlora}}", "", ""),
        ("", "stages.sft.lora=none lora.enabled=true", ""),
        ("", "stages.sft.lora=r16 lora=qlora", "lora=r16"),
        ("", "stages.sft.train.seed=5 train.seed=2", "train.seed=5"),
        ("", "stages.sft.train.seed=5 ~train.seed", "train.seed=5"),
    ],
)
def test_a_later_layer_replaces_an_earlier_one(text, words, same, chain):
    composed = compose(text, words, chain=chain)
    assert (composed.values, composed.problems) == (compose("", same).values, [])


def test_the_runs_of_a_sweep_are_below_a_stages_run_dir(capsys):
    assert main(["sft", "-m", "stages.sft.run_dir=sweep", "train.seed=1,2", "--cfg", "job"]) == 0
    directories = [config["run_dir"] for config in yaml.safe_load_all(capsys.readouterr().out)]
    assert directories == ["sweep/train.seed=1", "sweep/train.seed=2"]


def test_a_line_chooses_a_preset_of_the_users():
    Path("optim").mkdir()
    Path("optim/fast.yaml").write_text("defaults: [llama2]\nlr: 0.5")
    assert compose("optim: fast").values == compose("", "optim=llama2 optim.lr=0.5").values
    assert compose("defaults: [{optim: fast}]\noptim: constant").values == compose("", "optim=constant").values


@pytest.mark.parametrize("stage", ["dpo", "ppo"])
def test_qlora_has_no_dropout_where_the_stage_allows_none(stage):
    composed = compose(f"stages: {{{stage}: {{lora: qlora}}}}", stage=stage)
    assert (composed.config.model.quantization, composed.config.lora.dropout) == ("nf4", 0)


@pytest.mark.parametrize(
    ("before", "after", "key"),
    [
        ("data: {limit: 8}", "", "data.limit"),
        ("stages: {ppo: {data: {limit: 8}}}", "", "data.limit"),
        ("optim: {lr: 0.5}", "", "optim.lr"),
        ("optim: {lr: 0.5}", "optim: {lr: auto}", "optim.lr"),
        ("lora: {r: 16}", "", "lora.enabled"),
        ("lora: r16", "", "lora.enabled"),
        ("defaults: [{optim: adamw}]", "", "optim.lr"),
        ("ppo: {kl_coef: 0.05}", "", "reward.normalize"),
        ("data.chat_template_kwargs: {a: 1, b: 2}", "data.chat_template_kwargs: {a: 1}", "data.chat_template_kwargs.b"),
        ("reward.rules: [{pattern: a, score: 3}]", "reward.rules: [{pattern: a}]", "reward.rules[0].score"),
    ],
)
def test_deleting_a_line_is_a_change(before, after, key):
    start(compose(before, LEARNED, "ppo"))
    start(compose_stage("ppo", ["run_dir=run"]), "unfinished")
    assert job.plan_for(compose(before, LEARNED, "ppo")).state == "unfinished"
    assert f"{key}: was" in str(job.plan_for(compose(after, LEARNED, "ppo")).error)


def test_a_line_without_effect_on_the_result_may_come_and_go():
    start(compose("deepspeed: zero3"))
    for text, name in ("", "auto"), ("deepspeed: zero3", "zero3"):
        composed = compose(text)
        assert (composed.config.deepspeed.name, job.plan_for(composed).state) == (name, "unfinished")
        start(composed, "unfinished")


@pytest.mark.parametrize(
    ("word", "key"),
    [
        ("data.limit=8", "data.limit"),
        ("optim.lr=0.5", "optim.lr"),
        ("lora=r16", "lora.enabled"),
        ("+experiment=trial", "data.limit"),
        ("ppo.kl_coef=0.05", "reward.normalize"),
        ("reward.sources.0.weight=2", "reward.sources[0].weight"),
        ("+data.chat_template_kwargs.b=2", "data.chat_template_kwargs.b"),
    ],
)
def test_removing_an_argument_is_a_change(word, key):
    Path("experiment").mkdir()
    Path("experiment/trial.yaml").write_text("# @package _global_\ndata: {limit: 8}")
    text = "reward.sources: [{path: org/rm}]\ndata.chat_template_kwargs: {a: 1}"
    started = compose(text, word, "ppo")
    start(started)
    for composed in compose(text, word, "ppo"), compose_stage("ppo", ["run_dir=run"]):
        assert (composed.values, job.plan_for(composed).state) == (started.values, "unfinished")
    assert f"{key}: was" in str(job.plan_for(compose(text, stage="ppo")).error)


def test_a_run_keeps_a_removed_argument_without_effect_on_the_result():
    start(compose("", "train.keep_checkpoints=7"))
    resumed = compose("")
    assert (resumed.config.train.keep_checkpoints, job.plan_for(resumed).state) == (7, "unfinished")


@pytest.mark.parametrize("inputs", [INPUTS, ["run_dir=run"]])
def test_a_program_resumes_its_run_unless_it_has_lost_an_assignment(inputs):
    def program(is_limited):
        config = api.compose("sft", inputs)
        config.model.path = "org/model"
        config.data.path = "rows.jsonl"
        config.data.chat_template_kwargs["a"] = 1
        if is_limited:
            config.data.limit = 8
        return compose_edited("sft", config, config._composed)

    start(program(is_limited=True))
    assert job.plan_for(program(is_limited=True)).state == "unfinished"
    assert "data.limit: was 8" in str(job.plan_for(program(is_limited=False)).error)


def test_a_file_without_the_inputs_only_adds_to_a_run():
    Path("own.yaml").write_text("model.path: org/model\ndata: {path: rows.jsonl, limit: 8}")
    Path("more.yaml").write_text("train.epochs: 2")
    start(compose_stage("sft", ["conf=own.yaml", "run_dir=run"]))
    extended = compose_stage("sft", ["conf=more.yaml", "run_dir=run"])
    assert (extended.config.data.limit, extended.config.train.epochs, extended.is_valid) == (8, 2, True)


def test_a_branch_trains_the_same_weights_as_its_parent():
    start(compose("", LEARNED, "ppo"))
    branch = compose("lora.r: 8", "ppo.continue_from=run run_dir=branch", "ppo")
    assert (branch.config.lora.enabled, keys(branch.problems)) == (False, ["lora.r"])


def test_a_list_replaces_the_stored_one_and_an_index_edits_it(monkeypatch):
    monkeypatch.setenv("WEIGHT", "2")
    start(compose("", "reward.sources=[{path:org/a},{path:org/b,weight:0}]", "ppo"))
    weights = {"reward.sources=[{path:org/a},{path:org/b}]": [1, 1], "reward.sources.0.weight=${oc.env:WEIGHT}": [2, 0]}
    for word, expected in weights.items():
        sources = api.compose("ppo", ["ppo.continue_from=run", word]).reward.sources
        assert [source.weight for source in sources] == expected
