"""`rlhf merge-lora`: the merged model is base + adapter as PEFT computes it, what cannot be merged is refused with one
clear message, and later stages find all that they read."""

from __future__ import annotations

import io
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import huggingface_hub.constants
import pytest
import torch
from peft import AutoPeftModelForCausalLM, PeftModel, PromptTuningConfig, get_peft_model
from peft import LoraConfig as PeftLoraConfig
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoModelForSequenceClassification, AutoTokenizer, GenerationConfig

from rlhf_cli.common.files import digest_tree, write_json
from rlhf_cli.common.notices import was_raised
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.errors import ModelError, RunFailed
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.load import auto_class, grow_embeddings, load_policy, new_model, read_config
from rlhf_cli.models.lora.adapter import add_lora, load_adapter, save_adapter
from rlhf_cli.models.save import save_model
from rlhf_cli.options.schema import LoraConfig, MergeConfig, MergeLoraConfig, ModelConfig, ProgressConfig
from rlhf_cli.stages import merge_lora
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training import merge as merging
from rlhf_cli.training.merge import find_inputs
from tests.support.reward_models import write_run
from tests.support.tiny_models import noisy, small_config, tiny_model, tiny_tokenizer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # PEFT about tied embeddings and Conv1D

IDS = torch.tensor([[5, 6, 7, 8, 9, 10, 2, 11]])
ADAPTER = "adapter_model.safetensors"
DOWN = "base_model.model.model.layers.{}.mlp.down_proj.lora_{}.weight"
REWARD = {"mean": -1.25, "std": 0.5, "type": "labels", "labels": ["happy", "sad"]}


# --- bases and adapters, by transformers and PEFT alone where it matters


def save_base(directory: Path, arch: str = "llama", tie: bool = False, dtype: torch.dtype = torch.float32) -> Path:
    """A tiny random causal LM."""
    model = tiny_model(arch, tie).to(dtype)
    save_model(model.config, dict(model.state_dict()), directory, tiny_tokenizer())
    return directory


def read(directory: Path, dtype: torch.dtype = torch.float32) -> Any:
    """A causal LM or a classifier."""
    return auto_class(read_config(directory)).from_pretrained(directory, dtype=dtype)


def classifier_on(base: Path, num_labels: int = 1) -> Any:
    """A sequence classifier on the weights of a causal LM, its head random."""
    torch.manual_seed(3)
    model = AutoModelForSequenceClassification.from_pretrained(base, num_labels=num_labels, dtype=torch.float32)
    noisy(model.score, 5)
    return model.eval()


def save_peft(directory: Path, base: Any, save: dict[str, Any] | None = None, **settings: Any) -> Any:
    """A random adapter in `directory`. Returns base + adapter in eval mode."""
    targets = ["c_attn", "c_fc"] if base.config.model_type == "gpt2" else ["q_proj", "v_proj", "down_proj"]
    options: dict[str, Any] = {"r": 4, "lora_alpha": 8, "target_modules": targets} | settings
    wrapped = get_peft_model(base, PeftLoraConfig(init_lora_weights=False, **options))
    generator = torch.Generator().manual_seed(7)
    with torch.no_grad():
        for parameter in wrapped.parameters():
            if parameter.requires_grad:  # trained copies start as the base's values
                parameter.add_(0.1 * torch.randn(parameter.shape, generator=generator))
    wrapped.peft_config["default"].init_lora_weights = True  # as if it had been trained from the usual start
    wrapped.save_pretrained(str(directory), **{"save_embedding_layers": False, **(save or {})})
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = "{{ x }}"
    tokenizer.save_pretrained(directory)
    return wrapped.eval()


def request(adapter: Path, **options: Any) -> MergeLoraConfig:
    return MergeLoraConfig(merge=MergeConfig(adapter=str(adapter), **options), logging=ProgressConfig("lines"))


