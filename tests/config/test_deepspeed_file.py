"""A DeepSpeed JSON file: the ways to name it, the options that it sets, resuming, and training with it."""

import json
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import torch
import yaml
from safetensors.torch import load_file

from rlhf_cli.common.stage_prefix import with_stage
from rlhf_cli.config.choices import record_choices
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.config.owners import option_owners
from rlhf_cli.distributed.engine import make_engine, param_groups
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch import job
from rlhf_cli.options.schema import STAGES, DeepspeedConfig, OptimConfig, flatten
from rlhf_cli.training.plan.overrides import unset_options
from tests.support.ppo_models import write_policy_run
from tests.support.stage_cases import words, words_from, write_dialogues
from tests.support.stored_runs import accepted_plan
from tests.support.tiny_models import tiny_model

RUN = "tests.support.stage_cases:run_sft"
ZERO = {"zero_optimization": {"stage": 2, "offload_optimizer": {"device": "cpu"}}}
SIZES = ("reduce_bucket_size", "stage3_prefetch_bucket_size", "stage3_param_persistence_threshold")
ZERO3 = {"zero_optimization": {"stage": 3, **dict.fromkeys(SIZES, "auto")}}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compose(content, line="deepspeed=ds.json", stage="sft"):
    Path("ds.json").write_text(content if isinstance(content, str) else json.dumps(content))
    composed = compose_stage(stage, line.split())
    if problems := composed.problems + [problem for problem in composed.unmet if "deepspeed" in problem.key]:
        raise ConfigError(problems)
    return composed


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("deepspeed.json=ds.json", ""),
        ("deepspeed=zero3 deepspeed=./ds.json", ""),
        ("stages.sft.deepspeed=ds.json stages.rm.deepspeed=other.json", "stages: {sft: {}, rm: {}}"),
        ("deepspeed=ds.json", "deepspeed: other.json"),
        ("", "deepspeed.json: ds.json"),
        ("", "stages: {sft: {deepspeed: ds.json}, rm: {deepspeed: other.json}}"),
        ("vars.name=ds", "{vars: {name: other}, deepspeed: '${vars.name}.json'}"),
    ],
)
def test_the_file_replaces_the_group_and_binds_the_plan(line, text):
    Path("mine.yaml").write_text(text)
    config = compose(ZERO, f"conf=mine.yaml {line}").config
    assert config.deepspeed.json == ZERO
    assert "deepspeed" not in unset_options(config)


def test_later_words_override_the_file():
    Path("mine.yaml").write_text("deepspeed: ds.json")
    for naming in ("conf=mine.yaml", "deepspeed=ds.json"):
        assert compose(ZERO, f"{naming} deepspeed=zero1").config.deepspeed.zero == {"stage": 1}
        changed = compose(ZERO, f"{naming} deepspeed.json.zero_optimization.stage=3").config.deepspeed
        assert changed.zero == ZERO["zero_optimization"] | {"stage": 3}


@pytest.mark.parametrize(
    "line",
    [
        "deepspeed=ds.json +deepspeed.json={steps_per_print:5}",
        "deepspeed.json={steps_per_print:5} deepspeed=ds.json",
        "deepspeed=ds.json deepspeed={json:{steps_per_print:5}}",
        "conf=mine.yaml deepspeed=ds.json",
    ],
)
def test_own_settings_are_merged_with_the_file(line):
    Path("mine.yaml").write_text("deepspeed.json.steps_per_print: 5")
    composed = compose(ZERO | {"steps_per_print": 9}, line)
    assert composed.config.deepspeed.json == ZERO | {"steps_per_print": 5}
    assert "steps_per_print=9" in str(composed.draft.ignored)


def test_the_file_replaces_a_choice_that_the_user_wrote():
    Path("deepspeed").mkdir()
    Path("deepspeed/mine.yaml").write_text("json: {zero_optimization: {stage: 1}}")
    composed = compose(ZERO, "--config-dir=. deepspeed=mine deepspeed=ds.json")
    assert (composed.config.deepspeed.json, composed.draft.ignored) == (ZERO, ())


