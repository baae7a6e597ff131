"""Long inputs of reward models, and models with their own code, compared with transformers."""

import json
import sys
from contextlib import nullcontext

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer, LlamaConfig

from rlhf_cli.common.files import write_json
from rlhf_cli.data.prepare.prompts import PreparedPrompts
from rlhf_cli.data.rows import Message
from rlhf_cli.errors import DataError, ModelError, RlhfError
from rlhf_cli.options.schema import RewardConfig, build
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.model.checks import check_model_inputs, check_response_limit
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.training.plan.reward_models import describe_memory
from rlhf_cli.training.plan.rl.reward_rows import check_reward_models
from rlhf_cli.training.plan.rl.sources import find_critic
from rlhf_cli.training.run.automatic import start_dry_run
from tests.support.ppo_models import ppo_config
from tests.support.reward_models import word_tokenizer, write_policy
from tests.support.stage_cases import compose, write_rows

TEMPLATE = (
    "[CLS]{% for m in messages %} {{ 'why' if m.role == 'user' else 'is' }} ? {{ m.content }} [SEP]{% endfor %}"
    "{% if add_generation_prompt %} is ?{% endif %}"
)
CODE = """
import torch
from transformers import LlamaModel, LlamaPreTrainedModel
from transformers.modeling_outputs import SequenceClassifierOutput

class {name}(LlamaPreTrainedModel):
    def __init__(self, config):
        super().__init__(config)
        self.model = LlamaModel(config)
        self.objectives = torch.nn.Linear(16, 3)
        self.post_init()

    def forward(self, input_ids, attention_mask=None, **kwargs):
        scores = self.objectives(self.model(input_ids, attention_mask=attention_mask)[0][:, -1])  # reads padding
        return SequenceClassifierOutput(logits={logits})
"""


@pytest.fixture(autouse=True)
def own_modules(tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.setattr(sys, "path", sys.path.copy())


def write_model(path, name=None, logits="scores.sum(-1)", positions=4096, **options):
    """Write a published Llama classifier, or one with its own class. Return its score by transformers."""
    tokenizer = word_tokenizer()
    tokenizer.add_special_tokens({"bos_token": "[CLS]", "eos_token": "[SEP]"})
    tokenizer.chat_template = TEMPLATE
    tokenizer.model_max_length = 64
    tokenizer.model_input_names = ["input_ids", "attention_mask"]
    tokenizer.save_pretrained(path)
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2} | options
    config = LlamaConfig(
        vocab_size=len(tokenizer), pad_token_id=1, max_position_embeddings=positions, initializer_range=0.4, **shape
    )
    if name is None or name.endswith("Classification"):
        config.num_labels = 1
    if name is not None:
        (path / "own.py").write_text(CODE.format(name=name, logits=logits))
        config.auto_map = {"AutoModelForSequenceClassification": f"own.{name}"}
        config.name_or_path = str(path)
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_config(config, trust_remote_code=True).eval()
    model.save_pretrained(path)

    def score(*contents):
        inputs = AutoTokenizer.from_pretrained(path).apply_chat_template(chat(*contents), return_tensors="pt")
        return pytest.approx(model(input_ids=inputs["input_ids"]).logits.item(), abs=1e-4)

    return score


def chat(*contents):
    return [{"role": ("user", "assistant")[i % 2], "content": content} for i, content in enumerate(contents)]


def edit_config(path, **changes):
    write_json(path / "config.json", json.loads((path / "config.json").read_text()) | changes)


@pytest.mark.parametrize("name", [None, "OwnForSequenceClassification", "GatedReward"])
def test_a_model_reads_its_whole_context_as_apply_chat_template_gives_it(tmp_path, name):
    expected = write_model(tmp_path, name)
    rows = [("good", "yes " * 2100), ("bad", "yes " * 2100), ("a room", "no"), ("a", "no")]
    reward = open_reward(tmp_path, trust_remote_code=True)
    assert reward.score(*zip(*rows, strict=True)) == [expected(*row) for row in rows]
    assert reward.rewards.take_metrics() == {"reward_stats/model/truncated_fraction": 0}


@pytest.mark.parametrize("name", [None, "GatedReward"])
@pytest.mark.parametrize(
    ("contents", "max_length", "kept"),
    [  # One turn has 7 tokens of the template.
        (["what of", "good " + "a " * 50 + "bad"], 7 + 2 + 4, ["what of", "good a a bad"]),
        (["what " + "a " * 50 + "of", "yes"], 7 + 4 + 1, ["what a a of", "yes"]),
        (["what " + "a " * 50 + "of", "good " + "a " * 90 + "bad"], 7 + 2 + 2, ["what of", "good bad"]),
        (["low " * 50, "side " * 50, "what of", "yes no"], 7 + 12 + 2 + 2, None),
    ],
)
def test_truncation_keeps_the_template_and_both_ends_of_each_part(tmp_path, name, contents, max_length, kept):
    expected = write_model(tmp_path, name)
    reward = open_reward(tmp_path, trust_remote_code=True, max_length=max_length)
    found = reward.score([chat(*contents[:-1]), "a"], [contents[-1], "no"])[0]
    assert reward.rewards.take_metrics() == {"reward_stats/model/truncated_fraction": 0.5}
    # The earlier turns keep 6 tokens at each end, the last 3 of which end them and start the question.
    assert found == expected(*(kept or ["low " * 6 + "side " * 3 + "[SEP] why ? what of", "yes no"]))


