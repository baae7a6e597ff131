"""Reward models in the layouts of OpenRLHF, LLaMA-Factory, TRL and DeepSpeed-Chat, and tensors that are not used."""

import json
import shutil
import sys

import pytest
import torch
from huggingface_hub import constants
from huggingface_hub.errors import LocalEntryNotFoundError
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoModelForSequenceClassification, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from rlhf_cli.data.rows import Message
from rlhf_cli.distributed.engine import sharded_loading
from rlhf_cli.errors import ModelError
from rlhf_cli.models.heads import foreign_head
from rlhf_cli.models.heads.reward_head import (
    continues_head,
    describe_stored_head,
    load_reward_model,
    read_reward_config,
)
from rlhf_cli.models.load import load_policy
from rlhf_cli.models.lora import load_adapter
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import DeepspeedConfig, MergeConfig, MergeLoraConfig, ModelConfig
from rlhf_cli.reporting.display import Display
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages import merge_lora
from rlhf_cli.store.artifacts import find, find_readable
from rlhf_cli.training.merge import find_inputs, write_merged_model

WEIGHT = torch.linspace(-1, 1, 16)[None]
BIAS = 0.75
VALUE_HEAD = {"v_head.summary.weight": WEIGHT, "v_head.summary.bias": torch.tensor([BIAS])}
RENDERED = [3, 1, 5, 4, 1, 5]  # hi </s> \n good </s> \n
OPENRLHF = {"architectures": ["RewardModel"], "mean": 2.0, "std": 4.0, "normalize_reward": True}
# By layout: the backbone's prefix, further tensors, changes of config.json, the tokens that are read, and the bias.
LAYOUTS = {
    "openrlhf": ("model.", {"score.weight": WEIGHT}, OPENRLHF | {"value_head_prefix": "score"}, 5, 0),
    "openrlhf_old": ("model.", {"value_head.weight": WEIGHT}, OPENRLHF, 5, 0),
    "openrlhf_named": ("model.", {"rm.weight": WEIGHT}, OPENRLHF | {"value_head_prefix": "rm"}, 5, 0),
    "renamed": ("model.", {"score.weight": WEIGHT}, {"architectures": ["LlamaForSequenceClassification"]}, 6, 0),
    "beside_lm": ("model.", {"score.weight": WEIGHT}, {}, 6, 0),
    "llama_factory": ("model.", {}, {}, 6, BIAS),
    "trl": ("model.", VALUE_HEAD, {}, 6, BIAS),
    "trl_prefixed": ("pretrained_model.model.", VALUE_HEAD, {}, 6, BIAS),
    "deepspeed_chat": ("rwtransformer.", {"v_head.weight": WEIGHT}, {"pad_token_id": 5}, 5, 0),
    "deepspeed_chat_old": ("rwtranrsformer.", {"v_head.weight": WEIGHT}, {}, 6, 0),
    "unknown": ("model.", {"regression_head.weight": WEIGHT}, {"architectures": ["LlamaRewardModel"]}, 6, 0),
}
POLICIES = ("beside_lm", "llama_factory", "trl", "trl_prefixed")


def tokenizer():
    vocabulary = {word: i for i, word in enumerate(["<pad>", "</s>", "<unk>", "hi", "good", "\n"])}
    core = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
    core.pre_tokenizer = pre_tokenizers.Split(" ", "removed")
    made = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>", pad_token="<pad>")
    made.chat_template = "{% for m in messages %}{{ m.content + '</s>\\n ' }}{% endfor %}"
    return made


def language_model():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    ids = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    return LlamaForCausalLM(LlamaConfig(vocab_size=6, initializer_range=0.3, **sizes, **ids)).eval()


def expected(backbone, num_tokens, weight=WEIGHT):
    return (backbone(torch.tensor([RENDERED[:num_tokens]])).last_hidden_state[0, -1] @ weight[0]).item()


def stored(folder, layout=None, extra=None, **settings):
    """A causal LM, or a reward model on its backbone."""
    model = language_model()
    model.config.architectures = ["LlamaForCausalLM"]
    model.config.save_pretrained(folder)
    tokenizer().save_pretrained(folder)
    prefix, head, changes, _, _ = LAYOUTS.get(layout, ("model.", {}, {}, 0, 0))
    tensors = {prefix + name: tensor for name, tensor in model.model.state_dict().items()}
    tensors["lm_head.weight"] = model.lm_head.weight.data
    save_file({name: t.clone() for name, t in (tensors | head | (extra or {})).items()}, folder / "model.safetensors")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | changes | settings))
    if layout == "llama_factory":
        save_file(VALUE_HEAD, folder / "value_head.safetensors")
    return folder


