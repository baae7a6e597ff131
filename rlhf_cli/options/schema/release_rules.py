"""The constants of automatic rules that have changed between releases. `defaults_of` selects one set.

Earlier defaults that are values of options are in compat/old_defaults.py.
"""

from typing import NamedTuple


class ReleaseRules(NamedTuple):
    """The defaults are those of this release.

    Attributes:
        large_policy_rate: The peak learning rate of PPO and GRPO at a hidden size of 4096, as in DeepSeekMath (arXiv
            2402.03300) and Tulu 2.5 (arXiv 2406.09279).
        scales_reward_model_rate: A reward model's rate falls with its width. Otherwise it is that of SFT.
        protects_learned_reward: A learned reward gets held-out prompts, normalization and, in GRPO, a KL penalty.
        scales_truncation_margin: missing_eos=last measures its margin in standard deviations of a reward model's
            scores, also if they are not normalized.
        evaluates_on_change: train.eval_every=auto follows the KL and the alarms. Otherwise it has a budget of time.
        gain_limit: The value of alarms.reward_gain=auto beside a KL budget. The weakest reward models of arXiv
            2210.10760 may never gain 2.
        matches_lengths: Diversity is compared on responses that are cut to the initial policy's length.
        limits_decide_in_ppo: The user's limits under ppo.alarms make a policy ineligible. Otherwise they only warn.
        more_raft_limits: Further options under raft.alarms that make a policy ineligible.
        generates_ahead: Held-out responses are generated together with the next batch where that is possible.
        trains_one_epoch: PPO takes its four steps on quarters of the batch. Otherwise each is on the whole batch.
        marks_roles: In SFT and for a new reward model, a model without a chat template gets chatml for messages.
        min_split_gain: How many times as fast vLLM must generate to be split over more GPUs than it needs. The
            estimate assumes NVLink, and has not been measured.
        raises_kl_coef: Under a learned reward, the automatic KL coefficient gets the proportional controller.
        raises_ppo_lora_rate: With LoRA and a critic, a small policy has up to three times the rate of GRPO.
        marks_turns: `marks_roles` also covers transcripts, the other stages, and the models of earlier runs.
    """

    large_policy_rate: float = 1e-6
    scales_reward_model_rate: bool = True
    protects_learned_reward: bool = True
    scales_truncation_margin: bool = True
    evaluates_on_change: bool = True
    gain_limit: float = 1.0
    matches_lengths: bool = True
    limits_decide_in_ppo: bool = True
    more_raft_limits: tuple[str, ...] = ()
    generates_ahead: bool = True
    trains_one_epoch: bool = True
    marks_roles: bool = True
    min_split_gain: float = 1.25
    raises_kl_coef: bool = True
    raises_ppo_lora_rate: bool = True
    marks_turns: bool = True


RULES_0_9 = ReleaseRules(raises_kl_coef=False, raises_ppo_lora_rate=False, marks_turns=False)
RULES_0_8 = RULES_0_9._replace(marks_roles=False, min_split_gain=1.0)
RULES_0_6 = RULES_0_8._replace(scales_truncation_margin=False, generates_ahead=False, trains_one_epoch=False)
RULES_0_5 = RULES_0_6._replace(
    large_policy_rate=3e-5 * 576 / 4096,
    scales_reward_model_rate=False,
    protects_learned_reward=False,
    evaluates_on_change=False,
    gain_limit=2.0,
    matches_lengths=False,
    limits_decide_in_ppo=False,
    more_raft_limits=("length_drift",),
)
BY_RELEASE = {
    None: ReleaseRules(),
    "0.9.0": RULES_0_9,
    "0.8.0": RULES_0_8,
    "0.7.0": RULES_0_8,
    "0.6.0": RULES_0_6,
    "0.5.0": RULES_0_5,
}