def test_an_own_warmup_ratio_replaces_the_warmup_steps_of_the_file():
    content = {"scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 1000}}}
    composed = compose(content, "deepspeed=ds.json optim.warmup_ratio=0.01")
    assert composed.config.optim == compose({}, "optim.schedule=constant optim.warmup_ratio=0.01").config.optim
    assert "warmup_steps=1000" in str(composed.draft.ignored)


def store(composed):
    """Leave what a start of the run `run` stores about its request."""
    is_new = not Path("run").exists()
    Path("run/checkpoints/step_00000001").mkdir(parents=True, exist_ok=True)
    Path("run/config.yaml").write_text(yaml.safe_dump(json.loads(json.dumps(composed.values))))
    record_choices(Path("run"), composed.origin, is_new)


@pytest.mark.parametrize("line", ["deepspeed=ds.json", "deepspeed=zero1 deepspeed=ds.json"])
def test_a_run_returns_from_a_file_to_its_first_group(line):
    first = compose(ZERO, "run_dir=run deepspeed=zero1 optim.lr=0.5")
    store(first)
    store(compose(ZERO, f"run_dir=run {line}"))
    assert compose(ZERO, "run_dir=run deepspeed=zero1").values == first.values


def test_the_file_overrides_the_config_of_a_repeated_run():
    store(compose({}, "deepspeed=zero3"))
    config = compose(ZERO | {"gradient_clipping": 0.7}, "conf=run/config.yaml deepspeed=ds.json").config
    assert (config.optim.max_grad_norm, config.deepspeed.json) == (0.7, ZERO)


def test_a_path_that_a_program_assigns_is_referred_to_compose():
    source = compose(ZERO, "")
    source.config.deepspeed.json = "ds.json"
    with pytest.raises(ConfigError, match=r"deepspeed\.json=ds\.json.*compose\(\)"):
        compose_edited("sft", source.config, source)


def test_a_stage_without_deepspeed_leaves_the_file_to_the_stage_that_has_it():
    Path("mine.yaml").write_text("stages: {sft: {}, score: {}}")
    composed = compose(ZERO, "conf=mine.yaml deepspeed=ds.json", "score")
    assert composed.draft.skipped == ["deepspeed: has no effect on score"]


def test_a_setting_that_is_not_applied_is_a_warning(tmp_path, monkeypatch):
    seen = []
    monkeypatch.setattr(job.notices, "notify", lambda code, text: seen.append((code, "loss_scale" in text)))
    monkeypatch.setattr(job, "_execute", lambda *arguments: None)
    options = words(write_dialogues(tmp_path / "rows.jsonl"))
    composed = compose({"fp16": {"loss_scale": 128}}, " ".join([*options, "deepspeed=ds.json"]))
    job.run_composed(composed)
    job.run_composed(compose_edited("sft", composed.config, composed))
    assert seen == [("ignored_option", True)] * 2


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"bf16": {"enabled": "auto"}, "train_batch_size": "auto", "optimizer": {"params": {"lr": "auto"}}}, {}),
        ({"fp16": {"enabled": False, "loss_scale": 128}, "_comment": "mine"}, {}),
        ({"bf16": {"enabled": True}, "gradient_clipping": 0}, {"model.dtype": "bf16", "optim.max_grad_norm": 0}),
        ({"bf16": {"enabled": False}}, {"model.dtype": "fp32"}),
        (
            {"train_batch_size": 12, "train_micro_batch_size_per_gpu": 3, "gradient_accumulation_steps": 4},
            {"train.global_batch_size": 12, "train.micro_batch_size": 3},
        ),
        (
            {"optimizer": {"type": "Adam", "params": {"lr": 0.5, "betas": [0.1, 0.2], "eps": 0.3, "weight_decay": 2}}},
            {"optim.lr": 0.5, "optim.betas": [0.1, 0.2], "optim.eps": 0.3, "optim.weight_decay": 2},
        ),
        (
            {"scheduler": {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 7, "warmup_type": "linear"}}},
            {"optim.schedule": "linear", "optim.min_warmup_steps": 7, "optim.warmup_ratio": 1e-9},
        ),
    ],
)
def test_numbers_become_options_and_auto_changes_nothing(content, expected):
    composed = compose(content)
    defaults = dict(flatten(compose_stage("sft", ["deepspeed=zero0"]).values))
    changed = {key: value for key, value in flatten(composed.values) if value != defaults[key]}
    assert changed == expected | {"deepspeed.name": "file"}
    assert not composed.draft.ignored


def test_other_names_of_zero_settings_reach_the_plan():
    given = {"stage": 3, "cpu_offload": True, "offload_param": {"device": "none"}, "max_reuse_distance": 0}
    zero = compose({"zero_optimization": given}).config.deepspeed.zero
    assert zero == {"stage": 3, "offload_optimizer": {"device": "cpu"}, "stage3_max_reuse_distance": 0}