def run(run_dir: Path, adapter: Path, **options: Any) -> str:
    """The stage as a worker runs it. Returns what was said."""
    run_dir.mkdir(exist_ok=True)
    said = io.StringIO()
    merge_lora.run(request(adapter, **options), run_dir, RankProcess(0, 1, said, StopListener(run_dir, 0)))
    return said.getvalue()


def merge(folder: Path, **options: Any) -> Path:
    """Merge the adapter of this folder. Returns the directory of the merged model."""
    run(folder / "merged", folder / "adapter", **options)
    return folder / "merged" / "model"


def weights(directory: Path) -> dict[str, Tensor]:
    return {k: v for file in sorted(directory.glob("*.safetensors")) for k, v in load_file(file).items()}


@torch.no_grad()
def logits(model: Any, ids: Tensor = IDS) -> Tensor:
    return model(input_ids=ids, use_cache=False).logits.float()


def assert_same(merged: Path, wrapped: Any, ids: Tensor = IDS, tolerance: float = 1e-4) -> None:
    """x(W + BA) and xW + xBA round differently, by the kernels of the CPU."""
    torch.testing.assert_close(logits(read(merged), ids), logits(wrapped, ids), rtol=tolerance, atol=tolerance)


# --- merged = base + adapter, for every kind of adapter that is not refused


def test_policy(tmp_path: Path) -> None:
    base = save_base(tmp_path / "base", "qwen3")
    wrapped = save_peft(tmp_path / "adapter", read(base))
    model = merge(tmp_path, max_shard_size="30KB")
    assert len(list(model.glob("*.safetensors"))) > 2
    assert weights(model).keys() == weights(base).keys(), "the names that other tools know"
    assert_same(model, wrapped)
    assert (logits(read(base)) - logits(wrapped)).abs().max() > 0.1
    assert AutoTokenizer.from_pretrained(model).chat_template == "{{ x }}"
    assert GenerationConfig.from_pretrained(model).eos_token_id == tiny_tokenizer().eos_token_id


@pytest.mark.parametrize(
    ("arch", "names"), [("llama", ["LABEL_0"]), ("gpt2", ["LABEL_0", "LABEL_1"]), ("llama", ["b", "a"])]
)
def test_reward_model_keeps_its_head(arch: str, names: list[str], tmp_path: Path) -> None:
    """On a causal LM; with names of its own the base is a classifier, whose head the adapter leaves alone."""
    base, is_named = classifier_on(save_base(tmp_path / "base", arch), len(names)), "a" in names
    if is_named:
        base.config.id2label = dict(enumerate(names))
        base.save_pretrained(tmp_path / "base")
    wrapped = save_peft(tmp_path / "adapter", base, task_type=None if is_named else "SEQ_CLS")
    model = merge(tmp_path)
    assert_same(model, wrapped)
    assert "lm_head.weight" not in weights(model)
    assert list(read_config(model).id2label.values()) == names


PATTERNS = {"alpha_pattern": {"v_proj": 3.0, "^model.layers.0.self_attn.q_proj": 1}, "rank_pattern": {"q_proj": 2}}


