"""The models of PPO: what starts from what, hydra against models that stand alone, saving, resuming, refusals."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.options.schema import LoadedModelConfig
from rlhf_cli.training.plan.rl.memory import Estimate
from rlhf_cli.training.plan.rl.sources import find_critic, token_mismatch
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from tests.support.data_tokenizers import byte_bpe
from tests.support.ppo_models import (
    ppo_config,
    random_texts,
    write_adapter_run,
    write_policy_run,
    write_reward_run,
)
from tests.support.ppo_updates import naive_logprobs, naive_values
from tests.support.reward_models import write_encoder, write_run
from tests.support.tiny_models import tiny_model

pytestmark = pytest.mark.distributed
READ = "tests.support.ppo_models:open_train_read"
LORA: dict[str, Any] = {"enabled": True, "r": 2}
HYDRA: dict[str, Any] = {"lora": LORA, "sharing": "hydra"}


def test_full_models_as_transformers_reads_them(run_on_ranks: Any, tmp_path: Path) -> None:
    """The critic is one that somebody names: it goes on with its head and scale. The last layers are trained."""
    policy, reward = write_policy_run(tmp_path / "sft"), write_reward_run(tmp_path / "rm")
    trained = write_reward_run(tmp_path / "ppo") / "model"
    stored = json.loads((trained / "config.json").read_text())
    (trained / "config.json").write_text(json.dumps(stored | {"score_scale": [2.0, -3.0]}))
    config = ppo_config(
        policy, [{"path": str(reward)}], 3, frozen="offload", critic=str(trained), critic_lr=5e-3,
        model={"trainable": {"mode": "last_layers", "last_layers": 1}},
    )  # fmt: skip
    found = run_on_ranks(2, READ, run_dir=str(tmp_path / "run"), config=config, steps=1)
    exchanges = random_texts(seed=1)
    logprobs = naive_logprobs(AutoModelForCausalLM.from_pretrained(policy / "model"), exchanges, 1.0)
    values = naive_values(AutoModelForSequenceClassification.from_pretrained(trained), exchanges)
    for before, _, after in found:
        np.testing.assert_array_equal(before["policy"], before["reference"])
        for name in ("reference", "scores"):
            np.testing.assert_array_equal(before[name], after[name])
        np.testing.assert_allclose(before["policy"], logprobs, atol=5e-6)
        np.testing.assert_allclose(before["values"], torch.where(logprobs != 0, 2 * values - 3, 0), atol=5e-6)
    for name, head in (("policy", "model.norm.weight"), ("critic", "score.weight")):
        trained_names = found[0][1][name].keys()
        assert head in trained_names
        assert all("layers.1." in n or n in ("model.norm.weight", "score.weight") for n in trained_names)


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.exhaustive_cases("False")
def test_saved_models_are_what_was_trained(run_on_ranks: Any, tmp_path: Path, lora: bool) -> None:
    """The last policy, the average of its weights, and the critic."""
    model = tiny_model("gpt2", tie=True)
    model.config.resid_pdrop = 0.1
    policy = write_policy_run(tmp_path / "sft", model)
    reward, run_dir = write_reward_run(tmp_path / "rm", "gpt2"), tmp_path / "ppo"
    config = ppo_config(policy, [{"path": str(reward)}], lora=LORA if lora else {}, ema=0.7)
    _, trained, readings = run_on_ranks(2, READ, run_dir=str(run_dir), config=config, steps=1)[0]

    def saved(name: str, base: Path) -> Any:
        auto, more = AutoModelForCausalLM, {}
        if name == "critic":
            auto, more = AutoModelForSequenceClassification, {"num_labels": 1} if lora else {}
        model = auto.from_pretrained(base / "model" if lora else run_dir / name, **more)
        model = PeftModel.from_pretrained(model, str(run_dir / name)) if lora else model
        return model.eval().requires_grad_(False)

    for name, weights in (("last_policy", trained["policy"]), ("model", trained["average"])):
        model = saved(name, policy)
        named = dict(model.named_parameters())
        for parameter in trained["average"]:  # one name of a tied weight is enough
            np.testing.assert_array_equal(named[parameter].numpy(), weights[parameter], name)
        if name == "last_policy":
            logits = model(input_ids=torch.arange(3, 12)[None]).logits.numpy()
            np.testing.assert_allclose(logits, readings["generating"], atol=1e-5)
    named = dict(saved("critic", reward).named_parameters())
    for name, weight in trained["critic"].items():  # an adapter has no config for the scale of its values
        np.testing.assert_array_equal(named[name].numpy(), weight * (2 if lora and "score" in name else 1))
    AutoTokenizer.from_pretrained(run_dir / "critic")
    if not lora:
        configs = [json.loads((run_dir / name / "config.json").read_text()) for name in ("model", "critic")]
        assert configs[0]["resid_pdrop"] == 0.1, "what it was trained without, others may want"
        assert configs[1]["score_scale"] == [2.0, 0.5]


# --- what starts from what, and what is refused


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Policies, reward models and adapters on sft. _tokens, _hh: with another tokenizer, another template."""
    root = tmp_path_factory.mktemp("made")
    sft = write_policy_run(root / "sft")
    write_policy_run(root / "sft_hh", template="hh")
    write_reward_run(root / "rm")
    write_reward_run(root / "mood", labels=["sad", "happy"])
    byte_bpe().save_pretrained(write_reward_run(root / "rm_tokens") / "model")
    write_reward_run(root / "rm_hh", template="hh")
    write_reward_run(root / "rm_alpaca", template="alpaca")
    write_reward_run(root / "rm_chatml", template="chatml")
    write_adapter_run(root / "lora", sft)
    write_encoder(root / "bert" / "model", ["score"])
    write_run(root / "bert")
    same = write_policy_run(root / "same_template", template="tokenizer")
    tokenizer = AutoTokenizer.from_pretrained(same / "model")
    tokenizer.chat_template = TEMPLATES["none"].jinja
    tokenizer.save_pretrained(same / "model")
    write_adapter_run(root / "lora_moved", write_policy_run(root / "moved"))
    (root / "moved" / "model" / "more.txt").touch()  # the base has changed since the adapter was trained on it
    return root


