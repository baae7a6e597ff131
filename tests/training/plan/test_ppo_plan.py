"""The dry runs of ppo and raft: bytes by hand for 7B on eight GPUs, what an iteration is made of, refusals."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from transformers import LlamaConfig

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.options.schema import RaftConfig, build
from rlhf_cli.rollout.engine import choose_engine
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.ppo.plan import describe as describe_ppo
from rlhf_cli.stages.raft.plan import describe as describe_raft
from rlhf_cli.training.plan.rl.dry_run import describe_batch
from rlhf_cli.training.plan.rl.memory import Estimate
from tests.support.dry_run_inputs import BUNDLE, adapter_only
from tests.support.installed_vllm import write_planned_python
from tests.support.ppo_models import ppo_config, write_policy_run, write_reward_run

BLOCK = 4 * 4096**2 + 3 * 4096 * 11008 + 2 * 4096
EDGE = 32000 * 4096
PARAMS = 32 * BLOCK + 2 * EDGE + 4096  # LLaMA-7B
CRITIC = PARAMS - EDGE + 4096
ADAPTER = 32 * 16 * (4 * 8192 + 3 * (4096 + 11008))  # rank 16 on the seven matrices of each block
eighth: Callable[[int], int] = lambda n: -(-n // 8)


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """LLaMA-7B's config.json and nothing else, as policy/ and reward/; adapter/ on the policy."""
    root = tmp_path_factory.mktemp("llama")
    for name, kind in (("policy", "LlamaForCausalLM"), ("reward", "LlamaForSequenceClassification")):
        LlamaConfig(architectures=[kind], num_labels=1, pad_token_id=0).save_pretrained(root / name)
    adapter_only(root / "adapter", root / "policy")
    return root


def ppo_7b(llama: Path, reward: str, stage: int = 3, refill: bool = True, rows: Any = 64, **more: Any) -> Estimate:
    config = ppo_config(
        llama / "policy", [{"path": str(llama / reward)}], stage, rollout_batch_size=512,
        model={"dtype": "bf16", "gradient_checkpointing": True}, data={"max_prompt_length": 256},
        generation={"max_new_tokens": 128, "batch_size": rows, "refill": refill}, train={"micro_batch_size": 4}, **more,
    )  # fmt: skip
    return Estimate(config, BUNDLE, 256, 8, for_gpu=True)


def test_hydra_7b_by_hand(llama: Path) -> None:
    """With as many of a rank's 64 responses at once as a GPU has room for."""
    critic = ADAPTER + 4096
    lora = {"lora": {"enabled": True, "r": 16}, "sharing": "hydra", "critic": "policy"}
    found = ppo_7b(llama, "adapter", rows="auto", **lora)
    assert found.at_rest == {
        "policy": eighth(2 * (PARAMS + ADAPTER)),
        "optimizers": eighth(12 * ADAPTER) + eighth(12 * critic),
        "critic": eighth(2 * critic),
        "frozen": 2 * critic,  # the reward adapter, whole on every rank; the base is counted with the policy
    }
    assert found.phases["score"]["gathered"] <= 2 * (10**9 + EDGE), "block by block"
    assert found.phases["train"]["gathered"] == 2 * (10**9 + EDGE)
    assert found.checkpoint == 12 * (ADAPTER + critic), "optimizers of the two adapters; nothing of the base"
    assert found.host == 0
    # Keys and values: 2 x 32 blocks x 4096 x 2 bytes = half a MiB a token, of sequences of 384 tokens, or six pages.
    generate = {"gathered": 2 * (PARAMS + ADAPTER), "KV cache": 2**19 * 384, "logits": 12 * 32000}
    # Of 24 GiB a tenth is spared, and one is CUDA's. At most 64 prompts of 256 tokens are read at a time, whose block
    # takes two thirds of 14 x 4096 + 4 x 11008 numbers a token: here those of the rows that run.
    reading = 256 * 2 * (14 * 4096 + 4 * 11008) * 2 // 3
    assert found.phases["generate"] == generate | {"prefill": reading}
    free = round(0.9 * 24 * 2**30) - 2**30 - sum(found.at_rest.values()) - generate["gathered"]
    row = generate["KV cache"] + generate["logits"]
    assert found.rows_at_once(24 * 2**30) == free // (row + reading) > (free - 64 * reading) // row
    assert "28 on 24 GiB, 64 on 40 GiB, 64 on 80 GiB" in dict(found.describe_generation())["generation"]