@pytest.mark.parametrize(
    ("settings", "tied"),
    [
        ({"use_rslora": True, **PATTERNS}, None),
        ({"target_modules": ["lm_head", "q_proj"], "modules_to_save": ["embed_tokens", "norm"]}, None),
        # of a base with tied embeddings; tied: whether the merged ones still are
        ({"modules_to_save": ["embed_tokens"]}, False),
        ({"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}, True),
        ({"target_modules": ["lm_head"]}, False),
        ({"target_modules": ["embed_tokens"], "ensure_weight_tying": True}, True),
        ({}, True),
    ],
)
def test_settings_and_tied_embeddings(settings: dict[str, Any], tied: bool | None, tmp_path: Path) -> None:
    wrapped = save_peft(tmp_path / "adapter", read(save_base(tmp_path / "base", tie=tied is not None)), **settings)
    model = merge(tmp_path)
    assert_same(model, wrapped)
    assert ("lm_head.weight" not in weights(model)) == read_config(model).tie_word_embeddings == bool(tied)


def train(model: Any) -> dict[str, Tensor]:
    """Take two steps on everything trainable (A has no gradient while B is zero). Returns that, tied names with one and
    the same tensor, as the engine gathers them."""
    enable_loss(model)
    before = {n: p.detach().clone() for n, p in model.named_parameters()}
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.02)
    for _ in range(2):
        optimizer.zero_grad()
        model(input_ids=IDS[:, :-1], targets=IDS[:, 1:]).backward()
        optimizer.step()
    assert all(torch.equal(p, before[n]) != p.requires_grad for n, p in model.named_parameters())
    return {n: p.detach() for n, p in model.state_dict(keep_vars=True).items() if p.requires_grad}


@pytest.mark.parametrize(
    ("arch", "tie", "learnt"),
    [("llama", False, False), ("gpt2", True, True), ("gpt_neox", False, True), ("qwen3", True, True)],
)
def test_our_own_adapters_with_new_tokens(arch: str, tie: bool, learnt: bool, tmp_path: Path) -> None:
    """Rows that are not learnt, such as a pad token's, are made again by whoever loads the adapter."""
    base, adapter, tokenizer = save_base(tmp_path / "base", arch, tie), tmp_path / "adapter", tiny_tokenizer()
    tokenizer.add_tokens(["    ", "\n\n"])
    load = lambda: load_policy(ModelConfig(), base, torch.float32, num_tokens=len(tokenizer))
    lora = LoraConfig(enabled=True, r=4, alpha=8.0, dropout=0.3)
    wrapped = add_lora(load(), lora, train_embeddings=learnt)
    ids = torch.cat([IDS, torch.tensor([[len(tokenizer) - 2, len(tokenizer) - 1]])], dim=1)
    assert torch.equal(logits(wrapped, ids), logits(load(), ids)), "an adapter starts as the identity"
    trained = train(wrapped.train())
    copies = {n for n, p in wrapped.named_parameters() if p.requires_grad and "lora_" not in n}
    assert len(copies) == (0 if not learnt else 1 if tie else 2)
    tokenizer.chat_template = "{{ x }}"
    save_adapter(wrapped, trained, adapter, tokenizer, str(base))
    assert not (adapter / "README.md").exists()
    config = json.loads((adapter / "adapter_config.json").read_text())
    assert [config[name] for name in ("base_model_name_or_path", "lora_dropout")] == [str(base), 0.3]
    wanted = logits(wrapped.eval(), ids)
    assert torch.equal(logits(PeftModel.from_pretrained(load(), str(adapter)), ids), wanted)
    assert torch.equal(logits(load_adapter(load(), adapter), ids), wanted)
    if not learnt:  # PEFT makes other rows for the new tokens
        alone = AutoPeftModelForCausalLM.from_pretrained(adapter)
        assert torch.equal(logits(alone)[..., :-2], logits(wrapped)[..., :-2])

    model = merge(tmp_path)
    assert_same(model, wrapped, ids)
    config = read_config(model)
    assert config.vocab_size == len(tokenizer) == len(AutoTokenizer.from_pretrained(model))
    assert config.tie_word_embeddings == tie


def test_a_padded_vocabulary_that_peft_cut(tmp_path: Path) -> None:
    """resize_token_embeddings(len(tokenizer)) on a model with spare rows; PEFT then saves the embeddings themselves."""
    wide, num_tokens = read(save_base(tmp_path / "base")), len(tiny_tokenizer())
    grow_embeddings(wide, 64)
    wide.save_pretrained(tmp_path / "base")
    wide.resize_token_embeddings(num_tokens)
    wrapped = save_peft(tmp_path / "adapter", wide, save={"save_embedding_layers": True})
    model = merge(tmp_path)
    assert read_config(model).vocab_size == num_tokens < 64
    assert_same(model, wrapped)


def test_arithmetic_is_fp32_and_the_result_is_rounded_once(tmp_path: Path) -> None:
    base = save_base(tmp_path / "base", dtype=torch.bfloat16)
    save_peft(tmp_path / "adapter", read(base, torch.bfloat16))
    name = "model.layers.1.self_attn.q_proj"
    factors = load_file(tmp_path / "adapter" / ADAPTER)
    a, b = (factors[f"base_model.model.{name}.lora_{side}.weight"].float() for side in "AB")
    exact = weights(base)[f"{name}.weight"].float() + 2.0 * b @ a  # alpha / r = 8 / 4
    model = merge(tmp_path)
    assert {t.dtype for t in weights(model).values()} == {read_config(model).dtype} == {torch.bfloat16}
    assert torch.equal(weights(model)[f"{name}.weight"], exact.bfloat16())
    full = weights(merge(tmp_path, output_dtype="fp32"))
    assert {t.dtype for t in full.values()} == {torch.float32}
    torch.testing.assert_close(full[f"{name}.weight"], exact, rtol=1e-6, atol=1e-6)


def test_a_base_that_transformers_stores_otherwise_than_it_computes(tmp_path: Path) -> None:
    """Its experts are one tensor in memory, and one each in the file."""
    config = small_config("mixtral", vocab_size=len(tiny_tokenizer()))
    noisy(new_model(config, torch.float32, 0)).save_pretrained(tmp_path / "base")
    wrapped = save_peft(tmp_path / "adapter", read(tmp_path / "base"), target_modules=["q_proj", "v_proj"])
    model = merge(tmp_path)
    assert_same(model, wrapped)
    assert weights(model).keys() == weights(tmp_path / "base").keys()


# --- what is refused, before anything but the manifest is written


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return save_base(tmp_path / "base")


@pytest.fixture
def adapter(tmp_path: Path, base: Path) -> Path:
    save_peft(tmp_path / "adapter", read(base))
    return tmp_path / "adapter"


def refused(adapter: Path, **options: Any) -> str:
    """The message of a merge that must fail and leave nothing behind."""
    run_dir = adapter.parent / "merged"
    with pytest.raises(ModelError) as caught:
        run(run_dir, adapter, **options)
    assert [path.name for path in run_dir.iterdir()] == ["manifest.json"]
    return str(caught.value)


def change_json(path: Path, **changes: Any) -> None:
    write_json(path, json.loads(path.read_text()) | changes)


def change_weights(file: Path, change: Callable[[dict[str, Tensor]], dict[str, Tensor]]) -> None:
    save_file(change(load_file(file)), file, {"format": "pt"})


@pytest.mark.parametrize(
    ("damage", "told"),
    [
        (lambda ws: {k: w for k, w in ws.items() if k != DOWN.format(0, "B")}, "does not fit its base"),
        (lambda ws: ws | {DOWN.format(7, "A"): torch.ones(3)}, "for model.layers.7"),
        (lambda ws: {k: w * float("nan") for k, w in ws.items()}, "computes nan: one of the two has weights that"),
        ({"rank_pattern": {"down_proj": "x"}}, "does not fit its base"),
        ({"peft_type": "NONE"}, "adapter_config.json is not a valid"),
        ("no tensors", "adapter_model.safetensors is corrupt"),
    ],
)
def test_damaged_adapters(damage: Any, told: str, adapter: Path) -> None:
    if isinstance(damage, str):
        (adapter / ADAPTER).write_text(damage)
    elif isinstance(damage, dict):
        change_json(adapter / "adapter_config.json", **damage)
    else:
        change_weights(adapter / ADAPTER, damage)
    assert told in refused(adapter)


def test_pickles_are_read_if_allowed_but_never_run(tmp_path: Path, base: Path) -> None:
    """Of an adapter without a tokenizer: the base's is taken."""
    adapter = tmp_path / "adapter"
    wrapped = save_peft(adapter, read(base), save={"safe_serialization": False})
    for file in adapter.glob("tokenizer*"):
        file.unlink()
    assert not (adapter / ADAPTER).exists()
    model = merge(tmp_path, allow_pickle=True, base=str(base))
    assert AutoTokenizer.from_pretrained(model).get_vocab() == tiny_tokenizer().get_vocab()
    assert_same(model, wrapped)
    shutil.rmtree(tmp_path / "merged")
    torch.save({"x": print}, adapter / "adapter_model.bin")
    assert "holds more than tensors" in refused(adapter, allow_pickle=True)


def test_other_adapters_and_bases(tmp_path: Path, base: Path, adapter: Path) -> None:
    """Prompt tuning; a base of another kind, of another vocabulary, and a quantised one."""
    tuned = get_peft_model(read(base), PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))
    tuned.save_pretrained(str(tmp_path / "prompt"))
    assert "changes no weights" in refused(tmp_path / "prompt")
    classifier_on(base).save_pretrained(tmp_path / "rm")
    change_json(adapter / "adapter_config.json", task_type="CAUSAL_LM")
    assert "is a LlamaForSequenceClassification" in refused(adapter, base=str(tmp_path / "rm"))
    words, vocabulary = save_base(tmp_path / "words"), tiny_tokenizer().get_vocab()
    model = json.loads((words / "tokenizer.json").read_text())["model"]
    model["vocab"] = {name if i < 3 else f"{name}'": i for name, i in vocabulary.items()}
    change_json(words / "tokenizer.json", model=model)
    told = f"{len(vocabulary) - 3} of its {len(vocabulary)} tokens are missing or have other ids"
    assert told in refused(adapter, base=str(words))
    change_json(base / "config.json", quantization_config={"load_in_4bit": True})
    assert "is quantized" in refused(adapter)
    change_json(base / "config.json", quantization_config={"quant_method": "mxfp4"})
    assert "merge.output_dtype=bf16" in refused(adapter)