@pytest.mark.parametrize("batch_size", [2, 8])
def test_a_long_response_does_not_change_the_rope_of_a_short_one(tmp_path, batch_size):
    """LongRoPE uses other frequencies for a whole pass if any of its inputs exceeds the original context length."""
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "original_max_position_embeddings": 64}
    rope |= {"factor": 2.0, "short_factor": [1.0] * 4, "long_factor": [4.0] * 4}
    expected = write_model(tmp_path, positions=128, rope_parameters=rope)
    prompts = ["a", "a", "a", "the room", "the room"]
    responses = ["good", "yes " * 56, "yes " * 57, "good", "yes no " * 40]  # the second input has exactly 64 tokens
    scores = open_reward(tmp_path, batch_size=batch_size).score(prompts, responses)
    assert scores == list(map(expected, prompts, responses, strict=True))


def test_long_inputs_get_smaller_batches_than_the_plan_has(tmp_path, notice_handler):
    expected = write_model(tmp_path)
    reward = open_reward(tmp_path, batch_size=8)
    reward.rewards.sources[0].row_tokens = 10
    reward.rewards.sources[0].may_share = False
    shapes = []
    embeddings = reward.rewards.sources[0].model.get_input_embeddings()
    embeddings.register_forward_pre_hook(lambda module, inputs: shapes.append(tuple(inputs[0].shape)))
    responses = ["yes " * length for length in [2] * 7 + [92] + [12] * 3]
    assert reward.score(["a"] * 11, responses) == [expected("a", response) for response in responses]
    assert shapes == [(1, 100), (5, 20), (5, 10)], "none is larger than the longest input alone"
    assert not notice_handler.notices


@pytest.mark.parametrize("name", [None, "GatedReward"])
def test_the_prompt_is_shortened_and_a_response_is_read_in_full_or_not_scored(tmp_path, name):
    expected = write_model(tmp_path, name, positions=100)
    reward = open_reward(tmp_path, trust_remote_code=True)
    response = "good " * 44 + "bad " + "yes " * 44  # with 7 tokens of the template, it leaves 4
    fitting, too_long = reward.score(["what " + "a " * 200 + "of"] * 2, [response, response + "no " * 5])
    assert fitting == expected("what a a of", response)
    assert too_long is None


def test_a_model_without_a_score_leaves_the_sum_without_one(tmp_path):
    write_model(tmp_path / "short", positions=100)
    write_model(tmp_path / "long")
    config = build(RewardConfig, {"sources": [{"path": str(tmp_path / name)} for name in ("short", "long")]})
    texts = [ScoredText((Message("user", "a"),), "yes " * length) for length in (5, 200)]
    assert open_rewards(config, torch.device("cpu")).score(texts).score.isnan().tolist() == [False, True]


@pytest.mark.parametrize("options", [{}, {"max_length": 100}], ids=str)
def test_a_response_that_cannot_fit_is_rejected_unless_the_source_sets_a_length(tmp_path, options):
    write_model(tmp_path, positions=100)
    config = build(RewardConfig, {"sources": [{"path": str(tmp_path)} | options]})
    texts = [ScoredText((Message("user", "a"),), "yes " * length, source=f"rows:{length}") for length in (90, 94)]
    check_response_limit(config, 20, 80)
    check_response_limit(config, 500, 75)
    check_model_inputs(config, lambda: texts[:1])
    with nullcontext() if options else pytest.raises(ModelError, match=r"max_new_tokens: 80 .* 75.*max_length=100"):
        check_response_limit(config, 30, 80)
    with nullcontext() if options else pytest.raises(DataError, match=r"rows:94.*sources\[0\].max_length=100"):
        check_model_inputs(config, lambda: texts)


def test_a_source_of_weight_0_must_read_whole_responses_if_it_chooses_the_policy(tmp_path):
    write_model(tmp_path, positions=100)
    config = build(RewardConfig, {"sources": [{"type": "math"}, {"path": str(tmp_path), "weight": 0, "name": "gold"}]})
    check_response_limit(config, 30, 80)
    with pytest.raises(ModelError, match="too long for the reward model 'gold'"):
        check_response_limit(config, 30, 80, selecting="gold")


