"""The rules for batch sizes, epochs, learning rates and the weights of losses. options/defaults.py has the formulas."""

from __future__ import annotations

import math
from dataclasses import replace

from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options import defaults
from rlhf_cli.options.automatic.facts import (
    CRITIC,
    GROUP_SIZE,
    HAS_CRITIC,
    HAS_JUDGE,
    LABEL_TOTALS,
    NUM_PARAMETERS,
    NUM_RANKS,
    NUM_ROWS,
    TUNING,
    WIDTH,
)
from rlhf_cli.options.automatic.rule import AutomaticRule, ChosenValues, Inputs, Phase
from rlhf_cli.options.schedule import num_steps, rate_for_size, steps_per_epoch
from rlhf_cli.options.schema import (
    DpoConfig,
    KtoConfig,
    PpoConfig,
    PreferenceConfig,
    RaftConfig,
    RlConfig,
    SupervisedConfig,
)
from rlhf_cli.options.schema.options import split_function

BATCH = "train.global_batch_size"
EPOCHS = "train.epochs"
RATE = "optim.lr"
CRITIC_RATE = "ppo.critic_lr"
RATES = (RATE, CRITIC_RATE)
LORA = "lora.enabled"
INIT = "model.init"
SIMPO_BETA = 2.0  # arXiv 2405.14734, appendix B
RUN_LENGTH = (NUM_ROWS, BATCH, EPOCHS, "train.max_steps")
WITH_LORA = "ten times that with LoRA"
MINI_BATCHES = "ppo.num_mini_batches"
ROLLOUT_BATCH = "ppo.rollout_batch_size"
STEPS_PER_EPOCH = 4
LABEL_WEIGHTS = ("kto.desirable_weight", "kto.undesirable_weight")


def choose_batch_size(inputs: Inputs) -> ChosenValues:
    if inputs[INIT] == "scratch":
        size = defaults.BATCH_SIZES[0]
        reason = "the usual size for a new model"
    else:
        size = defaults.batch_size_for(inputs[NUM_ROWS])
        reason = f"for {_counted(inputs[NUM_ROWS], 'training row')}"
    least = max(int(inputs["train.micro_batch_size"]), inputs[NUM_RANKS])
    if least > size:
        return ChosenValues({BATCH: least}, "at least one micro-batch, and one row per rank")
    return ChosenValues({BATCH: size}, reason)


def choose_epochs(inputs: Inputs) -> ChosenValues | None:
    if inputs["train.max_steps"] is not None:
        return None
    per_epoch = steps_per_epoch(inputs[NUM_ROWS], inputs[BATCH])
    epochs = 1 if inputs[INIT] == "scratch" else defaults.epochs_for(inputs[TUNING], per_epoch)
    return ChosenValues({EPOCHS: float(epochs)}, f"an epoch has {_counted(per_epoch, 'step')}")


def choose_mini_batches(inputs: Inputs) -> ChosenValues:
    """One epoch of four steps learned more in the same time than four epochs of one step, on two tasks."""
    num_mini_batches = math.gcd(inputs[ROLLOUT_BATCH], STEPS_PER_EPOCH)
    return ChosenValues({MINI_BATCHES: num_mini_batches}, "equal parts of the batch")


def choose_rollout_batch(inputs: Inputs) -> ChosenValues:
    """The number of optimizer steps and their rate stay the same, so a larger batch only makes each step less noisy."""
    usual = {ROLLOUT_BATCH: int(inputs[ROLLOUT_BATCH])}
    billions = inputs[NUM_PARAMETERS] / 1e9
    if billions < defaults.LARGE_MODEL_BILLIONS:
        return ChosenValues(usual, f"for a model below {defaults.LARGE_MODEL_BILLIONS}B parameters")
    if inputs[HAS_JUDGE]:
        return ChosenValues(usual, "a larger batch would multiply the judge's requests")
    reason = f"for {billions:.1f}B parameters and {_counted(inputs[NUM_ROWS], 'training prompt')}"
    for size in defaults.LARGE_ROLLOUT_SIZES:
        if size <= inputs[NUM_ROWS] * inputs[GROUP_SIZE]:
            return ChosenValues({ROLLOUT_BATCH: size}, reason)
    return ChosenValues(usual, reason)


def choose_supervised_rate(inputs: Inputs) -> ChosenValues:
    rates = defaults.rates_for(inputs[TUNING], inputs[WIDTH], inputs[LORA])
    if not _follows_data(inputs):
        return ChosenValues({RATE: rates.long}, _for_model(inputs))
    num_samples = _num_samples(inputs)
    reason = f"{_for_model(inputs)}, and {_counted(math.ceil(num_samples), 'row')} over all epochs"
    return ChosenValues({RATE: defaults.learning_rate_for(rates, num_samples)}, reason)