# --- the stage


def adapter_run(run_dir: Path, base_run: Path, reward: dict[str, Any] | None = None) -> Any:
    """A finished run of LoRA on the model of another run. Returns base + adapter."""
    base, task, kind = base_run / "model", "causal_lm", "CAUSAL_LM"
    model = read(base)
    if reward is not None:
        model, task, kind = classifier_on(base, 2), "sequence_classification", "SEQ_CLS"
    wrapped = save_peft(run_dir / "model", model, task_type=kind)
    made_from = {"base_model": str(base_run), "base_digest": digest_tree(base)}
    write_run(run_dir, "adapter", task, template="hh", reward=reward, **made_from)
    return wrapped


@pytest.fixture
def base_run(tmp_path: Path) -> Path:
    save_base(tmp_path / "sft" / "model")
    return write_run(tmp_path / "sft", "policy", "causal_lm", template="hh")


def test_a_chain_of_two_adapters_with_all_that_later_stages_read(
    tmp_path: Path, base_run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """sft's adapter, merged; a reward model's adapter on that; tried; merged. Every base is found by itself."""
    lora, policy = tmp_path / "lora", tmp_path / "merged"
    wrapped = adapter_run(lora, base_run)
    said = run(policy, lora)
    manifest = read_manifest(policy)
    assert (manifest["stage"], manifest["status"], manifest["template"]) == ("merge-lora", "complete", "hh")
    assert manifest["output"] == {"kind": "policy", "task": "causal_lm", "path": "model", "format": "hf"}
    assert manifest["base_model"] == str(base_run)
    assert manifest["parents"] == [
        {"role": "adapter", "run_dir": str(lora), "digest": digest_tree(lora / "model")},
        {"role": "base", "run_dir": str(base_run), "digest": digest_tree(base_run / "model")},
    ]
    assert manifest["finished"]
    assert manifest["metrics"]["layers_merged"] == 6.0  # three modules in each of two blocks
    assert (manifest["metrics"]["tensors_merged"], manifest["metrics"]["shards"]) == (6.0, 1.0)
    assert 0 < manifest["metrics"]["max_abs_difference"] < 1e-4
    assert manifest["verification"].keys() == {"max_abs_difference", "max_logit", "inputs", "seconds"}
    assert manifest["verification"]["max_abs_difference"] == manifest["metrics"]["max_abs_difference"]
    assert "LlamaForCausalLM, 6 layers change" in said
    assert "keeps 100.0% of the adapter" in said
    assert_same(policy / "model", wrapped)

    rm_lora, rm = tmp_path / "rm_lora", tmp_path / "rm"
    wrapped = adapter_run(rm_lora, policy, REWARD)
    before = digest_tree(tmp_path)
    merge_lora.dry_run(request(rm_lora, output_dtype="bf16"), 1)
    tried = " ".join(capsys.readouterr().out.split())
    assert digest_tree(tmp_path) == before
    said = run(rm, rm_lora / "model", output_dtype="bf16")
    manifest, config = read_manifest(rm), read_config(rm / "model")
    assert (manifest["output"]["kind"], manifest["reward"], config.reward) == ("reward", REWARD, REWARD)
    assert [parent["run_dir"] for parent in manifest["parents"]] == [str(rm_lora), str(policy)]
    for words in ("LlamaForSequenceClassification, 6 layers change", "bfloat16"):
        assert words in tried
        assert words in said
    assert config.id2label == {0: "happy", 1: "sad"}
    assert manifest["metrics"]["tensors_merged"] == 7.0  # with the head
    assert {t.dtype for t in weights(rm / "model").values()} == {torch.bfloat16}
    assert_same(rm / "model", wrapped, tolerance=0.05)
    assert 1e-5 < manifest["metrics"]["max_abs_difference"] < 0.05, "the rounding of bf16 is recorded as it is"

    change_weights(base_run / "model" / "model.safetensors", lambda ws: ws | {"model.norm.weight": torch.ones(32)})
    for place in (lora, lora / "model"):  # the run is found from its model, too
        with pytest.raises(ModelError, match="is not the model that"):
            run(tmp_path / "late", place)


def test_the_manifest_counts_shards_and_reports_a_skipped_verification(tmp_path: Path, adapter: Path) -> None:
    model = merge(tmp_path, verify="never", max_shard_size="30KB")
    manifest = read_manifest(model.parent)
    assert manifest["verification"] == {"skipped": "merge.verify=never"}
    index = json.loads((model / "model.safetensors.index.json").read_text())
    assert manifest["metrics"]["shards"] == len(set(index["weight_map"].values())) > 1


def test_a_reward_adapter_with_a_plain_template_gets_the_scoring_one(tmp_path: Path, base_run: Path) -> None:
    """Release 0.1.0 saved the template without the EOS token at which the score is read."""
    adapter_run(tmp_path / "adapter", base_run, REWARD)
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = TEMPLATES["hh"].jinja
    tokenizer.save_pretrained(tmp_path / "adapter" / "model")
    chat = [{"role": "user", "content": "Speak."}, {"role": "assistant", "content": "ay"}]
    plain = tokenizer.apply_chat_template(chat, tokenize=False)
    assert not plain.endswith(tokenizer.eos_token)
    merged = AutoTokenizer.from_pretrained(merge(tmp_path))
    assert merged.apply_chat_template(chat, tokenize=False) == plain + tokenizer.eos_token


@pytest.mark.parametrize(("dtype", "warns"), [("bf16", True), ("fp32", False)])
def test_a_shift_of_the_scores_by_rounding_is_reported(dtype, warns, tmp_path, base_run):
    adapter_run(tmp_path / "adapter", base_run, REWARD | {"std": 1e-3})
    merge(tmp_path, output_dtype=dtype)
    assert was_raised("rounded_adapter") == warns


def test_the_verdict_stays_only_with_the_base_that_it_was_measured_on(tmp_path: Path, base_run: Path) -> None:
    adapter_run(tmp_path / "adapter", base_run, REWARD | {"verdict": {"text": "It is better than chance."}})
    copy = str(shutil.copytree(base_run / "model", tmp_path / "copy"))

    def has_verdict(**options: Any) -> bool:
        return "verdict" in find_inputs(request(tmp_path / "adapter", **options).merge).manifest["reward"]

    assert has_verdict(base=copy)
    change_json(tmp_path / "adapter" / "manifest.json", base_digest=None)  # as after training on a Hub id
    assert has_verdict()
    assert not has_verdict(base=copy)
    change_json(tmp_path / "adapter" / "model" / "adapter_config.json", revision="v1")
    assert has_verdict()
    assert not has_verdict(base=read_manifest(tmp_path / "adapter")["base_model"]), "that is the default revision"


def test_a_merge_that_went_wrong_is_not_published(
    tmp_path: Path, base_run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    merged, lora = tmp_path / "merged", tmp_path / "lora"
    adapter_run(lora, base_run)
    with monkeypatch.context() as patched:
        for factor, difference in ((float("nan"), "nan"), (1.01, r"0\.\d+")):
            patched.setattr(
                "rlhf_cli.training.merge.on_disk", lambda tensor, dtype, directory, factor=factor: factor * tensor
            )
            with pytest.raises(RunFailed, match=rf"differs from base \+ adapter by {difference}, "):
                run(merged, lora)
            assert not (merged / "model").exists()
            assert read_manifest(merged)["output"] is None
        assert "not compared" in run(tmp_path / "unchecked", lora, verify="never")
    with monkeypatch.context() as patched:
        patched.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1))
        with pytest.raises(RunFailed, match=r"the merged model.*: needs \d+\.\d+ MB"):
            run(merged, lora)
    (merged / ".model.tmp").mkdir()  # of a merge that was killed
    run(merged, lora)
    assert read_manifest(merged)["status"] == "complete"
    assert {path.name for path in merged.iterdir()} == {".progress", "manifest.json", "model"}


