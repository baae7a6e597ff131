"""A frozen head whose end-of-turn token has duplicates: its rows are trained, and every reader of weights sees them."""

import json
import shutil

import pytest
import torch
from peft import LoraConfig as PeftLoraConfig
from peft import PeftModel, get_peft_model
from torch.testing import assert_close
from transformers import AutoModelForCausalLM

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.distributed.engine import param_groups
from rlhf_cli.errors import ModelError
from rlhf_cli.models.lora import add_lora, load_adapter
from rlhf_cli.models.lora.rows import can_add_rows
from rlhf_cli.models.policy import open_policy
from rlhf_cli.models.token_rows import replace_rows
from rlhf_cli.ops.logprobs import LogitTransform, ReplacedRows, linear_cross_entropy, linear_logprobs
from rlhf_cli.options.schema import LoraConfig, ReadModelConfig
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.supervised import dry_run
from rlhf_cli.training.run.model import untrained_tokens
from tests.support.families import family_model
from tests.support.family_runs import ROWS, ZERO3, FamilyRuns, gradient_norm, logged, run_words, tensors
from tests.support.tiny_models import noisy, small_config
from tests.support.vllm_cases import sent_weights

TWINS = [52, 53, 54]  # rows that the tokenizer does not use
IDS = torch.arange(56)[None]
LORA = ("lora=r16", "optim.lr=0.02")


def with_untrained_end(name, folder, run_on_ranks):
    runs = FamilyRuns(name, folder, run_on_ranks)
    model = runs.load()
    with torch.no_grad():
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight[TWINS] = layer.weight[runs.tokenizer.eos_token_id].clone()
    model.save_pretrained(runs.source)
    return runs


@pytest.fixture(scope="module", params=["llama", "gemma3"])  # untied; tied, scaled and in a wrapper
def runs(request, tmp_path_factory, run_on_ranks):
    return with_untrained_end(request.param, tmp_path_factory.mktemp(request.param), run_on_ranks)


@pytest.fixture(scope="module")
def tied(tmp_path_factory, run_on_ranks):
    return with_untrained_end("qwen3", tmp_path_factory.mktemp("tied"), run_on_ranks)


def output(run_dir):
    return run_dir.with_suffix(".log").read_text()


def logits(model):
    return model(input_ids=IDS, use_cache=False).logits


def stop_probability(runs, model):
    return min(runs.logprobs(model, prompt, response)[-1].exp().item() for prompt, response, _ in ROWS)


def changed_rows(runs, model):
    """For the embeddings and the head, the rows that differ from the base's."""
    base = runs.load()
    pairs = [(m.get_input_embeddings().weight, m.get_output_embeddings().weight) for m in (base, model)]
    return [(before != after).any(1).nonzero()[:, 0].tolist() for before, after in zip(*pairs, strict=True)]


def test_duplicate_zero_and_mean_rows_are_found(monkeypatch):
    monkeypatch.setattr(untrained_tokens, "ROWS_PER_CHUNK", 16)
    weight = 3 + torch.randn(50, 64, generator=torch.Generator().manual_seed(0))  # rows are about 8 from their mean
    weight[1] = weight[40]
    weight[17] = weight[41] + 0.03  # at 0.24
    weight[18] = weight[42] + 0.25  # at 2
    weight[33] = 0
    weight[49] = weight[:49].mean(0)
    assert untrained_tokens.untrained_rows(weight, [0, 1, 17, 18, 32, 33, 49]) == [1, 17, 33, 49]


@pytest.mark.parametrize("compute", [linear_cross_entropy, linear_logprobs])
def test_the_chunked_head_computes_with_replaced_rows(compute):
    torch.manual_seed(0)
    inputs = [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in ((7, 4), (9, 4), (9,), (2, 4))]
    hidden, weight, bias, values = inputs
    ids = torch.tensor([5, 2])
    targets = torch.tensor([5, 0, 2, 2, 8, 1, 5])
    found = compute(hidden, weight, bias, targets, 3, LogitTransform(softcap=4.0), ReplacedRows(ids, values))
    found = -found if compute is linear_cross_entropy else found[0].sum()
    raw = hidden @ weight.index_copy(0, ids, values).T + bias
    expected = (4 * torch.tanh(raw / 4)).log_softmax(-1).gather(1, targets[:, None]).sum()
    assert_close(found, expected)
    assert_close(torch.autograd.grad(found, inputs), torch.autograd.grad(expected, inputs))