def test_four_separate_7b_models_by_hand(llama: Path) -> None:
    found = ppo_7b(llama, "reward", refill=False, ema=0.99)
    assert found.at_rest == {
        "policy": eighth(2 * PARAMS), "optimizers": eighth(12 * PARAMS) + eighth(12 * CRITIC),
        "critic": eighth(2 * CRITIC), "average": eighth(4 * PARAMS),
        "frozen": eighth(2 * PARAMS) + eighth(2 * CRITIC),
    }  # fmt: skip
    assert found.phases["generate"] == {
        "gathered": 2 * PARAMS, "KV cache": 2**19 * 64 * 384, "logits": 12 * 64 * 32000,
        "prefill": 64 * 256 * 2 * (14 * 4096 + 4 * 11008) * 2 // 3,
    }  # fmt: skip
    assert found.phases["score"]["gathered"] <= 2 * (10**9 + EDGE), "block by block"
    assert found.checkpoint == 12 * (PARAMS + CRITIC) + 4 * PARAMS
    assert [found.phases["train"][name] for name in ("gradients", "buckets")] == [eighth(4 * PARAMS), 2 * 500_000_000]
    two = ppo_7b(llama, "reward", stage=2, frozen="offload")
    assert (two.at_rest["policy"], two.at_rest["frozen"]) == (2 * PARAMS, 0)
    assert two.host == found.at_rest["frozen"]
    assert two.phases["generate"]["gathered"] == 0
    assert two.phases["train"]["gradients"] == eighth(4 * PARAMS), "the critic's exist only after the policy's step"


def test_a_reward_model_is_planned_for_its_own_context_length(llama):
    settings = {"architectures": ["LlamaForSequenceClassification"], "num_labels": 1, "pad_token_id": 0}
    LlamaConfig(max_position_embeddings=192, **settings).save_pretrained(llama / "short")
    full, short = (ppo_7b(llama, name).checked_phases["scoring"]["activations"] for name in ("reward", "short"))
    assert short == pytest.approx(full * 192 / 384)


def test_the_raft_articles_recipe(llama: Path) -> None:
    source = f"reward.sources=[{{type: model, path: {llama / 'reward'}}}]"
    words = ["conf=hh_rlhf_llama_7b", f"model.path={llama / 'policy'}", "data.path=pairs.jsonl", source]
    words.append("raft.min_reward=auto")
    # 20 x 8192 = 163,840 responses; x 128 = 20,971,520 tokens.
    # 4 epochs x 1024 / 64 = 64 steps; 20 x 64 = 1280.
    config = compose_stage("raft", words).config
    assert dict([*describe_raft(config, Mock(train=range(10240))), describe_batch(config, 8)]) == {
        "responses": "20 x 8,192 (1,024 prompts x 8), at most 128 tokens each; 163,840 responses, 20,971,520 tokens in"
        " all",
        "ranked by": "reward",
        "selected": "1,024 per iteration, the best 1 in 8 of the responses to each prompt (KL to the policy:"
        " 1.20 nats at most), 4"
        " times each; none that fails a pass/fail source (raft.min_reward)",
        "steps": "64 per iteration, 1,280 in all, 0 warm-up steps per iteration; fewer if responses are discarded",
        "batch": "64 responses per step = 4 x 8 ranks x 2 accumulation",
    }


