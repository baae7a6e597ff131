"""A user's own `ppo.advantage` and `ppo.loss`. test_ppo_savings.py compares their gradients with plain autograd."""

import pytest
import torch

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, RunFailed
from rlhf_cli.launch.job import checked
from rlhf_cli.objectives import PolicyLossInputs
from rlhf_cli.options.schema import PpoMethodConfig
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.ppo.advantages import AdvantageEstimator
from rlhf_cli.stages.ppo.losses import PolicyLoss
from tests.support.own_objectives import write_objectives
from tests.support.rl_cases import Runs, assert_same_run, equal, function, lines, said, weights

GRPO = ("method=grpo", "ppo.samples_per_prompt=4", "ppo.num_iterations=2", "data.validation_split_percentage=0")
HEADER = "import torch\nfrom rlhf_cli.objectives import policy_loss\n"


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return write_objectives(tmp_path_factory.mktemp("objectives"))


@pytest.fixture(scope="module")
def ppo(tmp_path_factory, run_on_ranks):
    return Runs("ppo", tmp_path_factory.mktemp("given"), run_on_ranks, num_held_out=4)


def own(tmp_path, body, decorator=""):
    """The option value for a function of `batch` with this body."""
    (tmp_path / "own.py").write_text(f"{HEADER}{decorator}\ndef own(batch):\n    {body}\n")
    return f"{tmp_path}/own.py:own"


@pytest.mark.distributed
@pytest.mark.parametrize(("world_size", "options"), [(1, ("ppo.lag=1", "ppo.loss_average=responses")), (2, ())])
@pytest.mark.exhaustive
def test_restated_functions_give_the_builtin_run_and_resume(ppo, files, tmp_path, world_size, options):
    sparse = function(tmp_path / "sparse.py", "float(len(response) % 5 == 0)")
    options = (*GRPO, *options, f"reward.sources=[{sparse}]", "optim.lr=0.01", "train.save_every=1")
    restated = (
        f"ppo.advantage={files}/restated.py:grpo",
        "ppo.advantage_kwargs.group_size=4",
        f"ppo.loss={files}/restated.py:ppo",
        "ppo.loss_kwargs={high: 0.28}",
    )
    ppo.run(tmp_path / "builtin", *options, ranks=world_size)
    assert any(0 < line["rollout/equal_groups"] < 1 for line in lines(tmp_path / "builtin"))
    assert any(line["policy/clipfrac_avg"] for line in lines(tmp_path / "builtin"))
    ppo.run(tmp_path / "own", *options, *restated, ranks=world_size, phase="generate", iteration=1)
    assert len(lines(tmp_path / "own")) == 1
    ppo.run(tmp_path / "own", *options, *restated, ranks=world_size)
    assert_same_run(tmp_path / "builtin", tmp_path / "own", "model")


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_an_entropy_bonus_trains_without_any_advantage_also_on_split_rows(ppo, files, tmp_path):
    constant = function(tmp_path / "constant.py", "1.0")
    options = (*GRPO, f"reward.sources=[{constant}]", "ppo.num_iterations=1", "optim.weight_decay=0")
    bonus = (f"ppo.loss={files}/entropy.py:with_entropy_bonus", "ppo.loss_kwargs.coef=2")
    ppo.run(tmp_path / "builtin", *options)
    assert equal(weights(tmp_path / "builtin"), weights(ppo.policy))
    ppo.run(tmp_path / "one", *options, *bonus)
    ppo.run(tmp_path / "split", *options, *bonus, "train.sequence_parallel=2", "train.micro_batch_size=2", ranks=2)
    (one,) = lines(tmp_path / "one")
    (split,) = lines(tmp_path / "split")
    assert not equal(weights(tmp_path / "one"), weights(ppo.policy))
    assert one["loss/policy_avg"] == pytest.approx(-2 * one["policy/entropy_avg"])
    assert one["objective/kl_samples"] == 16
    assert split["grad_norm"] == pytest.approx(one["grad_norm"], rel=1e-3)


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_an_estimator_gets_a_critic_if_one_is_named(ppo, tmp_path):
    body = "return batch.token_rewards.double().flip(1).cumsum(1).flip(1) - batch.values"  # GAE at gamma = lambda = 1
    options = ("ppo.num_iterations=2", "ppo.critic=policy", "data.validation_split_percentage=0")
    ppo.run(tmp_path / "builtin", *options)
    ppo.run(tmp_path / "own", *options, f"ppo.advantage={own(tmp_path, body)}", "ppo.whiten_advantages=always")
    assert "groups of 1, with a critic, whitened" in said(tmp_path / "own")
    for model in ("model", "critic"):
        torch.testing.assert_close(weights(tmp_path / "own", model), weights(tmp_path / "builtin", model))


