"""Hints name the option that the user meant, or only the manual's table where a name would mislead."""

import re
import shlex
from pathlib import Path

import pytest

from rlhf_cli import cli
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.hints import commands, names
from rlhf_cli.config.hints.lookup import options_of
from rlhf_cli.config.hints.messages import OTHER_TOOLS
from rlhf_cli.options.schema import STAGES

PAGE = (Path(__file__).parents[2] / "docs/reference/other-tools.md").read_text(encoding="utf-8")


def hint(stage, *words):
    """The message about the last argument."""
    return compose_stage(stage, list(words)).problems[-1].message


@pytest.fixture
def rlhf(capsys):
    """Run a command that must be rejected, and return its error."""

    def run(command):
        assert cli.main(shlex.split(command)) == 2
        return capsys.readouterr().err

    return run


MEANT = """
grpo train.max_steps=4 -> grpo.num_iterations
grpo num_train_epochs=1 -> train.epochs
grpo train.global_batch_size=16 -> grpo.rollout_batch_size
raft ppo.rollout_batch_size=16 -> raft.batch_size
grpo grpo.num_generations=4 -> use grpo.samples_per_prompt
grpo ppo.num_generations=4 -> use ppo.samples_per_prompt
grpo grpo.kl_cof=1 -> did you mean grpo.kl_coef?
grpo grpo.lr=1e-6 -> optim.lr
grpo model=org/name -> model.path
grpo reward=math -> reward.sources
grpo actor_rollout_ref.rollout.n=8 -> grpo.samples_per_prompt
grpo actor_rollout_ref.model.path=X -> model.path
grpo actor_rollout_ref.actor.optim.lr=1e-6 -> optim.lr
grpo algorithm.kl_ctrl.kl_coef=0.1 -> grpo.kl_coef
grpo trainer.total_training_steps=9 -> grpo.num_iterations
ppo grpo.kl_coef=0.1 -> ppo.kl_coef
ppo optim.beta=0.9 -> did you mean optim.betas?
ppo ppo.mini_batches=2 -> did you mean ppo.num_mini_batches?
raft ppo.num_iterations=3 -> raft.num_iterations
raft num_train_epochs=4 -> use raft.epochs
dpo beta=0.2 -> dpo.beta
dpo loss_type=hinge -> dpo.loss
sft media_dir=pictures -> data.image_dir
grpo image_key=figures -> data.columns
sft image_max_pixels=65536 -> model.processor_kwargs
sft freeze_vision_tower=false -> model.train_vision
sft sp_size=2 -> train.sequence_parallel
kto beta=0.2 -> kto.beta
kto kto_rejected_weight=2 -> kto.undesirable_weight
dpo simpo_gamma=1 -> dpo.simpo_gamma
distill teacher_model_name_or_path=org/name -> distill.teacher
distill train.max_steps=4 -> distill.num_iterations
sft train.lr=1e-4 -> optim.lr
sft lr=1e-4 -> optim.lr
sft learnig_rate=1e-4 -> optim.lr
sft epochs=2 -> train.epochs
sft training.epochs=2 -> train.epochs
sft train.batch_size=4 -> train.global_batch_size
sft ppo.num_iterations=4 -> train.max_steps
sft max_steps=4 -> train.max_steps
sft modle.path=x -> did you mean model.path?
sft model=ORG/NAME -> model.path
sft model=pretraind -> did you mean pretrained?
sft data=rows.jsonl -> data.path
sft rows.jsonl -> data.path
sft lora=r8 -> lora.r
sft lora=true -> r16
sft lora.rank=8 -> use lora.r
sft lora.lora_alpha=8 -> lora.alpha
sft deepspeed=ds_z3_offload -> zero3_offload
sft data.validation=5 -> data.validation_split_percentage
ppo micro_batch_size=2 -> train.micro_batch_size
sft ppo.kl_coef=1 -> belongs to `rlhf ppo`, `rlhf grpo`
evaluate model.path=X -> evaluate.policies
generate train.seed=3 -> generate.seed
generate evaluate.policies=[X] -> model.path
merge-lora model.path=X -> merge.adapter
merge-lora runs/sft -> merge.adapter
export merge.adapter=X -> model.path
ppo critic.optim.lr=1e-5 -> ppo.critic_lr
ppo ppo_target=6 -> ppo.kl_target
sft pure_bf16=true -> model.dtype
sft enable_thinking=False -> data.chat_template_kwargs
sft enable_liger_kernel=true -> not needed
sft default_system=Brief. -> use data.system_prompt
grpo system=Brief. -> use data.system_prompt
dpo default_system_message=Brief. -> use data.system_prompt
rm data.system_message=Brief. -> use data.system_prompt
sft model.system_prompt=Brief. -> use data.system_prompt
generate system_prompt=Brief. -> use data.system_prompt
sft save_strategy=epoch -> use train.save_every
sft save_steps=4 -> use train.save_every
sft eval_steps=4 -> use train.eval_every
"""


@pytest.mark.parametrize("case", MEANT.strip().splitlines())
def test_a_hint_names_the_option_that_was_meant(case):
    command, expected = case.split(" -> ")
    assert expected in hint(*command.split())


