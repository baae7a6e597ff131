"""Rows that are split over ranks give the gradients of one rank, or the model is rejected."""

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import AttentionInterface

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.batches import IGNORED
from rlhf_cli.distributed.sequence_parallel import with_sequence_groups
from rlhf_cli.errors import ConfigError, ModelError
from rlhf_cli.launch.job import checked
from rlhf_cli.models import router
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.layout.sequence_shard import exchanged_heads
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.training.run.model.attention import require_splitting
from tests.support import ROOT
from tests.support.families import FAMILIES, automatic_model, family_model
from tests.support.family_runs import ZERO3, FamilyRuns
from tests.support.saved_bytes import saved_bytes

pytestmark = pytest.mark.distributed

DOCS = ROOT / "docs/reference/models.md"
REJECTED = {
    "gpt_oss": "sink",
    "llama4": "index in the row",
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_next", "granitemoehybrid"), "recurrent"),
    **dict.fromkeys(("nemotron_h", "falcon_h1", "lfm2"), "recurrent"),
}
# Two packed rows of 23 tokens. A document is longer than two windows, and one has a single token.
DOCUMENTS = [[3, 15, 5], [9, 1, 13]]
FIRST_TRAINED = [0, 13]  # so the first rank has no target in the second row


def split_model(ranks, name, **changes):
    model = automatic_model(name, **changes).train()
    enable_loss(model)
    require_splitting(model, model, ranks)
    return model


def packed_rows():
    input_ids = torch.randint(5, 50, (2, 23), generator=torch.Generator().manual_seed(0))
    position_ids = torch.stack([torch.cat([torch.arange(length) for length in row]) for row in DOCUMENTS])
    is_untrained = (position_ids.roll(-1, 1) == 0) | (torch.arange(23) < torch.tensor(FIRST_TRAINED)[:, None])
    targets = input_ids.roll(-1, 1).masked_fill(is_untrained, IGNORED)
    return {"input_ids": input_ids, "position_ids": position_ids, "targets": targets}


def one_document_at_a_time(model, rows):
    """Log-probabilities of the targets, from the plain model's logits."""
    found = []
    for input_ids, targets, lengths in zip(rows["input_ids"], rows["targets"], DOCUMENTS, strict=True):
        for ids, wanted in zip(input_ids.split(lengths), targets.split(lengths), strict=True):
            logprobs = model(input_ids=ids[None], use_cache=False).logits[0].log_softmax(-1)
            found.append(logprobs[wanted != IGNORED, wanted[wanted != IGNORED]])
    return torch.cat(found)


def gradient(model, loss):
    return torch.cat(
        [part.flatten() for part in torch.autograd.grad(loss, [*model.parameters()], materialize_grads=True)]
    )


def summed(tensor):
    dist.all_reduce(tensor)
    return tensor


def relative_error(found, expected):
    return float((found - expected).norm() / expected.norm())


def assert_split_rows_are_exact(ranks, model, reference=None):
    """The loss is not linear in the log-probabilities, so that each rank needs those of the others."""
    rows = packed_rows()
    reference = reference or model
    expected = one_document_at_a_time(reference, rows)
    found = model(**rows, logprobs=True, sequence_group=ranks.sequence).logprobs
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)
    weights = torch.arange(len(found)).cos() + 0.5  # a sum near zero would magnify rounding
    wanted = gradient(reference, (expected @ weights).square())
    assert relative_error(summed(gradient(model, (found @ weights).square())), wanted) < 1e-5


@pytest.mark.parametrize("name", FAMILIES)
def test_every_family_matches_or_is_rejected(ranks, name):
    ranks = with_sequence_groups(ranks, 2)
    if name not in REJECTED:
        assert_split_rows_are_exact(ranks, split_model(ranks, name))
        return
    with pytest.raises(ModelError, match=rf"train\.sequence_parallel: .*{REJECTED[name]}"):
        split_model(ranks, name)


def test_layers_that_reuse_keys_and_values(ranks):
    ranks = with_sequence_groups(ranks, 2)
    layers = {"num_hidden_layers": 4, "layer_types": 2 * ["sliding_attention", "full_attention"]}
    assert_split_rows_are_exact(ranks, split_model(ranks, "gemma4", num_kv_shared_layers=2, **layers))


def test_the_manual_names_the_rejected_families():
    section = DOCS.read_text().partition("## Sequence parallelism")[2].partition("\n## ")[0]
    assert [name for name in REJECTED if FAMILIES[name].title.split(",")[0] not in section] == []


def with_head_counts(ranks):
    ranks = with_sequence_groups(ranks, ranks.world_size)
    for heads, kv_heads in ((4, 1), (9, 3), (6, 2), (1, 1)):
        model = split_model(ranks, "mistral", num_attention_heads=heads, num_key_value_heads=kv_heads, hidden_size=36)
        enable_gradient_checkpointing(model)
        assert_split_rows_are_exact(ranks, model)
    assert_split_rows_are_exact(ranks, split_model(ranks, "deepseek_v3", v_head_dim=4))


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.exhaustive_cases("4")
def test_heads_that_the_ranks_do_not_divide(run_on_ranks, size):
    run_on_ranks(size, "tests.distributed.test_sequence_parallel:with_head_counts")