def adapter(folder, base, task=None, extra=None):
    """Save an adapter on `base`, and return its backbone."""
    settings = LoraConfig(r=2, lora_alpha=6, target_modules=["v_proj"], init_lora_weights=False)
    model = get_peft_model(language_model(), settings)
    model.save_pretrained(folder)
    changes = {"base_model_name_or_path": str(base), "task_type": task}
    file = folder / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    file = folder / "adapter_model.safetensors"
    more = {f"base_model.model.{name}": tensor for name, tensor in (extra or {}).items()}
    save_file({name: tensor.clone() for name, tensor in (load_file(file) | more).items()}, file)
    return model.base_model.model.model


def score(path, **options):
    return open_reward(path, device="cpu", **options).score(["hi"], ["good"])[0]


def score_of(ids):
    return (language_model().model(torch.tensor([ids])).last_hidden_state[0, -1] @ WEIGHT[0]).item()


def start_head(path, labels=None):
    return load_reward_model(ModelConfig(), path, torch.float32, labels, 0).score.weight


def merged(folder, run_dir, **options):
    settings = MergeConfig(adapter=str(folder), **options)
    run_dir.mkdir()
    write_merged_model(find_inputs(settings), settings, run_dir, Display(sys.stdout, "none", "merge-lora"))
    return run_dir / "model"


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_model_scores_as_in_its_tool_and_is_saved_as_a_plain_classifier(layout, tmp_path):
    path = stored(tmp_path / "theirs", layout)
    *_, num_tokens, bias = LAYOUTS[layout]
    value = expected(language_model().model, num_tokens)
    assert score(path) == pytest.approx(value + bias, abs=1e-5)

    assert continues_head(str(path)) == (layout not in POLICIES)
    if layout in POLICIES:
        assert torch.equal(start_head(path), start_head(stored(tmp_path / "plain")))
        assert "not used" in describe_stored_head(str(path))
        return
    model = load_reward_model(ModelConfig(), path, torch.float32, None, 0)
    save_model(model.config, dict(model.state_dict()), tmp_path / "ours", tokenizer())
    plain = AutoModelForSequenceClassification.from_pretrained(tmp_path / "ours")
    assert torch.equal(plain.score.weight, WEIGHT)
    assert expected(plain.model, num_tokens) == pytest.approx(value, abs=1e-5)
    assert find(tmp_path / "ours").head is None
    assert not find(tmp_path / "ours").moments


@pytest.mark.parametrize(
    ("layout", "ending", "ids", "bias"),
    [
        ("llama_factory", "</s>\\n", [3, 4, 1, 5], BIAS),
        ("llama_factory", "", [3, 4], BIAS),
        ("deepspeed_chat_old", " hi <pad>", [3, 4, 3], 0),
        ("unknown", "", [3, 4], 0),
        ("openrlhf", "</s>\\n", [3, 4, 1], 0),
        ("openrlhf", " hi \\n", [3, 4, 3, 1], 0),
    ],
)
def test_the_tool_decides_the_scored_token_with_a_template_file(layout, ending, ids, bias, tmp_path):
    file = tmp_path / "template.jinja"
    closing = f"{{% if m.role == 'assistant' %}}{{{{ '{ending}' }}}}{{% endif %}}"
    file.write_text("{% for m in messages %}{{ ' ' + m.content }}" + closing + "{% endfor %}")
    found = score(stored(tmp_path / "model", layout), template=str(file))
    assert found == pytest.approx(score_of(ids) + bias, abs=1e-5)


@pytest.mark.parametrize(
    ("layout", "template", "last"),
    [("llama_factory", "chatml", "<|im_end|>\n"), ("llama_factory", "hh", "good</s>"), ("unknown", "hh", "good")],
)
def test_the_tool_decides_the_scored_token_with_a_built_in_template(layout, template, last, tmp_path):
    path = stored(tmp_path, layout)
    vocabulary = {token: i for i, token in enumerate(["</s>", "\n", *map(chr, range(32, 127))])}
    core = Tokenizer(models.WordLevel(vocabulary, "?"))
    core.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    characters = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>")
    characters.save_pretrained(path)
    (source,) = open_reward(path, device="cpu", template=template).rewards.sources
    (ids,) = source.reader.inputs([ScoredText((Message("user", "hi"),), "good")]).token_ids
    assert "".join(characters.convert_ids_to_tokens(ids)).endswith(last)


