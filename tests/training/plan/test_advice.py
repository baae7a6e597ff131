"""The overrides that a dry run suggests: pasted, they pass all checks and fit, and none of them can be left out."""

import importlib
import io
import re
from contextlib import redirect_stdout

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM, MixtralConfig

from rlhf_cli.common import notices
from rlhf_cli.common.files import write_rows
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.launch.job import checked, request_problems
from rlhf_cli.models.memory.estimate import CUDA_CONTEXT
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.effects import neutral_options
from rlhf_cli.training.plan import choice, disk, fit
from tests.support.dry_run_inputs import write_model
from tests.support.families import FAMILIES, family_config
from tests.support.installed_vllm import write_planned_python

GIB = 2**30
WIDE = {"num_hidden_layers": 4, "hidden_size": 8192, "intermediate_size": 28672, "num_attention_heads": 64}
WIDE |= {"num_key_value_heads": 8, "max_position_embeddings": 2**17, "vocab_size": 1024}
RL = "data.path=prompts.jsonl data.max_prompt_length=64 reward.sources=[{type:rouge}] generation.max_new_tokens=8000"
VLLM = f"grpo {RL} generation.engine=vllm"
UNSPLIT = "generation.vllm.tensor_parallel=1"
SFT = "sft data.path=text.jsonl data.max_length=20000"
LEAST = "train.micro_batch_size=1 model.gradient_checkpointing=true model.tiled_mlp=true"
FIXED = "deepspeed=zero2 model.gradient_checkpointing=false model.tiled_mlp=false"
PAIRS = "data.path=pairs.jsonl data.max_length=20000"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    root = tmp_path_factory.mktemp("overrides")
    write_model(root / "model", LlamaConfig(**WIDE))
    write_model(root / "reward", LlamaConfig(**WIDE, num_labels=1, pad_token_id=0), "ForSequenceClassification")
    hybrid = family_config("qwen3_next")
    hybrid.architectures = [FAMILIES["qwen3_next"].architecture]
    hybrid.max_position_embeddings = 2**17
    write_model(root / "hybrid", hybrid)
    long = "the " * 4000
    write_rows(root / "text.jsonl", [{"text": long}] + [{"text": f"a {n}"} for n in range(15)])
    write_rows(root / "pairs.jsonl", [{"prompt": "a", "chosen": long, "rejected": "the"}])
    write_rows(root / "prompts.jsonl", [{"prompt": "the king", "reference": "a"}])
    return root


@pytest.fixture
def planned(inputs, monkeypatch):
    """The output of a command's dry run on 8 GPUs of a size in GiB, with its ConfigError if it is rejected."""
    monkeypatch.chdir(inputs)
    monkeypatch.setenv("RLHF_CACHE", str(inputs / "cache"))

    def run(command, gib):
        monkeypatch.setattr(fit, "gpu_bytes", lambda: gib and round(gib * GIB))
        config = checked(composed(command), weights_needed=False)
        notices.install(notices.Handler(print))
        with redirect_stdout(io.StringIO()) as output:
            try:
                importlib.import_module(STAGES[config.stage].module).dry_run(config, config.launch.num_processes)
            except ConfigError as error:
                print(f"error: {error}")
        return output.getvalue()

    return run


def composed(command):
    stage, *words = command.split()
    return compose_stage(stage, ["model.path=model", "data.template=none", "launch.num_processes=8", *words])


def complaint(output):
    return "\n".join(re.findall(r"^(?:error: |warning: with the longest).*", output, re.M))


def is_rejected(command):
    request = composed(command)
    return bool(request.unmet or request_problems(request.config, weights_needed=False))


def just_enough(planned, command):
    """The size of the smallest GPU on which a command fits, in GiB."""
    needed = re.search(r"memory per rank\D*([\d.]+)", planned(command, 10_000))
    return float(needed[1]) + CUDA_CONTEXT / GIB + 0.01


def suggested(line):
    (words,) = re.findall(r"it fits.* with (.*)$", line)
    return words.split()


