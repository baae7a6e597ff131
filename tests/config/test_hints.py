"""Hints name the option that the user meant, and whatever they suggest is accepted."""

import re
import shlex

import pytest

from rlhf_cli import cli
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.hints import commands, names
from rlhf_cli.config.hints.advice import command_named
from rlhf_cli.config.hints.lookup import RULES, advise
from rlhf_cli.options.schema import STAGES, flatten
from rlhf_cli.options.schema.options import Unread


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
grpo train.max_steps=4 -> grpo.num_iterations=4 (same as ppo.num_iterations
grpo num_train_epochs=1 -> train.epochs=1
grpo train.global_batch_size=16 -> grpo.rollout_batch_size=16
grpo grpo.num_generations=4 -> use grpo.samples_per_prompt=4
grpo ppo.num_generations=4 -> use ppo.samples_per_prompt=4
grpo grpo.kl_cof=1 -> did you mean grpo.kl_coef?
grpo grpo.lr=1e-6 -> optim.lr=1e-6
grpo beta=0.04 -> grpo.kl_coef=0.04 grpo.kl_in=loss grpo.kl_estimator=k3
grpo data.max_length=512 -> data.max_prompt_length=... generation.max_new_tokens=...
grpo model=org/name -> model.path=org/name
grpo reward=math -> reward.sources=[{type: math}]
ppo grpo.kl_coef=0.1 -> use ppo.kl_coef=0.1
ppo optim.beta=0.9 -> did you mean optim.betas?
raft ppo.num_iterations=3 -> raft.num_iterations=3
raft num_train_epochs=4 -> use raft.epochs=4
raft num_generations=8 -> raft.top_fraction=0.125
dpo beta=0.2 -> dpo.beta=0.2
dpo loss_type=hinge -> dpo.loss=... (allowed: one of sigmoid, ipo, simpo, orpo or FILE.py:FUNCTION)
sft media_dir=pictures -> data.image_dir=pictures
grpo image_key=figures -> data.columns.images=figures
sft image_max_pixels=65536 -> model.processor_kwargs.max_pixels=65536
sft freeze_vision_tower=false -> model.train_vision=all
sft freeze_multi_modal_projector=false -> model.train_vision=connector
sft sp_size=2 -> train.sequence_parallel=2
kto beta=0.2 -> kto.beta=0.2
kto kto_rejected_weight=2 -> kto.undesirable_weight=2
dpo simpo_gamma=1 -> dpo.loss=simpo dpo.simpo_gamma=1
distill beta=0.5 -> distill.divergence=jsd distill.jsd_beta=0.5
distill beta=0 -> distill.divergence=forward_kl
distill lmbda=0 -> distill.responses=data
distill teacher_model_name_or_path=org/name -> distill.teacher=org/name
distill train.max_steps=4 -> distill.num_iterations=4
sft train.lr=1e-4 -> optim.lr=1e-4
sft lr=1e-4 -> optim.lr=1e-4
sft learnig_rate=1e-4 -> optim.lr=1e-4
sft epochs=2 -> train.epochs=2
sft training.epochs=2 -> train.epochs=2
sft train.batch_size=4 -> train.global_batch_size=4
sft ppo.num_iterations=4 -> train.max_steps=4
sft modle.path=x -> did you mean model.path?
sft model=ORG/NAME -> model.path=ORG/NAME
sft model=pretraind -> did you mean pretrained?
sft data=rows.jsonl -> data.path=rows.jsonl
sft rows.jsonl -> data.path=rows.jsonl
sft lora=r8 -> lora=r16 lora.r=8
sft lora=true -> use lora=r16
sft lora.rank=8 -> use lora.r=8
sft lora=qlora lora.rank=8 -> use lora.r=8
sft deepspeed=ds_z3_offload -> deepspeed=zero3_offload
sft val_size=0.1 -> data.validation_split_percentage=10
sft data.val_split=0.1 -> data.validation_split_percentage=10
sft validation_split=dev -> data.eval_split=dev
ppo micro_batch_size=2 -> train.micro_batch_size=2
sft ppo.kl_coef=1 -> belongs to `rlhf ppo` and `rlhf grpo`
evaluate model.path=X -> evaluate.policies=[X]
generate train.seed=3 -> generate.seed=3
generate evaluate.policies=[X] -> model.path=X
merge-lora model.path=X -> merge.adapter=X
merge-lora runs/sft -> merge.adapter=runs/sft
export merge.adapter=X -> model.path=X
ppo critic.optim.lr=1e-5 -> ppo.critic_lr=1e-5
ppo ppo_target=6 -> ppo.kl_controller=adaptive ppo.kl_target=6
ppo vllm_importance_sampling_cap=4 -> generation.engine=vllm ppo.importance_cap=4
ppo vllm_importance_sampling_mode=token_truncate -> ppo.importance_cap=3
ppo vllm_importance_sampling_clip_min=0.2 vllm_importance_sampling_mode=token_mask -> ppo.mask_tokens_outside=[0.2,3]
ppo vllm_importance_sampling_mode=sequence_mask -> no equivalent
ppo vllm_importance_sampling_correction=false -> ppo.importance_cap=null
ppo algorithm.rollout_correction.rollout_is=token -> ppo.importance_cap=2.0
ppo rollout_is=token rollout_is_threshold=0.5_5.0 -> ppo.importance_cap=5.0 'ppo.mask_tokens_outside=[0.5,5]'
ppo rollout_rs=token_k1 algorithm.rollout_correction.rollout_rs_threshold=0.5_5.0 -> ppo.mask_tokens_outside=[0.2,2]
ppo rollout_rs=seq_mean_k1 rollout_rs_threshold=1.25 -> ppo.mask_responses_outside=[0.8,1.25]
ppo rollout_rs=seq_max_k3 -> no equivalent
ppo actor_rollout_ref.rollout.enable_rollout_routing_replay=true -> no equivalent
sft pure_bf16=true -> model.dtype=bf16
sft disable_gradient_checkpointing=true -> model.gradient_checkpointing=false
sft enable_thinking=False -> data.chat_template_kwargs.enable_thinking=false
sft enable_liger_kernel=true -> not needed
sft default_system=Brief. -> use data.system_prompt=Brief.
grpo system=Brief. -> use data.system_prompt=Brief.
dpo default_system_message=Brief. -> use data.system_prompt=Brief.
rm data.system_message=Brief. -> use data.system_prompt=Brief.
sft model.system_prompt=Brief. -> use data.system_prompt=Brief.
generate system_prompt=Brief. -> use data.system_prompt=Brief.
sft save_strategy=epoch -> use train.save_every=... train.keep_checkpoints=...
ppo save_strategy=steps -> use train.save_every=... train.keep_checkpoints=...
sft save_strategy=no -> not needed
sft save_steps=4 -> use train.save_every=4
sft eval_steps=4 -> use train.eval_every=4
"""


@pytest.mark.parametrize("case", MEANT.strip().splitlines())
def test_a_hint_names_the_option_that_was_meant(case):
    command, expected = case.split(" -> ")
    assert expected in hint(*command.split())


@pytest.mark.parametrize(
    "command",
    [
        "sft train.shuffle=true",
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
    assert "model.path=org/name" in found["model"]
    assert "train.global_batch_size=6" in found["gradient_accumulation_steps"]
    assert "optim.lr=0.5" in found["train.lr"]
    assert "secret" not in found["api_key"]
    assert all(f"(in {path}:" in message for message in found.values())


@pytest.mark.parametrize(
    ("word", "key", "value"),
    [("lora.lora_alpha=16", "lora.alpha", 16), ("load_in_4bit=true", "model.quantization", "nf4")],
)
@pytest.mark.parametrize(("text", "rank"), [("lora: {r: 8}", 8), ("train: {seed: 1}", 16)])
def test_following_a_hint_turns_lora_on_and_keeps_the_rank_of_a_file(tmp_path, text, rank, word, key, value):
    path = tmp_path / "own.yaml"
    path.write_text(text)
    advised = shlex.split(hint("sft", f"conf={path}", word).partition("; use ")[2])
    composed = compose_stage("sft", [f"conf={path}", *advised])
    config = dict(flatten(composed.values))
    assert composed.problems == []
    assert (config["lora.enabled"], config["lora.r"], config[key]) == (True, rank, value)


# --- every suggestion is accepted

VALUES = ["2", "0.5", None, "org/name"]
# Values that only one rule understands.
SPECIAL = {
    "dtype": "bfloat16",
    "deepspeed": "stage3",
    "finetuning_type": "freeze",
    "generation": "vllm",
    "importance_sampling_level": "sequence",
    "loss_type": "dr_grpo",
    "lora_target": "all",
    "lr_scheduler_type": "cosine",
    "method": "rloo",
    "pref_loss": "ipo",
    "quantization_bit": "4",
    "report_to": "wandb,mlflow",
    "reward_funcs": "accuracy_reward,my.module.reward",
    "scale_rewards": "none",
    "template": "chatml",
    "vllm_importance_sampling_mode": "token_mask",
}
# Options that are read only if the command has more than the suggestion: held-out rows, a reward source, or tools.
DEPENDENT = ("train.eval_every", "reward.batch_size", "reward.clip", "environment.max_turns")


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.exhaustive_cases("kto", "grpo", "distill")
def test_every_suggestion_is_accepted(stage):
    command = command_named(stage)
    # The names of one rule or option share their code, so the first few stand for the others.
    cases = [(name, value) for theirs in RULES.values() for name in theirs.split()[:6] for value in VALUES]
    cases += [(theirs.split()[-1], value) for theirs in names.SAME.values() for value in VALUES]
    suggestions = set()
    for name, value in [*cases, *SPECIAL.items()]:
        if advice := advise(stage, name, {name: value}, is_flag=True):
            keys = {re.sub(r"^(data\.columns|.*_kwargs)\..*", r"\1", key) for key in advice.settings}
            assert keys <= {"conf", *command.options, *command.groups}, name
            mentioned = re.findall(r"\b[a-z]+\.[a-z_.]*[a-z]", advice.note)
            assert set(mentioned) <= {*command.options, "export.push_to_hub"}, name
            suggestions.add(tuple(item for item in advice.complete_settings.items() if item[0] != "conf"))
    assert len(suggestions) > 8
    for settings in batched(sorted(suggestions)):
        composed = compose_stage(stage, [f"{key}={value}" for key, value in settings.items()])
        assert composed.problems == []
        unread = [problem for problem in composed.unmet if isinstance(problem, Unread)]
        assert [problem for problem in unread if problem.key not in DEPENDENT] == []


def batched(suggestions):
    """Suggestions that set different sections, merged so that fewer configs are composed."""
    merged = []
    for suggestion in map(dict, suggestions):
        sections = {key.partition(".")[0] for key in suggestion}
        free = (batch for batch in merged if sections.isdisjoint(key.partition(".")[0] for key in batch))
        batch = next(free, None)
        if batch is None:
            merged.append(suggestion)
        else:
            batch |= suggestion
    return merged


def test_the_tables_name_only_existing_options():
    known = {key for command in [*STAGES, "chat"] for key in command_named(command).options}
    assert names.SAME.keys() <= known
    assert all(any(key.startswith(start) for key in known) for start in names.NEEDS)


@pytest.mark.parametrize("command", commands.INSTEAD)
def test_every_suggested_command_is_accepted(command):
    name, *words = command.split()[1:]
    assert compose_stage(name, words).problems == [] if name in STAGES else name in [*cli.TOOLS, "--version"]


# --- flags


def translated(error):
    """The config of the command that the error suggests, by full key."""
    (line,) = [line for line in error.splitlines() if line.startswith("  rlhf ")]
    _, stage, *words = shlex.split(line)
    composed = compose_stage(stage, words)
    assert composed.problems + composed.unmet == []
    return dict(flatten(composed.values))


@pytest.mark.parametrize("flag", ["--learning_rate 1e-4", "--learning_rate=1e-4", "--learning-rate 1e-4", "--lr 1e-4"])
def test_every_form_of_a_flag_is_understood(rlhf, flag):
    assert f"{re.split('[ =]', flag)[0]}: optim.lr=1e-4\n" in rlhf(f"sft {flag}")


def test_a_trl_sft_command_is_translated(rlhf):
    error = rlhf(
        "sft --model_name_or_path org/model --dataset_name org/data --dataset_config en --packing --max_steps -1"
        " --per_device_train_batch_size 2 --gradient_accumulation_steps 8 --num_processes 4 --use_peft --lora_r 32"
        " --lora_target_modules q_proj v_proj --no_gradient_checkpointing --bf16 True --output_dir 'my run'"
        " --lr_scheduler_type cosine --warmup_steps 7 --adam_beta2 0.95 --eos_token x --hub_token secret --zzz 1"
        " --run_name other --seed 1 train.seed=5"
    )
    expected = {
        "model.path": "org/model",
        "data.path": "org/data:en",
        "data.packing": True,
        "train.max_steps": None,
        "train.micro_batch_size": 2,
        "train.global_batch_size": 2 * 8 * 4,
        "launch.num_processes": 4,
        "lora.enabled": True,
        "lora.r": 32,
        "lora.target_modules": ["q_proj", "v_proj"],
        "model.gradient_checkpointing": False,
        "model.dtype": "bf16",
        "run_dir": "my run",
        "optim.schedule": "cosine",
        "optim.min_lr_ratio": 0,
        "optim.min_warmup_steps": 7,
        "optim.betas": [0.9, 0.95],
        "train.seed": 5,
    }
    config = translated(error)
    assert {key: config[key] for key in expected} == expected
    assert "without --eos_token, --zzz " in error
    assert "secret" not in error


def test_a_trl_grpo_command_is_translated(rlhf):
    config = translated(
        rlhf(
            "grpo --model_name_or_path org/model --dataset_name org/data --reward_funcs accuracy_reward my.length"
            " --reward_weights 1 0.5 --per_device_train_batch_size 4 --gradient_accumulation_steps 2"
            " --steps_per_generation 6 --num_generations 4 --num_iterations 2 --max_steps 60 --save_steps 12"
            " --beta 0.04 --use_vllm --val_size 0.1 --eval_strategy steps --eval_steps 6"
        )
    )
    # TRL generates 4 x 6 responses at a time and makes 6 / 2 optimizer steps on them, twice.
    expected = {
        "train.micro_batch_size": 4,
        "ppo.rollout_batch_size": 24,
        "ppo.num_mini_batches": 3,
        "ppo.ppo_epochs": 2,
        "ppo.num_iterations": 10,
        "train.save_every": 2,
        "train.eval_every": 1,
        "ppo.samples_per_prompt": 4,
        "ppo.kl_coef": 0.04,
        "ppo.kl_in": "loss",
        "generation.engine": "vllm",
    }
    assert {key: config[key] for key in expected} == expected
    sources = [(source["type"], source["weight"]) for source in config["reward.sources"]]
    assert sources == [("math", 1), ("function", 0.5)]


def test_a_trl_dpo_command_is_translated(rlhf):
    config = translated(
        rlhf(
            "dpo --model_name_or_path org/model --dataset_name org/data --beta 0.3 --loss_type sigmoid sft"
            " --loss_weights 0.5 0.25 --load_in_4bit --use_peft --lora_dropout 0.05"
        )
    )
    keys = ("dpo.beta", "dpo.sft_coef", "model.quantization", "lora.dropout")
    assert [config[key] for key in keys] == [0.3, 0.5, "nf4", 0]


@pytest.mark.parametrize(
    ("command", "expected", "unrelated"),
    [
        ("chat model.path=X", "rlhf chat X", "environment"),
        ("chat --model X --temperature 0.5", "rlhf chat X temperature=0.5", "model.path"),
        ("chat runs/sft --default_system Brief.", "rlhf chat runs/sft system=Brief.", "data."),
        ("chat runs/sft --max-new-tokens 5", "rlhf chat runs/sft max_new_tokens=5", "generation"),
        ("sft --dry_run", "--dry-run", "run_dir"),
        ("sft --lr 1 --dry-run", "rlhf sft --dry-run optim.lr=1", "--lr 1"),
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
