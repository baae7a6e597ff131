"""GRPO skips work that its update does not need, and gets the gradient of the plain computation."""

import math
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from rlhf_cli.distributed.frozen import FrozenModel
from rlhf_cli.models import router
from rlhf_cli.models.heads.lm_head import enable_loss
from rlhf_cli.models.recomputation import enable_gradient_checkpointing
from rlhf_cli.rollout.request import Request
from rlhf_cli.stages.ppo.batch import RolloutBatch
from rlhf_cli.stages.ppo.losses import PolicyLoss
from rlhf_cli.stages.ppo.measure import measure_for_update, measure_rollout, reuses_logprobs
from rlhf_cli.stages.ppo.metrics import objective_metrics
from rlhf_cli.stages.ppo.rollout import num_replacements
from rlhf_cli.stages.ppo.update import Updater, mini_batches
from rlhf_cli.training.rl.generation import deal_requests
from rlhf_cli.training.rl.passes import ForwardPasses
from rlhf_cli.training.rl.sharing import choose_batching
from rlhf_cli.training.run.model.end_tokens import EndTokens
from tests.support.dist_cases import first_moments
from tests.support.own_objectives import write_objectives
from tests.support.ppo_models import as_samples, ppo_config
from tests.support.ppo_updates import PAD, adam_step, engine_of, grouped_texts, naive_logprobs, new_adam
from tests.support.ppo_updates import make_policy as make_dense_policy
from tests.support.rl_cases import Runs, assert_same_run, lines, said
from tests.support.tiny_models import noisy, small_config

EXCHANGES = grouped_texts(16, 4)
ADVANTAGES = torch.tensor([1.0, -2, 0.5, 0.5, 0, 0, 0, 0, 3, -1, -1, -1, 0, 2, -2, 0])
TEMPERATURE = 0.8
ITERATION = 1
ROUTER_COEF = 0.3


def config_of(stage=2, **ppo):
    options = {"advantage": "grpo", "rollout_batch_size": 16, "ppo_epochs": 1, "kl_coef": 0.0} | ppo
    return ppo_config(
        Path("policy"),
        [{"type": "math"}],
        stage,
        generation={
            "temperature": TEMPERATURE,
            "max_new_tokens": 9,
            "engine": "vllm" if "importance_cap" in ppo else "own",
        },
        optim={"lr": 3e-3, "schedule": "constant", "warmup_ratio": 0.0, "max_grad_norm": 1e6},
        train={"micro_batch_size": 4},
        **options,
    )


def make_policy(kind):
    if kind != "experts":
        return make_dense_policy(kind)
    torch.manual_seed(0)
    model = noisy(AutoModelForCausalLM.from_config(small_config("qwen3_moe")))
    enable_loss(model)
    router.enable_router_loss(model, ROUTER_COEF, print)
    return model


def make_reference(kind):
    return noisy(make_policy(kind), seed=9, scale=0.02)


def engine_logprobs(row):
    return np.linspace(-5, -3, len(EXCHANGES[row][1]), dtype=np.float32)


def models_of(policy, reference, config, ranks, dtype):
    models = SimpleNamespace(
        config=config,
        policy=engine_of(policy, config, ranks),
        critic=None,
        ends=EndTokens(),
        engine_name=config.generation.engine,
        dtype=dtype,
        reference=FrozenModel(reference, "keep", ranks),
        pad_id=PAD,
        run=SimpleNamespace(
            config=config,
            ranks=ranks,
            budget=None,
            say=print,
            detail=print,
            raise_if_stop_requested=lambda: None,
        ),
    )
    models.batching = choose_batching(models.run, {"policy": models.policy}, models.reference)
    return models