def test_which_engine_auto_is(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")  # or the stand-in for Python would need build tools
    python = tmp_path / "python"

    def chosen(has_gpu: bool = True, **settings: Any) -> str:
        settings["generation"] = {"engine": "auto", "vllm": {"python": str(python)}}
        return "{}, since {}".format(*choose_engine(ppo_config(tmp_path, [{"path": "rm"}], **settings), has_gpu))

    assert chosen().startswith(f"own, since vLLM is not installed: {python}")
    write_planned_python(python)
    LlamaConfig().save_pretrained(tmp_path)
    assert chosen().startswith("vllm, ")
    assert chosen(model={"trust_remote_code": True}) == "own, since vLLM does not support model.trust_remote_code"
    assert chosen(has_gpu=False) == "own, since there is no GPU"
    monkeypatch.setattr("rlhf_cli.node.compilers.visible_gpus", lambda: 8)
    assert chosen().startswith("own, "), "that Python has no headers"
    assert "python3-dev" in chosen()


@pytest.mark.parametrize(
    ("raft", "row", "told"),
    [
        ({"strategy": "top"}, "selected", "10 per iteration, the best 1 in 4 of all responses of an iteration"),
        ({"soft_temperature": 0.5}, "selected", "each weighted by softmax(reward / 0.5) among the responses to each"),
        # 40 / 4 = 10 steps an epoch; 30 % of 3 x 10 = 9
        (
            {"soft_temperature": 0.5, "optimizer": "continue"},
            "steps",
            "10 per iteration, 30 in all, 9 of them warm-up;",
        ),
        # 10 / 4 = 2 full steps and one of 2 responses, in each of 2 passes; 30 % of 6 = 1.8
        ({"epochs": 2}, "steps", "6 per iteration, 18 in all, 2 warm-up steps per iteration;"),
        ({"kl_coef": 0.1}, "ranked by", "own mean log-probability per token - 0.1 x log(policy / reference)"),
    ],
)
def test_what_an_iteration_of_raft_is_made_of(raft: dict[str, Any], row: str, told: str) -> None:
    values = {
        "stage": "raft", "model": {"path": "m"}, "data": {"path": "p.jsonl"}, "generation": {"max_new_tokens": 9},
        "optim": {"warmup_ratio": 0.3, "min_warmup_steps": 1}, "train": {"global_batch_size": 4, "micro_batch_size": 2},
        "raft": {"num_iterations": 3, "batch_size": 10, "top_fraction": 0.25} | raft,
    }  # fmt: skip
    assert told in dict(describe_raft(build(RaftConfig, values), Mock(train=range(100))))[row]


def test_the_table_of_a_dry_run(tmp_path: Path) -> None:
    policy, reward = write_policy_run(tmp_path / "sft"), write_reward_run(tmp_path / "rm")
    more = {"rollout_batch_size": 32, "num_mini_batches": 2, "num_iterations": 3, "generation": {"batch_size": 5}}
    config = ppo_config(policy, [{"path": str(reward)}, {"type": "rouge", "weight": 0.5}], **more)
    found = Estimate(config, BUNDLE, 9, 2, for_gpu=False)
    rows = dict([*describe_ppo(config), describe_batch(config, 2)])
    assert rows["steps"].startswith("8 per iteration, 24 in all")
    assert rows["batch"] == "16 responses per step = 2 x 2 ranks x 4 accumulation"
    assert rows["rollouts"].startswith("3 of 32 responses (32 prompts x 1)")
    assert found.describe_generation() == [("generation", "16 responses per rank, 5 at a time")]
    assert [name for name, _ in found.describe_memory()] == [
        "at rest", "generate", "score", "train", "memory per rank", "CPU memory", "one checkpoint", "final state"
    ]  # fmt: skip
    sizes = {name: text.partition(",")[0] for name, text in found.describe_memory()}
    assert sizes["final state"] == sizes["one checkpoint"]
    assert [name for name, _ in found.models] == ["policy", "critic", "reference", "reward model"]
    with pytest.raises(ModelError, match="a reward model is needed here"):
        Estimate(ppo_config(policy, [{"path": str(policy)}]), BUNDLE, 9, 2, for_gpu=False)


@pytest.mark.parametrize(("optimizer", "sizes"), [("fresh", [4, 12]), ("continue", [12])])
def test_the_checkpoints_of_raft(llama: Path, optimizer: str, sizes: list[int]) -> None:
    values = {
        "model": {"path": str(llama / "policy")},
        "data": {"path": "p.jsonl", "max_prompt_length": 256},
        "raft": {"optimizer": optimizer},
    }
    rows = dict(Estimate(build(RaftConfig, values), BUNDLE, 256, 8, for_gpu=True).describe_memory())
    found = [rows[name].partition(",")[0] for name in ("one checkpoint", "stop during training") if name in rows]
    assert found == [f"{size * PARAMS / 2**30:.2f} GiB" for size in sizes]


def test_a_dry_run_looks_for_the_columns_of_rewards(tmp_path: Path) -> None:
    (tmp_path / "p.jsonl").write_text('{"prompt": "the king"}\n')
    policy, data = write_policy_run(tmp_path / "sft"), {"path": str(tmp_path / "p.jsonl")}
    with pytest.raises(DataError, match="'rouge' needs the column reference"):
        dry_run(ppo_config(policy, [{"type": "rouge"}], data=data), 1)