@pytest.mark.parametrize(("layout", "ids"), [("unknown", [3, 4]), ("openrlhf", [3, 4, 5, 1])])
def test_only_openrlhf_ends_raw_text_with_a_space_and_eos(layout, ids, tmp_path):
    path = stored(tmp_path, layout)
    spaced = Tokenizer(models.WordLevel({"<pad>": 0, "</s>": 1, "\n": 2, "a": 3, "b": 4, " ": 5}, "<pad>"))
    spaced.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    PreTrainedTokenizerFast(tokenizer_object=spaced, eos_token="</s>").save_pretrained(path)
    text = "ab\n\n" if layout == "openrlhf" else "ab"
    assert open_reward(path, device="cpu").score(None, [text]) == pytest.approx([score_of(ids)], abs=1e-5)


@pytest.mark.parametrize("is_pickled", [False, True])
def test_a_policy_with_a_value_head_carries_a_classifier(is_pickled, tmp_path):
    base = stored(tmp_path / "base", None if is_pickled else "llama_factory")
    if is_pickled:
        torch.save(VALUE_HEAD, base / "value_head.bin")
    assert not continues_head(str(base))
    assert start_head(base, ["a", "b", "c"]).shape == (3, 16)
    head = torch.cat([WEIGHT, -WEIGHT, 2 * WEIGHT])
    value = expected(adapter(tmp_path / "adapter", base, "SEQ_CLS", {"score.weight": head}), 6)
    found = score(tmp_path / "adapter", type="classifier", label=1)
    assert found == pytest.approx(torch.tensor([value, -value, 2 * value]).log_softmax(0)[1].item(), abs=1e-4)
    result = merged(tmp_path / "adapter", tmp_path / "run")
    assert torch.equal(load_file(result / "model.safetensors")["score.weight"], head)


def test_training_starts_without_the_value_head_of_an_adapter(tmp_path):
    base = stored(tmp_path / "base")
    folder = tmp_path / "adapter"
    adapter(folder, base, "CAUSAL_LM")
    save_file(VALUE_HEAD, folder / "value_head.safetensors")
    assert not continues_head(str(folder))
    model = load_adapter(load_reward_model(ModelConfig(), base, torch.float32, None, 0), folder, is_start=True)
    assert torch.equal(model.score.modules_to_save["default"].weight, start_head(base))


def test_a_pickle_beside_an_adapter_is_a_head_only_if_it_holds_nothing_else(tmp_path):
    folder = tmp_path / "adapter"
    adapter(folder, stored(tmp_path / "base"), "CAUSAL_LM")
    torch.save(VALUE_HEAD, folder / "pytorch_model.bin")
    assert find(folder).head.file == folder / "pytorch_model.bin"
    torch.save(language_model().state_dict(), folder / "pytorch_model.bin")
    assert find(folder).head is None
    assert not (merged(folder, tmp_path / "run", allow_pickle=True) / "value_head.safetensors").exists()


def test_only_a_reward_source_asks_the_hub_for_a_value_head(tmp_path, monkeypatch):
    repository = tmp_path / "models--a--b"
    snapshot = stored(repository / "snapshots" / ("1" * 40))
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(snapshot.name)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    asked = []

    def download(path, name, revision):
        asked.append(name)
        if len(asked) == 1:
            raise LocalEntryNotFoundError("no connection")
        shutil.copy(stored(tmp_path / "remote", "llama_factory") / name, snapshot)

    monkeypatch.setattr(foreign_head, "hf_hub_download", download)
    read_reward_config("a/b")
    assert asked == []
    with pytest.raises(ModelError, match="LocalEntryNotFoundError"):
        read_reward_config("a/b", is_source=True)
    for _ in range(2):
        assert read_reward_config("a/b", is_source=True).score_scale == [1.0, BIAS]
    assert asked == ["value_head.safetensors"] * 2


def test_a_function_takes_the_tokenizer_of_a_policy(tmp_path):
    def last_id(completions, completion_ids, **_):
        return [float(ids[0]) for ids in completion_ids]

    assert score(last_id, tokenizer=str(stored(tmp_path))) == 4


def test_openrlhf_moments_apply_with_normalize(tmp_path):
    value = expected(language_model().model, 5)
    assert score(stored(tmp_path, "openrlhf"), normalize=True) == pytest.approx((value - 2) / 4, abs=1e-5)


def test_only_a_causal_lm_with_a_value_head_is_also_a_policy(tmp_path):
    path = stored(tmp_path / "both", "llama_factory")
    policy = load_policy(ModelConfig(), find(path, "policy").path, torch.float32)
    assert torch.equal(policy.lm_head.weight, language_model().lm_head.weight)
    for layout in ("openrlhf", "deepspeed_chat"):
        with pytest.raises(ModelError, match="reward model"):
            find(stored(tmp_path / layout, layout), "policy")


