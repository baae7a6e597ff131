"""The rules of findings can be pasted."""

import subprocess

import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import RuleConfig
from rlhf_cli.reporting.analysis.phrases import PhraseIndex
from rlhf_cli.reporting.analysis.stored import StoredResponse
from rlhf_cli.reporting.analysis.traits import features
from rlhf_cli.reward.rules import matched_rules


def test_every_rule_matches_its_trait_after_a_shell_and_in_yaml(tmp_path):
    odd = ["$x'!", '"q"', "\\d", "`${a}`", "a\n\n- b", "\tİz", "(?=", "नमस्ते", "\u200d", "go " * 9, "**b**", "1. A"]
    texts = [f"{text} {i}" for text in odd for i in range(10)] + ["nothing"] * 10
    responses = [StoredResponse(text) for text in texts]
    index = PhraseIndex(texts)
    traits = {}
    for number in range(len(index)):
        trait = index.trait(number)
        assert trait.values(responses).tolist() == index.column(number).tolist(), trait
        traits[trait.condition] = trait
    traits |= {trait.condition: trait for trait in features() if trait.condition}
    rules = "[" + ", ".join(f"{{{condition}}}" for condition in traits) + "]"
    word = subprocess.run(["bash", "-c", f'printf %s "reward.rules={rules}"'], capture_output=True, text=True).stdout
    assert "!" not in word, "an interactive shell would expand it"
    (tmp_path / "p.jsonl").write_text('{"prompt": "a"}\n')
    given = ["model.path=org/model", f"data.path={tmp_path}/p.jsonl", "reward.sources=[{type: math}]", word]
    pasted = compose_stage("ppo", given).config.reward.rules
    assert pasted == [RuleConfig(**entry) for entry in yaml.safe_load(rules)]
    hits = [[bool(matched_rules([rule], text, 1)) for text in texts] for rule in pasted]
    assert hits == [trait.values(responses).tolist() for trait in traits.values()]
