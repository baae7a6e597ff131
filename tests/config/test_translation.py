"""A translated command means the training that the original means, or says what it omits."""

import shlex

import pytest

from rlhf_cli import cli
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import flatten


@pytest.fixture
def translate(capsys):
    """Translate a command. Returns the arguments to paste, and the flags that they are said to omit."""

    def run(command):
        assert cli.main(shlex.split(command)) == 2
        lines = capsys.readouterr().err.splitlines()
        (index,) = [index for index, line in enumerate(lines) if line.startswith("  rlhf ")]
        omitted = lines[index - 1].partition("without ")[2].partition(" (")[0]
        return shlex.split(lines[index])[2:], omitted.replace(",", "").split()

    return run


def config_of(stage, words):
    composed = compose_stage(stage, words)
    assert composed.problems == []
    return dict(flatten(composed.values))


def test_flags_that_contradict_each_other_are_omitted(translate):
    words, omitted = translate("generate --do_sample false --temperature 0.7 --model org/name")
    assert (words, omitted) == (["model.path=org/name"], ["--do_sample", "--temperature"])


def test_the_value_of_a_flag_may_contain_an_equals_sign(translate):
    words, omitted = translate("sft --output_dir lr=1e-4/run --hub_token secret== --packing optim.lr=1 --bf16 lora=r16")
    config = config_of("sft", words)
    keys = ("run_dir", "data.packing", "optim.lr", "lora.enabled")
    assert ([config[key] for key in keys], omitted) == (["lr=1e-4/run", True, 1, True], [])


def test_chat_gets_text_as_it_is(translate):
    words, _ = translate("chat X --system 'Be brief, please'")
    assert cli._chat_options(words[1:])["system"] == "Be brief, please"


def test_chat_with_an_adapter_and_its_base_has_one_policy(translate):
    assert translate("chat --model_name_or_path org/base --adapter_name_or_path saves/lora") == (["saves/lora"], [])


def holds(translate, case):
    """Check `COMMAND -> OPTIONS`: the translation has the same config as these options, and omits nothing."""
    command, expected = case.split(" -> ")
    stage = command.split()[0]
    words, omitted = translate(f"{command} --seed 1")
    assert omitted == []
    assert config_of(stage, words) == config_of(stage, [*shlex.split(expected), "train.seed=1"])


SWITCHED_OFF = """
sft --use_dora false --use_rslora false -> lora=none
sft --use_peft false --lora_r 8 -> lora=none
sft --finetuning_type full --lora_rank 8 --lora_target all -> lora=none
grpo --use_vllm false --vllm_gpu_memory_utilization 0.3 -> generation.engine=own
sft --dataset_name org/data --dataset_config None --load_in_4bit None -> data.path=org/data
sft --model_name_or_path org/name --adapter_name_or_path null -> model.path=org/name
"""


@pytest.mark.parametrize("case", SWITCHED_OFF.strip().splitlines())
def test_what_is_off_or_unset_stays_so(translate, case):
    holds(translate, case)


def test_null_in_a_file_is_not_a_value(tmp_path):
    path = tmp_path / "other.yaml"
    path.write_text("model_name_or_path: org/name\nadapter_name_or_path: null\nload_in_4bit: null\n")
    found = dict(compose_stage("sft", [f"conf={path}"]).problems)
    assert "model.path=org/name" in found["model_name_or_path"]
    assert "nf4" not in found["load_in_4bit"]


# The right sides follow the sources of transformers, TRL and LLaMA-Factory.
SAME_TRAINING = """
sft --warmup_ratio 0.1 --warmup_steps 0 -> optim.warmup_ratio=0.1 optim.min_warmup_steps=0
sft --warmup_steps 9 --warmup_ratio 0.1 -> optim.warmup_ratio=1e-9 optim.min_warmup_steps=9
sft --lr_scheduler_type constant --warmup_steps 9 -> optim.schedule=constant optim.warmup_ratio=0
sft --bf16 --dtype float32 -> model.dtype=bf16
sft --finetuning_type lora --lora_rank 8 -> lora=r16 lora.r=8 lora.alpha=16
sft --assistant_only_loss --completion_only_loss false -> data.loss_on=completion
sft --report_to trackio --project x -> logging.trackio=true logging.trackio_project=x
sft --cache_dir models -> data.cache_dir=null
sft --per_device_train_batch_size 2 launch=gpus8 -> launch=gpus8 train.micro_batch_size=2 train.global_batch_size=16
grpo --epsilon 0.1 -> grpo.clip_range=0.1 grpo.clip_range_high=0.1
grpo --max_steps 100 --num_iterations 2 -> grpo.num_iterations=50 grpo.ppo_epochs=2 grpo.num_mini_batches=1
grpo --save_steps 10 grpo.num_iterations=50 -> grpo.num_iterations=50 train.save_every=10 grpo.num_mini_batches=1
grpo --max_steps 100 grpo.num_mini_batches=4 -> grpo.num_iterations=25
grpo --beta 0.04 grpo.advantage=rloo -> grpo.advantage=rloo grpo.kl_coef=0.04
"""


@pytest.mark.parametrize("case", SAME_TRAINING.strip().splitlines())
def test_a_translation_means_the_same_training(translate, case):
    holds(translate, case)


@pytest.mark.parametrize(
    "command",
    [
        "sft --resume_from_checkpoint out/checkpoint-500",
        "sft --chat_template_path org/name",
        "sft --bnb_4bit_quant_type fp4",
        "sft --assistant_only_loss false",
        "sft --project x",
        "grpo --gradient_accumulation_steps 4 --steps_per_generation 2",
        "grpo --gradient_accumulation_steps 4 --steps_per_generation 6",
        "grpo --train_batch_size 256",
        "grpo --reward_weights 1 2 --reward_funcs accuracy_reward",
    ],
)
def test_a_flag_without_an_exact_equivalent_is_named_as_omitted(translate, command):
    words, omitted = translate(f"{command} --seed 1")
    assert words == ["train.seed=1"]
    assert command.split()[1] in omitted
