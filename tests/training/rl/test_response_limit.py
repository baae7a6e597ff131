"""The default length limit follows the initial policy, and a learned reward does not favor truncated responses."""

import json
import math
from unittest.mock import Mock

import pytest
import torch

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.automatic.facts import TEMPLATE, TRIALS
from rlhf_cli.options.automatic.lengths import Trials, limit_for
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.reward import RuleConfig, ScorePlan
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.rl.evaluation.record import apply_floor, evaluation_of
from tests.support.automatic import resolved
from tests.support.ppo_models import write_policy_run, write_reward_run
from tests.support.rl_cases import lines, said
from tests.support.stage_cases import write_prompts
from tests.support.tiny_models import tiny_model, tiny_tokenizer

LIMIT = "generation.max_new_tokens"
NEVER = math.inf


@pytest.mark.parametrize(
    ("lengths", "is_plain_text", "limit"),
    [
        ([10] * 10, False, 256),
        ([100] * 8 + [256, NEVER], True, 512),
        ([100] * 8 + [257, NEVER], False, 1024),
        ([1500] * 10, False, 2048),
        ([400] * 6 + [NEVER] * 4, True, 128),
        ([400] * 3 + [NEVER] * 7, False, 2048),
        ([400] * 2 + [NEVER] * 8, False, 128),
    ],
)
def test_the_limit_is_twice_the_90th_percentile(lengths, is_plain_text, limit):
    assert limit_for(lengths, 2048, is_plain_text) == limit


@pytest.mark.parametrize(
    ("length", "text", "template", "options", "trials", "derived"),
    [
        (900, "", "chatml", [], [512, 2048], (2048, "last")),
        (9000, "<think>", "chatml", [], [512, 2048], (2048, "none")),
        (900, "<think>", "chatml", [], [512, 2048], (2048, "last")),
        (9000, "", "chatml", [], [512, 2048], (128, "none")),
        (9000, "", "none", [], [512], (128, "none")),
        (9, "", "chatml", ["environment.factory=my.Game"], [], (2048, "none")),
    ],
)
def test_what_a_short_run_measures(length, text, template, options, trials, derived):
    words = ["model.path=a", "data.path=a.jsonl", "reward.sources=[{path: rm}]", *options]
    requested = compose_stage("ppo", words).config
    limits = []

    def generate(limit):
        limits.append(limit)
        return [Mock(num_sampled=min(length, limit), is_finished=length <= limit, text=text)] * 32

    run = resolved(requested, {TEMPLATE: template, TRIALS: Trials(generate, 100)})
    assert limits == trials
    assert (run.config.generation.max_new_tokens, run.config.ppo.missing_eos) == derived


def test_responses_of_a_longer_trial_count_as_truncated_at_a_lower_limit():
    samples = [Mock(num_sampled=length, is_finished=True) for length in (128, 129)]
    trials = Trials(lambda limit: samples, 100)
    assert trials.lengths(512) == [128, 129]
    assert trials.lengths(128) == [128, NEVER]


def test_a_program_can_compute_with_the_default_limit():
    config = compose_stage("generate", ["model.path=a", "data.path=a.jsonl"]).config
    assert 2 * config.generation.max_new_tokens == 256


@pytest.mark.parametrize("is_held_out", [False, True])
@pytest.mark.parametrize(
    ("finished", "rules", "expected"),
    [
        ([True, True, False, False], [], [1, 3, 0.9, -2]),
        ([False] * 4, [], [1, 3, 5, -2]),
        ([True, True, False, False], [RuleConfig(pattern="c", score=7)], [1, 3, 7, -2]),
    ],
)
def test_truncated_responses_rank_below_finished_ones(finished, rules, expected, is_held_out):
    plan = ScorePlan([RewardSourceConfig(path="rm")], rules=rules, missing_eos="last")
    responses = [Response(text, is_finished=ends) for text, ends in zip("abcd", finished, strict=True)]
    scores = shape(plan, {"rm": torch.tensor([1, 3, 5, -2]).double()}, responses, is_held_out=is_held_out)
    values = {"score": scores.score.tolist(), "reward": scores.reward.tolist()}
    if is_held_out:
        evaluation = evaluation_of(0, scores, has_score=True)
        apply_floor([evaluation])
        values = evaluation["values"]
    assert values["score"] == values["reward"] == pytest.approx(expected)