TOKENS = "has a different tokenizer"
TEMPLATE = "template hh.*data.template=none"
ALONE = HYDRA | {"critic": "policy"}


@pytest.mark.parametrize(
    ("policy", "source", "more", "told"),
    [
        ("moved", "lora_moved", ALONE, "moved.model is not the model that the adapter .*lora_moved"),
        ("sft", "rm", {"ref": "sft_hh"}, f"^ppo.ref: .*{TEMPLATE}"),
        ("sft", "rm", {"ref": "same_template"}, "no error"),
        ("sft", "rm", {"critic": "rm_chatml"}, "no error"),
        ("sft", "rm", {"critic": "rm_hh"}, "no error"),
        ("sft", "rm", {"critic": "rm_alpaca"}, "^ppo.critic: .*template alpaca.*data.template=none"),
        ("sft", "rm_tokens", {"critic": "reward"}, f"^ppo.critic: reward is not possible: .*{TOKENS}"),
        ("sft", "rm", {"generation": {"max_new_tokens": 1020}}, "16 \\+ 1020 = 1036 .* 1024"),
        ("sft", "rm", {"ptx": {"coef": 1.0, "data": {"path": "text.txt", "max_length": 1025}}},
         "^ppo.ptx.data.max_length: 1025 .* 1024"),
    ],
)  # fmt: skip
def test_models_that_do_not_fit_each_other(
    run_on_ranks: Any, made: Path, tmp_path: Path, policy: str, source: str, more: dict[str, Any], told: str
) -> None:
    at = lambda value: str(made / value) if isinstance(value, str) and (made / value).is_dir() else value
    more = {name: at(value) for name, value in more.items()}
    config = ppo_config(made / policy, [{"path": str(made / source)}], **more)
    (message,) = run_on_ranks(1, "tests.support.ppo_models:refused", run_dir=str(tmp_path), config=config)
    assert re.search(told, message), message


def test_which_critic(made: Path) -> None:
    policy, rm = str(made / "sft" / "model"), str(made / "rm" / "model")
    bundle = pretrained_tokenizer_bundle(LoadedModelConfig(path=policy), "none")

    def critic(*sources: Any, **more: Any) -> Any:
        named = [{"path": str(made / s)} if isinstance(s, str) else s for s in sources]
        return find_critic(ppo_config(made / "sft", named, **more), bundle, policy)

    assert critic("rm").path == rm
    assert critic("lora").path == policy, "an adapter does not make a full critic"
    assert "is an adapter; merge it first" in critic("lora").why_not_reward
    assert critic("lora", lora=LORA)[:3] == (str(Path(policy).resolve()), None, str(made / "lora" / "model"))
    assert critic("lora", "rm").path == rm, "the first that fits"
    watched = {"path": str(made / "rm"), "weight": 0.0}
    assert "has weight 0" in critic(watched).why_not_reward
    labelled = critic({"path": str(made / "mood"), "label": "happy"})
    assert (labelled.path, "has 2 labels" in labelled.why_not_reward) == (policy, True)
    assert "cannot become a critic" in critic({"path": str(made / "bert" / "model")}).why_not_reward
    assert critic("rm", critic="policy").path == policy
    assert critic("lora", critic=str(made / "rm")).path == rm
    assert critic("rm", **HYDRA).path == policy
    assert critic("rm", advantage="rloo") is None


def test_tokenizers_are_compared_again_only_after_a_change(made: Path) -> None:
    bundle = pretrained_tokenizer_bundle(LoadedModelConfig(path=str(made / "sft" / "model")), "none")
    question = (bundle, str(made / "rm" / "model"), None, False)
    assert token_mismatch(*question) is None
    with mock.patch("rlhf_cli.training.plan.rl.sources.tokenizer_of", side_effect=AssertionError):
        assert token_mismatch(*question, allows_none=True) is None
    bundle.tokenizer.add_tokens(["<new>"])
    assert "different tokenizer" in token_mismatch(*question)


@pytest.mark.parametrize("hydra", [False, True])
@pytest.mark.exhaustive_cases("False")
def test_weights_take_what_the_estimate_says(run_on_ranks: Any, made: Path, tmp_path: Path, hydra: bool) -> None:
    """With sharing=hydra the base is there once; else there are four models."""
    config = ppo_config(made / "sft", [{"path": str(made / ("lora" if hydra else "rm"))}], **(HYDRA if hydra else {}))
    (found,) = run_on_ranks(1, "tests.support.ppo_models:weight_bytes", run_dir=str(tmp_path), config=config)
    bundle = pretrained_tokenizer_bundle(config.model, "none")
    at_rest = Estimate(config, bundle, 9, 1, for_gpu=False).at_rest
    assert found == pytest.approx(at_rest["policy"] + at_rest["critic"] + at_rest["frozen"], rel=0.05)
