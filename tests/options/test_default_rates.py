"""The automatic learning rates, against the values that their sources give."""

import pytest

from rlhf_cli import api
from rlhf_cli.options.automatic.facts import CRITIC, NUM_ROWS, WIDTH
from rlhf_cli.options.automatic.models import CriticStart
from rlhf_cli.options.defaults import policy_rate
from rlhf_cli.options.schedule import learning_rate
from tests.support.automatic import resolved


@pytest.mark.parametrize(
    ("width", "rate"),
    [(288, 6e-5), (576, 3e-5), (1536, (3e-5 * 1e-6) ** 0.5), (4096, 1e-6), (8192, 3e-7)],  # 1536^2 = 576 x 4096
)
def test_the_rate_of_a_policy(width, rate):
    assert policy_rate(width, False) == pytest.approx(rate, rel=0.003)
    assert policy_rate(width, True) == pytest.approx(10 * rate, rel=0.003)


@pytest.mark.parametrize(
    ("words", "width", "num_rows", "rate"),
    [
        ([], 4096, 60_000, 5e-6),
        ([], 8192, 60_000, 2.5e-6),
        (["lora=r16"], 4096, 60_000, 5e-5),
        ([], 576, 60_000, 2e-5),
        ([], 4096, 48, 2e-5),
        ([], 576, 48, 1e-4),
    ],
)
def test_the_rate_of_a_reward_model(words, width, num_rows, rate):
    config = resolved(api.compose("rm", words), {NUM_ROWS: num_rows, WIDTH: width}).config
    assert config.optim.lr == pytest.approx(rate)


def test_the_rate_of_a_critic_follows_its_own_width():
    config = resolved(api.compose("ppo", []), {WIDTH: 576, CRITIC: CriticStart(4096, "")}).config
    assert (config.optim.lr, config.ppo.critic_lr) == pytest.approx((3e-5, 3e-5 * 576 / 4096))


@pytest.mark.parametrize(
    ("command", "width", "rate"),
    [
        ("ppo lora=r16", 144, 1.2e-3),
        ("ppo lora=r16", 576, 5.4e-4),
        ("ppo lora=r16", 768, 5.4e-4),
        ("ppo lora=r16", 1774, (5.4e-4 * 1e-5) ** 0.5),  # 1774^2 = 768 x 4096
        ("ppo lora=r16", 4096, 1e-5),
        ("ppo lora=r16", 8192, 3e-6),
        ("grpo lora=r16", 576, 3e-4),
    ],
)
def test_the_lora_rate_is_raised_only_for_a_small_policy_with_a_critic(command, width, rate):
    stage, *words = command.split()
    config = resolved(api.compose(stage, words), {WIDTH: width}).config
    assert config.optim.lr == pytest.approx(rate, rel=0.003)


def test_the_warmup_of_a_short_rl_run_loses_nothing():
    optim = api.compose("grpo", ["optim.lr=1"]).optim
    rates = [learning_rate(optim, step, 20) for step in range(20)]
    assert (optim.eps, rates[0], max(rates)) == (1e-8, 0.2, 1)
    assert sum(rates) >= sum(range(1, 21)) / 20  # linear decay without a warmup