@pytest.mark.exhaustive
def test_lora_learns_to_stop_only_with_the_rows(tied):
    longer = (*LORA, "train.max_steps=40", "optim.schedule=constant")
    trained = tied.run("long", "sft", *longer)
    warned = tied.run("warned", "sft", *longer, "model.untrained_tokens=warn")
    assert stop_probability(tied, tied.with_adapter(trained / "model")) > 0.5
    assert stop_probability(tied, tied.with_adapter(warned / "model")) <= 1 / 4
    end = tied.tokenizer.eos_token
    assert f"untrained tokens: the model cannot tell {end}" in output(trained)
    assert f"warning: the model cannot tell {end}" in output(warned)
    assert f"`{end}`" in (trained / "model/README.md").read_text()
    assert f"`{end}`" not in (warned / "model/README.md").read_text()


@pytest.mark.exhaustive_cases("llama")
def test_the_adapter_is_the_same_model_for_every_reader(runs):
    run_dir = runs.run("lora", "sft", *LORA)
    peft = runs.with_adapter(run_dir / "model")
    assert logged(run_dir, "eval_loss")[-1] == pytest.approx(runs.loss(peft).item(), rel=1e-5)
    merged = runs.load(runs.merge(run_dir))
    assert_close(logits(merged), logits(peft), atol=1e-4, rtol=1e-4)
    assert changed_rows(runs, merged) == [[runs.tokenizer.eos_token_id]] * 2
    assert merged.config.tie_word_embeddings == runs.load().config.tie_word_embeddings
    opened = open_policy(ReadModelConfig(path=str(run_dir)), "auto", torch.device("cpu")).model
    assert_close(logits(opened), logits(peft), atol=1e-4, rtol=1e-4)
    continued = load_adapter(runs.load(), run_dir / "model", trainable=True)
    assert_close(logits(continued), logits(peft), atol=1e-4, rtol=1e-4)
    assert_close(sent_weights(continued), sent_weights(merged))


@pytest.mark.exhaustive_cases("llama")
def test_a_continued_adapter_has_pefts_gradient(runs):
    first = runs.run("lora", "sft", *LORA)
    second = runs.run("continued", "sft", *LORA, f"model.path={first}")
    peft = PeftModel.from_pretrained(runs.load(), first / "model", is_trainable=True)
    peft.get_input_embeddings().original_module.padding_idx = None
    assert logged(second, "grad_norm")[0] == pytest.approx(gradient_norm(runs.loss(peft), peft), rel=1e-4)
    assert tensors(second / "model").keys() == tensors(first / "model").keys()
    assert logged(second, "eval_loss")[-1] == pytest.approx(runs.loss(runs.with_adapter(second / "model")).item(), 1e-5)


def test_a_continued_adapter_gains_rows(tied, tmp_path):
    config = PeftLoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"], trainable_token_indices=[9, 7])
    start = noisy(get_peft_model(tied.load(), config))
    start.save_pretrained(tmp_path)
    run_dir = tied.run("gained", "sft", *LORA, f"model.path={tmp_path}")
    assert logged(run_dir, "eval_loss")[0] == pytest.approx(tied.loss(tied.with_adapter(tmp_path)).item(), rel=1e-5)
    peft = tied.with_adapter(run_dir / "model")
    assert peft.active_peft_config.trainable_token_indices == [9, 7, tied.tokenizer.eos_token_id]
    assert logged(run_dir, "eval_loss")[-1] == pytest.approx(tied.loss(peft).item(), rel=1e-5)


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_zero3_trains_the_same_rows(runs):
    sharded = runs.run("zero3", "sft", *LORA, *ZERO3, ranks=2)
    assert_close(tensors(sharded / "model"), tensors(runs.run("lora", "sft", *LORA) / "model"), atol=2e-3, rtol=0)


@pytest.mark.exhaustive_cases("llama")
def test_last_layers_saves_a_plain_model_with_the_rows(runs):
    run_dir = runs.run("last", "sft", "model.trainable.mode=last_layers")
    model = runs.load(run_dir / "model")
    assert changed_rows(runs, model) == [[runs.tokenizer.eos_token_id]] * 2
    assert logged(run_dir, "eval_loss")[-1] == pytest.approx(runs.loss(model).item(), rel=1e-5)


def test_dpo_compares_with_the_unchanged_model(tied):
    run_dir = tied.run("dpo", "dpo", *LORA, "dpo.beta=0.1")
    policy = tied.with_adapter(run_dir / "model")
    gains = [tied.logprobs(policy, *row[:2]).sum() - tied.logprobs(tied.load(), *row[:2]).sum() for row in ROWS]
    assert logged(run_dir, "eval_rewards/chosen")[-1] == pytest.approx(0.1 * sum(gains).item() / len(ROWS), abs=1e-4)
    assert changed_rows(tied, policy.merge_and_unload()) == [[tied.tokenizer.eos_token_id]] * 2