def test_an_adapter_with_a_value_head_scores_alike_before_and_after_merging(tmp_path):
    folder = tmp_path / "adapter"
    value = expected(adapter(folder, stored(tmp_path / "base"), "CAUSAL_LM"), 6) + BIAS
    torch.save(VALUE_HEAD, folder / "value_head.bin")
    with pytest.raises(ModelError, match=r"value_head\.bin"):
        find_readable(str(folder), "reward")
    with pytest.raises(ModelError, match=r"merge\.allow_pickle"):
        merge_lora.dry_run(MergeLoraConfig(merge=MergeConfig(adapter=str(folder))), 1)
    assert score(merged(folder, tmp_path / "a", allow_pickle=True)) == pytest.approx(value, abs=1e-4)
    save_file(VALUE_HEAD, folder / "value_head.safetensors")
    assert score(folder) == pytest.approx(value, abs=1e-5)


@pytest.mark.parametrize("stores_head", [True, False])
def test_an_openrlhf_adapter_needs_a_head_of_its_own_or_of_its_base(stores_head, tmp_path):
    down = torch.arange(32.0).view(2, 16) / 32
    up = torch.tensor([[0.5, -0.2]])
    extra = {"value_head.lora_A.weight": down, "value_head.lora_B.weight": up}
    folder = tmp_path / "adapter"
    base = stored(tmp_path / "base", None if stores_head else "openrlhf_old")
    backbone = adapter(folder, base, extra=extra | ({"value_head.base_layer.weight": WEIGHT} if stores_head else {}))
    (folder / "config.json").write_text(json.dumps({"value_head_prefix": "value_head", "mean": 1.0, "std": 2.0}))
    value = (expected(backbone, 5, WEIGHT + 3 * up @ down) - 1) / 2
    assert score(folder, normalize=True) == pytest.approx(value, abs=1e-4)
    assert score(merged(folder, tmp_path / "run"), normalize=True) == pytest.approx(value, abs=1e-4)
    adapter(folder, stored(tmp_path / "lm"), extra=extra)
    with pytest.raises(ModelError, match="value_head"):
        score(folder)


@pytest.mark.parametrize(
    ("layout", "name"),
    [
        ("renamed", "score.bias"),
        ("renamed", "v_head.weight"),
        ("renamed", "model.layers.0.self_attn.q_proj.bias"),
        ("openrlhf", "score.bias"),
        ("openrlhf_named", "score.weight"),
        ("llama_factory", "v_head.summary.weight"),
        ("deepspeed_chat", "v_head.bias"),
    ],
)
def test_an_unused_tensor_is_an_error(layout, name, tmp_path):
    tensor = WEIGHT if name.endswith("weight") else torch.ones(1)
    with pytest.raises(ModelError, match=name):
        score(stored(tmp_path, layout, {name: tensor}, id2label={"0": "LABEL_0"}))


def test_harmless_leftovers_are_accepted_and_a_second_head_file_is_not(tmp_path):
    names = ["model.position_ids", "model.pooler.dense.bias", "model.layers.0.attn.masked_bias", "rotary.inv_freq"]
    path = stored(tmp_path, "renamed", {name: torch.ones(1) for name in names}, id2label={"0": "LABEL_0"})
    assert score(path) == pytest.approx(expected(language_model().model, 6), abs=1e-5)
    save_file(VALUE_HEAD, path / "value_head.safetensors")
    with pytest.raises(ModelError, match=r"value_head\.safetensors"):
        score(path)


@pytest.mark.parametrize("name", ["score.bias", "second.weight"])
def test_an_unused_tensor_of_an_adapter_is_an_error(name, tmp_path):
    adapter(tmp_path / "adapter", stored(tmp_path / "base"), "SEQ_CLS", {"score.weight": WEIGHT, name: torch.ones(1)})
    with pytest.raises(ModelError, match=name):
        score(tmp_path / "adapter")


@pytest.mark.distributed
def test_a_sharded_load_keeps_the_head_and_finds_unused_tensors(ranks, tmp_path):
    import deepspeed

    good = stored(tmp_path / f"good{ranks.rank}", "deepspeed_chat")
    bad = stored(tmp_path / f"bad{ranks.rank}", "openrlhf", {"score.bias": torch.ones(1)})
    with sharded_loading(DeepspeedConfig(json={"zero_optimization": {"stage": 3}}), torch.float32):
        model = load_reward_model(ModelConfig(), good, torch.float32, None, 0)
        with pytest.raises(ModelError, match=r"score\.bias"):
            load_reward_model(ModelConfig(), bad, torch.float32, None, 0)
    assert torch.equal(model.score.weight, WEIGHT)
    with deepspeed.zero.GatheredParameters([model.model.embed_tokens.weight]):
        assert torch.equal(model.model.embed_tokens.weight, language_model().model.embed_tokens.weight)
