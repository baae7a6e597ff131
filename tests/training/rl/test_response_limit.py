"""The default length limit follows the initial policy, and a learned reward does not favor truncated responses."""

import json
import math
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch

from rlhf_cli.config.checks import check_new_run
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.prompts.sequence import Prompt
from rlhf_cli.data.render.templates import resolve_template
from rlhf_cli.data.rows import Message
from rlhf_cli.data.sample import Response as Generated
from rlhf_cli.data.sample import Sample
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.automatic.facts import IS_RESUMED, RESPONSE_ROOM, TEMPLATE, TRIALS
from rlhf_cli.options.automatic.lengths import Trials, limit_for
from rlhf_cli.options.schema import RewardSourceConfig
from rlhf_cli.options.schema.reward import RuleConfig, ScorePlan
from rlhf_cli.reward.shaping import Response, shape
from rlhf_cli.reward.source import response_format
from rlhf_cli.runs.directory import freeze
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.rl import dry_run
from rlhf_cli.training.plan.search import Hardware
from rlhf_cli.training.rl.evaluation.record import apply_floor, evaluation_of
from rlhf_cli.training.run.model.response_limit import can_reason, trial_facts
from tests.support.automatic import resolved
from tests.support.chat_templates import SPLIT, TEMPLATES, with_template
from tests.support.ppo_models import write_policy_run, write_reward_run
from tests.support.rl_cases import lines, run, said
from tests.support.run_files import write_manifest
from tests.support.stage_cases import write_prompts, write_rows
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


def measured(stage, length, reasons=False, template="chatml", options=(), facts=()):
    """The config of a short run whose responses all have this length, and the limits of its trials."""
    words = ["model.path=a", "data.path=a.jsonl", *options]
    words += ["reward.sources=[{path: rm}]"] * (stage in ("ppo", "grpo"))
    limits = []

    def generate(limit):
        limits.append(limit)
        return [Mock(num_sampled=min(length, limit), is_finished=length <= limit)] * 32

    given = {TEMPLATE: template, TRIALS: Trials(generate, 100, lambda sample: reasons), RESPONSE_ROOM: 16384}
    return resolved(compose_stage(stage, words).config, given | dict(facts)).config, limits


@pytest.mark.parametrize(
    ("stage", "length", "reasons", "template", "trials", "limit", "missing_eos"),
    [
        ("ppo", 900, False, "chatml", [512, 2048], 2048, "last"),
        ("ppo", 9, False, "chatml", [512], 256, "last"),
        ("ppo", 9000, False, "none", [512], 128, "none"),
        ("ppo", 900, True, "chatml", [512, 16384], 2048, "last"),
        ("grpo", 9, False, "chatml", [512], 2048, "last"),
        ("grpo", 9, True, "chatml", [512], 2048, "last"),
        ("grpo", 3000, True, "chatml", [512, 16384], 8192, "last"),
        ("grpo", 9000, True, "chatml", [512, 16384], 16384, "last"),
    ],
)
def test_what_a_short_run_measures(stage, length, reasons, template, trials, limit, missing_eos):
    config, limits = measured(stage, length, reasons, template)
    assert (limits, config.generation.max_new_tokens, config.ppo.missing_eos) == (trials, limit, missing_eos)


@pytest.mark.parametrize("stage", ["ppo", "grpo"])
@pytest.mark.parametrize(("reasons", "upper"), [(False, 2048), (True, 16384)])
def test_rl_stops_if_most_responses_would_be_truncated(stage, reasons, upper):
    with pytest.raises(ConfigError, match=rf"{LIMIT}: only 0 of 32 .* {upper} tokens"):
        measured(stage, 20000, reasons)