def test_rl_rejects_a_base_that_cannot_end_and_trains_the_rows_of_an_adapter(tied):
    assert "model.untrained_tokens=warn" in tied.start("rl_rejected", "grpo", *LORA, refused=True)
    for name, option in [("rl", "model.untrained_tokens=warn"), ("rl_stop", "generation.stop=['!?']")]:
        shown = output(tied.run(name, "grpo", *LORA, option))
        assert f"warning: the model cannot tell {tied.tokenizer.eos_token}" in shown
    first = tied.run("lora", "sft", *LORA)
    second = tied.run("rl_continued", "ppo", *LORA, f"model.path={first}")
    assert "cannot tell" not in output(second)
    (name,) = (name for name in tensors(first / "model") if "trainable_tokens" in name)
    assert not torch.equal(tensors(second / "model")[name], tensors(first / "model")[name])


@pytest.mark.exhaustive_cases("llama")
def test_a_reward_model_continues_the_input_rows(runs):
    second = runs.run("rm", "rm", *LORA, f"model.path={runs.run('lora', 'sft', *LORA)}")
    (name,) = (name for name in tensors(second / "model") if "trainable_tokens" in name)
    assert "embed_tokens" in name
    assert (runs.merge(second) / "config.json").is_file()  # the merge compares its result with base and adapter


def test_a_healthy_model_and_a_trained_head_get_no_rows(tied, tmp_path, run_on_ranks):
    healthy = FamilyRuns("qwen3", tmp_path, run_on_ranks)
    checked = healthy.run("checked", "sft", *LORA)
    warned = healthy.run("warned", "sft", *LORA, "model.untrained_tokens=warn")
    assert_close(tensors(checked / "model"), tensors(warned / "model"), atol=0, rtol=0)
    with_head = tied.run("head", "sft", *LORA, "lora.target_modules=[q_proj,lm_head]")
    assert "cannot tell" not in output(checked) + output(with_head)


def test_a_resumed_run_keeps_its_tokens(tied):
    run_dir = tied.run("resumed", "sft", *LORA, "train.save_every=1", "model.untrained_tokens=train")
    manifest = read_manifest(run_dir)
    assert manifest["token_rows"] == [{"id": tied.tokenizer.eos_token_id, "token": tied.tokenizer.eos_token}]
    expected = {name: tensor.clone() for name, tensor in tensors(run_dir / "model").items()}
    shutil.rmtree(run_dir / "model")
    shutil.rmtree(sorted(run_dir.glob("checkpoints/step_*"))[-1])
    words = tied.words("sft", *LORA, "train.save_every=1", "model.untrained_tokens=train")
    tied.run_on_ranks(
        1, "tests.training.run.test_untrained_tokens:run_finding_nothing", run_dir=str(run_dir), words=words
    )
    assert_close(tensors(run_dir / "model"), expected, atol=0, rtol=0)


def run_finding_nothing(ranks, run_dir, words):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(untrained_tokens, "ALIKE", -1.0)
        run_words(ranks, "sft", run_dir, words)


def test_the_dry_run_names_the_tokens_that_are_checked(tied, capsys):
    dry_run(compose_stage("sft", tied.words("sft", tied.held_out, *LORA)).config, 1)
    row = capsys.readouterr().out.partition("untrained tokens")[2].partition("└")[0]
    assert tied.tokenizer.eos_token in row


def test_rows_do_not_decay():
    model = family_model("llama").requires_grad_(False)
    replace_rows([model.lm_head], [3], model.lm_head.weight[[3]])
    assert [group["weight_decay"] for group in param_groups(model, 0.1)] == [0.0]


def test_an_adapter_takes_no_rows_of_a_head_whose_bias_peft_would_drop():
    model = add_lora(AutoModelForCausalLM.from_config(small_config("phi")), LoraConfig())
    assert not can_add_rows(model, [model.get_input_embeddings(), model.get_output_embeddings()])


def test_an_adapter_takes_no_rows_of_a_tied_head_that_peft_would_miss():
    model = add_lora(family_model("llama4", tie_word_embeddings=True), LoraConfig())
    assert not can_add_rows(model, [model.get_input_embeddings(), model.get_output_embeddings()])


def test_rows_outside_the_vocabulary_are_rejected(tied, tmp_path):
    adapter = shutil.copytree(tied.run("lora", "sft", *LORA) / "model", tmp_path / "adapter")
    config = json.loads((adapter / "adapter_config.json").read_text())
    (adapter / "adapter_config.json").write_text(json.dumps(config | {"trainable_token_indices": [999]}))
    with pytest.raises(ModelError, match="999"):
        load_adapter(tied.load(), adapter)
