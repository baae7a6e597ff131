"""Every `option=value` in the package's messages and help is accepted by the stages that can print it.

Computed advice has its own tests: config/test_hints.py, and test_advice.py in reporting/analysis, training/plan and
training/run.
"""

import ast
from functools import cache
from pathlib import Path

import yaml

from rlhf_cli.config.layers import FREE_FORM
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.building import collect, nested
from tests.support.advised import LITERAL, OVERRIDE, PACKAGE, strings

SHARED_BY = {
    "training/rl": ("ppo", "raft"),
    "reporting/analysis": ("ppo", "raft"),
    "training/supervised": ("sft", "rm", "dpo", "kto"),
}
# Advice that names the stage which it is meant for, by package and option.
FOR_OTHER_STAGE = {
    ("stages/annotate", "generate.samples_per_prompt"): ("generate",),
    ("stages/annotate", "model.path"): ("generate",),
    ("stages/export", "merge.output_dtype"): ("merge-lora",),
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
    package = "/".join(parts[:2])
    own = [parts[1]] if parts[0] == "stages" and parts[1] in STAGES else SHARED_BY.get(package, ())
    wrong = []
    tree = ast.parse(path.read_text(encoding="utf-8"))
    for key, value in (found for text in strings(tree) for found in OVERRIDE.findall(text)):
        value = value.rstrip(".")
        stages = FOR_OTHER_STAGE.get((package, key), own)
        if not (all(accepts(s, key, value) for s in stages) and any(accepts(s, key, value) for s in STAGES)):
            wrong.append(f"{'/'.join(parts)}: {key}={value}")
    return wrong


def test_a_wrong_option_value_or_stage_is_found(tmp_path):
    path = tmp_path / "alarms.py"
    path.write_text('a = f"set ppo.kl_coef={x}, optim.rate=1, generation.engine=hf, or generation.engine=own."')
    expected = ["ppo.kl_coef=§", "optim.rate=1", "generation.engine=hf"]
    found = rejected(path, ("training", "rl", "alarms"))
    assert sorted(found) == sorted(f"training/rl/alarms: {each}" for each in expected)
    assert all((PACKAGE / package).is_dir() for package in SHARED_BY)


def test_every_advised_override_is_accepted():
    paths = sorted(PACKAGE.rglob("*.py"))
    assert [line for path in paths for line in rejected(path, path.relative_to(PACKAGE).with_suffix("").parts)] == []