@pytest.mark.parametrize(
    ("command", "gib", "wanted"),
    [
        (f"{SFT} {FIXED} train.micro_batch_tokens=200000", 60, "train.micro_batch_tokens=auto"),
        (f"{SFT} {FIXED} train.micro_batch_size=64", 60, "train.global_batch_size=64"),
        (f"{SFT} {FIXED} lora=r16", LEAST, "model.tiled_mlp=null"),
        (f"{SFT} deepspeed=zero1", 26, "deepspeed=auto"),
        (f"{SFT} lora=r16", f"{LEAST} deepspeed=zero3_offload train.sequence_parallel=4", "train.sequence_parallel=4"),
        (f"{SFT} deepspeed.json.zero_optimization.stage=1", 26, "deepspeed.json.zero_optimization.stage=auto"),
        (f"rm {PAIRS} {FIXED} lora=qlora", 22, "model.gradient_checkpointing=auto"),
        (f"grpo {RL} {FIXED} train.micro_batch_size=4", 60, "train.micro_batch_size=auto"),
        (f"{VLLM} lora=r16 generation.vllm.memory=0.999", 80, "generation.vllm.memory=auto"),
        (f"{VLLM} lora=r16 generation.max_new_tokens=100 {UNSPLIT}", 8, "generation.vllm.tensor_parallel=auto"),
        (f"{VLLM} generation.vllm.offload_trainer=true", 10, "generation.vllm.offload_trainer=null"),
        (f"grpo {RL} reward.sources=[{{path:reward}}] ppo.frozen=keep", 16, "ppo.frozen=auto"),
        (f"raft {RL} lora=r16 generation.batch_size=256", 30, "generation.batch_size=auto"),
    ],
)
@pytest.mark.exhaustive_cases("command[1246]-*", "command1[01]-*", "*stage=1-*")
def test_the_overrides_fit_and_each_is_needed(planned, command, gib, wanted, monkeypatch):
    if isinstance(gib, str):
        gib = just_enough(planned, f"{command} {gib}")
    words = suggested(complaint(planned(command, gib)))
    assert any(word.startswith(wanted) for word in words), words
    others = ("deepspeed=", "train.global_batch_size=")
    neutral = neutral_options(STAGES[command.split()[0]].config())
    assert all(word.startswith((*neutral, *others)) for word in words), "options that leave the result unchanged"
    monkeypatch.setattr(choice, "how_to_fit", lambda *arguments: None)  # saves time
    assert not complaint(planned(" ".join([command, *words]), gib))
    for dropped in words:
        rest = " ".join([command, *(word for word in words if word != dropped)])
        if dropped.startswith("train.global_batch_size"):
            assert "64 rows per step" not in planned(rest, gib), "the derived batch would shrink"
        elif not (dropped.startswith("deepspeed=") and ".stage=" in command):  # the two belong together
            assert is_rejected(rest) or complaint(planned(rest, gib)), dropped


def chosen(output):
    return re.search(r"^  (\S.*?)\s+chosen for GPUs of \d+ GiB", output, re.M)[1]


def test_an_option_that_the_model_rejects_is_not_chosen(planned, inputs, monkeypatch):
    """All MLPs of Mixtral are routed experts, which cannot be tiled."""
    write_model(inputs / "moe", MixtralConfig(**WIDE))
    assert "tiled_mlp" not in chosen(planned(f"{SFT} model.path=moe lora=r16", 2))
    monkeypatch.setattr(LlamaForCausalLM, "supports_gradient_checkpointing", False)
    assert {"model.gradient_checkpointing=false", "model.tiled_mlp=true"} <= set(chosen(planned(SFT, 2)).split())


def test_auto_takes_the_builtin_engine_only_where_no_plan_has_room_for_vllm(planned, tmp_path):
    python = write_planned_python(tmp_path / "python")
    command = f"grpo {RL} lora=r16 {UNSPLIT} generation.engine=auto generation.vllm.python={python}"
    assert "generation.engine=own" in chosen(planned(f"{command} deepspeed=zero2", 15))
    assert "by vLLM" in planned(command, 15)


def test_quantized_weights_are_not_sharded(planned):
    command = f"{SFT} lora=qlora {LEAST} train.sequence_parallel=8 deepspeed=zero2_offload"
    assert fit.NOTHING_FITS in complaint(planned(command, just_enough(planned, command) - 0.1))


def test_if_nothing_fits_the_advice_is_general(planned):
    message = complaint(planned(SFT, 2))
    assert fit.NOTHING_FITS in message
    assert "lora=r16" in message


@pytest.fixture
def small_node(monkeypatch):
    """A node with 16 GiB of CPU memory and 8 GPUs without bf16."""
    monkeypatch.setattr(choice, "total_host_bytes", lambda: 16 * GIB)
    monkeypatch.setattr(disk, "free_bytes", lambda run_dir: 1000 * GIB)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation: including_emulation)


