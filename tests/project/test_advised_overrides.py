"""Every `option=value` in the package's messages and help is accepted by the stages that can print it.

Computed advice has its own tests: analysis/test_advice.py, config/test_hints.py, plan/test_advice.py and
run/test_advice.py.
"""

import ast
from functools import cache
from pathlib import Path

import yaml

from rlhf_cli.config.words import FREE_FORM
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.options import collect, nested
from tests.support.advised import LITERAL, OVERRIDE, PACKAGE, strings

SHARED_BY = {
    "rl": ("ppo", "raft"),
    "analysis": ("ppo", "raft"),
    "supervised": ("sft", "rm", "dpo", "kto"),
}
# Advice that names the stage which it is meant for, by module and option.
FOR_OTHER_STAGE = {
    ("annotate", "generate.samples_per_prompt"): ("generate",),
    ("export", "merge.output_dtype"): ("merge-lora",),
}


@cache
def accepts(stage: str, key: str, value: str) -> bool:
    """A value that is computed or a placeholder is not checked."""
    if key.startswith(FREE_FORM):
        return key.partition(".")[0] in {option.partition(".")[0] for option in STAGES[stage].options}
    if key not in STAGES[stage].options:
        return False
    if not LITERAL.fullmatch(value):
        return True
    config_class = STAGES[stage].config
    _, problems, _ = collect(config_class, nested(config_class, {key: yaml.safe_load(value)}))
    return not problems


def rejected(path: Path, parts: tuple[str, ...]) -> list[str]:
    own = [parts[1]] if parts[0] == "stages" and parts[1] in STAGES else SHARED_BY.get(parts[0], ())
    wrong = []
    tree = ast.parse(path.read_text(encoding="utf-8"))
    for key, value in (found for text in strings(tree) for found in OVERRIDE.findall(text)):
        value = value.rstrip(".")
        stages = FOR_OTHER_STAGE.get((parts[-1], key), own)
        if not (all(accepts(s, key, value) for s in stages) and any(accepts(s, key, value) for s in STAGES)):
            wrong.append(f"{'/'.join(parts)}: {key}={value}")
    return wrong


def test_a_wrong_option_value_or_stage_is_found(tmp_path):
    path = tmp_path / "alarms.py"
    path.write_text('a = f"set ppo.kl_coef={x}, optim.rate=1, generation.engine=hf, or generation.engine=own."')
    expected = ["ppo.kl_coef=§", "optim.rate=1", "generation.engine=hf"]
    assert sorted(rejected(path, ("rl", "alarms"))) == sorted(f"rl/alarms: {each}" for each in expected)


def test_every_advised_override_is_accepted():
    paths = sorted(PACKAGE.rglob("*.py"))
    assert [line for path in paths for line in rejected(path, path.relative_to(PACKAGE).with_suffix("").parts)] == []