@pytest.mark.parametrize(
    ("heads", "size", "expected"),
    [((32, 8), 8, (32, 8, 1)), ((32, 4), 8, (32, 8, 2)), ((28, 4), 8, (32, 32, 7)), ((9, 3), 2, (10, 10, 3))],
)
def test_as_few_heads_as_possible_are_exchanged(heads, size, expected):
    assert exchanged_heads(*heads, size) == expected


def test_a_kernel_that_applies_the_window_itself_as_flash_attention_does(ranks):
    def flash(module, query, key, value, attention_mask, scaling, sliding_window=None, **kwargs):
        assert attention_mask is None
        assert "position_ids" not in kwargs or (kwargs["position_ids"].diff() == 1).all()
        mask = torch.ones(query.shape[2], key.shape[2]).tril().triu(1 - (sliding_window or 99)).bool()
        output = torch.nn.functional.scaled_dot_product_attention(
            query, key, value, mask, scale=scaling, enable_gqa=True
        )
        return output.transpose(1, 2), None

    ranks = with_sequence_groups(ranks, 2)
    AttentionInterface.register("flash_with_windows", flash)
    model = split_model(ranks, "gemma3_text")
    model.config._attn_implementation = "flash_with_windows"
    require_splitting(model, model, ranks)
    assert_split_rows_are_exact(ranks, model, family_model("gemma3_text"))


def test_the_router_loss_is_that_of_whole_documents(ranks):
    ranks = with_sequence_groups(ranks, 2)
    model = split_model(ranks, "qwen3_moe")
    router.enable_router_loss(model, 1.0, print)
    totals = []
    for group in (None, ranks.sequence):
        model(**packed_rows(), sequence_group=group)
        totals.append(router.take_router_loss(model).total)
    torch.testing.assert_close(*totals)
    assert relative_error(summed(gradient(model, totals[1])), gradient(model, totals[0])) < 1e-5


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_probe_finds_what_a_config_does_not_tell(ranks, dtype):
    def mix_neighbors(module, inputs, output):
        return output + torch.nn.functional.pad(output, (0, 0, 1, -1))

    def ignore_positions(module, args, kwargs):
        return args[:1], {"position_ids": torch.arange(args[0].shape[1])[None]}

    ranks = with_sequence_groups(ranks, 2)
    model = split_model(ranks, "llama").to(getattr(torch, dtype))
    require_splitting(model, model, ranks)
    for install in (
        lambda: model.model.layers[0].mlp.register_forward_hook(mix_neighbors),
        lambda: model.model.rotary_emb.register_forward_pre_hook(ignore_positions, with_kwargs=True),
    ):
        with install(), pytest.raises(ModelError, match="other hidden states"):
            require_splitting(model, model, ranks)


def test_faults_that_begin_beyond_the_probe_are_rejected(ranks):
    ranks = with_sequence_groups(ranks, 2)
    longrope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    with pytest.raises(ModelError, match="RoPE"):
        split_model(ranks, "phi3", original_max_position_embeddings=64, rope_parameters=longrope)
    model = split_model(ranks, "gemma3_text", sliding_window=64)
    model.model.layers[0].self_attn.sliding_window = None  # it would rely on the mask alone
    with pytest.raises(ModelError, match="sliding window"):
        require_splitting(model, model, ranks)


@pytest.mark.parametrize("name", ["llama", "qwen3", "mistral"])
def test_a_rank_saves_about_half_of_the_activations(ranks, name):
    ranks = with_sequence_groups(ranks, 2)
    model = split_model(ranks, name)
    input_ids = torch.randint(5, 50, (1, 127), generator=torch.Generator().manual_seed(0))
    inputs = {"input_ids": input_ids, "position_ids": torch.arange(127)[None], "targets": input_ids}
    model.config.sliding_window = 127  # one rank is then not charged for a dense mask
    totals = []
    for group in (None, ranks.sequence):
        with saved_bytes(without=model.parameters()) as sizes:
            loss = model(**inputs, sequence_group=group)
        loss.backward()
        totals.append(sum(sizes.values()))
    assert totals[1] <= 0.6 * totals[0]


# --- whole stages

