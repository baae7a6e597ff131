"""`rlhf STAGE --help` shows the most used options, and the others on request; rejected ones are omitted."""

from __future__ import annotations

import re

import pytest

from rlhf_cli import cli
from rlhf_cli.commands import help
from rlhf_cli.config.applicable import applicable_options
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.spelling import canonical
from rlhf_cli.options.automatic.table import composed_options
from rlhf_cli.options.schema import STAGES, flatten, known_keys


def listed(stage, topic=help.ALL):
    """{option: the heading under which it first appears}"""
    headings = {}
    for block in help.stage_help(STAGES[stage], topic).split("\n\n"):
        for key in re.findall(r"^  ([\w.]+)  \(", block, re.MULTILINE):
            headings.setdefault(canonical(STAGES[stage], key), canonical(STAGES[stage], block.partition(":")[0]))
    return headings


@pytest.mark.parametrize("stage", STAGES)
def test_every_applicable_option_is_listed_under_a_heading(stage):
    headings = listed(stage)
    assert headings.keys() == applicable_options(STAGES[stage]).keys()
    for key, heading in headings.items():
        assert heading in ("most used options", "run", key.partition(".")[0])


def test_grpo_opens_with_its_own_options_and_omits_the_critic():
    lines = help.stage_help(STAGES["grpo"]).splitlines()
    assert any(line.startswith("  grpo.samples_per_prompt  (") for line in lines[:24])
    assert list(dict.fromkeys(listed("grpo").values()))[:3] == ["most used options", "ppo", "reward"]
    assert not [key for key in listed("grpo") if "critic" in key or "value" in key]
    assert "ppo.critic_lr" in listed("ppo")


@pytest.mark.parametrize("stage", STAGES)
def test_the_short_help_is_short_and_leads_to_every_option(stage, monkeypatch):
    monkeypatch.setenv("COLUMNS", "110")
    text = help.stage_help(STAGES[stage])
    assert len(text.splitlines()) <= 70
    assert "legacy" not in text
    assert f"rlhf {stage} --help-all" in text
    topics = re.findall(r"\w+", text.rpartition("topics:")[2])
    assert {key for topic in topics for key in listed(stage, topic)} == applicable_options(STAGES[stage]).keys()


@pytest.mark.parametrize(
    ("command", "shown", "omitted"),
    [
        ("sft --help", "train.epochs  (number > 0 or auto, default auto)", "lora.alpha"),
        ("sft -h optim.lr=1", "most used options", "lora.alpha"),
        ("help sft", "most used options", "lora.alpha"),
        ("sft conf=x --help-all", "lora.alpha  (", "these topics"),
        ("sft --help lora", "lora.enabled  (", "optim.lr"),
        ("sft --help=optim.lr", "optim.lr  (", "optim.eps"),
        ("sft --help recipes", "hh_rlhf_llama_7b  ", "optim.lr"),
        ("grpo --help ppo", "grpo.clip_range_high  (", " ppo."),
        ("grpo --help grpo.alarms", "grpo.alarms.window  (", "grpo.kl_coef"),
        ("ppo --help ppo", "ppo.critic_lr  (", "grpo.critic_lr"),
        ("ppo --help ppo.kl_coef", "otherwise 0.05", "0 in GRPO"),
        ("grpo --help grpo.kl_coef", "otherwise 0", "otherwise 0.05"),
        ("grpo --help grpo.ppo_epochs", "default 1)", "Automatic"),
        ("ppo --help generation.max_new_tokens", "Automatic value: about twice", "measured ="),
        ("grpo --help generation.max_new_tokens", "Automatic value: 2048", "auto ="),
    ],
)
def test_help_on_request(command, shown, omitted, capsys):
    assert cli.main(command.split()) == 0
    text = capsys.readouterr().out
    assert shown in text
    assert omitted not in text


@pytest.mark.parametrize("name", ["ppo", "grpo", "raft"])
def test_the_shown_default_is_the_value_that_a_default_run_gets(name):
    stage = STAGES[name]
    with_model, with_function = (
        dict(flatten(compose_stage(name, [f"reward.sources=[{source}]"]).values))
        for source in ("{path: org/rm}", "{type: function, path: reward.py, function: brevity}")
    )
    keys = composed_options(stage.stage)
    assert keys
    for key in keys:
        (shown,) = re.findall(r", default (.*)\)$", help.stage_help(stage, key), re.MULTILINE)
        first, second = (help.default_text(stage.options[key], values[key]) for values in (with_model, with_function))
        expected = first if first == second else f"{first} with a reward model, {second} with a function"
        assert shown in ("auto", expected), key


def test_an_unknown_topic_lists_the_topics(capsys):
    assert cli.main(["sft", "--help", "reward"]) == 2
    assert re.search("'reward'; topics: data, .*lora", capsys.readouterr().err)


def test_completion_has_both_spellings_and_the_topics():
    assert help.completions(["grpo", "grpo.kl_i"]) == ["grpo.kl_in="]
    assert help.completions(["grpo", "ppo.kl_i"]) == ["ppo.kl_in="]
    assert help.completions(["grpo", "grpo.kl_in=l"]) == ["grpo.kl_in=loss"]
    assert help.completions(["sft", "--help", "lo"]) == ["lora", "logging"]


@pytest.mark.parametrize("stage", [name for name, stage in STAGES.items() if stage.not_applicable or stage.iterates])
def test_omitted_options_are_rejected(stage):
    values = {"model.init": "scratch", "model.tokenizer.train": "bpe", "model.arch.type": "gpt2"}
    known = known_keys(STAGES[stage].config)
    # ppo.critic is accepted and unused without a critic, so that one recipe can serve several estimators.
    omitted = known.keys() - listed(stage).keys() - {"stage", "ppo.critic"}
    assert "lora.dropout" in omitted
    for key in omitted:
        value = values.get(key, 0.5 if "float" in str(known[key].type) else 512)
        composed = compose_stage(stage, ["model.path=m", "data.path=d", "lora=r16", f"{key}={value}"])
        assert key in [problem.key for problem in [*composed.problems, *composed.unmet]]