def test_every_setting_that_is_not_applied_is_named():
    content = {
        "zero_optimization": {"stage": 1, "overlap_comm": True, "offload_param": {"device": "cpu"}},
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.5}},
        "fp16": {"loss_scale": 128},
        "train_batch_size": 12,
        "gradient_accumulation_steps": 4,
        "gradient_cliping": 2,
    }
    composed = compose(content, "optim.lr=0.1 deepspeed=ds.json", "grpo")
    assert (composed.config.optim.lr, composed.config.deepspeed.zero) == (0.1, {"stage": 1})
    warnings = " ".join(composed.draft.ignored)
    names = "overlap_comm offload_param warmup_type lr=0.5 loss_scale batch_size=12 accumulation_steps gradient_cliping"
    assert [name for name in names.split() if name not in warnings] == []


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ('{"bf16": {},\n oops}', "line 2"),
        ('{"bf16": {}, "bf16": {}}', "'bf16' is set 2 times"),
        ([], "one object"),
        ({"optimizer": {"type": "Lamb"}}, "Lamb"),
        ({"scheduler": {"type": "OneCycle"}}, "OneCycle"),
        ({"bf16": {"enabled": True}, "fp16": {"enabled": True}}, "both"),
        ({"bf16": {"enabled": "false"}}, "'false'"),
        ({"gradient_clipping": -1}, "max_grad_norm"),
        ({"zero_optimization": {"stage": 3, "offload_param": {"device": "nvme"}}}, "nvme"),
    ],
)
def test_an_unusable_file_is_rejected(content, problem):
    with pytest.raises(ConfigError, match=problem) as caught:
        compose(content)
    assert "ds.json" in str(caught.value)


def test_a_file_named_like_the_option_gets_no_stage_prefix(tmp_path):
    with pytest.raises(ConfigError) as caught:
        compose_stage("sft", ["deepspeed=deepspeed.json"])
    message = with_stage(str(caught.value), option_owners(STAGES["sft"]))
    assert f"stages.sft.deepspeed.json: no such file: {tmp_path}/deepspeed.json" in message


@pytest.mark.distributed
@pytest.mark.parametrize("line", ["deepspeed=ds.json", "deepspeed=zero2 deepspeed.json.communication_data_type=fp32"])
def test_the_ranks_can_sum_gradients_in_fp32(ranks, line):
    content = {"zero_optimization": {"stage": 2}, "communication_data_type": "fp32"}
    with TemporaryDirectory() as folder, chdir(folder):  # a rank has no fixtures
        settings = compose(content, line).config.deepspeed
    model = tiny_model().bfloat16()
    engine = make_engine(model, param_groups(model, 0), OptimConfig(), settings, torch.bfloat16, ranks)
    assert engine.inner.optimizer.communication_data_type == torch.float32


@pytest.mark.distributed
def test_automatic_sizes_follow_the_hidden_size(ranks):
    model = tiny_model()
    width = model.config.hidden_size
    engine = make_engine(
        model, param_groups(model, 0), OptimConfig(), DeepspeedConfig(json=ZERO3), torch.float32, ranks
    )
    assert engine.inner.zero_reduce_bucket_size() == width * width
    assert engine.inner.zero_prefetch_bucket_size() == 9 * width * width // 10
    assert engine.inner.zero_param_persistence_threshold() == 10 * width


@pytest.mark.distributed
def test_a_run_equals_one_with_options_and_notices_an_edited_file(train, tmp_path):
    options = words(write_dialogues(tmp_path / "rows.jsonl"), train__max_steps=3, optim__eps=0.01)
    options = words_from(write_policy_run(tmp_path / "policy"), options)
    content = ZERO3 | {"gradient_clipping": 0.1}
    compose(content)
    run_dir = train("file", [*options, f"deepspeed={tmp_path}/ds.json"], 2)
    plain = train("plain", [*options, "optim.max_grad_norm=0.1"])
    torch.testing.assert_close(*(load_file(run / "model/model.safetensors") for run in (run_dir, plain)))

    again = "run_dir=file deepspeed=ds.json"
    assert "differs" not in str(compose(content, again).notes)
    assert compose("unread", "run_dir=file").config.deepspeed.json == ZERO3
    assert compose(ZERO, "conf=file/config.yaml deepspeed=ds.json").config.deepspeed.json == ZERO
    edited = compose(content | ZERO, again)
    assert edited.config.deepspeed.json == ZERO
    assert "stage: 3 -> 2" in str(edited.notes)
    with pytest.raises(ConfigError, match="max_grad_norm"):
        accepted_plan(run_dir, compose(content | {"gradient_clipping": 0.2}, again).values, "auto")