def test_the_plan_has_the_precision_of_this_nodes_gpus(planned, small_node):
    assert re.search(r"\bfloat16", planned(f"{SFT} data.max_length=64", 80))
    assert not is_rejected(f"{SFT} model.dtype=fp16 deepspeed=zero2_offload")


@pytest.mark.parametrize("command", [f"{SFT} data.max_length=64", f"grpo {RL} generation.max_new_tokens=64"])
@pytest.mark.exhaustive_cases("command1")
def test_lora_is_named_only_if_it_fits(planned, small_node, command):
    command += " launch.num_processes=1"
    assert "lora=r16 fits" in complaint(planned(command, 15))
    assert not complaint(planned(f"{command} lora=r16", 15))
    assert "lora=r16 fits" not in complaint(planned(f"{command} deepspeed=zero2", 5))


def test_offloading_that_the_user_has_set_is_compared_with_the_node(planned, small_node):
    command = f"{SFT} data.max_length=64 deepspeed=zero2_offload"
    output = planned(command, 80)
    assert output.count("the node has 2.0 GiB") == 1
    assert "the node has" not in planned(f"{command} lora=r16", 80)


def test_without_a_gpu_each_usual_size_has_a_line(planned):
    command = f"{SFT} train.global_batch_size=8"
    lines = re.findall(r"^on GPUs of (\d+) GiB, (.*)", planned(command, None), re.M)
    assert [size for size, _ in lines] == ["24", "40", "80"]
    for size, line in lines:
        assert line.endswith(chosen(planned(command, int(size))))
    assert "on GPUs of 24 GiB" in planned(f"grpo {RL}", None)
    assert "on GPUs of" not in planned(f"{command} launch.num_processes=1", None)


@pytest.mark.parametrize("engine", ["own", "vllm"])
@pytest.mark.exhaustive_cases("vllm")
def test_a_smaller_gpu_has_its_responses_at_a_time_and_its_relative_time(planned, engine):
    command = f"grpo {RL} generation.engine={engine} ppo.rollout_batch_size=8192"
    forecasts = []
    token = choice.chain_forecasts.set(forecasts)
    on_40 = planned(command, 40)
    planned(command, 80)
    choice.chain_forecasts.reset(token)
    lines = dict(re.findall(r"^on GPUs of (\d+) GiB, (.*)", planned(command, None), re.M))
    rows = {size: int(re.search(r"(\d+) of 1,024 responses", lines[size])[1]) for size in ("40", "80")}
    assert rows["40"] < rows["80"]
    assert engine == "vllm" or f"at a time {rows['40']} on 40 GiB" in on_40
    ratio = forecasts[0].seconds / forecasts[1].seconds
    assert ratio > 1
    assert f"{ratio:.1f} times" in lines["40"]
    assert "times" not in lines["80"]


@pytest.mark.parametrize("command", [SFT, f"grpo {RL}"])
def test_sequence_parallelism_in_the_dry_run(planned, command):
    output = planned(f"{command} train.sequence_parallel=4 train.micro_batch_size=2", 10_000)
    size, accumulation = re.search(r"(\d+) \w+ per step = 2 \D*x 2 groups of 4 ranks x\W+(\d+)", output).groups()
    assert int(size) == 2 * 2 * int(accumulation)
    with pytest.raises(ModelError, match=r"train\.sequence_parallel"):
        planned(f"{command} model.path=hybrid train.sequence_parallel=2", 80)


@pytest.mark.parametrize("command", [SFT, f"grpo {RL}"])
def test_no_sequence_parallelism_is_offered_for_a_model_that_cannot_use_it(planned, command, monkeypatch):
    offered = []

    def note(search, requested):
        offered.append({"train.sequence_parallel": 2} in search.workload.further_changes(search.config))

    monkeypatch.setattr(choice, "how_to_fit", note)
    for model in ("model", "hybrid"):
        planned(f"{command} model.path={model}", 0.5)
    assert offered == [True, False]


@pytest.mark.parametrize("command", [SFT, f"grpo {RL}"])
def test_the_dry_run_for_gpus_names_missing_kernels(planned, command):
    assert "flash-linear-attention" in planned(f"{command} model.path=hybrid", 10_000)
    assert "flash-linear-attention" not in planned(f"{command} model.path=hybrid launch.num_processes=1", None)