@pytest.mark.parametrize(
    ("stage", "changes", "limit"),
    [
        ("grpo", {"template": "none"}, 2048),
        ("grpo", {"options": [f"{LIMIT}=64"]}, 64),
        ("grpo", {"options": ["generation.length_sampler=[8,24]"]}, 24),
        ("grpo", {"facts": {IS_RESUMED: True}}, 2048),
        ("grpo", {"options": ["environment.factory=my.Game"]}, 16384),
        ("distill", {"options": ["distill.teacher=b"]}, 128),
    ],
)
def test_runs_that_may_truncate_most_responses(stage, changes, limit):
    assert measured(stage, 20000, **changes)[0].generation.max_new_tokens == limit


def test_generate_needs_one_short_trial_to_see_that_a_policy_reasons():
    config, limits = measured("generate", 9000, reasons=True)
    assert (limits, config.generation.max_new_tokens) == ([512], 16384)


ASKED = "<|im_start|>user\nWhy?<|im_end|>\n<|im_start|>assistant\n"


@pytest.mark.parametrize(
    ("template", "opening", "response", "is_able", "reasons"),
    [
        ("plain", "", "Because.", False, False),
        ("forgets", "", "<think>\nWait", True, True),
        ("forgets", "", "Because.", True, False),
        ("forgets", "<think>\n\n</think>\n\n", "Because.", False, False),
        ("strips", "<think>\n", "Wait", True, True),
        ("channels", "", "<|channel|>analysis<|message|>Wait", True, True),
    ],
)
def test_how_reasoning_is_recognized(template, opening, response, is_able, reasons):
    channels = TEMPLATES["keeps"].replace("'<think>\n'", "'<|channel|>analysis<|message|>'")
    plain = TEMPLATES["plain"].replace(SPLIT, "")
    tokenizer = with_template((TEMPLATES | {"channels": channels, "plain": plain})[template])
    format = response_format(tokenizer, resolve_template("tokenizer", None, tokenizer))
    prompt = Prompt(np.array(tokenizer.encode(ASKED + opening)), (Message("user", "Why?"),), "Why?", {}, "", 0)
    sample = Sample.from_response(prompt, Generated(np.array(tokenizer.encode(response)), response, None, "length"))
    trials = trial_facts(Mock(), format, 1, lambda limit: [sample])[TRIALS]()
    assert (can_reason(format, prompt), trials.is_reasoning(512)) == (is_able, reasons)


def test_responses_of_a_longer_trial_count_as_truncated_at_a_lower_limit():
    samples = [Mock(num_sampled=length, is_finished=True) for length in (128, 129)]
    trials = Trials(lambda limit: samples, 100, bool)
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


def write_policy(run_dir, mean_length, context=1024, opening=None):
    """A policy that ends after each token with the probability 1 / mean_length; all other tokens are equally likely.

    With an `opening`, it has a chat template whose prompts end with that.
    """
    model = tiny_model(layers=1)
    model.config.max_position_embeddings = context
    tokenizer = tiny_tokenizer()
    if opening:
        tokenizer.add_tokens(["<think>", "</think>"])
        model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    vocab_size, width = model.lm_head.weight.shape
    with torch.no_grad():
        for name, weight in model.named_parameters():
            weight.fill_("norm" in name or "embed" in name)
        model.lm_head.weight[tokenizer.eos_token_id] = math.log((vocab_size - 1) / (mean_length - 1)) / width
    if opening is None:
        return write_policy_run(run_dir, model)
    turns = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    tokenizer.chat_template = f"{turns}{{% if add_generation_prompt %}}assistant: {opening}{{% endif %}}"
    tokenizer.save_pretrained(run_dir)
    model.save_pretrained(run_dir)
    return run_dir


@pytest.fixture
def overrides(tmp_path):
    reward = write_reward_run(tmp_path / "reward")
    return [f"data.path={write_prompts(tmp_path / 'p.jsonl')}", f"reward.sources=[{{path: {reward}, max_length: 128}}]"]