def test_the_manuals_estimator_by_hand(files):
    estimator = AdvantageEstimator(PpoMethodConfig(advantage=f"{files}/median.py:median_baseline"))
    rewards = torch.tensor([1.0, 2, 4, 9, 5, 5, 5, 0])
    keep_mask = torch.tensor([[True, False]] * 8)
    per_token = torch.stack([rewards, torch.full((8,), torch.nan)], 1)
    advantages, returns = estimator(per_token, rewards, None, keep_mask, torch.arange(8) // 4)
    assert advantages.T.tolist() == [[-2, -1, 1, 6, 0, 0, 0, -5], [0] * 8]  # the medians are 3 and 5
    assert returns is None


@pytest.mark.parametrize(
    ("body", "decorator", "fault"),
    [
        ("return batch.logprobs.mean()", "", r"shape \(\).*shape \(38,\)"),
        ("return batch.logprobs[:, None]", "", r"shape \(38, 1\)"),
        ("batch.logprobs", "", "returned None"),
        ("return batch.logprobs.detach()", "", "no gradient"),
        ("return batch.logprobs.round()", "", "no gradient"),
        ("return batch.logprobs / batch.advantages", "", r"not finite \(-inf\)"),
        ("return (batch.logprobs - batch.old_logprobs).abs().sqrt()", "", "gradient that is not finite"),
        ("return batch.logprobs * (batch.advantages - batch.advantages.mean())", "", "batch is divided"),
        ("return batch.logprobs / len(batch.lengths)", "", "batch is divided"),
        ("return batch.logprobs * torch.rand(len(batch.logprobs))", "", "batch is divided"),
        ("return batch.logprobs, {'mean': batch.logprobs.mean()}", "", "as the metric mean"),
        ("return batch.logprobs, {'entropy': batch.entropy}", "", "logged already"),
        ("return batch.logprobs, {f'n{len(batch.lengths)}': batch.entropy}", "", "same names"),
        ("return batch.log_probs", "", r"AttributeError.*own\.py:5"),
        ("return batch.logprobs - batch.ref_logprobs", "@policy_loss(needs_reference=False)", "TypeError"),
        (
            "return batch.advantages * batch.logprobs - 0.001 * batch.entropy",
            "@policy_loss(scales_with_advantages=True)",
            "remove the declaration",
        ),
        (
            "return batch.advantages * batch.logprobs + (0.05 - batch.entropy).relu()",
            "@policy_loss(scales_with_advantages=True)",
            "remove the declaration",
        ),
        (
            "return batch.advantages * batch.logprobs + ((batch.logprobs - batch.old_logprobs).abs() - 1).relu()",
            "@policy_loss(scales_with_advantages=True)",
            "remove the declaration",
        ),
        ("return batch.logprobs, {'centered': batch.entropy - batch.entropy.mean()}", "", "metric centered.*divided"),
    ],
)
def test_a_faulty_loss_is_rejected(tmp_path, body, decorator, fault):
    with pytest.raises(ConfigError, match=f"^ppo.loss: .*own.py:own .*{fault}"):
        PolicyLoss(PpoMethodConfig(loss=own(tmp_path, body, decorator)))


@pytest.mark.parametrize(
    ("body", "fault"),
    [
        ("return batch.rewards.view(-1, 4)", r"shape \(32, 4\).*\(128,\).*\(128, 3\)"),
        ("return batch.rewards.tolist()", "a list"),
        ("return batch.rewards / batch.rewards.view(-1, 4).std(1).repeat_interleave(4)", r"\[0.0, 0.0, 0.0, 0.0\]"),
        ("return batch.rewards - batch.rewards", "only zeros"),
        ("return batch.rewards + torch.rand(1)", "second call"),
        (
            "mean = batch.rewards.mean(); own.mean = (getattr(own, 'mean', mean) + mean) / 2;"
            " return batch.rewards - own.mean",
            "second call",
        ),
    ],
)
def test_a_faulty_estimator_is_rejected(tmp_path, body, fault):
    with pytest.raises(ConfigError, match=f"^ppo.advantage: .*own.py:own .*{fault}"):
        AdvantageEstimator(PpoMethodConfig(advantage=own(tmp_path, body)))


@pytest.mark.parametrize(
    "advantages",
    [
        "(rewards > 0) & ((rewards > 0).sum(1, keepdim=True) == 1)",  # as in Pass@k, for the only correct response
        "rewards > rewards.topk(2).values[:, 1:].clamp(min=0.5)",  # needs rewards that are not 0 or 1
    ],
)
def test_an_estimator_may_be_zero_for_most_groups(tmp_path, advantages):
    body = f"rewards = batch.rewards.view(-1, 4); return ({advantages}).double().flatten()"
    estimator = AdvantageEstimator(PpoMethodConfig(advantage=own(tmp_path, body)))
    rewards = torch.tensor([[0.0], [0], [1], [0]])
    result, _ = estimator(
        rewards, rewards[:, 0], None, torch.ones(4, 1, dtype=torch.bool), torch.zeros(4, dtype=torch.long)
    )
    assert torch.equal(result, rewards)


def test_a_sample_for_the_reference_needs_a_loss_that_does_without_it(files):
    assert PolicyLoss(PpoMethodConfig(loss=f"{files}/cispo.py:cispo", kl_samples=4)).metric_names == ("capped",)
    with pytest.raises(ConfigError, match=r"^ppo\.kl_samples: .*needs_reference=False"):
        PolicyLoss(PpoMethodConfig(loss=f"{files}/entropy.py:with_entropy_bonus", kl_samples=4))


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_equal_rewards_raise_no_alarm_if_the_estimator_learns_from_them(ppo, tmp_path):
    constant = function(tmp_path / "constant.py", "1.0")
    options = (*GRPO, f"reward.sources=[{constant}]", "ppo.num_iterations=1")
    ppo.run(tmp_path / "builtin", *options)
    assert "nothing to learn" in said(tmp_path / "builtin")
    ppo.run(tmp_path / "own", *options, f"ppo.advantage={own(tmp_path, 'return batch.rewards')}")
    assert "nothing to learn" not in said(tmp_path / "own")


def test_a_loss_may_change_its_inputs_and_a_late_fault_names_it(tmp_path):
    body = "assert len(batch.logprobs) != 2; return batch.logprobs.sub_(batch.old_logprobs.mul_(2))"
    random_state = torch.get_rng_state()
    loss = PolicyLoss(PpoMethodConfig(loss=own(tmp_path, f"torch.rand(1); batch.lengths.clear(); {body}")))
    assert torch.equal(torch.get_rng_state(), random_state)
    ones = torch.ones(3)
    batch = PolicyLossInputs(ones, ones, ones, ones, ones, [3])
    assert loss(batch, 2 * ones, 3 * ones).losses.tolist() == [-6] * 3
    assert batch.lengths == [3]
    assert ones.tolist() == [1] * 3
    two = ones[:2]
    with pytest.raises(RunFailed, match=r"ppo\.loss: .*AssertionError"):
        loss(PolicyLossInputs(two, two, two, two, two, [2]), two, two)


def test_the_dry_run_tries_both_functions(ppo, files, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")

    def plan(*options):
        dry_run(checked(compose_stage("ppo", ppo.words(*options))), 1)

    plan(f"ppo.loss={files}/cispo.py:cispo", f"ppo.advantage={files}/median.py:median_baseline")
    output = capsys.readouterr().out
    assert "logs policy/capped_avg" in output
    assert "groups of 4, no critic, not whitened" in output
    for key in ("ppo.loss", "ppo.advantage"):
        with pytest.raises(ConfigError, match=f"{key}: .*returned a float"):
            plan(f"{key}={own(tmp_path, 'return 1.0')}")
    with pytest.raises(ConfigError, match=r"ppo\.loss: .*no function 'cipso'; its functions are cispo"):
        plan(f"ppo.loss={files}/cispo.py:cipso")
    with pytest.raises(ConfigError, match=r"ppo\.loss: .*unexpected keyword argument 'cap'"):
        plan(f"ppo.loss={files}/cispo.py:cispo", "ppo.loss_kwargs.cap=2")


@pytest.mark.parametrize(
    ("options", "key"),
    [
        (["ppo.loss=cispo"], "ppo.loss"),
        (["ppo.loss=my.py"], "ppo.loss"),
        (["ppo.loss_kwargs.cap=2"], "ppo.loss_kwargs"),
        (["ppo.advantage_kwargs.cap=2"], "ppo.advantage_kwargs"),
        (["ppo.loss=my.py:loss", "ppo.clip_range=0.1"], "ppo.clip_range"),
        (["ppo.loss=my.py:loss", "method=gspo"], "ppo.ratio"),
        (["ppo.advantage=my.py:advantage", "ppo.gamma=0.9"], "ppo.gamma"),
        (["ppo.advantage=my.py:advantage", "ppo.lam=0.9"], "ppo.lam"),
        (["ppo.advantage=my.py:advantage", "method=dr_grpo"], "ppo.group_std"),
    ],
)
def test_options_that_nothing_would_read_are_rejected(ppo, options, key):
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage("ppo", ppo.words(*options)))
    assert key in [problem.key for problem in caught.value.problems]