def write_policy(run_dir, mean_length, context=1024):
    """A policy that ends after each token with the probability 1 / mean_length; all other tokens are equally likely."""
    model = tiny_model(layers=1)
    model.config.max_position_embeddings = context
    vocab_size, width = model.lm_head.weight.shape
    with torch.no_grad():
        for name, weight in model.named_parameters():
            weight.fill_("norm" in name or "embed" in name)
        model.lm_head.weight[tiny_tokenizer().eos_token_id] = math.log((vocab_size - 1) / (mean_length - 1)) / width
    return write_policy_run(run_dir, model)


@pytest.fixture
def overrides(tmp_path):
    reward = write_reward_run(tmp_path / "reward")
    return [f"data.path={write_prompts(tmp_path / 'p.jsonl')}", f"reward.sources=[{{path: {reward}, max_length: 128}}]"]


@pytest.mark.distributed
def test_a_resumed_run_on_two_ranks_keeps_what_it_measured(tmp_path, run_on_ranks, overrides):
    run_dir = tmp_path / "raft"
    overrides += [f"model.path={write_policy(tmp_path / 'policy', 8)}", "raft.num_iterations=2", "raft.batch_size=2"]
    overrides += ["raft.top_fraction=0.5", "train.global_batch_size=2", "logging.tensorboard=false"]
    case = {"stage": "raft", "run_dir": str(run_dir), "words": [*overrides, "reward.normalize=true"]}
    run_on_ranks(2, "tests.support.rl_cases:run_cut", **case, phase="generate", iteration=1)
    run_on_ranks(2, "tests.support.rl_cases:run", **case)
    assert said(run_dir).count("32 of 32 responses end") == 1
    assert said(run_dir).count(f"{LIMIT}=256") == said(run_dir).count("raft.missing_eos=last") == 2
    scored = compose_stage("evaluate", ["evaluate.policies=[a]", "data.path=a.jsonl", f"reward.run={run_dir}"]).config
    assert (scored.generation.max_new_tokens, scored.reward.missing_eos) == (256, "none"), "it acts only in training"


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("mean_length", "options", "derived"),
    [
        (1e6, [], {LIMIT: 128, "ppo.missing_eos": "none"}),
        (8, [f"{LIMIT}=22"], {"ppo.missing_eos": "last"}),  # 1 - (7/8)^22 = 95% end
        (8, [f"{LIMIT}=10"], {"ppo.missing_eos": "none"}),  # 74% end
        (8, [f"{LIMIT}=22", "ppo.overlong_tokens=2"], {"ppo.missing_eos": "none"}),
    ],
)
def test_truncation_is_penalized_only_if_most_responses_end(
    tmp_path, run_on_ranks, overrides, mean_length, options, derived
):
    run_dir = tmp_path / "ppo"
    overrides += [f"model.path={write_policy(tmp_path / 'policy', mean_length)}", "ppo.critic=policy", *options]
    overrides += [
        "ppo.num_iterations=1",
        f"ppo.rollout_batch_size={16 if LIMIT in derived else 64}",
        "ppo.ppo_epochs=1",
        "data.num_held_out=0",
    ]
    run_on_ranks(1, "tests.support.rl_cases:run", stage="ppo", run_dir=str(run_dir), words=overrides)
    manifest = read_manifest(run_dir)
    assert manifest["derived"].items() >= derived.items()
    assert ("short_responses" in [notice["name"] for notice in manifest["alarms"]]) == (LIMIT in derived)
    if LIMIT in derived:
        assert lines(run_dir)[-1]["text/length"] == 128
    elif "last" in derived.values():
        (samples,) = run_dir.glob("samples/iteration_*.jsonl")
        rows = [json.loads(line) for line in samples.read_text().splitlines()]
        truncated = [row["score"] for row in rows if row["ending"] == "length"]
        assert max(truncated) < min(row["score"] for row in rows if row["ending"] == "eos")


@pytest.mark.distributed
def test_an_added_policy_gets_the_limit_of_the_first_one(tmp_path, run_on_ranks):
    policies = [write_policy(tmp_path / "ends", 8, 4096), write_policy(tmp_path / "rambles", 1e6, 4096)]
    run_dir = tmp_path / "evaluation"

    def evaluate(count):
        overrides = [f"evaluate.policies=[{','.join(map(str, policies[:count]))}]", "data.limit=4"]
        overrides.append(f"data.path={write_prompts(tmp_path / 'p.jsonl')}")
        return run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(run_dir), overrides=overrides)[0]

    assert "are truncated" not in evaluate(1)["shown"]
    result = evaluate(2)
    assert result["written"] == 4
    assert result["policies"][str(policies[1])]["length"] == 256
    assert f"100% of the responses of {policies[1]}" in result["shown"]
    policies.reverse()
    assert evaluate(1)["policies"][str(policies[0])]["length"] == 128, "another first policy is measured again"