def test_a_started_run_keeps_a_limit_that_a_new_one_may_not_have(tmp_path):
    write_model(tmp_path, positions=100)
    words = ("model.path=org/model", "data.path=org/data", f"reward.sources=[{{path: {tmp_path}}}]")
    config = compose("grpo", (*words, "generation.max_new_tokens=100")).config
    prompts = PreparedPrompts([], None, [], "")
    check_reward_models(config, prompts, 30, is_resumed=True)
    with pytest.raises(ModelError, match="100 is too long"):
        check_reward_models(config, prompts, 30, is_resumed=False)


@pytest.mark.parametrize(
    ("options", "more", "is_lowered"),
    [
        ("", (), True),
        (", max_length: 100", (), False),
        (", weight: 0}, {type: math", (), False),
        (", weight: 0, name: gold}, {type: math", ("eval.select_by=gold", "data.num_held_out=8"), True),
        (", where: {a: b}", (), False),
    ],
)
def test_the_automatic_response_limit_fits_the_reward_model(tmp_path, options, more, is_lowered):
    write_model(tmp_path / "rm", positions=100)
    write_model(tmp_path / "context")
    LlamaConfig(max_position_embeddings=4096, architectures=["LlamaForCausalLM"]).save_pretrained(tmp_path / "context")
    data = write_rows(tmp_path / "prompts.jsonl", [{"prompt": "a"}])
    words = (
        f"model.path={tmp_path}/context",
        f"data.path={data}",
        f"reward.sources=[{{path: {tmp_path}/rm{options}}}]",
        *more,
    )
    config, _ = start_dry_run(compose("grpo", words).config)
    assert config.generation.max_new_tokens == (75 if is_lowered else 2048)


def test_a_system_message_that_the_template_drops_is_an_error(tmp_path):
    expected = write_model(tmp_path)
    (tmp_path / "chat_template.jinja").write_text(TEMPLATE.replace("in messages", "in messages if m.role != 'system'"))
    prompts = [[{"role": "system", "content": "good"}, *chat("a")]]
    with pytest.raises(DataError, match=r"sources\[0\].strict_template=false"):
        open_reward(tmp_path).score(prompts, ["no"])
    assert open_reward(tmp_path, strict_template=False).score(prompts, ["no"]) == [expected("a", "no")]


def test_the_memory_of_a_long_context_is_that_of_the_longest_input(tmp_path):
    write_model(tmp_path, positions=131072)
    config = open_reward(tmp_path).rewards.config
    assert "131,072 tokens" in describe_memory(config, True)[0][1]
    assert "3,000 tokens" in describe_memory(config, True, 3000)[0][1]


def test_a_model_with_its_own_config_class_is_planned_without_a_prompt(tmp_path):
    write_model(tmp_path, "GatedReward")
    with (tmp_path / "own.py").open("a") as file:
        file.write("class Config(GatedReward.config_class): model_type = 'gated'\nGatedReward.config_class = Config\n")
    auto_map = {"AutoConfig": "own.Config", "AutoModelForSequenceClassification": "own.GatedReward"}
    edit_config(tmp_path, model_type="gated", auto_map=auto_map)
    config = build(RewardConfig, {"sources": [{"path": str(tmp_path), "trust_remote_code": True}]})
    assert "4,096 tokens" in describe_memory(config, True)[0][1]


def test_models_that_cannot_be_run_are_rejected_with_advice(tmp_path):
    write_model(tmp_path, "GatedReward", logits="scores")
    with pytest.raises(RlhfError, match=r"sources\[0\].trust_remote_code"):
        open_reward(tmp_path)
    with pytest.raises(ModelError, match=r"\(1, 3\).*type: function"):
        open_reward(tmp_path, trust_remote_code=True).score(["a"], ["no"])
    edit_config(tmp_path, auto_map={"AutoModel": "own.GatedReward"})
    with pytest.raises(ModelError, match=r"GatedReward.*type: function"):
        open_reward(tmp_path, trust_remote_code=True)
    edit_config(tmp_path, auto_map={}, architectures=["OwnForSequenceClassification"], num_labels=1)
    with pytest.raises(ModelError, match=r"score.weight.*type: function"):
        open_reward(tmp_path)


@pytest.mark.parametrize(
    ("options", "reason"), [({"name": "GatedReward"}, "own kind of head"), ({"positions": 4}, "context length of 4")]
)
def test_the_critic_starts_from_the_policy_if_it_cannot_from_the_reward_model(tmp_path, options, reason):
    write_model(tmp_path / "rm", **options)
    policy = write_policy(tmp_path / "policy")
    config = ppo_config(policy, [{"path": str(tmp_path / "rm"), "trust_remote_code": True}])
    critic = find_critic(config, None, str(policy))
    assert critic.path == str(policy)
    assert reason in critic.why_not_reward