@pytest.mark.distributed
@pytest.mark.exhaustive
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
@pytest.mark.exhaustive_cases("1000000*", "*options3*")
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
@pytest.mark.exhaustive
def test_a_policys_result_depends_on_no_other_policy(tmp_path, run_on_ranks):
    brief = str(write_policy(tmp_path / "brief", 8, 512, opening=""))
    thinker = str(write_policy(tmp_path / "thinker", 1e6, 700, opening="<think>"))
    prompts = write_prompts(tmp_path / "p.jsonl", 2)

    def evaluate(name, *policies):
        overrides = [f"evaluate.policies=[{','.join(policies)}]", f"data.path={prompts}"]
        run_dir = tmp_path / name
        (result,) = run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(run_dir), overrides=overrides)
        rows = map(json.loads, (run_dir / "responses.jsonl").read_text().splitlines())
        return result["written"], sorted((row["policy"], row["response"], row["num_tokens"]) for row in rows)

    evaluate("added", brief)
    num_written, added = evaluate("added", brief, thinker)
    assert num_written == 4, "a trial and the responses of the new policy"
    assert added == evaluate("reversed", thinker, brief)[1]
    assert all(600 < length < 700 for policy, _, length in added if policy == thinker), "up to its own context"


def train_as_planned_for_gpus(ranks, **case):
    with patch.object(dry_run, "hardware_of", return_value=Hardware(2**36)):
        run(ranks, **case)


@pytest.mark.distributed
def test_grpo_trains_a_reasoning_policy_beyond_the_usual_limit(tmp_path, run_on_ranks):
    policy = write_policy(tmp_path / "policy", 100, 600, opening="<think>")  # GRPO's usual limit is half of 600
    overrides = [f"model.path={policy}", f"data.path={write_prompts(tmp_path / 'p.jsonl')}", "ppo.num_iterations=1"]
    overrides += ["reward.sources=[{type: rouge}]", "ppo.rollout_batch_size=8", "ppo.num_mini_batches=1"]
    case = {"stage": "grpo", "run_dir": str(tmp_path / "grpo"), "words": overrides}
    run_on_ranks(1, f"{__name__}:train_as_planned_for_gpus", **case)
    assert 500 < read_manifest(tmp_path / "grpo")["derived"][LIMIT] < 600

    # The measured limit would leave the prompts of a benchmark under 100 tokens.
    benchmark = write_rows(tmp_path / "long.jsonl", [{"prompt": "a" * 150, "reference": "a"}])
    overrides = [f"evaluate.policies=[{policy}]", f"data.path={benchmark}", f"reward.run={tmp_path / 'grpo'}"]
    run_on_ranks(1, "tests.support.response_runs:run", run_dir=str(tmp_path / "table"), overrides=overrides)
    assert read_manifest(tmp_path / "table")["derived"][LIMIT] == 600


@pytest.mark.parametrize(
    ("stage", "options", "measured", "copied"),
    [
        ("grpo", [], 2048, "auto"),
        ("ppo", [], 8192, "auto"),
        ("grpo", ["ppo.overlong_tokens=100"], 8192, 8192),
        ("ppo", [], 2048, 2048),  # as the evaluations of release 0.10.0 have stored it
    ],
)
def test_a_runs_reward_limits_reasoning_only_for_a_penalty(tmp_path, stage, options, measured, copied):
    words = ["model.path=a", "data.path=a.jsonl", "reward.sources=[{type: math}]", *options]
    freeze(tmp_path, compose_stage(stage, words).values)
    write_manifest(tmp_path, {"stage": "ppo", "lengths": {LIMIT: 2048}, "derived": {LIMIT: measured}})
    values = compose_stage("evaluate", ["evaluate.policies=[a]", "data.path=a.jsonl", f"reward.run={tmp_path}"]).values
    assert values["generation"]["max_new_tokens"] == copied


def test_a_length_penalty_must_begin_within_the_limit_of_an_evaluation():
    def rejected(*words):
        config = compose_stage("evaluate", ["reward.sources=[{type: math}]", *words]).config
        return [problem.key for problem in check_new_run(config)]

    assert rejected("reward.overlong_tokens=4096") == ["reward.overlong_tokens"]
    assert rejected("reward.overlong_tokens=4096", f"{LIMIT}=20480") == rejected("reward.overlong_tokens=512") == []