def update(ranks, kind, checkpointing=False, iteration=ITERATION, is_exact=False, **options):
    """The production path from responses to the last step. is_exact: the engine reports the policy's own values."""
    torch.set_num_threads(1)
    config = config_of(**options)
    model = make_policy(kind).train()
    if checkpointing:
        enable_gradient_checkpointing(model)
    models = models_of(model, make_reference(kind), config, ranks, torch.float32 if is_exact else torch.bfloat16)
    forward = ForwardPasses(models)
    passes = []

    def record(name, args, kwargs):
        rows = 0 if kwargs["input_ids"].numel() == 1 else len(kwargs["input_ids"])
        layout = kwargs.get("row_layout")
        responses = rows if layout is None else sum(group.num_suffixes for group in layout.groups)
        passes.append(("train" if torch.is_grad_enabled() else name, responses, layout is not None))

    model.register_forward_pre_hook(lambda _, *call: record("old", *call), with_kwargs=True)
    models.reference.module.register_forward_pre_hook(lambda _, *call: record("reference", *call), with_kwargs=True)
    own = naive_logprobs(make_policy(kind), EXCHANGES, TEMPERATURE).numpy() if is_exact else None
    samples = []
    for row, sample in enumerate(as_samples(EXCHANGES)):
        logprobs = own[row, : sample.num_sampled] if is_exact else engine_logprobs(row)
        samples.append(replace(sample, group=row // 4, logprobs=logprobs, versions=np.zeros(len(logprobs), np.int32)))
    batch = measure_rollout(forward, samples, False, iteration if config.ppo.lag else None)
    batch.scores = torch.zeros(16)
    batch.advantages = ADVANTAGES[:, None] * batch.keep_mask
    batch.kl_coef = config.ppo.kl_coef
    updater = Updater(models.policy, None, config, PolicyLoss(config.ppo), PAD, batching=forward.batching)
    measure_for_update(forward, batch, updater, iteration)
    metrics, _ = updater.update(batch, iteration)
    scored = SimpleNamespace(total=torch.zeros(16), plain_reward=torch.zeros(16), by_source={}, hits={})
    metrics |= objective_metrics(batch, scored, 0.0, torch.zeros_like(batch.logprobs))
    moments = {name: moment.numpy().ravel().copy() for name, moment in first_moments(models.policy).items()}
    models.policy.destroy()
    return moments, metrics, passes


def kept_tokens(old, row, settings):
    """True for the tokens of a response that pass the ratio masks, given all old log-probabilities."""
    ratios = [math.exp(old[row, column]) / math.exp(logprob) for column, logprob in enumerate(engine_logprobs(row))]
    low, high = settings.mask_responses_outside or (0, math.inf)
    is_kept = low <= math.prod(ratios) ** (1 / len(ratios)) <= high
    low, high = settings.mask_tokens_outside or (0, math.inf)
    return torch.tensor([is_kept and low <= ratio <= high for ratio in ratios])


def plain_update(kind, checkpointing=False, **options):
    """Every response on its own, old log-probabilities from a pass of their own, nothing skipped."""
    config = config_of(**options)
    settings = config.ppo
    policy = make_policy(kind)
    old = naive_logprobs(policy, EXCHANGES, TEMPERATURE)
    reference = naive_logprobs(make_reference(kind), EXCHANGES, TEMPERATURE)
    adam = new_adam(policy, config.optim)
    for rows in mini_batches(config, ITERATION, 16):
        for row in rows:
            prompt, response = EXCHANGES[row]
            logits = policy(input_ids=torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1]
            distribution = torch.distributions.Categorical(logits=logits / TEMPERATURE)
            new = distribution.logits[range(len(response)), response]
            before = old[row, : len(response)]
            gain = ADVANTAGES[row]
            kl_coef = settings.kl_coef
            importance = 1.0
            cap = 2.0 if settings.importance_cap == "auto" else settings.importance_cap
            if cap and (settings.lag or "importance_cap" in options):  # which `config_of` takes for vLLM
                importance = (before - torch.from_numpy(engine_logprobs(row))).exp().clamp(max=cap)
                gain = gain * importance
                kl_coef = kl_coef * importance if settings.lag else kl_coef
            kept = kept_tokens(old, row, settings)
            ratio = (new - before).exp()
            if settings.ratio == "response":
                ratio = (ratio[kept].prod() * ratio[~kept].prod().item()) ** (1 / len(response))
            log_r = reference[row, : len(response)] - new
            loss = torch.max(-gain * ratio, -gain * ratio.clamp(0.8, 1.2)) + kl_coef * (log_r.exp() - 1 - log_r)
            if settings.loss.endswith(":cispo"):
                loss = -ratio.detach().clamp(max=1.01) * gain * new
            if settings.loss.endswith(":regularized"):
                loss = -gain * ratio + importance * (log_r.square() - 0.5 * distribution.entropy())
            divisor = {
                "tokens": sum(len(EXCHANGES[i][1]) for i in rows),
                "responses": len(rows) * len(response),
                "length": len(rows) * config.generation.max_new_tokens,
            }
            (loss[kept].sum() / divisor[settings.loss_average]).backward()
            if kind == "experts":
                output = policy(input_ids=torch.tensor([[*prompt, *response]]), output_router_logits=True)
                (ROUTER_COEF * output.aux_loss / len(rows)).backward()
        adam_step(policy, adam, config.optim.lr, config.optim.max_grad_norm)
    moments = {
        name: adam.state[p]["exp_avg"].flatten().numpy() for name, p in policy.named_parameters() if p.requires_grad
    }
    return moments, (old - reference).sum(1)


def responses_in(results, name):
    return sum(responses for *_, passes in results for kind, responses, _ in passes if kind == name)


def assert_same_gradients(results, expected):
    """Adam's first moment after one step is the gradient times 1 - beta1."""
    found = results[0][0]
    assert found.keys() == expected.keys()
    assert max(np.abs(moment).max() for moment in expected.values()) > 1e-3
    assert max(np.abs(found[name] - expected[name]).max() for name in found) / (1 - 0.9) < 1e-5


@pytest.mark.distributed
@pytest.mark.parametrize("kind", ["llama", "lora"])
@pytest.mark.parametrize(("world", "stage"), [(1, 2), (1, 3), (2, 2), (2, 3)])
@pytest.mark.exhaustive_cases("1-3-*", "1-2-lora", "2-2-*", "2-3-llama")
def test_one_step_has_the_gradient_of_the_plain_computation(run_on_ranks, world, stage, kind):
    options = {"kind": kind, "stage": stage, "checkpointing": stage == 3}
    results = run_on_ranks(world, "tests.stages.ppo.test_ppo_savings:update", **options)
    expected, kl = plain_update(**options)
    assert_same_gradients(results, expected)
    assert any(is_shared for name, _, is_shared in results[0][2] if name == "train")
    assert responses_in(results, "train") == 10, "those with an advantage"
    assert responses_in(results, "reference") == 4
    assert responses_in(results, "old") == 2, "the sampled responses that are not trained"
    metrics = results[0][1]
    assert metrics["objective/kl"] == pytest.approx(kl[::4].mean().item(), abs=1e-5)
    assert metrics["objective/kl_stderr"] == pytest.approx(kl[::4].std().item() / 2, abs=1e-5)
    assert metrics["val/ratio"] == pytest.approx(1)


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("options", "trained", "reference"),
    [
        ({"num_mini_batches": 4, "ppo_epochs": 2, "importance_cap": 1.5, "kl_samples": 9}, 2 * 11, 9),
        ({"num_mini_batches": 4, "ppo_epochs": 2, "importance_cap": "auto", "kl_samples": 9}, 2 * 11, 9),
        ({"num_mini_batches": 2, "kl_coef": 0.5, "kl_in": "loss", "kl_estimator": "k3"}, 16, 16),
        ({"num_mini_batches": 2, "kl_coef": 0.5, "kl_in": "loss", "kl_estimator": "k3", "lag": 1}, 16, 16),
    ],
)
@pytest.mark.exhaustive_cases("options1-*")
def test_later_steps_still_compare_with_the_policy_that_generated(run_on_ranks, options, trained, reference):
    results = run_on_ranks(2, "tests.stages.ppo.test_ppo_savings:update", kind="llama", **options)
    assert_same_gradients(results, plain_update("llama", **options)[0])
    assert results[0][1]["policy/clipfrac_avg"] > 0
    assert responses_in(results, "train") == trained
    assert responses_in(results, "reference") == reference
    assert responses_in(results, "old") < 16


def test_exact_log_probabilities_of_the_engine_save_the_old_policy_its_pass(run_on_ranks):
    results = run_on_ranks(
        1, "tests.stages.ppo.test_ppo_savings:update", kind="llama", is_exact=True, num_mini_batches=4
    )
    expected, kl = plain_update("llama", num_mini_batches=4)
    assert_same_gradients(results, expected)
    assert responses_in(results, "old") == 0
    assert responses_in(results, "reference") == 4
    assert results[0][1]["objective/kl"] == pytest.approx(kl[::4].mean().item(), abs=1e-5)


def measured_penalty(ranks, has_moved):
    """The log-ratios for a penalty in the reward, and the policy's passes. The engine rounds differently."""
    config = config_of(kl_coef=0.05, kl_in="reward", kl_estimator="k1")
    reference = make_reference("llama") if has_moved else make_policy("llama")
    models = models_of(make_policy("llama"), reference, config, ranks, torch.float32)
    forward = ForwardPasses(models)
    passes = []
    models.policy.module.register_forward_pre_hook(lambda *_: passes.append(1))
    own = naive_logprobs(make_policy("llama"), EXCHANGES, TEMPERATURE).numpy() + 1e-6
    samples = [replace(s, logprobs=own[row, : s.num_sampled]) for row, s in enumerate(as_samples(EXCHANGES))]
    batch = measure_rollout(forward, samples, True)
    models.policy.destroy()
    return (batch.logprobs - batch.ref_logprobs).numpy(), len(passes)


def test_a_penalty_in_the_reward_uses_the_engines_log_probabilities_once_the_policy_has_moved(run_on_ranks):
    function = "tests.stages.ppo.test_ppo_savings:measured_penalty"
    ((log_ratios, num_passes),) = run_on_ranks(1, function, has_moved=True)
    policy, reference = (
        naive_logprobs(make("llama"), EXCHANGES, TEMPERATURE) for make in (make_policy, make_reference)
    )
    np.testing.assert_allclose(log_ratios, policy - reference, atol=1e-5)
    assert num_passes == 0
    ((log_ratios, num_passes),) = run_on_ranks(1, function, has_moved=False)
    assert not log_ratios.any()
    assert num_passes > 0


def test_with_lag_the_kl_estimate_is_unbiased_for_the_current_policy():
    """Two tokens, sampled in the proportion 3 : 1 by older weights, and then once each by the current ones."""
    policy = torch.tensor([0.5, 0.5]).log()
    reference = torch.tensor([0.2, 0.8]).log()
    tokens = torch.tensor([0, 0, 0, 1, 0, 1])[:, None]
    batch = RolloutBatch([], torch.ones(6, 1, dtype=torch.bool), policy[tokens], reference[tokens], None, None, None)
    batch.lags = torch.tensor([1, 1, 2, 1, 0, 0])[:, None]
    batch.engine_logprobs = torch.tensor([0.75, 0.25]).log()[tokens]  # ignored for fresh tokens
    exact = 0.5 * math.log(0.5 / 0.2) + 0.5 * math.log(0.5 / 0.8)
    assert batch.sampled_kl("k1").mean().item() == pytest.approx(exact, abs=1e-6)
    assert batch.sampled_kl("k3").mean().item() == pytest.approx(exact, abs=1e-6)


@pytest.mark.parametrize(("rope_type", "is_reused"), [("default", True), ("dynamic", False)])
def test_a_cache_is_not_exact_where_rope_depends_on_the_length(rope_type, is_reused):
    config = small_config("llama")
    config.rope_parameters = {"rope_type": rope_type, "rope_theta": 1e4} | ({} if is_reused else {"factor": 2.0})
    policy = SimpleNamespace(module=AutoModelForCausalLM.from_config(config))
    models = SimpleNamespace(config=config_of(), engine_name="own", dtype=torch.float32, policy=policy)
    assert reuses_logprobs(models) == is_reused


@pytest.mark.parametrize("average", ["responses", "length"])
def test_skipped_responses_still_count_in_the_average(run_on_ranks, average):
    results = run_on_ranks(1, "tests.stages.ppo.test_ppo_savings:update", kind="llama", loss_average=average)
    assert responses_in(results, "train") == 10
    assert_same_gradients(results, plain_update("llama", loss_average=average)[0])


def test_another_reference_is_measured_in_the_first_iteration(run_on_ranks):
    ((_, metrics, _),) = run_on_ranks(
        1, "tests.stages.ppo.test_ppo_savings:update", kind="llama", iteration=0, ref="other"
    )
    kl = plain_update("llama")[1][::4].mean().item()
    assert abs(kl) > 1e-3
    assert metrics["objective/kl"] == pytest.approx(kl, abs=1e-5)


@pytest.mark.distributed
def test_a_router_loss_needs_every_response_as_a_sequence_of_its_own(run_on_ranks):
    results = run_on_ranks(2, "tests.stages.ppo.test_ppo_savings:update", kind="experts")
    assert_same_gradients(results, plain_update("experts")[0])
    assert responses_in(results, "train") == 16
    assert results[0][1][router.METRIC] > 1


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_a_resumed_grpo_run_repeats_the_uninterrupted_one_bit_for_bit(run_on_ranks, tmp_path):
    runs = Runs("ppo", tmp_path, run_on_ranks)
    words = [
        "method=grpo",
        "ppo.num_iterations=3",
        "ppo.ppo_epochs=1",
        "ppo.drop_equal_groups=1",
        "generation.max_new_tokens=6",
        "train.micro_batch_tokens=64",
    ]
    runs.run(tmp_path / "whole", *words, ranks=2)
    runs.run(tmp_path / "cut", *words, ranks=2, phase="update", iteration=1)
    runs.run(tmp_path / "cut", *words, ranks=2)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")
    assert "prompts are computed once" in said(tmp_path / "whole")
    first, *_, last = lines(tmp_path / "whole")
    assert first["objective/kl"] == 0 != last["objective/kl"]
    assert last["objective/kl_samples"] == 4


def requests_for(num_prompts, prompt_length, max_new_tokens):
    prompts = [np.full(prompt_length, number) for number in range(num_prompts)]
    return {key: Request(prompts[key // 4], key, max_new_tokens) for key in range(4 * num_prompts)}


def test_responses_to_a_prompt_are_spread_over_the_ranks_unless_the_prompt_is_the_larger_part():
    assert deal_requests(requests_for(2, 10, 100), 2) == [[0, 2, 4, 6], [1, 3, 5, 7]]
    assert deal_requests(requests_for(2, 100, 10), 2) == [[0, 1, 2, 3], [4, 5, 6, 7]]
    assert deal_requests(requests_for(1, 100, 10), 2) == [[0, 2], [1, 3]], "no rank stays idle"
    assert deal_requests(requests_for(32, 60, 100), 2)[0][:8] == [0, 1, 2, 3, 8, 9, 10, 11], "many groups even out"
    assert deal_requests(requests_for(32, 10, 100), 2)[0][:4] == [0, 2, 4, 6], "a short prompt saves too little"
    mixed = requests_for(1, 10, 100) | dict(list(requests_for(2, 100, 10).items())[4:])
    assert deal_requests(mixed, 2) == [[4, 5, 6, 7], [0, 1, 2, 3]], "no rank gets more responses than it has slots"


def test_one_round_of_replacements_is_usually_enough():
    count = num_replacements(missing=32, useful_rate=0.75, limit=128)
    assert 0.8 < (np.random.default_rng(0).binomial(count, 0.75, 1000) >= 32).mean() < 0.95
    assert num_replacements(8, 0.0, 8) == num_replacements(7, 0.125, 8) == 8


REGULARIZED = """def regularized(batch):
    ratio = (batch.logprobs - batch.old_logprobs).exp()
    distance = (batch.logprobs - batch.ref_logprobs).square()
    return -batch.advantages * ratio + distance - 0.5 * batch.entropy, {"size": batch.advantages.abs()}
"""


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("world", "options"),
    [
        (1, {"is_exact": True, "num_mini_batches": 2}),
        (2, {"stage": 3, "lag": 1, "loss_average": "responses", "num_mini_batches": 16}),  # one rank is always idle
    ],
)
@pytest.mark.exhaustive_cases("2-*")
def test_a_users_loss_is_weighted_by_the_loop_and_gets_every_response(run_on_ranks, tmp_path, world, options):
    (tmp_path / "own.py").write_text(REGULARIZED)
    options = options | {"kind": "llama", "loss": f"{tmp_path}/own.py:regularized"}
    results = run_on_ranks(world, "tests.stages.ppo.test_ppo_savings:update", **options)
    assert_same_gradients(results, plain_update(**{k: v for k, v in options.items() if k != "is_exact"})[0])
    assert responses_in(results, "train") == responses_in(results, "reference") == 16
    lengths = [len(response) for _, response in EXCHANGES]
    assert results[0][1]["policy/size_avg"] == pytest.approx(np.average(ADVANTAGES.abs(), weights=lengths))


@pytest.mark.distributed
def test_the_manuals_cispo_has_the_gradient_of_the_plain_computation(run_on_ranks, tmp_path):
    options = {"kind": "llama", "num_mini_batches": 2, "loss_average": "length", "loss_kwargs": {"max_ratio": 1.01}}
    options["loss"] = f"{write_objectives(tmp_path)}/cispo.py:cispo"
    results = run_on_ranks(2, "tests.stages.ppo.test_ppo_savings:update", **options)
    assert_same_gradients(results, plain_update(**options)[0])
    assert responses_in(results, "train") == 10, "those with an advantage"
    assert 0 < results[0][1]["policy/capped_avg"] < 1


TOKEN_MASK = {"mask_tokens_outside": [0.5, 3.0]}
RESPONSE_MASK = {"mask_responses_outside": [0.9, 1.3]}
KL_IN_LOSS = {"kl_coef": 0.5, "kl_in": "loss", "kl_estimator": "k3"}
MASKED = {
    "tokens": (1, TOKEN_MASK),
    "responses": (1, RESPONSE_MASK | KL_IN_LOSS | {"importance_cap": 1.5, "loss_average": "length", "ppo_epochs": 2}),
    "gspo": (1, TOKEN_MASK | {"ratio": "response", "loss_average": "responses"}),
    "lag": (2, TOKEN_MASK | RESPONSE_MASK | KL_IN_LOSS | {"lag": 1, "num_mini_batches": 2}),
    "own_loss": (1, TOKEN_MASK | {"loss": "own.py:regularized"}),
    "idle_rank": (2, RESPONSE_MASK | {"loss": "own.py:regularized", "stage": 3, "num_mini_batches": 16}),
}


@pytest.mark.distributed
@pytest.mark.parametrize("case", MASKED)
@pytest.mark.exhaustive_cases("idle_rank")
def test_masked_tokens_give_no_gradient_but_count_in_the_average(run_on_ranks, tmp_path, case):
    world, options = MASKED[case]
    if "loss" in options:
        (tmp_path / "own.py").write_text(REGULARIZED)
        options = options | {"loss": f"{tmp_path}/{options['loss']}"}
    results = run_on_ranks(world, "tests.stages.ppo.test_ppo_savings:update", kind="llama", **options)
    assert_same_gradients(results, plain_update("llama", **options)[0])
    old = naive_logprobs(make_policy("llama"), EXCHANGES, TEMPERATURE)
    settings = config_of(**options).ppo
    computed = [row for row in range(16) if ADVANTAGES[row] or settings.kl_coef or "loss" in options]
    fraction = 1 - torch.cat([kept_tokens(old, row, settings) for row in computed]).double().mean().item()
    assert 0.1 < fraction < 0.9
    assert results[0][1]["rollout/masked_tokens"] == pytest.approx(fraction)