def choose_dpo_rate(inputs: Inputs) -> ChosenValues:
    """At a short run's rate, the DPO loss alone drifts away from both responses, to text that does not end.

    The SFT loss prevents that. Its full weight of 1 is that of Pang et al., arXiv 2404.19733.
    """
    values, reason = choose_supervised_rate(inputs)
    may_drift = inputs["dpo.loss"] == "sigmoid" or split_function(inputs["dpo.loss"]) is not None
    weight = defaults.shortness(_num_samples(inputs)) if may_drift and _follows_data(inputs) else 0.0
    if not inputs.is_unset(RATE):
        reason = f"for this rate, and {_counted(math.ceil(_num_samples(inputs)), 'row')} over all epochs"
        usual = defaults.rates_for(inputs[TUNING], inputs[WIDTH], inputs[LORA]).long
        weight *= defaults.fraction_raised(inputs[RATE], usual, values[RATE])
    weight = round(weight, 1)
    if weight and inputs.is_unset("dpo.sft_coef"):
        reason += "; an SFT loss is added to steady a short run, unless you set dpo.sft_coef=0"
    return ChosenValues(values | {"dpo.sft_coef": weight}, reason)


def _follows_data(inputs: Inputs) -> bool:
    """A new model gets the rate of a long run."""
    return inputs[INIT] != "scratch"


def _num_samples(inputs: Inputs) -> float:
    """Return the rows that are trained on. A trial of a few steps counts as a whole epoch."""
    num_rows: int = inputs[NUM_ROWS]
    steps = num_steps(num_rows, inputs[BATCH], inputs[EPOCHS], inputs["train.max_steps"])
    return num_rows * max(1.0, steps / steps_per_epoch(num_rows, inputs[BATCH]))


def choose_beta(inputs: Inputs) -> ChosenValues:
    beta = SIMPO_BETA if inputs["dpo.loss"] == "simpo" else float(inputs["dpo.beta"])
    return ChosenValues({"dpo.beta": beta}, "the usual value for this loss")


def choose_label_weights(inputs: Inputs) -> ChosenValues:
    """KTO works best if both labels weigh about the same in total (arXiv 2402.01306, eq. 9)."""
    totals = inputs[LABEL_TOTALS]
    if not min(totals):
        problem = f"all training responses are {'desirable' if totals[0] else 'undesirable'}, but KTO needs both labels"
        weights = " ".join(f"{key}=1" for key in LABEL_WEIGHTS)
        advice = f"check the label column and data.limit, or set {weights} to train on one label"
        raise ConfigError(Problem("data.path", f"{problem}; {advice}"))
    if not all(map(inputs.is_unset, LABEL_WEIGHTS)):
        return ChosenValues(dict.fromkeys(LABEL_WEIGHTS, 1.0), "the other label's weight is set")
    balanced = {key: round(max(totals) / total, 3) for key, total in zip(LABEL_WEIGHTS, totals, strict=True)}
    return ChosenValues(balanced, "both labels weigh the same in total")


def choose_ppo_rates(inputs: Inputs) -> ChosenValues:
    """A critic's rate is higher than a large policy's, as in verl and OpenRLHF. It stays in proportion to that."""
    if not inputs[HAS_CRITIC]:
        return ChosenValues({RATE: defaults.policy_rate(inputs[WIDTH], inputs[LORA])}, _for_model(inputs))
    rate = defaults.ppo_lora_rate(inputs[WIDTH]) if inputs[LORA] else defaults.policy_rate(inputs[WIDTH], False)
    critic_rate = rate_for_size(*defaults.RL_RATE, inputs[CRITIC].width, inputs[LORA])
    if inputs.is_unset(RATE):
        return ChosenValues({RATE: rate, CRITIC_RATE: critic_rate}, _for_model(inputs))
    ratio = critic_rate / rate
    return ChosenValues({CRITIC_RATE: ratio * inputs[RATE]}, f"{ratio:.3g} times optim.lr, {_for_model(inputs)}")


def choose_raft_rate(inputs: Inputs) -> ChosenValues:
    rate = rate_for_size(defaults.RAFT_RATE, defaults.REFERENCE_WIDTH, inputs[WIDTH], inputs[LORA])
    return ChosenValues({RATE: rate}, _for_model(inputs))


def choose_rl_rate(inputs: Inputs) -> ChosenValues:
    return ChosenValues({RATE: rate_for_size(*defaults.RL_RATE, inputs[WIDTH], inputs[LORA])}, _for_model(inputs))


def _for_model(inputs: Inputs) -> str:
    return f"for a hidden size of {inputs[WIDTH]}" + (" with LoRA" if inputs[LORA] else "")


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}" + ("" if count == 1 else "s")