PPO = ("ppo.num_iterations=1", "ppo.kl_coef=0.1", "ppo.samples_per_prompt=2")
STAGES = {  # stage, family, options
    "sft": ("sft", "qwen3", ("data.packing=true",)),
    "rm": ("rm", "gemma3_text", ()),
    "dpo": ("dpo", "mistral", ()),
    "grpo": ("grpo", "gemma3_text", ("ppo.kl_coef=0.1", "ppo.ratio=response")),
    "ppo": ("ppo", "llama", (*PPO, "ppo.ptx.coef=0.5", "ppo.ptx.batch_size=3", "ppo.ptx.data.max_length=64")),
    "raft": (
        "raft",
        "llama",
        ("raft.num_iterations=1", "raft.batch_size=4", "train.global_batch_size=4", "raft.optimizer=continue"),
    ),
}
LAYOUTS = {  # ranks, options
    "2-zero2": (2, ("deepspeed=zero2",)),
    "2-zero3": (2, (*ZERO3, "model.gradient_checkpointing=true")),
    "4-zero2": (4, ("deepspeed=zero2", "model.gradient_checkpointing=true")),
    "4-zero3": (4, ZERO3),
}


def first_moments(run_dir):
    """Adam's running means of the gradients in the last checkpoint: unlike weights, they show a wrong scale."""
    checkpoint = max(run_dir.glob("checkpoints/step_*"))
    moments = {}
    for file in checkpoint.rglob("*.safetensors"):
        for name, tensor in load_file(file).items():
            if "exp_avg" in name and "exp_avg_sq" not in name:
                moments.setdefault(file.relative_to(checkpoint).parts[0], {})[name] = tensor.flatten()
    return {part: torch.cat([of_part[name] for name in sorted(of_part)]) for part, of_part in moments.items()}


def assert_same_training(found, expected):
    moments = first_moments(found)
    assert moments
    for part, wanted in first_moments(expected).items():
        assert relative_error(moments[part], wanted) < 1e-5, part
    for line, wanted in zip(read_metrics(found), read_metrics(expected), strict=True):
        names = [name for name in wanted if not name.startswith(("perf/", "rollout/")) and name != "seconds"]
        assert {name: line[name] for name in names} == pytest.approx({n: wanted[n] for n in names}, rel=1e-4, abs=1e-4)


def cases():
    """Each stage has each rank count, ZeRO stage and kind of weights; the stages together have all combinations."""
    pairs = [("2-zero2", "4-zero3"), ("2-zero3", "4-zero2"), ("4-zero3", "2-zero2"), ("4-zero2", "2-zero3")]
    for number, name in enumerate(STAGES):
        yield from ((name, *case) for case in zip(("none", "r16"), pairs[number % 4], strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "lora", "layout"), list(cases()))
@pytest.mark.exhaustive_cases("sft-r16-*", "rm-none-*", "dpo-none-*", "grpo-*", "ppo-r16-*", "raft-r16-*")
def test_a_stage_has_the_gradients_and_metrics_of_one_rank(run_on_ranks, tmp_path, name, lora, layout):
    stage, family, options = STAGES[name]
    runs = FamilyRuns(family, tmp_path, run_on_ranks)
    options = (*options, "train.save_every=1", "optim.max_grad_norm=0", "optim.lr=1e-6", "optim.eps=1e-3")
    options += () if lora == "none" else (f"lora={lora}",)
    options += (f"ppo.ptx.data.path={tmp_path / 'sft.jsonl'}",) if name == "ppo" else ()
    num_ranks, more = LAYOUTS[layout]
    split = runs.run("split", stage, *options, *more, "train.sequence_parallel=2", ranks=num_ranks)
    assert_same_training(split, runs.run("one", stage, *options))


def test_a_run_resumes_with_another_group_size(run_on_ranks, tmp_path):
    runs = FamilyRuns("llama", tmp_path, run_on_ranks)
    options = ("train.save_every=1", "optim.schedule=constant", "optim.warmup_ratio=0", "optim.eps=1e-3")
    options += ("train.eval_every=1", "generation.num_prompts=2", "generation.max_new_tokens=4")
    for steps, size in ((1, 2), (2, 4), (3, 1)):
        changes = (f"train.max_steps={steps}", f"train.sequence_parallel={size}", "train.micro_batch_size=1")
        runs.start("split", "sft", *options, *changes, ranks=4)
    one = runs.run("one", "sft", *options, "train.max_steps=3")
    assert_same_training(tmp_path / "split", one)
    for samples in one.glob("samples/step_*.jsonl"):
        assert (tmp_path / "split/samples" / samples.name).read_text() == samples.read_text()


@pytest.mark.parametrize(
    ("options", "key"),
    [
        (["train.sequence_parallel=3"], "train.sequence_parallel"),
        (["train.sequence_parallel=2", "train.global_batch_size=6"], "train.global_batch_size"),
    ],
)
def test_sizes_that_do_not_divide_are_rejected(tmp_path, options, key):
    words = FamilyRuns("llama", tmp_path, None).words
    checked(compose_stage("sft", words("sft", "launch.num_processes=4", "train.sequence_parallel=2")))
    with pytest.raises(ConfigError) as raised:
        checked(compose_stage("sft", words("sft", "launch.num_processes=4", *options)))
    assert [problem.key for problem in raised.value.problems] == [key]