@pytest.mark.parametrize(
    "command",
    [
        "sft train.shuffle=true",
        "grpo data.shuffle=false",
        "sft name=x",
        "sft beta=0.1",
        "sft optim.momentum=0.9",
        "sft data.model_type=x",
        "ppo local_batch_size=8",
        "grpo vllm_importance_sampling_clip_min=0.1",
        "grpo data.packing=true",
        "grpo lora_dropout=0.1",
        "grpo value_coef=0.1",
        "grpo critic.optim.lr=1e-5",
        "ppo critic.optim.weight_decay=0",
        "grpo actor_rollout_ref.rollout.val_kwargs.n=4",
        "grpo generation.min_p=0.1",
        "grpo ppo.ptx.data.template=hh",
        "generate generation.min_new_tokens=3",
        "merge-lora data.path=x",
        "generate optim.lr=1",
        "evaluate evaluate.judge.system_prompt=Brief.",
        "evaluate evaluate.judge.system=Brief.",
    ],
)
def test_no_hint_is_given_where_nothing_fits(command):
    assert not re.search(r"did you mean|; use ", hint(*command.split()))


def test_the_keys_of_a_file_get_hints_but_their_values_are_not_quoted(tmp_path):
    path = tmp_path / "trl.yaml"
    path.write_text(
        "model: org/name\nper_device_train_batch_size: 2\ngradient_accumulation_steps: 3\ntrain: {lr: 0.5}\n"
        "api_key: secret\n"
    )
    found = dict(compose_stage("sft", [f"conf={path}"]).problems)
    assert "model.path" in found["model"]
    assert OTHER_TOOLS in found["gradient_accumulation_steps"]
    assert "optim.lr" in found["train.lr"]
    assert "secret" not in found["api_key"]
    assert all(f"(in {path}:" in message for message in found.values())


@pytest.mark.parametrize(
    "command",
    [
        "sft per_device_train_batch_size=2",
        "sft val_size=0.1",
        "grpo data.train_batch_size=256",
        "grpo actor_rollout_ref.actor.ppo_mini_batch_size=64",
        "grpo num_iterations=2",
        "grpo max_steps=100",
        "grpo beta=0.04",
        "grpo data.max_length=512",
        "ppo rollout_batch_size=128",
        "ppo rollout.batch_size=128",
        "ppo train.batch_size=128",
        "ppo algorithm.rollout_correction.rollout_rs_threshold=0.5_5.0",
        "grpo global_batch_size=128",
        "grpo cutoff_len=512",
        "ppo cliprange_value=0.2",
        "dpo max_completion_length=128",
        "raft num_generations=8",
        "distill beta=0.5",
    ],
)
def test_a_name_with_another_meaning_only_points_to_the_manual(command):
    text = hint(*command.split())
    assert OTHER_TOOLS in text
    assert re.findall(r"\w+\.\w+", text) == []


def test_a_known_name_points_to_the_manual_too():
    assert OTHER_TOOLS in hint("sft", "learning_rate=1")
    assert PAGE.splitlines()[0].removeprefix("# ") in OTHER_TOOLS


def test_the_manual_explains_every_name_with_another_meaning():
    theirs = " ".join(names.DIFFERENT.values()).split()
    assert [name for name in theirs if not re.search(rf"[`.]{re.escape(name)}[`=:]", PAGE)] == []


def test_our_options_in_the_manuals_tables_exist():
    cells = [line.split("|")[2] for line in PAGE.splitlines() if line.startswith("| `")]
    ours = [word for cell in cells for code in re.findall("`(.+?)`", cell) for word in code.split()]
    settings = [word.partition("=") for word in ours if "." in word.partition("=")[0]]
    assert len(settings) > 40
    for key, _, value in settings:
        stages = [stage for stage in STAGES if key in options_of(stage)]
        assert stages, key
        assert not value or compose_stage(stages[0], [f"{key}={value}"]).problems == []


def test_the_table_of_names_has_only_existing_options():
    known = {key for command in [*STAGES, "chat"] for key in options_of(command)}
    assert names.SAME.keys() - known == {"conf", "deepspeed"}


@pytest.mark.parametrize("command", commands.INSTEAD)
def test_every_suggested_command_is_accepted(command):
    name, *words = command.split()[1:]
    assert compose_stage(name, words).problems == [] if name in STAGES else name in [*cli.TOOLS, "--version"]


# --- flags


@pytest.mark.parametrize("flag", ["--learning_rate 1e-4", "--learning_rate=1e-4", "--learning-rate 1e-4", "--lr 1e-4"])
def test_every_form_of_a_flag_is_understood(rlhf, flag):
    assert re.search(f"{re.split('[ =]', flag)[0]}: .*optim.lr", rlhf(f"sft {flag}"))


def test_each_flag_gets_a_line_without_its_value(rlhf):
    error = rlhf("sft --use_peft --max_steps -1 --deepspeed ds.json --hub_token secret== --zzz=secret train.seed=5")
    lines = dict(re.findall(r"(--\w+): (.*)", error))
    assert list(lines) == ["--use_peft", "--max_steps", "--deepspeed", "--hub_token", "--zzz"]
    assert "lora.enabled" in lines["--use_peft"]
    assert "deepspeed" in lines["--deepspeed"]
    assert OTHER_TOOLS in error
    assert "secret" not in error


@pytest.mark.parametrize(
    ("command", "expected", "unrelated"),
    [
        ("chat model.path=X", "rlhf chat RUN", "environment"),
        ("chat runs/sft --default_system Brief.", "use system", "data."),
        ("chat runs/sft --max-new-tokens 5", "max_new_tokens", "generation"),
        ("sft --dry_run", "--dry-run", "run_dir"),
        ("orpo", "rlhf dpo dpo.loss=orpo", "grpo"),
        ("bco", "rlhf kto", "did you mean"),
        ("gkd", "rlhf distill", "did you mean"),
        ("serve", "rlhf export", "score"),
        ("train", "rlhf sft", "did you mean"),
        ("merge_lora", "did you mean merge-lora?", "not supported"),
        ("sweep", "commands: sft", "did you mean"),
    ],
)
def test_commands_and_chat(rlhf, command, expected, unrelated):
    error = rlhf(command)
    assert expected in error
    assert unrelated not in error