BATCH_SIZE = AutomaticRule(
    "batch_size",
    SupervisedConfig,
    Phase.DATA,
    {BATCH: f"the largest of 64, 32, 16 and 8 that gives an epoch {defaults.STEPS_PER_EPOCH} steps"},
    reads=(NUM_ROWS, NUM_RANKS, INIT, "train.micro_batch_size"),
    choose=choose_batch_size,
)
NUM_EPOCHS = AutomaticRule(
    "epochs",
    SupervisedConfig,
    Phase.DATA,
    {EPOCHS: f"enough for {defaults.MIN_STEPS} steps, from 1 to 8 (rm: to 4)"},
    reads=(NUM_ROWS, BATCH, "train.max_steps", INIT, TUNING),
    choose=choose_epochs,
)
PPO_STEPS = AutomaticRule(
    "steps",
    PpoConfig,
    Phase.CONFIG,
    {MINI_BATCHES: f"in PPO, the largest of {STEPS_PER_EPOCH}, 2 and 1 that divides {ROLLOUT_BATCH}"},
    reads=(ROLLOUT_BATCH,),
    choose=choose_mini_batches,
    stored_in=None,
)
PPO_BATCH = AutomaticRule(
    "rollout_batch",
    PpoConfig,
    Phase.DATA,
    {ROLLOUT_BATCH: f"128; up to 1024 from {defaults.LARGE_MODEL_BILLIONS}B, if no judge"},
    reads=(ROLLOUT_BATCH, NUM_PARAMETERS, HAS_JUDGE, NUM_ROWS, GROUP_SIZE),
    choose=choose_rollout_batch,
)
RATE_READS = (RATE, TUNING, WIDTH, LORA, INIT, *RUN_LENGTH)
PREFERENCE_RATE = f"0.002 / hidden size (5e-7 for 4096), more on few rows, and {WITH_LORA}"
SUPERVISED_RATE = AutomaticRule(
    "rate",
    SupervisedConfig,
    Phase.DATA,
    {
        RATE: f"2e-5 (rm on many rows: 5e-6 at a hidden size of 4096), up to 1e-4 for a small model on"
        f" few rows, and {WITH_LORA}"
    },
    reads=RATE_READS,
    choose=choose_supervised_rate,
)
IMPLICIT_REWARD_RATE = replace(SUPERVISED_RATE, config=PreferenceConfig, options={RATE: PREFERENCE_RATE})
DPO_RATE = AutomaticRule(
    "rate",
    DpoConfig,
    Phase.DATA,
    {
        RATE: f"{PREFERENCE_RATE} (orpo: as in SFT)",
        "dpo.sft_coef": "up to 1 on few rows at a raised rate, if the loss is sigmoid or your own",
    },
    reads=(*RATE_READS, "dpo.loss"),
    choose=choose_dpo_rate,
)
DPO_BETA = AutomaticRule(
    "beta",
    DpoConfig,
    Phase.START,
    {"dpo.beta": f"0.1, or {SIMPO_BETA:g} for simpo"},
    reads=("dpo.beta", "dpo.loss"),
    choose=choose_beta,
)
KTO_BALANCE = AutomaticRule(
    "label_weights",
    KtoConfig,
    Phase.DATA,
    dict.fromkeys(LABEL_WEIGHTS, "for the rarer label, the ratio of their numbers; 1 if the other weight is set"),
    reads=(LABEL_TOTALS,),
    choose=choose_label_weights,
)
PPO_RATES = AutomaticRule(
    "rate",
    PpoConfig,
    Phase.DATA,
    {
        RATE: f"3e-5 at a hidden size of 576, falling to 1e-6 at 4096, and {WITH_LORA}; with LoRA and a critic, at"
        " least 5.4e-4 up to 768, falling to the same rate at 4096",
        "ppo.critic_lr": f"0.017 / hidden size, and {WITH_LORA}; times optim.lr / its automatic value",
    },
    reads=(RATE, WIDTH, LORA, HAS_CRITIC, CRITIC),
    choose=choose_ppo_rates,
)
RAFT_RATE = AutomaticRule(
    "rate",
    RaftConfig,
    Phase.DATA,
    {RATE: f"0.02 / hidden size (5e-6 for 4096), and {WITH_LORA}"},
    reads=(WIDTH, LORA),
    choose=choose_raft_rate,
)
RL_LOOP_RATE = AutomaticRule(
    "rate",
    RlConfig,
    Phase.DATA,
    {RATE: f"0.017 / hidden size (4e-6 for 4096), and {WITH_LORA}"},
    reads=(WIDTH, LORA),
    choose=choose_rl_rate,
)