@pytest.mark.parametrize(("in_bf16", "in_fp32"), [(1.0, 0.0), (1.0, 1.0), (float("inf"), 0.0)])
def test_fp32_decides_where_rounded_activations_exceed_the_limit(in_bf16, in_fp32, tmp_path, monkeypatch):
    """The merged model's logits are off by these fractions of the largest. An overflow is no rounding."""
    base = save_base(tmp_path / "base", dtype=torch.bfloat16)
    save_peft(tmp_path / "adapter", read(base))
    exact = merging.logits

    def rounded(model, ids):
        found = exact(model, ids)
        if isinstance(model, PeftModel):
            return found
        return found + found.abs().max() * (in_bf16 if model.dtype == torch.bfloat16 else in_fp32)

    monkeypatch.setattr(merging, "logits", rounded)
    if (in_bf16, in_fp32) == (1.0, 0.0):
        assert {tensor.dtype for tensor in weights(merge(tmp_path)).values()} == {torch.bfloat16}
        assert read_manifest(tmp_path / "merged")["verification"]["activations"] == "fp32"
    else:
        with pytest.raises(RunFailed, match="rounding does not explain"):
            merge(tmp_path)


def test_an_adapter_that_repeats_layers_is_rejected(tmp_path, base):
    save_peft(tmp_path / "adapter", read(base), layer_replication=[(0, 2), (1, 2)])
    assert "layer_replication" in refused(tmp_path / "adapter")


def test_a_base_from_the_hubs_cache(tmp_path: Path, base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    commit, repository = "0123456789abcdef0123456789abcdef01234567", tmp_path / "hub" / "models--some--model"
    shutil.copytree(base, repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    wrapped = save_peft(tmp_path / "adapter", read(base))
    change_json(tmp_path / "adapter" / "adapter_config.json", base_model_name_or_path="some/model")
    assert_same(merge(tmp_path), wrapped)
    assert read_manifest(tmp_path / "merged")["parents"][1] == {"role": "base", "path": "some/model", "digest": None}
    with pytest.raises(ModelError, match="not in the local cache, and a dry run downloads"):
        merge_lora.dry_run(request(tmp_path / "adapter", base="other/model"), 1)
